//! Writes the entries of archives below a directory.
//!
//! Links are resolved as if that directory were the root, so no entry reaches anything outside it. No other process may
//! write there meanwhile.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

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

    /// Adds an entry in place of any earlier one, and returns where it is. Special files are left out.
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
            Kind::File => self.write(&path, entry.data, entry.modified)?,
            Kind::Symlink(target) => symlink(target, &path)?,
            Kind::Hardlink(target) => return fs::hard_link(self.locate(&super::clean(target)?)?, &path).map(|()| path),
            Kind::Special => return Ok(path),
        }
        // A change of owner clears the set-user-id bit, so it comes first.
        owner.map_or(Ok(()), |(user, group)| lchown(&path, Some(user), Some(group)))?;
        if !matches!(entry.kind, Kind::Symlink(_)) {
            fs::set_permissions(&path, Permissions::from_mode(entry.mode & 0o7777))?;
        }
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

    fn write(&mut self, path: &Path, data: &mut dyn Read, modified: Option<u64>) -> io::Result<()> {
        let mut file = File::create_new(path)?;
        while let bytes @ 1.. = io::copy(&mut data.take(STRIDE_BYTES), &mut file)? {
            self.count(bytes)?;
        }
        let time = modified.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
        time.map_or(Ok(()), |time| file.set_modified(time))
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
