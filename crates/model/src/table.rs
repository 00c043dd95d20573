//! The tables of the replicated state, and the trait for reading their rows.

use std::ops::{Bound, ControlFlow};

use crate::error::Fault;

macro_rules! tables {
    ($($table:ident = $name:literal,)*) => {
        /// A table of the replicated state. `cairn_state::schema` declares the kinds of rows in each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Table {
            $(
                #[doc = concat!("The table `", $name, "`.")]
                $table,
            )*
        }

        /// All tables, in the order of their numbers.
        pub const TABLES: [Table; [$($name),*].len()] = [$(Table::$table),*];

        impl Table {
            /// The table's name in lower-case words, such as `task names`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$table => $name,)*
                }
            }
        }
    };
}

// Only append: the database knows a table by its name, and snapshots, backups and the digest by its position.
tables! {
    Versions = "versions",
    Sessions = "sessions",
    Replies = "replies",
    Members = "members",
    Workers = "workers",
    Tasks = "tasks",
    TaskNames = "task names",
    Pending = "pending",
    Assigned = "assigned",
    Ended = "ended",
    Leases = "leases",
    LeaseEnds = "lease ends",
    Alarms = "alarms",
    Users = "users",
    Roles = "roles",
    Events = "events",
    JobEvents = "job events",
    Jobs = "jobs",
    JobVersions = "job versions",
    JobRuns = "job runs",
    Inputs = "inputs",
    Once = "once",
    OnceTimes = "once times",
    Instances = "instances",
    Runs = "runs",
    RunEntries = "run entries",
    RunTimers = "run timers",
    RunEnds = "run ends",
    RunsHosted = "runs hosted",
    RunsWaiting = "runs waiting",
    RunHosts = "run hosts",
    Served = "served",
    Volumes = "volumes",
    Inventories = "inventories",
    VolumeWork = "volume work",
    Workflows = "workflows",
    RunIndexes = "run indexes",
    Namespaces = "namespaces",
    Tokens = "tokens",
    Revoked = "revoked",
    Audit = "audit",
    Tuples = "tuples",
    TupleIndexes = "tuple indexes",
    Deployments = "deployments",
    DurableServices = "durable services",
    Objects = "objects",
    Invocations = "invocations",
    CallEnds = "call ends",
    TaskUsage = "task usage",
    Packaged = "packaged",
    Networks = "networks",
    ExecutorRows = "executor rows",
    Damage = "damage",
    Accounts = "accounts",
    BlobReservations = "blob reservations",
    Secrets = "secrets",
    Restore = "restore",
    Routes = "routes",
    Projects = "projects",
    Deploys = "deploys",
    Receipts = "receipts",
    AuditIndexes = "audit indexes",
    Repositories = "repositories",
    Catalogs = "catalogs",
    ExecutorEvents = "executor events",
    Problems = "problems",
}

impl Table {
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
