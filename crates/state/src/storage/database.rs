//! The state's database files: their names, and the checks when one is opened.

use std::io;
use std::io::ErrorKind::{InvalidData, UnexpectedEof};
use std::ops::Deref;
use std::sync::Arc;

use cairn_model::error::{Context, Fault};
use cairn_model::ids::Index;
use cairn_model::io::{Disk, open_for_database};
use cairn_model::proto::v1;
use cairn_model::rules::format;
use cairn_model::wire::Wire as _;
use redb::backends::InMemoryBackend;
use redb::{
    Builder, Database, DatabaseError, ReadableTable, StorageBackend as _, StorageError, TableDefinition,
    TableHandle as _,
};

use super::pages::{Commit, Header, Pages, invalid};
use super::verified::{Integrity, VerifiedFile};

/// The name prefix of state files.
pub(crate) const STATE_PREFIX: &str = "state-";

/// The last state file that was replaced because it was damaged. It stays until an operator deletes it.
pub const SET_ASIDE: &str = "damaged-state";

const REMEDY: &str = "If other members have a quorum, remove this one, run `cairn reset`, and join again. Otherwise save \
    its data with `cairn snapshot salvage`, and restore that";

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
        return Err(Fault::corruption(format!("{name} is missing in {}: was it removed?", disk.describe())));
    }
    let file = disk.open(&name).context(what)?;
    let mut first = [0];
    if file.len().context(what)? > 0 {
        file.read(0, &mut first).map_err(|error| open_failure(&label(disk, &name), error.into()))?;
    }
    if first == [0] { Err(damaged(&label(disk, &name), "it has no header")) } else { Ok(()) }
}

fn label(disk: &dyn Disk, name: &str) -> String {
    format!("{name} in {}", disk.describe())
}

fn damaged(label: &str, why: impl std::fmt::Display) -> Fault {
    Fault::corruption(format!("{label} is damaged: {why}."))
}

/// Adds to a corruption what an operator can do, if the member cannot heal by itself.
pub fn with_remedy(fault: Fault) -> Fault {
    if fault.is_corruption() { Fault::new(format!("{fault} {REMEDY}")) } else { fault }
}

/// Renames a damaged state file to [`SET_ASIDE`].
pub(crate) fn set_aside(disk: &dyn Disk, name: &str) -> Result<(), Fault> {
    let what = || format!("set aside {}", label(disk, name));
    disk.rename(name, SET_ASIDE).context(what)?;
    disk.sync_dir().context(what)
}

/// An open database whose pages are [verified](super::verified).
pub(crate) struct StateFile {
    db: Database,
    pub(crate) name: String,
    label: String,
    pub(crate) integrity: Arc<Integrity>,
}

impl Deref for StateFile {
    type Target = Database;

    fn deref(&self) -> &Database {
        &self.db
    }
}

impl StateFile {
    /// Opens a database, or creates an empty one. Verifies every page first, and leaves a damaged file untouched.
    ///
    /// The state must have applied the entry `floor`. After a crash a damaged commit gives way to the
    /// commit before it, but the log may have dropped the entries between the two.
    pub(crate) fn open(disk: &dyn Disk, name: &str, floor: Index) -> Result<Self, Fault> {
        let label = label(disk, name);
        let what = || format!("open {label}");
        let existed = disk.list().context(what)?.iter().any(|other| other == name);
        // A state built from the first log entry can be rebuilt by replay.
        let is_first = name == file_name(Index(0));
        let file = open_for_database(disk, name, is_first).map_err(|error| open_failure(&label, error.into()))?;
        let file = VerifiedFile { file, integrity: Arc::default() };
        let is_new = file.len().context(what)? == 0;
        if is_new && existed && is_first {
            tracing::warn!(
                name,
                place = disk.describe(),
                "the state file has no header, and is rebuilt from the log; unless this node's \
                 first start was interrupted, check its disk"
            );
        }
        let select = |(commit, _)| Header::read(&file)?.select(&commit, &file);
        if !is_new && let Err(error) = verify(disk, &file, floor).and_then(select) {
            sometimes!(error.kind() == InvalidData, "a state file was found damaged when it was opened");
            return Err(open_failure(&label, error.into()));
        }
        Self::over(disk, name, file)
    }

    fn over(disk: &dyn Disk, name: &str, file: VerifiedFile) -> Result<Self, Fault> {
        let label = label(disk, name);
        let integrity = file.integrity.clone();
        let opened = Builder::new().set_cache_size(disk.cache_bytes()).create_with_backend(file);
        let db = opened.map_err(|error| open_failure(&label, error))?;
        Ok(Self { db, name: name.into(), label, integrity })
    }

