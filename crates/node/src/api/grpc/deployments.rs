//! Registers deployments: the member asks the program for its services, and proposes what it has found.

use std::sync::Arc;

use cairn_model::error::Reject;
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::deployments_server::Deployments;
use cairn_model::proto::v1::{
    AddDeploymentReply, AddDeploymentRequest, ChangeDeployment, ChangeDeploymentReply, Deployment, DeploymentKeyReply,
    DeploymentKeyRequest, PutDeployment, reply,
};
use cairn_model::rules::workflow::object::{check_put, parse_headers};
use cairn_model::time::Monotonic;
use cairn_server::invoker::discovery::discover;
use cairn_server::invoker::endpoint::{Signer, check_url};
use cairn_server::{Caller, Server, internal};
use cairn_state::command::Checked;
use cairn_state::workflow::object;
use cairn_state::{command, format, namespace};
use tonic::{Request, Response, Status};

pub(crate) struct DeploymentsService(pub(crate) Arc<Server>);

async fn signer(server: &Server, deadline: Monotonic) -> Result<Signer, Status> {
    server.ensure_credential_key(deadline).await?;
    let signer = Signer::of(&server.reader.shared_view().map_err(internal)?.0);
    signer.ok_or_else(|| Status::unavailable("the cluster has no key to sign with yet"))
}

/// Asks a program for its services. The deployment has the id of the URL's existing one, or 0.
pub(crate) async fn examine(
    server: &Server,
    deadline: Monotonic,
    asked: AddDeploymentRequest,
) -> Result<PutDeployment, Status> {
    let url = check_url(&asked.url).map_err(Status::invalid_argument)?;
    let signer = signer(server, deadline).await?;
    server.read_barrier(deadline).await?;
    let view = server.reader.shared_view().map_err(internal)?;
    let old = object::deployments(&view.1).map_err(internal)?.into_iter().find(|it| it.url == url);
    let old = old.unwrap_or(Deployment { namespace: namespace::DEFAULT.into(), ..Deployment::default() });
    let mut headers = if asked.headers.is_empty() { old.headers } else { asked.headers };
    headers.retain(|line| !line.is_empty());
    // A released leader would drop them.
    if !headers.is_empty() && view.0.format < format::LARGE_RUNS {
        return Err(Status::failed_precondition(format!(
            "headers need format {}: upgrade all members",
            format::LARGE_RUNS
        )));
    }
    drop(view);
    let invalid = |reject: Reject| Status::invalid_argument(reject.to_string());
    let found = discover(server, &signer, &url, asked.is_http1, &parse_headers(&headers).map_err(invalid)?).await;
    let found = found.map_err(|failure| Status::failed_precondition(failure.why))?;
    let deployment = Deployment {
        id: old.id,
        role: asked.role.unwrap_or(old.role),
        namespace: if asked.namespace.is_empty() { old.namespace } else { asked.namespace },
        headers,
        ..found.deployment.unwrap_or_default()
    };
    let put = PutDeployment { deployment: Some(deployment), services: found.services, force: asked.force };
    check_put(&put).map(|()| put).map_err(invalid)
}

/// Adds a deployment for a caller that authorization has found to be root.
pub(crate) async fn add(
    server: &Server,
    (caller, deadline): (&Caller, Monotonic),
    asked: AddDeploymentRequest,
) -> Result<AddDeploymentReply, Status> {
    let put = examine(server, deadline, asked).await?;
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
