//! Files that virtual machines are made from, each known by the SHA-256 of what is in it, and the disks that were made.

use std::io;

use bytes::Bytes;

use crate::proto::v1::{File, Guest};

/// The files of one machine. Calls may take as long as the disk does: only an owner makes them.
pub trait Blobs: Send + Sync + 'static {
    /// Whether a file is here, as a whole.
    ///
    /// # Errors
    /// What the system says.
    fn has(&self, hash: &str) -> io::Result<bool>;

    /// The first file that a guest needs and that is not here. Once its disk is made, and the rest lies beside that, it needs none.
    ///
    /// # Errors
    /// What the system says.
    fn lacks(&self, guest: &Guest, volume: &str) -> io::Result<Option<File>>;

    /// Begins a file of so many bytes that is on its way. It is called by this number until it is here.
    ///
    /// # Errors
    /// There is no room for it; else what the system says.
    fn begin(&self, bytes: u64) -> io::Result<u64>;

    /// Adds to it.
    ///
    /// # Errors
    /// What the system says.
    fn write(&self, part: u64, offset: u64, data: &[u8]) -> io::Result<()>;

    /// A file is here as a whole, and has this hash; `None`: it is given up.
    ///
    /// # Errors
    /// What the system says.
    fn keep(&self, part: u64, hash: Option<&str>) -> io::Result<()>;

    /// A piece of a file; empty at its end.
    ///
    /// # Errors
    /// Not found: it is not here. Else what the system says.
    fn read(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes>;
}
