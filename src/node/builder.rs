//! The settings of a node, and their bounds.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::api::{self};
use crate::controller::History;
use crate::error::Fault;
use crate::ids::Address;
use crate::io::{Channel, Io};
use crate::limits;
use crate::raft::core::Flow;
use crate::raft::manager::Observer;
use crate::raft::tail::Retention;
use crate::state::format;
use crate::worker::WorkerConfig;

/// How a node that has no identity yet gets one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It must have one already.
    Existing,
    /// Found a new cluster with this node as its only member.
    Bootstrap,
    /// Ask the members at these addresses to be taken in. A member asks there for the others if it finds none of them
    /// after it has moved.
    Join(Vec<Address>),
}

/// What a node does in its cluster. A data directory belongs to a worker, or to one that keeps the state, for good.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It keeps the state, may vote, and runs no tasks.
    Server,
    /// It runs tasks, and a server tells it which.
    Worker,
    /// It keeps the state, may vote, and runs tasks.
    #[default]
    Both,
}

/// Builds a node: the only way to make one, for the binary, for embedders and for the simulator. What is not set is as `cairn start` has
/// it.
///
/// ```
/// # use cairn::node::{NodeBuilder, Origin};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let builder = || -> Result<_, Box<dyn std::error::Error>> {
///     Ok(NodeBuilder::new(cairn::os::io(dir.path(), None)?, "127.0.0.1:0".parse()?).origin(Origin::Bootstrap))
/// };
/// // What is out of its bounds is named, and nothing is made.
/// let refused = builder()?.voters_max(0).start().await.err().expect("nobody would lead");
/// assert_eq!(refused.to_string(), "number of voters 0: must be from 1 to 32");
/// let flow = cairn::raft::core::Flow { uncommitted_bytes: 1, ..Default::default() };
/// let refused = builder()?.log_flow(flow).start().await.err().expect("less than in one message");
/// assert_eq!(refused.to_string(), "bytes not committed 1: must be from 1048576 to 67108864");
///
/// let node = builder()?.voters_max(3).keys_quota(1 << 30).start().await?;
/// node.wait_ready().await;
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct NodeBuilder {
    pub(super) io: Io,
    pub(super) listen: Address,
    pub(super) advertise: Option<Address>,
    pub(super) origin: Origin,
    pub(super) election_timeout: Duration,
    pub(super) voters_max: usize,
    pub(super) retention: Retention,
    pub(super) flow: Flow,
    pub(super) chunk_bytes: usize,
    pub(super) events_max: usize,
    pub(super) progress_interval: Duration,
    pub(super) role: Role,
    pub(super) worker: WorkerConfig,
    pub(super) keeps_tasks: bool,
    pub(super) free_space_floor: u64,
    pub(super) keys_quota: u64,
    pub(super) txn_operations: usize,
    pub(super) password_rounds: NonZeroU32,
    pub(super) history: History,
    pub(super) standby: bool,
    pub(super) lease_reads: bool,
    pub(super) newest_format: u32,
    pub(super) entry_reads: u64,
    pub(super) answer_budget: u64,
    pub(super) threads: usize,
    pub(super) collector: Option<Channel>,
    pub(super) program: api::Program,
    pub(super) observer: Arc<dyn Observer>,
}

impl NodeBuilder {
    /// A node over these seams that listens on `listen`. Whoever reaches that address can have the node do anything, unless the seams
    /// ask for certificates and tokens: beyond this machine take [`os::io`](crate::os::io) with both, and [`Io::with_tokens`].
    pub fn new(io: Io, listen: Address) -> Self {
        Self {
            io,
            listen,
            advertise: None,
            origin: Origin::Existing,
            election_timeout: limits::ELECTION_TIMEOUT,
            voters_max: limits::VOTERS_TARGET_MAX,
            retention: Retention::default(),
            flow: Flow::default(),
            chunk_bytes: limits::SNAPSHOT_CHUNK_BYTES,
            events_max: limits::EVENTS_MAX,
            progress_interval: limits::PROGRESS_INTERVAL,
            role: Role::default(),
            worker: WorkerConfig::default(),
            keeps_tasks: false,
            free_space_floor: limits::FREE_SPACE_FLOOR,
            keys_quota: limits::KEYS_QUOTA,
            txn_operations: limits::TXN_OPERATIONS_MAX,
            password_rounds: limits::PASSWORD_ROUNDS,
            history: History::default(),
            standby: false,
            lease_reads: false,
            newest_format: format::NEWEST,
            entry_reads: limits::READ_BYTES_MAX,
            answer_budget: limits::ANSWER_BUDGET_BYTES,
            threads: 1,
            collector: None,
            program: api::Program::default(),
            observer: Arc::new(()),
        }
    }

