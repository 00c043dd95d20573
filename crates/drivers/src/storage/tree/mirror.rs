//! Copies a volume's directories in two passes, so that its writers are frozen only for the second.
//!
//! The first pass copies the files that have not changed lately, and remembers their times. The second lists the frozen
//! directories, and copies every file whose times differ. Until the writers are thawed, copies are named by their
//! source's inode, so a rename costs nothing.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use cairn_model::proto::v1::tree_entry::Kind;
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use rustix::fs::{AtFlags, Dir, FileType, statat};

use super::{Layout, at, path_of, source, target};
use crate::storage::space::make_room;
use crate::storage::volumes::optional;

/// Times are coarse, so a file that changed this recently may change again and keep its times.
const SETTLED_MS: i64 = 2_000;
/// The deadline and the free space are checked after so many bytes.
const STEP_BYTES: u64 = 8 << 20;

/// A device and an inode.
type FileId = (u64, u64);

/// What changes with a file's contents. A program cannot set the change time.
#[derive(PartialEq)]
struct Stamp {
    changed: (i64, i64),
    bytes: u64,
}

impl Stamp {
    fn of(found: &Metadata) -> Self {
        Self { changed: (found.ctime(), found.ctime_nsec()), bytes: found.len() }
    }
}

pub(crate) struct Mirror {
    path: PathBuf,
    root: File,
    store: PathBuf,
    /// The files whose copies are right as long as their stamps stay.
    settled: BTreeMap<FileId, Stamp>,
    /// The result of the second pass: the listing, and the source of each regular file in it.
    complete: Option<(Layout, Vec<FileId>)>,
}

impl Mirror {
    /// Copies from `root` into `store`, which is created.
    pub(crate) fn new(root: &Path, store: &Path) -> io::Result<Self> {
        fs::create_dir_all(store)?;
        Ok(Self {
            path: root.into(),
            root: File::open(root)?,
            store: store.into(),
            settled: BTreeMap::new(),
            complete: None,
        })
    }

    /// The first pass. Files come and go meanwhile, and what cannot be read is left to the second.
    pub(crate) fn precopy(&mut self) -> io::Result<()> {
        self.precopy_settled_by(|| cairn_sys::wall_ms().cast_signed() - SETTLED_MS)
    }

    pub(super) fn precopy_settled_by(&mut self, settled_by_ms: fn() -> i64) -> io::Result<()> {
        // There, a write through a mapping never changes the times.
        if fstatfs(&self.root)?.filesystem_type() == TMPFS_MAGIC {
            return Ok(());
        }
        let mut directories = vec![b".".to_vec()];
        while let Some(parent) = directories.pop() {
            let Ok(dir) = source::open(&self.root, &parent) else { continue };
            for entry in Dir::read_from(&dir).into_iter().flatten().map_while(Result::ok) {
                let name = entry.file_name().to_bytes();
                let path = [&parent, name].join(&b'/');
                match statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
                    Ok(FileType::Directory) if !matches!(name, b"." | b"..") => directories.push(path),
                    Ok(FileType::RegularFile) => match self.precopy_file(&path, settled_by_ms()) {
                        Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
                        Ok(()) | Err(_) => {}
                    },
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(())
    }

    fn precopy_file(&mut self, path: &[u8], settled_by_ms: i64) -> io::Result<()> {
        let file = source::open(&self.root, path)?;
        let found = file.metadata()?;
        if !found.is_file() || self.is_current(&found) {
            return Ok(());
        }
        // A write through a mapping changes the times only if its page is clean. A reflink waits for dirty pages, too.
        file.sync_data()?;
        if found.ctime() * 1_000 + found.ctime_nsec() / 1_000_000 <= settled_by_ms {
            self.copy(&file, &found, None)?;
            self.settled.insert((found.dev(), found.ino()), Stamp::of(&found));
        }
        Ok(())
    }

    /// The second pass. Nothing may change the directories meanwhile.
    pub(crate) fn complete(&mut self, deadline: Instant) -> io::Result<()> {
        let layout = source::list(&self.path, &mut || {})?;
        let mut sources = Vec::new();
        for entry in layout.tree.entries.iter().filter(|entry| entry.kind() == Kind::File) {
            let file = source::open(&self.root, &entry.path)?;
            let found = file.metadata()?;
            if !self.is_current(&found) {
                self.copy(&file, &found, Some(deadline)).map_err(at(&entry.path))?;
            }
            sources.push((found.dev(), found.ino()));
        }
        self.complete = Some((layout, sources));
        Ok(())
    }

    /// Builds the directories of the second pass at `to`, with their owners, modes and times.
    pub(crate) fn assemble(mut self, to: &Path) -> io::Result<Layout> {
        let (layout, sources) = self.complete.take().expect("the second pass has succeeded");
        target::prepare(to, &layout, &mut || {})?;
        for (entry, id) in layout.tree.entries.iter().filter(|entry| entry.kind() == Kind::File).zip(sources) {
            fs::rename(self.copy_of(id), to.join(path_of(&entry.path))).map_err(at(&entry.path))?;
        }
        target::finish(to, &layout, &mut || {})?;
        fs::remove_dir_all(&self.store)?;
        Ok(layout)
    }

    fn is_current(&self, found: &Metadata) -> bool {
        self.settled.get(&(found.dev(), found.ino())) == Some(&Stamp::of(found))
    }

    fn copy_of(&self, (device, inode): FileId) -> PathBuf {
        self.store.join(format!("{device}-{inode}"))
    }

    fn copy(&mut self, file: &File, found: &Metadata, deadline: Option<Instant>) -> io::Result<()> {
        let id = (found.dev(), found.ino());
        self.settled.remove(&id);
        copy_file(file, &self.copy_of(id), deadline)
    }
}

/// Copies a file with its holes, or shares its blocks where the file system can. It fails before it fills the disk.
pub(crate) fn copy_file(mut from: &File, path: &Path, deadline: Option<Instant>) -> io::Result<()> {
    // ext4 would write a truncated file out when it is closed.
    optional(fs::remove_file(path))?;
    let mut to = File::create_new(path)?;
    if rustix::fs::ioctl_ficlone(&to, from).is_ok() {
        return make_room(path, 0);
    }
    let bytes = from.metadata()?.len();
    for extent in source::extents(from, bytes)? {
        let end = extent.offset + extent.bytes;
        for offset in (extent.offset..end).step_by(STEP_BYTES as usize) {
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            make_room(path, end - offset)?;
            from.seek(SeekFrom::Start(offset))?;
            to.seek(SeekFrom::Start(offset))?;
            io::copy(&mut from.take(STEP_BYTES.min(end - offset)), &mut to)?;
        }
    }
    to.set_len(bytes)
}
