//! The small table interface that the kinds use: byte rows in named, ordered tables. Only this file and
//! [`super::machine`] know that redb is below.
//!
//! Every change of a row also changes the running digest: the sum of the hashes of all rows. A sum does not depend on
//! the order of changes, so a state rebuilt from a snapshot has the digest of the one that was replayed.

use std::cell::OnceCell;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, OnceLock, RwLock};

use prost::Message;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use xxhash_rust::xxh3::Xxh3;

use super::auth::Auth;
use super::defragment::Changes;
use super::feed::Feed;
use super::kv::KeyIndex;
use crate::error::{Context, Fault};
use crate::io::Wanted;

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
}

/// All tables, in the order of their numbers.
pub const TABLES: [Table; 52] = [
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
];

type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;

impl Table {
    fn name(self) -> &'static str {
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
        }
    }

    /// The table's redb definition.
    pub(crate) fn definition(self) -> Definition {
        TableDefinition::new(self.name())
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

/// The message in a row, if the row exists.
///
/// # Errors
/// The database failed, or the row cannot be decoded.
pub fn find<M: Message + Default>(rows: &impl Read, table: Table, key: &[u8]) -> Result<Option<M>, Fault> {
    let row = rows.get(table, key)?;
    row.map(|row| M::decode(&*row).context(|| failed("decode a row of", table))).transpose()
}

/// Calls `each` for the messages in a range of rows, in the order of their keys, until it breaks.
///
/// # Errors
/// The database failed, a row cannot be decoded, or `each` failed.
pub fn each<M: Message + Default>(
    rows: &impl Read,
    table: Table,
    range: KeyRange,
    mut each: impl FnMut(M) -> Result<ControlFlow<()>, Fault>,
) -> Result<(), Fault> {
    rows.scan(table, range, &mut |_, row| each(M::decode(row).context(|| failed("decode a row of", table))?))
}

/// All rows of a range, for tables with a small bound.
pub(super) fn collect<M: Message + Default>(rows: &impl Read, table: Table, range: KeyRange) -> Result<Vec<M>, Fault> {
    let mut all = Vec::new();
    each(rows, table, range, |row| {
        all.push(row);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(all)
}

/// Encodes a number as a key, big-endian so that keys sort numerically.
pub fn number_key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes a key made by [`number_key`].
///
/// # Errors
/// The key is not 8 bytes long.
pub fn key_number(key: &[u8]) -> Result<u64, Fault> {
    Ok(u64::from_be_bytes(key.try_into().context(|| "read a key that is a number".to_string())?))
}

/// All keys.
pub const ALL: KeyRange = (Bound::Unbounded, Bound::Unbounded);

fn failed(verb: &str, table: Table) -> String {
    format!("{verb} the table {} of the state", table.name())
}

fn borrow(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    match bound {
        Bound::Included(key) => Bound::Included(key),
        Bound::Excluded(key) => Bound::Excluded(key),
        Bound::Unbounded => Bound::Unbounded,
    }
}

fn get_row(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    table: Table,
    key: &[u8],
) -> Result<Option<Vec<u8>>, Fault> {
    let row = rows.get(key).context(|| failed("read", table))?;
    Ok(row.map(|value| value.value().to_vec()))
}

fn scan_rows(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    table: Table,
    range: &KeyRange,
    each: EachRow<'_>,
) -> Result<(), Fault> {
    let range: (Bound<&[u8]>, Bound<&[u8]>) = (borrow(&range.0), borrow(&range.1));
    for row in rows.range::<&[u8]>(range).context(|| failed("scan", table))? {
        let (key, value) = row.context(|| failed("scan", table))?;
        if each(key.value(), value.value())?.is_break() {
            break;
        }
    }
    Ok(())
}

/// The rows as of one committed point, and the index of keys that belongs to them.
pub struct View {
    txn: ReadTransaction,
    tables: [OnceLock<ReadOnlyTable<&'static [u8], &'static [u8]>>; TABLES.len()],
    index: Arc<RwLock<KeyIndex>>,
    auth: Arc<Auth>,
    feed: Option<Arc<Feed>>,
    wanted: Wanted,
}

impl View {
    pub(super) fn new(txn: ReadTransaction, index: Arc<RwLock<KeyIndex>>) -> Self {
        let (auth, wanted) = Default::default();
        Self { txn, tables: [const { OnceLock::new() }; TABLES.len()], index, auth, feed: None, wanted }
    }

    pub(super) fn with_feed(self, feed: Arc<Feed>) -> Self {
        Self { feed: Some(feed), ..self }
    }

    /// The changes that have led to this view. It may know newer ones, too.
    pub(crate) fn feed(&self) -> Option<&Feed> {
        self.feed.as_deref()
    }

    /// Makes the view's reads fail once the caller has cancelled.
    pub(super) fn shown_while(self, wanted: Wanted) -> Self {
        Self { wanted, ..self }
    }

    /// Attaches the users and permissions as of this view.
    pub(super) fn with_auth(self, auth: Arc<Auth>) -> Self {
        Self { auth, ..self }
    }

    /// The users and permissions as of this view.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The key index. It may contain versions newer than this view.
    pub(super) fn index(&self) -> &RwLock<KeyIndex> {
        &self.index
    }

    fn table(&self, table: Table) -> Result<&ReadOnlyTable<&'static [u8], &'static [u8]>, Fault> {
        let cell = &self.tables[table as usize];
        if let Some(opened) = cell.get() {
            return Ok(opened);
        }
        let opened = self.txn.open_table(table.definition()).context(|| failed("open", table))?;
        Ok(cell.get_or_init(|| opened))
    }
}

impl Read for View {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.check_wanted()?;
        get_row(self.table(table)?, table, key)
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        scan_rows(self.table(table)?, table, &range, &mut |key, row| {
            self.check_wanted()?;
            each(key, row)
        })
    }

    fn check_wanted(&self) -> Result<(), Fault> {
        if self.wanted.is_wanted() { Ok(()) } else { Err(Fault::new("nobody waits for what was asked any more")) }
    }
}

type Opened<'txn> = redb::Table<'txn, &'static [u8], &'static [u8]>;

/// The rows inside a write transaction. A table is opened when it is first needed: most transactions need few.
pub struct Rows<'txn> {
    txn: &'txn WriteTransaction,
    tables: [OnceCell<Opened<'txn>>; TABLES.len()],
    digest: u64,
    /// The changed rows, if tracking is on.
    changed: Option<Changes>,
}

impl<'txn> Rows<'txn> {
    /// Wraps a write transaction. `digest` is the digest of the existing rows.
    pub(super) fn new(txn: &'txn WriteTransaction, digest: u64) -> Self {
        Self { txn, tables: [const { OnceCell::new() }; TABLES.len()], digest, changed: None }
    }

    /// Turns on change tracking if `wanted`.
    pub(super) fn noting(self, wanted: bool) -> Self {
        Self { changed: wanted.then(Changes::new), ..self }
    }

    /// Takes the changed rows; empty if tracking is off.
    pub(super) fn changed(&mut self) -> Changes {
        self.changed.take().unwrap_or_default()
    }

    fn note(&mut self, table: Table, key: &[u8]) {
        if let Some(changed) = &mut self.changed {
            changed.insert((table, key.to_vec()));
        }
    }

    /// Creates any missing tables, because readers expect all of them to exist.
    pub(super) fn make_tables(&self) -> Result<(), Fault> {
        TABLES.into_iter().try_for_each(|table| self.table(table).map(|_| ()))
    }

    fn table(&self, table: Table) -> Result<&Opened<'txn>, Fault> {
        let cell = &self.tables[table as usize];
        if let Some(opened) = cell.get() {
            return Ok(opened);
        }
        let opened = self.txn.open_table(table.definition()).context(|| failed("open", table))?;
        Ok(cell.get_or_init(|| opened))
    }

    fn table_mut(&mut self, table: Table) -> Result<&mut Opened<'txn>, Fault> {
        self.table(table)?;
        Ok(self.tables[table as usize].get_mut().expect("it was opened in the line above"))
    }

    /// The digest of all rows as they are now.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Sets a row.
    ///
    /// # Errors
    /// The database failed.
    pub fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        let before = self.table_mut(table)?.insert(key, value).context(|| failed("write to", table))?;
        let before = before.map(|before| row_digest(table, key, before.value()));
        self.digest = self.digest.wrapping_sub(before.unwrap_or_default()).wrapping_add(row_digest(table, key, value));
        self.note(table, key);
        Ok(())
    }

    /// Removes a row; false if there was none.
    ///
    /// # Errors
    /// The database failed.
    pub fn remove(&mut self, table: Table, key: &[u8]) -> Result<bool, Fault> {
        Ok(self.take(table, key)?.is_some())
    }

    /// Removes a row, and returns the length of its value if it existed.
    ///
    /// # Errors
    /// The database failed.
    pub fn take(&mut self, table: Table, key: &[u8]) -> Result<Option<usize>, Fault> {
        let before = self.table_mut(table)?.remove(key).context(|| failed("remove from", table))?;
        let before = before.map(|before| (row_digest(table, key, before.value()), before.value().len()));
        self.digest = self.digest.wrapping_sub(before.map_or(0, |(digest, _)| digest));
        self.note(table, key);
        Ok(before.map(|(_, bytes)| bytes))
    }
}

impl Read for Rows<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        get_row(self.table(table)?, table, key)
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        scan_rows(self.table(table)?, table, &range, each)
    }
}

/// The hash of one row. It includes the key's length, so that different rows never hash the same bytes.
pub fn row_digest(table: Table, key: &[u8], value: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&[table as u8]);
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(value);
    hash.digest()
}

/// Recomputes the digest by scanning all rows.
///
/// # Errors
/// The database failed.
pub fn full_digest(rows: &impl Read) -> Result<u64, Fault> {
    let mut sum = 0u64;
    for table in TABLES {
        rows.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
            sum = sum.wrapping_add(row_digest(table, key, value));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(sum)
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