    /// The address that others reach it at, where it is not the one it listens on; port 0 is the one it listens on.
    pub fn advertise(mut self, address: Address) -> Self {
        self.advertise = Some(address);
        self
    }

    /// How it gets an identity if it has none.
    pub fn origin(mut self, origin: Origin) -> Self {
        self.origin = origin;
        self
    }

    /// How long a follower waits for a leader, at least; each draws its own time between one and two of it. From
    /// [`limits::ELECTION_TIMEOUT_MIN`] to [`limits::ELECTION_TIMEOUT_MAX`]; [`limits::ELECTION_TIMEOUT`] without this.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// How many voters it makes while it leads; further members stay learners. From 1 to [`limits::MEMBERS_MAX`];
    /// [`limits::VOTERS_TARGET_MAX`] without this.
    pub fn voters_max(mut self, voters: usize) -> Self {
        self.voters_max = voters;
        self
    }

    /// How much of the applied log it keeps for members that are behind; one entry at least.
    pub fn log_kept(mut self, retention: Retention) -> Self {
        self.retention = retention;
        self
    }

    /// How much of the log it has under way at once: to each member, and to its own state.
    pub fn log_flow(mut self, flow: Flow) -> Self {
        self.flow = flow;
        self
    }

    /// About how large the chunks are in which it sends a snapshot, in bytes: from 1 to half of [`limits::MESSAGE_BYTES_MAX`].
    pub fn snapshot_chunk_bytes(mut self, bytes: usize) -> Self {
        self.chunk_bytes = bytes;
        self
    }

    /// How many changes of keys it reads at once for those who watch: from 1 to [`limits::EVENTS_MAX`], which is what it does without
    /// this.
    pub fn watch_batch_events(mut self, events: usize) -> Self {
        self.events_max = events;
        self
    }

    /// Time between progress notifications of an idle watch that asked for them. From [`limits::PROGRESS_INTERVAL_MIN`] to
    /// [`limits::PROGRESS_INTERVAL_MAX`]; [`limits::PROGRESS_INTERVAL`] without this.
    pub fn watch_progress_interval(mut self, interval: Duration) -> Self {
        self.progress_interval = interval;
        self
    }

    /// What it does. A server runs nothing, whatever its seams let it; a worker must be able to.
    pub fn role(mut self, role: Role) -> Self {
        self.role = role;
        self
    }

    /// What it offers as a worker, if its seams let it run anything.
    pub fn worker(mut self, config: WorkerConfig) -> Self {
        self.worker = config;
        self
    }

    /// When it stops, it leaves its tasks running for [`limits::KEPT_LEASE`]: a node that starts over the same data meanwhile takes them over.
    /// Without this they are ended, and begin again elsewhere.
    pub fn keep_tasks(mut self, keeps: bool) -> Self {
        self.keeps_tasks = keeps;
        self
    }

    /// Bytes of free space below which it takes nothing that grows; [`limits::FREE_SPACE_FLOOR`] without this.
    pub fn free_space_floor(mut self, bytes: u64) -> Self {
        self.free_space_floor = bytes;
        self
    }

    /// Bytes that keys and their history may take while it leads: beyond them it raises an alarm. From 1, [`u64::MAX`] for no bound;
    /// [`limits::KEYS_QUOTA`] without this.
    pub fn keys_quota(mut self, bytes: u64) -> Self {
        self.keys_quota = bytes;
        self
    }

    /// Operations in a transaction that a client sends to it, on any way through that; three times as many in all, with comparisons. From 1 to
    /// [`limits::TXN_OPERATIONS_CEILING`]; [`limits::TXN_OPERATIONS_MAX`] without this.
    pub fn txn_operations_max(mut self, operations: usize) -> Self {
        self.txn_operations = operations;
        self
    }

    /// How often it mixes a password before it is kept: what a guess costs. [`limits::PASSWORD_ROUNDS`] without this.
    pub fn password_rounds(mut self, rounds: NonZeroU32) -> Self {
        self.password_rounds = rounds;
        self
    }

    /// How much of the keys' past it keeps while it leads; of none, the newest revision alone can be read.
    pub fn history(mut self, history: History) -> Self {
        self.history = history;
        self
    }

