//! A workflow host's session: holds a lease, follows the assigned runs, and sends their records to the cluster.
//!
//! ```text
//!   register ──► lease ──(lost: all handlers are dropped)──► register with a new id
//!                  └──(stop)──► no step starts; runs leave as their steps end ──(grace is over)──► leave
//!   follow  ◄── updates: runs and entries ──► a task for each run ──► records ──► one command at a time
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::error;
use cairn_model::error::{AuthReject, Reject, Repeats};
use cairn_model::executor::calls_executor;
use cairn_model::ids::ClusterId;
use cairn_model::io::{Io, TaskHandle};
use cairn_model::limits::{
    BATCH_BYTES_MAX, HOST_LEASE, HOST_RENEWAL, RUN_RECORDS_MAX, TICK, WATCH_PATIENCE, WORKER_ATTEMPT,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{
    DurableService, FollowReply, KeepHost, RecordRuns, Release, RunRecord, RunState, Served, reply,
};
use cairn_model::rules::workflow::PROTOCOL;
use cairn_model::rules::{command, format};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use tokio::sync::Notify;

use super::demand::{self, Demand};
use super::drive::{Inbox, drive};
use super::gate::{Gate, Limits};
use super::records::Record;
use super::suspects::Suspects;
use super::turns::Handler;
use crate::client::{Client, ClientError};
use crate::connection::with_advice;

/// How long a stopping host may spend flushing its records.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after its thread was blocked, a host blames itself for a lost lease.
const STALL_REMEMBERED: Duration = Duration::from_secs(30);

/// The registered handlers, by workflow name and version.
pub type Handlers = BTreeMap<(String, u32), Handler>;

/// Where a host's warnings go: to `tracing`, or to this function if the program has no subscriber.
#[derive(Clone, Copy, Default)]
pub(super) struct Log(pub(super) Option<fn(&str)>);

impl Log {
    pub(super) fn warn(self, text: &str) {
        match self.0.filter(|_| error::lacks_subscriber()) {
            Some(print) => print(text),
            None => tracing::warn!("{text}"),
        }
    }
}

/// What [`Host`](super::Host) collects.
pub(super) struct Options {
    pub(super) io: Io,
    pub(super) client: Client,
    pub(super) label: String,
    /// The task that runs the host; 0: none.
    pub(super) task: u64,
    pub(super) handlers: Handlers,
    /// Those of `handlers` that are durable objects.
    pub(super) objects: Vec<DurableService>,
    pub(super) limits: Limits,
    pub(super) grace: Duration,
    pub(super) log: Log,
}

/// One registration of a workflow host, which lasts as long as its lease.
pub(super) struct Session {
    pub(super) io: Io,
    pub(super) client: Client,
    pub(super) log: Log,
    pub(super) gate: Arc<Gate>,
    pub(super) suspects: Suspects,
    cluster: ClusterId,
    id: u64,
    has_protocol: AtomicBool,
    has_queue: AtomicBool,
    demand: Mutex<Demand>,
    given_back: Notify,
    /// Records to send, in order, each with the number of its run.
    records: Mutex<VecDeque<(u64, RunRecord)>>,
    recorded: Notify,
    done: Mutex<Vec<Done>>,
    /// The runs that have a task.
    driven: AtomicUsize,
    undriven: Notify,
    stalled_at: Mutex<Option<Monotonic>>,
}

/// A run whose handler is in memory.
struct Active {
    fence: u64,
    inbox: Arc<Inbox>,
    _task: TaskHandle,
}

/// A run, by its number, that is to leave memory.
enum Done {
    /// The task with this inbox has ended. After an eviction, the run may have another under the same fencing token.
    Ended(u64, Arc<Inbox>),
    /// The cluster ignores its records under this fencing token.
    Fenced(u64, u64),
}

/// Counts a run's task for as long as it lives.
struct Driven(Arc<Session>);

impl Drop for Driven {
    fn drop(&mut self) {
        if self.0.driven.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.undriven.notify_one();
        }
    }
}

