//! Reads of a volume, for the target of a move and for an export; the writes of an import; and freeing the caches on the volumes' disk.

use std::sync::Arc;

use cairn_model::error::AuthReject;
use cairn_model::ids::NodeId;
use cairn_model::io::{Channel, as_member};
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::volumes_client::VolumesClient;
use cairn_model::proto::v1::{
    DescribeVolume, FreeCachesReply, FreeCachesRequest, Head, NamespacePermission, ReadVolume, VolumeContents,
    VolumePiece, WriteVolume, WriteVolumeReply, volumes_server,
};
use cairn_model::rules::kv::NoAnswer;
use cairn_server::{Caller, Server, internal};
use cairn_state::table::View;
use cairn_state::{audit, namespace, volume};
use cairn_worker::transfer::{self, VolumeStore};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::{Request, Response, Status};

use super::worker_access::Access;

/// The gRPC service for volumes.
pub(crate) struct VolumesService {
    pub(crate) id: NodeId,
    pub(crate) store: Option<VolumeStore>,
    /// A server passes calls for other workers on.
    pub(crate) server: Option<Arc<Server>>,
}

enum Place<'a> {
    Here(&'a VolumeStore),
    Elsewhere(VolumesClient<Channel>),
}

impl VolumesService {
    /// Checks a call about a worker's copy of a volume, and finds out where it goes.
    async fn place<T: Sync>(
        &self,
        request: &Request<T>,
        worker: u64,
        name: &str,
        is_import: bool,
    ) -> Result<Place<'_>, Status> {
        let access = self.server.as_ref().map(|server| (server, Access::of(server, request)));
        if let Some((server, access)) = access.as_ref().filter(|(_, access)| !access.is_forwarded) {
            let rights = access.caller.rights(&server.reader.auth()).and_then(|rights| rights.all());
            // An export must work for root while there is no majority.
            if rights.is_err() || access.caller.principal().is_some() {
                server.authorize(access.deadline, |head, rows| may_read(head, rows, &access.caller, name)).await?;
            }
            if access.caller.worker().is_none() && server.raft.status().leader.is_some() {
                let found =
                    server.reader.shared_view().and_then(|view| volume::find(&view.1, name)).map_err(internal)?;
                let action = match &found {
                    _ if is_import => "volume import",
                    Some(volume) if volume.place.is_some() => "volume export",
                    _ => "vm export",
                };
                let owner = found.map(|volume| volume.owner()).unwrap_or_default();
                access.audit_once(audit::entry(action, owner, format!("volume {name}"))).await?;
            }
        }
        self.route(request, worker)
    }

    /// Finds out where a call about a worker goes.
    fn route<T>(&self, request: &Request<T>, worker: u64) -> Result<Place<'_>, Status> {
        if worker == self.id.0 {
            return self.store.as_ref().map(Place::Here).ok_or_else(|| Status::not_found("this node has no volumes"));
        }
        let unreachable = || Status::unavailable(format!("worker {worker} cannot be reached from node {}", self.id));
        let mut access = Access::of(self.server.as_ref().ok_or_else(unreachable)?, request);
        access.is_forwarded &= !request.metadata().contains_key(transfer::RELAY);
        let client = VolumesClient::new(access.channel(NodeId(worker))?);
        Ok(Place::Elsewhere(client.max_decoding_message_size(MESSAGE_BYTES_MAX)))
    }
}

/// A deployer reads the volumes of its namespace, and a worker the one that is moving to it.
fn may_read(head: &Head, rows: &View, caller: &Caller, name: &str) -> Result<(), NoAnswer> {
    let volume = volume::find(rows, name)?;
    if let Some(worker) = caller.worker() {
        let order = volume.as_ref().and_then(|volume| volume.orders.first());
        let is_target = order.is_some_and(|order| order.verb() == Verb::Move && order.to == worker);
        return if is_target { Ok(()) } else { Err(AuthReject::Denied.into()) };
    }
    let within = volume.as_ref().map_or(namespace::of_volume(name), |volume| namespace::of(&volume.job));
    Ok(caller.rights_in(head, rows)?.in_namespace(Some(within), NamespacePermission::Deploy)?)
}

#[tonic::async_trait]
impl volumes_server::Volumes for VolumesService {
    type ReadStream = BoxStream<'static, Result<VolumePiece, Status>>;

    async fn describe(&self, request: Request<DescribeVolume>) -> Result<Response<VolumeContents>, Status> {
        match self.place(&request, request.get_ref().worker, &request.get_ref().name, false).await? {
            Place::Here(store) => transfer::describe(store, request.into_inner().name).await.map(Response::new),
            Place::Elsewhere(mut worker) => worker.describe(as_member(request.into_inner())).await,
        }
    }

    async fn write(&self, request: Request<WriteVolume>) -> Result<Response<WriteVolumeReply>, Status> {
        match self.place(&request, request.get_ref().worker, &request.get_ref().name, true).await? {
            Place::Here(store) => {
                transfer::write(store, request.into_inner()).await.map(|()| Response::new(WriteVolumeReply {}))
            }
            Place::Elsewhere(mut worker) => worker.write(as_member(request.into_inner())).await,
        }
    }

    async fn free_caches(&self, request: Request<FreeCachesRequest>) -> Result<Response<FreeCachesReply>, Status> {
        match self.route(&request, request.get_ref().worker)? {
            Place::Here(store) => transfer::free_caches(store).await.map(Response::new),
            Place::Elsewhere(mut worker) => worker.free_caches(as_member(request.into_inner())).await,
        }
    }

    async fn read(&self, request: Request<ReadVolume>) -> Result<Response<Self::ReadStream>, Status> {
        Ok(Response::new(
            match self.place(&request, request.get_ref().worker, &request.get_ref().name, false).await? {
                Place::Here(store) => transfer::pieces(store.clone(), request.into_inner()),
                Place::Elsewhere(mut worker) => {
                    worker.read(as_member(request.into_inner())).await?.into_inner().boxed()
                }
            },
        ))
    }
}
