//! The worker: runs the tasks that the replicated state assigns to it, and reports their status.
//!
//! ```text
//!   desired: the tasks of this worker ──► wanted ──► hands ──► shims
//!   desired ◄── started, ended ◄──────── found ◄─────┘
//!   desired ◄── register, renew ──► lease: until when anything may run
//! ```
//!
//! The worker reads its assignments through [`Desired`], from its own member's replica or from a server. Either view
//! may be stale, so the worker follows three rules:
//!
//! 1. It starts and extends only attempts that are assigned *in the epoch of its lease*, and only while that lease is
//!    valid.
//! 2. An attempt's deadline is the end of the lease, so attempts end in time even if the worker is partitioned or
//!    frozen. A task's `disconnect` is added to that. Instances with `TaskOptions.lasts` outlive the lease.
//! 3. It takes a lease only with a view that was confirmed since it began to ask for that lease.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#[macro_use(limit, sometimes)]
extern crate cairn_model;

pub mod blobs;
pub mod cache;
pub mod capture;
pub mod downloads;
mod executor;
mod health_changes;
mod launch;
mod lease;
pub mod mask;
mod networks;
mod offer;
pub mod offload;
mod outputs;
mod paths;
mod quotes;
pub mod repository;
pub mod resolve;
mod retention;
mod rounds;
pub mod shipper;
pub mod supervisor;
pub mod template;
mod trace;
pub mod traefik;
pub mod transfer;
mod volumes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_metrics::tracer::Tracer;
use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{Address, Index, NodeId, Token};
use cairn_model::io::{Channel, Io, Overlay, TaskHandle};
use cairn_model::limits::{REQUEST_TIMEOUT, TICK, WORKER_AWAY, WORKER_PAUSE, WORKER_RENEWAL};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    NetworkPeers, RenewWorker, Reply, SetWorkerStatus, Task, VolumeWork, WorkerStatus, reply,
};
use cairn_model::rules::{command, service, task};
use cairn_model::time::Monotonic;
use futures_util::future::BoxFuture;

use self::blobs::BlobStore;
use self::downloads::Downloads;
use self::lease::Lease;
use self::networks::Networks;
pub use self::offer::Offer;
use self::offload::Offload;
pub use self::outputs::{Outputs, outputs};
use self::transfer::VolumeStore;

/// The capability level of this version's workers, if their launcher has a volume store.
pub const UNDERSTANDS: u32 = cairn_model::rules::task::REPOSITORIES;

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
    /// The cluster rejected the command.
    Rejected(Reject),
    /// The outcome is unknown. All of a worker's commands are safe to retry.
    Failed(String),
}

/// Converts the reply to a worker's command into a result.
///
/// # Errors
/// The reply is a rejection, or is of a kind that this version does not know.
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

/// A view of a worker's desired state at one log index.
#[derive(Clone, Debug, PartialEq)]
pub struct Look {
    /// The log index, which never decreases from one view to the next.
    pub index: Index,
    /// The worker's epoch at that index; `None` if it had never registered.
    pub epoch: Option<u64>,
    /// The tasks assigned to the worker at that index.
    pub tasks: Arc<Vec<Task>>,
    /// Whether the worker is receiving updates. If not, the view may be stale and no attempt may start.
    pub live: bool,
}

