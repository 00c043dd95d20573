//! The blobs that are in files of this machine.

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use cairn_drivers::source::Held;
use cairn_drivers::storage::user_files::pieces_of_part;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::proto::v1::File;
use cairn_operate::workstation::{Blob, Blobs};
use cairn_sys::terminal::progress::Bar;

/// A blob that a specification names, and where its bytes are on this machine.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) file: File,
    pub(crate) path: PathBuf,
    pub(crate) range: Range<u64>,
    /// Keeps `path` valid.
    pub(crate) _held: Option<Held>,
}

pub(crate) type Sources = Vec<Source>;

pub(crate) fn blobs(sources: Sources) -> Blobs {
    sources.into_iter().map(|source| Box::new(source) as _).collect()
}

impl Blob for Source {
    fn file(&self) -> &File {
        &self.file
    }

    fn pieces(&self) -> Box<dyn Iterator<Item = std::io::Result<Bytes>> + Send> {
        let (mut bar, total) = (Bar::start(), self.file.bytes);
        let pieces = pieces_of_part(&self.path, self.range.clone(), FILE_PIECE_BYTES);
        Box::new(pieces.zip(0..).map(move |(piece, count)| {
            bar.show(count * FILE_PIECE_BYTES as u64, total);
            piece
        }))
    }
}
