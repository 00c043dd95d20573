//! Uploads the blobs of a specification before it is put.

use std::ops::Range;
use std::path::PathBuf;

use super::Failure;
use crate::client::Client;
use crate::limits::FILE_PIECE_BYTES;
use crate::os::source::Held;
use crate::os::storage::user_files::pieces_of_part;
use crate::os::terminal::progress::Bar;
use crate::proto::v1::File;

/// A blob that a specification names, and where its bytes are on this machine.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) file: File,
    pub(super) path: PathBuf,
    pub(super) range: Range<u64>,
    /// Keeps `path` valid.
    pub(super) _held: Option<Held>,
}

pub(super) type Sources = Vec<Source>;

/// Uploads the blobs that the cluster's servers lack.
pub(super) async fn send(client: &Client, sources: &Sources) -> Result<(), Failure> {
    for Source { file, path, range, .. } in sources {
        if client.has_file(&file.hash).await? {
            continue;
        }
        let (count, unit) =
            if file.bytes < 1 << 20 { (file.bytes, "bytes") } else { (file.bytes.div_ceil(1 << 20), "MiB") };
        tell!("sending {} ({count} {unit})", file.name);
        let pieces = || {
            let (mut bar, total) = (Bar::new(), file.bytes);
            pieces_of_part(path, range.clone(), FILE_PIECE_BYTES).zip(0..).map(move |(piece, count)| {
                bar.show(count * FILE_PIECE_BYTES as u64, total);
                piece
            })
        };
        client.send_file(file, pieces).await?;
    }
    Ok(())
}
