//! Online defragmentation: copies the state to a new file without free space, while the old file stays in use.
//!
//! Rows are copied in steps, each from the current view. Rows that change meanwhile are tracked and copied again. When
//! few remain, the state machine's thread copies them between two batches, and switches to the new file.
//!
//! ```text
//!   snapshot thread                             state machine's thread
//!   start tracking changes ───────────────────► applies entries, and tracks changed rows
//!   copy the tables, one by one
//!   copy changed rows, until few remain ──────► copies the remaining ones; the digests must agree
//!                                               renames the new file over the old one, and switches
//! ```
//!
//! No progress needs to survive a crash: start-up deletes the new file unless it has replaced the old one.

use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::entry::Step;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::Index;
use cairn_model::io::Disk;
use cairn_model::limits::{CHECKPOINT_BYTES_MAX, DEFRAGMENT_CHANGES_MAX, DEFRAGMENT_ROUNDS_MAX};
use cairn_model::proto::v1;
use cairn_model::table::{Read, TABLES, Table};
use cairn_model::wire::Wire as _;
use redb::Durability;

use super::reader::StateReader;
use super::snapshot;
use crate::rows::view::View;
use crate::storage::changes::Changes;
use crate::storage::database::{self, HEAD, StateFile, read_head, remove_file};
use crate::storage::verified::Integrity;
use crate::storage::{self, Rows, make_tables};

/// The name of the new file. It has the prefix of all state files.
pub(crate) const NEW_FILE: &str = "state-defragmented.redb";

/// The estimated size of a row, in bytes.
const ROW_BYTES: usize = 256;

/// The state of change tracking.
#[derive(Default)]
pub(crate) enum Noted {
    /// No defragmentation is running, or the state being copied was replaced.
    #[default]
    Off,
    /// The changed rows that must be copied again, and the checksums of the new file.
    On(Changes, Arc<Integrity>),
    /// Too many rows have changed.
    TooMany,
}

impl Noted {
    /// Deletes the new file, and returns why defragmentation was aborted.
    pub(crate) fn give_up(&mut self, disk: &dyn Disk) -> Result<Step, Fault> {
        remove_file(disk, NEW_FILE)?;
        match std::mem::take(self) {
            Self::TooMany => Ok(Step::TooMany),
            Self::On(..) | Self::Off => Ok(Step::Replaced),
        }
    }

    /// Records committed changes.
    pub(crate) fn add(&mut self, changed: Changes) {
        if let Self::On(changes, _) = self {
            changes.extend(changed);
            if changes.len() > DEFRAGMENT_CHANGES_MAX {
                *self = Self::TooMany;
            }
        }
    }
}

/// The shared change tracker. The state machine holds the lock for the whole of each batch.
#[derive(Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<Noted>>);

impl Notes {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Noted> {
        self.0.lock().expect("no code panics while it holds the notes")
    }
}

/// Checks that the disk has enough free space for the new file.
///
/// The size is estimated from the rows, because the old file may be mostly free pages. Only a sixteenth of `floor` must
/// remain free, so that a member below its floor can reclaim space.
pub fn room(disk: &dyn Disk, reader: &StateReader, floor: u64) -> Result<Result<(), String>, Fault> {
    let (_, view) = reader.view()?;
    let mut rows = reader.keys_bytes();
    for table in TABLES.into_iter().filter(|table| *table != Table::Versions) {
        view.scan(table, storage::ALL, &mut |key, value| {
            rows += (key.len() + value.len()) as u64;
            Ok(ControlFlow::Continue(()))
        })?;
    }
    let file = database::file_bytes(disk).context(|| "the size of the state".into())?;
    snapshot::room_for(disk, snapshot::file_bytes_for(rows).min(file), floor / 16)
}

/// Copies the state to a new file, step by step.
pub struct Defragmenter {
    disk: Arc<dyn Disk>,
    reader: StateReader,
    notes: Notes,
    copy: Option<Copy>,
}

/// A copy in progress.
struct Copy {
    db: StateFile,
    digest: u64,
    /// The table being copied and the key to resume after; `None` once all tables are copied.
    next: Option<(usize, Bound<Vec<u8>>)>,
    /// Catch-up rounds so far.
    rounds: u32,
    since_durable: usize,
}

impl Defragmenter {
    pub(crate) fn new(disk: Arc<dyn Disk>, reader: StateReader, notes: Notes) -> Self {
        Self { disk, reader, notes, copy: None }
    }

    /// Runs one step: starts the copy, copies about `step_bytes` of rows, or copies the changed rows. Only one
    /// defragmenter may run on a state at a time.
    ///
    /// # Errors
    /// The new file cannot be deleted after a failure; this member must stop.
    pub fn step(&mut self, step_bytes: usize) -> Result<Step, Fault> {
        self.try_step(step_bytes).or_else(|fault| {
            self.copy = None;
            *self.notes.lock() = Noted::Off;
            not_written(&fault, &*self.disk)
        })
    }

