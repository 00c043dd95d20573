//! Every bound of the system by name. Relations between them are asserted when the crate is compiled.

mod actors;
mod backups;
mod deploys;
mod failover;
mod problems;
mod projects;
mod routes;
mod runs;

use std::num::NonZeroU32;
use std::time::Duration;

pub use self::actors::*;
pub use self::backups::*;
pub use self::deploys::*;
pub use self::failover::*;
pub use self::problems::*;
pub use self::projects::*;
pub use self::routes::*;
pub use self::runs::*;

/// Largest request that changes keys, encoded, in bytes (etcd's default, too).
pub const REQUEST_BYTES_MAX: usize = 1536 * 1024;
/// Default limit on the operations in a transaction (etcd's default, too).
pub const TXN_OPERATIONS_MAX: usize = 128;
/// Highest configurable limit on the operations in a transaction, from format 4 on.
pub const TXN_OPERATIONS_CEILING: usize = 10_000;
/// Comparisons and operations in a transaction, including nested ones: as many as a flat transaction may have.
pub const TXN_ALL_MAX: usize = 3 * TXN_OPERATIONS_MAX;
/// Bytes that the commands of one entry may read. Only the simulator lowers it.
pub const READ_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Bytes charged to the read budget for each key visited.
pub const LOOK_BYTES: u64 = 16;
/// Keys that a range scan visits before it releases the index lock to writers.
pub const SELECT_KEYS_MAX: usize = 10_000;
/// Nesting depth of transactions. It ensures that a decoded request still decodes when wrapped in a command.
pub const TXN_DEPTH_MAX: usize = 16;
/// Largest command with a value of a run, from format 8 on, encoded, in bytes.
pub const RUN_COMMAND_BYTES_MAX: usize = RUN_VALUE_BYTES_MAX + 1024 * 1024;
/// Largest other command that may be proposed, encoded, in bytes.
pub const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Shortest cluster token, in characters.
pub const TOKEN_CHARS_MIN: usize = 16;
/// Longest cluster token, in characters.
pub const TOKEN_CHARS_MAX: usize = 512;
/// Largest JSON request, in bytes. It allows for base64 and field names.
pub const JSON_BYTES_MAX: usize = 2 * COMMAND_BYTES_MAX;
/// JSON requests larger than [`SMALL_BYTES_MAX`] that are read concurrently; more are refused. Logins have a separate
/// limit of the same size.
pub const JSON_READING_MAX: usize = 256;
/// Requests and replies up to this size, in bytes, count against no budget, and are encoded and decoded on their
/// connection's thread.
pub const SMALL_BYTES_MAX: usize = 64 * 1024;
/// Total bytes of large replies that a member builds or sends at once. A reply above the budget is admitted alone.
pub const ANSWER_BUDGET_BYTES: u64 = 256 * 1024 * 1024;
/// Size of the chunks in which a large reply goes to the transport, in bytes.
pub const ANSWER_PIECE_BYTES: usize = 128 * 1024;
/// A large reply is abandoned when its client reads no chunk for this long.
pub const ANSWER_PATIENCE: Duration = Duration::from_secs(30);
/// Paginated ranges for which a member caches the number of remaining keys.
pub const PAGED_RANGES_KEPT: usize = 64;
/// Threads for connections.
pub const CONNECTION_THREADS_MAX: usize = 256;
/// Keys per page in the range requests of Cairn's client.
pub const RANGE_PAGE_KEYS: i64 = 1_000;

/// Largest batch of commands that becomes one log entry, in bytes; a single larger command goes alone.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Most commands in one log entry.
pub const BATCH_COMMANDS_MAX: usize = 4_096;
/// Uncommitted entries beyond which the leader holds commands back until they fill a quarter of an entry.
pub const SMALL_ENTRIES_IN_FLIGHT_MAX: u64 = 2;
/// Largest log entry that is accepted from a peer or from disk, in bytes.
pub const ENTRY_BYTES_MAX: usize = 6 * 1024 * 1024;
/// Entries in one append message, in bytes (raft-rs sends at least one entry).
pub const APPEND_BYTES_MAX: u64 = 1024 * 1024;
/// Unacknowledged append messages in flight to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 256;
/// Entries proposed but not committed, in bytes; above it proposals are refused as exhausted.
pub const UNCOMMITTED_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The smallest window of uncommitted commands, in bytes. A leader widens it as far as its links keep up.
#[doc(hidden)]
pub const PACING_WINDOW_MIN: usize = 128 * 1024;
/// Frames of Raft with this many bytes of entries are compressed.
#[doc(hidden)]
pub const COMPRESSED_FRAME_BYTES_MIN: usize = 256 * 1024;
/// The slowest rate at which a client expects a large command to be sent and replicated, in bytes per second.
#[doc(hidden)]
pub const LARGE_COMMAND_RATE_MIN: u64 = 128 * 1024;
/// Committed entries handed to the state at once, in bytes.
pub const COMMITTED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Log entries kept in memory for readers and slow followers, in bytes. What is not yet durable and applied stays
/// in memory whatever its size.
pub const TAIL_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Largest gRPC message that any service takes, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Largest key-value reply that a client accepts, in bytes, as with etcd's clients. A request may read all keys, and an
/// applied command must not appear to fail because its reply is large.
pub const ANSWER_BYTES_MAX: usize = i32::MAX as usize;
/// Most Raft messages in one frame of a peer stream.
pub const FRAME_MESSAGES_MAX: usize = 64;
/// Raft messages that wait for one peer's stream; more are dropped and reported as unreachable.
pub const PEER_QUEUE_MAX: usize = 4_096;
/// Frames from peers that wait for the Raft manager; more are dropped and counted.
pub const INBOX_FRAMES_MAX: usize = 1_024;
/// Client requests (proposals and reads) that wait for the Raft manager; more are refused as exhausted.
pub const INBOX_REQUESTS_MAX: usize = 16_384;
/// Proposals accepted and not yet answered; more are refused as exhausted.
pub const PROPOSALS_PENDING_MAX: usize = 65_536;
/// Concurrent calls in which a client sends, or a follower forwards, commands. Further commands queue and share the
/// next call.
pub const BATCHER_CALLS_MAX: usize = 4;
/// Commands in one batched call.
pub const BATCHER_ITEMS_MAX: usize = 1_024;
/// Commands queued in a batcher; more are refused as exhausted.
pub const BATCHER_WAITING_MAX: usize = 16_384;
/// Threads for slow queries.
pub const READERS: usize = 4;
/// Slow queries that are running or queued; more are refused as exhausted.
pub const QUERIES_WAITING_MAX: usize = 1_024;
/// Reads accepted and not yet answered; more are refused as exhausted.
pub const READS_PENDING_MAX: usize = 65_536;
/// Concurrent reads of old log entries; further ones are requested when one finishes.
pub const FETCHES_MAX: usize = 2 * MEMBERS_MAX;
/// Outstanding write jobs of the log thread.
pub const LOG_JOBS_MAX: usize = 1_024;
/// Outstanding apply jobs of the state machine's thread.
pub const APPLY_JOBS_MAX: usize = 64;

