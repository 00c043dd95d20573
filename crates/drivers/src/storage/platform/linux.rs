//! The calls on files that differ between systems, for Linux.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

/// Makes all files on the file system of `file` durable.
pub(super) fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Opens a path below `root`, and follows no symbolic link on the way.
pub(super) fn open_beneath(root: &File, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
    openat2(root, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::BENEATH)
}
