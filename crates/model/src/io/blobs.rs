//! Storage for blobs: files addressed by SHA-256, such as artifacts and VM images.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;

use crate::proto::v1::{File, Guest};

/// Lists the hashes of the blobs that a server must keep. `None` means that it cannot tell at present, and keeps all.
pub type NeededBlobs = Box<dyn Fn() -> Option<BTreeSet<String>> + Send + Sync>;

/// One node's blob storage. Calls block on the disk, so only a dedicated thread makes them.
pub trait Blobs: Send + Sync + 'static {
    /// Whether the complete blob is stored.
    ///
    /// # Errors
    /// An I/O error.
    fn has(&self, hash: &str) -> io::Result<bool>;

    /// The length of a stored blob in bytes, if it is known.
    fn size(&self, _hash: &str) -> Option<u64> {
        None
    }

    /// Deletes a blob that was found damaged, so that it is fetched or uploaded again.
    fn discard(&self, _hash: &str) {}

    /// Keeps the blobs that `needed` names from eviction. A worker-only node does not call this: all its blobs are a cache.
    #[doc(hidden)]
    fn protect(&self, _needed: NeededBlobs) {}

    /// Returns the first blob that the VM needs and that is missing. A VM needs none once its disk and boot files exist
    /// in `volume`.
    ///
    /// # Errors
    /// An I/O error.
    fn lacks(&self, guest: &Guest, volume: &str) -> io::Result<Option<File>>;

    /// Starts receiving a blob of `bytes` bytes. Returns the number that identifies the partial blob.
    ///
    /// # Errors
    /// There is not enough free space, or an I/O error.
    fn begin(&self, bytes: u64) -> io::Result<u64>;

    /// Writes `data` to a partial blob at the byte `offset`.
    ///
    /// # Errors
    /// An I/O error.
    fn write(&self, part: u64, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Commits a partial blob under `hash`, which the caller has verified, or discards it if `hash` is `None`.
    ///
    /// # Errors
    /// An I/O error.
    fn keep(&self, part: u64, hash: Option<&str>) -> io::Result<()>;

    /// Reads up to `bytes` bytes at `offset`. The result is empty at the end of the blob.
    ///
    /// # Errors
    /// `NotFound` if the blob is not stored, or another I/O error.
    fn read(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes>;

    /// Like [`Self::read`], but bypasses the operating system's cache, which would hide a bad disk.
    ///
    /// # Errors
    /// See [`Self::read`].
    fn read_uncached(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes> {
        self.read(hash, offset, bytes)
    }
}
