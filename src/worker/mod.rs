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
pub(crate) mod mask;
mod networks;
mod offer;
mod offload;
pub(crate) mod resolve;
pub(crate) mod template;
mod trace;
pub(crate) mod transfer;
mod volumes;

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_worker::*;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::{mpsc, oneshot};

use self::blobs::BlobStore;
use self::downloads::Downloads;
use self::executor::{Executor, Goal, Job, Observed, Wanted};
pub(crate) use self::launch::TOKEN_VARIABLE;
use self::launch::launch;
use self::mask::Masks;
use self::networks::Networks;
pub use self::offer::Offer;
use self::offload::Offload;
use self::transfer::VolumeStore;
use crate::error::{Fault, Reject};
use crate::ids::{Address, Index, NodeId, Token};
use crate::io::{Channel, Clock, Found, Io, Launch, LaunchRequest, LogPiece, Overlay, SnapshotOrder, TaskHandle, own};
use crate::limits::{
    CONTROL_PERIOD, EXIT_MESSAGE_BYTES_MAX, FEATURES_MAX, HEALTH_CHANGES_MAX, HEALTH_PERIOD, KEPT_LEASE,
    REQUEST_TIMEOUT, TICK, TROUBLE_BYTES_MAX, WORKER_AWAY, WORKER_JOBS_MAX, WORKER_LEASE, WORKER_PAUSE, WORKER_PERIOD,
    WORKER_RENEWAL,
};
use crate::metrics::spans::{self, Tracer};
use crate::proto::v1::{
    Exit, FilesProgress, NetworkPeers, Port, RegisterWorker, RenewWorker, Reply, ReportAttempt, ReportHealth,
    SetWorkerStatus, Snapshot, Task, TaskPhase, TemplateChange, TemplateStatus, VolumeWork, WorkerStatus,
    command::Kind, exit::Reason, reply,
};
use crate::state::{self, command, credential, network, service, task};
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

/// The way to the output of the attempts that were here. Cheap to copy.
#[derive(Clone)]
pub struct Outputs(mpsc::Sender<Job>);

impl Outputs {
    /// A piece of an attempt's output from an offset on; `None` if there is no such attempt here.
    pub async fn read(&self, token: Token, offset: u64) -> Option<LogPiece> {
        self.read_as(token, offset, false).await
    }

    /// The same; a reader that `holds` the program has had everything before the offset, and the program waits for it rather than have
    /// output dropped. To be [released](Self::release).
    pub async fn read_as(&self, token: Token, offset: u64, holds: bool) -> Option<LogPiece> {
        let (reply, answer) = oneshot::channel();
        self.0.send(Job::Read { token, offset, holds, reply }).await.ok()?;
        answer.await.ok()?
    }

    /// Types something at the console of a virtual machine. Says whether it runs here.
    pub async fn type_keys(&self, token: Token, keys: Bytes) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.send(Job::Type { token, keys, reply }).await.is_ok() && answer.await.unwrap_or(false)
    }

    /// Has something done with the snapshots of a virtual machine, and waits for that.
    ///
    /// # Errors
    /// Why it was not done; `None`: it does not run here.
    pub async fn order(
        &self,
        clock: &dyn Clock,
        token: Token,
        order: SnapshotOrder,
    ) -> Result<Vec<Snapshot>, Option<String>> {
        let ask = async |job: Job| self.0.send(job).await.map_err(|_| None);
        let (reply, given) = oneshot::channel();
        ask(Job::Order { token, order, reply }).await?;
        let number = given.await.ok().flatten().ok_or(None)?;
        loop {
            let (reply, came) = oneshot::channel();
            ask(Job::Answer { token, number, reply }).await?;
            match came.await.ok().flatten().ok_or(None)? {
                Some(answer) => return answer.map_err(Some),
                None => clock.sleep(WORKER_PERIOD).await,
            }
        }
    }

    /// Lets a program go on without its reader.
    pub fn release(&self, token: Token) {
        // If too much waits, the program waits a little longer, too.
        let _ = self.0.try_send(Job::Release { token });
    }
}

/// Starts the owner of this machine's processes; `None` if nothing may be run here.
pub fn outputs(io: &Io) -> Option<Outputs> {
    let launcher = io.launcher.clone()?;
    Some(Outputs(own(&*io.spawn, "worker", Executor::new(launcher, io.clock.clone()), WORKER_JOBS_MAX)))
}

