//! The ballast: a file that a member deletes when its disk fills up, so that the writes in progress find room.
//!
//! The [monitor](super::space) deletes it early, but measures only once a second. Another program can fill the disk
//! sooner, so a write that finds no room also deletes the ballast, and is repeated once.

use std::io;

use cairn_model::io::Disk;
use cairn_model::limits::BALLAST_BYTES;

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

/// Runs a write that has the same effect if it is repeated. A sync must not be repeated, because its failure may have dropped the data.
pub(crate) fn with_room<T>(disk: &dyn Disk, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match write() {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            // The write is repeated also if the ballast is gone, because another thread may just have deleted it.
            release(disk);
            write()
        }
        result => result,
    }
}
