//! The tables of the replicated state, and the trait for reading their rows.

use std::ops::{Bound, ControlFlow};

use crate::error::Fault;

/// A table of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// Revision and number to the [`crate::proto::mvccpb::KeyValue`] that was written there.
    Versions,
    /// Session to [`crate::proto::v1::SessionRow`].
    Sessions,
    /// Session and sequence to the encoded [`crate::proto::v1::Reply`].
    Replies,
    /// Member id to [`crate::proto::v1::Member`].
    Members,
    /// Worker id to [`crate::proto::v1::Worker`].
    Workers,
    /// Task id to [`crate::proto::v1::Task`].
    Tasks,
    /// Task name to the id of its latest task.
    TaskNames,
    /// Ids of the tasks without a worker.
    Pending,
    /// Worker and task id, for the tasks that a worker has.
    Assigned,
    /// Number in the order of ending to task id, for the tasks that have ended.
    Ended,
    /// Lease on keys to [`crate::proto::v1::LeaseRow`].
    Leases,
    /// Expiry time and id of each lease, in order of expiry.
    LeaseEnds,
    /// Member and type to [`crate::proto::etcdserverpb::AlarmMember`], for the alarms that are raised.
    Alarms,
    /// Name to [`crate::proto::v1::UserRow`].
    Users,
    /// Name to [`crate::proto::v1::RoleRow`].
    Roles,
    /// Number to [`crate::proto::v1::Event`].
    Events,
    /// Job, a zero byte and the number of an event about it.
    JobEvents,
    /// Name to [`crate::proto::v1::Job`].
    Jobs,
    /// Job, a zero byte and version to [`crate::proto::v1::JobVersion`].
    JobVersions,
    /// Job, a zero byte and run to [`crate::proto::v1::JobRun`].
    JobRuns,
    /// Task id to its standard input, until the task has ended.
    Inputs,
    /// Key to [`crate::proto::v1::OnceRow`].
    Once,
    /// Time and key of each row of [`Table::Once`], in order of expiry.
    OnceTimes,
    /// Job, a zero byte, place and task id, for the instances of services; without the task, for the places that have an address.
    Instances,
    /// Workflow, a zero byte and id to [`crate::proto::v1::Run`].
    Runs,
    /// Run and place to [`crate::proto::v1::RunEntry`].
    RunEntries,
    /// Calendar time, run and call to the run's key, for pending timers.
    RunTimers,
    /// Calendar time and run to its key, for the runs that have ended.
    RunEnds,
    /// Host and change number to the key of a run assigned to that host.
    RunsHosted,
    /// Workflow, protocol, version and run to its key, for the runs that wait for a host.
    RunsWaiting,
    /// Host to [`crate::proto::v1::RunHost`].
    RunHosts,
    /// Workflow, protocol, version and host to the host's protocol; with host 0 to [`crate::proto::v1::ServedRow`].
    Served,
    /// Name to [`crate::proto::v1::Volume`].
    Volumes,
    /// Worker to the [`crate::proto::v1::Inventory`] of its copies.
    Inventories,
    /// Worker to [`crate::proto::v1::VolumeWork`].
    VolumeWork,
    /// Name to [`crate::proto::v1::WorkflowRow`].
    Workflows,
    /// Small indexes of runs, each under its own first byte; see `workflow::index`.
    RunIndexes,
    /// Name to [`crate::proto::v1::Namespace`].
    Namespaces,
    /// Id to [`crate::proto::v1::TokenRow`].
    Tokens,
    /// Worker to the join token whose credential was revoked.
    Revoked,
    /// Number to [`crate::proto::v1::AuditRecord`].
    Audit,
    /// Space, a zero byte and id to [`crate::proto::v1::Tuple`].
    Tuples,
    /// Indexes of tuples, each under its own first byte; see `tuple::rows`.
    TupleIndexes,
    /// Id to [`crate::proto::v1::Deployment`].
    Deployments,
    /// Name, a zero byte and deployment to [`crate::proto::v1::DurableService`].
    DurableServices,
    /// The state, promises and queue of each durable object; see `workflow::object`.
    Objects,
    /// Invocation ids, idempotency keys and waiting calls, each under its own first byte; see `workflow::object`.
    Invocations,
    /// As [`Table::RunEnds`], for the runs that are calls.
    CallEnds,
    /// Namespace to the [`crate::proto::v1::Usage`] of its live tasks that belong to no job.
    TaskUsage,
    /// Ids of the live tasks that have a package.
    Packaged,
    /// Name to [`crate::proto::v1::Network`].
    Networks,
    /// Executor, a zero byte and key to the value that the executor stored.
    ExecutorRows,
    /// Subject to [`crate::proto::v1::Damage`].
    Damage,
    /// `n` and a namespace, or `w` and the name of a workflow or service, to [`crate::proto::v1::Account`].
    Accounts,
    /// Namespace, a zero byte and hash to [`crate::proto::v1::BlobReservation`].
    BlobReservations,
}