/// Bytes of committed entries queued for the state machine. At the limit, the Raft manager takes no more effects from
/// the core, and so sends no messages.
pub const BACKLOG_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Bytes of replies in one apply batch. The batch ends after the entry that exceeds this.
pub const ANSWERS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Entries that a learner may lack and still count as caught up.
#[doc(hidden)]
pub const CAUGHT_UP_WITHIN: u64 = 100;
/// Applied entries between two durable checkpoints of the state.
pub const CHECKPOINT_ENTRIES_MAX: u64 = 10_000;
/// Applied bytes between two durable checkpoints of the state.
pub const CHECKPOINT_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// Applied log entries kept for members that are behind; one further behind is sent a snapshot.
pub const LOG_ENTRIES_KEPT: u64 = 20_000;
/// Bytes of applied log entries kept for members that are behind.
pub const LOG_BYTES_KEPT: u64 = 64 * 1024 * 1024;
/// Size of a snapshot chunk, in bytes. A chunk may exceed it by one row.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Rows that may change during defragmentation before they are copied again; more abort it.
pub const DEFRAGMENT_CHANGES_MAX: usize = 1_000_000;
/// Catch-up rounds of a defragmentation. After them, the state machine's thread copies all remaining changes.
pub const DEFRAGMENT_ROUNDS_MAX: u32 = 10;
/// Outstanding jobs of the snapshot thread.
pub const SNAPSHOT_JOBS_MAX: usize = 64;
/// Fencing tokens that a restored cluster skips: a bound on the attempts assigned since its state was copied.
pub const TOKENS_BEYOND_A_COPY: u64 = 1 << 32;
/// Revisions that a restored cluster may skip: far more than any cluster writes after its backup, and few enough for thousands of
/// restores one after the other.
pub const REVISIONS_SKIPPED_MAX: u64 = 1 << 48;
/// The highest revision in a snapshot of etcd. It leaves room below 2^63 for all later ones.
#[doc(hidden)]
pub const ETCD_REVISION_MAX: u64 = 1 << 62;
/// Bytes of one node of the B+ tree in such a snapshot. A leaf of large values has up to four.
#[doc(hidden)]
pub const ETCD_NODE_BYTES_MAX: u64 = 128 << 20;
/// Keys in one message of `RangeStream`.
#[doc(hidden)]
pub const RANGE_STREAM_KEYS_MAX: i64 = 4_096;
/// Bytes of one such message, unless it has a single key.
#[doc(hidden)]
pub const RANGE_STREAM_PAGE_BYTES: usize = 1 << 20;
/// How long a worker retries a failing launch before it gives the attempt back.
pub const LAUNCH_PATIENCE: Duration = Duration::from_secs(3);
/// Pause before a snapshot is retried after a lack of disk space.
pub const SNAPSHOT_PAUSE: Duration = Duration::from_secs(2);
/// Timeout for the next snapshot chunk to arrive, or to be requested.
pub const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(10);
/// How long an idle snapshot is kept for reuse.
pub const SNAPSHOT_KEPT: Duration = Duration::from_secs(120);
/// How often a snapshot is announced to a member that has not confirmed its installation.
pub const ANNOUNCE_PERIOD: Duration = Duration::from_secs(1);
/// Consecutive attempts to resume a snapshot download without progress before it is abandoned.
pub const SNAPSHOT_ATTEMPTS_MAX: u32 = 5;
/// Restarts of one member's download after which the snapshot is presumed damaged, and a new one is made.
pub const SNAPSHOT_BEGINNINGS_MAX: u32 = 3;
/// Default free space, in bytes, below which commands that grow the state are refused.
pub const FREE_SPACE_FLOOR: u64 = 256 * 1024 * 1024;
/// Disk space reserved at start-up, in bytes. It is released when free space falls below half the floor, so that
/// in-flight writes and compaction can finish.
pub const BALLAST_BYTES: u64 = 64 * 1024 * 1024;
/// How often free space is checked.
pub const SPACE_PERIOD: Duration = Duration::from_secs(1);
/// How long a follower with a full disk makes no progress before it is offered a snapshot in place of entries.
pub const FULL_FOLLOWER_SNAPSHOT_PAUSE: Duration = Duration::from_secs(30);
/// Memory redb may use to cache the state, in bytes (its own default is 1 GiB).
pub const STATE_CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Watches of keys on one stream.
pub const KEY_WATCHES_MAX: usize = 10_000;
/// Key watch streams on one member; more are refused.
pub const KEY_STREAMS_MAX: usize = 20_000;
/// Events in one watch response, after which further revisions go into the next response.
pub const EVENTS_MAX: usize = 1_000;
/// Bytes of changes that are read at once for watches, unless one revision has more.
pub const EVENTS_BYTES_MAX: usize = SMALL_BYTES_MAX;
/// Fragment size of a large watch response, in bytes, for clients that accept fragments.
pub const FRAGMENT_BYTES_MAX: usize = 1536 * 1024;
/// Time between progress notifications of an idle watch that asked for them (etcd's default, too).
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// Shortest configurable interval of progress notifications (etcd's bound, too).
pub const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Longest configurable interval of progress notifications.
pub const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Compacted versions that one sweep command deletes.
pub const SWEEP_ROWS_MAX: usize = 1_000;
/// Bytes of versions after which a sweep command ends, from format 6 on.
pub const SWEEP_BYTES_MAX: u64 = 512 * 1024;
/// Sweep commands in flight, so that sweeping keeps up with writes.
pub const SWEEPS_AT_ONCE: usize = 4;
/// Keys that one sweep command visits.
pub const SWEEP_KEYS_MAX: usize = 20_000;
/// Backups that a member streams at once; more are refused.
pub const BACKUPS_MAX: usize = 4;
/// Shortest TTL of a lease on keys. A shorter one is raised to this, as in etcd.
pub const LEASE_TTL_MIN: Duration = Duration::from_secs(2);
/// Longest TTL of a lease on keys (etcd's bound, too).
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(9_000_000_000);
/// Leases on keys; granting one more is refused.
pub const LEASES_MAX: u64 = 1_000_000;
/// Grace period of a lease on keys at the start of a term, capped by its TTL. Its holder needs time to find the new
/// leader.
pub const LEASE_GRACE: Duration = Duration::from_secs(10);
/// The longest reserve that a renewal commits beyond a lease's TTL.
#[doc(hidden)]
/// It applies in format 7.
pub const LEASE_RESERVE_MAX: Duration = Duration::from_secs(60);
/// The same from format 8 on. A dead holder's lock lasts that much longer if the leader dies with it.
pub const LEASE_RESERVE_SHORT: Duration = Duration::from_secs(5);
/// Cluster time stops when the leader has neither been idle nor applied an entry for this long.
pub const LEADER_STALL: Duration = Duration::from_millis(500);
/// The longest time that a task may run beyond its worker's lease.
pub const DISCONNECT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long a watcher may read nothing of a large event while others wait for that memory.
pub const EVENTS_PATIENCE: Duration = Duration::from_secs(2);
/// The estimated work that each lane of admission may have between proposal and apply, plus one command.
pub const ADMISSION_WINDOW: Duration = Duration::from_millis(75);
/// The commands of one caller that may wait in one lane of admission. Each counts for at least 1 KiB.
pub const ADMISSION_CALLER_BYTES: u64 = 128 * 1024 * 1024;
/// The same for all callers. Beyond it, each may still have one command waiting.
pub const ADMISSION_LANE_BYTES: u64 = 256 * 1024 * 1024;
/// Leases whose renewals a leader keeps in memory. The renewals of further ones are written.
#[doc(hidden)]
pub const RENEWALS_KEPT: usize = 100_000;
/// Leases on keys ended by one expiry command.
pub const EXPIRE_LEASES_MAX: usize = 1_000;
/// Requests of one keep-alive stream that are processed concurrently; further ones wait.
pub const KEEP_ALIVES_MAX: usize = 256;
/// Default quota for keys and their history, in bytes (etcd's default, too).
pub const KEYS_QUOTA: u64 = 2 * 1024 * 1024 * 1024;
/// Users.
pub const USERS_MAX: usize = 1_000;
/// Roles.
pub const ROLES_MAX: usize = 1_000;
/// Roles that a user has.
pub const ROLES_OF_USER_MAX: usize = 100;
/// Key range permissions of a role.
pub const PERMISSIONS_MAX: usize = 200;
/// Total bytes of a role's permissions.
pub const PERMISSIONS_BYTES_MAX: usize = 256 * 1024;
/// Length of the name of a user or a role, in bytes.
pub const AUTH_NAME_BYTES_MAX: usize = 256;
/// Length of a password, in bytes.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// PBKDF2 iterations for a stored password, which set the cost of a guess.
pub const PASSWORD_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();
/// Passwords queued for hashing; more are refused.
pub const PASSWORDS_WAITING_MAX: usize = 1_024;
/// Lifetime of a login token, in cluster time.
pub const USER_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// Namespaces.
#[doc(hidden)]
pub const NAMESPACES_MAX: usize = 256;
/// Length of a namespace's name, in bytes.
#[doc(hidden)]
pub const NAMESPACE_BYTES_MAX: usize = 32;
/// Unix users that a namespace allows.
#[doc(hidden)]
pub const NAMESPACE_USERS_MAX: usize = 32;
/// Join tokens and tokens of roles that have not expired.
#[doc(hidden)]
pub const TOKENS_MAX: usize = 1_000;
/// How long a join token may be valid.
#[doc(hidden)]
pub const JOIN_TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long a role's token may be valid, if it expires at all.
#[doc(hidden)]
pub const ROLE_TOKEN_TTL_MAX: Duration = Duration::from_secs(3_650 * 24 * 3600);
/// Audit records that are kept of one caller, and before format 9 of all together.
#[doc(hidden)]
pub const AUDIT_KEPT: u64 = 50_000;
/// Audit records that are kept of all callers together.
#[doc(hidden)]
pub const AUDIT_TOTAL_MAX: u64 = 250_000;
/// In a full audit log, a caller with this many records displaces only its own.
#[doc(hidden)]
pub const AUDIT_SHARE: u64 = 5_000;
/// Audit records in one answer.
#[doc(hidden)]
pub const AUDIT_PAGE_MAX: u32 = 1_000;
/// Length of each text in an audit record, in bytes.
#[doc(hidden)]
pub const AUDIT_TEXT_BYTES_MAX: usize = 300;
/// Sessions open at once; opening one more is refused.
pub const SESSIONS_MAX: u64 = 100_000;
/// Replies a session keeps above the client's acknowledged sequence; a client that runs further ahead is refused.
pub const SESSION_WINDOW_MAX: u64 = 1_024;
/// Largest reply that a session caches, in bytes. For a larger one, it only records that the command was applied.
pub const SESSION_ANSWER_BYTES_MAX: usize = COMMAND_BYTES_MAX;
/// Total bytes of a session's cached replies. Beyond it, the session only records that each command was applied.
pub const SESSION_ANSWERS_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Cluster time after which an idle session expires.
pub const SESSION_TTL: Duration = Duration::from_secs(60);
/// Sessions ended by one expiry command.
pub const EXPIRE_SESSIONS_MAX: usize = 1_000;
/// Live tasks; more are refused.
pub const TASKS_LIVE_MAX: u64 = 250_000;
/// Live tasks that the state machine admits before format 7.
#[doc(hidden)]
pub const TASKS_LIVE_MAX_RELEASED: u64 = 10_000;
/// Ended tasks that are kept. Beyond it, the earliest to end is deleted.
pub const TASKS_ENDED_KEPT: u64 = 10_000;
/// Attempts of a task that are remembered.
pub const ATTEMPTS_KEPT: usize = 8;
/// Most retries of a task.
pub const TASK_RETRIES_MAX: u32 = 1_000;
/// How often a task may be lost, through a worker failure or a failed launch, before it is abandoned.
pub const TASK_LOSSES_MAX: u32 = 10;
/// An attempt that ran this long before it was lost resets the task's count of earlier losses.
pub const TASK_LOSSES_APART: Duration = Duration::from_secs(600);
/// Size of a task's specification, in bytes.
pub const TASK_SPEC_BYTES_MAX: usize = 64 * 1024;
/// Arguments and environment variables of a task, together. Each takes more memory decoded than encoded.
pub const TASK_WORDS_MAX: usize = 4_096;
/// Length of a task's name, in bytes.
pub const TASK_NAME_BYTES_MAX: usize = 63;
/// Length of a feature's name, in bytes.
pub const FEATURE_BYTES_MAX: usize = 63;
/// Features of a worker, or wanted by a task.
pub const FEATURES_MAX: usize = 64;
/// Tasks in one page of a list.
pub const TASKS_PAGE_MAX: usize = 100;
/// Length of an attempt's exit message, in bytes.
pub const EXIT_MESSAGE_BYTES_MAX: usize = 1024;
/// Longest timeout of a task.
pub const TASK_TIMEOUT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Longest grace period between a task's stop signal and its kill.
pub const KILL_GRACE_MAX: Duration = Duration::from_secs(600);
/// Default grace period between a task's stop signal and its kill.
pub const KILL_GRACE: Duration = Duration::from_secs(5);
/// Pause before a failed task is tried again; doubled with each failure up to the maximum.
pub const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
/// Longest pause before a failed task is tried again.
pub const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A worker's lease, counted from the sending of its renewal by the worker's clock: when it ends, the worker's tasks
/// have been killed.
pub const WORKER_LEASE: Duration = Duration::from_secs(10);
/// Extra cluster time before the leader expires a worker's lease. It exceeds the clock drift within one lease.
pub const WORKER_LEASE_MARGIN: Duration = Duration::from_secs(1);
/// A wall clock that is further from the cluster's time is listed as a problem. Late messages must not cause that.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
/// Clock drift that leases tolerate, in parts per million. Within it, a lease ends on the slowest worker before it
/// expires on the fastest leader.
pub const CLOCK_DRIFT_PPM_MAX: u64 = 45_000;
const _: () = {
    let (lease, over) =
        (WORKER_LEASE.as_millis() as u64, (WORKER_LEASE.as_millis() + WORKER_LEASE_MARGIN.as_millis()) as u64);
    assert!(lease * (1_000_000 + CLOCK_DRIFT_PPM_MAX) <= over * (1_000_000 - CLOCK_DRIFT_PPM_MAX));
};
/// How long a worker waits for its tasks to end during a graceful shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// How long tasks keep running while their worker restarts, if it is configured to keep them.
pub const KEPT_LEASE: Duration = Duration::from_secs(300);
/// How often a worker renews its lease.
pub const WORKER_RENEWAL: Duration = Duration::from_millis(2_500);
/// How often a draining worker checks whether its tasks have ended.
pub const WORKER_PAUSE: Duration = Duration::from_millis(20);
/// Longest pause between a worker's reconciliations of desired and running attempts; ten times that while it is idle.
pub const WORKER_PERIOD: Duration = Duration::from_millis(100);
/// Outstanding jobs of the thread that manages a worker's processes.
pub const WORKER_JOBS_MAX: usize = 64;
/// Ended attempts whose output a worker keeps: this many successful ones, and as many others.
pub const OUTPUTS_KEPT: usize = 200;
/// Further attempts whose output a worker keeps, because each is the last of its job that has failed or was stopped.
#[doc(hidden)]
pub const LAST_FAILURES_KEPT: usize = 1_000;
/// Output of all ended attempts that a worker keeps, in bytes.
pub const OUTPUTS_BYTES_KEPT: u64 = 2 * 1024 * 1024 * 1024;
/// Output of one attempt that is kept, in bytes: the newest.
pub const OUTPUT_BYTES_KEPT: u64 = 16 * 1024 * 1024;
/// Size of a piece of output, in bytes.
pub const OUTPUT_PIECE_BYTES: usize = 64 * 1024;
/// A longer line of output is broken in OTLP logs and in the HTTP API, in bytes.
pub const LOG_LINE_BYTES_MAX: usize = 64 * 1024;
/// Deleted attempts whose unshipped output a worker reports one by one.
pub const LOG_GAPS_MAX: usize = 10_000;
/// Grace period between the stop signal and the kill when a lease runs out. The kill precedes the lease's end.
pub const LEASE_KILL_GRACE: Duration = Duration::from_secs(1);
/// Tasks placed by one command before format 7.
pub const ASSIGN_TASKS_MAX: usize = 256;
/// Assignments, claims, victims and releases after which the scheduler ends a round. Its last group may add more.
#[doc(hidden)]
pub const ROUND_DECISIONS_MAX: usize = 1_024;
/// Largest absolute value of a priority.
#[doc(hidden)]
pub const PRIORITY_MAX: u32 = 100;
/// The weight of a preference or a soft affinity.
#[doc(hidden)]
pub const WEIGHT_MAX: u32 = 100;
/// Constraints of a task; and its preferences, and its affinities.
#[doc(hidden)]
pub const PLACEMENT_RULES_MAX: usize = 16;
/// Values in one constraint or preference.
#[doc(hidden)]
pub const LABEL_VALUES_MAX: usize = 64;
/// Counted resources of a worker or a task.
#[doc(hidden)]
pub const COUNTED_KINDS_MAX: usize = 8;
/// Units of one counted resource.
#[doc(hidden)]
pub const COUNTED_UNITS_MAX: u32 = 1_024;
/// Tasks of an all-or-nothing group.
#[doc(hidden)]
pub const GROUP_TASKS_MAX: u32 = INSTANCES_MAX;
/// The victims of one task.
#[doc(hidden)]
pub const VICTIMS_MAX: usize = 128;
/// How long a task waits before a worker keeps room for it against later tasks.
#[doc(hidden)]
pub const STARVING_AFTER: Duration = Duration::from_secs(30);
/// A starving task does not wait for an attempt without a timeout that has run for so long.
#[doc(hidden)]
pub const ENDLESS_AFTER: Duration = Duration::from_secs(3_600);
/// Workers in all of the scheduler's indexes together, and indexes. Beyond either, the least recently used is dropped.
#[doc(hidden)]
pub const INDEXED_MAX: (usize, usize) = (250_000, 1_024);
/// Changed rows that the state remembers for the leader's loops. One that is further behind reads everything again.
#[doc(hidden)]
pub const FEED_CHANGES_MAX: usize = 262_144;
/// Changed tasks that are remembered for one worker's stream. Beyond that, it reads all of the worker's tasks.
#[doc(hidden)]
pub const SUBSCRIPTION_TASKS_MAX: usize = 1_024;
/// Instances after which the leader ends one pass over the services.
#[doc(hidden)]
pub const PASS_INSTANCES_MAX: usize = 2_000;
/// The leader slows its own work down while at least so many workers, and one in a hundred, are late with a renewal.
#[doc(hidden)]
pub const LATE_WORKERS_MIN: usize = 32;
/// Workers whose leases one command ends.
#[doc(hidden)]
pub const EXPIRE_WORKERS_MAX: usize = 256;
/// Workers in the answer to why a task waits.
#[doc(hidden)]
pub const WORKER_ANSWERS_MAX: usize = 100;
/// The largest overcommit factor, in thousandths.
#[doc(hidden)]
pub const OVERCOMMIT_MAX: u64 = 100_000;
/// Standard input of a task, in bytes.
pub const INPUT_BYTES_MAX: usize = 1024 * 1024;
/// Standard input of all tasks that have not ended, in bytes.
pub const INPUTS_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Length of a task submission's idempotency key, in bytes.
pub const ONCE_KEY_BYTES_MAX: usize = 255;
/// How long a task submission's idempotency key is kept.
pub const ONCE_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Idempotency keys of task submissions. Beyond it, the oldest is deleted.
pub const ONCE_KEYS_MAX: usize = 10_000;
/// Jobs; one more is refused.
pub const JOBS_MAX: u64 = 1_000;
/// Length of the name of a job or a step, in bytes: the limit of a DNS label.
pub const JOB_NAME_BYTES_MAX: usize = 63;
/// Steps of a job.
pub const JOB_STEPS_MAX: usize = 32;
/// Size of a job's specification, in bytes.
pub const JOB_SPEC_BYTES_MAX: usize = 256 * 1024;
/// Versions of a job's specification that are kept; and releases of a service, however often it was scaled since.
pub const JOB_VERSIONS_KEPT: u64 = 10;
/// Runs of a job that are kept, with their tasks. Also the limit on its concurrent runs.
pub const JOB_RUNS_KEPT: u64 = 100;
/// Greatest age of a missed scheduled time that still gets a run.
pub const MISSED_MOMENT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// A scheduled time counts as missed if it is older than this when the leader sees it.
pub const MISSED_MOMENT_MIN: Duration = Duration::from_secs(60);
/// Instances of a service.
pub const INSTANCES_MAX: u32 = 500;
/// Ports of a task, and secrets.
pub const PORTS_MAX: usize = 16;
/// Ended instances that are kept for each place of a service.
pub const INSTANCES_KEPT: usize = 3;
/// A worker that has not renewed its lease for so long is silent: its instances are replaced.
pub const WORKER_SILENCE: Duration = Duration::from_secs(6);
/// Time without a leader that counts as an outage. Replacements pause after one, because workers return one by one.
pub const OUTAGE_MIN: Duration = Duration::from_secs(10);
/// How long replacements pause after an outage, in cluster time.
pub const OUTAGE_PATIENCE: Duration = Duration::from_secs(60);
/// How long workers have to reconnect after such an outage before their instances lose their addresses.
#[doc(hidden)]
pub const OUTAGE_RECONNECT: Duration = Duration::from_secs(8);
/// How long a service instance keeps running after its worker's last contact with the cluster.
pub const SERVICE_LASTS: Duration = Duration::from_secs(24 * 3_600);
/// How long the cluster waits for a stopped node that left its services running.
pub const WORKER_AWAY: Duration = Duration::from_secs(300);
/// Pause between withdrawing an instance's address and stopping the instance.
pub const RETIRE_PAUSE: Duration = Duration::from_secs(10);
/// How long the watchdog of a stopped node may not report before the node's instances count as silent.
#[doc(hidden)]
pub const WATCHDOG_SILENCE: Duration = Duration::from_secs(10);
/// How long an instance of a new version must stay healthy by default.
#[doc(hidden)]
pub const MIN_HEALTHY: Duration = Duration::from_secs(10);
/// How long changed templates restart no instance while a service that they read lacks addresses.
#[doc(hidden)]
pub const DEPENDENCY_PATIENCE: Duration = Duration::from_secs(60);
/// How long a process that has been healthy may be unhealthy by default before it is restarted.
#[doc(hidden)]
pub const RESTART_AFTER: Duration = Duration::from_secs(20);
/// The shortest interval and timeout of a health check.
#[doc(hidden)]
pub const CHECK_TIME_MIN: Duration = Duration::from_millis(100);
/// The longest of all times in a health check or an update.
#[doc(hidden)]
pub const SERVICE_TIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Named volumes of a service.
#[doc(hidden)]
pub const VOLUME_NAMES_MAX: usize = 8;
/// Names of directories that the row of a project's volume remembers.
#[doc(hidden)]
pub const VOLUME_DIRECTORIES_KEPT: usize = 64;
/// Volumes of all services' instances. They outlive their jobs.
#[doc(hidden)]
pub const SERVICE_VOLUMES_MAX: usize = 10_000;
/// Templates of a task.
#[doc(hidden)]
pub const TEMPLATES_MAX: usize = 16;
/// Total bytes of a task's templates.
#[doc(hidden)]
pub const TEMPLATES_BYTES_MAX: usize = 64 * 1024;
/// Keys and services that a task's templates read.
#[doc(hidden)]
pub const TEMPLATE_INPUTS_MAX: usize = 64;
/// Bytes of those keys' values, and of one rendered file.
#[doc(hidden)]
pub const RENDERED_BYTES_MAX: usize = 1024 * 1024;
/// Commands that `cairn task exec` runs in one attempt at once.
#[doc(hidden)]
pub const EXECS_MAX: usize = 16;
/// Bytes in one message of their input or output.
#[doc(hidden)]
pub const EXEC_PIECE_BYTES: usize = 32 * 1024;
/// Spans in which a job remembers its past scheduled times.
#[doc(hidden)]
pub const PAST_SPANS_MAX: usize = 16;
/// How long an update may make no progress by default before the job rolls back.
pub const UPDATE_PATIENCE: Duration = Duration::from_secs(300);
/// Failures of a new instance after which an update counts as failed.
pub const UPDATE_FAILURES: u32 = 3;
/// An instance that stays healthy this long has its earlier failures discounted.
pub const FAILURES_APART: Duration = Duration::from_secs(600);
/// The least memory that a task may be limited to, in bytes.
pub const MEMORY_MAX_MIN: u64 = 1 << 20;
/// Virtual CPUs of a VM.
pub const GUEST_CPUS_MAX: u32 = 256;
/// The least memory of a virtual machine, in bytes.
pub const GUEST_MEMORY_MIN: u64 = 32 << 20;
/// What the emulator needs besides the guest's memory, in bytes.
pub const EMULATOR_BYTES: u64 = 128 << 20;
/// Grace period between a VM's shutdown request and its forced power-off.
pub const POWER_OFF_GRACE: Duration = Duration::from_secs(60);
/// Size of a VM's image or kernel, and of a disk, in bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 40;
/// Bytes of unused blobs that are cached. The least recently used are evicted first.
pub const FILES_BYTES_KEPT: u64 = 20 << 30;
/// Chunk size of blob transfers, in bytes.
pub const FILE_PIECE_BYTES: usize = 512 * 1024;
/// How long a blob or a prepared package is safe from eviction after its last use.
#[doc(hidden)]
pub const CACHE_GRACE: Duration = Duration::from_secs(300);
/// Blobs that a worker downloads at once.
#[doc(hidden)]
pub const DOWNLOADS_MAX: usize = 8;
/// How long a worker retries a download while a server that may have the blob is unreachable.
#[doc(hidden)]
pub const DOWNLOAD_PATIENCE: Duration = Duration::from_secs(60);
/// How long a download may receive nothing.
#[doc(hidden)]
pub const DOWNLOAD_STALL: Duration = Duration::from_secs(20);
/// Artifacts of a task; and its mounts, and the addresses that its WebAssembly program may reach.
pub(crate) const ARTIFACTS_MAX: usize = 32;
/// Layers of a container image.
pub(crate) const LAYERS_MAX: usize = 128;
/// Size of a package's description, in bytes.
pub(crate) const PACKAGE_BYTES_MAX: usize = 64 * 1024;
/// Size of an artifact, and of an unpacked archive or layer, in bytes.
#[doc(hidden)]
pub const ARTIFACT_BYTES_MAX: u64 = 32 << 30;
/// Files, directories and links in an archive or layer.
#[doc(hidden)]
pub const ARCHIVE_ENTRIES_MAX: u64 = 1_000_000;
/// The timeout of a request to a WebAssembly service, which the runner has too.
pub(crate) const WASM_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a WebAssembly program, in bytes.
#[doc(hidden)]
pub const WASM_BYTES_MAX: u64 = 256 << 20;
/// Length of a public key, and of a kernel's command line, in bytes.
pub const SSH_KEY_BYTES_MAX: usize = 8 * 1024;
/// Volumes on one worker.
pub const VOLUMES_MAX: usize = 1_000;
/// Length of a volume's name, in bytes.
#[doc(hidden)]
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// Deleted volumes that are remembered, so that a worker that returns removes its copy.
#[doc(hidden)]
pub const VOLUMES_DELETED_KEPT: usize = 1_000;
/// Copies of volumes that one list has.
#[doc(hidden)]
pub const COPIES_LISTED_MAX: usize = 10_000;
/// Orders that wait for one volume; one more is refused.
#[doc(hidden)]
pub const ORDERS_MAX: usize = 8;
/// Finished orders of a volume whose results are kept.
#[doc(hidden)]
pub const ORDERS_KEPT: usize = 32;
/// Snapshots of a volume; one more is refused.
#[doc(hidden)]
pub const SNAPSHOTS_MAX: usize = 64;
/// Length of a snapshot's name, in bytes.
#[doc(hidden)]
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 63;
/// Size of a volume's manifest in the log, in bytes.
#[doc(hidden)]
pub const MANIFEST_BYTES_MAX: usize = 64 * 1024;
/// Volumes and VMs that one report of a worker has, each.
#[doc(hidden)]
pub const VOLUME_REPORTS_MAX: usize = 16;
/// A move that makes no progress for this long is abandoned.
#[doc(hidden)]
pub const MOVE_PATIENCE: Duration = Duration::from_secs(60);
/// Size of the list of a service's files when its volume is moved, exported or imported, in bytes.
#[doc(hidden)]
pub const TREE_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Size of cloud-init's user data, in bytes.
#[doc(hidden)]
pub const USER_DATA_BYTES_MAX: usize = 64 * 1024;
/// Virtual CPUs under Firecracker, by its API's specification.
#[doc(hidden)]
pub const FIRECRACKER_CPUS_MAX: u32 = 32;
/// Bytes of `vm.append` under Firecracker. Its kernel command line has 2,048, with Cairn's options and those of its devices.
#[doc(hidden)]
pub const FIRECRACKER_APPEND_BYTES_MAX: usize = 1_536;
/// Private networks in a cluster.
#[doc(hidden)]
pub const NETWORKS_MAX: usize = 64;
/// Addresses that are taken in one network, held ones included.
#[doc(hidden)]
pub const NETWORK_ADDRESSES_MAX: usize = 1_024;
/// Aliases of a service of containers, and the names that it adds to `/etc/hosts`.
pub(crate) const NETWORK_NAMES_MAX: usize = 16;
/// Reserved addresses and ranges of a network.
pub(crate) const NETWORK_RESERVED_MAX: usize = 32;
/// Name servers of a network: as many as the kernel's `ip=` takes.
#[doc(hidden)]
pub const NETWORK_DNS_MAX: usize = 2;
/// The MTU of a private network: that of Ethernet, less the 50 bytes of VXLAN over IPv4 (RFC 7348, section 5).
#[doc(hidden)]
pub const NETWORK_MTU: u16 = 1_450;
/// Connections that the shim of a VM relays at once; further ones are closed.
#[doc(hidden)]
pub const RELAYED_CONNECTIONS_MAX: usize = 256;
/// Changes of health that one command reports.
pub const HEALTH_CHANGES_MAX: usize = 256;
/// Shortest pause between a worker's health reports.
pub const HEALTH_PERIOD: Duration = Duration::from_secs(1);
/// Length of a failed health check's message, in bytes.
pub const TROUBLE_BYTES_MAX: usize = 200;

