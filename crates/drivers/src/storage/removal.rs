//! Removes directory trees that tasks have made. `std::fs::remove_dir_all` takes a stack frame and a file descriptor for
//! each level, so a deep tree would end the node.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, chmodat, fchmod, fstat, openat, unlinkat};
use rustix::io::Errno;
use rustix::path::Arg;

/// Subdirectories of one directory that are remembered at a time.
const NAMES_MAX: usize = 256;

/// A directory above the open one.
struct Level {
    identity: (rustix::fs::Dev, u64),
    /// Its subdirectories that are left. The last is being removed.
    names: Vec<CString>,
}

/// Removes a tree of any depth, including read-only directories. It follows no link, and fails if a directory is moved
/// meanwhile.
pub(crate) fn remove_all(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return std::fs::remove_file(path);
    }
    let mut dir = enter(CWD, path)?;
    let mut above = Vec::new();
    let mut names = Vec::new();
    loop {
        if names.is_empty() {
            names = remove_files(&dir)?;
        }
        if let Some(name) = names.last() {
            let below = enter(&dir, name.as_c_str())?;
            above.push(Level { identity: identity(&dir)?, names: std::mem::take(&mut names) });
            dir = below;
            continue;
        }
        let Some(level) = above.pop() else { return std::fs::remove_dir(path) };
        dir = open(&dir, "..")?;
        if identity(&dir)? != level.identity {
            return Err(io::Error::other("a directory was moved while it was being removed"));
        }
        names = level.names;
        unlinkat(&dir, names.pop().unwrap_or_default(), AtFlags::REMOVEDIR)?;
    }
}

fn open(parent: impl AsFd, name: impl Arg) -> Result<OwnedFd, Errno> {
    openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// Opens a directory, and makes it writable.
fn enter(parent: impl AsFd, name: impl Arg + Copy) -> Result<OwnedFd, Errno> {
    let dir = match open(&parent, name) {
        // This follows a link, which root must not do.
        Err(Errno::ACCESS) if !rustix::process::geteuid().is_root() => {
            chmodat(&parent, name, Mode::RWXU, AtFlags::empty()).and_then(|()| open(&parent, name))?
        }
        opened => opened?,
    };
    let _ = fchmod(&dir, Mode::RWXU);
    Ok(dir)
}

fn identity(dir: &OwnedFd) -> Result<(rustix::fs::Dev, u64), Errno> {
    fstat(dir).map(|stat| (stat.st_dev, stat.st_ino))
}

/// Unlinks files until the directory ends, or enough subdirectories are found. Returns those.
fn remove_files(dir: &OwnedFd) -> Result<Vec<CString>, Errno> {
    let mut names = Vec::new();
    let mut entries = Dir::read_from(dir)?;
    while names.len() < NAMES_MAX
        && let Some(entry) = entries.next().transpose()?
    {
        match entry.file_name() {
            name if name == c"." || name == c".." => {}
            name => match unlinkat(dir, name, AtFlags::empty()) {
                Err(Errno::ISDIR) => names.push(name.into()),
                Ok(()) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error),
            },
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{mkdirat, symlinkat};

    use super::*;

    #[test]
    fn a_deep_and_wide_tree_is_removed_on_a_small_stack_and_no_link_is_followed() {
        let (tree, outside) = (tempfile::tempdir().unwrap().keep(), tempfile::tempdir().unwrap());
        std::fs::write(outside.path().join("kept"), "").unwrap();
        let mut dir = open(CWD, &tree).unwrap();
        for _ in 0..5_000 {
            mkdirat(&dir, "d", Mode::RWXU).unwrap();
            dir = open(&dir, "d").unwrap();
        }
        (0..3 * NAMES_MAX).for_each(|name| mkdirat(&dir, name.to_string(), Mode::empty()).unwrap());
        symlinkat(outside.path(), &dir, "link").unwrap();
        drop(dir);
        let path = tree.clone();
        std::thread::Builder::new()
            .stack_size(64 << 10)
            .spawn(move || remove_all(&path))
            .unwrap()
            .join()
            .unwrap()
            .unwrap();
        assert!(!tree.exists());
        assert!(outside.path().join("kept").exists());
    }
}