/// A worker's access to the cluster: reads its desired state, and executes its commands.
pub trait Desired: Send + Sync + 'static {
    /// Returns the latest view. `None` means that there is no view yet, not that the worker has no tasks.
    ///
    /// # Errors
    /// This node's database failed.
    fn look(&self) -> Result<Option<Look>, Fault>;

    /// The last known desired state of this worker's volumes; `None` before format 7.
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

    /// This worker's address, and the ports that it is to forward.
    #[doc(hidden)]
    fn paths(&self) -> Result<cairn_model::proto::v1::WorkerPaths, Fault> {
        Ok(Default::default())
    }

    /// Waits until there may be a newer view than the one at `seen`, and returns its index. Call it with a timeout.
    fn changed(&self, seen: Index) -> BoxFuture<'_, Index>;

    /// Waits until [`Self::look`] reflects everything that was committed before this call. Call it with a timeout.
    ///
    /// # Errors
    /// The reason why the view cannot be confirmed now.
    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Renews the lease and brings the view up to date in one exchange. After `false` the worker calls
    /// [`Self::up_to_date`] and [`Self::execute`] instead. Call it with a timeout.
    fn renew_and_confirm(&self, _renewal: RenewWorker) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// How far this machine's wall clock is ahead of the cluster's time; 0 if it is about right. The leader checks the
    /// clocks of servers itself.
    #[doc(hidden)]
    fn clock_ahead_ms(&self) -> i64 {
        0
    }

    /// What is about to fail on a worker-only node. A server is asked for that.
    #[doc(hidden)]
    fn warnings(&self) -> Option<cairn_model::proto::v1::NodeWarnings> {
        None
    }

    /// Whether the server that the view comes from cannot open all secrets.
    #[doc(hidden)]
    fn lacks_sealing_key(&self) -> bool {
        false
    }

    /// Whether the attempts on this machine are still those of the cluster before a restore. The worker then leaves them
    /// and their networks alone, and does not register.
    #[doc(hidden)]
    fn has_former_attempts(&self) -> bool {
        false
    }

    /// The servers from which this worker can fetch missing blobs.
    fn servers(&self) -> Vec<Address> {
        Vec::new()
    }

    /// The channel on which to read a volume that moves here from `home`. `address` is that worker's, or empty if a
    /// server must relay.
    fn volume_source(&self, io: &Io, _home: NodeId, address: &str) -> Option<Channel> {
        Some(io.network.connect(&address.parse().ok()?))
    }

    /// Executes a command, with `patience` as its timeout.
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
    /// When the last complete round over the attempts took place.
    looked: Mutex<Option<Monotonic>>,
    /// When the last successful check of the cluster after a crash began.
    reached_at: Mutex<Monotonic>,
    /// When the last successful renewal began.
    renewed_at: Mutex<Monotonic>,
    draining: AtomicBool,
    /// The worker was removed from the cluster.
    removed: AtomicBool,
    /// The deadlines of attempts from an earlier incarnation have been shortened to at most one lease.
    hastened: AtomicBool,
    /// The instances that ended before this incarnation have been reported to the cluster.
    has_reported: AtomicBool,
    /// A watchdog reports its instances while it is stopped.
    is_watched: AtomicBool,
    /// The patience of a drain has run out.
    is_overdue: AtomicBool,
    /// The id of this incarnation.
    life: u64,
    files: Option<BlobStore>,
    downloads: Mutex<Downloads>,
    volumes: Option<VolumeStore>,
    overlay: Option<Offload<dyn Overlay>>,
    networks: Networks,
    paths: Option<Offload<dyn cairn_model::io::paths::Paths>>,
    probes: paths::Probes,
    tracer: Option<Arc<Tracer>>,
}

/// A running worker. Dropping it cancels its background tasks; its attempts keep running until their deadlines.
pub struct Worker {
    shared: Arc<Shared>,
    lease: TaskHandle,
    _rounds: [TaskHandle; 2],
    networks: [Option<TaskHandle>; 2],
}

impl Worker {
    /// Starts the worker with the member id `id` and the incarnation id `life`.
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
    #[doc(hidden)]
    pub fn start_traced(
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
        let paths = io.launcher.as_ref().and_then(|it| Some(Offload::start(&*io.spawn, "paths", it.paths()?)));
        let shared = Shared {
            io,
            id,
            config,
            offer,
            desired,
            hands,
            lease,
            looked,
            reached_at: Mutex::default(),
            renewed_at: Mutex::default(),
            draining,
            removed,
            hastened,
            has_reported,
            is_watched,
            is_overdue: AtomicBool::new(false),
            life,
            files,
            downloads,
            volumes,
            overlay,
            networks: Networks::default(),
            paths,
            probes: paths::Probes::default(),
            tracer,
        };
        let shared = Arc::new(shared);
        let spawn = &shared.io.spawn;
        let lease = spawn.spawn("worker lease", Box::pin(lease::keep(shared.clone())));
        let rounds = spawn.spawn("worker rounds", Box::pin(rounds::run(shared.clone())));
        let volumes = spawn.spawn("worker volumes", Box::pin(volumes::keep(shared.clone())));
        let keep = |overlay| spawn.spawn("worker networks", Box::pin(networks::keep(shared.clone(), overlay)));
        let probe = |paths| spawn.spawn("worker paths", Box::pin(paths::keep(shared.clone(), paths)));
        let networks = [shared.overlay.clone().map(keep), shared.paths.clone().map(probe)];
        Self { shared, lease, _rounds: [rounds, volumes], networks }
    }

    /// What a watchdog needs to know if this worker stops now: its life, the other servers, and the attempts of the
    /// instances that keep running. `None` if there is nothing to watch, no server to tell, or no format for it.
    #[doc(hidden)]
    pub fn left_behind(&self, keeps_tasks: bool) -> Option<(u64, Vec<Address>, Vec<Token>)> {
        let shared = &self.shared;
        let tasks = shared.desired.volumes().ok()?.and(shared.desired.look().ok()?)?.tasks;
        let stays = |task: &&Task| task.instance.is_some() && (keeps_tasks || shared.is_left(task, false));
        let tokens: Vec<_> = tasks.iter().filter(stays).filter_map(task::current).map(|it| Token(it.token)).collect();
        let servers = shared.desired.servers();
        (!tokens.is_empty() && !servers.is_empty()).then_some((shared.life, servers, tokens))
    }

