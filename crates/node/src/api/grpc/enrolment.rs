//! The `Enrolment` service: certificates for workers, and their status for clients.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::io::certificates::{self, pem};
use cairn_model::limits::PINNED_BYTES_MAX;
use cairn_model::problems::members::explained;
use cairn_model::proto::v1::enrolment_server::Enrolment;
use cairn_model::proto::v1::{
    AuthoritiesReply, AuthoritiesRequest, CertifyReply, CertifyRequest, Member, MemberRole, ProbeWorkerReply,
    ProbeWorkerRequest,
};
use cairn_sdk::client::Client;
use cairn_server::{Caller, Server, internal};
use cairn_state::member;
use tonic::{Request, Response, Status};

/// Less than the second for which a client waits.
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);

pub(crate) struct EnrolmentService(pub(crate) Arc<Server>);

/// What a join token needs to pin this server's CAs.
pub(crate) fn pins(server: &Server) -> Result<String, Status> {
    let authorities = server.certificates()?.authorities();
    match authorities.iter().map(Vec::len).sum::<usize>() {
        ..=PINNED_BYTES_MAX => Ok(certificates::pins(&authorities)),
        bytes => Err(Status::failed_precondition(format!(
            "the servers' tls_ca has {bytes} bytes of certificates, and a join token pins at most {PINNED_BYTES_MAX}"
        ))),
    }
}

impl EnrolmentService {
    /// The row of a worker-only node.
    fn worker(&self, id: NodeId) -> Result<Option<Member>, Status> {
        let found = member::find(&self.0.reader.shared_view().map_err(internal)?.1, id).map_err(internal)?;
        Ok(found.filter(|it| it.role() == MemberRole::Worker))
    }
}

#[tonic::async_trait]
impl Enrolment for EnrolmentService {
    async fn authorities(&self, _: Request<AuthoritiesRequest>) -> Result<Response<AuthoritiesReply>, Status> {
        let (tls, seed) = self.0.worker_authority()?;
        Ok(Response::new(AuthoritiesReply {
            servers: pem(&tls.authorities()),
            workers: tls.worker_authority(&seed).map_err(internal)?,
        }))
    }

    async fn certify(&self, request: Request<CertifyRequest>) -> Result<Response<CertifyReply>, Status> {
        let id = Caller::of(&request)
            .worker()
            .map(NodeId)
            .ok_or_else(|| Status::permission_denied("only a worker gets a certificate"))?;
        if !self.worker(id)?.is_some_and(|it| it.is_certified) {
            return Err(Status::failed_precondition(format!(
                "worker {id} was removed, or has a certificate of its own"
            )));
        }
        let (tls, seed) = self.0.worker_authority()?;
        let issued = tls.issue(&seed, id, &request.get_ref().public_key, self.0.io.clock.wall());
        Ok(Response::new(CertifyReply {
            certificate: issued.map_err(|fault| Status::invalid_argument(fault.to_string()))?,
        }))
    }

    async fn probe(&self, request: Request<ProbeWorkerRequest>) -> Result<Response<ProbeWorkerReply>, Status> {
        let id = NodeId(request.get_ref().id);
        // A server's status has more than this caller may see.
        let found = if self.worker(id)?.is_some() { self.0.worker_channel(id)? } else { None };
        let (_, channel) = found.ok_or_else(|| Status::not_found(format!("there is no worker-only node {id}")))?;
        Ok(Response::new(match explained(self.0.io.clock.timeout(PROBE_TIMEOUT, Client::probe(channel)).await) {
            Ok((is_serving, status)) => ProbeWorkerReply { is_serving, status: Some(status), failure: String::new() },
            Err(failure) => ProbeWorkerReply { failure, ..ProbeWorkerReply::default() },
        }))
    }
}
