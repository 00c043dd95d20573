//! The files and the environment from which a project is read.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::load::absolute;

/// What is at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// Nothing, or nothing that may be seen.
    Missing,
    /// A link to something that is missing.
    BrokenLink,
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A socket, a pipe or a device.
    Other,
}

/// The files and the environment from which a project is read.
pub trait Checkout {
    /// The variables of the command's environment.
    fn variables(&self) -> BTreeMap<String, String>;
    /// The home directory of a user of the machine.
    fn home_of(&self, user: &str) -> Option<PathBuf>;
    /// Follows links.
    fn entry(&self, path: &Path) -> Entry;
    /// False only for what is known to be missing, or an empty directory.
    fn has_contents(&self, path: &Path) -> bool;
    /// Reads a text that a person has saved, with Unix line ends.
    fn read_text(&self, path: &Path) -> io::Result<String>;
    /// Reads up to `bytes_max` bytes of a file as they are.
    fn read_bytes(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>>;

    /// Whether a path leads to anything.
    fn exists(&self, path: &Path) -> bool {
        !matches!(self.entry(path), Entry::Missing | Entry::BrokenLink)
    }

    /// Whether a path leads to a directory.
    fn is_dir(&self, path: &Path) -> bool {
        self.entry(path) == Entry::Directory
    }

    /// Whether a path leads to a regular file.
    fn is_file(&self, path: &Path) -> bool {
        self.entry(path) == Entry::File
    }
}

/// A checkout in memory, for tests and the simulator. The directories are those that have a file.
#[derive(Clone, Default)]
pub struct MemoryCheckout {
    /// The text of each file, by its absolute path.
    pub files: BTreeMap<PathBuf, String>,
    /// The environment.
    pub variables: BTreeMap<String, String>,
}

impl Checkout for MemoryCheckout {
    fn variables(&self) -> BTreeMap<String, String> {
        self.variables.clone()
    }

    fn home_of(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn entry(&self, path: &Path) -> Entry {
        let path = absolute(path);
        if self.files.contains_key(&path) {
            Entry::File
        } else if self.files.keys().any(|file| file.starts_with(&path)) {
            Entry::Directory
        } else {
            Entry::Missing
        }
    }

    fn has_contents(&self, path: &Path) -> bool {
        self.exists(path)
    }

    fn read_text(&self, path: &Path) -> io::Result<String> {
        self.files.get(&absolute(path)).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn read_bytes(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        Ok(self.read_text(path)?.bytes().take(bytes_max).collect())
    }
}
