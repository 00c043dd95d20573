//! The calls of `linux.rs`, for macOS.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Does nothing, because macOS has no such call. A node there may thus read what a failed write has left in the cache.
pub(super) fn drop_cache(_file: &File, _offset: u64, _bytes: u64) -> io::Result<()> {
    Ok(())
}

/// Pages that are cached already are still read from the cache.
pub(super) fn open_direct(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    rustix::fs::fcntl_nocache(&file, true)?;
    Ok(file)
}

pub(super) fn allocate(mut file: &File, bytes: u64) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(bytes), &mut file).map(drop)
}