/// Counts of runs are capped at this.
pub const COUNTED_MAX: usize = 10_000;
/// Events that are remembered.
pub const EVENTS_KEPT: u64 = 10_000;
/// Of those, events about one job.
pub const JOB_EVENTS_KEPT: usize = 100;
/// Failed runs of one workflow that get an event in a minute. A burst would evict all other events.
#[doc(hidden)]
pub const FAILURE_EVENTS_MAX: u64 = 10;
/// Events, jobs or runs in one page of an answer.
pub const JOBS_PAGE_MAX: usize = 100;
/// The initial state format of every cluster. It is also assumed for a node that reports no format.
pub const FORMAT_FIRST: u32 = 1;
/// Members of a cluster that keep its state, learners included.
pub const MEMBERS_MAX: usize = 32;
/// Members of a cluster that only run tasks.
pub const WORKERS_MAX: usize = 10_000;
/// Worker streams on one server; more are refused.
pub const WATCHES_MAX: usize = 2 * WORKERS_MAX;
/// How often a worker-only node asks its server for an up-to-date view.
pub const WATCH_PERIOD: Duration = Duration::from_millis(500);
/// The longest polling period that a large cluster sets instead. The poll before each renewal comes sooner.
#[doc(hidden)]
pub const WATCH_PERIOD_MAX: Duration = Duration::from_secs(3);
/// How long a server may take to answer a poll or accept a stream before the worker fails over to another.
pub const WATCH_PATIENCE: Duration = Duration::from_secs(2);
/// Idle timeout after which a server closes a worker stream.
pub const WATCH_SILENCE: Duration = Duration::from_secs(6);
/// How often the keys that a worker's tasks read are checked, at most, while the state changes.
pub const WATCH_PAUSE: Duration = Duration::from_millis(50);
/// How long a worker-only node waits for one server's reply to a command before it tries the next.
pub const WORKER_ATTEMPT: Duration = Duration::from_secs(1);
/// Voters that promotion stops at.
pub const VOTERS_TARGET_MAX: usize = 5;

