//! The worker: runs what the replicated state gives it, and says what becomes of it.
//!
//! ```text
//!   desired: the tasks of this worker ──► wanted ──► hands ──► shims
//!   desired ◄── started, ended ◄──────── found ◄─────┘
//!   desired ◄── register, renew ──► lease: until when anything may run
//! ```
//!
//! What the state wants it learns through [`Desired`]: from its own member's replica, or from a server. The rules are the
//! same: what it sees may be old, so it acts by three of them.
//!
//! It starts and keeps alive only what the state gives it *in the epoch of its lease*, and only while that lease lives.
//! An attempt's deadline is the lease's: a worker that cannot reach the cluster, or is frozen, needs to do nothing for
//! its attempts to end in time. And before it asks for a lease, what it sees must be up to date.

pub(crate) mod blobs;
pub(crate) mod downloads;
mod executor;
mod health_changes;
mod launch;
mod lease;
pub(crate) mod mask;
mod networks;
mod offer;
pub(crate) mod offload;
mod outputs;
pub(crate) mod resolve;
mod rounds;
pub(crate) mod template;
mod trace;
pub(crate) mod transfer;
mod volumes;

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_worker::*;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;

use self::blobs::BlobStore;
use self::downloads::Downloads;
pub(crate) use self::launch::TOKEN_VARIABLE;
use self::lease::Lease;
use self::networks::Networks;
pub use self::offer::Offer;
use self::offload::Offload;
pub use self::outputs::{Outputs, outputs};
use self::transfer::VolumeStore;
use crate::error::{Fault, Reject};
use crate::ids::{Address, Index, NodeId, Token};
use crate::io::{Channel, Io, Overlay, TaskHandle};
use crate::limits::{REQUEST_TIMEOUT, TICK, WORKER_AWAY, WORKER_PAUSE};
use crate::metrics::tracer::Tracer;
use crate::proto::v1::{NetworkPeers, Reply, SetWorkerStatus, Task, VolumeWork, WorkerStatus, command::Kind, reply};
use crate::state::{command, service, task};
use crate::time::Monotonic;

/// What workers of this version can do, if their launcher has a volume store.
pub const UNDERSTANDS: u32 = task::VOLUMES;

/// What a worker offers to tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerConfig {
    /// The CPUs (in thousandths), memory and disk (in bytes) that tasks may reserve; `None` for all that the machine has.
    pub capacity: [Option<u64>; 3],
    /// Labels that tasks can require.
    pub features: Vec<String>,
    /// The host at which health checks reach its tasks. A node replaces it with its advertised host.
    pub host: String,
    /// Whether services and VMs stop with the node. By default they keep running.
    pub ends_services: bool,
}

/// Why a command of a worker did not succeed.
#[derive(Debug)]
pub enum Refusal {
    /// The cluster's answer.
    Rejected(Reject),
    /// It may or may not have taken effect; all of a worker's commands may be sent again.
    Failed(String),
}

/// What a reply to a command of a worker says.
///
/// # Errors
/// It is a refusal.
pub fn answer(reply: Reply) -> Result<reply::Kind, Refusal> {
    match reply.kind {
        Some(reply::Kind::Rejection(rejection)) => Err(match command::reject(&rejection) {
            Some(reject) => Refusal::Rejected(reject),
            None => Refusal::Failed("refused for a reason that only a newer version knows".into()),
        }),
        Some(kind) => Ok(kind),
        None => Err(Refusal::Failed("an answer from a newer version".into())),
    }
}

/// What the state wants of a worker, as of one point of the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Look {
    /// The point. From one look to a later one it never goes back.
    pub index: Index,
    /// The worker's epoch at that point; `None` if it had never registered.
    pub epoch: Option<u64>,
    /// The tasks that the worker had at that point.
    pub tasks: Arc<Vec<Task>>,
    /// Whether word of changes gets through. While it does not, nothing may begin: this is what is known, not what is so.
    pub live: bool,
}

