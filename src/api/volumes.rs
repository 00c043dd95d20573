//! Reads of a volume, for the target of a move and for an export.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status};

use crate::ids::NodeId;
use crate::io::{Channel, as_member};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::proto::v1::volumes_client::VolumesClient;
use crate::proto::v1::{DescribeVolume, ReadVolume, VolumeContents, VolumePiece, volumes_server};
use crate::server::{FORWARDED, Server};
use crate::worker::transfer::{self, VolumeStore};

/// The gRPC service for volumes.
pub(super) struct VolumesService {
    pub(super) id: NodeId,
    pub(super) store: Option<VolumeStore>,
    /// A server passes calls for other workers on.
    pub(super) server: Option<Arc<Server>>,
}

enum Place<'a> {
    Here(&'a VolumeStore),
    Elsewhere(VolumesClient<Channel>),
}

impl VolumesService {
    fn place<T>(&self, worker: u64, request: &Request<T>) -> Result<Place<'_>, Status> {
        if worker == self.id.0 {
            return self.store.as_ref().map(Place::Here).ok_or_else(|| Status::not_found("this node has no volumes"));
        }
        let unreachable = || Status::unavailable(format!("worker {worker} cannot be reached from node {}", self.id));
        let server = self.server.as_ref().filter(|_| !request.metadata().contains_key(FORWARDED));
        let server = server.ok_or_else(unreachable)?;
        let address = server.address_of(NodeId(worker))?.ok_or_else(unreachable)?;
        let client = VolumesClient::new(server.io.network.connect(&address));
        Ok(Place::Elsewhere(client.max_decoding_message_size(MESSAGE_BYTES_MAX)))
    }
}

#[tonic::async_trait]
impl volumes_server::Volumes for VolumesService {
    type ReadStream = BoxStream<'static, Result<VolumePiece, Status>>;

    async fn describe(&self, request: Request<DescribeVolume>) -> Result<Response<VolumeContents>, Status> {
        match self.place(request.get_ref().worker, &request)? {
            Place::Here(store) => transfer::describe(store, request.into_inner().name).await.map(Response::new),
            Place::Elsewhere(mut worker) => worker.describe(as_member(request.into_inner())).await,
        }
    }

    async fn read(&self, request: Request<ReadVolume>) -> Result<Response<Self::ReadStream>, Status> {
        Ok(Response::new(match self.place(request.get_ref().worker, &request)? {
            Place::Here(store) => transfer::pieces(store.clone(), request.into_inner()),
            Place::Elsewhere(mut worker) => worker.read(as_member(request.into_inner())).await?.into_inner().boxed(),
        }))
    }
}