/// How long a member may be without a leader before it closes the streams that require one (etcd's default, too).
pub const NO_LEADER_PATIENCE: Duration = Duration::from_secs(3);

/// How often a member samples its traffic, and measures the round trips to the others.
pub const SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// Samples that a member keeps: an hour.
pub const SAMPLES_KEPT: usize = 360;
/// Changes of leadership that a member remembers.
pub const LEADER_CHANGES_KEPT: usize = 50;
/// Spans that wait for the collector; more are dropped and counted.
pub const SPANS_WAITING_MAX: usize = 8_192;
/// Bytes of its latest log lines that a node keeps for bug reports.
pub const LOG_LINES_BYTES_KEPT: usize = 256 * 1024;
/// Workers whose meters one call reads.
#[doc(hidden)]
pub const METERED_WORKERS_MAX: usize = 100;
/// Attempts in the answer to that call. Each worker gets an equal share, for those with the most memory.
#[doc(hidden)]
pub const METERED_ATTEMPTS_MAX: usize = 20_000;
/// Attempts whose output one stream carries.
pub const LOGS_AT_ONCE_MAX: usize = 50;
/// The status warns so long before a certificate expires.
pub const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 24 * 3_600);
/// How long a certificate from the workers' CA is valid.
pub const WORKER_CERTIFICATE_TTL: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The certificates of the servers' CAs that a join token pins, in bytes of DER.
pub const PINNED_BYTES_MAX: usize = 8 * 1024;

