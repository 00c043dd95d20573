//! Client calls for backups.

use bytes::Bytes;
use cairn_model::headers::{CONFIRMED, OWN, VIEW};
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn_model::proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::{Client, ClientError};

/// A backup, streamed in chunks. [`cairn_model::rules::backup`] describes the format.
pub struct Backup {
    client: Client,
    pieces: Streaming<SnapshotResponse>,
}

impl Client {
    /// Starts a backup that includes everything committed before this call. With `serializable`, the member sends its
    /// local state, which may be stale but needs no quorum.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn backup(&self, serializable: bool) -> Result<Backup, ClientError> {
        let pieces = self
            .attempts(|channel, deadline| {
                let mut request = Request::new(SnapshotRequest {});
                let view = if serializable { OWN } else { CONFIRMED };
                request.metadata_mut().insert(VIEW, MetadataValue::from_static(view));
                request.set_timeout(deadline.since(self.io.clock.now()));
                let mut maintenance = MaintenanceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
                Box::pin(async move { maintenance.snapshot(request).await })
            })
            .await
            .map_err(ClientError::of_read)?;
        Ok(Backup { client: self.clone(), pieces })
    }
}

impl Backup {
    /// Returns the next chunk and the number of bytes remaining, or `None` at the end. A truncated stream may also end
    /// normally, so verify the backup.
    ///
    /// # Errors
    /// `Unavailable` if the stream breaks or stalls for the client's timeout. Start a new backup.
    pub async fn next(&mut self) -> Result<Option<(Bytes, u64)>, ClientError> {
        let broken = |why: String| ClientError::Unavailable(format!("the backup was interrupted: {why}"));
        match self.client.within(self.client.timeout, self.pieces.message()).await {
            Some(Ok(piece)) => Ok(piece.map(|piece| (piece.blob, piece.remaining_bytes))),
            Some(Err(status)) => Err(broken(status.message().into())),
            None => Err(broken(format!("no data for {:?}", self.client.timeout))),
        }
    }
}
