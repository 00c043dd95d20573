//! Storage for volumes: the data of VMs and services on one worker.

use std::io;

use bytes::Bytes;

use crate::proto::v1::{Manifest, VolumeContents, VolumeCopy, VolumeFile};

/// How far a transfer has come: the index of a file, and an offset in it.
pub type Position = (usize, u64);

/// One worker's volumes. Calls block on the disk, so only a dedicated thread makes them. An error of the kind
/// `WouldBlock` means that an attempt uses the volume.
pub trait Volumes: Send + Sync + 'static {
    /// All copies, incomplete ones included, each with a number that changes when its manifest does.
    ///
    /// # Errors
    /// An I/O error. A copy that cannot be read hides no other.
    fn copies(&self) -> io::Result<Vec<(VolumeCopy, u64)>>;

    /// The durable manifest of a complete copy; `None` if there is no such copy.
    ///
    /// # Errors
    /// An I/O error, or the manifest is damaged.
    fn manifest(&self, name: &str) -> io::Result<Option<Manifest>>;

    /// Lets `change` edit the manifest. If that returns true, stores it durably and frees the snapshots that it no
    /// longer names. Returns the manifest afterwards.
    ///
    /// # Errors
    /// `NotFound`, `WouldBlock`, or an I/O error, after which the change may or may not be stored.
    fn update(&self, name: &str, change: &mut dyn FnMut(&mut Manifest) -> bool) -> io::Result<Manifest>;

    /// The manifest and the files of a copy that is not in use.
    ///
    /// # Errors
    /// `NotFound`, `WouldBlock`, or an I/O error.
    fn contents(&self, name: &str) -> io::Result<VolumeContents>;

    /// Reads up to `bytes` bytes of a file from `offset` on, skipping a hole first. Returns their offset; `None` if only
    /// a hole is left.
    ///
    /// # Errors
    /// An I/O error.
    fn read(&self, name: &str, file: &str, offset: u64, bytes: usize) -> io::Result<Option<(u64, Bytes)>>;

    /// Starts to receive a copy, or continues at the last checkpoint of the same generation.
    ///
    /// # Errors
    /// `StorageFull`, or another I/O error.
    fn begin_receive(&self, name: &str, contents: &VolumeContents) -> io::Result<Position>;

    /// Writes to a file of the copy that is being received.
    ///
    /// # Errors
    /// An I/O error.
    fn receive(&self, name: &str, file: &VolumeFile, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Makes everything before a position durable, and records that.
    ///
    /// # Errors
    /// An I/O error.
    fn checkpoint(&self, name: &str, position: Position) -> io::Result<()>;

    /// Turns what was received into a complete copy with this manifest, durably and atomically.
    ///
    /// # Errors
    /// An I/O error.
    fn commit(&self, name: &str, manifest: &Manifest) -> io::Result<()>;

    /// The size of the largest volume that can be received, in bytes, if that is known. It does not block.
    fn room(&self) -> Option<u64> {
        None
    }

    /// Deletes the images and artifacts that nothing uses, which share the volumes' disk.
    ///
    /// # Errors
    /// An I/O error.
    #[doc(hidden)]
    fn free_caches(&self) -> io::Result<crate::proto::v1::FreeCachesReply> {
        Ok(Default::default())
    }

    /// Grows while transfers list or create files, which moves no bytes. Repeated work does not count. It does not block.
    fn files_handled(&self) -> u64 {
        0
    }

    /// Removes a copy if it still has this generation.
    ///
    /// # Errors
    /// `WouldBlock`, or an I/O error.
    fn remove(&self, copy: &VolumeCopy) -> io::Result<()>;
}
