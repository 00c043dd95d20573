//! Unpacks the layers of an image into one directory, by the rules of the OCI image specification.
//!
//! Device files are left out. So are extended attributes, but for those of users and the capabilities that a container has.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::ids::{Ids, SHIFT};
use crate::storage::archive::tree::{Tree, remove, resolve, set_modified};
use crate::storage::archive::{Entry, Kind, invalid, walk};
use cairn_model::rules::package::CAPABILITIES;

/// The start of a name that deletes what follows it from the lower layers.
const WHITEOUT: &[u8] = b".wh.";
/// What follows it in the name that deletes all of its directory.
const OPAQUE: &[u8] = b".wh..opq";
const CAPABILITY: &[u8] = b"security.capability";

/// Applies layers to `root`, which may have the ones below them. No file there is changed in place. Returns whether a
/// file has got capabilities.
pub(super) fn unpack(layers: &[PathBuf], root: &Path, ids: Ids) -> io::Result<bool> {
    let (mut tree, mut has_capabilities) = (Tree::create(root, ids.on_worker((0, 0)))?, false);
    for layer in layers {
        // What this layer has added, with the directories above it. Its whiteouts do not apply to those.
        let mut added = BTreeSet::<PathBuf>::new();
        // The times of the directories that it lists or writes in.
        let mut times = BTreeMap::<PathBuf, u64>::new();
        let apply = |mut entry: Entry<'_>| {
            let (name, marker) = (entry.path.file_name().unwrap_or_default().as_bytes(), tree.locate(&entry.path)?);
            let parent = marker.parent().filter(|_| marker != root).unwrap_or(root);
            if let Some(found) = fs::symlink_metadata(parent).ok().filter(|_| !times.contains_key(parent)) {
                times.insert(parent.to_owned(), found.mtime().try_into().unwrap_or(0));
            }
            if let Some(hidden) = name.strip_prefix(WHITEOUT) {
                let is_replaced =
                    |dir: &Path| tree.locate(dir).is_ok_and(|it| added.contains(&it) && !is_directory(&it));
                return match hidden {
                    b"" | b"." | b".." => Err(invalid("it deletes no file".into())),
                    // The directory that it means went with all its entries, and a link there leads to others.
                    _ if entry.path.ancestors().skip(1).any(is_replaced) => Ok(()),
                    OPAQUE => remove_lower(children(parent)?, &added),
                    name => remove_lower(vec![marker.with_file_name(OsStr::from_bytes(name))], &added),
                };
            }
            entry.mode = match (ids, &entry.kind) {
                // The node is not root, and must be able to fill, read and remove them.
                (Ids::Single, Kind::Directory) => entry.mode & 0o1777 | 0o700,
                (Ids::Single, _) => entry.mode & 0o777 | 0o400,
                _ => entry.mode,
            };
            entry.attributes.retain_mut(|(name, value)| match &name[..] {
                CAPABILITY => capabilities(value, ids).map(|kept| *value = kept).is_some(),
                // An overlay takes these for its own.
                name => name.starts_with(b"user.") && !name.starts_with(b"user.overlay."),
            });
            has_capabilities |= entry.attributes.iter().any(|(name, _)| name == CAPABILITY);
            times.extend(entry.modified.filter(|_| matches!(entry.kind, Kind::Directory)).map(|time| (marker, time)));
            let owner = ids.on_worker(entry.owner);
            let path = tree.add(entry, owner)?;
            let _ = path.ancestors().all(|path| added.insert(path.to_owned()));
            Ok(())
        };
        let name = layer.file_name().unwrap_or_default().display();
        walk(layer, apply)
            .map_err(|error| io::Error::new(error.kind(), format!("layer {:.12}: {error}", name.to_string())))?;
        for (dir, seconds) in times {
            // A later entry may have put a link above it.
            if resolve(root, dir.strip_prefix(root).unwrap_or(&dir)).is_ok_and(|it| it == dir) && is_directory(&dir) {
                set_modified(&dir, seconds)?;
            }
        }
    }
    Ok(has_capabilities)
}

/// A file's capabilities without those that no container has, for which Linux would refuse to execute it. The layout is
/// that of `vfs_ns_cap_data`: flags, two pairs of permitted and inheritable bits, and the id of a user namespace's root.
fn capabilities(value: &[u8], ids: Ids) -> Option<Vec<u8>> {
    let word = |at: usize| Some(u32::from_le_bytes(*value.get(at * 4..)?.first_chunk()?));
    let held = CAPABILITIES.iter().fold(0, |all, (_, number)| all | 1 << number);
    let (is_effective, permitted) = (word(0)? & 1, Some(word(1)? & held).filter(|bits| *bits != 0)?);
    let words: &[u32] = match ids {
        Ids::Same => &[2 << 24 | is_effective, permitted, 0, 0, 0],
        Ids::Shifted => &[3 << 24 | is_effective, permitted, 0, 0, 0, SHIFT],
        Ids::Single => return None,
    };
    Some(words.iter().flat_map(|word| word.to_le_bytes()).collect())
}

fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

fn children(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match is_directory(dir) {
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
    fn a_whiteout_does_not_follow_a_link_of_its_own_layer() {
        let layers: [&[&str]; 2] = [&["old/file", "kept/file"], &["old>kept", "old/.wh.file"]];
        assert_eq!(unpacked(&layers).unwrap(), ["r/kept/file", "r/old"]);
    }

    #[test]
    fn a_file_keeps_the_capabilities_that_a_container_has() {
        let of = |bits: u32| [0x0200_0001, bits, 0, 0, 0].map(u32::to_le_bytes).concat();
        let (bind, raw) = (1 << 10, 1 << 13);
        assert_eq!(capabilities(&of(bind | raw), Ids::Same), Some(of(bind)));
        assert_eq!(capabilities(&of(raw), Ids::Same), None);
        assert_eq!(capabilities(&[1], Ids::Same), None);
    }

    #[test]
    fn links_resolve_inside_the_image() {
        let layers: [&[&str]; 2] = [&["up>../..", "abs>/cairn-test", "f>/g"], &["up/x", "abs/y", "f"]];
        assert_eq!(unpacked(&layers).unwrap(), ["r/abs", "r/cairn-test/y", "r/f", "r/up", "r/x"]);
        assert!(unpacked(&[&["a", ".wh..."]]).is_err());
        assert!(unpacked(&[&["a>b", "b>a", "a/x"]]).is_err());
    }
}
