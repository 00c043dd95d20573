//! A node's blobs:
//!
//! ```text
//!   files/<sha-256>        a blob; its modification time is its last use
//!   files/<number>.part    a blob that is being received
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use bytes::Bytes;
use cairn_model::io::{Blobs, NeededBlobs};
use cairn_model::proto::v1::{self, Guest};
use cairn_model::rules::vm;
use cairn_model::rules::volume;

use super::prepared::PreparedDir;
use super::raw::RAW_DISK;
use super::volumes::DISK;

/// The free space that must remain after a blob or a volume is received, in bytes.
const SPARE: u64 = 1 << 30;

/// The directory of the blobs in a data directory.
pub(super) const FILES: &str = "files";

/// The directories of blobs and volumes.
pub(crate) struct BlobDir {
    pub(crate) files: PathBuf,
    pub(crate) volumes: PathBuf,
    /// What is made of the blobs. Both are one cache.
    pub(crate) prepared: Arc<PreparedDir>,
    parts: AtomicU64,
}

/// Checks that a hash or a volume's name is safe as a file name. The rule is the state's, so no volume is overlooked.
pub(super) fn plain(name: &str) -> io::Result<&str> {
    let invalid = |_| io::Error::new(io::ErrorKind::InvalidInput, format!("invalid name {name:?}"));
    volume::check_name(name).map(|()| name).map_err(invalid)
}

/// The free bytes of a file system, and those below which it is short.
#[allow(clippy::unnecessary_cast)] // the fields are narrower on other targets
pub(crate) fn space(dir: &Path) -> io::Result<(u64, u64)> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let [free, all] =
        [disk.blocks_available(), disk.blocks()].map(|blocks| blocks as u64 * disk.fragment_size() as u64);
    Ok((free, SPARE.min(all / 2)))
}

/// How much the file system of `dir` lacks to take `bytes` more.
pub(super) fn lacking_bytes(dir: &Path, bytes: u64) -> io::Result<u64> {
    Ok(bytes.saturating_add(SPARE).saturating_sub(space(dir)?.0))
}

/// How many more bytes the file system of `dir` can take, once `evictable` bytes are freed.
pub(super) fn room(dir: &Path, evictable: u64) -> io::Result<u64> {
    Ok(space(dir)?.0.saturating_add(evictable).saturating_sub(SPARE))
}

