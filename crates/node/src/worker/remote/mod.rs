//! A stateless worker's access to the cluster. One server streams views of the desired state ([`Look`]), and any server
//! accepts the worker's commands.
//!
//! ```text
//!   (nothing is known) ──view──► live ──(cut, silent, or not confirmed in time)──► known, not live
//!                                 ▲                                                     │
//!                                 └───────────(the first view of another stream)────────┘
//! ```
//!
//! A broken stream implies nothing about the desired state: the last view stays, and nothing starts until a new one
//! arrives. The worker polls periodically, and fails over if the server does not send a confirmed view in time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::backoff::Backoff;
use cairn_model::error::Fault;
use cairn_model::headers;
use cairn_model::ids::{Address, Index, NodeId, TaskId, Token};
use cairn_model::io::{Channel, Io, bearer, presenting};
use cairn_model::limits::{
    CLOCK_SKEW_MAX, MEMBERS_MAX, RECONNECT_PAUSE_MIN, REQUEST_TIMEOUT, TASKS_LIVE_MAX, WATCH_PATIENCE, WATCH_PERIOD,
    WATCH_PERIOD_MAX, WORKER_ATTEMPT, WORKER_MESSAGE_BYTES_MAX,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::work_client::WorkClient;
use cairn_model::proto::v1::{
    LookEnd, NetworkPeers, RenewWorker, Task, VolumeWork, WatchRequest, WhoAmIReply, WorkerPaths, reply, watch_reply,
};
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use cairn_raft::log::Identity;
use cairn_raft::transport::REMOVED;
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;
use cairn_worker::{Desired, Look, Refusal, answer, transfer};
use futures_util::future::BoxFuture;
use http::HeaderValue;
use tokio::sync::{Notify, mpsc};
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use self::rotation::{Rotation, other_seeds};

mod rotation;

/// The error of a worker whose credential was revoked or predates a restore.
const REVOKED: &str = "the servers refuse this worker's credential; restart it with a join token that is newer than its \
    last (cairn token create --worker, with --certificate if it has no TLS files), after `cairn reset` if it was removed";
/// How long a worker stays with a server that lacks a sealing key. All may lack it, and the lease must be renewed.
const KEYLESS_PATIENCE: Duration = Duration::from_secs(10);
/// Logs one warning per this many consecutive stream failures. It is a prime, so that each server's reason has its turn.
const WARN_EVERY: u32 = 31;

/// The cluster's state as seen by a worker that has no replica.
pub struct Remote {
    /// See [`Desired::has_former_attempts`].
    pub(crate) has_former_attempts: std::sync::atomic::AtomicBool,
    /// Set if the cluster issues this worker's certificates.
    pub(crate) certified: std::sync::OnceLock<super::certificate::Certified>,
    pub(crate) metrics: std::sync::OnceLock<Arc<cairn_metrics::Metrics>>,
    pub(crate) scrapers: super::metrics_access::Scrapers,
    pub(crate) io: Io,
    /// The worker's cluster id and node id.
    pub identity: Identity,
    uuid: Bytes,
    /// The worker's advertised address.
    address: Address,
    /// The configured server addresses.
    seeds: Vec<Address>,
    known: Mutex<Known>,
    changed: Notify,
}

/// What the worker last learned from a server.
struct Known {
    look: Option<Look>,
    volumes: Option<VolumeWork>,
    peers: NetworkPeers,
    paths: WorkerPaths,
    /// The server that sent `look`.
    server: Option<Address>,
    /// The worker's address as recorded in the cluster.
    address: Option<Address>,
    /// The servers' addresses as recorded in the cluster.
    servers: Vec<Address>,
    client: Client,
    /// Sequence numbers of polls: the last one sent, the one that a caller needs, and the last one answered.
    asked: u64,
    wanted: u64,
    answered: u64,
    /// The current stream takes renewals, and the one for its next poll.
    takes_renewals: bool,
    renewal: Option<RenewWorker>,
    /// The last poll whose renewal was committed.
    renewed: u64,
    clock_ahead_ms: i64,
    lacks_sealing_key: bool,
    removed: bool,
    /// The last server that answered refused the worker's credential.
    is_refused: bool,
}

impl Remote {
    /// Creates the view for the worker `identity`. It tries both the last known `servers` and the configured `seeds`.
    ///
    /// # Panics
    /// If both lists are empty.
    pub fn new(
        io: Io,
        identity: Identity,
        uuid: [u8; 16],
        address: Address,
        servers: Vec<Address>,
        seeds: Vec<Address>,
    ) -> Arc<Self> {
        let known = Known {
            look: None,
            volumes: None,
            peers: NetworkPeers::default(),
            paths: WorkerPaths::default(),
            server: None,
            address: None,
            client: client(&io, &servers, &seeds),
            servers,
            asked: 0,
            wanted: 0,
            answered: 0,
            takes_renewals: false,
            renewal: None,
            renewed: 0,
            clock_ahead_ms: 0,
            lacks_sealing_key: false,
            removed: false,
            is_refused: false,
        };
        let uuid = uuid.to_vec().into();
        Arc::new(Self {
            certified: Default::default(),
            metrics: Default::default(),
            scrapers: Default::default(),
            has_former_attempts: Default::default(),
            io,
            identity,
            uuid,
            address,
            seeds,
            known: Mutex::new(known),
            changed: Notify::new(),
        })
    }

    /// Keeps the certificate current, if the cluster issues this worker's.
    pub(crate) async fn keep_certificate(self: Arc<Self>) {
        if let Some(certified) = self.certified.get() {
            super::certificate::keep(certified, &self.io, || self.client()).await;
        }
    }

    /// A channel to this worker, or to a copy of it. It carries no credential.
    pub(crate) async fn connect_to_self(&self, address: &Address) -> Channel {
        match self.certified.get() {
            Some(certified) => certified.connect(address, self.identity.id).await,
            None => self.io.connect_to_self(address),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no code panics while it holds what is known")
    }

    /// The worker's advertised address.
    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    /// Why no server is sending this worker its assignments; `None` while one is.
    pub(crate) fn trouble(&self) -> Option<&'static str> {
        match &*self.lock() {
            Known { look: Some(Look { live: true, .. }), .. } => None,
            Known { is_refused: true, .. } if self.has_credential() => Some(REVOKED),
            Known { is_refused: true, .. } => Some("the servers refuse this worker's token"),
            _ => Some("no server answers"),
        }
    }

    pub(crate) fn client(&self) -> Client {
        self.lock().client.clone()
    }

    pub(crate) fn has_credential(&self) -> bool {
        self.io.has_credential()
    }

    /// Asks a server who the holder of a token is.
    pub(crate) async fn identify(&self, token: Option<HeaderValue>) -> Result<WhoAmIReply, ClientError> {
        let header = token.and_then(|token| bearer(token.to_str().ok()?));
        let client = self.client();
        let endpoints =
            client.endpoints.iter().map(|(at, channel)| (at.clone(), presenting(channel.clone(), header.clone())));
        Client { endpoints: Arc::new(endpoints.collect()), ..client }.with_timeout(WATCH_PATIENCE).who_am_i().await
    }

    /// Waits until `check` returns `Some`.
    async fn wait<T>(&self, check: impl Fn(&Known) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check(&self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until a server reports that the worker was removed.
    pub async fn removed(&self) {
        self.wait(|known| known.removed.then_some(())).await;
    }

    /// Waits until the worker's recorded address differs from its actual one. Returns the recorded address.
    pub async fn misplaced(&self) -> Address {
        self.wait(|known| known.address.clone().filter(|address| *address != self.address)).await
    }

    /// Waits until the servers' addresses differ from `before`, and returns them.
    pub async fn servers_moved(&self, before: &[Address]) -> Vec<Address> {
        self.wait(|known| (known.servers != before).then(|| known.servers.clone())).await
    }

    /// Records the worker's address in the cluster. Idempotent.
    ///
    /// # Errors
    /// The request failed or was rejected.
    pub async fn announce(&self) -> Result<(), String> {
        let client = self.client();
        let Identity { id, .. } = self.identity;
        client.move_member(id, self.uuid.clone(), &self.address).await.map_err(|error| error.to_string())
    }

    /// Whether the latest view assigns this attempt to the worker.
    pub fn is_under_way(&self, id: TaskId, token: Token) -> bool {
        let has = |task: &Task| task.id == id.0 && task::current(task).is_some_and(|attempt| attempt.token == token.0);
        self.lock().look.as_ref().is_some_and(|look| look.tasks.iter().any(has))
    }

    /// Keeps a stream open, failing over between servers. Returns only when the worker is removed.
    pub async fn run(self: Arc<Self>) {
        // A random start spreads workers over the servers.
        let first = self.io.rng.stream("first server").range(0, u64::from(u16::MAX));
        self.run_from(first as usize).await;
    }

    /// Like [`Self::run`], and begins with the server at this position.
    pub(crate) async fn run_from(&self, first: usize) {
        let mut jitter = self.io.rng.stream("watch");
        let mut rotation = Rotation::starting_at(first);
        let mut backoff = Backoff::new(RECONNECT_PAUSE_MIN, WATCH_PERIOD);
        let mut failures = 0u32;
        loop {
            let server = rotation.next(&self.lock().servers, &self.seeds);
            let looks_before = self.lock().answered;
            let status = self.watch(&server).await;
            let removed = status.metadata().contains_key(REMOVED);
            let is_refused = status.code() == tonic::Code::Unauthenticated;
            let is_news = is_refused && !self.lock().is_refused;
            let served = {
                let mut known = self.lock();
                known.removed |= removed;
                let served = known.answered > looks_before;
                known.is_refused = is_refused || known.is_refused && !served;
                served
            };
            self.note_closed();
            if removed {
                tracing::error!("this worker was removed from the cluster");
                return;
            }
            if served {
                backoff.reset();
                rotation.begin_round();
                failures = 0;
            }
            if is_news || failures.is_multiple_of(WARN_EVERY) {
                let why = if is_refused && self.has_credential() { REVOKED } else { status.message() };
                tracing::warn!(%server, why, "assignment stream ended; trying the next server");
            }
            failures = failures.wrapping_add(1);
            self.io.clock.sleep(backoff.fail_with_jitter(&mut jitter)).await;
        }
    }

    /// Records that no stream is open. The last view stays.
    pub(crate) fn note_closed(&self) {
        {
            let mut known = self.lock();
            known.look.iter_mut().for_each(|look| look.live = false);
            known.takes_renewals = false;
            known.renewal = None;
        }
        self.changed.notify_waiters();
    }

    /// Replaces the servers to try, of which there must be at least one.
    pub(crate) fn set_servers(&self, servers: Vec<Address>) {
        let known = &mut *self.lock();
        if known.servers != servers {
            known.client = client(&self.io, &servers, &self.seeds);
            known.servers = servers;
        }
    }

    /// The log index of the last view.
    pub(crate) fn index(&self) -> Option<Index> {
        self.lock().look.as_ref().map(|look| look.index)
    }

    /// Receives views from one server. Returns why the stream ended.
    async fn watch(&self, server: &Address) -> Status {
        let clock = &self.io.clock;
        let (asks, outgoing) = mpsc::channel(1);
        let mut client =
            WorkClient::new(self.io.network.connect(server)).max_decoding_message_size(WORKER_MESSAGE_BYTES_MAX);
        let mut question = Question::ask(self, &asks);
        let call = client.watch(Request::new(ReceiverStream::new(outgoing)));
        let mut replies = match clock.deadline(question.due, call).await {
            Ok(Ok(replies)) => replies.into_inner(),
            Ok(Err(status)) => return status,
            Err(_) => return late(),
        };
        let mut tasks: BTreeMap<TaskId, Task> = BTreeMap::new();
        let (mut whole, mut period) = (true, WATCH_PERIOD);
        let began = clock.now();
        let why = loop {
            let until = if question.is_answered { question.sent + period } else { question.due };
            let wanted = async {
                match question.is_answered {
                    true => self.wait(|known| (known.wanted > known.asked).then_some(())).await,
                    false => std::future::pending().await,
                }
            };
            let reply = tokio::select! {
                biased;
                reply = replies.message() => reply,
                () = clock.sleep_until(until) => {
                    if !question.is_answered {
                        sometimes!("a worker left a server that did not answer in time");
                        break late();
                    }
                    question = Question::ask(self, &asks);
                    continue;
                }
                () = wanted => {
                    question = Question::ask(self, &asks);
                    continue;
                }
            };
            let kind = match reply {
                Ok(Some(reply)) => reply.kind,
                Ok(None) => break Status::unavailable("the stream has ended"),
                Err(status) => break status,
            };
            whole = false;
            match kind {
                Some(watch_reply::Kind::Task(task)) => {
                    tasks.insert(TaskId(task.id), task);
                }
                Some(watch_reply::Kind::Gone(id)) => {
                    tasks.remove(&TaskId(id));
                }
                Some(watch_reply::Kind::End(end)) => {
                    whole = true;
                    if !question.is_answered && end.answered >= question.number {
                        question.is_answered = true;
                        self.check_clock(end.wall_ms, clock.now().since(question.sent));
                    }
                    period = Duration::from_millis(end.period_ms.into()).clamp(WATCH_PERIOD, WATCH_PERIOD_MAX);
                    let prefers_another = end.lacks_sealing_key && end.servers.len() > 1;
                    if let Err(status) = self.take(end, &tasks, server) {
                        break status;
                    }
                    if prefers_another && question.is_answered && clock.now().since(began) > KEYLESS_PATIENCE {
                        break Status::unavailable("it lacks a sealing key");
                    }
                }
                None => break Status::unavailable("assignment update from a newer version"),
            }
            if tasks.len() as u64 > TASKS_LIVE_MAX {
                break Status::unavailable(format!("{server} sent more than {TASKS_LIVE_MAX} tasks"));
            }
        };
        sometimes!(!whole, "a worker's stream was cut in the middle of a look");
        why
    }

    /// Compares the wall clock with the cluster's time, from an answer that is at most `age` old.
    fn check_clock(&self, cluster_ms: u64, age: Duration) {
        if cluster_ms == 0 || age > CLOCK_SKEW_MAX / 2 {
            return;
        }
        let is_large = |ms: u64| u128::from(ms) > CLOCK_SKEW_MAX.as_millis();
        let ahead_ms = self.io.clock.wall().0.wrapping_sub(cluster_ms).cast_signed();
        let known = &mut self.lock().clock_ahead_ms;
        if !is_large(ahead_ms.unsigned_abs()) {
            *known = 0;
        } else if is_large(ahead_ms.abs_diff(*known)) {
            // Each new value costs a command of its own, so a small change keeps the old one.
            *known = ahead_ms;
        }
    }

    /// Validates and installs a complete view.
    fn take(&self, end: LookEnd, tasks: &BTreeMap<TaskId, Task>, server: &Address) -> Result<(), Status> {
        let odd = |what: &str| Err(Status::unavailable(format!("{server} sent an update that {what}")));
        let counted = tasks.len() as u64;
        if end.tasks != counted {
            return odd("has the wrong task count");
        }
        let parse = |text: &String| text.parse().map_err(|error| Status::unavailable(format!("{server}: {error}")));
        let address: Address = parse(&end.address)?;
        let servers: Vec<Address> = end.servers.iter().map(parse).collect::<Result<_, _>>()?;
        if !(1..=MEMBERS_MAX).contains(&servers.len()) {
            return odd("names no servers, or too many");
        }
        let Ok(volumes) = end.volumes.clone().map(VolumeWork::decode).transpose() else {
            return odd("has unreadable volumes");
        };
        let Ok(peers) = NetworkPeers::decode(end.peers.clone()) else { return odd("has unreadable peers") };
        let Ok(paths) = WorkerPaths::decode(end.paths.clone()) else { return odd("has unreadable paths") };
        let look = Look {
            index: Index(end.applied_index),
            epoch: Some(end.epoch).filter(|epoch| *epoch > 0),
            tasks: Arc::new(tasks.values().cloned().collect()),
            live: true,
        };
        {
            let known = &mut *self.lock();
            // Views hold only committed state, and every server confirms its first view, so only a faulty server can
            // send an older one.
            if known.look.as_ref().is_some_and(|before| before.index > look.index) {
                return odd("is older than the previous one");
            }
            let moved = known.server.as_ref().is_some_and(|before| before != server);
            sometimes!(moved, "a worker's stream moved to another server");
            known.server = Some(server.clone());
            known.volumes = volumes;
            known.peers = peers;
            known.paths = paths;
            known.answered = known.answered.max(end.answered);
            known.takes_renewals = end.takes_renewals;
            known.renewed = end.renewed;
            known.lacks_sealing_key = end.lacks_sealing_key;
            (known.look, known.address) = (Some(look), Some(address));
        }
        self.set_servers(servers);
        self.changed.notify_waiters();
        Ok(())
    }
}

fn late() -> Status {
    Status::unavailable(format!("no confirmed assignment update within {WATCH_PATIENCE:?}"))
}

/// A client for the commands of a worker. It has each address once, because trying a dead server twice would use up
/// the lease.
fn client(io: &Io, servers: &[Address], seeds: &[Address]) -> Client {
    let all: Vec<Address> = servers.iter().chain(other_seeds(servers, seeds)).cloned().collect();
    Client::new(io.clone(), &all, REQUEST_TIMEOUT).with_attempt_timeout(WORKER_ATTEMPT)
}

/// A poll sent on the stream, which asks for a confirmed view.
struct Question {
    number: u64,
    is_answered: bool,
    /// The deadline for the answer.
    due: Monotonic,
    sent: Monotonic,
}

impl Question {
    fn ask(remote: &Remote, asks: &mpsc::Sender<WatchRequest>) -> Self {
        let now = remote.io.clock.now();
        let (number, renewal) = {
            let mut known = remote.lock();
            known.asked += 1;
            (known.asked, known.renewal.take())
        };
        let Identity { cluster, id } = remote.identity;
        let request =
            WatchRequest { cluster_id: cluster.0, worker: id.0, uuid: remote.uuid.clone(), asked: number, renewal };
        // If the previous poll is still unsent, this one times out and the stream is abandoned.
        let _ = asks.try_send(request);
        Self { number, is_answered: false, due: now + WATCH_PATIENCE, sent: now }
    }
}

impl Desired for Remote {
    fn has_former_attempts(&self) -> bool {
        self.has_former_attempts.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn look(&self) -> Result<Option<Look>, Fault> {
        Ok(self.lock().look.clone())
    }

    fn volumes(&self) -> Result<Option<VolumeWork>, Fault> {
        Ok(self.lock().volumes.clone())
    }

    fn peers(&self) -> Result<NetworkPeers, Fault> {
        Ok(self.lock().peers.clone())
    }

    fn paths(&self) -> Result<WorkerPaths, Fault> {
        Ok(self.lock().paths.clone())
    }

    fn changed(&self, seen: Index) -> BoxFuture<'_, Index> {
        Box::pin(self.wait(move |known| known.look.as_ref().map(|look| look.index).filter(|index| *index > seen)))
    }

    fn up_to_date(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            // A new poll is needed: the server may have answered the one in flight before this call.
            let number = {
                let mut known = self.lock();
                known.wanted = known.asked + 1;
                known.wanted
            };
            self.changed.notify_waiters();
            // Clients cannot fetch task output until the cluster has the worker's current address.
            let here = |known: &Known| known.address.as_ref() == Some(&self.address);
            self.wait(|known| (known.answered >= number && here(known)).then_some(())).await;
            Ok(())
        })
    }

    fn lacks_sealing_key(&self) -> bool {
        self.lock().lacks_sealing_key
    }

    fn warnings(&self) -> Option<cairn_model::proto::v1::NodeWarnings> {
        let log_error = self.metrics.get().map(|metrics| metrics.log_shipping_error()).unwrap_or_default();
        let certificate = self.io.network.expiring_certificate();
        cairn_model::problems::members::node_warnings(self.io.certificate_seconds(), &certificate, &log_error)
    }

    fn clock_ahead_ms(&self) -> i64 {
        self.lock().clock_ahead_ms
    }

    fn renew_and_confirm(&self, renewal: RenewWorker) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let number = {
                let mut known = self.lock();
                if !known.takes_renewals || known.address.as_ref() != Some(&self.address) {
                    return false;
                }
                known.renewal = Some(renewal);
                known.wanted = known.asked + 1;
                known.wanted
            };
            self.changed.notify_waiters();
            self.wait(|known| (known.answered >= number || !known.takes_renewals).then_some(known.renewed == number))
                .await
        })
    }

    fn servers(&self) -> Vec<Address> {
        self.lock().servers.clone()
    }

    fn volume_source(&self, io: &Io, _: NodeId, address: &str) -> Option<Channel> {
        let connect = |address: &Address| headers::within(self.identity.cluster, io.network.connect(address));
        match address.parse().ok().filter(|_| !self.has_credential()) {
            Some(home) => Some(connect(&home)),
            None => Some(transfer::relayed(connect(&self.lock().server.clone()?))),
        }
    }

    fn execute(&self, kind: Kind, patience: Duration) -> BoxFuture<'_, Result<reply::Kind, Refusal>> {
        let client = self.lock().client.with_timeout(patience);
        Box::pin(async move {
            let reply = client
                .execute_again(self.identity.cluster, kind)
                .await
                .map_err(|error| Refusal::Failed(error.to_string()))?;
            let reply = answer(reply)?;
            if let reply::Kind::WorkerLease(lease) = &reply {
                let before = self.lock().look.as_ref().and_then(|look| look.epoch);
                let is_new = before.is_some_and(|before| before < lease.epoch);
                sometimes!(is_new, "a worker without state came back after its lease");
            }
            Ok(reply)
        })
    }
}
