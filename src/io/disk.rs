//! A node's data directory: files that hold the log and the state.

use std::fmt;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use redb::{BackendError, StorageBackend};

/// A flat directory of files, owned by one node. Names are plain file names.
///
/// A file's contents are durable after its `sync_data`, and its directory entry after [`Disk::sync_dir`]. Calls block,
/// so make them only on a [`crate::io::Spawn::blocking`] thread or during start-up.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file, created empty if it does not exist.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn open(&self, name: &str) -> io::Result<Backend>;

    /// The names of all files, sorted.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn list(&self) -> io::Result<Vec<String>>;

    /// The length of a file, in bytes.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn size(&self, name: &str) -> io::Result<u64>;

    /// Removes a file.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Renames a file, replacing any file called `to`. Until [`Disk::sync_dir`], a power failure may leave either file
    /// under that name. Open handles stay valid.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Makes creations, removals and renames durable.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn sync_dir(&self) -> io::Result<()>;

    /// Durably creates a file with `bytes` bytes of preallocated space.
    ///
    /// # Errors
    /// An I/O error that names the path. The file is then removed.
    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()>;

    /// The free space, in bytes.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Names the directory for messages.
    fn describe(&self) -> String;
}

/// Opens a database file. With `may_be_new`, truncates a file whose creation was interrupted. That is safe because redb
/// writes its magic number last, after a sync, so a file that starts with zeros has never held data.
///
/// # Errors
/// An I/O error that names the path.
pub fn open_for_database(disk: &dyn Disk, name: &str, may_be_new: bool) -> io::Result<Backend> {
    const MAGIC_BYTES: usize = 9;
    let file = disk.open(name)?;
    let mut begin = [0; MAGIC_BYTES];
    let read = MAGIC_BYTES.min(usize::try_from(file.len()?).unwrap_or(MAGIC_BYTES));
    file.read(0, &mut begin[..read])?;
    if may_be_new && read > 0 && begin == [0; MAGIC_BYTES] {
        sometimes!("a database whose making was cut short was made anew");
        file.set_len(0)?;
    }
    Ok(file)
}

/// An open file for redb: a boxed [`StorageBackend`], and a guard that is held until the file is closed.
pub struct Backend(pub Box<dyn StorageBackend>, pub Arc<dyn Send + Sync>);

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.0.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.query_lock_range(start, end)
    }
}