/// Executors in a cluster.
pub const EXECUTORS_MAX: usize = 16;
/// Bytes of the keys and values of one executor's rows.
pub const EXECUTOR_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// Bytes of the key of an executor's row.
pub const EXECUTOR_KEY_BYTES_MAX: usize = 1024;
/// Bytes of the value of an executor's row, and of a command, a query, an event or a run's input as JSON.
pub const EXECUTOR_VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of an executor's reply to a command, as JSON. Replies share calls, and sessions cache them.
pub const EXECUTOR_REPLY_BYTES_MAX: usize = 64 * 1024;
/// Bytes of an executor's answer to a query, as JSON.
pub const EXECUTOR_ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes that one command of an executor reads and writes. A query may read [`READ_BYTES_MAX`].
pub const EXECUTOR_WORK_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// What each access to an executor's row counts towards those bounds, beside its key and value.
pub const EXECUTOR_ACCESS_BYTES: u64 = 64;
/// What each run that a command starts counts towards [`EXECUTOR_WORK_BYTES_MAX`], beside its input.
pub const EXECUTOR_START_BYTES: usize = 16 * 1024;
/// Bytes of the newest events that are kept for each executor, with [`EXECUTOR_ACCESS_BYTES`] for each.
pub const EXECUTOR_EVENTS_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// A page of an executor's events ends with the event that reaches this many bytes, counted in the same way.
pub const EXECUTOR_PAGE_BYTES_MAX: u64 = 1024 * 1024;

