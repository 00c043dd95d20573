//! Commands that run as part of an attempt: `cairn task exec`.

use std::io;
use std::sync::Arc;

use cairn_model::ids::Token;
use cairn_model::io::FORWARDED;
use cairn_model::io::{Channel, Launcher, as_member};
use cairn_model::proto::v1::TaskSpec;
use cairn_model::proto::v1::exec_client::ExecClient;
use cairn_model::proto::v1::{ContainerCommand, ExecInput, ExecOutput, NamespacePermission, exec_server};
use cairn_server::Server;
use cairn_state::{audit, restore, task};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::worker_access::{Access, Reached};

/// The gRPC service.
pub(crate) struct ExecService {
    pub(crate) launcher: Option<Arc<dyn Launcher>>,
    /// A server passes calls for other workers on.
    pub(crate) server: Option<Arc<Server>>,
}

/// What the audit log has before a command that does not run like its container's program. Values may be secrets.
fn describe(ContainerCommand { user, dir, env, command: _ }: &ContainerCommand) -> String {
    let names = env.iter().map(|variable| ("-e", variable.split('=').next().unwrap_or_default()));
    let options = [("-u", &**user), ("-w", &**dir)].into_iter().chain(names).filter(|(_, value)| !value.is_empty());
    options.map(|(option, value)| format!("{option} {value:.100?} ")).collect()
}

#[tonic::async_trait]
impl exec_server::Exec for ExecService {
    type RunStream = BoxStream<'static, Result<ExecOutput, Status>>;

    async fn run(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::RunStream>, Status> {
        let server = self.server.as_ref().map(|server| (server, Access::of(server, &request)));
        let is_forwarded = request.metadata().contains_key(FORWARDED);
        let mut rest = request.into_inner();
        let first = rest.message().await?.unwrap_or_default();
        let start = first.start.clone().unwrap_or_default();
        let settings = start.in_container.as_ref().map(describe).unwrap_or_default();
        let spec =
            TaskSpec { command: start.in_container.map_or(start.command, |it| it.command), ..Default::default() };
        task::check_submitted(Some(&spec)).map_err(|reject| Status::invalid_argument(reject.to_string()))?;
        let input = messages(first, rest);
        let token = start.token;
        if let Some((server, access)) = server {
            let Reached { worker, name } = access.reach((start.task, token), NamespacePermission::Exec).await?;
            // The attempt is the original cluster's, and a released worker does not check whose call this is.
            if restore::is_held(&server.reader.shared_view().map_err(cairn_server::internal)?.0) {
                return Err(Status::failed_precondition(cairn_model::rules::restore::IS_HELD));
            }
            let command = shlex::try_join(spec.command.iter().map(String::as_str)).unwrap_or_default();
            access.audit(audit::entry("exec", name, settings + &command)).await?;
            if worker != server.identity.id {
                return match super::worker_access::promptly(server, forward(access.channel(worker)?, input)).await {
                    Ok(output) => Ok(output.map(StreamExt::boxed)),
                    Err(status) if status.code() == tonic::Code::Unimplemented => {
                        Err(Status::failed_precondition(format!("worker {worker} must be upgraded for this")))
                    }
                    Err(status) if status.code() == tonic::Code::Unavailable => {
                        Err(Status::unavailable(format!("worker {worker} cannot be reached: {}", status.message())))
                    }
                    Err(status) => Err(status),
                };
            }
        } else if !is_forwarded {
            return Err(Status::unavailable("this worker keeps no state; ask a server"));
        }
        let launcher = self.launcher.as_ref().ok_or_else(|| Status::not_found("this node runs no tasks"))?;
        let output = launcher.exec(Token(token), input).map_err(move |error| match error.kind() {
            io::ErrorKind::NotFound => Status::not_found(format!("attempt {token} does not run")),
            io::ErrorKind::Unsupported => Status::failed_precondition(format!(
                "attempt {token} cannot run commands: it is a VM, or was started by an older version"
            )),
            _ => Status::aborted(format!("attempt {token} has ended, or its shim: {error}")),
        });
        Ok(Response::new(output.boxed()))
    }
}

/// The caller's messages, until they end or fail.
fn messages(first: ExecInput, rest: Streaming<ExecInput>) -> BoxStream<'static, ExecInput> {
    let rest = stream::unfold(rest, |mut rest| async move { Some((rest.message().await.ok()??, rest)) });
    stream::iter([first]).chain(rest).boxed()
}

fn forward(
    to: Channel,
    input: impl Stream<Item = ExecInput> + Send + 'static,
) -> BoxFuture<'static, Result<Response<Streaming<ExecOutput>>, Status>> {
    Box::pin(async move { ExecClient::new(to).run(as_member(input)).await })
}
