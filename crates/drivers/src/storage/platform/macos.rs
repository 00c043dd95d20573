//! The calls of `linux.rs`, for macOS.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, openat};

/// Only a worker needs it.
pub(super) fn sync_file_system(_file: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Only the last component is checked for a link. Without a worker, the files are the user's own.
pub(super) fn open_beneath(root: &File, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
    openat(root, path, flags | OFlags::NOFOLLOW, Mode::empty())
}
