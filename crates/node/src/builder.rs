//! The settings of a node, and their bounds.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::executor::CommandExecutor;
use cairn_model::history::History;
use cairn_model::ids::Address;
use cairn_model::io::SealingKeys;
use cairn_model::io::issuer::Issuer;
use cairn_model::io::{Channel, Io};
use cairn_model::limits;
use cairn_raft::core::Flow;
use cairn_raft::manager::Observer;
use cairn_raft::tail::Retention;
use cairn_server::Bounds;
use cairn_state::executor::Registry;
use cairn_state::format;
use cairn_worker::{Offer, WorkerConfig};

use crate::api;

/// How a node that has no identity yet gets one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The data directory must already hold an identity.
    Existing,
    /// Found a new cluster with this node as its only member.
    Bootstrap,
    /// Join the cluster through the members at these addresses. An existing member that has moved also uses them to
    /// find its peers, if it reaches none at their known addresses.
    Join(Vec<Address>),
}

/// What a node does in its cluster. A data directory can never switch between [`Role::Worker`] and the other roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Replicates the state and may vote, but runs no tasks.
    Server,
    /// Runs the tasks that a server assigns, and has no replica.
    Worker,
    /// Replicates the state, may vote, and runs tasks.
    #[default]
    Both,
}

/// Builds a node. The binary, embedding programs and the simulator all use it. Defaults match `cairn start`.
pub struct NodeBuilder {
    pub(crate) io: Io,
    pub(crate) listen: Address,
    pub(crate) advertise: Option<Address>,
    pub(crate) origin: Origin,
    pub(crate) peers: Vec<Address>,
    pub(crate) election_timeout: Duration,
    pub(crate) voters_max: usize,
    pub(crate) retention: Retention,
    pub(crate) flow: Flow,
    pub(crate) chunk_bytes: usize,
    pub(crate) events_max: usize,
    pub(crate) bounds: Bounds,
    pub(crate) role: Role,
    pub(crate) worker: WorkerConfig,
    pub(crate) offer: Offer,
    pub(crate) keeps_tasks: bool,
    pub(crate) history: Option<History>,
    pub(crate) standby: bool,
    pub(crate) lease_reads: bool,
    pub(crate) entry_reads: u64,
    pub(crate) scrub_pause: Duration,
    pub(crate) issuer: Option<Arc<dyn Issuer>>,
    pub(crate) sealing_keys: Option<Arc<dyn SealingKeys>>,
    pub(crate) threads: usize,
    pub(crate) collector: Option<Channel>,
    pub(crate) sample_ratio: f64,
    pub(crate) log_collector: Option<Channel>,
    pub(crate) wants_certificate: bool,
    pub(crate) ingress: Option<Address>,
    pub(crate) ingress_origins: Vec<String>,
    pub(crate) admin: Option<Address>,
    pub(crate) stop_grace: Duration,
    pub(crate) program: api::Program,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) executors: Registry,
}

impl NodeBuilder {
    /// Creates a builder for a node that uses the I/O traits in `io` and listens on `listen`.
    ///
    /// Without TLS and tokens, any client that reaches the address has full access. To listen beyond loopback, pass
    /// certificates to `cairn::os::io` and add [`Io::with_tokens`].
    pub fn new(io: Io, listen: Address) -> Self {
        Self {
            io,
            listen,
            advertise: None,
            origin: Origin::Existing,
            peers: Vec::new(),
            election_timeout: limits::ELECTION_TIMEOUT,
            voters_max: limits::VOTERS_TARGET_MAX,
            retention: Retention::default(),
            flow: Flow::default(),
            chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
            events_max: limits::EVENTS_MAX,
            bounds: Bounds {
                free_space_floor: limits::FREE_SPACE_FLOOR,
                keys_quota: limits::KEYS_QUOTA,
                txn_operations: limits::TXN_OPERATIONS_MAX,
                password_rounds: limits::PASSWORD_ROUNDS,
                newest_format: format::NEWEST,
                progress_interval: limits::PROGRESS_INTERVAL,
                answer_budget: limits::ANSWER_BUDGET_BYTES,
            },
            role: Role::default(),
            worker: WorkerConfig::default(),
            offer: Offer::default(),
            keeps_tasks: false,
            history: None,
            standby: false,
            lease_reads: false,
            entry_reads: limits::READ_BYTES_MAX,
            scrub_pause: crate::storage::scrub::PAUSE,
            issuer: None,
            sealing_keys: None,
            threads: 1,
            collector: None,
            sample_ratio: 1.0,
            log_collector: None,
            wants_certificate: false,
            ingress: None,
            ingress_origins: Vec::new(),
            admin: None,
            stop_grace: limits::STOP_GRACE,
            program: api::Program::default(),
            observer: Arc::new(()),
            executors: Registry::default(),
        }
    }

