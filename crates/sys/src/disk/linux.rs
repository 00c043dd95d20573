//! The calls on a data directory's files that differ between systems, for Linux.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise, posix_fallocate};

/// Drops a range of a file from the page cache. With 0 `bytes`, the range goes to the end of the file.
pub(super) fn drop_cache(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(posix_fadvise(file, offset.cast_signed(), bytes.cast_signed(), PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Opens a file for reads that bypass the page cache.
pub(super) fn open_direct(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(OFlag::O_DIRECT.bits()).open(path)
}

/// Gives an empty file a length, and the blocks for it.
pub(super) fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    Ok(posix_fallocate(file, 0, i64::try_from(bytes).map_err(io::Error::other)?)?)
}
