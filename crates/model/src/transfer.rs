//! Checksums and timeouts for blobs and volumes that travel in pieces.

use std::time::Duration;

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use tonic::{Status, Streaming};

use crate::io::Clock;
use crate::proto::v1::{VolumeFile, VolumePiece};

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// How long the other side may take for a call or a piece.
pub const PIECE_TIMEOUT: Duration = Duration::from_secs(10);

/// The SHA-256 of the big-endian offset and the data, so that a misplaced piece fails verification.
pub fn checksum(offset: u64, data: &[u8]) -> Bytes {
    let mut digest = Context::new(&SHA256);
    digest.update(&offset.to_be_bytes());
    digest.update(data);
    Bytes::copy_from_slice(digest.finish().as_ref())
}

/// The next piece of a file, verified; `None` at its end.
pub async fn next_piece(
    clock: &dyn Clock,
    pieces: &mut Streaming<VolumePiece>,
    file: &VolumeFile,
) -> Result<Option<VolumePiece>, Status> {
    let late = |_| Status::unavailable(format!("no data for {PIECE_TIMEOUT:?}"));
    let piece = clock.timeout(PIECE_TIMEOUT, pieces.message()).await.map_err(late)??;
    let piece = piece.ok_or_else(|| Status::unavailable("the stream was cut short"))?;
    let is_inside = piece.offset.saturating_add(piece.data.len() as u64) <= file.bytes;
    if !is_inside || piece.sha256 != checksum(piece.offset, &piece.data) {
        return Err(Status::data_loss(format!("{} is corrupt at byte {}", file.name, piece.offset)));
    }
    Ok(Some(piece).filter(|piece| !piece.is_last))
}
