//! A volume with a raw disk, whose snapshots are files beside it:
//!
//! ```text
//!   disk.raw
//!   <id>.json     describes a snapshot; it is written last and deleted first
//!   <id>.disk     its disk; a suspended VM has none, because its disk does not change
//!   <id>.memory   the guest's memory
//!   <id>.state    the state of its CPUs and devices
//! ```
//!
//! The id is a hash of the snapshot's tag, which is a user's text. The guest writes all of the disk, so its first bytes
//! are never taken for a header.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use cairn_model::proto::v1::VolumeSnapshot;
use cairn_model::transfer::hex;
use cairn_sys::wall_ms;
use nix::unistd::{Whence, lseek};
use ring::digest::{SHA256, digest};

use super::atomic::replace;
use super::space::make_room;
use super::volumes::{NEW, optional, sync_dir};

pub(crate) const RAW_DISK: &str = "disk.raw";
pub(crate) const MEMORY: &str = "memory";
pub(crate) const STATE: &str = "state";
const DESCRIPTION: &str = "json";
const SAVED_DISK: &str = "disk";
const PARTS: [&str; 4] = [DESCRIPTION, SAVED_DISK, MEMORY, STATE];
const ID_BYTES: usize = 16;
/// The unit in which a copy keeps holes: a cluster of qcow2.
const HOLE_BYTES: usize = 64 * 1024;

/// The name of one file of a snapshot.
pub(crate) fn file_name(tag: &str, part: &str) -> String {
    format!("{}.{part}", hex(&digest(&SHA256, tag.as_bytes()).as_ref()[..ID_BYTES]))
}

pub(super) fn is_snapshot_file(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 2 * ID_BYTES && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split_once('.').is_some_and(|(id, part)| is_id(id) && PARTS.contains(&part))
}

/// Copies a file, and leaves holes for its zeros. Where the file system can, both files share their blocks instead.
pub(crate) fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    static ZEROS: [u8; HOLE_BYTES] = [0; _];
    let from = File::open(from)?;
    let to = File::create(to)?;
    #[cfg(target_os = "linux")]
    if rustix::fs::ioctl_ficlone(&to, &from).is_ok() {
        return Ok(());
    }
    let len = from.metadata()?.len();
    let mut buffer = vec![0; HOLE_BYTES];
    let mut offset = 0;
    while offset < len {
        offset = match lseek(&from, offset.cast_signed(), Whence::SeekData) {
            Err(nix::Error::ENXIO) => break,
            data => data?.cast_unsigned(),
        };
        let piece = &mut buffer[..(HOLE_BYTES as u64).min(len.saturating_sub(offset)) as usize];
        from.read_exact_at(piece, offset)?;
        if *piece != ZEROS[..piece.len()] {
            to.write_all_at(piece, offset)?;
        }
        offset += piece.len() as u64;
    }
    to.set_len(len)
}

/// The directory of such a volume.
pub(crate) struct RawVolume(pub(crate) PathBuf);

impl RawVolume {
    pub(super) fn find(dir: &Path) -> Option<Self> {
        dir.join(RAW_DISK).exists().then(|| Self(dir.into()))
    }

    pub(crate) fn disk(&self) -> PathBuf {
        self.0.join(RAW_DISK)
    }

    fn path(&self, tag: &str, part: &str) -> PathBuf {
        self.0.join(file_name(tag, part))
    }

