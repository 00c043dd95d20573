//! How the directories of a service's volume travel: as an index of their entries, and a stream of those entries' data.
//!
//! Both files have the index's hash in their names. A second listing of the same directories may find other holes, and a
//! transfer must not go on at an offset of another stream.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::proto::v1::tree_entry::Kind;
use crate::proto::v1::{Tree, TreeEntry, VolumeFile};

const INDEX: &str = "index-";
const STREAM: &str = "stream-";
/// The longest path of an entry, and target of a link, in bytes.
pub const PATH_BYTES_MAX: usize = 4_095;

/// The two files of a tree with this encoded index.
pub fn files(index: &[u8], tree: &Tree) -> [VolumeFile; 2] {
    let file = |start: &str, bytes| VolumeFile { name: format!("{start}{:016x}", xxh3_64(index)), bytes };
    [file(INDEX, index.len() as u64), file(STREAM, tree.entries.iter().map(data_bytes).sum())]
}

/// Whether a volume's file is the index of a tree.
pub fn is_index(name: &str) -> bool {
    name.strip_prefix(INDEX).is_some_and(is_hash)
}

/// Whether a volume's file is the stream of a tree.
pub fn is_stream(name: &str) -> bool {
    name.strip_prefix(STREAM).is_some_and(is_hash)
}

fn is_hash(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// An entry's share of the stream.
pub fn data_bytes(entry: &TreeEntry) -> u64 {
    entry.extents.iter().map(|extent| extent.bytes).sum()
}

/// Checks that creating a tree's entries in order follows no link, and writes nothing outside it.
///
/// # Errors
/// The first entry that is wrong, and why.
pub fn check(tree: &Tree) -> Result<(), String> {
    let (mut kinds, mut total) = (BTreeMap::<&[u8], Kind>::new(), 0_u64);
    for entry in &tree.entries {
        let (path, kind) = (&*entry.path, entry.kind());
        let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
        let parent = path.iter().rposition(|byte| *byte == b'/').map(|at| kinds.get(&path[..at]).copied());
        let end =
            entry.extents.iter().try_fold(0, |end, it| it.offset.checked_add(it.bytes).filter(|_| it.offset >= end));
        total = total.saturating_add(entry.bytes);
        let why = match () {
            () if path.len().max(entry.target.len()) > PATH_BYTES_MAX => "has too long a path",
            () if !path.split(|byte| *byte == b'/').all(is_name) => "is no plain relative path",
            () if parent.is_none() && kind != Kind::Directory => "is at the top, where a volume has only directories",
            () if parent.is_some_and(|it| it != Some(Kind::Directory)) => "is in no directory that comes before it",
            () if kind == Kind::HardLink && kinds.get(&*entry.target) != Some(&Kind::File) => {
                "links to no earlier file"
            }
            () if end.is_none_or(|end| end > entry.bytes) || total > 1 << 62 => "has data beyond its size",
            () if kind != Kind::File && entry.bytes > 0 => "has data, and is no file",
            () if kinds.insert(path, kind).is_some() => "is there twice",
            () => continue,
        };
        return Err(format!("\"{:.200}\" {why}", path.escape_ascii().to_string()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_entry_leads_out_of_the_tree() {
        let entry = |kind: Kind, path: &'static str, target: &'static str| TreeEntry {
            kind: kind.into(),
            path: path.into(),
            target: target.into(),
            ..TreeEntry::default()
        };
        let start = [
            entry(Kind::Directory, "data", ""),
            entry(Kind::Symlink, "data/out", "/etc"),
            entry(Kind::File, "data/a", ""),
        ];
        let with = |last| check(&Tree { entries: start.iter().cloned().chain([last]).collect() });
        assert_eq!(with(entry(Kind::HardLink, "data/b", "data/a")), Ok(()));
        for (last, why) in [
            (entry(Kind::File, "data/out/passwd", ""), "in no directory"),
            (entry(Kind::File, "data/out", ""), "twice"),
            (entry(Kind::File, "data/../x", ""), "no plain"),
            (entry(Kind::Directory, "/etc", ""), "no plain"),
            (entry(Kind::Symlink, "other", "/etc"), "at the top"),
            (entry(Kind::HardLink, "data/b", "data/out/passwd"), "no earlier file"),
            (entry(Kind::HardLink, "data/b", "data/out"), "no earlier file"),
        ] {
            assert!(with(last.clone()).is_err_and(|error| error.contains(why)), "{last:?}");
        }
    }
}