    /// Sets the address that other nodes use to reach this one. Port 0 means the bound port. Default: the listen
    /// address.
    pub fn advertise(mut self, address: Address) -> Self {
        self.advertise = Some(address);
        self
    }

    /// Sets how the node gets an identity if it has none. Default: [`Origin::Existing`].
    pub fn origin(mut self, origin: Origin) -> Self {
        self.origin = origin;
        self
    }

    /// Lists the addresses of all servers, in place of an [origin](Self::origin). Give each node the same list at every start.
    ///
    /// A server with an empty data directory joins the cluster of any peer, and replaces the member that had its address. If
    /// all peers are empty, they found a cluster together. [`Self::start`] waits for that without a timeout, and logs why. A
    /// worker-only node joins through the list. It has up to [`Self::voters_max`] addresses.
    pub fn peers(mut self, peers: impl IntoIterator<Item = Address>) -> Self {
        self.peers = peers.into_iter().collect();
        self
    }

    /// Sets the election timeout. Each follower waits a random time between one and two timeouts. Range:
    /// [`limits::ELECTION_TIMEOUT_MIN`] to [`limits::ELECTION_TIMEOUT_MAX`]. Default: [`limits::ELECTION_TIMEOUT`].
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// Sets the number of voters up to which this node, as leader, promotes learners. Range: 1 to
    /// [`limits::MEMBERS_MAX`]. Default: [`limits::VOTERS_TARGET_MAX`].
    pub fn voters_max(mut self, voters: usize) -> Self {
        self.voters_max = voters;
        self
    }

