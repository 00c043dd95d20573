//! Client calls for backups.

use bytes::Bytes;
use cairn_model::headers::{CONFIRMED, OWN, VIEW};
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use cairn_model::proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use cairn_model::proto::v1;
use cairn_model::rules::format;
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

impl Client {
    /// Reads the state of the cluster's latest restore, and what has happened after its backup. For root.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` before the cluster has reached format 9.
    pub async fn restore_status(&self) -> Result<v1::GetRestoreReply, ClientError> {
        self.check_format(format::HELD_RESTORES).await?;
        match self.query(v1::query_request::Kind::GetRestore(v1::GetRestore {})).await? {
            v1::query_reply::Kind::GetRestore(reply) => Ok(reply),
            other => Err(super::unexpected(&other)),
        }
    }

    /// Releases a held cluster, whatever [`Self::restore_status`] finds. The hold ends once the workers are ready. For root.
    ///
    /// # Errors
    /// See [`Self::restore_status`].
    pub async fn release_restore(&self) -> Result<(), ClientError> {
        self.change_restore(v1::change_restore::Verb::Release, String::new()).await
    }

    /// Lets an instance or a VM start on the volume that it has, although a worker has other data for it, or another
    /// release has used that volume. For root.
    ///
    /// # Errors
    /// See [`Self::restore_status`].
    pub async fn accept_volume(&self, owner: &str) -> Result<(), ClientError> {
        self.change_restore(v1::change_restore::Verb::Accept, self.qualified(owner)).await
    }

    async fn change_restore(&self, verb: v1::change_restore::Verb, owner: String) -> Result<(), ClientError> {
        self.check_format(format::HELD_RESTORES).await?;
        self.execute(v1::command::Kind::ChangeRestore(v1::ChangeRestore { verb: verb.into(), owner })).await.map(drop)
    }
}
