//! `cairn deployment`.

use cairn_model::limits::COUNTED_MAX;
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{
    AddDeploymentReply, AddDeploymentRequest, Deployment, DurableService, HandlerAccess, durable_service,
};
use clap::Subcommand;
use serde::Serialize;

use crate::units::{time_text, whole};
use crate::{Connection, Failure, Output, output};

/// The commands for deployments.
#[derive(Subcommand)]
pub enum DeploymentCommand {
    /// Register a program that was written with one of Restate's SDKs; new calls of its services go to it
    #[command(after_help = "Example:\n  cairn deployment add http://127.0.0.1:9080")]
    Add {
        /// Where all members reach it, such as http://127.0.0.1:9080
        url: String,
        /// Give its handlers this role's permissions: for keys, tasks, and the services of other namespaces [default: as before; '' for none]
        #[arg(long)]
        role: Option<String>,
        /// Use HTTP/1.1 even if it speaks HTTP/2
        #[arg(long)]
        http1: bool,
        /// Send this header with each request to it; can be repeated [default: as before; '' for none]
        #[arg(long = "header", value_name = "NAME: VALUE")]
        headers: Vec<String>,
        /// If the URL is registered: take the new calls back from newer deployments
        #[arg(long)]
        force: bool,
    },
    /// List deployments, their services, and their runs that have not ended
    List,
    /// Show a deployment
    #[command(after_help = "Example:\n  cairn deployment status 1")]
    Status {
        /// Its id
        #[arg(value_parser = id)]
        id: u32,
    },
    /// Remove a deployment; the state of its objects stays
    #[command(name = "delete", visible_alias = "remove")]
    #[command(after_help = "Example:\n  cairn deployment delete 1")]
    Remove {
        /// Its id
        #[arg(value_parser = id)]
        id: u32,
        /// Even if it has runs that have not ended; they become stuck
        #[arg(long)]
        force: bool,
    },
    /// Print the public key with which a deployment can verify that requests come from this cluster
    Key,
}

fn id(text: &str) -> Result<u32, String> {
    whole("id of a deployment", 1..=u32::MAX.into())(text.strip_prefix("dp_1").unwrap_or(text))
}

#[derive(Serialize)]
struct DeploymentView {
    id: u32,
    url: String,
    job: String,
    http: &'static str,
    streaming: bool,
    protocol: u32,
    sdk: String,
    namespace: String,
    role: String,
    headers: Vec<String>,
    added_at_ms: u64,
    services: Vec<String>,
}

impl DeploymentView {
    fn new(it: Deployment) -> Self {
        Self {
            id: it.id,
            url: it.url,
            job: it.job,
            http: if it.is_http1 { "1.1" } else { "2" },
            streaming: it.is_streaming,
            protocol: it.protocol,
            sdk: it.sdk,
            namespace: it.namespace,
            role: it.role,
            headers: it.headers,
            added_at_ms: it.added_at_ms,
            services: it.services,
        }
    }
}

fn service_row(service: &DurableService) -> Vec<String> {
    let kind = match service.kind() {
        durable_service::Kind::Service => "service",
        durable_service::Kind::Object => "object",
        durable_service::Kind::Workflow => "workflow",
    };
    let mark = |access| if access == HandlerAccess::Shared { " (shared)" } else { "" };
    let handlers: Vec<_> = service.handlers.iter().map(|it| format!("{}{}", it.name, mark(it.access()))).collect();
    vec![service.name.clone(), kind.into(), handlers.join(", ")]
}

fn added(output: Output, AddDeploymentReply { deployment, is_new, services }: AddDeploymentReply) {
    let (it, verb) = (deployment.unwrap_or_default(), if is_new { "added" } else { "updated" });
    let mode = if it.is_streaming { "streaming" } else { "request and response" };
    let words = format_args!("deployment {} at {} is {verb}: protocol {}, {mode}\n", it.id, it.url, it.protocol);
    output::told(output, &DeploymentView::new(it.clone()), &[it.id.to_string()], words);
    if output == Output::Table {
        output::table(output, &["NAME", "KIND", "HANDLERS"], &services.iter().map(service_row).collect::<Vec<_>>());
    }
}

