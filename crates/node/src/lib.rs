//! The node: wires the components together, serves the [`api`], and runs the lifecycle. It does all I/O through [`Io`].
//!
//! ```text
//!   boot ──► join ──► recover ──► catch up ──► serve ──► drain ──► stop
//!      └─(has an identity)─┘         └──────(a stop interrupts)────────┘
//! ```
//!
//! Listening and being ready are different states. [`NodeBuilder::start`] returns once the node listens.
//! [`Node::wait_ready`] and the health service report readiness, which needs one quorum-confirmed read.
//!
//! A worker-only node has no state to recover; its lifecycle is in `life/worker_only.rs`.
//!
//! | module | owns |
//! |---|---|
//! | `builder` | the settings of a node |
//! | `life` | its identity, its start, joining, and resets and restores |
//! | `leader` | the loops that run while it leads |
//! | [`worker`] | its worker's way to the servers |
//! | [`api`] | its services, by protocol |
//! | [`storage`], [`backups`] | its files, and their scheduled backups |
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

pub mod api;
pub mod backups;
mod builder;
mod leader;
mod life;
mod shared;
pub mod storage;
pub mod worker;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_metrics::tracer::Tracer;
#[doc(inline)]
pub use cairn_model::consensus::Status;
#[doc(inline)]
pub use cairn_model::history::History;
use cairn_model::ids::{Address, Incarnation, NodeId};
use cairn_model::io::{Channel, Handler, Io, Listener, TaskHandle};
use cairn_model::limits;
#[doc(inline)]
pub use cairn_raft::core::Flow;
#[doc(inline)]
pub use cairn_raft::log::Identity;
#[doc(inline)]
pub use cairn_raft::tail::Retention;
use cairn_sdk::actor::{self, Owner, System, SystemBuilder};
use cairn_sdk::client::Client;
use cairn_server::Server;
use cairn_server::invoker::Invoker;
use cairn_worker::Worker;
#[doc(inline)]
pub use cairn_worker::{Offer, WorkerConfig};
use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::oneshot;

pub use self::builder::{NodeBuilder, Origin, Role};
pub use self::life::enrol::{has_credential, known_servers};
pub use self::life::identity::found;
pub use self::life::reset::reset;
pub use self::life::restore::{restore, restore_etcd, restore_with};
pub use self::life::watchdog;
pub use self::shared::{Leadership, SharedNode};
pub use self::worker::certificate::AUTHORITIES_FILE;
use crate::api::Health;
use crate::storage::disk::NodeDisk;
use crate::worker::remote::Remote;

/// The handle that stops a running listener.
struct Serving {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

impl Serving {
    fn start(io: &Io, listener: Box<dyn Listener>, handler: Handler, threads: usize) -> (Self, TaskHandle) {
        let (stop, stopped) = oneshot::channel::<()>();
        let (serving_ended, ended) = oneshot::channel();
        let serve = async move {
            let stop = Box::pin(async {
                let _ = stopped.await;
            });
            if let Err(error) = listener.serve_on(threads, handler, stop).await {
                tracing::error!(%error, "the listener failed");
            }
            let _ = serving_ended.send(());
        };
        (Self { stop, ended }, io.spawn.spawn("server", Box::pin(serve)))
    }
}

async fn wait_confirmed(server: &Server) {
    while server.read_barrier(server.io.clock.now() + limits::REQUEST_TIMEOUT).await.is_err()
        || server.reader.check().is_err()
    {
        server.io.clock.sleep(limits::TICK).await;
    }
}

/// The members of the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The voting members.
    pub voters: Vec<NodeId>,
    /// The members that replicate the log but do not vote.
    pub learners: Vec<NodeId>,
}