/// Subjects that are marked as damaged at one time. Further ones are only logged.
pub const DAMAGED_MAX: u64 = 1_000;
/// Findings that one check of the state lists. It counts the others.
pub const FINDINGS_MAX: usize = 1_000;
/// Bytes of corrected rows that one pass of a repair holds.
pub const REPAIR_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The last entries whose digests a member keeps, to compare them with those of other members.
pub const DIGESTS_KEPT: usize = 65_536;
/// How often a member compares its digest with those of the voters.
pub const DIGEST_PERIOD: Duration = Duration::from_secs(2);
/// Bytes of the text of a refusal, which may quote its command.
pub const REFUSAL_BYTES_MAX: usize = 4 * 1024;
/// Bytes of the text of a refusal that is cached for a session whose cache is full.
pub const REFUSAL_BYTES_MIN: usize = 128;
/// The cached replies of all sessions. Beyond it, each session keeps only [`SESSION_ANSWERS_BYTES_MIN`].
pub const REPLIES_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The cached replies that a session can always keep.
pub const SESSION_ANSWERS_BYTES_MIN: u64 = 32 * 1024;
/// How long an upload counts against a namespace while no job or task names it. It is evictable by then.
pub const BLOB_RESERVATION: Duration = Duration::from_secs(600);
/// The blobs that a namespace may upload within [`BLOB_RESERVATION`].
pub const BLOB_RESERVATIONS_MAX: usize = 2_000;

