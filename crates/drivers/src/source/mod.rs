//! Where the command line gets the files of a package: this machine, a URL, or a registry. Workers use none of this.

pub mod build;
mod docker_login;
pub mod download;
mod held;
pub mod registry;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

pub use self::held::Held;
use crate::storage::archive::artifact::pack;

/// What a path of this machine has led to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Local {
    /// A regular file with no execute bit set.
    File,
    /// A regular file with at least one execute bit set.
    Executable,
    /// It is held as a tar archive.
    Directory,
}

/// Whether a path is a file, or a directory that is not empty. One that this user cannot read may have contents.
pub fn has_contents(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Opens a regular file, or packs a directory into a temporary tar archive; anything else is an error.
pub fn open(path: &Path) -> io::Result<(Held, Local)> {
    let found = fs::metadata(path)?;
    if found.is_dir() {
        let held = Held::temporary()?;
        return pack(path, &held.file).map(|()| (held, Local::Directory));
    }
    // A pipe could be read only once, and a device might never end.
    if !found.is_file() {
        return Err(io::Error::other("it is neither a file nor a directory"));
    }
    Ok((Held::open(path)?, if found.permissions().mode() & 0o111 == 0 { Local::File } else { Local::Executable }))
}