/// A running node. Dropping it cancels its tasks abruptly, like a crash; [`Node::stop`] shuts it down gracefully.
pub struct Node {
    io: Io,
    disk: Arc<NodeDisk>,
    identity: Identity,
    health: Health,
    address: Address,
    advertised: Address,
    handler: Handler,
    life: Life,
    worker: Option<Worker>,
    keeps_tasks: bool,
    serving: Serving,
    tracer: Option<Arc<Tracer>>,
    shipper: Option<Arc<cairn_worker::shipper::Shipper>>,
    tasks: Vec<TaskHandle>,
    /// The actor nodes that run on it.
    systems: Mutex<Vec<Owner>>,
}

/// The part of a node that depends on its role.
enum Life {
    /// A Raft member, with a replica of the state.
    Member {
        server: Arc<Server>,
        incarnation: Incarnation,
        invoker: Option<Invoker>,
        ingress: Option<(Address, Serving)>,
        admin: Option<(Address, Serving)>,
    },
    /// A worker-only node, which receives its assignments from a server.
    Worker(Arc<Remote>),
}

impl Node {
    /// A member's state, for the simulator's checks.
    #[doc(hidden)]
    pub fn state(&self) -> Option<cairn_state::machine::StateReader> {
        let Life::Member { server, .. } = &self.life else { return None };
        Some(server.reader.clone())
    }

    /// The node's cluster id and node id.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// How many times this member has started. `None` on a worker-only node.
    pub fn incarnation(&self) -> Option<Incarnation> {
        match &self.life {
            Life::Member { incarnation, .. } => Some(*incarnation),
            Life::Worker(_) => None,
        }
    }

    /// The address on which the node listens.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The address that other nodes use to reach this one, and to join through it.
    pub fn advertised(&self) -> &Address {
        &self.advertised
    }

    /// The address on which the [ingress](NodeBuilder::ingress) listens, if there is one.
    pub fn ingress(&self) -> Option<&Address> {
        if let Life::Member { ingress: Some((address, _)), .. } = &self.life { Some(address) } else { None }
    }

    /// The address on which the [admin API](NodeBuilder::admin) listens, if there is one.
    pub fn admin(&self) -> Option<&Address> {
        if let Life::Member { admin: Some((address, _)), .. } = &self.life { Some(address) } else { None }
    }

    /// The node's Raft status. `None` on a worker-only node.
    pub fn status(&self) -> Option<Arc<Status>> {
        match &self.life {
            Life::Member { server, .. } => Some(server.raft.status()),
            Life::Worker(_) => None,
        }
    }

    /// Creates an in-process client that calls this node without a socket. Calls time out after `timeout`. A
    /// worker-only node rejects calls that need the replicated state.
    pub fn client(&self, timeout: Duration) -> Client {
        self.shared().client(timeout)
    }

    /// Starts an actor node of this name in this process. It listens on a free port beside this node, and stops with it.
    ///
    /// # Errors
    /// See [`SystemBuilder::start`].
    pub async fn actors(&self, name: &str) -> Result<System, actor::Error> {
        self.actors_with(System::builder(name)).await
    }

    /// Starts an actor node like [`Self::actors`], with the settings of a builder.
    ///
    /// # Errors
    /// See [`SystemBuilder::start`].
    pub async fn actors_with(&self, mut settings: SystemBuilder) -> Result<System, actor::Error> {
        self.shared().place_beside(&mut settings);
        let system = settings.start(self.io.clone(), self.client(limits::REQUEST_TIMEOUT)).await?;
        let mut systems = self.systems.lock().expect("no code panics while it holds the actor nodes");
        systems.retain(|owner| !owner.is_halted());
        systems.push(Owner::of(system.clone()));
        Ok(system)
    }

    /// A channel to this node in this process, for generated clients.
    pub fn channel(&self) -> Channel {
        self.shared().channel()
    }

