//! The ballast: a file that a member deletes when its disk fills up, so that the writes in progress find room.
//!
//! The [monitor](crate::space) deletes it early, but measures only once a second. Another program can fill the disk
//! sooner, so a write that finds no room also deletes the ballast, and is repeated once.

use std::ops::Bound;
use std::sync::Arc;
use std::{fmt, io};

use cairn_model::io::{Backend, Disk};
use cairn_model::limits::BALLAST_BYTES;
use redb::{BackendError, StorageBackend};

const BALLAST: &str = "ballast";

/// Creates the ballast, unless it exists.
pub(crate) fn reserve(disk: &dyn Disk) {
    if disk.size(BALLAST).is_err()
        && let Err(error) = disk.reserve(BALLAST, BALLAST_BYTES)
    {
        tracing::warn!(%error, "could not reserve disk space");
    }
}

/// Deletes the ballast, if it exists.
pub(crate) fn release(disk: &dyn Disk) {
    if disk.size(BALLAST).is_ok() && disk.remove(BALLAST).is_ok() {
        tracing::error!("released the reserved disk space");
    }
}

/// Runs a write that has the same effect if it is repeated. A sync is none: its failure may have dropped the data.
fn with_room<T>(disk: &dyn Disk, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match write() {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            // The write is repeated also if the ballast is gone, because another thread may just have deleted it.
            release(disk);
            write()
        }
        result => result,
    }
}

/// A disk whose writes release the ballast before they fail for lack of space.
pub(crate) struct WithBallast(pub(crate) Arc<dyn Disk>);

impl Disk for WithBallast {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let Backend(file, guard) = with_room(&*self.0, || self.0.open(name))?;
        Ok(Backend(Box::new(File { file, disk: self.0.clone() }), guard))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        self.0.size(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        with_room(&*self.0, || self.0.rename(from, to))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }

    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.0.reserve(name, bytes)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.0.free_bytes()
    }

    fn describe(&self) -> String {
        self.0.describe()
    }

    fn set_note(&self, note: [u8; 16]) {
        self.0.set_note(note);
    }

    fn note(&self) -> [u8; 16] {
        self.0.note()
    }

    fn read_uncached(&self, name: &str, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_uncached(name, offset, out)
    }

    fn cache_bytes(&self) -> usize {
        self.0.cache_bytes()
    }

    fn read_during(&self, read: &mut (dyn FnMut() + Send), work: &mut dyn FnMut()) {
        self.0.read_during(read, work);
    }
}

struct File {
    file: Box<dyn StorageBackend>,
    disk: Arc<dyn Disk>,
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl StorageBackend for File {
    fn set_len(&self, len: u64) -> io::Result<()> {
        with_room(&*self.disk, || self.file.set_len(len))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        with_room(&*self.disk, || self.file.write(offset, data))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