/// A lease: in which epoch, and until when by this worker's clock.
#[derive(Clone, Copy)]
struct Lease {
    epoch: u64,
    ends: Monotonic,
}

/// The attempts that one round has found, with their tasks, in an epoch of this worker.
#[derive(Default)]
struct Round {
    epoch: u64,
    found: Vec<(Task, Found)>,
    templates: BTreeMap<Token, TemplateStatus>,
    /// Some attempt waits for its files.
    is_preparing: bool,
    /// What the state does not know yet of those attempts.
    progress: Vec<FilesProgress>,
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
        let lease = spawn.spawn("worker lease", Box::pin(keep_lease(shared.clone())));
        let rounds = spawn.spawn("worker rounds", Box::pin(run_rounds(shared.clone())));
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

    /// Takes nothing new, and leaves what runs to the next life of this worker, which must come within [`KEPT_LEASE`]: what it has not taken
    /// over by then ends. Where that cannot be arranged, it [drains](Self::drain).
    pub async fn leave(self, patience: Duration) {
        match self.shared.io.clock.timeout(patience, self.shared.keep()).await {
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

    /// Gets a lease for what runs that lasts until the next life, and gives it to all of that.
    async fn keep(self: &Arc<Self>) -> Result<(), Refusal> {
        self.set_status(WorkerStatus::Draining).await?;
        let Some(Lease { epoch, .. }) = *self.lease() else {
            return Err(Refusal::Failed("this worker has no lease".into()));
        };
        let clock = &self.io.clock;
        // A new cluster learns to keep tasks a moment after it was founded.
        let until = clock.now() + 4 * CONTROL_PERIOD;
        let (sent, lease) = loop {
            let sent = clock.now();
            let renew = RenewWorker {
                worker: self.id.0,
                epoch,
                registered: None,
                keep_ms: KEPT_LEASE.as_millis() as u64,
                number: 0,
            };
            match self.desired.execute(Kind::RenewWorker(renew), REQUEST_TIMEOUT).await? {
                reply::Kind::WorkerLease(lease) if lease.lease_ms > WORKER_LEASE.as_millis() as u64 => {
                    break (sent, lease);
                }
                _ if clock.now() < until => clock.sleep(TICK).await,
                other => return Err(Refusal::Failed(format!("the cluster keeps no tasks: {other:?}"))),
            }
        };
        let ends = sent + Duration::from_millis(lease.lease_ms).min(KEPT_LEASE);
        *self.lease() = Some(Lease { epoch, ends });
        match self.look().await {
            Ok(_) => Ok(()),
            Err(fault) => Err(Refusal::Failed(fault.to_string())),
        }
    }

    fn lease(&self) -> std::sync::MutexGuard<'_, Option<Lease>> {
        self.lease.lock().expect("no code panics while it holds the lease")
    }

    fn downloads(&self) -> std::sync::MutexGuard<'_, Downloads> {
        self.downloads.lock().expect("no code panics while it holds the downloads")
    }

