//! Uploads the blobs of a specification before it is put.

use std::ops::Range;
use std::path::PathBuf;

use cairn_drivers::source::Held;
use cairn_drivers::storage::user_files::pieces_of_part;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_model::proto::v1::File;
use cairn_sdk::client::Client;
use cairn_sys::terminal::progress::Bar;

use crate::Failure;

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

/// Uploads the blobs that the cluster's servers lack.
pub(crate) async fn send(client: &Client, sources: &Sources) -> Result<(), Failure> {
    for Source { file, path, range, .. } in sources {
        if client.has_file(&file.hash).await? {
            continue;
        }
        let (count, unit) =
            if file.bytes < 1 << 20 { (file.bytes, "bytes") } else { (file.bytes.div_ceil(1 << 20), "MiB") };
        tell!("sending {} ({count} {unit})", file.name);
        let pieces = || {
            let (mut bar, total) = (Bar::start(), file.bytes);
            pieces_of_part(path, range.clone(), FILE_PIECE_BYTES).zip(0..).map(move |(piece, count)| {
                bar.show(count * FILE_PIECE_BYTES as u64, total);
                piece
            })
        };
        client.send_file(file, pieces).await?;
    }
    Ok(())
}
