//! Changes rows: in the write buffer while that has room, and from then on in a transaction of the database.

use std::cell::OnceCell;
use std::sync::OnceLock;

use cairn_model::error::{Context, Fault};
use cairn_model::table::{EachRow, KeyRange, Read, TABLES, Table};
use redb::{ReadableTable, WriteTransaction};

use super::changes::Changes;
use super::{Layers, failed, row_digest, scan_rows};

type Opened<'txn> = redb::Table<'txn, &'static [u8], &'static [u8]>;

/// The rows, with the changes of one batch.
pub struct Rows<'txn> {
    target: Target<'txn>,
    digest: u64,
    /// The changed rows, if tracking is on.
    changed: Option<Changes>,
}

enum Target<'txn> {
    Buffer { layers: Layers, txn: &'txn OnceLock<WriteTransaction> },
    Database(Box<Tables<'txn>>),
}

impl<'txn> Rows<'txn> {
    /// Wraps a write transaction. `digest` is the digest of the existing rows.
    pub(crate) fn new(txn: &'txn WriteTransaction, digest: u64) -> Self {
        Self { target: Target::Database(Tables::new(txn)), digest, changed: None }
    }

    /// Continues from `layers`, which must rest on the last commit of their database. A [spill](Self::spill) begins a transaction
    /// in `txn`, which the caller must commit.
    pub(crate) fn buffered(layers: Layers, digest: u64, txn: &'txn OnceLock<WriteTransaction>) -> Self {
        Self { target: Target::Buffer { layers, txn }, digest, changed: None }
    }

    /// Turns on change tracking if `wanted`.
    pub(crate) fn noting(self, wanted: bool) -> Self {
        Self { changed: wanted.then(Changes::new), ..self }
    }

    /// Takes the changed rows; empty if tracking is off.
    pub(crate) fn changed(&mut self) -> Changes {
        self.changed.take().unwrap_or_default()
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
        self.set(table, key, Some(value)).map(drop)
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
        self.set(table, key, None)
    }

    /// Returns the length of the previous value.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<Option<usize>, Fault> {
        if matches!(&self.target, Target::Buffer { layers, .. } if !layers.buffer.has_room(key, value)) {
            self.spill()?;
        }
        let measure = |value: &[u8]| (row_digest(table, key, value), value.len());
        let before = match &mut self.target {
            Target::Database(tables) => tables.set(table, key, value)?.map(|before| measure(before.value())),
            Target::Buffer { layers, .. } => {
                let before = layers.read(table, key, measure)?;
                if before.is_some() || value.is_some() {
                    layers.buffer.set(table, key, value);
                }
                before
            }
        };
        let added = value.map_or(0, |value| row_digest(table, key, value));
        self.digest = self.digest.wrapping_sub(before.map_or(0, |(digest, _)| digest)).wrapping_add(added);
        if let Some(changed) = &mut self.changed {
            changed.insert((table, key.to_vec()));
        }
        Ok(before.map(|(_, bytes)| bytes))
    }

    /// Moves the write buffer into a transaction, which also takes all further changes.
    pub(crate) fn spill(&mut self) -> Result<(), Fault> {
        let Target::Buffer { ref layers, txn } = self.target else { return Ok(()) };
        let begun = layers.db().begin_write().context(|| "write the state".into())?;
        let mut tables = Tables::new(txn.get_or_init(|| begun));
        for row in layers.buffer.rows() {
            tables.set(row.table, &row.key, row.value.as_deref())?;
        }
        self.target = Target::Database(tables);
        Ok(())
    }

    /// The resulting rows, unless they are in a transaction.
    pub(crate) fn layers(&self) -> Option<Layers> {
        if let Target::Buffer { layers, .. } = &self.target { Some(layers.clone()) } else { None }
    }
}

impl Read for Rows<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        match &self.target {
            Target::Buffer { layers, .. } => layers.get(table, key),
            Target::Database(tables) => {
                Ok(tables.open(table)?.get(key).context(|| failed("read", table))?.map(|row| row.value().to_vec()))
            }
        }
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        match &self.target {
            Target::Buffer { layers, .. } => layers.scan(table, range, each),
            Target::Database(tables) => scan_rows(tables.open(table)?, table, &range, each).map(drop),
        }
    }
}

/// Creates any missing tables, because readers expect all of them to exist. None may be open.
pub(crate) fn make_tables(txn: &WriteTransaction) -> Result<(), Fault> {
    let tables = Tables::new(txn);
    TABLES.into_iter().try_for_each(|table| tables.open(table).map(drop))
}

/// The tables of a write transaction. Each is opened when it is first needed: most transactions need few.
struct Tables<'txn> {
    txn: &'txn WriteTransaction,
    opened: [OnceCell<Opened<'txn>>; TABLES.len()],
}

impl<'txn> Tables<'txn> {
    fn new(txn: &'txn WriteTransaction) -> Box<Self> {
        Box::new(Self { txn, opened: [const { OnceCell::new() }; TABLES.len()] })
    }

    fn open(&self, table: Table) -> Result<&Opened<'txn>, Fault> {
        let cell = &self.opened[table as usize];
        if let Some(opened) = cell.get() {
            return Ok(opened);
        }
        let opened = self.txn.open_table(table.definition()).context(|| failed("open", table))?;
        Ok(cell.get_or_init(|| opened))
    }

    /// Returns the previous value.
    fn set(
        &mut self,
        table: Table,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<redb::AccessGuard<'_, &'static [u8]>>, Fault> {
        self.open(table)?;
        let opened = self.opened[table as usize].get_mut().expect("it was opened in the line above");
        match value {
            Some(value) => opened.insert(key, value).context(|| failed("write to", table)),
            None => opened.remove(key).context(|| failed("remove from", table)),
        }
    }
}
