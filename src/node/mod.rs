//! The node: wires everything and runs its life.
//!
//! ```text
//!   boot ──► join ──► recover ──► catch up ──► serve ──► drain ──► stop
//!      └─(has an identity)─┘         └──────(a stop interrupts)────────┘
//! ```
//!
//! "The address answers" and "the node serves" are different facts: [`NodeBuilder::start`] returns at the
//! first, [`Node::wait_ready`] and the health service speak of the second, which needs one confirmed read.
//!
//! A node with the role of a worker has a life of its own, in `node/worker_only`: it has nothing to recover.

mod builder;
mod controllers;
mod identity;
mod join;
mod observe;
mod restore;
mod space;
mod start;
pub(crate) mod state_machine;
mod worker_only;

pub use builder::{NodeBuilder, Origin, Role};
pub(crate) use identity::found;
pub use restore::restore;

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_node::*;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::{self, BoxStream};
use tokio::sync::oneshot;
use tower::service_fn;

use crate::api::Health;
use crate::client::{Client, Remote};
use crate::ids::{Address, Incarnation, NodeId};
use crate::io::{Channel, Handler, Io, Listener, Shown, TaskHandle};
use crate::limits;
use crate::metrics::spans::Tracer;
use crate::raft::core::Status;
use crate::raft::log::Identity;
use crate::server::Server;
use crate::worker::Worker;

/// A listener that answers, and the way to have it stop.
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
    while server.read_barrier(server.io.clock.now() + limits::REQUEST_TIMEOUT).await.is_err() {
        server.io.clock.sleep(limits::TICK).await;
    }
}

/// Who belongs to the group that keeps the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Who votes.
    pub voters: Vec<NodeId>,
    /// Who is told everything, and does not vote.
    pub learners: Vec<NodeId>,
}

/// A running node. Dropping it cancels its tasks without ceremony, like a crash.
pub struct Node {
    io: Io,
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
    tasks: Vec<TaskHandle>,
}

/// What there is to a node besides its worker.
enum Life {
    /// It keeps the state.
    Member { server: Arc<Server>, incarnation: Incarnation },
    /// A server tells it what concerns it.
    Worker(Arc<Remote>),
}

impl Node {
    /// Who it is.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// How often the member has started; `None` of one that keeps no state.
    pub fn incarnation(&self) -> Option<Incarnation> {
        match &self.life {
            Life::Member { incarnation, .. } => Some(*incarnation),
            Life::Worker(_) => None,
        }
    }

    /// The address it listens on.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The address that others reach it at: what they join at.
    pub fn advertised(&self) -> &Address {
        &self.advertised
    }

    /// What it knows of itself and the group; `None` of one that keeps no state.
    pub fn status(&self) -> Option<Arc<Status>> {
        match &self.life {
            Life::Member { server, .. } => Some(server.raft.status()),
            Life::Worker(_) => None,
        }
    }

    /// A client of the cluster in this process, which asks this node without a socket. Calls give up after `timeout`. One that keeps
    /// no state refuses what is asked of the state.
    pub fn client(&self, timeout: Duration) -> Client {
        Client::over(self.io.clone(), vec![(self.address.clone(), self.channel())], timeout)
    }

    /// A channel to this node in this process, for generated clients.
    pub fn channel(&self) -> Channel {
        let handler = self.handler.clone();
        Channel::new(service_fn(move |mut request: http::Request<_>| {
            // Whoever is in this process may do everything.
            request.extensions_mut().insert(Shown::Token);
            handler(request).map(Ok)
        }))
    }

    /// Who leads, now and with each change: nobody while an election goes on. Ends with the node; at once for one that keeps no state.
    pub fn leader_changes(&self) -> BoxStream<'static, Option<NodeId>> {
        self.changes(|status| status.leader)
    }

    /// Who votes and who learns, now and with each change. Ends with the node; at once for one that keeps no state.
    pub fn membership_changes(&self) -> BoxStream<'static, Membership> {
        self.changes(|status| Membership { voters: status.voters.clone(), learners: status.learners.clone() })
    }

    fn changes<T: Clone + PartialEq + Send + Sync + 'static>(&self, of: fn(&Status) -> T) -> BoxStream<'static, T> {
        let Life::Member { server, .. } = &self.life else { return Box::pin(stream::empty()) };
        let raft = server.raft.clone();
        Box::pin(stream::unfold(None, move |last: Option<T>| {
            let raft = raft.clone();
            async move {
                let other = |status: &Status| Some(of(status)).filter(|now| last.as_ref() != Some(now));
                match select(pin!(raft.wait(other)), pin!(raft.ended())).await {
                    Either::Left((now, _)) => Some((now.clone(), Some(now))),
                    Either::Right(_) => None,
                }
            }
        }))
    }

    /// Waits until it serves: a leader is known and this node is up to date. Give it a deadline.
    pub async fn wait_ready(&self) {
        match &self.life {
            Life::Member { server, .. } => wait_confirmed(server).await,
            Life::Worker(remote) => worker_only::wait_ready(remote).await,
        }
    }

    /// Waits until this node is told that it was removed from the cluster. It can do nothing more there: stop it.
    pub async fn removed(&self) {
        match &self.life {
            Life::Member { server, .. } => server.raft.removed().await,
            Life::Worker(remote) => remote.removed().await,
        }
    }

    /// Stops it in order: no new work, its tasks ended and given back or [kept](NodeBuilder::keep_tasks), leadership handed over, state
    /// durable, calls under way answered.
    pub async fn stop(self) {
        self.health.end();
        let removed = self.removed().now_or_never().is_some();
        if let Some(worker) = self.worker {
            match self.keeps_tasks && !removed {
                true => worker.leave(limits::DRAIN_TIMEOUT).await,
                false => worker.drain(limits::DRAIN_TIMEOUT, removed).await,
            }
        }
        if let Life::Member { server, .. } = &self.life {
            server.raft.stop().await;
        }
        let _ = self.serving.stop.send(());
        // Streams of peers end when their other end does; nobody waits for them.
        let _ = self.io.clock.timeout(limits::TICK * 5, self.serving.ended).await;
        if let Some(tracer) = self.tracer {
            let _ = self.io.clock.timeout(limits::TICK * 5, tracer.flush()).await;
        }
        drop(self.tasks);
    }
}
