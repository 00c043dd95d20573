//! Snapshots: exports the whole state as a series of chunks, and imports it.
//!
//! Chunks carry rows, not pages, so a snapshot does not depend on the file's layout or on redb's version. Each chunk is
//! an encoded [`v1::SnapshotPart`].

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use cairn_model::error::{Context, Fault, ImportError};
use cairn_model::ids::{Index, NodeId};
use cairn_model::io::Disk;
use cairn_model::limits::{CHECKPOINT_BYTES_MAX, TOKENS_BEYOND_A_COPY};
use cairn_model::proto::v1;
use cairn_model::rules::format;
use cairn_model::table::{Read, TABLES};
use cairn_model::wire::Wire as _;
use redb::Durability;

use super::head_digest;
use super::reader::StateReader;
pub use crate::apply::restore::RestoreOptions;
use crate::apply::{disconnect, restore, tuple, volume};
use crate::rows::member;
use crate::schema::{MEMBERS, REPLIES, SESSIONS};
use crate::storage::database::{HEAD, StateFile, file_bytes, file_name, read_head, remove_file};
pub use crate::storage::row_digest;
use crate::storage::{Layers, Rows, full_digest, make_tables};

/// Passes the current state to `each` in chunks of about `chunk_bytes`, and returns its head.
///
/// # Errors
/// The database failed, or `each` did.
pub fn export(
    reader: &StateReader,
    chunk_bytes: usize,
    each: &mut dyn FnMut(&[u8]) -> Result<(), Fault>,
) -> Result<v1::Head, Fault> {
    let (head, view) = reader.view()?;
    let mut part = v1::SnapshotPart { head: Some(head.clone()), rows: Vec::new() };
    let mut bytes = 0;
    for (number, table) in TABLES.into_iter().enumerate() {
        view.scan(table, (Bound::Unbounded, Bound::Unbounded), &mut |key, value| {
            let key = key.to_vec();
            let value = value.to_vec();
            bytes += key.len() + value.len();
            part.rows.push(v1::SnapshotRow { table: number as u32, key: key.into(), value: value.into() });
            if bytes >= chunk_bytes {
                each(&std::mem::take(&mut part).encode_to_vec())?;
                bytes = 0;
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    if part != v1::SnapshotPart::default() {
        each(&part.encode_to_vec())?;
    }
    Ok(head)
}

/// Checks that a copy of the state fits on the disk with `floor` bytes left free. The inner error describes a shortage.
///
/// # Errors
/// The disk failed.
pub fn room_for_copy(disk: &dyn Disk, floor: u64) -> Result<Result<(), String>, Fault> {
    let size = file_bytes(disk).context(|| "read the size of the state".into())?;
    room_for(disk, size, floor)
}

/// The most that a new state file takes for `rows` bytes. Pages may be half full, and an empty database takes space, too.
pub(crate) fn file_bytes_for(rows: u64) -> u64 {
    rows.saturating_mul(2).saturating_add(4 << 20)
}

/// Checks that a state can be built from a snapshot of `bytes`.
///
/// An import may use half of `floor`, because it replaces the current state. If it is less than half as large, it
/// may use nearly all of `floor`: a member whose disk is full gets rid of deleted keys only in this way.
///
/// # Errors
/// The disk failed.
pub fn room_for_import(disk: &dyn Disk, bytes: u64, floor: u64) -> Result<Result<(), String>, Fault> {
    let present = file_bytes(disk).context(|| "read the size of the state".into())?;
    if bytes < present / 2 && room_for(disk, file_bytes_for(bytes), floor / 16)?.is_ok() {
        return Ok(Ok(()));
    }
    room_for(disk, bytes, floor / 2)
}

/// Checks that `bytes` fit on the disk with `floor` bytes left free.
///
/// # Errors
/// The disk failed.
pub fn room_for(disk: &dyn Disk, bytes: u64, floor: u64) -> Result<Result<(), String>, Fault> {
    let free = disk.free_bytes().context(|| "read the free disk space".into())?;
    if free >= bytes.saturating_add(floor) {
        return Ok(Ok(()));
    }
    let place = disk.describe();
    let mib = |bytes: u64| bytes >> 20;
    let free = mib(free);
    let bytes = mib(bytes);
    let floor = mib(floor);
    Ok(Err(format!(
        "{place} has {free} MiB left, and a copy of the state takes {bytes} MiB, with {floor} MiB to remain"
    )))
}

/// A snapshot being imported into a new state file.
pub struct Import {
    disk: Arc<dyn Disk>,
    index: Index,
    db: StateFile,
    head: Option<v1::Head>,
    rows_digest: u64,
    /// The table and key of the last row added.
    last: Option<(u32, Vec<u8>)>,
    since_durable: usize,
}

impl Import {
    /// Starts importing the snapshot at `index`. Deletes the file of an earlier attempt.
    ///
    /// # Errors
    /// The disk or the database failed.
    pub fn begin(disk: Arc<dyn Disk>, index: Index) -> Result<Self, Fault> {
        remove(&*disk, index)?;
        let db = StateFile::open(&*disk, &file_name(index), Index(0))?;
        Ok(Self { disk, index, db, head: None, rows_digest: 0, last: None, since_durable: 0 })
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// The chunk is malformed or out of order, or the database failed.
    pub fn add(&mut self, chunk: &[u8]) -> Result<(), ImportError> {
        let added = self.add_rows(chunk);
        self.db.check()?;
        added
    }

    fn add_rows(&mut self, chunk: &[u8]) -> Result<(), ImportError> {
        let invalid = |why: String| Err(ImportError::Invalid(format!("a chunk of a snapshot: {why}")));
        let part = match v1::SnapshotPart::decode(chunk) {
            Ok(part) => part,
            Err(error) => return invalid(error.to_string()),
        };
        if part.head.is_some() != self.head.is_none() {
            return invalid("the head must be in the first chunk, and only there".into());
        }
        let what = || format!("build {}", file_name(self.index));
        let mut txn = self.db.begin_write().context(what)?;
        {
            let mut rows = Rows::new(&txn, self.rows_digest);
            for row in &part.rows {
                let Some(table) = TABLES.get(row.table as usize) else {
                    return invalid(format!("table {} is unknown to this version", row.table));
                };
                if self.last.as_ref().is_some_and(|(table, key)| (*table, &key[..]) >= (row.table, &row.key[..])) {
                    return invalid(format!("a row of table {} is out of order", row.table));
                }
                rows.put(*table, &row.key, &row.value)?;
                self.last = Some((row.table, row.key.to_vec()));
            }
            self.rows_digest = rows.digest();
        }
        self.since_durable += chunk.len();
        if self.since_durable as u64 >= CHECKPOINT_BYTES_MAX {
            self.since_durable = 0;
        } else {
            txn.set_durability(Durability::None).context(what)?;
        }
        txn.commit().context(what)?;
        self.head = self.head.take().or(part.head);
        Ok(())
    }

    /// Makes the import durable, and verifies that its digest, recomputed from every row, is `expected`.
    ///
    /// # Errors
    /// The index or digest does not match, the format is not supported, or the database failed.
    pub fn finish(self, expected: u64) -> Result<(), ImportError> {
        let what = || format!("finish {}", file_name(self.index));
        let mut head = self.head.ok_or_else(|| ImportError::Invalid("a snapshot without a head".into()))?;
        if head.applied_index != self.index.0 {
            let text = format!("a snapshot announced at index {} has index {}", self.index, head.applied_index);
            return Err(ImportError::Invalid(text));
        }
        let txn = self.db.begin_write().context(what)?;
        make_tables(&txn)?;
        txn.open_table(HEAD).context(what)?.insert((), &*head.encode_to_vec()).context(what)?;
        txn.commit().context(what)?;
        let db = Arc::new(self.db);
        head.rows_digest = full_digest(&Layers::of(&db)?)?;
        if head_digest(&head) != expected {
            let text =
                format!("the state at {} has the digest {:016x}, not {expected:016x}", self.index, head_digest(&head));
            return Err(ImportError::Invalid(text));
        }
        if head.format < format::FIRST {
            let text = format!("a state in format {}; the first supported format is {}", head.format, format::FIRST);
            return Err(ImportError::Invalid(text));
        }
        // A newer format stops the node: the leader has it, so another transfer would not help.
        format::check(head.format, format::NEWEST).map_err(|why| Fault::because(what(), why))?;
        drop(db);
        Ok(self.disk.sync_dir().context(what)?)
    }
}

/// Turns the state at `index`, which must not be in use, into that of a new single-member cluster, and returns that
/// member.
///
/// `founder` and `conf_state` build the member's row and Raft's configuration from its new id. `auth_key` signs the new
/// cluster's login tokens. If `skipped` is not 0, the revision advances by that much, and all earlier revisions are
/// compacted.
///
/// # Errors
/// The disk or the database failed.
pub fn refound(
    disk: &dyn Disk,
    index: Index,
    founder: impl FnOnce(u64) -> v1::Member,
    conf_state: impl FnOnce(u64) -> Bytes,
    auth_key: [u8; 32],
    skipped: u64,
) -> Result<v1::Member, Fault> {
    let options = RestoreOptions { skipped, ..RestoreOptions::default() };
    refound_with(disk, index, founder, conf_state, auth_key, options).map(|(founder, _)| founder)
}

/// Like [`refound`], and also returns the record of the restore. A state before format 9 cannot be held.
pub fn refound_with(
    disk: &dyn Disk,
    index: Index,
    founder: impl FnOnce(u64) -> v1::Member,
    conf_state: impl FnOnce(u64) -> Bytes,
    auth_key: [u8; 32],
    options: RestoreOptions,
) -> Result<(v1::Member, v1::RestoreRecord), Fault> {
    let skipped = options.skipped;
    let name = file_name(index);
    let what = || format!("found a new cluster with {name} in {}", disk.describe());
    let db = StateFile::open(disk, &name, index)?;
    let txn = db.begin_write().context(what)?;
    let founded = {
        let mut table = txn.open_table(HEAD).context(what)?;
        let mut head = read_head(&table)?;
        let mut rows = Rows::new(&txn, head.rows_digest);
        let record = restore::on_restored(&mut head, &mut rows, options)?;
        for mut before in member::all(&rows)? {
            before.set_role(v1::MemberRole::Removed);
            MEMBERS.put(&mut rows, NodeId(before.id), &before)?;
        }
        head.members_added += 1;
        let founder = founder(head.members_added);
        MEMBERS.put(&mut rows, NodeId(founder.id), &founder)?;
        SESSIONS.all().clear(&mut rows)?;
        REPLIES.all().clear(&mut rows)?;
        head.sessions_live = 0;
        head.replies_bytes = 0;
        disconnect::on_restored(&head, &mut rows)?;
        if head.format >= format::VOLUMES {
            volume::on_restored(&mut rows)?;
        }
        if head.format >= format::ACTORS {
            let renumbers = skipped > 0 || head.format >= format::TUPLE_QUEUES;
            tuple::on_restored(&mut head, &mut rows, renumbers.then(|| xxhash_rust::xxh3::xxh3_64(&auth_key)))?;
        }
        // Skip the fencing tokens issued since the copy was made: attempts, and the systems they wrote to, have seen
        // them.
        head.attempts_assigned = head.attempts_assigned.saturating_add(TOKENS_BEYOND_A_COPY);
        if head.format >= cairn_model::rules::format::HELD_RESTORES {
            // Tasks from after the copy may still run, and programs and scripts know them by their ids.
            head.tasks_submitted = head.tasks_submitted.saturating_add(TOKENS_BEYOND_A_COPY);
        }
        // The fencing tokens of workflow steps derive from this counter.
        head.run_fences = head.run_fences.saturating_add(TOKENS_BEYOND_A_COPY);
        if skipped > 0 {
            head.revision += skipped;
            head.compacted = head.revision;
            head.sweep_from = Some(Bytes::new());
        }
        head.conf_state = conf_state(founder.id);
        if head.auth_enabled {
            head.auth_key = auth_key.to_vec().into();
        }
        head.rows_digest = rows.digest();
        table.insert((), &*head.encode_to_vec()).context(what)?;
        (founder, record)
    };
    txn.commit().context(what)?;
    Ok(founded)
}

/// Deletes the file of an unused state, if it exists.
///
/// # Errors
/// The disk failed.
pub fn remove(disk: &dyn Disk, index: Index) -> Result<(), Fault> {
    remove_file(disk, &file_name(index))
}
