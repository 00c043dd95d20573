//! The disk of a client.

use std::io;

use super::{Backend, Disk};

/// The disk of a client, which has no data directory: every operation fails.
pub struct NoDisk;

impl NoDisk {
    fn refuse<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "a client has no data directory"))
    }
}

impl Disk for NoDisk {
    fn open(&self, _: &str) -> io::Result<Backend> {
        Self::refuse()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Self::refuse()
    }

    fn size(&self, _: &str) -> io::Result<u64> {
        Self::refuse()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        Self::refuse()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Self::refuse()
    }

    fn sync_dir(&self) -> io::Result<()> {
        Self::refuse()
    }

    fn reserve(&self, _: &str, _: u64) -> io::Result<()> {
        Self::refuse()
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Self::refuse()
    }

    fn describe(&self) -> String {
        "no data directory".into()
    }
}
