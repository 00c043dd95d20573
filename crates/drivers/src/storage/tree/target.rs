//! Creates a volume's directories. Every step may be repeated after a crash. Links come last, and the tree was checked,
//! so no step follows one.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use cairn_model::proto::v1::TreeEntry;
use cairn_model::proto::v1::tree_entry::Kind;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lsetxattr, utimensat};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::{Layout, at, invalid, path_of};

fn unless_there(made: io::Result<()>) -> io::Result<()> {
    made.or_else(|error| if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

fn open(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Creates the directories, for the node's user alone.
pub(crate) fn prepare(root: &Path, layout: &Layout, on_file: &mut dyn FnMut()) -> io::Result<()> {
    unless_there(DirBuilder::new().mode(0o755).create(root))?;
    for entry in layout.tree.entries.iter().filter(|entry| entry.kind() == Kind::Directory) {
        unless_there(DirBuilder::new().mode(0o700).create(root.join(path_of(&entry.path)))).map_err(at(&entry.path))?;
        on_file();
    }
    Ok(())
}

/// Writes a part of the stream to its files.
pub(crate) fn write(root: &Path, layout: &Layout, offset: u64, data: &[u8]) -> io::Result<()> {
    if layout.available(offset, data.len()) < data.len() {
        return Err(invalid(format!("byte {offset} is beyond the end of its files")));
    }
    for part in layout.parts(offset, data.len()) {
        let file = open(&root.join(path_of(&part.entry.path)));
        file.and_then(|file| file.write_all_at(&data[part.within], part.offset)).map_err(at(&part.entry.path))?;
    }
    Ok(())
}

/// Creates what has no data, and gives everything its size, owner, mode, attributes and time.
pub(crate) fn finish(root: &Path, layout: &Layout, on_file: &mut dyn FnMut()) -> io::Result<()> {
    for entry in &layout.tree.entries {
        let path = root.join(path_of(&entry.path));
        unless_there(match entry.kind() {
            Kind::Directory => Ok(()),
            // It may be read-only already.
            Kind::File if fs::metadata(&path).is_ok_and(|found| found.len() == entry.bytes) => Ok(()),
            Kind::File => open(&path).and_then(|file| file.set_len(entry.bytes)),
            Kind::Symlink => symlink(path_of(&entry.target), &path),
            Kind::HardLink => fs::hard_link(root.join(path_of(&entry.target)), &path),
            Kind::Fifo => nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRUSR).map_err(Into::into),
        })
        .map_err(at(&entry.path))?;
        on_file();
    }
    // A directory comes after what it contains, which its mode might put out of reach.
    for entry in layout.tree.entries.iter().rev().filter(|entry| entry.kind() != Kind::HardLink) {
        describe(&root.join(path_of(&entry.path)), entry).map_err(at(&entry.path))?;
        on_file();
    }
    Ok(())
}

fn describe(path: &Path, entry: &TreeEntry) -> io::Result<()> {
    // Any other node runs all tasks as its own user.
    let is_root = geteuid().is_root();
    if is_root {
        lchown(path, Some(entry.user), Some(entry.group))?;
    }
    for attribute in &entry.attributes {
        match lsetxattr(path, &*attribute.name, &attribute.value, XattrFlags::empty()) {
            Err(Errno::PERM | Errno::ACCESS) if !is_root => {}
            Err(Errno::NOTSUP) => {
                return Err(invalid(format!(
                    "this file system cannot keep its attribute {}",
                    attribute.name.escape_ascii()
                )));
            }
            set => set?,
        }
    }
    if entry.kind() != Kind::Symlink {
        fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o7777))?;
    }
    let time = Timespec { tv_sec: entry.modified_s, tv_nsec: entry.modified_ns.min(999_999_999).into() };
    Ok(utimensat(CWD, path, &Timestamps { last_access: time, last_modification: time }, AtFlags::SYMLINK_NOFOLLOW)?)
}