    /// Registers, or renews the lease. Counted from before the request was sent: whatever the cluster counts from is
    /// later.
    async fn renew(&self, number: u64) -> Result<(), Refusal> {
        let clock = &self.io.clock;
        // Whoever has not caught up, or cannot look after its attempts, must not be given any.
        match clock.timeout(WORKER_RENEWAL, self.desired.up_to_date()).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => return Err(Refusal::Failed(format!("this worker is not up to date: {why}"))),
            Err(_) => return Err(Refusal::Failed("this worker is not up to date".into())),
        }
        let looked = *self.looked.lock().expect("no code panics while it holds the time");
        if looked.is_none_or(|at| clock.now().since(at) >= WORKER_LEASE / 2) {
            return Err(Refusal::Failed("this worker's attempts cannot be looked after".into()));
        }
        // A registration gives instances their addresses back, and makes the reports of the old epoch void.
        if !self.has_reported.load(Ordering::Relaxed) {
            return Err(Refusal::Failed("this worker has not yet reported the instances that have ended".into()));
        }
        // A feature that is missing for a moment would end the instances of `count = "all"`.
        if self.io.launcher.as_ref().is_some_and(|launcher| !launcher.is_probed()) {
            return Err(Refusal::Failed("this worker is still trying its drivers".into()));
        }
        let before = *self.lease();
        if before.is_none() && self.draining.load(Ordering::Relaxed) {
            return Err(Refusal::Failed("this worker is leaving".into()));
        }
        if before.is_none() && !self.hastened.load(Ordering::Relaxed) {
            let (reply, done) = oneshot::channel();
            let _ = self.hands.0.send(Job::Hasten { deadline: clock.now() + WORKER_LEASE, reply }).await;
            if done.await != Ok(true) {
                return Err(Refusal::Failed("what an earlier life has left cannot be looked after".into()));
            }
            self.hastened.store(true, Ordering::Relaxed);
        }
        let sent = clock.now();
        let worker = self.id.0;
        let (launcher, mut features) = (self.io.launcher.as_ref(), self.config.features.clone());
        let found = launcher.map(|launcher| launcher.features()).unwrap_or_default();
        let room = FEATURES_MAX.saturating_sub(features.len());
        features.extend(found.into_iter().filter(|name| !self.config.features.contains(name)).take(room));
        let volumes = launcher.map(|launcher| launcher.volumes()).unwrap_or_default();
        let machine = launcher.map(|launcher| launcher.resources()).unwrap_or_default();
        let (capacity, life) = (Some(self.offer.capacity(self.config.capacity, machine)), self.life);
        let understands = if self.volumes.is_some() { UNDERSTANDS } else { task::SERVICES };
        let register =
            RegisterWorker { worker, capacity, features, life, understands, volumes, counted: self.offer.counted() };
        let kind = match before {
            Some(Lease { epoch, .. }) => {
                Kind::RenewWorker(RenewWorker { worker, epoch, registered: Some(register), keep_ms: 0, number })
            }
            None => Kind::RegisterWorker(register),
        };
        match self.desired.execute(kind, WORKER_RENEWAL).await? {
            reply::Kind::WorkerLease(lease) => {
                if let Some(launcher) = launcher {
                    lease.discard.iter().for_each(|volume| launcher.discard(volume));
                }
                let span = Duration::from_millis(lease.lease_ms).min(WORKER_LEASE);
                let (epoch, ends) = (lease.epoch, sent + span);
                let mut lease = self.lease();
                // One that was got to be kept lasts longer.
                if lease.is_none_or(|before| before.epoch != epoch || before.ends < ends) {
                    *lease = Some(Lease { epoch, ends });
                }
                Ok(())
            }
            other => Err(Refusal::Failed(format!("an answer of another kind: {other:?}"))),
        }
    }

    /// Until when what a look shows may run; `None` for nothing may begin or go on.
    fn deadline(&self, look: &Look) -> Option<Monotonic> {
        // What was seen before the lease's epoch may still have tasks that were given to others since.
        let lease = self.lease().filter(|lease| Some(lease.epoch) == look.epoch && lease.ends > self.io.clock.now());
        lease.map(|lease| lease.ends)
    }

    fn stop_reason(&self, task: &Task) -> Option<Reason> {
        let is_removed = self.removed.load(Ordering::Relaxed);
        let drains = self.draining.load(Ordering::Relaxed) && !self.is_left(task, is_removed);
        match (task.stop_wanted, task.suspend_wanted) {
            (true, true) => Some(Reason::Suspended),
            (true, false) => Some(Reason::Stopped),
            (false, _) => drains.then_some(Reason::Drained),
        }
    }

    /// Whether a task runs on when this worker leaves.
    fn is_left(&self, task: &Task, is_removed: bool) -> bool {
        service::lasts(task) && !is_removed && !self.config.ends_services
    }

    /// Compares what should be with what is, once. Says what is.
    async fn look(self: &Arc<Self>) -> Result<Round, Fault> {
        // What nobody looks after ends with its deadline.
        let Some(look) = self.desired.look()? else { return Ok(Round::default()) };
        let (deadline, epoch, tasks) = (self.deadline(&look), look.epoch.unwrap_or_default(), look.tasks);
        self.networks.follow(&tasks);
        let wanted = tasks.iter().filter_map(|task| {
            let mut launch = Launch { host: self.config.host.clone(), ..launch(task)? };
            let span = self.tracer.as_ref().and_then(|_| trace::context(task));
            launch.env.extend(span.map(|span| (spans::VARIABLE.into(), span.to_string())));
            let has_role = !credential::role_of(task).is_empty();
            let secrets = task.options.as_ref().map_or(0, |options| options.secrets.len()) + usize::from(has_role);
            let lacks = match &*task.missing_key {
                "" if task.inputs.is_none() && !state::template::of(task).is_empty() => Some(String::new()),
                "" => (launch.secrets.len() < secrets).then(String::new).or_else(|| self.networks.obstacle(task)),
                key => Some(format!("the key {key} is missing, which it needs as a secret")),
            };
            let placement = task.instance.as_ref().and_then(|instance| instance.placement.clone());
            let options = task.options.clone().unwrap_or_default();
            let interface = network::interface(task).cloned();
            let request = LaunchRequest { launch, options, placement, inputs: task.inputs.clone(), interface };
            let begun = task.phase() == TaskPhase::Running;
            let (stop, only_prepares) = (self.stop_reason(task), task.prepares_on > 0);
            Some(Wanted { request, lacks, begun, stop, kills: task.kill_wanted, only_prepares })
        });
        let (reply, found) = oneshot::channel();
        let unfetched = self.downloads().failures();
        let job =
            Job::Round { goal: Goal { wanted: wanted.collect(), deadline, may_begin: look.live, unfetched }, reply };
        if self.hands.0.send(job).await.is_err() {
            return Ok(Round::default());
        }
        let Ok(Observed { attempts, templates, lacking, mut progress }) = found.await else {
            return Ok(Round::default());
        };
        if let Some(store) = &self.files {
            progress.extend(self.downloads().follow((&self.io, &self.desired, store), &lacking));
        }
        *self.looked.lock().expect("no code panics while it holds the time") = Some(self.io.clock.now());
        let has = |task: &&Task, token: Token| task::current(task).is_some_and(|attempt| attempt.token == token.0);
        let of_task = |found: Found| Some((tasks.iter().find(|task| has(task, found.token))?.clone(), found));
        let news = |task: &Task| {
            let token = task::current(task)?.token;
            let text = task::cut(progress.get(&Token(token))?, TROUBLE_BYTES_MAX);
            (task::progress(task) != Some(text)).then(|| FilesProgress { task: task.id, token, text: text.into() })
        };
        Ok(Round {
            epoch,
            found: attempts.into_iter().map(|found| self.networks.observe(found)).filter_map(of_task).collect(),
            templates,
            is_preparing: !progress.is_empty(),
            progress: tasks.iter().filter_map(news).take(HEALTH_CHANGES_MAX).collect(),
        })
    }

    /// Reports the health, templates and progress that differ from the state's, in one command. True if there were any.
    async fn report_health(&self, round: &Round, causes: &mut health_changes::Causes) -> bool {
        let Round { epoch, found, templates, progress, .. } = round;
        // Causes came with the same format as volumes.
        let changes = causes.changes(found, self.io.clock.now(), || matches!(self.desired.volumes(), Ok(Some(_))));
        let outdated = found.iter().filter_map(|(task, found)| {
            let status = templates.get(&found.token).filter(|_| task.phase() == TaskPhase::Running)?;
            let is_news = *status != task.instance.as_ref()?.templates.clone().unwrap_or_default();
            is_news.then(|| TemplateChange { task: task.id, token: found.token.0, status: Some(status.clone()) })
        });
        let templates: Vec<_> = outdated.take(HEALTH_CHANGES_MAX).collect();
        if changes.is_empty() && templates.is_empty() && progress.is_empty() {
            return false;
        }
        // What does not get through is told again.
        let report = ReportHealth { worker: self.id.0, epoch: *epoch, changes, templates, progress: progress.clone() };
        if let Err(refusal) = self.desired.execute(Kind::ReportHealth(report), WORKER_RENEWAL).await {
            tracing::info!(?refusal, "a change of health did not get through");
        }
        true
    }

    /// Tells the cluster of an attempt that was seen in an epoch. True if it need not be told again.
    async fn report(&self, epoch: u64, task: &Task, found: Found) -> bool {
        let ports = found.ports.into_iter().map(|(name, number)| Port { name, number: number.into() }).collect();
        let lacks_volume = found.exit.is_some() && volumes::is_uncreated(self, task).await;
        // The shim knows the values of its start; a template may have read others since.
        let masks = Masks::of_inputs(task.inputs.as_ref());
        let mask = |text: &str| task::cut(&masks.apply(text), EXIT_MESSAGE_BYTES_MAX).to_owned();
        let exit = found.exit.map(|exit| Exit { message: mask(&exit.message), ..exit });
        let report = ReportAttempt { task: task.id, token: found.token.0, exit, epoch, ports, lacks_volume };
        // Briefly: meanwhile nothing is extended.
        match self.desired.execute(Kind::ReportAttempt(report), WORKER_RENEWAL).await {
            // It has another epoch since: what is seen in that is said again.
            Err(Refusal::Rejected(Reject::Conflict(_))) => false,
            Ok(_) | Err(Refusal::Rejected(_)) => true,
            Err(Refusal::Failed(why)) => {
                sometimes!("a report had to be repeated");
                tracing::info!(token = %found.token, why, "a report did not get through");
                false
            }
        }
    }
}

