//! `cairn app`.

use cairn_model::error::Reject;
use cairn_model::proto::v1::{ApplicationRequest, ApplicationStatus, NodeReport};
use cairn_sdk::client::{Client, ClientError};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::{report, report_silent, wasm};
use crate::job::JobCommand;
use crate::output::non_empty;
use crate::{Connection, Failure, Output, output};

/// What stands for the node of a WebAssembly application, which is a job. No actor node has this name.
const JOB: &str = "(job)";

/// The commands for applications.
#[derive(Subcommand)]
pub enum AppCommand {
    /// Run a wasi:http component as a service, or upgrade it; an upgrade keeps the options that are not given
    #[command(after_help = "Example:\n  cairn app deploy hello hello.wasm --count 2")]
    Deploy(wasm::Deploy),
    /// List the applications of all actor nodes, and the WebAssembly services
    #[command(after_help = "Example:\n  cairn app list --node node1")]
    List {
        /// Only on this actor node
        #[arg(long)]
        node: Option<String>,
    },
    /// Show an application on each node, with its dependencies and checks
    #[command(after_help = "Example:\n  cairn app status shop")]
    Status(Selected),
    /// Start an application after its dependencies, on one node after another
    #[command(after_help = "Example:\n  cairn app start shop")]
    Start(Selected),
    /// Stop an application after those that depend on it, on one node after another, until it or its node is started
    #[command(after_help = "Example:\n  cairn app stop shop --node node1")]
    Stop(Selected),
    /// Stop and delete a WebAssembly service
    #[command(after_help = "Example:\n  cairn app delete hello")]
    Delete {
        /// Name of the application
        application: String,
    },
}

#[derive(Args)]
pub struct Selected {
    /// Name of the application
    application: String,
    /// Only on this actor node
    #[arg(long)]
    node: Option<String>,
}

impl AppCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let (client, output) = (connection.client()?, connection.output);
        let (wanted, node) = match self {
            Self::Deploy(deploy) => return deploy.run(connection).await,
            Self::Delete { application } => {
                let job = client.qualified(application);
                if wasm::all(&client).await?.iter().all(|it| it.name != job) {
                    return Err(Failure::Refused(format!(
                        "there is no WebAssembly service {job}; an actor node's application can only be stopped"
                    )));
                }
                return JobCommand::Delete { job }.run(connection).await;
            }
            Self::List { node } => (None, node),
            Self::Status(it) | Self::Start(it) | Self::Stop(it) => (Some(&it.application), &it.node),
        };
        let starts = matches!(self, Self::Start(_));
        // This needs no permission to view the node.
        if let (Self::Start(it) | Self::Stop(it), Some(node)) = (self, node) {
            return Ok(change(&client, output, &[node], &it.application, starts).await?.unwrap_or(0));
        }
        let jobs = if node.is_none() { wasm::all(&client).await? } else { Vec::new() };
        let mut nodes = match client.actor_nodes(node.as_deref().unwrap_or_default()).await {
            // A deployer need not be allowed to view any actor node.
            Err(ClientError::Rejected(Reject::Auth(_))) if !jobs.is_empty() => Vec::new(),
            nodes => nodes?,
        };
        let has = |all: &[ApplicationStatus], name: &str| all.iter().any(|it| it.name == name);
        let is_job =
            |name: &&String| has(&jobs, &client.qualified(name)) && !nodes.iter().any(|it| has(&it.applications, name));
        match (self, wanted.filter(is_job).map(|name| client.qualified(name))) {
            (Self::Status(_), Some(job)) => return JobCommand::Status { job }.run(connection).await,
            (Self::Start(_), Some(job)) => return JobCommand::Start { job }.run(connection).await,
            (Self::Stop(_), Some(job)) => return JobCommand::Stop { job, remove: false }.run(connection).await,
            (Self::List { .. }, _) => {
                nodes.push(NodeReport { name: JOB.into(), applications: jobs, ..Default::default() })
            }
            _ => {}
        }
        let all = nodes.iter().flat_map(|node| node.applications.iter().map(move |it| (node, it)));
        let found: Vec<_> = all.filter(|(_, it)| wanted.is_none_or(|name| it.name == *name)).collect();
        let silent = report_silent(&nodes);
        if let Some(name) = wanted.filter(|_| found.is_empty() && silent == 0) {
            return Err(Failure::Refused(format!("no actor node that you may view has an application {name:?}")));
        }
        match self {
            Self::Deploy(_) | Self::Delete { .. } | Self::List { .. } | Self::Status(_) => {
                show(output, &found, wanted.is_some())
            }
            Self::Start(it) | Self::Stop(it) => {
                let nodes: Vec<_> = found.iter().map(|(node, _)| &node.name).collect();
                return Ok(change(&client, output, &nodes, &it.application, starts).await?.unwrap_or(silent));
            }
        }
        Ok(silent)
    }
}