    /// Opens a file that this process has written and closed, with the checksums that it then had. That saves a pass
    /// over the file.
    pub(crate) fn reopen(disk: &dyn Disk, name: &str, integrity: Arc<Integrity>) -> Result<Self, Fault> {
        let label = label(disk, name);
        let file = disk.open(name).context(|| format!("open {label}"))?;
        Self::over(disk, name, VerifiedFile { file, integrity })
    }

    /// An empty database in memory, which stands in for the file `name` that cannot be opened.
    pub(crate) fn stand_in(disk: &dyn Disk, name: &str) -> Result<Self, Fault> {
        let label = label(disk, name);
        let db = Builder::new().create_with_backend(InMemoryBackend::new()).context(|| format!("replace {label}"))?;
        Ok(Self { db, name: name.into(), label, integrity: Arc::default() })
    }

    /// Renames the file, which stays open.
    pub(crate) fn rename(&mut self, disk: &dyn Disk, name: &str) -> io::Result<()> {
        disk.rename(&self.name, name)?;
        self.name = name.into();
        self.label = label(disk, name);
        Ok(())
    }

    /// Fails once the file is known to be corrupt.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        match self.integrity.corruption() {
            Some(why) => Err(damaged(&self.label, why)),
            None => Ok(()),
        }
    }

    /// Replaces a fault by the corruption that has caused it, if there is one. redb reports that as an I/O error.
    pub(crate) fn explain(&self, fault: Fault) -> Fault {
        self.check().err().unwrap_or(fault)
    }
}

fn open_failure(label: &str, error: DatabaseError) -> Fault {
    match error {
        DatabaseError::Storage(StorageError::Corrupted(why)) => damaged(label, why),
        DatabaseError::Storage(StorageError::Io(why)) if matches!(why.kind(), InvalidData | UnexpectedEof) => {
            damaged(label, why)
        }
        // No version of Cairn has written an older format of redb.
        DatabaseError::UpgradeRequired(_) => damaged(label, "its header is invalid"),
        other => Fault::because(format!("open {label}"), other),
    }
}

/// The head of the commit that a start would open. It does not write to the file.
pub(crate) fn verified_head(disk: &dyn Disk, name: &str) -> Result<v1::Head, Fault> {
    let label = label(disk, name);
    let file = VerifiedFile { file: disk.open(name).context(|| format!("open {label}"))?, integrity: Arc::default() };
    let (_, head) = verify(disk, &file, Index(0)).map_err(|error| open_failure(&label, error.into()))?;
    Ok(head)
}

/// Returns the commit to open, which is verified, and its head. Damage is an error of the kind `InvalidData`.
fn verify(disk: &dyn Disk, file: &VerifiedFile, floor: Index) -> io::Result<(Commit, v1::Head)> {
    let header = Header::read(file)?;
    sometimes!(header.is_closed(), "a state was opened that had been closed");
    sometimes!(!header.is_closed(), "a state was opened that had not been closed");
    let pages = Pages::of(file)?;
    let mut first_error = None;
    for commit in header.candidates().into_iter().filter(|_| header.has_known_layout()) {
        match commit.verify(disk, &pages).and_then(|()| head_of(&commit, &pages)) {
            Ok(head) if head.applied_index >= floor.0 => return Ok((commit, head)),
            Ok(head) => {
                let why = format!("it ends at entry {}, and the log begins at {}", head.applied_index, floor.next());
                return Err(first_error.unwrap_or_else(|| invalid(why)));
            }
            Err(error) if error.kind() == InvalidData => _ = first_error.get_or_insert(error),
            Err(error) => return Err(error),
        }
    }
    Err(first_error.unwrap_or_else(|| invalid("its header is invalid")))
}

fn head_of(commit: &Commit, pages: &Pages<'_>) -> io::Result<v1::Head> {
    let row = pages.values(commit.tables, HEAD.name())?.pop().unwrap_or_default();
    Ok(v1::Head::decode(&*row)?)
}

pub(crate) fn read_head(table: &impl ReadableTable<(), &'static [u8]>) -> Result<v1::Head, Fault> {
    let what = || "read the head of the state".to_string();
    match table.get(()).context(what)? {
        Some(row) => v1::Head::decode(row.value()).context(what),
        // An empty store is at revision 1, as etcd's is.
        None => Ok(v1::Head { revision: 1, format: format::FIRST, ..v1::Head::default() }),
    }
}