/// Serves until `stop` resolves, then hands the runs over.
pub(super) async fn serve(options: Options, stop: impl Future<Output = ()> + Send) -> Result<(), ClientError> {
    let mut stop = pin!(stop);
    // A second host on the same `Io` must not take over the first one's lease.
    let mut ids = options.io.rng.stream(&format!("workflow host {:?} {:?}", options.label, options.io.clock.now()));
    let mut survived = 0;
    loop {
        let id = ids.bits().max(1);
        let session = tokio::select! {
            biased;
            () = &mut stop => return Ok(()),
            session = register(&options, id, survived) => match session {
                // An earlier attempt registered this id, and its lease has since expired.
                Err(ClientError::Rejected(Reject::Conflict(_))) => continue,
                session => Arc::new(session?),
            },
        };
        tracing::info!(host = format!("{id:016x}"), "workflow host registered");
        let mut work = Box::pin(session.work(&options.handlers));
        let is_stopping = tokio::select! {
            biased;
            () = &mut stop => true,
            () = &mut work => false,
        };
        if is_stopping {
            session.gate.close();
            tokio::select! {
                biased;
                () = &mut work => return Ok(()),
                () = session.finish_steps(options.grace) => {}
            }
            drop(work);
            session.leave().await;
            return Ok(());
        }
        survived = if session.has_stalled() { 0 } else { id };
        options.log.warn("this workflow host has lost its lease, and its runs go to others; registering again");
    }
}

/// Whether the error is permanent, so that a retry cannot help.
fn is_final(error: &ClientError) -> bool {
    match error {
        ClientError::Rejected(reject) => !matches!(reject, Reject::NotFound(_)),
        ClientError::Invalid(_) | ClientError::RevisionMismatch { .. } => true,
        ClientError::Unavailable(_) | ClientError::Unknown(_) => false,
    }
}

/// Registers the workflow host, retrying transient errors.
async fn register(options: &Options, id: u64, survived: u64) -> Result<Session, ClientError> {
    let Options { io, client, label, handlers, log, .. } = options;
    let serves = handlers.keys().map(|(workflow, version)| Served { workflow: workflow.clone(), version: *version });
    let keep = KeepHost {
        id,
        label: label.clone(),
        serves: serves.collect(),
        protocol: PROTOCOL,
        survived,
        task: options.task,
        objects: options.objects.clone(),
        has_large_limits: true,
        gives_back: true,
        ..KeepHost::default()
    };
    let repeats = Repeats::new();
    loop {
        let registered = async {
            let cluster = ClusterId(client.status().await?.cluster_id);
            let asked_at = io.clock.now();
            Ok((cluster, asked_at, execute(client, cluster, Kind::KeepHost(keep.clone())).await?))
        };
        match registered.await {
            Ok((cluster, asked_at, reply)) => {
                let session = Session::new(options, cluster, id);
                session.note_lease(asked_at, &reply);
                return Ok(session);
            }
            Err(error @ ClientError::Rejected(Reject::Auth(AuthReject::Denied))) => {
                let names: BTreeSet<_> = handlers.keys().map(|(name, _)| format!("/cairn/workflows/{name}/")).collect();
                let names = Vec::from_iter(names).join(", ");
                log.warn(&format!(
                    "this workflow host's user needs write permission for each of these prefixes: {names}"
                ));
                return Err(error);
            }
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => {
                if repeats.is_news("register", io.clock.now()) {
                    let error = with_advice(&error, &options.client);
                    log.warn(&format!("this workflow host cannot register yet, and keeps trying: {error}"));
                }
                io.clock.sleep(TICK).await;
            }
        }
    }
}

async fn execute(client: &Client, cluster: ClusterId, kind: Kind) -> Result<reply::Kind, ClientError> {
    match client.execute_again(cluster, kind).await?.kind {
        Some(reply::Kind::Rejection(rejection)) => Err(match command::reject(&rejection) {
            Some(reject) => ClientError::Rejected(reject),
            None => ClientError::Invalid("refused for a reason that only a newer version knows".into()),
        }),
        Some(kind) => Ok(kind),
        None => Err(ClientError::Unknown("an answer from a newer version".into())),
    }
}

