//! A node's data directory: files that hold the log and the state.

use std::io;

use super::Backend;

/// A flat directory of files, owned by one node. Names are plain file names.
///
/// A file's contents are durable after its `sync_data`, and its directory entry after [`Disk::sync_dir`]. Calls block,
/// so make them only on a [`crate::io::Spawn::blocking`] thread or during start-up.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file, created empty if it does not exist.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn open(&self, name: &str) -> io::Result<Backend>;

    /// The names of all files, sorted.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn list(&self) -> io::Result<Vec<String>>;

    /// The length of a file, in bytes.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn size(&self, name: &str) -> io::Result<u64>;

    /// Removes a file.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Renames a file, replacing any file called `to`. Until [`Disk::sync_dir`], a power failure may leave either file
    /// under that name. Open handles stay valid.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Makes creations, removals and renames durable.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn sync_dir(&self) -> io::Result<()>;

    /// Durably creates a file with `bytes` bytes of preallocated space.
    ///
    /// # Errors
    /// An I/O error that names the path. The file is then removed.
    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()>;

    /// The free space, in bytes.
    ///
    /// # Errors
    /// An I/O error that names the path.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Names the directory for messages.
    fn describe(&self) -> String;

    /// Overwrites a note that survives the end of this process, though perhaps not a power cut. A member names the
    /// entry that it applies in it, so this must be fast. A failure is ignored.
    fn set_note(&self, _note: [u8; 16]) {}

    /// The last note, or zeros if there is none.
    fn note(&self) -> [u8; 16] {
        [0; 16]
    }

    /// Fills `out` from a file, bypassing the operating system's cache if there is one, which would hide a bad disk.
    ///
    /// # Errors
    /// `NotFound`, `UnexpectedEof`, or another I/O error.
    #[cfg(feature = "node")]
    fn read_uncached(&self, name: &str, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // This also keeps `open` from creating a file that was removed.
        if self.size(name)? < offset + out.len() as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        redb::StorageBackend::read(&self.open(name)?, offset, out)
    }

    /// The memory in which a database on this disk may cache pages, in bytes. Tests lower it, so that reads reach the disk.
    #[doc(hidden)]
    fn cache_bytes(&self) -> usize {
        crate::limits::STATE_CACHE_BYTES
    }

    /// Runs `read`, which reads from this disk, and `work`, which does not depend on it. They may run at the same time.
    fn read_during(&self, read: &mut (dyn FnMut() + Send), work: &mut dyn FnMut()) {
        work();
        read();
    }
}
