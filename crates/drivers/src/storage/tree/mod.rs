//! The directories of a service's volume on their way to another worker, or to an archive. Owners, modes, times, links,
//! holes and extended attributes travel with them. Sockets do not: no program listens on a copy.
//!
//! | file | owns |
//! |---|---|
//! | this one | which byte of the [stream](cairn_model::rules::volume::tree) belongs to which file |
//! | `source` | listing and reading the directories |
//! | `target` | creating them |
//! | `mirror` | copying them on one worker while they change |
//! | [`archive`] | their form as a tar archive |

pub mod archive;
pub mod local;
#[cfg(target_os = "linux")]
pub(crate) mod mirror;
pub(crate) mod source;
pub(crate) mod target;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use cairn_model::limits::TREE_BYTES_MAX;
use cairn_model::proto::v1::{Tree, TreeEntry, VolumeFile};
use cairn_model::rules::volume::tree;
use cairn_model::wire::Wire as _;

/// A valid tree, with the position of each extent in its stream.
pub struct Layout {
    tree: Tree,
    /// The encoded tree.
    pub index: Bytes,
    /// The index and the stream.
    pub files: [VolumeFile; 2],
    /// Sorted by `start`.
    spans: Vec<Span>,
}

/// An extent in the stream.
#[derive(Clone, Copy)]
struct Span {
    start: u64,
    entry: usize,
    /// In the entry's file.
    offset: u64,
    bytes: u64,
}

/// The part of an extent that lies in some range of the stream.
struct Part<'a> {
    entry: &'a TreeEntry,
    /// The extent's number among all, and the part's offset in that extent.
    extent: (usize, u64),
    /// In the entry's file.
    offset: u64,
    /// Counted from the start of the range.
    within: Range<usize>,
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn too_large() -> io::Error {
    invalid(format!("the list of its files takes more than {} MiB, which is the limit", TREE_BYTES_MAX >> 20))
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Adds an entry's path to an error.
fn at<E: Into<io::Error>>(path: &[u8]) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{:.300}: {error}", path.escape_ascii().to_string()))
    }
}

impl Layout {
    fn new(tree: Tree) -> io::Result<Self> {
        Self::with_index(tree.encode_to_vec().into(), tree)
    }

    /// Decodes and checks an index.
    ///
    /// # Errors
    /// `InvalidData`, with the entry that is wrong.
    pub fn decode(index: Bytes) -> io::Result<Self> {
        let tree = Tree::decode(index.clone()).map_err(|error| invalid(format!("the list of its files: {error}")))?;
        Self::with_index(index, tree)
    }

    fn with_index(index: Bytes, tree: Tree) -> io::Result<Self> {
        if index.len() as u64 > TREE_BYTES_MAX {
            return Err(too_large());
        }
        tree::check(&tree).map_err(invalid)?;
        let (mut spans, mut start) = (Vec::new(), 0);
        for (entry, extent) in
            tree.entries.iter().enumerate().flat_map(|(at, it)| it.extents.iter().map(move |it| (at, it)))
        {
            spans.push(Span { start, entry, offset: extent.offset, bytes: extent.bytes });
            start += extent.bytes;
        }
        Ok(Self { files: tree::files(&index, &tree), tree, index, spans })
    }

    /// The names of the directories at the top.
    pub fn names(&self) -> Vec<String> {
        let top = self.tree.entries.iter().filter(|entry| !entry.path.contains(&b'/'));
        top.map(|entry| String::from_utf8_lossy(&entry.path).into()).collect()
    }

    /// Those of them that a job can use, for a manifest.
    pub fn volume_names(&self) -> Vec<String> {
        let names = self.names().into_iter().filter(|name| cairn_model::rules::service::is_plain_name(name));
        names.take(cairn_model::limits::VOLUME_DIRECTORIES_KEPT).collect()
    }

    /// Removes what would give a program more privileges than its user has: set-id bits, and the system's attributes.
    pub(crate) fn drop_privileges(&mut self) {
        for entry in &mut self.tree.entries {
            if entry.kind() != cairn_model::proto::v1::tree_entry::Kind::Directory {
                entry.mode &= !0o6000;
            }
            entry.attributes.retain(|it| it.name.starts_with(b"user.") || it.name.starts_with(b"system.posix_acl_"));
        }
    }

    /// How many files, directories and links it has.
    pub fn entry_count(&self) -> usize {
        self.tree.entries.len()
    }

    /// About how much space the files take: each needs a block at least.
    pub fn used_bytes(&self) -> u64 {
        self.tree.entries.iter().map(|entry| tree::data_bytes(entry).max(1).next_multiple_of(4_096)).sum()
    }

    /// How many of up to `bytes` bytes the stream has from an offset on.
    fn available(&self, offset: u64, bytes: usize) -> usize {
        self.files[1].bytes.saturating_sub(offset).min(bytes as u64) as usize
    }

    fn parts(&self, offset: u64, bytes: usize) -> impl Iterator<Item = Part<'_>> {
        let (first, end) =
            (self.spans.partition_point(|span| span.start + span.bytes <= offset), offset + bytes as u64);
        let spans = self.spans.iter().enumerate().skip(first).take_while(move |(_, span)| span.start < end);
        spans.map(move |(number, span)| {
            let (from, to) = (span.start.max(offset), (span.start + span.bytes).min(end));
            let (entry, skipped) = (&self.tree.entries[span.entry], from - span.start);
            let within = (from - offset) as usize..(to - offset) as usize;
            Part { entry, extent: (number, skipped), offset: span.offset + skipped, within }
        })
    }
}
