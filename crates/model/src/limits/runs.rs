//! The bounds of workflows, durable objects and deployments.

use std::time::Duration;

/// Length of a workflow's name, and of a step's and a signal's, in bytes.
pub const WORKFLOW_NAME_BYTES_MAX: usize = 100;
/// Length of the id of a run, in bytes.
pub const RUN_ID_BYTES_MAX: usize = 255;
/// Input and result of a run, result of a step, and value of a signal, in bytes.
pub const RUN_VALUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Length of the error message of a failed step or a stuck run, in bytes.
pub const RUN_ERROR_BYTES_MAX: usize = 4 * 1024;
/// Entries of a run's journal.
pub const RUN_ENTRIES_MAX: u64 = 100_000;
/// Bytes of a run's journal.
pub const RUN_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Runs that have not ended; one more is refused.
pub const RUNS_LIVE_MAX: u64 = 1_000_000;
/// Ended runs that are kept. Beyond it, those with the least retention left are deleted.
pub const RUNS_ENDED_KEPT: u64 = 100_000;
/// The default retention of an ended run, in calendar time.
pub const RUN_KEPT: Duration = Duration::from_secs(24 * 3_600);
/// The shortest retention that can be set: a client must have time to fetch the result.
#[doc(hidden)]
pub const RUN_KEPT_MIN: Duration = Duration::from_secs(10);
/// The longest retention that can be set.
#[doc(hidden)]
pub const RUN_KEPT_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);
/// Bytes of all journals. Ended runs are deleted from nine tenths on; at the bound, new runs and signals are refused.
pub const RUNS_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// Pending timers of a Rust handler.
pub const RUN_TIMERS_MAX: usize = 1_000;
/// Child runs that a run waits for; the same for its tasks, and for the failing steps whose attempts are stored.
pub const RUN_CHILDREN_MAX: usize = 1_000;
/// Idempotency keys of signals that a run remembers.
#[doc(hidden)]
pub const RUN_SIGNAL_KEYS_MAX: u64 = 10_000;
/// Hosts that must be lost in a row while a run's code executes before the run can be quarantined.
pub const RUN_LOSSES_MAX: u32 = 3;
/// After this many losses in a row, a run is quarantined even if other suspects executed beside it.
#[doc(hidden)]
pub const RUN_LOSSES_CEILING: u32 = 16;
/// Programs that serve workflows.
pub const RUN_HOSTS_MAX: usize = 1_000;
/// Versions of workflows that a host serves.
pub const HOST_SERVES_MAX: usize = 1_000;
/// Versions of workflows that were ever served.
pub const WORKFLOWS_MAX: u64 = 10_000;
/// A host's lease, in cluster time.
pub const HOST_LEASE: Duration = Duration::from_secs(5);
/// How often a workflow host renews its lease.
pub const HOST_RENEWAL: Duration = Duration::from_secs(1);
/// Runs that one command assigns to hosts, wakes or deletes.
pub const TURN_RUNS_MAX: usize = 1_000;
/// Journal entries that one command deletes.
pub const TURN_ENTRIES_MAX: u64 = 10_000;
/// Bytes of journals in one answer, unless a single entry is longer.
pub const RUN_PAGE_BYTES: usize = 1024 * 1024;
/// Changed runs in one message to a workflow host.
pub const RUN_NEWS_MAX: usize = 256;
/// Runs per workflow host for which a member tracks how much of the journal it has sent.
pub const RUNS_FOLLOWED_MAX: usize = 10_000;
/// Runs in one page of an answer.
pub const RUNS_PAGE_MAX: usize = 100;
/// Runs that one command cancels along with a run that awaits them, directly or indirectly.
pub const CANCEL_RUNS_MAX: usize = 10_000;
/// Records in one command.
pub const RUN_RECORDS_MAX: usize = 1_000;
/// The key of a durable object or of a deployment's workflow, in bytes. A run's id has it and an invocation id.
pub const OBJECT_KEY_BYTES_MAX: usize = 200;
/// The name of a value in an object's state, and of a promise, in bytes.
pub const STATE_NAME_BYTES_MAX: usize = 1_024;
/// Values and promises of one object.
pub const OBJECT_ENTRIES_MAX: u64 = 10_000;
/// Total bytes of one object's values and promises.
pub const OBJECT_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The bytes of all objects.
pub const OBJECTS_BYTES_MAX: u64 = 8 * 1024 * 1024 * 1024;
/// The headers of a call, and the details of a failure, in bytes.
pub const CALL_HEADERS_BYTES_MAX: usize = 32 * 1024;
/// The delay of a call.
pub const CALL_DELAY_MAX: Duration = Duration::from_secs(36_500 * 24 * 3_600);
/// How long the run of a call is kept after its end, by default.
pub const CALL_KEPT: Duration = Duration::from_secs(3_600);
/// How long the result under an idempotency key is kept, by default.
pub const IDEMPOTENCY_KEPT: Duration = Duration::from_secs(24 * 3_600);
/// The bytes of those results. At the bound, new keys are refused.
pub const RESULTS_BYTES_MAX: u64 = 4 * 1024 * 1024 * 1024;
/// The waiters of one result or promise that a command answers. Before format 8, further ones are blocked.
pub const WAITERS_MAX: usize = 128;
/// How long a call waits for its object before it looks for a cycle.
pub const CYCLE_GRACE: Duration = Duration::from_secs(2);
/// Runs that one search for a cycle visits. From format 10 on, those on its current path do not count.
pub const CYCLE_RUNS_MAX: usize = 64;
/// The longest cycle that a search follows.
pub const CYCLE_LENGTH_MAX: usize = 1_024;
/// The names of unread signals that a run lists.
pub const UNREAD_NAMES_MAX: usize = 10;
/// The unread signals of one name that a run's history marks.
pub const UNREAD_PLACES_MAX: usize = 20;
/// Deployments.
pub const DEPLOYMENTS_MAX: u32 = 1_000;
/// Versions of one job that are deployments, and have instances. Further ones get an instance when a run is due. It is
/// exceeded only while all of them stay busy.
pub const JOB_DEPLOYMENTS_MAX: usize = 8;
/// Names of deployments' services. One counts while a deployment has it, and then for as long as it has state or runs.
pub const SERVICE_NAMES_MAX: u64 = 10_000;
/// Live calls at which a deployment's service is refused further ones, while the cluster is near its own limit.
pub const SERVICE_SHARE_CALLS: u64 = 1_000;
/// Journal bytes at which a deployment's service is refused further calls, while the cluster is near its own limit.
pub const SERVICE_SHARE_BYTES: u64 = 2 * 1024 * 1024;
/// Services of one deployment, and objects of one workflow host.
pub const DEPLOYMENT_SERVICES_MAX: usize = 256;
/// Handlers of one service.
pub const SERVICE_HANDLERS_MAX: usize = 256;
/// A deployment's URL, in bytes.
pub const URL_BYTES_MAX: usize = 2_048;
/// The manifest in which a deployment lists its services, in bytes.
pub const DISCOVERY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Operations in one record of an attempt.
pub const OPERATIONS_MAX: usize = 128;
/// Attempts that one member has under way at one deployment.
pub const DEPLOYMENT_ATTEMPTS_MAX: usize = 1_024;
/// The bytes that they may have read and not yet committed.
pub const DEPLOYMENT_BUFFER_BYTES: usize = 32 * 1024 * 1024;
/// Requests that one member's ingress serves at once.
pub const INGRESS_REQUESTS_MAX: usize = 10_000;
/// The bytes of their bodies that are not committed yet.
pub const INGRESS_BYTES_MAX: usize = 256 * 1024 * 1024;
/// A journal may reach this size beyond its namespace's stored bytes, so that a call can always free some.
pub const SMALL_RUN_BYTES: u64 = 2 * 1024;
/// The extra headers of a deployment, in bytes.
pub const DEPLOYMENT_HEADERS_BYTES_MAX: usize = 8 * 1024;
/// What a run keeps of a failed attempt's stack trace, in bytes.
pub const STACK_TRACE_BYTES_MAX: usize = 8 * 1024;
/// How long a member that stops waits by default for the steps of deployments' handlers.
pub const STOP_GRACE: Duration = Duration::from_secs(10);
/// The longest such wait that can be set.
pub const STOP_GRACE_MAX: Duration = Duration::from_secs(3_600);