type Found<'a> = (&'a NodeReport, &'a ApplicationStatus);

#[derive(Serialize)]
struct Changed<'a> {
    node: &'a str,
    #[serde(flatten)]
    applications: Applications<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Applications<'a> {
    Started(&'a [String]),
    Stopped(&'a [String]),
}

/// Ends at the first node that fails, and gives the exit status of that.
async fn change(
    client: &Client,
    output: Output,
    nodes: &[&String],
    application: &str,
    starts: bool,
) -> Result<Option<i32>, Failure> {
    let verb = if starts { "started" } else { "stopped" };
    for &node in nodes {
        let asked = ApplicationRequest { node: node.clone(), name: application.into() };
        let reply = client.control_application(asked, starts).await?;
        if let Some(mut failure) = reply.failure {
            failure.text = format!("on {node}: {}", failure.text);
            return Ok(Some(report(failure)));
        }
        match output {
            Output::Json => {
                let applications =
                    if starts { Applications::Started(&reply.changed) } else { Applications::Stopped(&reply.changed) };
                output::json_line(&Changed { node, applications });
            }
            Output::Simple => output::simple(&[node, &reply.changed.join(",")]),
            Output::Table if reply.changed.is_empty() => say!("{node}: {application} was {verb} already"),
            Output::Table => say!("{node}: {verb} {}", reply.changed.join(", ")),
        }
    }
    Ok(None)
}

#[derive(Serialize)]
struct ApplicationView<'a> {
    name: &'a str,
    node: &'a str,
    version: &'a str,
    state: &'a str,
    reason: Option<&'a str>,
    dependencies: &'a [String],
    supervisor: Option<&'a str>,
    checks: Vec<CheckView<'a>>,
}

#[derive(Serialize)]
struct CheckView<'a> {
    name: &'a str,
    failure: Option<&'a str>,
}

impl<'a> ApplicationView<'a> {
    fn new((node, it): &Found<'a>) -> Self {
        let checks = it.checks.iter().map(|check| CheckView { name: &check.name, failure: non_empty(&check.failure) });
        Self {
            name: &it.name,
            node: &node.name,
            version: &it.version,
            state: &it.state,
            reason: non_empty(&it.reason),
            dependencies: &it.dependencies,
            supervisor: non_empty(&it.supervisor),
            checks: checks.collect(),
        }
    }
}

fn show(output: Output, found: &[Found<'_>], is_detailed: bool) {
    if output == Output::Json {
        return output::json_list(found.iter().map(ApplicationView::new));
    }
    let row = |(node, it): &Found<'_>| {
        let passing = it.checks.iter().filter(|check| check.failure.is_empty()).count();
        let (checks, needs) = (format!("{passing}/{}", it.checks.len()), it.dependencies.join(","));
        vec![it.name.clone(), node.name.clone(), it.version.clone(), it.state.clone(), checks, needs, it.reason.clone()]
    };
    let head = ["APPLICATION", "NODE", "VERSION", "STATE", "CHECKS", "DEPENDS ON", "REASON"];
    output::table(output, &head, &found.iter().map(row).collect::<Vec<_>>());
    let checks = found.iter().flat_map(|(node, it)| it.checks.iter().map(move |check| (node, check)));
    let checks = checks.map(|(node, check)| {
        let result = if check.failure.is_empty() { "passes".into() } else { format!("fails: {}", check.failure) };
        vec![check.name.clone(), node.name.clone(), result]
    });
    let checks: Vec<_> = checks.collect();
    if is_detailed && output == Output::Table && !checks.is_empty() {
        say!("");
        output::table(output, &["CHECK", "NODE", "RESULT"], &checks);
    }
}