    fn snapshot_files(&self) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()?.into_iter();
        Ok(entries.filter(|it| it.file_name().to_str().is_some_and(is_snapshot_file)).map(|it| it.path()).collect())
    }

    pub(crate) fn snapshots(&self) -> io::Result<Vec<VolumeSnapshot>> {
        let files = self.snapshot_files()?.into_iter().filter(|path| path.extension() == Some(DESCRIPTION.as_ref()));
        let read = |path: PathBuf| {
            let damaged = |error| io::Error::other(format!("{} is damaged ({error}); remove it", path.display()));
            serde_json::from_slice(&fs::read(&path)?).map_err(damaged)
        };
        files.map(read).collect()
    }

    /// Gives a file to the user that the hypervisor runs as.
    fn share(&self, path: &Path) -> io::Result<()> {
        let disk = fs::metadata(self.disk())?;
        chown(path, Some(disk.uid()), Some(disk.gid()))
    }

    /// Creates the empty files to which the hypervisor saves the memory, if there is room for the whole snapshot.
    pub(crate) fn begin(&self, tag: &str, memory_bytes: u64, with_disk: bool) -> io::Result<()> {
        let disk_bytes = if with_disk { fs::metadata(self.disk())?.blocks() * 512 } else { 0 };
        make_room(&self.0, memory_bytes + disk_bytes)?;
        let create = |path: PathBuf| File::create_new(&path).and_then(|_| self.share(&path));
        [MEMORY, STATE].into_iter().try_for_each(|part| create(self.path(tag, part)))
    }

    pub(crate) fn copy_disk(&self, tag: &str) -> io::Result<()> {
        copy_sparse(&self.disk(), &self.path(tag, SAVED_DISK))
    }

    /// Keeps the disk across a [revert](Self::revert) without copying it. The guest must not run in between.
    pub(crate) fn link_disk(&self, tag: &str) -> io::Result<()> {
        fs::hard_link(self.disk(), self.path(tag, SAVED_DISK))
    }

    /// Makes a snapshot durable, and then visible.
    pub(crate) fn commit(&self, tag: &str, bytes: u64) -> io::Result<()> {
        for path in PARTS.map(|part| self.path(tag, part)).into_iter().chain([self.disk()]) {
            optional(File::open(path))?.iter().try_for_each(File::sync_all)?;
        }
        let snapshot = VolumeSnapshot { tag: tag.into(), at_ms: wall_ms(), bytes, ..VolumeSnapshot::default() };
        replace(&self.0, &file_name(tag, DESCRIPTION), &serde_json::to_vec(&snapshot)?, true)
    }

    /// Replaces the disk by that of a snapshot, atomically. Unless it `is_kept`, the snapshot changes with the disk.
    pub(crate) fn revert(&self, tag: &str, is_kept: bool) -> io::Result<()> {
        let saved = self.path(tag, SAVED_DISK);
        let new = self.disk().with_extension(NEW);
        optional(fs::remove_file(&new))?;
        let made = if is_kept { copy_sparse(&saved, &new) } else { fs::hard_link(&saved, &new) };
        let made = made.and_then(|()| self.share(&new)).and_then(|()| File::open(&new)?.sync_all());
        let replaced = made.and_then(|()| fs::rename(&new, self.disk()));
        // A rename between two links of one file leaves both.
        optional(fs::remove_file(&new))?;
        replaced.and_then(|()| sync_dir(&self.0))
    }

    pub(crate) fn delete(&self, tag: &str) -> io::Result<()> {
        PARTS.into_iter().try_for_each(|part| optional(fs::remove_file(self.path(tag, part))).map(drop))
    }

    /// Removes what interrupted commands have left.
    pub(crate) fn remove_unfinished(&self) -> io::Result<()> {
        optional(fs::remove_file(self.disk().with_extension(NEW)))?;
        for path in self.snapshot_files()? {
            if !path.with_extension(DESCRIPTION).try_exists()? {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revert_changes_no_snapshot_and_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let volume = RawVolume(dir.path().into());
        let contents = |byte: u8| [vec![0; 3 * HOLE_BYTES], vec![byte; 5], vec![0; HOLE_BYTES]].concat();
        let write = |byte| fs::write(volume.disk(), contents(byte)).unwrap();
        let reverts_to = |tag, is_kept, byte| {
            volume.revert(tag, is_kept).is_ok() && fs::read(volume.disk()).unwrap() == contents(byte)
        };
        write(1);
        volume.copy_disk("../a b").and_then(|()| volume.commit("../a b", 1)).unwrap();
        write(2);
        volume.link_disk("undo").and_then(|()| volume.commit("undo", 0)).unwrap();
        assert!(reverts_to("../a b", true, 1));
        write(3);
        assert!(reverts_to("undo", false, 2) && reverts_to("undo", false, 2) && reverts_to("../a b", true, 1));

        volume.copy_disk("interrupted").and_then(|()| volume.delete("undo")).unwrap();
        volume.remove_unfinished().unwrap();
        assert_eq!(volume.snapshots().unwrap().iter().map(|it| &*it.tag).collect::<Vec<_>>(), ["../a b"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }
}