/// The state, as far as it concerns one worker, and the way to its log.
pub trait Desired: Send + Sync + 'static {
    /// What is known to be wanted; `None` if nothing is known yet, which is not the same as that nothing is wanted.
    ///
    /// # Errors
    /// This node's database failed.
    fn look(&self) -> Result<Option<Look>, Fault>;

    /// What is known to be wanted of this worker's volumes; `None` before format 7.
    ///
    /// # Errors
    /// This node's database failed.
    fn volumes(&self) -> Result<Option<VolumeWork>, Fault> {
        Ok(None)
    }

    /// Where the other guests of this worker's private networks are known to be.
    ///
    /// # Errors
    /// This node's database failed.
    fn peers(&self) -> Result<NetworkPeers, Fault> {
        Ok(NetworkPeers::default())
    }

    /// Waits until there may be another look than the one at `seen`, and says where. Give it a deadline.
    fn changed(&self, seen: Index) -> BoxFuture<'_, Index>;

    /// Waits until [`Self::look`] shows everything that was committed when this was called. Give it a deadline.
    ///
    /// # Errors
    /// Why that cannot be had now.
    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Where files may be that this worker lacks.
    fn servers(&self) -> Vec<Address> {
        Vec::new()
    }

    /// The channel on which to read a volume that moves here from `home`. `address` is that worker's, or empty if a
    /// server must relay.
    fn volume_source(&self, io: &Io, _home: NodeId, address: &str) -> Option<Channel> {
        Some(io.network.connect(&address.parse().ok()?))
    }

    /// Carries out a command, within `patience`.
    ///
    /// # Errors
    /// See [`Refusal`].
    fn execute(&self, kind: Kind, patience: Duration) -> BoxFuture<'_, Result<reply::Kind, Refusal>>;
}

struct Shared {
    io: Io,
    id: NodeId,
    config: WorkerConfig,
    offer: Offer,
    desired: Arc<dyn Desired>,
    hands: Outputs,
    lease: Mutex<Option<Lease>>,
    /// When the attempts were last looked after, all of them.
    looked: Mutex<Option<Monotonic>>,
    draining: AtomicBool,
    /// The cluster has nothing to do with this worker any more.
    removed: AtomicBool,
    /// What an earlier life has left has no more time than a lease gives.
    hastened: AtomicBool,
    /// The cluster has been told of the instances that ended before this life.
    has_reported: AtomicBool,
    /// A watchdog reports its instances while it is stopped.
    is_watched: AtomicBool,
    /// What it is called in this life.
    life: u64,
    files: Option<BlobStore>,
    downloads: Mutex<Downloads>,
    volumes: Option<VolumeStore>,
    overlay: Option<Offload<dyn Overlay>>,
    networks: Networks,
    tracer: Option<Arc<Tracer>>,
}

/// A running worker. Dropping it ends its tasks; what it runs goes on until its deadline.
pub struct Worker {
    shared: Arc<Shared>,
    lease: TaskHandle,
    _rounds: [TaskHandle; 2],
    networks: Option<TaskHandle>,
}

impl Worker {
    /// Starts the worker that is member `id`, and is called `life` as long as it lives.
    pub fn start(
        io: Io,
        (id, life): (NodeId, u64),
        config: WorkerConfig,
        desired: Arc<dyn Desired>,
        hands: Outputs,
    ) -> Self {
        Self::start_traced(io, (id, life), (config, Offer::default()), desired, hands, None)
    }

    /// Like [`Self::start`], with an offer and a span for each attempt.
    pub(crate) fn start_traced(
        io: Io,
        (id, life): (NodeId, u64),
        (config, offer): (WorkerConfig, Offer),
        desired: Arc<dyn Desired>,
        hands: Outputs,
        tracer: Option<Arc<Tracer>>,
    ) -> Self {
        let (lease, looked, draining, removed, hastened, has_reported, is_watched, downloads) = Default::default();
        // The drivers' trials run while the worker catches up.
        io.launcher.iter().for_each(|launcher| _ = launcher.is_probed());
        let files = BlobStore::open(&io);
        let volumes = transfer::open_store(&io);
        let overlay = io.launcher.as_ref().and_then(|it| Some(Offload::start(&*io.spawn, "networks", it.overlay()?)));
        let shared = Shared {
            io,
            id,
            config,
            offer,
            desired,
            hands,
            lease,
            looked,
            draining,
            removed,
            hastened,
            has_reported,
            is_watched,
            life,
            files,
            downloads,
            volumes,
            overlay,
            networks: Networks::default(),
            tracer,
        };
        let shared = Arc::new(shared);
        let spawn = &shared.io.spawn;
        let lease = spawn.spawn("worker lease", Box::pin(lease::keep(shared.clone())));
        let rounds = spawn.spawn("worker rounds", Box::pin(rounds::run(shared.clone())));
        let volumes = spawn.spawn("worker volumes", Box::pin(volumes::keep(shared.clone())));
        let keep = |overlay| spawn.spawn("worker networks", Box::pin(networks::keep(shared.clone(), overlay)));
        let networks = shared.overlay.clone().map(keep);
        Self { shared, lease, _rounds: [rounds, volumes], networks }
    }

