//! Lists and reads a volume's directories. A task may change them meanwhile, and the node may be root: so no path is
//! opened through a link.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use cairn_model::limits::TREE_BYTES_MAX;
use cairn_model::proto::v1::tree_entry::{Attribute, Extent, Kind};
use cairn_model::proto::v1::{Tree, TreeEntry};
use cairn_model::wire::Wire as _;
use rustix::fs::{AtFlags, Dir, FileType, OFlags, SeekFrom, fgetxattr, flistxattr, readlinkat, seek, statat};
use rustix::io::Errno;

use super::{Layout, at, invalid, path_of, too_large};
use crate::storage::platform;

/// The most that Linux allows for an attribute's value, and for the list of a file's attributes.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

pub(super) fn open(root: &File, path: &[u8]) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let path = if path.is_empty() { b"." } else { path };
    match platform::open_beneath(root, path, flags) {
        Err(Errno::NOSYS) => Err(invalid("reading a service's volume needs Linux 5.6 or later".into())),
        opened => Ok(opened.map_err(at(path))?.into()),
    }
}

/// Lists all that is below `root`, in the same order each time.
///
/// # Errors
/// `InvalidData` if another try would fail, too.
pub(crate) fn list(root: &Path, on_file: &mut dyn FnMut()) -> io::Result<Layout> {
    Layout::new(walk(root, on_file)?)
}

pub(super) fn walk(root: &Path, on_file: &mut dyn FnMut()) -> io::Result<Tree> {
    let mut lister = Lister { root: File::open(root)?, linked: BTreeMap::new(), buffer: vec![0; ATTRIBUTE_BYTES_MAX] };
    let (mut tree, mut bytes, mut directories) = (Tree::default(), 0, vec![Bytes::new()]);
    let lasting = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidFilename => invalid(error.to_string()),
        // That would say that the volume is missing.
        io::ErrorKind::NotFound => io::Error::other(error),
        _ => error,
    };
    while let Some(path) = directories.pop() {
        let dir = open(&lister.root, &path).map_err(lasting)?;
        let names = Dir::read_from(&dir)?.map(|entry| entry.map(|entry| entry.file_name().to_bytes().to_vec()));
        let mut names: Vec<Vec<u8>> = names.collect::<Result<_, _>>().map_err(at(&path))?;
        names.sort_unstable();
        for name in names.iter().filter(|name| !matches!(&***name, b"." | b"..")) {
            let path = if path.is_empty() { name.clone() } else { [&*path, name].join(&b'/') };
            let Some(entry) = lister.describe(&dir, name, path.into()).map_err(lasting)? else { continue };
            directories.extend((entry.kind() == Kind::Directory).then(|| entry.path.clone()));
            bytes += entry.encoded_len() as u64;
            if bytes > TREE_BYTES_MAX {
                return Err(too_large());
            }
            on_file();
            tree.entries.push(entry);
        }
    }
    Ok(tree)
}

struct Lister {
    root: File,
    /// The first path of each file that has several, by its device and inode.
    linked: BTreeMap<(u64, u64), Bytes>,
    buffer: Vec<u8>,
}

impl Lister {
    /// `None` for a socket.
    #[allow(clippy::unnecessary_cast)] // the fields differ between targets
    fn describe(&mut self, dir: &File, name: &[u8], path: Bytes) -> io::Result<Option<TreeEntry>> {
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(at(&path))?;
        let mut entry = TreeEntry {
            path: path.clone(),
            mode: stat.st_mode as u32 & 0o7777,
            user: stat.st_uid,
            group: stat.st_gid,
            modified_s: stat.st_mtime as i64,
            modified_ns: stat.st_mtime_nsec as u32,
            ..TreeEntry::default()
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Socket => return Ok(None),
            FileType::Fifo => entry.set_kind(Kind::Fifo),
            FileType::Symlink => {
                entry.set_kind(Kind::Symlink);
                entry.target = readlinkat(dir, name, Vec::new()).map_err(at(&path))?.into_bytes().into();
            }
            FileType::Directory => {
                entry.set_kind(Kind::Directory);
                entry.attributes = self.attributes(&open(&self.root, &path)?).map_err(at(&path))?;
            }
            FileType::RegularFile => {
                if stat.st_nlink > 1 {
                    match self.linked.entry((stat.st_dev as u64, stat.st_ino as u64)) {
                        Entry::Occupied(first) => {
                            return Ok(Some(TreeEntry {
                                kind: Kind::HardLink.into(),
                                target: first.get().clone(),
                                ..entry
                            }));
                        }
                        Entry::Vacant(first) => drop(first.insert(path.clone())),
                    }
                }
                let file = open(&self.root, &path)?;
                entry.bytes = stat.st_size as u64;
                entry.extents = extents(&file, entry.bytes).map_err(at(&path))?;
                entry.attributes = self.attributes(&file).map_err(at(&path))?;
            }
            FileType::CharacterDevice | FileType::BlockDevice | FileType::Unknown => {
                return Err(invalid(format!(
                    "{} is a device, which cannot be copied; remove it",
                    path_of(&path).display()
                )));
            }
        }
        Ok(Some(entry))
    }

    fn attributes(&mut self, file: &File) -> Result<Vec<Attribute>, Errno> {
        // A worker could not set attributes such as `com.apple.quarantine`.
        if cfg!(target_os = "macos") {
            return Ok(Vec::new());
        }
        let names = match flistxattr(file, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => Vec::new(),
            listed => self.buffer[..listed?].to_vec(),
        };
        let mut attributes = Vec::new();
        // A label of SELinux belongs to the policy of its machine.
        for name in names.split(|byte| *byte == 0).filter(|name| !matches!(*name, b"" | b"security.selinux")) {
            let bytes = fgetxattr(file, name, &mut self.buffer[..])?;
            attributes.push(Attribute { name: name.to_vec().into(), value: self.buffer[..bytes].to_vec().into() });
        }
        attributes.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(attributes)
    }
}

pub(super) fn extents(file: &File, bytes: u64) -> Result<Vec<Extent>, Errno> {
    let (mut extents, mut end) = (Vec::new(), 0);
    while end < bytes {
        let offset = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            found => found?.min(bytes),
        };
        end = seek(file, SeekFrom::Hole(offset))?.min(bytes);
        extents.extend((end > offset).then(|| Extent { offset, bytes: end - offset }));
    }
    Ok(extents)
}

/// Reads up to `bytes` bytes of the stream; none at its end.
pub(crate) fn read(root: &Path, layout: &Layout, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let (root, mut data) = (File::open(root)?, vec![0; layout.available(offset, bytes)]);
    for part in layout.parts(offset, data.len()) {
        let path = &part.entry.path;
        let read = open(&root, path)
            .and_then(|file| file.read_exact_at(&mut data[part.within], part.offset).map_err(at(path)));
        read.map_err(io::Error::other)?;
    }
    Ok(data.into())
}
