//! Where the command line gets the files of a package: this machine, a URL, or a registry. Workers use none of this.

pub mod build;
mod docker_login;
pub mod download;
pub mod registry;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::storage::archive::artifact::pack;

/// An open file, which needs no name. A temporary one disappears however this process ends.
#[derive(Debug)]
pub struct Held(File);

impl Held {
    /// A path that opens it anew.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// The file's current size, in bytes.
    #[allow(clippy::len_without_is_empty)] // as `std::fs::Metadata`
    pub fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    /// Whether the file's first bytes are `magic`; false if the file is shorter.
    pub fn starts_with(&self, magic: &[u8]) -> io::Result<bool> {
        let mut start = Vec::new();
        File::open(self.path())?.take(magic.len() as u64).read_to_end(&mut start)?;
        Ok(start == magic)
    }
}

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
        let file = tempfile::tempfile()?;
        return pack(path, &file).map(|()| (Held(file), Local::Directory));
    }
    // A pipe could be read only once, and a device might never end.
    if !found.is_file() {
        return Err(io::Error::other("it is neither a file nor a directory"));
    }
    Ok((Held(File::open(path)?), if found.permissions().mode() & 0o111 == 0 { Local::File } else { Local::Executable }))
}