    /// Streams the current leader and each change; `None` while no leader is known. The stream ends when the node
    /// stops, and is empty on a worker-only node.
    pub fn leader_changes(&self) -> BoxStream<'static, Option<NodeId>> {
        self.shared().leader_changes()
    }

    /// Streams the leader like [`Self::leader_changes`], with the term. So it also reports a leader that is elected again.
    /// A slow reader gets only the latest change.
    pub fn leadership_changes(&self) -> BoxStream<'static, Leadership> {
        self.shared().leadership_changes()
    }

    /// Streams the current membership and each change. The stream ends when the node stops, and is empty on a
    /// worker-only node.
    pub fn membership_changes(&self) -> BoxStream<'static, Membership> {
        self.shared().membership_changes()
    }

    /// Streams the store's revision whenever entries were applied.
    #[doc(hidden)]
    pub fn revisions(&self) -> BoxStream<'static, u64> {
        use futures_util::StreamExt as _;
        let Life::Member { server, .. } = &self.life else { return Box::pin(stream::empty()) };
        let reader = server.reader.clone();
        let revision = move |_| std::future::ready(reader.view().ok().map(|(head, _)| head.revision));
        self.shared().changes(|status| status.applied).filter_map(revision).boxed()
    }

    /// Waits until a leader is known and this node is up to date. It has no timeout; the caller should add one.
    pub async fn wait_ready(&self) {
        match &self.life {
            Life::Member { server, .. } => wait_confirmed(server).await,
            Life::Worker(remote) => life::worker_only::wait_ready(remote).await,
        }
    }

    /// Waits until this node learns that it was removed from the cluster. The caller should then stop it.
    pub async fn removed(&self) {
        match &self.life {
            Life::Member { server, .. } => server.raft.removed().await,
            Life::Worker(remote) => remote.removed().await,
        }
    }

    /// Shuts the node down gracefully. The node shuts its actor nodes down, stops accepting work, drains or [keeps](NodeBuilder::keep_tasks) its
    /// tasks, transfers leadership, makes its state durable, and finishes the calls in flight.
    ///
    /// When this returns, another node can start on the data directory, also if clients of this one are still held.
    pub async fn stop(self) {
        let disk = self.disk.clone();
        let clock = self.io.clock.clone();
        self.shut_down().await;
        disk.release(&*clock).await;
    }

    /// Like [`Self::stop`], but leaves the files open until the process ends, for other work that still writes them.
    #[doc(hidden)]
    pub async fn shut_down(mut self) {
        self.health.end();
        let systems = std::mem::take(&mut *self.systems.lock().expect("no code panics while it holds the actor nodes"));
        for owner in systems.into_iter().rev() {
            owner.release().shutdown().await;
        }
        // The handlers may run in this node's tasks.
        if let Life::Member { invoker, .. } = &mut self.life
            && let Some(invoker) = invoker.take()
        {
            invoker.stop().await;
        }
        let removed = self.removed().now_or_never().is_some();
        if let Some(worker) = self.worker {
            match self.keeps_tasks && !removed {
                true => worker.leave(limits::DRAIN_TIMEOUT).await,
                false => worker.drain(limits::DRAIN_TIMEOUT, removed).await,
            }
        }
        if let Life::Member { server, ingress, admin, .. } = self.life {
            let ingress = ingress.map(|(_, serving)| (serving.stop.send(()), serving.ended).1);
            let _ = admin.map(|(_, serving)| serving.stop.send(()));
            // Its callers may wait for runs that take days.
            let _ = self.io.clock.timeout(limits::TICK * 5, futures_util::future::OptionFuture::from(ingress)).await;
            server.raft.stop().await;
        }
        let _ = self.serving.stop.send(());
        // Peer streams stay open until the peer closes them, so the wait is bounded.
        let _ = self.io.clock.timeout(limits::TICK * 5, self.serving.ended).await;
        if let Some(tracer) = self.tracer {
            let _ = self.io.clock.timeout(limits::TICK * 5, tracer.flush()).await;
        }
        if let Some(shipper) = self.shipper {
            let _ = self.io.clock.timeout(limits::TICK * 10, shipper.flush()).await;
        }
        drop(self.tasks);
    }
}