    /// What a watchdog needs to know if this worker stops now: its life, the other servers, and the attempts of the
    /// instances that keep running. `None` if there is nothing to watch, no server to tell, or no format for it.
    pub(crate) fn left_behind(&self, keeps_tasks: bool) -> Option<(u64, Vec<Address>, Vec<Token>)> {
        let shared = &self.shared;
        let tasks = shared.desired.volumes().ok()?.and(shared.desired.look().ok()?)?.tasks;
        let stays = |task: &&Task| task.instance.is_some() && (keeps_tasks || shared.is_left(task, false));
        let tokens: Vec<_> = tasks.iter().filter(stays).filter_map(task::current).map(|it| Token(it.token)).collect();
        let servers = shared.desired.servers();
        (!tokens.is_empty() && !servers.is_empty()).then_some((shared.life, servers, tokens))
    }

    /// Has the worker tell the cluster, when it stops, to expect a watchdog's reports.
    pub(crate) fn note_watched(&self) {
        self.shared.is_watched.store(true, Ordering::Relaxed);
    }

    /// Takes nothing new, and leaves what runs to the next life of this worker, which must come within [`KEPT_LEASE`](crate::limits::KEPT_LEASE): what it has not taken
    /// over by then ends. Where that cannot be arranged, it [drains](Self::drain).
    pub async fn leave(self, patience: Duration) {
        match self.shared.io.clock.timeout(patience, self.shared.extend_for_restart()).await {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => {
                tracing::warn!(?refusal, "tasks cannot be kept, and are ended");
                self.drain(patience, false).await;
            }
            Err(_) => {
                tracing::warn!("tasks cannot be kept in time, and are ended");
                self.drain(patience, false).await;
            }
        }
    }

    /// Takes nothing new, ends what runs, and leaves; all of it within `patience`. What has not ended by then ends with
    /// the lease. Of one whose node was `removed` nobody hears any more: it tells nobody.
    pub async fn drain(self, patience: Duration, removed: bool) {
        let Self { shared, lease, _rounds, networks } = self;
        let clock = &shared.io.clock;
        // First, for it needs nobody else: what runs is asked to end.
        shared.removed.store(removed, Ordering::Relaxed);
        shared.draining.store(true, Ordering::Relaxed);
        let empty = async {
            if !removed {
                // What is left on the way of an earlier life may make it look like that one: the next renewal is refused then.
                while let Err(Refusal::Rejected(Reject::Conflict(_))) = shared.set_status(WorkerStatus::Draining).await
                    && shared.lease().is_some()
                {
                    clock.sleep(TICK).await;
                }
            }
            while shared
                .desired
                .look()?
                .is_some_and(|look| look.tasks.iter().any(|task| !shared.is_left(task, removed)))
            {
                clock.sleep(WORKER_PAUSE).await;
            }
            // A renewal that crossed it would bring the worker back.
            drop(lease);
            if !removed {
                let _ = shared.set_status(WorkerStatus::Offline).await;
            }
            Ok::<(), Fault>(())
        };
        match clock.timeout(patience, empty).await {
            Ok(Ok(())) => {}
            Ok(Err(fault)) => tracing::error!(%fault, "the worker could not be drained"),
            Err(_) => tracing::warn!(?patience, "the worker's tasks have not ended; they end with its lease"),
        }
        drop(networks);
        let _ = clock.timeout(REQUEST_TIMEOUT, networks::clean_up(&shared, removed)).await;
    }
}

impl Shared {
    async fn set_status(&self, status: WorkerStatus) -> Result<(), Refusal> {
        let away_ms = if self.config.ends_services { 0 } else { WORKER_AWAY.as_millis() as u64 };
        let is_watched = self.is_watched.load(Ordering::Relaxed);
        let set = SetWorkerStatus {
            worker: self.id.0,
            status: status.into(),
            wish: false,
            life: self.life,
            away_ms,
            is_watched,
        };
        let done = self.desired.execute(Kind::SetWorkerStatus(set), REQUEST_TIMEOUT).await;
        if let Err(refusal) = &done {
            tracing::info!(?refusal, ?status, "the worker's status was not set");
        }
        done.map(|_| ())
    }

    fn lease(&self) -> std::sync::MutexGuard<'_, Option<Lease>> {
        self.lease.lock().expect("no code panics while it holds the lease")
    }

    fn downloads(&self) -> std::sync::MutexGuard<'_, Downloads> {
        self.downloads.lock().expect("no code panics while it holds the downloads")
    }

    /// Whether a task runs on when this worker leaves.
    fn is_left(&self, task: &Task, is_removed: bool) -> bool {
        service::lasts(task) && !is_removed && !self.config.ends_services
    }
}
