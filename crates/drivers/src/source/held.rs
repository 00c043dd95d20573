//! A file that the command line keeps until it has been uploaded.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// Whether `/proc` opens a file that has no name. On macOS, `/dev/fd` would share the file's offset.
const HAS_PROC: bool = cfg!(target_os = "linux");

/// An open file that can be opened again. On Linux, a temporary one disappears however this process ends.
#[derive(Debug)]
pub struct Held {
    pub(super) file: File,
    name: Name,
}

#[derive(Debug)]
enum Name {
    None,
    Given(PathBuf),
    Temporary(TempPath),
}

impl Held {
    /// A file of the user's.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let name = if HAS_PROC { Name::None } else { Name::Given(path.into()) };
        Ok(Self { file: File::open(path)?, name })
    }

    /// An empty temporary file, which only this user can read.
    pub(super) fn temporary() -> io::Result<Self> {
        if HAS_PROC { Ok(Self { file: tempfile::tempfile()?, name: Name::None }) } else { Self::named() }
    }

    /// An empty file for a secret. On Linux it never reaches a disk.
    pub(super) fn in_memory() -> io::Result<Self> {
        if HAS_PROC {
            Ok(Self { file: cairn_sys::process::child::memory_file()?, name: Name::None })
        } else {
            Self::named()
        }
    }

    /// A file of a temporary directory, which is about to be removed.
    pub(super) fn rescue(path: &Path) -> io::Result<Self> {
        if HAS_PROC { Self::open(path) } else { Self::linked(path) }
    }

    fn named() -> io::Result<Self> {
        let (file, name) = tempfile::NamedTempFile::new()?.into_parts();
        Ok(Self { file, name: Name::Temporary(name) })
    }

    fn linked(path: &Path) -> io::Result<Self> {
        let name = tempfile::Builder::new().make(|link| fs::hard_link(path, link))?.into_temp_path();
        Ok(Self { file: File::open(&name)?, name: Name::Temporary(name) })
    }

    /// A path that opens it anew.
    pub fn path(&self) -> PathBuf {
        self.path_in("self")
    }

    /// A path by which a child process opens it.
    pub(super) fn path_for_child(&self) -> PathBuf {
        self.path_in(&std::process::id().to_string())
    }

    fn path_in(&self, process: &str) -> PathBuf {
        match &self.name {
            Name::None => format!("/proc/{process}/fd/{}", self.file.as_raw_fd()).into(),
            Name::Given(path) => path.clone(),
            Name::Temporary(path) => path.to_path_buf(),
        }
    }

    /// The file's current size, in bytes.
    #[allow(clippy::len_without_is_empty)] // as `std::fs::Metadata`
    pub fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Whether the file's first bytes are `magic`; false if the file is shorter.
    pub fn starts_with(&self, magic: &[u8]) -> io::Result<bool> {
        let mut start = Vec::new();
        File::open(self.path())?.take(magic.len() as u64).read_to_end(&mut start)?;
        Ok(start == magic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_proc_a_file_has_a_name_for_as_long_as_it_is_held() {
        let first = Held::named().unwrap();
        fs::write(first.path(), "layer").unwrap();
        let second = Held::linked(&first.path()).unwrap();
        let paths = [first.path(), second.path()];
        drop(first);
        assert!(second.starts_with(b"lay").unwrap() && second.starts_with(b"layer").unwrap());
        drop(second);
        assert!(!paths.iter().any(|path| path.exists()));
    }
}