/// A request of a service that takes lists and no large values.
pub const LIST_REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// Memory that the lists and nested messages of one request may take when it is decoded.
pub const DECODED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Length of a secret's name without its namespace, in bytes.
pub const SECRET_NAME_BYTES_MAX: usize = 200;
/// Size of a secret's value, in bytes.
pub const SECRET_BYTES_MAX: usize = 256 * 1024;
/// Secrets of one namespace.
pub const NAMESPACE_SECRETS_MAX: u64 = 1_000;
/// Size of the sealed secrets of one namespace, in bytes.
pub const NAMESPACE_SECRETS_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Keys in a server's file of sealing keys.
pub const SEALING_KEYS_MAX: usize = 256;
/// Bytes of a task's secrets, both as they are read and after they are filled into its variables.
pub const SECRETS_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Memory of the process that renders an attempt's templates.
pub const RENDER_MEMORY_BYTES: u64 = 256 * 1024 * 1024;
/// CPU time of that process.
pub const RENDER_CPU_TIME: Duration = Duration::from_secs(1);
/// Elapsed time of that process. The worker extends no deadline meanwhile.
pub const RENDER_TIME: Duration = Duration::from_secs(3);
const _: () = assert!(2 * RENDER_TIME.as_millis() + WORKER_RENEWAL.as_millis() < WORKER_LEASE.as_millis());