    /// Sets how much of the applied log is retained for lagging members: at least one entry.
    pub fn log_kept(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// Sets flow control: how much of the log may be in flight to each member, and to the local state machine.
    pub fn log_flow(mut self, flow: Flow) -> Self {
        self.flow = flow;
        self
    }

    /// Sets the approximate size of a snapshot chunk, in bytes. Range: 1 to half of [`limits::MESSAGE_BYTES_MAX`].
    /// Default: [`limits::SNAPSHOT_CHUNK_BYTES`].
    pub fn snapshot_chunk_bytes(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self
    }

    /// Sets how many watch events are read in one batch. Range: 1 to [`limits::EVENTS_MAX`], the default.
    pub fn watch_batch_events(mut self, events: usize) -> Self {
        self.events_max = events;
        self
    }

    /// Sets the interval between progress notifications on an idle watch that requested them. Range:
    /// [`limits::PROGRESS_INTERVAL_MIN`] to [`limits::PROGRESS_INTERVAL_MAX`]. Default: [`limits::PROGRESS_INTERVAL`].
    pub fn watch_progress_interval(mut self, interval: Duration) -> Self {
        self.bounds.progress_interval = interval;
        self
    }

    /// Sets the node's role. A server runs no tasks even if [`Io::launcher`] is set; a worker requires a launcher.
    /// Default: [`Role::Both`].
    pub fn role(mut self, role: Role) -> Self {
        self.role = role;
        self
    }

    /// Configures the node's worker. Has no effect without an [`Io::launcher`].
    pub fn worker(mut self, config: WorkerConfig) -> Self {
        self.worker = config;
        self
    }

    /// Sets the worker's reserved resources, overcommit factors and counted resources. Default: none of them.
    pub fn offer(mut self, offer: Offer) -> Self {
        self.offer = offer;
        self
    }

    /// Sets whether tasks keep running for [`limits::KEPT_LEASE`] after the node stops. A node that starts on the same
    /// data directory within that time adopts them. By default, tasks are stopped and rescheduled.
    pub fn keep_tasks(mut self, keeps: bool) -> Self {
        self.keeps_tasks = keeps;
        self
    }

    /// Sets the free disk space, in bytes, below which the node rejects commands that grow the state. Default:
    /// [`limits::FREE_SPACE_FLOOR`].
    pub fn free_space_floor(mut self, bytes: u64) -> Self {
        self.bounds.free_space_floor = bytes;
        self
    }

    /// Sets the quota for keys and their history, in bytes. As leader, the node raises the NOSPACE alarm above it. At
    /// least 1; [`u64::MAX`] means unlimited. Default: [`limits::KEYS_QUOTA`].
    pub fn keys_quota(mut self, bytes: u64) -> Self {
        self.bounds.keys_quota = bytes;
        self
    }

    /// Limits the operations on any path through a client's transaction. The whole transaction, comparisons included,
    /// may have three times as many. Range: 1 to [`limits::TXN_OPERATIONS_CEILING`]. Default:
    /// [`limits::TXN_OPERATIONS_MAX`].
    pub fn txn_operations_max(mut self, operations: usize) -> Self {
        self.bounds.txn_operations = operations;
        self
    }

    /// Sets the iteration count of password hashing, and thus the cost of a guess. Default:
    /// [`limits::PASSWORD_ROUNDS`].
    pub fn password_rounds(mut self, rounds: NonZeroU32) -> Self {
        self.bounds.password_rounds = rounds;
        self
    }

    /// Sets how much key history automatic compaction retains while this node leads. With none, only the latest
    /// revision is readable. By default all is kept, unless it is mostly of Cairn's own keys and would fill the quota.
    pub fn history(mut self, history: History) -> Self {
        self.history = Some(history);
        self
    }

    /// Sets whether a joining node stays a learner until it is explicitly promoted. Default: false.
    pub fn standby(mut self, standby: bool) -> Self {
        self.standby = standby;
        self
    }

    /// Sets whether the leader serves linearizable reads under a lease, without a quorum round trip. Default: false.
    ///
    /// Enable this only if no member's clock drifts by more than [`limits::CLOCK_DRIFT_PPM_MAX`] or pauses. Otherwise a
    /// read may be stale.
    pub fn lease_reads(mut self, lease_reads: bool) -> Self {
        self.lease_reads = lease_reads;
        self
    }

    /// Caps the state format that this node supports; see [`cairn_state::format`]. One member capped at an older
    /// format holds the whole cluster there, which keeps a downgrade possible. Range: [`format::FIRST`] to
    /// [`format::NEWEST`], the default.
    pub fn newest_format(mut self, format: u32) -> Self {
        self.bounds.newest_format = format;
        self
    }

    /// Limits the bytes that the commands of one log entry may read. It must be equal on all members for the cluster's
    /// lifetime, or their states diverge. Default: [`limits::READ_BYTES_MAX`].
    #[doc(hidden)]
    pub fn entry_reads(mut self, bytes: u64) -> Self {
        self.entry_reads = bytes;
        self
    }

    /// Sets the keys with which a server seals and opens secrets. All servers need the same. Default: none.
    pub fn sealing_keys(mut self, keys: Arc<dyn SealingKeys>) -> Self {
        self.sealing_keys = Some(keys);
        self
    }

    /// Lets this member order the certificates of routes, and read users' own. Default: it does neither.
    #[doc(hidden)]
    pub fn issuer(mut self, issuer: Arc<dyn Issuer>) -> Self {
        self.issuer = Some(issuer);
        self
    }

    /// Sets the pause before each pass of the scrub. Default: a minute.
    #[doc(hidden)]
    pub fn scrub_pause(mut self, pause: Duration) -> Self {
        self.scrub_pause = pause;
        self
    }

    /// Limits the total memory held by large replies, in bytes. Default: [`limits::ANSWER_BUDGET_BYTES`].
    #[doc(hidden)]
    pub fn answer_budget(mut self, bytes: u64) -> Self {
        self.bounds.answer_budget = bytes;
        self
    }

    /// Sets the number of threads that serve connections. With 0, connections share the caller's runtime with Raft.
    /// Range: 0 to [`limits::CONNECTION_THREADS_MAX`]. Default: 1.
    pub fn connection_threads(mut self, threads: usize) -> Self {
        self.threads = threads;
        self
    }

    /// Serves calls of durable objects and deployments over plain HTTP on this address, with the node's TLS and
    /// permissions. A worker-only node refuses it.
    pub fn ingress(mut self, address: Address) -> Self {
        self.ingress = Some(address);
        self
    }

    /// Lets the web pages of an origin, such as `https://shop.example`, call the [ingress](Self::ingress).
    pub fn ingress_origin(mut self, origin: impl Into<String>) -> Self {
        self.ingress_origins.push(origin.into());
        self
    }

    /// Serves Restate's admin API on this address, with the node's TLS and permissions. A worker-only node refuses it.
    pub fn admin(mut self, address: Address) -> Self {
        self.admin = Some(address);
        self
    }

    /// Has a worker get its certificates from the cluster.
    #[doc(hidden)]
    pub fn wants_certificate(mut self, wants: bool) -> Self {
        self.wants_certificate = wants;
        self
    }

    /// Sets how long a member that stops waits for the running steps of deployments. Default: 10 s. Range: up to an hour.
    pub fn stop_grace(mut self, grace: Duration) -> Self {
        self.stop_grace = grace;
        self
    }

    /// Exports a span for each call and each attempt to an OpenTelemetry collector, by OTLP over gRPC.
    pub fn otlp(mut self, collector: Channel) -> Self {
        self.collector = Some(collector);
        self
    }

    /// Sends each line that this node's tasks write to an OpenTelemetry collector, by OTLP over gRPC, at least once.
    pub fn otlp_logs(mut self, collector: Channel) -> Self {
        self.log_collector = Some(collector);
        self
    }

    /// Records this share of the traces that begin at this node, from 0 to 1. A span with a parent follows the
    /// parent's decision. The default is 1.
    pub fn otlp_sample_ratio(mut self, ratio: f64) -> Self {
        self.sample_ratio = ratio;
        self
    }

    #[doc(hidden)]
    pub fn program(mut self, program: api::Program) -> Self {
        self.program = program;
        self
    }

    /// Registers a [state machine](CommandExecutor). The cluster enables it once every member has it, and from then on
    /// refuses members that do not. During an upgrade, register both versions. A worker-only node does not run it.
    pub fn executor(mut self, executor: impl CommandExecutor) -> Self {
        self.executors.add(executor);
        self
    }

    #[doc(hidden)]
    pub fn executors_mut(&mut self) -> &mut Registry {
        &mut self.executors
    }

    /// Sets an observer of the member's Raft events.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = observer;
        self
    }

