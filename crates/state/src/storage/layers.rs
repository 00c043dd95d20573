//! All rows as of one batch: a commit of the database, with the write buffer on top.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use cairn_model::error::{Context, Fault};
use cairn_model::table::{EachRow, KeyRange, Read, TABLES, Table};
use redb::{ReadOnlyTable, ReadTransaction, ReadableDatabase};

use super::buffer::{Buffer, Row};
use super::database::StateFile;
use super::{failed, scan_rows};

type Opened = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// One commit of the database. A table is opened once for all readers.
struct Committed {
    txn: ReadTransaction,
    tables: [OnceLock<Opened>; TABLES.len()],
    /// redb closes its file even under open transactions. Declared last, so that it is dropped last.
    db: Arc<StateFile>,
}

/// All rows as of one batch. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Layers {
    committed: Arc<Committed>,
    pub(super) buffer: Buffer,
}

impl Layers {
    /// The rows of a database's last commit.
    pub(crate) fn of(db: &Arc<StateFile>) -> Result<Self, Fault> {
        let txn = db.begin_read().context(|| "read the state".into())?;
        let committed = Arc::new(Committed { txn, tables: [const { OnceLock::new() }; TABLES.len()], db: db.clone() });
        Ok(Self { committed, buffer: Buffer::default() })
    }

    pub(crate) fn db(&self) -> &Arc<StateFile> {
        &self.committed.db
    }

    /// Passes a row's value to `read`, if the row exists.
    pub(super) fn read<T>(&self, table: Table, key: &[u8], read: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, Fault> {
        Ok(match self.buffer.get(table, key) {
            Some(row) => row.value.as_deref().map(read),
            None => self.table(table)?.get(key).context(|| failed("read", table))?.map(|row| read(row.value())),
        })
    }

    /// Visits the rows of a range, in which buffered rows override committed ones.
    fn merge(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        let visit = |row: &Row, each: EachRow<'_>| match &row.value {
            Some(value) => each(&row.key, value),
            None => Ok(ControlFlow::Continue(())),
        };
        let mut buffered = self.buffer.range(table, &range).iter().peekable();
        let mut flow = scan_rows(self.table(table)?, table, &range, &mut |key, value| {
            while let Some(row) = buffered.next_if(|row| *row.key <= *key) {
                let flow = visit(row, &mut *each)?;
                if flow.is_break() || *row.key == *key {
                    return Ok(flow);
                }
            }
            each(key, value)
        })?;
        while let Some(row) = buffered.next_if(|_| flow.is_continue()) {
            flow = visit(row, &mut *each)?;
        }
        Ok(())
    }

    fn table(&self, table: Table) -> Result<&Opened, Fault> {
        let cell = &self.committed.tables[table as usize];
        if let Some(opened) = cell.get() {
            return Ok(opened);
        }
        let opened = self.committed.txn.open_table(table.definition()).context(|| failed("open", table))?;
        Ok(cell.get_or_init(|| opened))
    }
}

impl Read for Layers {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.read(table, key, <[u8]>::to_vec).map_err(|fault| self.db().explain(fault))
    }

    fn scan(&self, table: Table, range: KeyRange, each: EachRow<'_>) -> Result<(), Fault> {
        self.merge(table, range, each).map_err(|fault| self.db().explain(fault))
    }
}
