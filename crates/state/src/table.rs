//! The small table interface that the kinds use: byte rows in named, ordered tables. The kinds do not know that
//! redb is below.
//!
//! Every change of a row also changes the running digest: the sum of the hashes of all rows. A sum does not depend on
//! the order of changes, so a state rebuilt from a snapshot has the digest of the one that was replayed.

use std::cell::OnceCell;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, OnceLock, RwLock};

use cairn_model::error::{Context, Fault};
use cairn_model::io::Wanted;
use cairn_model::table::TABLES as EVERY_TABLE;
pub use cairn_model::table::{EachRow, KeyRange, Read, Table, prefix_range};
use prost::Message;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTable, WriteTransaction};
use xxhash_rust::xxh3::Xxh3;

use crate::auth::Auth;
use crate::defragment::Changes;
use crate::feed::Feed;
use crate::kv::KeyIndex;

/// The tables of format 7, in the order of their numbers. Its length is part of the released type.
pub const TABLES: [Table; 52] = *EVERY_TABLE.first_chunk().expect("tables are only added");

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
pub(crate) fn collect<M: Message + Default>(rows: &impl Read, table: Table, range: KeyRange) -> Result<Vec<M>, Fault> {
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
    tables: [OnceLock<ReadOnlyTable<&'static [u8], &'static [u8]>>; EVERY_TABLE.len()],
    index: Arc<RwLock<KeyIndex>>,
    auth: Arc<Auth>,
    feed: Option<Arc<Feed>>,
    wanted: Wanted,
}

impl View {
    pub(crate) fn new(txn: ReadTransaction, index: Arc<RwLock<KeyIndex>>) -> Self {
        let (auth, wanted) = Default::default();
        Self { txn, tables: [const { OnceLock::new() }; EVERY_TABLE.len()], index, auth, feed: None, wanted }
    }

    pub(crate) fn with_feed(self, feed: Arc<Feed>) -> Self {
        Self { feed: Some(feed), ..self }
    }

    /// The changes that have led to this view. It may know newer ones, too.
    pub(crate) fn feed(&self) -> Option<&Feed> {
        self.feed.as_deref()
    }

    /// Makes the view's reads fail once the caller has cancelled.
    pub(crate) fn shown_while(self, wanted: Wanted) -> Self {
        Self { wanted, ..self }
    }

    /// Attaches the users and permissions as of this view.
    pub(crate) fn with_auth(self, auth: Arc<Auth>) -> Self {
        Self { auth, ..self }
    }

    /// The users and permissions as of this view.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The key index. It may contain versions newer than this view.
    pub(crate) fn index(&self) -> &RwLock<KeyIndex> {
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
    tables: [OnceCell<Opened<'txn>>; EVERY_TABLE.len()],
    digest: u64,
    /// The changed rows, if tracking is on.
    changed: Option<Changes>,
}

impl<'txn> Rows<'txn> {
    /// Wraps a write transaction. `digest` is the digest of the existing rows.
    pub(crate) fn new(txn: &'txn WriteTransaction, digest: u64) -> Self {
        Self { txn, tables: [const { OnceCell::new() }; EVERY_TABLE.len()], digest, changed: None }
    }

    /// Turns on change tracking if `wanted`.
    pub(crate) fn noting(self, wanted: bool) -> Self {
        Self { changed: wanted.then(Changes::new), ..self }
    }

    /// Takes the changed rows; empty if tracking is off.
    pub(crate) fn changed(&mut self) -> Changes {
        self.changed.take().unwrap_or_default()
    }

    fn note(&mut self, table: Table, key: &[u8]) {
        if let Some(changed) = &mut self.changed {
            changed.insert((table, key.to_vec()));
        }
    }

    /// Creates any missing tables, because readers expect all of them to exist.
    pub(crate) fn make_tables(&self) -> Result<(), Fault> {
        EVERY_TABLE.into_iter().try_for_each(|table| self.table(table).map(|_| ()))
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
    for table in EVERY_TABLE {
        rows.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
            sum = sum.wrapping_add(row_digest(table, key, value));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(sum)
}