const HEAD: [&str; 7] = ["ID", "AT", "NAMESPACE", "ROLE", "ADDED", "RUNS", "SERVICES"];

/// Only the deployment of a job has `version` and `instances`.
#[derive(Serialize)]
struct ListedView {
    #[serde(flatten)]
    deployment: DeploymentView,
    runs: u64,
    current: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    instances: Option<u32>,
}

impl ListedView {
    fn new(Listed { deployment, runs, current, version, instances }: Listed) -> Self {
        let deployment = DeploymentView::new(deployment.unwrap_or_default());
        let is_job = !deployment.job.is_empty();
        Self { deployment, runs, current, version: is_job.then_some(version), instances: is_job.then_some(instances) }
    }
}

fn listed_row(Listed { deployment, runs, current, version, instances }: Listed) -> Vec<String> {
    let it = deployment.unwrap_or_default();
    let name = |name: &String| if current.contains(name) { name.clone() } else { format!("({name})") };
    let services = it.services.iter().map(name).collect::<Vec<_>>().join(" ");
    let runs = format!("{runs}{}", if runs >= COUNTED_MAX as u64 { "+" } else { "" });
    let at = if it.job.is_empty() { it.url } else { format!("job {}, version {version}, {instances} healthy", it.job) };
    vec![it.id.to_string(), at, it.namespace, it.role, time_text(it.added_at_ms), runs, services]
}

fn list(output: Output, all: Vec<Listed>) {
    match output {
        Output::Json => output::json_list(all.into_iter().map(ListedView::new)),
        _ => output::table(output, &HEAD, &all.into_iter().map(listed_row).collect::<Vec<_>>()),
    }
}

#[derive(Serialize)]
struct PublicKey<'a> {
    key: &'a str,
}

impl DeploymentCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, output) = (connection.client()?, connection.output);
        match self {
            Self::Add { url, role, http1, headers, force } => {
                let (role, namespace) = (role.clone(), connection.namespace.clone().unwrap_or_default());
                let asked = AddDeploymentRequest {
                    url: url.clone(),
                    is_http1: *http1,
                    role,
                    namespace,
                    headers: headers.clone(),
                    force: *force,
                };
                let reply = client.add_deployment(asked).await?;
                let known = reply.deployment.clone().filter(|_| !reply.is_new);
                added(output, reply);
                let Some(known) = known else { return Ok(()) };
                for Listed { deployment, mut current, .. } in client.deployments().await.unwrap_or_default() {
                    current.retain(|name| known.services.contains(name));
                    if let Some(other) = deployment.filter(|it| it.id != known.id && !current.is_empty()) {
                        tell!(
                            "warning: new calls of {} still go to deployment {}; --force takes them back",
                            current.join(", "),
                            other.id
                        );
                    }
                }
            }
            Self::Status { id } => {
                let found = client
                    .deployments()
                    .await?
                    .into_iter()
                    .find(|it| it.deployment.as_ref().is_some_and(|it| it.id == *id));
                let found = found.ok_or_else(|| {
                    Failure::Refused(format!("there is no deployment {id}; see: cairn deployment list"))
                })?;
                output::one(output, &ListedView::new(found.clone()), &HEAD, &listed_row(found));
            }
            Self::List => {
                let (mut all, wanted) =
                    (client.deployments().await?, connection.namespace.as_ref().filter(|it| !it.is_empty()));
                all.retain(|it| {
                    wanted.is_none_or(|wanted| it.deployment.as_ref().is_some_and(|it| it.namespace == *wanted))
                });
                list(output, all);
            }
            Self::Remove { id, force } => {
                let it = client.remove_deployment(*id, *force).await?;
                output::told(
                    output,
                    &DeploymentView::new(it),
                    &[id.to_string()],
                    format_args!("deployment {id} is removed"),
                );
            }
            Self::Key => {
                let key = client.deployment_key().await?;
                output::told(output, &PublicKey { key: &key }, &[&key], format_args!("{key}"));
            }
        }
        Ok(())
    }
}
