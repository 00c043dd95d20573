//! Directories of the user's machine as the contents of a new volume, without an archive in between.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use bytes::Bytes;
use cairn_model::proto::v1::tree_entry::Kind;
use cairn_model::proto::v1::{Tree, TreeEntry};

use super::{Layout, at, invalid, path_of, source};

/// Directories that were listed.
pub struct Directories {
    /// Their files, each directory under its name in the volume.
    pub layout: Layout,
    paths: BTreeMap<String, PathBuf>,
}

impl Directories {
    /// Lists the directories, which are given by their names in the volume.
    pub fn open(paths: BTreeMap<String, PathBuf>) -> io::Result<Self> {
        Ok(Self { layout: Layout::new(list(&paths)?)?, paths })
    }

    /// Reads up to `bytes` bytes of the stream; none at its end.
    pub fn read(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        let mut data = vec![0; self.layout.available(offset, bytes)];
        for part in self.layout.parts(offset, data.len()) {
            let path = &part.entry.path;
            let slash = path.iter().position(|byte| *byte == b'/').expect("only directories are at the top");
            let root = File::open(&self.paths[&*String::from_utf8_lossy(&path[..slash])])?;
            let file = source::open(&root, &path[slash + 1..])?;
            file.read_exact_at(&mut data[part.within], part.offset).map_err(at(path))?;
        }
        Ok(data.into())
    }

    /// Fails if a file has changed since the listing. A copy of a running database would be corrupt.
    pub fn check_unchanged(&self) -> io::Result<()> {
        let before = &self.layout.tree.entries;
        let after = list(&self.paths)?.entries;
        // Reading a file can fill its holes.
        let stamp = |it: &TreeEntry| (it.path.clone(), it.bytes, it.modified_s, it.modified_ns);
        // A new or deleted file changes the time of its directory.
        match before.iter().zip(&after).find(|(one, other)| stamp(one) != stamp(other)) {
            Some((changed, _)) => Err(invalid(format!(
                "{} has changed during the copy; stop the program that writes there",
                path_of(&changed.path).display()
            ))),
            None => Ok(()),
        }
    }
}

fn list(paths: &BTreeMap<String, PathBuf>) -> io::Result<Tree> {
    let mut tree = Tree::default();
    for (name, path) in paths {
        let failed = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let top = path.metadata().map_err(failed)?;
        if !top.is_dir() {
            return Err(failed(io::ErrorKind::NotADirectory.into()));
        }
        tree.entries.push(TreeEntry {
            path: name.clone().into(),
            kind: Kind::Directory.into(),
            mode: top.mode() & 0o7777,
            user: top.uid(),
            group: top.gid(),
            modified_s: top.mtime(),
            modified_ns: top.mtime_nsec() as u32,
            ..TreeEntry::default()
        });
        let below = |path: &[u8]| Bytes::from([name.as_bytes(), path].join(&b'/'));
        for mut entry in source::walk(path, &mut || {}).map_err(failed)?.entries {
            entry.path = below(&entry.path);
            if entry.kind() == Kind::HardLink {
                entry.target = below(&entry.target);
            }
            tree.entries.push(entry);
        }
    }
    Ok(tree)
}
