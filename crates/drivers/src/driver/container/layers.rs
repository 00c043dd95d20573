//! Unpacks the layers of an image into one directory, by the rules of the OCI image specification.
//!
//! Device files and extended attributes are left out.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::ids::Ids;
use crate::storage::archive::tree::{Tree, remove};
use crate::storage::archive::{Entry, Kind, invalid, walk};

/// The start of a name that deletes what follows it from the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// What follows it in the name that deletes all of its directory.
const OPAQUE: &[u8] = b".wh..opq";

pub(super) fn unpack(layers: &[PathBuf], root: &Path, ids: Ids) -> io::Result<()> {
    let mut tree = Tree::create(root, ids.on_worker((0, 0)))?;
    for (number, layer) in layers.iter().enumerate() {
        // What this layer has added, with the directories above it. Its whiteouts do not apply to those.
        let mut added = BTreeSet::new();
        let apply = |entry: Entry<'_>| {
            let name = entry.path.file_name().unwrap_or_default().as_bytes();
            if let Some(hidden) = name.strip_prefix(WHITEOUT) {
                let marker = tree.locate(&entry.path)?;
                return match hidden {
                    b"" | b"." | b".." => Err(invalid("it deletes no file".into())),
                    OPAQUE => remove_lower(children(marker.parent().unwrap_or(root))?, &added),
                    name => remove_lower(vec![marker.with_file_name(OsStr::from_bytes(name))], &added),
                };
            }
            let mode = match (ids, &entry.kind) {
                // The node is not root, and must be able to fill, read and remove them.
                (Ids::Single, Kind::Directory) => entry.mode & 0o1777 | 0o700,
                (Ids::Single, _) => entry.mode & 0o777 | 0o400,
                _ => entry.mode,
            };
            let owner = ids.on_worker(entry.owner);
            let path = tree.add(Entry { mode, ..entry }, owner)?;
            let _ = path.ancestors().all(|path| added.insert(path.to_owned()));
            Ok(())
        };
        walk(layer, apply).map_err(|error| io::Error::new(error.kind(), format!("layer {}: {error}", number + 1)))?;
    }
    Ok(())
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir()) {
        true => fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect(),
        false => Ok(Vec::new()),
    }
}

fn remove_lower(mut paths: Vec<PathBuf>, added: &BTreeSet<PathBuf>) -> io::Result<()> {
    while let Some(path) = paths.pop() {
        if added.contains(&path) { paths.extend(children(&path)?) } else { remove(&path)? }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Unpacks layers of files and `link>target`, and lists the files and links of the result and of its parent.
    fn unpacked(layers: &[&[&str]]) -> io::Result<Vec<String>> {
        let (blobs, dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let paths: Vec<PathBuf> = (0..layers.len()).map(|number| blobs.path().join(number.to_string())).collect();
        for (entries, path) in layers.iter().zip(&paths) {
            let mut builder = tar::Builder::new(fs::File::create(path)?);
            for entry in *entries {
                let (mut header, (name, target)) =
                    (tar::Header::new_gnu(), entry.split_once('>').unwrap_or((entry, "")));
                header.set_size(0);
                header.set_entry_type(if target.is_empty() {
                    tar::EntryType::Regular
                } else {
                    tar::EntryType::Symlink
                });
                header.set_link_name_literal(target)?;
                builder.append_data(&mut header, name, io::empty())?;
            }
            builder.finish()?;
        }
        unpack(&paths, &dir.path().join("r"), Ids::Single)?;
        let (mut rest, mut found) = (children(dir.path())?, BTreeSet::new());
        while let Some(path) = rest.pop() {
            rest.extend(children(&path)?);
            if !fs::symlink_metadata(&path)?.is_dir() {
                found.insert(path.strip_prefix(dir.path()).unwrap().display().to_string());
            }
        }
        Ok(found.into_iter().collect())
    }

    #[test]
    fn whiteouts_delete_from_lower_layers_only() {
        let layers: [&[&str]; 2] =
            [&["a", "b", "d/old", "d/e/old"], &["d/e/new", "d/.wh..wh..opq", ".wh.a", "c", ".wh.c"]];
        assert_eq!(unpacked(&layers).unwrap(), ["r/b", "r/c", "r/d/e/new"]);
    }

    #[test]
    fn links_resolve_inside_the_image() {
        let layers: [&[&str]; 2] = [&["up>../..", "abs>/cairn-test", "f>/g"], &["up/x", "abs/y", "f"]];
        assert_eq!(unpacked(&layers).unwrap(), ["r/abs", "r/cairn-test/y", "r/f", "r/up", "r/x"]);
        assert!(unpacked(&[&["a", ".wh..."]]).is_err());
        assert!(unpacked(&[&["a>b", "b>a", "a/x"]]).is_err());
    }
}
