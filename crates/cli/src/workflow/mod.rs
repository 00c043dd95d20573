//! `cairn workflow`.

pub(crate) mod deployment;
mod filter;
pub(crate) mod object;
mod show;

use cairn_model::limits::RUNS_LIVE_MAX;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{
    CancelRun, ConfigureWorkflow, DeleteRun, GetRunReply, PauseRun, ResetRun, ResumeRun, RetryRun, Run, RunEntry,
    RunState, SignalRun, StartRun, invocation,
};
use cairn_model::rules::workflow::object::{parse_deployment, parse_id};
use cairn_model::rules::workflow::{is_ended, state_name};
use cairn_sdk::client::Client;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::filter::{Filter, Target};
use crate::{Connection, Failure, output, units};

/// The argument that names a run.
#[derive(Args)]
pub struct Name {
    /// Workflow and id of the run, as in orders/4711, or the invocation id of a call
    #[arg(value_name = "WORKFLOW/ID")]
    run: RunRef,
}

/// A run as the user has named it.
#[derive(Clone)]
enum RunRef {
    Named(String, String),
    Invocation(String),
}

impl std::str::FromStr for RunRef {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/') {
            Some((workflow, id)) if !workflow.is_empty() && !id.is_empty() => {
                Ok(Self::Named(workflow.into(), id.into()))
            }
            _ if parse_id(text).is_some() => Ok(Self::Invocation(text.into())),
            _ => Err("a run is named by its workflow and its id, as in orders/4711, or by an invocation id"),
        }
    }
}

impl RunRef {
    /// Its workflow and its id.
    async fn resolve(&self, client: &Client) -> Result<(String, String), Failure> {
        Ok(match self {
            Self::Named(workflow, id) => (workflow.clone(), id.clone()),
            Self::Invocation(id) => {
                client.invocation(id, std::time::Duration::ZERO).await.map(|it| (it.workflow, it.id))?
            }
        })
    }
}

/// The commands for workflows.
#[derive(Subcommand)]
pub enum WorkflowCommand {
    /// Start a run; repeating this with the same id and input has no effect
    #[command(after_help = "Example:\n  cairn workflow start orders 4711 '{\"item\":\"tea\"}'")]
    Start {
        /// Workflow
        workflow: String,
        /// Id of the run, such as an order number
        id: String,
        /// Input as JSON
        #[arg(default_value = "null")]
        input: String,
    },
    /// Show a run: its version and host, and what it waits for
    #[command(after_help = "Example:\n  cairn workflow status orders/4711")]
    Status(Name),
    /// Show a run's journal: steps with their results, sleeps and signals
    ///
    /// What -o json prints can be replayed through other code, see `cairn::workflow::Host::replay`.
    #[command(after_help = "Example:\n  cairn workflow history orders/4711")]
    History(Name),
    /// Send a run a signal
    #[command(after_help = "Example:\n  cairn workflow signal orders/4711 approved '\"ann\"'")]
    Signal {
        #[command(flatten)]
        run: Name,
        /// Name of the signal
        signal: String,
        /// Value as JSON
        #[arg(default_value = "null")]
        value: String,
        /// Start the run with this input, as JSON, if there is none
        #[arg(long, value_name = "INPUT")]
        start: Option<String>,
        /// Idempotency key: a second signal with this key has no effect
        #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
        key: Option<String>,
    },
    /// Wait for a run to end, and print its result as JSON; the exit status is 1 if it failed or was cancelled
    #[command(after_help = "Example:\n  cairn workflow result orders/4711")]
    Result(Name),
    /// Cancel a run with its child runs and tasks; its handler can compensate
    #[command(after_help = "Examples:\n  \
        cairn workflow cancel orders/4711\n  \
        cairn workflow cancel --all orders --until 30d --dry-run")]
    Cancel {
        #[command(flatten)]
        target: Target,
        /// End it at once, without its handler
        #[arg(long)]
        force: bool,
    },
    /// End a run and its children at once, without their handlers; short for cancel --force
    #[command(after_help = "Example:\n  cairn workflow kill orders/4711")]
    Kill(Target),
    /// Keep a run from starting further steps until it is resumed; it counts as stuck, and holds its object
    #[command(after_help = "Example:\n  cairn workflow pause orders/4711")]
    Pause(Target),
    /// Resume a run that is stuck or paused, or start the next attempt of a failing one at once
    #[command(visible_alias = "resume")]
    #[command(after_help = "Examples:\n  cairn workflow retry orders/4711\n  cairn workflow retry --all orders")]
    Retry {
        #[command(flatten)]
        target: Target,
        /// Move the call to the deployment with this id, or to "latest"; its journal is replayed on that code
        #[arg(long, value_name = "ID", value_parser = parse_deployment)]
        deployment: Option<u32>,
        /// Move the run of a workflow host to this version; its journal is replayed on that code
        #[arg(long, value_name = "N", conflicts_with = "deployment")]
        to_version: Option<u32>,
    },
    /// Remove a step and everything after it from a run's journal, and resume the run there
    ///
    /// Steps run again with the same idempotency keys, and writes to the store are repeated. Signals stay.
    #[command(after_help = "Example:\n  cairn workflow reset orders/4711 --to charge")]
    Reset {
        #[command(flatten)]
        run: Name,
        /// Name of the step, or the number of a call as `history` shows it; 1 starts over
        #[arg(long, value_name = "STEP")]
        to: String,
    },
    /// Delete a run that has ended, which frees its id
    #[command(after_help = "Example:\n  cairn workflow delete orders/4711")]
    Delete(Target),
    /// List runs
    #[command(after_help = "Examples:\n  cairn workflow list orders --since 1h\n  cairn workflow list --stuck")]
    List {
        /// Only runs of this workflow
        workflow: Option<String>,
        /// Only stuck runs; short for --state stuck
        #[arg(long, conflicts_with = "state")]
        stuck: bool,
        #[command(flatten)]
        filter: Filter,
    },
    /// Show or change a workflow's limit of concurrent runs, and how long its ended runs are kept
    #[command(after_help = "Example:\n  cairn workflow configure orders --max-runs 50 --retention 30d")]
    Configure {
        /// Workflow
        workflow: String,
        /// Maximum number of concurrent runs in the cluster, or "off"; further runs queue [default: off]
        #[arg(long, value_name = "COUNT", value_parser = max_runs)]
        max_runs: Option<u64>,
        /// How long ended runs are kept, such as 30d [default: 1d]
        #[arg(long, value_name = "DURATION", value_parser = units::span)]
        retention: Option<std::time::Duration>,
    },
}