impl Session {
    fn new(options: &Options, cluster: ClusterId, id: u64) -> Self {
        let (suspects, has_protocol, records, recorded, done, driven, undriven, stalled_at) = Default::default();
        Self {
            io: options.io.clone(),
            client: options.client.clone(),
            log: options.log,
            gate: Arc::new(Gate::new(options.io.clock.clone(), &options.limits)),
            suspects,
            cluster,
            id,
            has_protocol,
            has_queue: false.into(),
            demand: Mutex::default(),
            given_back: Notify::new(),
            records,
            recorded,
            done,
            driven,
            undriven,
            stalled_at,
        }
    }

    /// Does all of a session's work, until the cluster rejects this host. Dropping it drops the handlers.
    async fn work(self: &Arc<Self>, handlers: &Handlers) {
        tokio::select! {
            biased;
            () = self.watch_stalls() => {}
            () = self.keep_lease() => {}
            () = self.follow(handlers) => {}
            () = self.report() => {}
            () = self.ask_for_runs() => {}
            () = self.suspects.arbitrate(&*self.io.clock) => {}
        }
    }

    /// Whether the cluster takes the records of protocol 1.
    pub(super) fn has_protocol(&self) -> bool {
        self.has_protocol.load(Ordering::Relaxed)
    }

    /// Whether the cluster takes back the runs for which this host has no room.
    pub(super) fn has_queue(&self) -> bool {
        self.has_queue.load(Ordering::Relaxed)
    }