/// All tables, in the order of their numbers.
pub const TABLES: [Table; 55] = [
    Table::Versions,
    Table::Sessions,
    Table::Replies,
    Table::Members,
    Table::Workers,
    Table::Tasks,
    Table::TaskNames,
    Table::Pending,
    Table::Assigned,
    Table::Ended,
    Table::Leases,
    Table::LeaseEnds,
    Table::Alarms,
    Table::Users,
    Table::Roles,
    Table::Events,
    Table::JobEvents,
    Table::Jobs,
    Table::JobVersions,
    Table::JobRuns,
    Table::Inputs,
    Table::Once,
    Table::OnceTimes,
    Table::Instances,
    Table::Runs,
    Table::RunEntries,
    Table::RunTimers,
    Table::RunEnds,
    Table::RunsHosted,
    Table::RunsWaiting,
    Table::RunHosts,
    Table::Served,
    Table::Volumes,
    Table::Inventories,
    Table::VolumeWork,
    Table::Workflows,
    Table::RunIndexes,
    Table::Namespaces,
    Table::Tokens,
    Table::Revoked,
    Table::Audit,
    Table::Tuples,
    Table::TupleIndexes,
    Table::Deployments,
    Table::DurableServices,
    Table::Objects,
    Table::Invocations,
    Table::CallEnds,
    Table::TaskUsage,
    Table::Packaged,
    Table::Networks,
    Table::ExecutorRows,
    Table::Damage,
    Table::Accounts,
    Table::BlobReservations,
];

impl Table {
    /// The table's name in lower-case words, such as `task names`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Versions => "versions",
            Self::Sessions => "sessions",
            Self::Replies => "replies",
            Self::Members => "members",
            Self::Workers => "workers",
            Self::Tasks => "tasks",
            Self::TaskNames => "task names",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Ended => "ended",
            Self::Leases => "leases",
            Self::LeaseEnds => "lease ends",
            Self::Alarms => "alarms",
            Self::Users => "users",
            Self::Roles => "roles",
            Self::Events => "events",
            Self::JobEvents => "job events",
            Self::Jobs => "jobs",
            Self::JobVersions => "job versions",
            Self::JobRuns => "job runs",
            Self::Inputs => "inputs",
            Self::Once => "once",
            Self::OnceTimes => "once times",
            Self::Instances => "instances",
            Self::Runs => "runs",
            Self::RunEntries => "run entries",
            Self::RunTimers => "run timers",
            Self::RunEnds => "run ends",
            Self::RunsHosted => "runs hosted",
            Self::RunsWaiting => "runs waiting",
            Self::RunHosts => "run hosts",
            Self::Served => "served",
            Self::Volumes => "volumes",
            Self::Inventories => "inventories",
            Self::VolumeWork => "volume work",
            Self::Workflows => "workflows",
            Self::RunIndexes => "run indexes",
            Self::Namespaces => "namespaces",
            Self::Tokens => "tokens",
            Self::Revoked => "revoked",
            Self::Audit => "audit",
            Self::Tuples => "tuples",
            Self::TupleIndexes => "tuple indexes",
            Self::Deployments => "deployments",
            Self::DurableServices => "durable services",
            Self::Objects => "objects",
            Self::Invocations => "invocations",
            Self::CallEnds => "call ends",
            Self::TaskUsage => "task usage",
            Self::Packaged => "packaged",
            Self::Networks => "networks",
            Self::ExecutorRows => "executor rows",
            Self::Damage => "damage",
            Self::Accounts => "accounts",
            Self::BlobReservations => "blob reservations",
        }
    }

    /// The table's redb definition.
    #[cfg(feature = "node")]
    pub fn definition(self) -> redb::TableDefinition<'static, &'static [u8], &'static [u8]> {
        redb::TableDefinition::new(self.name())
    }
}

/// A range of keys.
pub type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// All keys that begin with `prefix`.
pub fn prefix_range(prefix: &[u8]) -> KeyRange {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return (Bound::Included(prefix.to_vec()), Bound::Excluded(end));
        }
    }
    (Bound::Included(prefix.to_vec()), Bound::Unbounded)
}

/// A scan's callback for each row.
pub type EachRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Fault>;

/// Rows that can be read.
pub trait Read {
    /// The row's value, if the row exists.
    ///
    /// # Errors
    /// The database failed.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault>;

    /// Calls `each` for the rows of a range in the order of their keys, until it breaks.
    ///
    /// # Errors
    /// The database failed, or `each` did.
    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault>;

    /// Checks for cancellation. Long reads call this periodically.
    ///
    /// # Errors
    /// The caller has cancelled the read.
    fn check_wanted(&self) -> Result<(), Fault> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes() {
        assert_eq!(prefix_range(b"ab"), (Bound::Included(b"ab".to_vec()), Bound::Excluded(b"ac".to_vec())));
        assert_eq!(prefix_range(&[1, 255]), (Bound::Included(vec![1, 255]), Bound::Excluded(vec![2])));
        assert_eq!(prefix_range(&[255]).1, Bound::Unbounded);
        assert_eq!(prefix_range(b"").1, Bound::Unbounded);
    }
}
