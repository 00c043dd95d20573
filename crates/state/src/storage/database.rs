//! The state's database files: their names, and the checks when one is opened.

use std::io::ErrorKind::{InvalidData, UnexpectedEof};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_model::error::{Context, Fault};
use cairn_model::ids::Index;
use cairn_model::io::{Disk, open_for_database};
use cairn_model::limits::STATE_CACHE_BYTES;
use cairn_model::proto::v1;
use cairn_model::rules::format;
use prost::Message;
use redb::{Builder, Database, DatabaseError, ReadableTable, StorageBackend as _, StorageError, TableDefinition};

/// The name prefix of state files.
pub(crate) const STATE_PREFIX: &str = "state-";

const REMEDY: &str = "If the others have a quorum, remove this member, run `cairn reset`, and join again; \
    otherwise salvage another member, or restore a backup";

pub(crate) const HEAD: TableDefinition<'static, (), &[u8]> = TableDefinition::new("head");

/// The file that holds the state installed from the snapshot at `index`, or built by applying from the first entry on
/// if that is 0.
pub fn file_name(index: Index) -> String {
    format!("{STATE_PREFIX}{index}.redb")
}

/// The inverse of [`file_name`].
pub fn index_of_file(name: &str) -> Option<Index> {
    name.strip_prefix(STATE_PREFIX)?.strip_suffix(".redb")?.parse().ok().map(Index)
}

/// The total size of the state files, in bytes.
///
/// # Errors
/// An I/O error.
pub fn file_bytes(disk: &dyn Disk) -> std::io::Result<u64> {
    let names = disk.list()?;
    let size = |name: &String| match disk.size(name) {
        // The file was replaced after it was listed.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        size => size,
    };
    names.iter().filter(|name| name.starts_with(STATE_PREFIX)).map(size).sum()
}

/// Removes a state file, if it exists.
pub(crate) fn remove_file(disk: &dyn Disk, name: &str) -> Result<(), Fault> {
    let what = || format!("remove {name} in {}", disk.describe());
    if disk.list().context(what)?.iter().any(|other| other == name) {
        disk.remove(name).context(what)?;
    }
    Ok(())
}

/// Checks that a state file exists and has a header. Opening would otherwise replace it with an empty state.
///
/// # Errors
/// It is missing or damaged, or the disk has failed.
pub fn check_written(disk: &dyn Disk, installed: Index) -> Result<(), Fault> {
    let name = file_name(installed);
    let what = || format!("read {name} in {}", disk.describe());
    if !disk.list().context(what)?.contains(&name) {
        return Err(Fault::new(format!("{name} is missing in {}: was it removed? {REMEDY}", disk.describe())));
    }
    let file = disk.open(&name).context(what)?;
    let mut first = [0];
    if file.len().context(what)? > 0 {
        file.read(0, &mut first).context(what)?;
    }
    if first == [0] { Err(damaged(disk, &name, "it has no header")) } else { Ok(()) }
}

pub(crate) fn damaged(disk: &dyn Disk, name: &str, why: impl std::fmt::Display) -> Fault {
    Fault::new(format!("{name} in {} is damaged: {why}. {REMEDY}", disk.describe()))
}

pub(crate) fn open_database(disk: &dyn Disk, name: &str) -> Result<Database, Fault> {
    open_as_left(disk, name).map(|(db, _)| db)
}

/// Opens a database, and also returns whether it was shut down cleanly. In that case redb has not verified its pages.
fn open_as_left(disk: &dyn Disk, name: &str) -> Result<(Database, bool), Fault> {
    let what = || format!("open {name} in {}", disk.describe());
    let existed = disk.list().context(what)?.iter().any(|other| other == name);
    // A state built from the first log entry can be rebuilt by replay.
    let backend = open_for_database(disk, name, name == file_name(Index(0))).context(what)?;
    let is_new = backend.len().context(what)? == 0;
    if is_new && existed && name == file_name(Index(0)) {
        tracing::warn!(
            name,
            place = disk.describe(),
            "the state file has no header, and is rebuilt from the log; unless this node's \
             first start was interrupted, check its disk"
        );
    }
    let repaired = Arc::new(AtomicBool::new(false));
    let mut builder = Builder::new();
    builder.set_cache_size(STATE_CACHE_BYTES);
    let note = repaired.clone();
    builder.set_repair_callback(move |_| note.store(true, Ordering::Relaxed));
    let db = builder.create_with_backend(backend).map_err(|error| match error {
        DatabaseError::Storage(StorageError::Corrupted(why)) => damaged(disk, name, why),
        DatabaseError::Storage(StorageError::Io(why)) if matches!(why.kind(), InvalidData | UnexpectedEof) => {
            damaged(disk, name, why)
        }
        other => Fault::because(what(), other),
    })?;
    let repaired = repaired.load(Ordering::Relaxed);
    sometimes!(repaired, "a state was opened that had not been closed");
    sometimes!(!repaired && !is_new, "a state was opened that had been closed");
    Ok((db, !repaired && !is_new))
}

/// Opens a database and verifies all its pages, to detect corruption at rest.
pub(crate) fn open_checked(disk: &dyn Disk, name: &str) -> Result<Database, Fault> {
    let (mut db, was_closed) = open_as_left(disk, name)?;
    if !was_closed {
        return Ok(db);
    }
    match db.check_integrity() {
        Ok(is_clean) => {
            if !is_clean {
                tracing::warn!(name, place = disk.describe(), "the record of free pages was wrong and is rebuilt");
            }
            Ok(db)
        }
        Err(DatabaseError::Storage(StorageError::Corrupted(why))) => {
            sometimes!("a state that had been closed was found to have rotted");
            // Closing it would write to it.
            std::mem::forget(db);
            Err(damaged(disk, name, why))
        }
        Err(error) => Err(error).context(|| format!("check {name} in {}", disk.describe())),
    }
}

pub(crate) fn read_head(table: &impl ReadableTable<(), &'static [u8]>) -> Result<v1::Head, Fault> {
    let what = || "read the head of the state".to_string();
    match table.get(()).context(what)? {
        Some(row) => v1::Head::decode(row.value()).context(what),
        // An empty store is at revision 1, as etcd's is.
        None => Ok(v1::Head { revision: 1, format: format::FIRST, ..v1::Head::default() }),
    }
}
