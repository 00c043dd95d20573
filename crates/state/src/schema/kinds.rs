//! The kinds of rows that each table holds.

use cairn_model::proto::v1::Run;
use cairn_model::table::Table;

use super::*;
use crate::storage::{Codec as _, Proto};

/// Whether stored bytes are a row of some kind in their table. A salvage leaves out all others, so a new kind must be
/// listed here.
pub fn decodes(table: Table, key: &[u8], value: &[u8]) -> bool {
    macro_rules! any_of {
        ($($kind:ident),+) => { $($kind.decodes(key, value))||+ };
    }
    match table {
        Table::Versions => any_of!(VERSIONS),
        Table::Sessions => any_of!(SESSIONS),
        Table::Replies => any_of!(REPLIES),
        Table::Members => any_of!(MEMBERS),
        Table::Workers => any_of!(WORKERS),
        Table::Tasks => any_of!(TASKS),
        Table::TaskNames => any_of!(TASK_NAMES),
        Table::Pending => any_of!(PENDING),
        Table::Assigned => any_of!(ASSIGNED),
        Table::Ended => any_of!(ENDED),
        Table::Leases => any_of!(LEASES),
        Table::LeaseEnds => any_of!(LEASE_ENDS),
        Table::Alarms => any_of!(ALARMS),
        Table::Users => any_of!(USERS),
        Table::Roles => any_of!(ROLES),
        Table::Events => any_of!(EVENTS),
        Table::JobEvents => any_of!(JOB_EVENTS),
        Table::Jobs => any_of!(JOBS),
        Table::JobVersions => any_of!(JOB_VERSIONS),
        Table::JobRuns => any_of!(JOB_RUNS),
        Table::Inputs => any_of!(INPUTS),
        Table::Once => any_of!(ONCE),
        Table::OnceTimes => any_of!(ONCE_TIMES),
        Table::Instances => any_of!(INSTANCES),
        Table::Runs => Proto::<Run>::decode(value).is_ok(),
        Table::RunEntries => any_of!(RUN_ENTRIES),
        Table::RunTimers => any_of!(RUN_TIMERS),
        Table::RunEnds => any_of!(RUN_ENDS),
        Table::RunsHosted => any_of!(RUNS_HOSTED),
        Table::RunsWaiting => any_of!(RUNS_WAITING),
        Table::RunHosts => any_of!(RUN_HOSTS),
        Table::Served => any_of!(SERVED_VERSIONS, SERVING_HOSTS),
        Table::Volumes => any_of!(VOLUME_ROWS),
        Table::Inventories => any_of!(INVENTORIES),
        Table::VolumeWork => any_of!(VOLUME_WORK),
        Table::Repositories => any_of!(REPOSITORIES),
        Table::Catalogs => any_of!(CATALOGS),
        Table::Workflows => any_of!(WORKFLOWS),
        Table::RunIndexes => any_of!(
            STUCK_RUNS,
            BLOCKED_RUNS,
            QUEUED_RUNS,
            SUSPECT_RUNS,
            FAILED_RUNS,
            RETRYING_RUNS,
            CHARGED_RUNS,
            CANCELLING_RUNS,
            TASK_WAITERS,
            SIGNAL_KEYS,
            SIGNAL_ORDER,
            EXTRA_TIMERS,
            EXTRA_CHILDREN,
            EXTRA_PROMISES,
            DROPPED_TASKS,
            CHILD_RESULTS,
            DUE_RUNS,
            HOST_ROOMS
        ),
        Table::Namespaces => any_of!(NAMESPACE_ROWS),
        Table::Tokens => any_of!(TOKENS),
        Table::Revoked => any_of!(REVOKED),
        Table::Audit => any_of!(AUDIT),
        Table::Tuples => any_of!(TUPLES),
        Table::TupleIndexes => any_of!(TUPLE_SPACES, TUPLE_MATCHES, TUPLE_DEADLINES, TUPLE_REMOVALS, SPACE_REMOVALS),
        Table::Deployments => any_of!(DEPLOYMENTS),
        Table::DurableServices => any_of!(DURABLE_SERVICES),
        Table::Objects => any_of!(OBJECT_SIZES, OBJECT_PROMISES, OBJECT_QUEUES, OBJECT_STATES),
        Table::Invocations => any_of!(
            PINNED_RUNS,
            NOTICES,
            INVOCATIONS,
            IDEMPOTENCY_KEYS,
            KEPT_RESULTS,
            WAITERS,
            UNANSWERED,
            UNANSWERED_OUTCOMES
        ),
        Table::CallEnds => any_of!(CALL_ENDS),
        Table::TaskUsage => any_of!(TASK_USAGE),
        Table::Packaged => any_of!(PACKAGED),
        Table::Networks => any_of!(NETWORKS),
        Table::ExecutorRows => any_of!(EXECUTOR_ROWS),
        Table::ExecutorEvents => any_of!(EXECUTOR_EVENTS),
        Table::Damage => any_of!(DAMAGE),
        Table::Accounts => any_of!(NAMESPACE_ACCOUNTS, WORKFLOW_ACCOUNTS),
        Table::BlobReservations => any_of!(BLOB_RESERVATIONS),
        Table::Secrets => any_of!(SECRETS, SEALED_VALUES),
        Table::Restore => any_of!(RESTORES, RETURNS),
        Table::Deploys => any_of!(DEPLOY_COUNTS, OPEN_DEPLOYS, ENDED_DEPLOYS),
        Table::Receipts => any_of!(RECEIPTS, RECEIPT_AGES),
        Table::AuditIndexes => any_of!(AUDIT_COUNTS, AUDIT_OF_CALLERS),
        Table::Projects => any_of!(PROJECTS),
        Table::Problems => any_of!(OPEN_PROBLEMS, PROBLEM_CHANGES, PROBLEM_LOG),
        Table::Routes => {
            any_of!(ROUTE_CLAIMS, FORMER_CLAIMS, PORT_CLAIMS, DOMAIN_GRANTS, ACME_ACCOUNT, CERTIFICATE_ORDERS)
        }
    }
}
