//! Client calls for the volumes of VMs and services.

use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::ids::TaskId;
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::volumes_client::VolumesClient;
use cairn_model::proto::v1::{
    DecideCopy, DeleteVolume, DescribeVolume, FreeCachesReply, FreeCachesRequest, GetVolume, ListVolumes,
    ListVolumesReply, MaintainRepository, OrderVolume, ReadVolume, RunBackup, Volume, VolumeContents, VolumeFile,
    VolumeOrder, VolumePiece, WriteVolume, query_reply, query_request, reply,
};
use cairn_model::rules::format;
use cairn_model::rules::kind::traits;
use cairn_model::transfer::next_piece;
use tonic::{Request, Streaming};

use super::{Client, ClientError, unexpected};

/// The interval at which an order's result is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Client {
    /// Gives a VM's volume an order, such as a snapshot or a move, and waits until it is done. `watch` sees the volume
    /// each time that the order is found pending. Dropping the future does not withdraw the order. From format 8 on, `vm`
    /// may be an instance such as `db/0`, whose volume is to move.
    ///
    /// The caller chooses a random [`VolumeOrder::id`]. Another call with the same id has no second effect, and gets the
    /// same result, for as long as the order is among the volume's last 32.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if the order was refused or has failed, and then nothing was lost. `Invalid`
    /// before the cluster has reached format 7.
    pub async fn order_volume(
        &self,
        vm: &str,
        order: VolumeOrder,
        mut watch: impl FnMut(&Volume) + Send,
    ) -> Result<(), ClientError> {
        let id = order.id;
        let command = Kind::OrderVolume(OrderVolume { job: vm.into(), order: Some(order) });
        if traits(&command).format > format::VOLUMES {
            self.check_understood(&command).await?;
        }
        match self.execute(command).await? {
            reply::Kind::OrderVolume(reply) if reply.is_queued => {}
            reply::Kind::OrderVolume(_) => return Ok(()),
            other => return Err(unexpected(&other)),
        }
        loop {
            let volume = match self.get_volume(vm).await {
                Ok(volume) => volume.unwrap_or_default(),
                Err(error) => return Err(ClientError::Unknown(format!("the order is in the log, but: {error}"))),
            };
            if let Some(VolumeOrder { error, is_unknown, .. }) = volume.finished.iter().find(|order| order.id == id) {
                return match (error.is_empty(), is_unknown) {
                    (true, _) => Ok(()),
                    (false, true) => Err(ClientError::Unknown(format!("{vm}: {error}"))),
                    (false, false) => Err(ClientError::Rejected(Reject::Conflict(format!("{vm}: {error}")))),
                };
            }
            if volume.orders.iter().all(|order| order.id != id) {
                return Err(ClientError::Unknown(format!("{vm} was deleted, or the order's result is no longer kept")));
            }
            watch(&volume);
            self.pause(POLL_INTERVAL).await;
        }
    }

    /// Starts a task that stores, lists or restores the backups of a volume, and returns its id. A restore takes effect
    /// when that task succeeds.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` before the cluster has reached format 9; or format 10, if the request accepts a new
    /// repository or has secrets in an address.
    pub async fn run_backup(&self, mut request: RunBackup) -> Result<TaskId, ClientError> {
        self.check_format(traits(&Kind::RunBackup(request.clone())).format).await?;
        request.owner = self.qualified(&request.owner);
        if !request.source.is_empty() {
            request.source = self.qualified(&request.source);
        }
        match self.execute(Kind::RunBackup(request)).await? {
            reply::Kind::RunBackup(reply) => Ok(TaskId(reply.task)),
            other => Err(unexpected(&other)),
        }
    }

    /// Starts a task that checks the repository of a volume's backups and deletes the expired ones, and returns its id. The
    /// cluster does the same daily.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict while that repository is being maintained, or restored from. `Invalid` before the
    /// cluster has reached format 10.
    pub async fn maintain_repository(&self, mut request: MaintainRepository) -> Result<TaskId, ClientError> {
        self.check_format(format::REPOSITORIES).await?;
        request.owner = self.qualified(&request.owner);
        match self.execute(Kind::MaintainRepository(request)).await? {
            reply::Kind::RunBackup(reply) => Ok(TaskId(reply.task)),
            other => Err(unexpected(&other)),
        }
    }

    /// Deletes a worker's unused images and artifacts.
    #[doc(hidden)]
    pub async fn free_caches(&self, worker: u64) -> Result<FreeCachesReply, ClientError> {
        let freed = self.attempts(|channel, _| {
            Box::pin(async move { VolumesClient::new(channel).free_caches(FreeCachesRequest { worker }).await })
        });
        freed.await
    }

    /// Reads the volume of a VM, or of an instance such as `db/0`, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`]. For an instance, `Invalid` from a server of a version before 0.4.
    pub async fn get_volume(&self, owner: &str) -> Result<Option<Volume>, ClientError> {
        if !owner.contains('/') {
            return Ok(self.get_job(owner).await?.volume);
        }
        match self.query(query_request::Kind::GetVolume(GetVolume { owner: owner.into() })).await? {
            query_reply::Kind::GetVolume(reply) => Ok(reply.volume),
            other => Err(unexpected(&other)),
        }
    }

    /// One step of an import.
    #[doc(hidden)]
    pub async fn write_volume(&self, request: WriteVolume) -> Result<(), ClientError> {
        let written = self.attempts(|channel, _| {
            let request = Request::new(request.clone());
            Box::pin(async move { VolumesClient::new(channel).write(request).await })
        });
        written.await.map(drop)
    }

    /// Lists the volumes of all VMs, and all copies that workers have, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_volumes(&self) -> Result<ListVolumesReply, ClientError> {
        match self.query(query_request::Kind::ListVolumes(ListVolumes {})).await? {
            query_reply::Kind::ListVolumes(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Adopts or discards a copy of a volume.
    #[doc(hidden)]
    pub async fn decide_copy(&self, decision: DecideCopy) -> Result<(), ClientError> {
        self.execute(Kind::DecideCopy(decision)).await.map(drop)
    }

    /// The manifest and the files of a volume whose VM is off.
    #[doc(hidden)]
    pub async fn describe_volume(&self, request: DescribeVolume) -> Result<VolumeContents, ClientError> {
        let described = self.attempts(|channel, _| {
            let request = Request::new(request.clone());
            Box::pin(async move { VolumesClient::new(channel).describe(request).await })
        });
        described.await.map_err(ClientError::of_read)
    }

    /// Streams a file of such a volume; see [`Self::volume_piece`].
    #[doc(hidden)]
    pub async fn read_volume(&self, request: ReadVolume) -> Result<Streaming<VolumePiece>, ClientError> {
        let opened = self.attempts(|channel, _| {
            let request = Request::new(request.clone());
            let mut client = VolumesClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Box::pin(async move { client.read(request).await })
        });
        opened.await.map_err(ClientError::of_read)
    }

    /// The next verified piece of a file; `None` at its end.
    #[doc(hidden)]
    pub async fn volume_piece(
        &self,
        pieces: &mut Streaming<VolumePiece>,
        file: &VolumeFile,
    ) -> Result<Option<VolumePiece>, ClientError> {
        next_piece(&*self.io.clock, pieces, file).await.map_err(|status| match status.code() {
            tonic::Code::FailedPrecondition => ClientError::Invalid(status.message().into()),
            _ => ClientError::Unavailable(status.message().into()),
        })
    }

    /// Deletes the volume of a service's instance, with its data. With `force`, an instance that waits to start on it gets
    /// an empty one.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict while an instance runs on it.
    pub async fn delete_volume(&self, name: &str, force: bool) -> Result<(), ClientError> {
        match self.execute(Kind::DeleteVolume(DeleteVolume { name: name.into(), force })).await? {
            reply::Kind::DeleteVolume(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}