    /// An address of the node that other machines can reach, if it has one.
    #[doc(hidden)]
    pub fn exposed_address(&self) -> Option<&Address> {
        let all = [Some(&self.listen), self.advertise.as_ref(), self.ingress.as_ref(), self.admin.as_ref()];
        all.into_iter().flatten().find(|address| !address.is_loopback())
    }

    /// Checks every setting against its bounds.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        fn within<T: PartialOrd + std::fmt::Debug>(
            what: &str,
            value: &T,
            bounds: RangeInclusive<T>,
        ) -> Result<(), Fault> {
            match bounds.contains(value) {
                true => Ok(()),
                false => Err(Fault::new(format!(
                    "{what} {value:?}: must be from {:?} to {:?}",
                    bounds.start(),
                    bounds.end()
                ))),
            }
        }
        self.offer.check()?;
        self.executors.check()?;
        let timeouts = limits::ELECTION_TIMEOUT_MIN..=limits::ELECTION_TIMEOUT_MAX;
        within("election timeout", &self.election_timeout, timeouts)?;
        within("connection threads", &self.threads, 0..=limits::CONNECTION_THREADS_MAX)?;
        within("number of voters", &self.voters_max, 1..=limits::MEMBERS_MAX)?;
        crate::life::peers::check(&self.peers, self.voters_max)?;
        if self.standby && !self.peers.is_empty() {
            return Err(Fault::new("all peers vote: let a standby join instead"));
        }
        within("number of log entries kept", &self.retention.entries, 1..=u64::MAX)?;
        let Flow { append_bytes, appends, uncommitted_bytes, committed_bytes } = self.flow;
        within("bytes of an append message", &append_bytes, 1..=limits::APPEND_BYTES_MAX)?;
        within("append messages in flight", &appends, 1..=limits::APPENDS_IN_FLIGHT_MAX)?;
        within("uncommitted bytes", &uncommitted_bytes, append_bytes..=limits::UNCOMMITTED_BYTES_MAX)?;
        within("bytes per apply batch", &committed_bytes, 1..=limits::COMMITTED_BYTES_MAX)?;
        within("stop grace", &self.stop_grace, Duration::ZERO..=limits::STOP_GRACE_MAX)?;
        for origin in &self.ingress_origins {
            crate::api::ingress::pages::check_origin(origin).map_err(Fault::new)?;
            if self.ingress.is_none() {
                return Err(Fault::new(format!("the origin {origin} needs an ingress")));
            }
        }
        within("snapshot chunk bytes", &self.chunk_bytes, 1..=limits::MESSAGE_BYTES_MAX / 2)?;
        within("events per watch batch", &self.events_max, 1..=limits::EVENTS_MAX)?;
        let intervals = limits::PROGRESS_INTERVAL_MIN..=limits::PROGRESS_INTERVAL_MAX;
        within("interval of progress notifications", &self.bounds.progress_interval, intervals)?;
        within("key quota in bytes", &self.bounds.keys_quota, 1..=u64::MAX)?;
        within("operations in a transaction", &self.bounds.txn_operations, 1..=limits::TXN_OPERATIONS_CEILING)?;
        let reads = limits::SESSION_ANSWER_BYTES_MAX as u64..=limits::READ_BYTES_MAX;
        within("bytes that an entry reads", &self.entry_reads, reads)?;
        within("format of the state", &self.bounds.newest_format, format::ALL)
    }
}
