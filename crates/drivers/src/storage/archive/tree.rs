//! Writes the entries of archives below a directory.
//!
//! Links are resolved as if that directory were the root, so no entry reaches anything outside it. No other process may
//! write there meanwhile.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lsetxattr, utimensat};

use super::{Entry, Kind, invalid};
use crate::storage::blobs::check_space;
use crate::storage::removal::remove_all;

/// Linux's limit on the links in one path.
const LINKS_MAX: u32 = 40;
/// Free space is checked once for so many bytes.
const STRIDE_BYTES: u64 = 16 << 20;
/// What an entry takes on disk at least.
const BLOCK_BYTES: u64 = 4_096;

/// Where a path inside `root` leads. The result contains no link, and need not exist.
pub(crate) fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let (mut found, mut rest, mut links) = (root.to_owned(), path.to_owned(), 0);
    loop {
        let mut parts = rest.components();
        let Some(part) = parts.next() else { return Ok(found) };
        let mut after = parts.as_path().to_owned();
        match part {
            Component::RootDir => root.clone_into(&mut found),
            Component::ParentDir if found != root => drop(found.pop()),
            Component::Normal(name) => match fs::read_link(found.join(name)) {
                Ok(_) if links == LINKS_MAX => return Err(invalid(format!("more than {LINKS_MAX} links in a row"))),
                Ok(target) => (links, after) = (links + 1, target.join(after)),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) => {
                    found.push(name);
                }
                Err(error) => return Err(error),
            },
            Component::ParentDir | Component::CurDir | Component::Prefix(_) => {}
        }
        rest = after;
    }
}

/// Removes whatever is at a path, without following a link there.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => remove_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Sets the time of whatever is at a path, without following a link there.
pub(crate) fn set_modified(path: &Path, seconds: u64) -> io::Result<()> {
    let time = Timespec { tv_sec: seconds.min(u32::MAX.into()).cast_signed(), tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// An attribute that this file system, file or user cannot have is left out.
fn set_attribute(path: &Path, name: &[u8], value: &[u8]) -> io::Result<()> {
    use rustix::io::Errno;
    match lsetxattr(path, name, value, XattrFlags::empty()) {
        Ok(()) | Err(Errno::NOTSUP | Errno::PERM | Errno::ACCESS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// How a copy of a directory gets its regular files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    Copied,
    /// By hard links, so neither directory's files may be changed in place.
    Shared,
}

/// Copies a directory that nothing changes meanwhile, with owners, modes, times and extended attributes.
pub(crate) fn copy(from: &Path, to: &Path, files: Files) -> io::Result<()> {
    let (mut rest, mut made) = (vec![(from.to_owned(), to.to_owned())], Vec::new());
    while let Some((from, to)) = rest.pop() {
        let found = fs::symlink_metadata(&from)?;
        if found.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                rest.push(entry.map(|entry| (entry.path(), to.join(entry.file_name())))?);
            }
        } else if files == Files::Shared {
            fs::hard_link(from, to)?;
            continue;
        } else if found.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else if found.file_type().is_fifo() {
            mkfifo(&to, Mode::empty())?;
        } else {
            fs::copy(&from, &to)?;
        }
        made.push((from, to, found));
    }
    // A directory comes after its entries, which have changed its time.
    let mut buffers = [vec![0; 1 << 16], vec![0; 1 << 16]];
    for (from, to, found) in made.iter().rev() {
        lchown(to, Some(found.uid()), Some(found.gid()))?;
        if !found.is_symlink() {
            fs::set_permissions(to, found.permissions())?;
        }
        let [names, value] = &mut buffers;
        let listed = llistxattr(from, &mut names[..]).unwrap_or(0);
        for name in names[..listed].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let len = lgetxattr(from, name, &mut value[..])?;
            set_attribute(to, name, &value[..len])?;
        }
        set_modified(to, found.mtime().try_into().unwrap_or(0))?;
    }
    Ok(())
}

/// A directory that is being filled.
pub(crate) struct Tree<'a> {
    root: &'a Path,
    /// Of the directories that the archive does not list; `None` for this process's user.
    owner: Option<(u32, u32)>,
    written_bytes: u64,
    checked_bytes: u64,
}