fn max_runs(text: &str) -> Result<u64, String> {
    let count = units::whole("number of runs", 1..=RUNS_LIVE_MAX);
    if text == "off" { Ok(0) } else { count(text).map_err(|why| format!("{why}, or \"off\"")) }
}

#[derive(Serialize)]
struct ChangedRun<'a> {
    workflow: &'a str,
    id: &'a str,
    #[serde(flatten)]
    effect: Option<Effect<'a>>,
}

/// What a command reports of a run besides its name.
#[derive(Serialize)]
#[serde(untagged)]
enum Effect<'a> {
    Start { started: bool },
    Signal { signal: &'a str, started: bool, changed: bool },
    Cancel { forced: bool, changed: bool },
    Pause { changed: bool },
    Reset { to: &'a str },
}

impl WorkflowCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let (client, out) = (connection.client()?, connection.output);
        let told = |(workflow, id): (&str, &str), what: &str, effect: Option<Effect<'_>>| {
            let document = ChangedRun { workflow, id, effect };
            let words = format!("{workflow}/{id} {what}");
            output::told(out, &document, &[&words], format_args!("{words}"));
        };
        match self {
            Self::Start { workflow, id, input } => {
                let start = Change::Start(StartRun { input: input.clone().into() });
                let started = client.change_run(workflow, id, start).await?.started;
                let what = if started { "is started" } else { "was there already" };
                told((workflow, id), what, Some(Effect::Start { started }));
            }
            Self::Signal { run: Name { run }, signal, value, start, key } => {
                let (workflow, id) = &run.resolve(&client).await?;
                let (name, value, start) = (signal.clone(), value.clone().into(), start.clone().map(Into::into));
                let change = SignalRun { name, value, start, idempotency_key: key.clone().unwrap_or_default() };
                let reply = client.change_run(workflow, id, Change::Signal(change)).await?;
                let what = format!("has the signal {signal}{}", if reply.is_repeat { " already" } else { "" });
                told(
                    (workflow, id),
                    &what,
                    Some(Effect::Signal { signal, started: reply.started, changed: !reply.is_repeat }),
                );
            }
            Self::Cancel { target, .. } | Self::Kill(target) => {
                let force = !matches!(self, Self::Cancel { force: false, .. });
                let change = Change::Cancel(CancelRun { force });
                let Some((workflow, id)) = &target.one(&client).await? else {
                    target.change_all(out, &client, change, "cancelled", |run| !is_ended(run)).await?;
                    return Ok(0);
                };
                let is_repeat = client.change_run(workflow, id, change).await?.is_repeat;
                // The user may be allowed to cancel the run but not to read it.
                let run = client.get_run(workflow, id, u64::MAX - 1).await.ok().and_then(|found| found.run);
                let what = after_cancel(run.as_ref(), force, is_repeat);
                told((workflow, id), &what, Some(Effect::Cancel { forced: force, changed: !is_repeat }));
            }
            Self::Pause(target) => {
                let change = Change::Pause(PauseRun {});
                let Some((workflow, id)) = &target.one(&client).await? else {
                    return target
                        .change_all(out, &client, change, "paused", |run| {
                            run.state() == RunState::Running && has_begun(run)
                        })
                        .await
                        .map(|()| 0);
                };
                let is_repeat = client.change_run(workflow, id, change).await?.is_repeat;
                told(
                    (workflow, id),
                    if is_repeat {
                        "was paused or stuck already"
                    } else {
                        "starts no further step until: cairn workflow resume"
                    },
                    Some(Effect::Pause { changed: !is_repeat }),
                );
            }
            Self::Retry { target, deployment, to_version } => {
                let (change, applies): (_, fn(&Run) -> bool) = match (*deployment, *to_version) {
                    (None, None) => (Change::Retry(RetryRun {}), |run| run.state() == RunState::Stuck || run.is_paused),
                    (deployment, version) => {
                        (Change::Resume(ResumeRun { deployment, version }), |run| !is_ended(run) && has_begun(run))
                    }
                };
                let Some((workflow, id)) = &target.one(&client).await? else {
                    return target.change_all(out, &client, change, "resumed", applies).await.map(|()| 0);
                };
                client.change_run(workflow, id, change).await?;
                told((workflow, id), "goes on", None);
            }
            Self::Delete(target) => {
                let change = Change::Delete(DeleteRun {});
                let Some((workflow, id)) = &target.one(&client).await? else {
                    return target.change_all(out, &client, change, "deleted", is_ended).await.map(|()| 0);
                };
                client.change_run(workflow, id, change).await?;
                told((workflow, id), "is deleted", None);
            }
            Self::Reset { run: Name { run }, to } => {
                let (workflow, id) = &run.resolve(&client).await?;
                client.change_run(workflow, id, Change::Reset(ResetRun::to(to))).await?;
                told((workflow, id), &format!("goes on from {to}"), Some(Effect::Reset { to }));
            }
            Self::Status(Name { run }) => {
                let name = &run.resolve(&client).await?;
                let found = find(&client, name, u64::MAX - 1).await?;
                let end = match found.run.as_ref().filter(|run| run.state() == RunState::Failed) {
                    Some(run) => find(&client, name, run.entries - 1).await?.entries.pop(),
                    None => None,
                };
                show::status(out, &found, &end.unwrap_or_default().error);
            }
            Self::History(name) => show::history(out, &journal(&client, &name.run.resolve(&client).await?).await?),
            Self::Result(Name { run }) => {
                let (workflow, id) = &run.resolve(&client).await?;
                let (run, end) = client.run_result(workflow, id).await?;
                if run.state() != RunState::Succeeded {
                    let why = if run.state() == RunState::Cancelled { "was cancelled" } else { &end.error };
                    return Err(Failure::Refused(format!("{workflow}/{id}: {why}")));
                }
                output::value(String::from_utf8_lossy(&end.value).as_bytes());
            }
            Self::List { workflow, stuck, filter } => {
                let (workflow, state) = (workflow.as_deref().unwrap_or_default(), stuck.then_some(RunState::Stuck));
                show::list(out, &filter.find(&client, workflow, state).await?);
            }
            Self::Configure { workflow, max_runs, retention } => {
                let retention_ms = retention.map(|span| span.as_millis() as u64);
                let configure = ConfigureWorkflow { workflow: workflow.clone(), max_runs: *max_runs, retention_ms };
                show::settings(out, &client.configure_workflow(configure).await?);
            }
        }
        Ok(0)
    }
}

