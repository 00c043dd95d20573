//! Registers deployments: the member asks the program for its services, and proposes what it has found.

use std::sync::Arc;

use cairn_model::error::Reject;
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::deployments_server::Deployments;
use cairn_model::proto::v1::{
    AddDeploymentReply, AddDeploymentRequest, ChangeDeployment, ChangeDeploymentReply, DeploymentKeyReply,
    DeploymentKeyRequest, reply,
};
use cairn_model::time::Monotonic;
use cairn_server::invoker::discovery::discover;
use cairn_server::invoker::endpoint::{Signer, check_url};
use cairn_server::{Caller, Server, internal};
use cairn_state::command::Checked;
use cairn_state::workflow::object;
use cairn_state::{command, namespace};
use tonic::{Request, Response, Status};

pub(super) struct DeploymentsService(pub(super) Arc<Server>);

async fn signer(server: &Server, deadline: Monotonic) -> Result<Signer, Status> {
    server.ensure_credential_key(deadline).await?;
    let signer = Signer::of(&server.reader.shared_view().map_err(internal)?.0);
    signer.ok_or_else(|| Status::unavailable("the cluster has no key to sign with yet"))
}

/// Adds a deployment for a caller that admission has found to be root.
pub(super) async fn add(
    server: &Server,
    (caller, deadline): (&Caller, Monotonic),
    asked: AddDeploymentRequest,
) -> Result<AddDeploymentReply, Status> {
    let url = check_url(&asked.url).map_err(Status::invalid_argument)?;
    let found = discover(&server.io, &signer(server, deadline).await?, &url, asked.is_http1).await;
    let mut put = found.map_err(|failure| Status::failed_precondition(failure.why))?;
    let deployment = put.deployment.get_or_insert_default();
    server.read_barrier(deadline).await?;
    let known = server.reader.shared_view().and_then(|view| object::deployments(&view.1)).map_err(internal)?;
    let (role, space) = known
        .into_iter()
        .find(|it| it.url == url)
        .map_or(("".into(), namespace::DEFAULT.into()), |it| (it.role, it.namespace));
    deployment.role = asked.role.unwrap_or(role);
    deployment.namespace = if asked.namespace.is_empty() { space } else { asked.namespace };
    let (services, change) = (put.services.clone(), Some(Change::Put(put)));
    let command = Checked::new(caller.command(Kind::ChangeDeployment(ChangeDeployment { change })));
    match server.execute(command.map_err(|it| Status::invalid_argument(it.to_string()))?, deadline).await?.kind {
        Some(reply::Kind::ChangeDeployment(ChangeDeploymentReply { deployment, is_new, .. })) => {
            server.deployed.notify_one();
            Ok(AddDeploymentReply { deployment, is_new, services })
        }
        Some(reply::Kind::Rejection(it)) if let Some(reject) = command::reject(&it) => Err(match reject {
            Reject::Auth(_) => Status::permission_denied(reject.to_string()),
            Reject::Conflict(_) => Status::already_exists(reject.to_string()),
            _ => Status::invalid_argument(reject.to_string()),
        }),
        _ => Err(Status::internal("the reply is from a newer version")),
    }
}

#[tonic::async_trait]
impl Deployments for DeploymentsService {
    async fn add(&self, request: Request<AddDeploymentRequest>) -> Result<Response<AddDeploymentReply>, Status> {
        let (caller, deadline) = (Caller::of(&request), self.0.deadline(&request));
        add(&self.0, (&caller, deadline), request.into_inner()).await.map(Response::new)
    }

    async fn key(&self, request: Request<DeploymentKeyRequest>) -> Result<Response<DeploymentKeyReply>, Status> {
        Ok(Response::new(DeploymentKeyReply { key: signer(&self.0, self.0.deadline(&request)).await?.public }))
    }
}