    /// Whether it stays a learner until it is promoted, if it joins now.
    pub fn standby(mut self, standby: bool) -> Self {
        self.standby = standby;
        self
    }

    /// Whether it answers linearizable reads under a lease while it leads, without asking the others. For whoever can promise that no
    /// clock of the members runs faster or slower than [`limits::CLOCK_DRIFT_PPM_MAX`] allows, or stands still while its machine does
    /// not: where that is broken, a read may miss what was written last.
    pub fn lease_reads(mut self, lease_reads: bool) -> Self {
        self.lease_reads = lease_reads;
        self
    }

    /// The newest format of the state that it takes part in, see [`crate::state::format`]. While one member is held at an older one, the
    /// whole cluster stays there, and all may go back to the version before. From [`format::FIRST`] to [`format::NEWEST`], which is
    /// what it is without this.
    pub fn newest_format(mut self, format: u32) -> Self {
        self.newest_format = format;
        self
    }

    /// What the commands of one entry of the log read at most, in bytes: [`limits::READ_BYTES_MAX`] without this. It is the same on all
    /// members of a cluster, from its beginning to its end: else their states part.
    #[cfg(feature = "sim")]
    pub fn entry_reads(mut self, bytes: u64) -> Self {
        self.entry_reads = bytes;
        self
    }

    /// Bytes that large answers may hold together: [`limits::ANSWER_BUDGET_BYTES`] without this.
    #[cfg(feature = "sim")]
    pub fn answer_budget(mut self, bytes: u64) -> Self {
        self.answer_budget = bytes;
        self
    }

    /// Threads that serve its connections, at most [`limits::CONNECTION_THREADS_MAX`]; 1 without this. With 0 they run on the caller's
    /// runtime, beside Raft.
    pub fn connection_threads(mut self, threads: usize) -> Self {
        self.threads = threads;
        self
    }

    /// Sends a span for each call and each attempt to the OpenTelemetry collector behind this channel, by OTLP over gRPC.
    pub fn otlp(mut self, collector: Channel) -> Self {
        self.collector = Some(collector);
        self
    }

    pub(crate) fn program(mut self, program: api::Program) -> Self {
        self.program = program;
        self
    }

    /// Has an observer told what the member does.
    pub fn observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = observer;
        self
    }

    /// Whether all that it was told is within its bounds.
    pub(super) fn check(&self) -> Result<(), Fault> {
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
        let timeouts = limits::ELECTION_TIMEOUT_MIN..=limits::ELECTION_TIMEOUT_MAX;
        within("election timeout", &self.election_timeout, timeouts)?;
        within("threads for connections", &self.threads, 0..=limits::CONNECTION_THREADS_MAX)?;
        within("number of voters", &self.voters_max, 1..=limits::MEMBERS_MAX)?;
        within("number of log entries kept", &self.retention.entries, 1..=u64::MAX)?;
        let Flow { append_bytes, appends, uncommitted_bytes, committed_bytes } = self.flow;
        within("bytes of an append message", &append_bytes, 1..=limits::APPEND_BYTES_MAX)?;
        within("append messages before an answer", &appends, 1..=limits::APPENDS_IN_FLIGHT_MAX)?;
        within("bytes not committed", &uncommitted_bytes, append_bytes..=limits::UNCOMMITTED_BYTES_MAX)?;
        within("bytes handed to the state at once", &committed_bytes, 1..=limits::COMMITTED_BYTES_MAX)?;
        within("bytes of a snapshot's chunk", &self.chunk_bytes, 1..=limits::MESSAGE_BYTES_MAX / 2)?;
        within("number of changes read at once", &self.events_max, 1..=limits::EVENTS_MAX)?;
        let intervals = limits::PROGRESS_INTERVAL_MIN..=limits::PROGRESS_INTERVAL_MAX;
        within("interval of progress notifications", &self.progress_interval, intervals)?;
        within("bytes that keys may take", &self.keys_quota, 1..=u64::MAX)?;
        within("operations in a transaction", &self.txn_operations, 1..=limits::TXN_OPERATIONS_CEILING)?;
        let reads = limits::SESSION_ANSWER_BYTES_MAX as u64..=limits::READ_BYTES_MAX;
        within("bytes that an entry reads", &self.entry_reads, reads)?;
        within("format of the state", &self.newest_format, format::ALL)
    }
}