/// Checks that the file system of `dir` has room for `bytes` more.
pub(crate) fn check_space(dir: &Path, bytes: u64) -> io::Result<()> {
    let free = space(dir)?.0;
    if bytes.saturating_add(SPARE) > free {
        let text = format!(
            "it needs {} MiB, and {} MiB are free; {} MiB must stay free",
            bytes.div_ceil(1 << 20),
            free >> 20,
            SPARE >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    Ok(())
}

/// Checks a blob against its name, and deletes it if it is damaged.
pub(crate) fn verify(blob: &Path) -> io::Result<()> {
    if blob.ends_with(super::user_files::digest(blob)?.0) {
        return Ok(());
    }
    fs::remove_file(blob)?;
    Err(io::Error::other("this worker's copy was damaged, and is fetched again for the next attempt"))
}

impl BlobDir {
    /// Opens them under `dir`. The directories are created on first use.
    pub(crate) fn new(dir: &Path) -> Self {
        let (files, volumes) = (dir.join(FILES), dir.join("volumes"));
        // Transfers that the last stop of the node interrupted.
        let unfinished = |path: &PathBuf| path.extension().is_some_and(|end| end == "part");
        let entries = fs::read_dir(&files).into_iter().flatten().flatten().map(|entry| entry.path());
        entries.filter(unfinished).for_each(|path| drop(fs::remove_file(path)));
        Self { prepared: Arc::new(PreparedDir::new(dir, files.clone())), files, volumes, parts: AtomicU64::new(0) }
    }

    fn part(&self, part: u64) -> PathBuf {
        self.files.join(format!("{part}.part"))
    }

    /// Where a blob is, or would be.
    pub(crate) fn path(&self, file: &v1::File) -> io::Result<PathBuf> {
        Ok(self.files.join(plain(&file.hash)?))
    }
}

impl Blobs for BlobDir {
    fn has(&self, hash: &str) -> io::Result<bool> {
        let path = self.files.join(plain(hash)?);
        match File::options().write(true).open(&path) {
            Ok(file) => file.set_modified(SystemTime::now()).map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn discard(&self, hash: &str) {
        let _ = plain(hash).and_then(|name| fs::remove_file(self.files.join(name)));
    }

    fn protect(&self, needed: NeededBlobs) {
        self.prepared.protect(needed);
    }

    fn size(&self, hash: &str) -> Option<u64> {
        Some(fs::metadata(self.files.join(plain(hash).ok()?)).ok()?.len())
    }

    fn lacks(&self, guest: &Guest, volume: &str) -> io::Result<Option<v1::File>> {
        let volume = self.volumes.join(plain(volume)?);
        let has_disk = [DISK, RAW_DISK].iter().any(|disk| volume.join(disk).exists());
        let is_made = |file: &v1::File| volume.join(&file.hash).exists() || vm::origin(guest) == Some(file) && has_disk;
        for file in vm::files(guest).filter(|file| !is_made(file)) {
            if !self.has(&file.hash)? {
                return Ok(Some(file.clone()));
            }
        }
        Ok(None)
    }

    fn begin(&self, bytes: u64) -> io::Result<u64> {
        fs::create_dir_all(&self.files)?;
        self.prepared.evict(bytes)?;
        check_space(&self.files, bytes)?;
        fs::set_permissions(&self.files, fs::Permissions::from_mode(0o700))?;
        let part = self.parts.fetch_add(1, Ordering::Relaxed);
        File::create(self.part(part)).map(|_| part)
    }

    fn write(&self, part: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        // Parallel transfers have each passed the check of their whole size.
        check_space(&self.files, data.len() as u64)?;
        File::options().write(true).open(self.part(part))?.write_all_at(data, offset)
    }

    fn keep(&self, part: u64, hash: Option<&str>) -> io::Result<()> {
        match hash {
            Some(hash) => {
                File::open(self.part(part))?.sync_all()?;
                fs::rename(self.part(part), self.files.join(plain(hash)?))?;
                File::open(&self.files)?.sync_all()
            }
            None => fs::remove_file(self.part(part)),
        }
    }

    fn read(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut data = vec![0; bytes];
        let file = File::open(self.files.join(plain(hash)?))?;
        let mut len = 0;
        while len < bytes {
            match file.read_at(&mut data[len..], offset + len as u64)? {
                0 => break,
                read => len += read,
            }
        }
        data.truncate(len);
        Ok(data.into())
    }

    fn read_uncached(&self, hash: &str, offset: u64, bytes: usize) -> io::Result<Bytes> {
        cairn_sys::disk::uncached::read(&self.files.join(plain(hash)?), offset, bytes).map(Bytes::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_exists_only_once_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let files = BlobDir::new(dir.path());
        let hash = "ab".repeat(32);
        let (part, other) = (files.begin(5).unwrap(), files.begin(5).unwrap());
        assert!(files.begin(u64::MAX).is_err());
        files.write(part, 3, b"lo").unwrap();
        files.write(part, 0, b"hel").unwrap();
        assert!(!files.has(&hash).unwrap());
        files.keep(part, Some(&hash)).unwrap();
        files.keep(other, None).unwrap();
        assert!(files.has(&hash).unwrap());
        assert_eq!(
            (&files.read(&hash, 1, 3).unwrap()[..], &files.read(&hash, 5, 3).unwrap()[..]),
            (&b"ell"[..], &b""[..])
        );
        assert_eq!(fs::read_dir(&files.files).unwrap().count(), 1);
        assert!(files.read("../x", 0, 1).is_err());
    }

    #[test]
    fn a_needed_blob_is_kept_however_old_its_file_is() {
        let dir = tempfile::tempdir().unwrap();
        let files = BlobDir::new(dir.path());
        fs::create_dir(&files.files).unwrap();
        for name in ["needed", "other"] {
            let file = File::create(files.files.join(name)).unwrap();
            file.set_len(cairn_model::limits::FILES_BYTES_KEPT + 1).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        let left_with = |needed: NeededBlobs| {
            files.protect(needed);
            files.begin(1).unwrap();
            ["needed", "other"].map(|name| files.size(name).is_some())
        };
        assert_eq!(left_with(Box::new(|| None)), [true, true]);
        assert_eq!(left_with(Box::new(|| Some(["needed".into()].into()))), [true, false]);
    }
}