impl<'a> Tree<'a> {
    pub(crate) fn create(root: &'a Path, owner: Option<(u32, u32)>) -> io::Result<Self> {
        let mut tree = Self { root, owner, written_bytes: 0, checked_bytes: 0 };
        tree.make_directories(root)?;
        Ok(tree)
    }

    /// Where an entry goes. A link at that place is replaced, not followed.
    pub(crate) fn locate(&self, path: &Path) -> io::Result<PathBuf> {
        let parent = resolve(self.root, path.parent().unwrap_or(Path::new("")))?;
        Ok(path.file_name().map_or_else(|| parent.clone(), |name| parent.join(name)))
    }

    /// Adds an entry in place of any earlier one, and returns where it is. Devices are left out.
    pub(crate) fn add(&mut self, entry: Entry<'_>, owner: Option<(u32, u32)>) -> io::Result<PathBuf> {
        let path = self.locate(&entry.path)?;
        let is_directory = matches!(entry.kind, Kind::Directory);
        if path == self.root && !is_directory {
            return Err(invalid("it has no name".into()));
        }
        // GNU tar stores a file that it is given twice as a link to itself.
        if matches!(&entry.kind, Kind::Hardlink(target) if super::clean(target)? == entry.path) {
            return Ok(path);
        }
        if !is_directory || !fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            remove(&path)?;
            self.make_directories(path.parent().unwrap_or(self.root))?;
        }
        self.count(BLOCK_BYTES)?;
        match &entry.kind {
            Kind::Directory => self.make_directories(&path)?,
            Kind::File => self.write(&path, entry.data)?,
            Kind::Fifo => mkfifo(&path, Mode::empty())?,
            Kind::Symlink(target) => symlink(target, &path)?,
            Kind::Hardlink(target) => return fs::hard_link(self.locate(&super::clean(target)?)?, &path).map(|()| path),
            Kind::Special => return Ok(path),
        }
        // A change of owner clears the set-user-id bit, so it comes first.
        owner.map_or(Ok(()), |(user, group)| lchown(&path, Some(user), Some(group)))?;
        if !matches!(entry.kind, Kind::Symlink(_)) {
            fs::set_permissions(&path, Permissions::from_mode(entry.mode & 0o7777))?;
        }
        // It clears capabilities, too.
        entry.attributes.iter().try_for_each(|(name, value)| set_attribute(&path, name, value))?;
        entry.modified.map_or(Ok(()), |seconds| set_modified(&path, seconds))?;
        Ok(path)
    }

    fn make_directories(&mut self, path: &Path) -> io::Result<()> {
        let missing: Vec<&Path> = path.ancestors().take_while(|dir| !dir.is_dir()).collect();
        for dir in missing.into_iter().rev() {
            fs::create_dir(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o755))?;
            self.owner.map_or(Ok(()), |(user, group)| lchown(dir, Some(user), Some(group)))?;
            self.count(BLOCK_BYTES)?;
        }
        Ok(())
    }

    fn write(&mut self, path: &Path, data: &mut dyn Read) -> io::Result<()> {
        let mut file = File::create_new(path)?;
        while let bytes @ 1.. = io::copy(&mut data.take(STRIDE_BYTES), &mut file)? {
            self.count(bytes)?;
        }
        Ok(())
    }

    /// The disk is the one with the node's log, and an archive may expand a thousandfold.
    fn count(&mut self, bytes: u64) -> io::Result<()> {
        self.written_bytes += bytes;
        if self.written_bytes >= self.checked_bytes + STRIDE_BYTES {
            self.checked_bytes = self.written_bytes;
            check_space(self.root, STRIDE_BYTES)?;
        }
        Ok(())
    }
}