    /// Has the worker tell the cluster, when it stops, to expect a watchdog's reports.
    #[doc(hidden)]
    pub fn note_watched(&self) {
        self.shared.is_watched.store(true, Ordering::Relaxed);
    }

    /// Stops accepting tasks, and leaves the running attempts to this worker's next incarnation. They end unless it
    /// adopts them within [`KEPT_LEASE`](cairn_model::limits::KEPT_LEASE). If the lease cannot be extended, the worker
    /// [drains](Self::drain) instead.
    pub async fn leave(self, patience: Duration) {
        match self.shared.io.clock.timeout(patience, self.shared.extend_for_restart()).await {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => {
                tracing::warn!(?refusal, "cannot extend the lease for --keep-tasks: stopping the tasks");
                self.drain(patience, false).await;
            }
            Err(_) => {
                tracing::warn!("timed out extending the lease for --keep-tasks: stopping the tasks");
                self.drain(patience, false).await;
            }
        }
    }

    /// Stops accepting tasks, stops the attempts that do not outlive the node, and goes offline, all within `patience`.
    /// Those that have not stopped by then end with the lease, or at once if they have `disconnect`. If the node was `removed`, the worker does not report
    /// its status.
    pub async fn drain(self, patience: Duration, removed: bool) {
        let Self { shared, lease, _rounds, networks } = self;
        let clock = &shared.io.clock;
        if shared.desired.has_former_attempts() {
            return;
        }
        // Have the attempts stop first, because that does not depend on reaching the cluster.
        shared.removed.store(removed, Ordering::Relaxed);
        shared.draining.store(true, Ordering::Relaxed);
        let empty = async {
            if !removed {
                // Retry on a conflict: a delayed command may have registered an earlier incarnation. The next renewal
                // is then refused.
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
            // Stop renewing first: a concurrent renewal would bring the worker back online.
            drop(lease);
            if !removed {
                let _ = shared.set_status(WorkerStatus::Offline).await;
            }
            Ok::<(), Fault>(())
        };
        match clock.timeout(patience, empty).await {
            Ok(Ok(())) => {}
            Ok(Err(fault)) => tracing::error!(%fault, "the worker could not be drained"),
            Err(_) => {
                tracing::warn!(?patience, "the worker's tasks have not ended; they end with its lease");
                let _ = clock.timeout(WORKER_RENEWAL, shared.kill_disconnectable()).await;
            }
        }
        drop(networks);
        let _ = clock.timeout(REQUEST_TIMEOUT, networks::clean_up(&shared, removed)).await;
    }
}

impl Shared {
    async fn await_end_of_former_attempts(&self) {
        while self.desired.has_former_attempts() {
            self.io.clock.sleep(TICK).await;
        }
    }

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
            moves_volumes: false,
        };
        let done = self.desired.execute(Kind::SetWorkerStatus(set), REQUEST_TIMEOUT).await;
        if let Err(refusal) = &done {
            tracing::info!(?refusal, ?status, "the worker's status was not set");
        }
        done.map(|_| ())
    }

    /// Kills the attempts with `disconnect`, and waits until that is recorded. They would outlive the lease, and the
    /// cluster would hold their names meanwhile.
    async fn kill_disconnectable(&self) -> Result<(), Fault> {
        self.is_overdue.store(true, Ordering::Relaxed);
        while self.desired.look()?.is_some_and(|look| look.tasks.iter().any(|it| !task::disconnect(it).is_zero())) {
            self.io.clock.sleep(WORKER_PAUSE).await;
        }
        Ok(())
    }

    fn lease(&self) -> std::sync::MutexGuard<'_, Option<Lease>> {
        self.lease.lock().expect("no code panics while it holds the lease")
    }

    fn reached_at(&self) -> std::sync::MutexGuard<'_, Monotonic> {
        self.reached_at.lock().expect("no code panics while it holds the time")
    }

    fn downloads(&self) -> std::sync::MutexGuard<'_, Downloads> {
        self.downloads.lock().expect("no code panics while it holds the downloads")
    }

    /// Whether a task keeps running after this worker stops.
    fn is_left(&self, task: &Task, is_removed: bool) -> bool {
        service::lasts(task) && !is_removed && !self.config.ends_services
    }
}
