//! An open file of a [`Disk`], as redb uses it.

use std::ops::Bound;
use std::sync::Arc;
use std::{fmt, io};

use redb::{BackendError, StorageBackend};

use super::Disk;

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

/// Turns the error of a read in an open file into damage, which has the kind `InvalidData`. Btrfs and ZFS report a wrong
/// checksum as a read error, and a disk so reports a bad sector.
#[doc(hidden)]
pub fn unreadable(error: io::Error, offset: u64) -> io::Error {
    use io::ErrorKind::{InvalidData, InvalidInput, OutOfMemory, UnexpectedEof};
    if matches!(error.kind(), InvalidInput | OutOfMemory | UnexpectedEof) {
        return error;
    }
    io::Error::new(InvalidData, format!("the read at byte {offset} has failed: {error}"))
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
        self.0.read(offset, out).map_err(|error| unreadable(error, offset))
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
