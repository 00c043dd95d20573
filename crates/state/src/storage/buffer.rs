//! The write buffer: the rows that small batches have changed since the last commit of the database.
//!
//! A commit copies and hashes a path of pages for each changed table, which costs several times as much as a small
//! command. With the buffer, many batches share one commit. It is small, because each batch copies its list for the
//! readers of the previous one, and each scan passes over its tombstones.

use std::ops::Bound;
use std::sync::Arc;

use cairn_model::table::{KeyRange, Table};

const ROWS_MAX: usize = 256;
const BYTES_MAX: usize = 256 * 1024;

/// A changed row.
pub(super) struct Row {
    pub(super) table: Table,
    pub(super) key: Box<[u8]>,
    /// `None` is a tombstone.
    pub(super) value: Option<Box<[u8]>>,
}

fn size(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len)
}

/// Changed rows, ordered by table and key. A clone shares them until either changes.
#[derive(Clone, Default)]
pub(super) struct Buffer {
    rows: Arc<Vec<Arc<Row>>>,
    bytes: usize,
}

impl Buffer {
    pub(super) fn rows(&self) -> &[Arc<Row>] {
        &self.rows
    }

    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<&Row> {
        self.search(table, key).ok().map(|at| &*self.rows[at])
    }

    pub(super) fn range(&self, table: Table, (start, end): &KeyRange) -> &[Arc<Row>] {
        let before = |key| self.search(table, key).unwrap_or_else(|at| at);
        let after = |key| self.search(table, key).map_or_else(|at| at, |at| at + 1);
        let start = match start {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => before(&[]),
        };
        let end = match end {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => self.rows.partition_point(|row| row.table <= table),
        };
        self.rows.get(start..end).unwrap_or_default()
    }

    pub(super) fn has_room(&self, key: &[u8], value: Option<&[u8]>) -> bool {
        self.rows.len() < ROWS_MAX && self.bytes + size(key, value) <= BYTES_MAX
    }

    pub(super) fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let row = Arc::new(Row { table, key: key.into(), value: value.map(Box::from) });
        let found = self.search(table, key);
        let rows = Arc::make_mut(&mut self.rows);
        self.bytes += size(key, value);
        match found {
            Ok(at) => self.bytes -= size(key, std::mem::replace(&mut rows[at], row).value.as_deref()),
            Err(at) => rows.insert(at, row),
        }
    }

    fn search(&self, table: Table, key: &[u8]) -> Result<usize, usize> {
        self.rows.binary_search_by(|row| (row.table, &*row.key).cmp(&(table, key)))
    }
}