fn has_begun(run: &Run) -> bool {
    run.invocation.as_ref().is_none_or(|it| it.stage() == invocation::Stage::Admitted)
}

/// What a cancellation has done.
fn after_cancel(run: Option<&Run>, force: bool, is_repeat: bool) -> String {
    let is_hindered =
        |run: &Run| run.invocation.is_some() && !is_ended(run) && !(run.trouble.is_empty() && run.blocked.is_empty());
    match run.map(Run::state) {
        Some(state) if is_repeat && run.is_some_and(is_ended) => format!("had ended already: {}", state_name(state)),
        _ if force => "has ended".into(),
        Some(RunState::Stuck) => "is stuck, and learns of its cancellation after a retry; --force ends it now".into(),
        _ if is_repeat => "was told before that it is cancelled; --force ends it now".into(),
        _ if run.is_some_and(is_hindered) => {
            "is told that it is cancelled; if its handler keeps failing or stays blocked, --force ends it".into()
        }
        _ => "is told that it is cancelled".into(),
    }
}

async fn find(client: &Client, (workflow, id): &(String, String), from: u64) -> Result<GetRunReply, Failure> {
    let reply = client.get_run(workflow, id, from).await?;
    let missing = || Failure::Refused(format!("there is no run {workflow}/{id}; see: cairn workflow list {workflow}"));
    if reply.run.is_some() { Ok(reply) } else { Err(missing()) }
}

/// Reads a run's whole journal, page by page.
async fn journal(client: &Client, name: &(String, String)) -> Result<Vec<RunEntry>, Failure> {
    let (mut entries, mut identity) = (Vec::new(), None);
    loop {
        let found = find(client, name, entries.len() as u64).await?;
        let run = found.run.unwrap_or_default();
        let now = (run.number, run.generation, run.resets);
        if identity.replace(now).is_some_and(|before| before != now) {
            // The journal was replaced between two pages, so start over.
            entries.clear();
            continue;
        }
        entries.extend(found.entries);
        if entries.len() as u64 >= run.entries {
            return Ok(entries);
        }
    }
}
