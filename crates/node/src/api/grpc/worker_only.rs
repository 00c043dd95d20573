//! The services of a worker-only node: task output and its own status. Calls that need the state are referred to the
//! servers.

use std::sync::Arc;

use cairn_model::io::Clock;
use cairn_model::limits::WATCH_PATIENCE;
use cairn_model::proto::v1::{
    self, Command, ExpectReply, ExpectRequest, HeardReply, HeardRequest, JoinReply, JoinRequest, MoveReply,
    MoveRequest, OutputRequest, PassOnReply, PassOnRequest, PromoteReply, PromoteRequest, QueryReply, QueryRequest,
    RemoveReply, RemoveRequest, Reply, SnapshotsReply, SnapshotsRequest, StatusReply, StatusRequest, TimeReply,
    TimeRequest, TransferLeaderReply, TransferLeaderRequest, TypeReply, TypeRequest,
};
use cairn_server::forward::not_done;
use cairn_worker::{Desired, Outputs};
use futures_util::FutureExt;
use tonic::{Code, Request, Response, Status};

use super::output::{Own, Pieces, snapshots, type_keys};
use crate::worker::remote::Remote;

/// State shared by the services of a worker-only node.
#[derive(Clone)]
pub struct WorkerService {
    /// A random id of this incarnation of the process.
    pub life: u64,
    /// The worker's view of its assignments, received from a server.
    pub remote: Arc<Remote>,
    /// The output of the worker's attempts.
    pub outputs: Outputs,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
}

impl WorkerService {
    /// The error for a call that needs the state. It makes the client try the next member.
    fn no_state<T>(&self) -> Result<T, Status> {
        let text = format!(
            "not done: worker {} keeps no state; ask a server (`cairn cluster status` lists them)",
            self.remote.identity.id
        );
        Err(not_done(Code::Unavailable, text))
    }
}

#[tonic::async_trait]
impl v1::tasks_server::Tasks for WorkerService {
    type OutputStream = Pieces;

    async fn output(&self, request: Request<OutputRequest>) -> Result<Response<Pieces>, Status> {
        let (remote, clock) = (self.remote.clone(), self.clock.clone());
        let is_under_way = move |id, token| {
            let (remote, clock) = (remote.clone(), clock.clone());
            let answer = async move {
                // The caller may know of an attempt that this worker has not seen yet.
                match clock.timeout(WATCH_PATIENCE, remote.up_to_date()).await {
                    Ok(Ok(())) => Ok(remote.is_under_way(id, token)),
                    Ok(Err(_)) | Err(_) => Err(Status::unavailable("this worker receives assignments from no server")),
                }
            };
            answer.boxed()
        };
        let own = Own { outputs: Some(self.outputs.clone()), clock: self.clock.clone(), is_under_way };
        Ok(Response::new(own.pieces(request.into_inner())))
    }

    async fn r#type(&self, request: Request<TypeRequest>) -> Result<Response<TypeReply>, Status> {
        type_keys(Some(&self.outputs), request.into_inner()).await
    }

    async fn snapshots(&self, request: Request<SnapshotsRequest>) -> Result<Response<SnapshotsReply>, Status> {
        snapshots((Some(&self.outputs), &*self.clock), request.into_inner()).await
    }
}

#[tonic::async_trait]
impl v1::store_server::Store for WorkerService {
    async fn execute(&self, _: Request<Command>) -> Result<Response<Reply>, Status> {
        self.no_state()
    }

    async fn pass_on(&self, _: Request<PassOnRequest>) -> Result<Response<PassOnReply>, Status> {
        self.no_state()
    }

    async fn query(&self, _: Request<QueryRequest>) -> Result<Response<QueryReply>, Status> {
        self.no_state()
    }
}

#[tonic::async_trait]
impl v1::cluster_server::Cluster for WorkerService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        Ok(Response::new(StatusReply {
            cluster_id: self.remote.identity.cluster.0,
            id: self.remote.identity.id.0,
            role: "worker".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            life: self.life,
            certificate_seconds: self.remote.io.certificate_seconds(),
            expiring_certificate: self.remote.io.network.expiring_certificate(),
            log_shipping_error: self.remote.metrics.get().map(|it| it.log_shipping_error()).unwrap_or_default(),
            ..StatusReply::default()
        }))
    }

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        self.no_state()
    }

    async fn expect(&self, _: Request<ExpectRequest>) -> Result<Response<ExpectReply>, Status> {
        self.no_state()
    }

    async fn promote(&self, _: Request<PromoteRequest>) -> Result<Response<PromoteReply>, Status> {
        self.no_state()
    }

    async fn remove(&self, _: Request<RemoveRequest>) -> Result<Response<RemoveReply>, Status> {
        self.no_state()
    }

    async fn heard(&self, _: Request<HeardRequest>) -> Result<Response<HeardReply>, Status> {
        self.no_state()
    }

    async fn time(&self, _: Request<TimeRequest>) -> Result<Response<TimeReply>, Status> {
        self.no_state()
    }

    async fn r#move(&self, _: Request<MoveRequest>) -> Result<Response<MoveReply>, Status> {
        self.no_state()
    }

    async fn transfer_leader(
        &self,
        _: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        self.no_state()
    }
}