    fn try_step(&mut self, step_bytes: usize) -> Result<Step, Fault> {
        let Some(copy) = &mut self.copy else {
            let copy = self.copy.insert(Copy::begin(&*self.disk)?);
            *self.notes.lock() = Noted::On(Changes::new(), copy.db.integrity.clone());
            return Ok(Step::More);
        };
        let changes = match &mut *self.notes.lock() {
            Noted::On(changes, _) if copy.next.is_none() => Some(std::mem::take(changes)),
            Noted::On(..) => None,
            noted @ (Noted::Off | Noted::TooMany) => {
                self.copy = None;
                return noted.give_up(&*self.disk);
            }
        };
        // The view is opened after the changes were taken, so that it includes all of them.
        let (_, view) = self.reader.view()?;
        match changes {
            None => copy.rows(&view, step_bytes)?,
            Some(changes) if changes.len() * ROW_BYTES > step_bytes && copy.rounds < limit!(DEFRAGMENT_ROUNDS_MAX) => {
                sometimes!("much was changed while a state was written anew");
                copy.rounds += 1;
                copy.changes(&view, &changes, false)?;
            }
            Some(changes) => {
                copy.changes(&view, &changes, true)?;
                self.copy = None;
                return Ok(Step::Whole);
            }
        }
        Ok(Step::More)
    }
}

fn what() -> String {
    format!("write {NEW_FILE}")
}

impl Copy {
    fn begin(disk: &dyn Disk) -> Result<Self, Fault> {
        remove_file(disk, NEW_FILE)?;
        let db = StateFile::open(disk, NEW_FILE, Index(0))?;
        Ok(Self { db, digest: 0, next: Some((0, Bound::Unbounded)), rounds: 0, since_durable: 0 })
    }

    /// Copies about `step_bytes` of further rows.
    fn rows(&mut self, view: &View, step_bytes: usize) -> Result<(), Fault> {
        let Some((number, after)) = self.next.take() else { return Ok(()) };
        let table = TABLES[number];
        let mut bytes = 0;
        let mut last = None;
        let mut txn = self.db.begin_write().context(what)?;
        {
            let mut rows = Rows::new(&txn, self.digest);
            view.scan(table, (after, Bound::Unbounded), &mut |key, value| {
                rows.put(table, key, value)?;
                bytes += key.len() + value.len();
                if bytes < step_bytes {
                    return Ok(ControlFlow::Continue(()));
                }
                last = Some(key.to_vec());
                Ok(ControlFlow::Break(()))
            })?;
            self.digest = rows.digest();
        }
        self.since_durable += bytes;
        if self.since_durable as u64 >= CHECKPOINT_BYTES_MAX {
            self.since_durable = 0;
        } else {
            txn.set_durability(Durability::None).context(what)?;
        }
        txn.commit().context(what)?;
        self.next = match last {
            Some(key) => Some((number, Bound::Excluded(key))),
            None => Some((number + 1, Bound::Unbounded)).filter(|(next, _)| *next < TABLES.len()),
        };
        Ok(())
    }

    /// Copies changed rows. With `last`, also stores the digest in the copy's head and commits durably.
    fn changes(&mut self, view: &View, changes: &Changes, last: bool) -> Result<(), Fault> {
        let mut txn = self.db.begin_write().context(what)?;
        make_tables(&txn)?;
        {
            let mut rows = Rows::new(&txn, self.digest);
            copy_changes(view, &mut rows, changes)?;
            self.digest = rows.digest();
            if last {
                let mut head = txn.open_table(HEAD).context(what)?;
                let sum = v1::Head { rows_digest: self.digest, ..read_head(&head)? };
                head.insert((), &*sum.encode_to_vec()).context(what)?;
            }
        }
        if !last {
            txn.set_durability(Durability::None).context(what)?;
        }
        txn.commit().context(what)
    }
}

/// Logs a failed defragmentation and deletes the new file. The old file stays in use.
pub(crate) fn not_written(fault: &Fault, disk: &dyn Disk) -> Result<Step, Fault> {
    sometimes!("a state could not be written anew");
    tracing::warn!(%fault, "defragmentation has failed");
    remove_file(disk, NEW_FILE)?;
    Ok(Step::Failed)
}

/// Copies the changed rows from `from`, and removes those that it does not have.
pub(crate) fn copy_changes(from: &impl Read, to: &mut Rows<'_>, changes: &Changes) -> Result<(), Fault> {
    for (table, key) in changes {
        match from.get(*table, key)? {
            Some(value) => to.put(*table, key, &value)?,
            None => to.remove(*table, key).map(drop)?,
        }
    }
    Ok(())
}