/// Keeps the lease for as long as the worker lives.
async fn keep_lease(shared: Arc<Shared>) {
    let clock = shared.io.clock.clone();
    // In a new cluster the state can note all that a worker says of itself only a moment after its first registration.
    let mut soon = 5_u32;
    for number in 1.. {
        let next = clock.now() + if soon > 0 { WORKER_RENEWAL / 5 } else { WORKER_RENEWAL };
        match shared.renew(number).await {
            Ok(()) => {
                soon = soon.saturating_sub(1);
                clock.sleep_until(next).await;
            }
            Err(Refusal::Rejected(Reject::WorkerOffline(_))) if shared.lease().take().is_some() => {
                sometimes!("a worker registered again after its lease had ended");
                tracing::warn!("this worker's lease has ended; it registers again");
            }
            Err(refusal) => {
                tracing::info!(?refusal, "the worker's lease was not renewed");
                clock.sleep(TICK).await;
            }
        }
    }
}

/// Looks after the attempts whenever their tasks have changed or one has ended, and now and then.
async fn run_rounds(shared: Arc<Shared>) {
    let clock = shared.io.clock.clone();
    // What was seen from before this life may give what has run and was reported.
    while !matches!(clock.timeout(REQUEST_TIMEOUT, shared.desired.up_to_date()).await, Ok(Ok(()))) {
        clock.sleep(TICK).await;
    }
    let mut seen = Index(0);
    // What was told of each attempt: that it runs, or that it ended.
    let mut told: BTreeMap<Token, bool> = BTreeMap::new();
    let mut health_told = clock.now();
    let mut causes = health_changes::Causes::default();
    loop {
        let round = match shared.look().await {
            Ok(round) => round,
            Err(fault) => return shared.io.spawn.fail_stop(fault),
        };
        if clock.now() >= health_told + HEALTH_PERIOD && shared.report_health(&round, &mut causes).await {
            health_told = clock.now();
        }
        let Round { epoch, found, is_preparing, .. } = round;
        told.retain(|token, _| found.iter().any(|(_, found)| found.token == *token));
        let period = if found.is_empty() && !is_preparing { WORKER_PERIOD * 10 } else { WORKER_PERIOD };
        let has_ended = |(task, found): &&(Task, Found)| task.instance.is_some() && found.exit.is_some();
        let ended: Vec<Token> = found.iter().filter(has_ended).map(|(_, found)| found.token).collect();
        let news = found.into_iter().filter(|(task, found)| match (&found.exit, told.get(&found.token)) {
            (Some(_), told) => told != Some(&true),
            (None, told) => told.is_none() && task.phase() == TaskPhase::Assigned,
        });
        let reports = news.map(|(task, found)| {
            let (token, ended, shared) = (found.token, found.exit.is_some(), &shared);
            let traced = shared.tracer.as_ref().zip(found.exit.as_ref());
            let span = traced.and_then(|(tracer, exit)| Some((tracer, trace::span(&task, exit, clock.wall())?)));
            async move {
                let is_told = shared.report(epoch, &task, found).await;
                if let Some((tracer, span)) = span.filter(|_| is_told) {
                    tracer.record(span);
                }
                is_told.then_some((token, ended))
            }
        });
        told.extend(join_all(reports).await.into_iter().flatten());
        let has_looked = shared.looked.lock().expect("no code panics while it holds the time").is_some();
        if has_looked && ended.iter().all(|token| told.get(token) == Some(&true)) {
            shared.has_reported.store(true, Ordering::Relaxed);
        }
        let exited =
            shared.io.launcher.as_ref().map_or_else(|| Box::pin(std::future::pending()) as _, |it| it.exited());
        tokio::select! {
            biased;
            index = shared.desired.changed(seen) => seen = index,
            () = exited => {}
            () = shared.networks.settled.notified() => {}
            () = clock.sleep(period) => {}
        }
    }
}