    fn demand(&self) -> MutexGuard<'_, Demand> {
        self.demand.lock().expect("no code panics while it holds the demand")
    }

    /// Notes a record that the cluster has applied.
    fn on_applied(&self, record: &RunRecord) {
        if let (Some(Said::Release(Release { lacks_room: true })), Some(run)) = (&record.kind, &record.run) {
            self.demand().on_given_back(&run.workflow, self.io.clock.now());
            self.given_back.notify_one();
        }
    }

    /// Asks for the runs that wait in the cluster, as the host has room for them. Never returns.
    async fn ask_for_runs(&self) {
        loop {
            self.given_back.notified().await;
            while self.demand().is_limited() && !self.gate.is_closed() {
                self.io.clock.sleep(demand::POLL).await;
                if self.demand().update(self.io.clock.now(), |workflow| self.gate.room(workflow)) {
                    self.recorded.notify_one();
                }
            }
        }
    }

    fn note_lease(&self, asked_at: Monotonic, reply: &reply::Kind) {
        let reply::Kind::KeepHost(reply) = reply else { return };
        self.has_protocol.store(reply.protocol > 0, Ordering::Relaxed);
        self.has_queue.store(reply.has_queue, Ordering::Relaxed);
        self.gate.extend_lease(asked_at.lease_end(Duration::from_millis(reply.lease_ms)));
    }

    /// Renews the lease until it is lost.
    async fn keep_lease(&self) {
        let keep = KeepHost { id: self.id, protocol: PROTOCOL, has_large_limits: true, ..KeepHost::default() };
        // An attempt at an unreachable member must time out before the lease expires.
        let client = self.client.clone().with_attempt_timeout(WORKER_ATTEMPT);
        let repeats = Repeats::new();
        loop {
            let asked_at = self.io.clock.now();
            match execute(&client, self.cluster, Kind::KeepHost(keep.clone())).await {
                // The lease has expired, or a permission is gone.
                Err(error @ (ClientError::Rejected(_) | ClientError::Invalid(_))) => {
                    tracing::info!(%error, "workflow host's lease has ended");
                    return;
                }
                Err(_) if self.is_cluster_replaced().await => {
                    return self.log.warn("another cluster answers, as after a restore");
                }
                Err(error) if repeats.is_news("renew", self.io.clock.now()) => {
                    self.log.warn(&format!("this workflow host cannot renew its lease, and starts no step: {error}"));
                }
                Err(_) => {}
                Ok(reply) => self.note_lease(asked_at, &reply),
            }
            self.io.clock.sleep_until(asked_at + HOST_RENEWAL).await;
        }
    }

    /// A restored cluster has another id, and refuses this session's commands as if it were unavailable.
    async fn is_cluster_replaced(&self) -> bool {
        let status = self.io.clock.timeout(HOST_RENEWAL, self.client.status()).await;
        matches!(status, Ok(Ok(it)) if it.cluster_id != self.cluster.0)
    }

    /// Notes when the thread was blocked for long enough to endanger the lease. Never returns.
    async fn watch_stalls(&self) {
        loop {
            let due = self.io.clock.now() + HOST_RENEWAL;
            self.io.clock.sleep_until(due).await;
            let late = self.io.clock.now().since(due);
            if late >= HOST_LEASE / 2 {
                *self.stalled_at() = Some(self.io.clock.now());
                let seconds = late.as_secs();
                self.log
                    .warn(&format!("this workflow host stood still for {seconds} s; does a step block its thread?"));
            }
        }
    }

    fn stalled_at(&self) -> MutexGuard<'_, Option<Monotonic>> {
        self.stalled_at.lock().expect("no code panics while it holds the time")
    }

    fn has_stalled(&self) -> bool {
        self.stalled_at().is_some_and(|at| self.io.clock.now().since(at) < STALL_REMEMBERED)
    }

    /// Waits until every run has left with its steps finished, for at most `grace`.
    async fn finish_steps(&self, grace: Duration) {
        let finished = async {
            while self.driven.load(Ordering::SeqCst) > 0 {
                self.undriven.notified().await;
            }
        };
        if self.io.clock.timeout(grace, finished).await.is_err() {
            let runs = self.driven.load(Ordering::SeqCst);
            self.log.warn(&format!("steps of {runs} runs have not ended within {grace:?}; other hosts repeat them"));
        }
    }

    /// Flushes the records and releases the lease, so that other hosts take over immediately.
    async fn leave(&self) {
        let said = async { while !self.records().is_empty() && self.report_some().await {} };
        let _ = self.io.clock.timeout(FLUSH_TIMEOUT, said).await;
        let leave = Kind::KeepHost(KeepHost { id: self.id, leaves: true, ..KeepHost::default() });
        if let Err(error) = execute(&self.client, self.cluster, leave).await {
            self.log.warn(&format!("failed to hand over runs; other hosts take over when the lease expires: {error}"));
        }
    }

    fn records(&self) -> MutexGuard<'_, VecDeque<(u64, RunRecord)>> {
        self.records.lock().expect("no code panics while it holds the records")
    }

    fn done(&self) -> MutexGuard<'_, Vec<Done>> {
        self.done.lock().expect("no code panics while it holds the runs")
    }

    /// Queues records of the run with this number.
    pub(super) fn send(&self, run: u64, records: Vec<RunRecord>) {
        if !records.is_empty() {
            self.records().extend(records.into_iter().map(|record| (run, record)));
            self.recorded.notify_one();
        }
    }

    /// Sends the runs' records, one command at a time, until the cluster rejects this host.
    async fn report(&self) {
        loop {
            let said = self.recorded.notified();
            if self.records().is_empty() && !self.demand().has_unsent() {
                said.await;
            } else if !self.report_some().await {
                return;
            }
        }
    }

    /// Sends as many queued records as fit in one command. Returns false if the cluster rejects this host.
    async fn report_some(&self) -> bool {
        let mut bytes = 0;
        let mut records: Vec<RunRecord> = {
            let waiting = self.records();
            let fits = |(_, record): &&(u64, RunRecord)| {
                bytes += record.encoded_len();
                bytes <= BATCH_BYTES_MAX
            };
            let some = waiting.iter().take(limit!(RUN_RECORDS_MAX)).take_while(fits).count().max(1);
            waiting.iter().take(some).map(|(_, record)| record.clone()).collect()
        };
        self.defer_unsupported(&mut records).await;
        let (has_records, rooms) = (!records.is_empty(), self.demand().unsent());
        let request = RecordRuns { host: self.id, records, rooms: rooms.clone() };
        match execute(&self.client, self.cluster, Kind::RecordRuns(request)).await {
            Ok(reply::Kind::RecordRuns(reply)) => {
                self.demand().on_sent(&rooms);
                let taken: Vec<_> = self.records().drain(..reply.taken as usize).collect();
                taken.iter().for_each(|(_, record)| self.on_applied(record));
                let fenced = taken.iter().filter(|(_, record)| reply.fenced.contains(&record.fence));
                self.done().extend(fenced.map(|(run, record)| Done::Fenced(*run, record.fence)));
                if reply.taken == 0 && has_records {
                    self.io.clock.sleep(TICK).await;
                }
            }
            Err(ClientError::Rejected(_)) => return false,
            Err(ClientError::Invalid(why)) => {
                self.log.warn(&format!("the cluster refuses the records of this workflow host: {why}"));
                self.io.clock.sleep(HOST_LEASE).await;
            }
            other => {
                tracing::info!(?other, "failed to send run records; retrying");
                self.io.clock.sleep(TICK).await;
            }
        }
        true
    }

    /// Defers the commands of executors during a rolling upgrade. An earlier format would answer them with an error,
    /// and so fail their runs.
    async fn defer_unsupported(&self, records: &mut [RunRecord]) {
        let is_proposal = |record: &RunRecord| matches!(&record.kind, Some(Said::Change(it)) if calls_executor(it));
        let needed = format::EXECUTOR_EFFECTS;
        if !records.iter().any(is_proposal) || self.client.has_format(needed).await == Ok(true) {
            return;
        }
        for record in records.iter_mut().filter(|record| is_proposal(record)) {
            record.deferred =
                format!("this needs format {needed}, and the cluster has not reported it: upgrade all members");
        }
    }

    /// Streams updates of this host's runs, failing over between members. Never returns.
    async fn follow(self: &Arc<Self>, handlers: &Handlers) {
        let (mut active, mut after) = (BTreeMap::new(), 0);
        let client = self.client.clone().with_attempt_timeout(WATCH_PATIENCE);
        loop {
            let ended = match client.follow_runs(self.id, after).await {
                Err(error) => error.to_string(),
                Ok(mut news) => loop {
                    match self.io.clock.timeout(WATCH_PATIENCE, news.message()).await {
                        Ok(Ok(Some(reply))) => {
                            after = reply.change;
                            self.take_news(reply, handlers, &mut active);
                        }
                        Ok(Ok(None)) => break "the stream has ended".into(),
                        Ok(Err(status)) => break status.message().to_owned(),
                        Err(_) => break format!("no message for {WATCH_PATIENCE:?}"),
                    }
                },
            };
            tracing::info!(why = ended, "run update stream ended; trying the next member");
            self.client.ask_another();
            self.io.clock.sleep(TICK).await;
        }
    }

    fn take_news(self: &Arc<Self>, reply: FollowReply, handlers: &Handlers, active: &mut BTreeMap<u64, Active>) {
        let done = std::mem::take(&mut *self.done());
        for done in done {
            let (Done::Ended(number, _) | Done::Fenced(number, _)) = done;
            let is_it = |one: &Active| match &done {
                Done::Ended(_, inbox) => Arc::ptr_eq(inbox, &one.inbox),
                Done::Fenced(_, fence) => *fence == one.fence,
            };
            if active.get(&number).is_some_and(is_it) {
                active.remove(&number);
            }
        }
        for news in reply.news {
            let Some(run) = news.run.as_ref() else { continue };
            let (number, fence) = (run.number, run.fence);
            if run.host != self.id || run.state() != RunState::Running {
                active.remove(&number);
                continue;
            }
            let unread = match active.get(&number).filter(|one| one.fence == fence) {
                Some(one) => one.inbox.push(news),
                None => Some(news),
            };
            let Some((run, news)) = unread.and_then(|news| Some((news.run.clone()?, news))) else { continue };
            let Some(handler) = handlers.get(&(run.workflow.clone(), run.version)).cloned() else {
                // An operator has moved the run to another version. Dropping its task ends its steps.
                active.remove(&number);
                let release = Record::of_run(Said::Release(Release { lacks_room: true }));
                self.send(number, vec![release.numbered(&run, 1)]);
                continue;
            };
            let is_kept = self.demand().on_arrived(&run.workflow);
            let inbox = Arc::new(Inbox::default());
            inbox.push(news);
            self.driven.fetch_add(1, Ordering::SeqCst);
            let (driven, own) = (Driven(self.clone()), inbox.clone());
            let task = async move {
                drive(&driven.0, run, handler, &own, is_kept).await;
                driven.0.done().push(Done::Ended(number, own));
            };
            active.insert(number, Active { fence, inbox, _task: self.io.spawn.spawn("run", Box::pin(task)) });
        }
    }
}