/// Raft's tick.
pub const TICK: Duration = Duration::from_millis(100);
/// Default election timeout; each node draws its own between one and two of it.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest election timeout that may be configured.
pub const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Longest election timeout that may be configured.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a request waits for its outcome when its caller gave no deadline.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A request is answered at least this long before its caller's deadline. Short deadlines get a smaller margin.
pub const ANSWER_MARGIN: Duration = Duration::from_millis(100);
/// Longest deadline that a caller may ask for.
pub const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// First pause before a broken peer stream is opened again; doubled up to the maximum, with jitter.
pub const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause before a broken peer stream is opened again.
pub const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Pause between two passes of the leader's controllers.
pub const CONTROL_PERIOD: Duration = Duration::from_millis(500);
/// Shortest pause between two sweeps of compacted keys, and between two turns of the runs of workflows.
pub const SCHEDULE_PAUSE: Duration = Duration::from_millis(20);
/// How often an idle leader advances cluster time while anything can expire.
pub const TIME_PERIOD: Duration = Duration::from_secs(6);

const _: () = {
    assert!(FETCHES_MAX + 2 < LOG_JOBS_MAX);
    assert!(REQUEST_BYTES_MAX + 1024 <= COMMAND_BYTES_MAX);
    assert!(BATCH_BYTES_MAX <= ENTRY_BYTES_MAX);
    assert!(RUN_COMMAND_BYTES_MAX + 1024 <= ENTRY_BYTES_MAX);
    // The reply to a put may contain the previous value.
    assert!(
        REQUEST_BYTES_MAX < SESSION_ANSWER_BYTES_MAX && SESSION_ANSWER_BYTES_MAX < SESSION_ANSWERS_BYTES_MAX as usize
    );
    // A frame holds one append of any size that is legal: entries up to APPEND_BYTES_MAX, or one large entry.
    assert!(APPEND_BYTES_MAX as usize + ENTRY_BYTES_MAX + 64 * 1024 <= MESSAGE_BYTES_MAX);
    assert!(APPEND_BYTES_MAX <= UNCOMMITTED_BYTES_MAX);
    assert!(ELECTION_TIMEOUT_MIN.as_millis() >= 5 * TICK.as_millis());
    assert!(ELECTION_TIMEOUT.as_millis() >= ELECTION_TIMEOUT_MIN.as_millis());
    // A worker that loses its server has time to try two others before its lease ends.
    let lost = WATCH_PERIOD.as_millis() + 3 * WATCH_PATIENCE.as_millis();
    assert!(lost + WORKER_RENEWAL.as_millis() <= WORKER_LEASE.as_millis());
    assert!(WATCH_SILENCE.as_millis() > 2 * (WATCH_PERIOD.as_millis() + WATCH_PATIENCE.as_millis()));
    assert!(WATCH_SILENCE.as_millis() > WATCH_PERIOD_MAX.as_millis() + WATCH_PATIENCE.as_millis());
    assert!(VOTERS_TARGET_MAX % 2 == 1 && VOTERS_TARGET_MAX <= MEMBERS_MAX);
};

/// Names that these bounds had in released versions.
#[doc(hidden)]
mod compat {
    pub use super::{
        BATCHER_CALLS_MAX as LANE_CALLS_MAX, BATCHER_ITEMS_MAX as LANE_ITEMS_MAX,
        BATCHER_WAITING_MAX as LANE_WAITING_MAX, QUERIES_WAITING_MAX as QUESTIONS_WAITING_MAX,
    };
}
#[doc(hidden)]
pub use self::compat::*;
