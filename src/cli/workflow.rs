//! `cairn workflow`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::output;
use super::units::time_text;
use super::{Connection, Failure, Output};
use crate::client::Client;
use crate::limits::{RUN_BYTES_MAX, RUN_ENTRIES_MAX};
use crate::proto::v1::change_run::Change;
use crate::proto::v1::run_entry::Kind;
use crate::proto::v1::{
    CancelRun, GetRunReply, ListRuns, RetryRun, Run, RunEntry, RunName, RunState, SignalRun, StartRun,
};
use crate::workflow::history;

/// Which run.
#[derive(Args)]
pub struct Name {
    /// Workflow and id of the run, as in orders/4711
    #[arg(value_name = "WORKFLOW/ID", value_parser = name)]
    run: (String, String),
}

fn name(text: &str) -> Result<(String, String), String> {
    match text.split_once('/') {
        Some((workflow, id)) if !workflow.is_empty() && !id.is_empty() => Ok((workflow.into(), id.into())),
        _ => Err("a run is named by its workflow and its id, as in orders/4711".into()),
    }
}

/// The commands for workflows.
#[derive(Subcommand)]
pub enum WorkflowCommand {
    /// Start a run; one of the same id with the same input is the same run
    Start {
        /// Workflow
        workflow: String,
        /// Id of the run, which says what it is about, as the number of an order
        id: String,
        /// Input as JSON
        #[arg(default_value = "null")]
        input: String,
    },
    /// Show a run: its version and host, and what it waits for
    Status(Name),
    /// Show a run's journal: steps with their results, sleeps and signals
    ///
    /// What -o json prints can be tried with other code, see `cairn::workflow::Host::replay`.
    History(Name),
    /// Send a run a signal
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
    },
    /// Wait for a run to end, and print its result as JSON; the exit status is 1 if it failed or was cancelled
    Result(Name),
    /// Cancel a run, and those that it waits for: its code can undo what it has done
    Cancel {
        #[command(flatten)]
        run: Name,
        /// End it at once, without its code
        #[arg(long)]
        force: bool,
    },
    /// Have a run go on that is stuck
    Retry(Name),
    /// List runs
    List {
        /// Only those of this workflow
        workflow: Option<String>,
        /// Only those that are stuck
        #[arg(long)]
        stuck: bool,
    },
}

fn state(run: &Run) -> &'static str {
    match run.state() {
        RunState::Running => "running",
        RunState::Stuck => "stuck",
        RunState::Succeeded => "succeeded",
        RunState::Failed => "failed",
        RunState::Cancelled => "cancelled",
        RunState::Unspecified => "unknown",
    }
}

fn time(at_ms: u64) -> String {
    if at_ms == 0 { String::new() } else { time_text(at_ms) }
}

/// What a run waits for, in words.
fn waits(run: &Run) -> String {
    let due = run.timers.iter().map(|timer| timer.due_ms).min();
    match (run.state(), due) {
        (RunState::Running, _) if run.host == 0 => "a host".into(),
        (RunState::Running, Some(due)) if run.idle => format!("{} until {}", run.waits_for, time_text(due)),
        (RunState::Running, _) => run.waits_for.clone(),
        _ => String::new(),
    }
}

fn run_json(run: &Run) -> Value {
    json!({
        "workflow": run.workflow,
        "id": run.id,
        "version": run.version,
        "state": state(run),
        "waits_for": waits(run),
        "waits_since_ms": run.waits_since_ms,
        "trouble": run.trouble,
        "entries": run.entries,
        "bytes": run.bytes,
        "cancelled": run.cancelled,
        "started_at_ms": run.started_at_ms,
        "ended_at_ms": run.ended_at_ms,
    })
}

impl WorkflowCommand {
    /// Runs the command and gives the exit status.
    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        let told = |words: String, document: Value| {
            let row = [words.clone()];
            output::told(connection.output, &document, &row, format_args!("{words}"));
        };
        match self {
            Self::Start { workflow, id, input } => {
                let start = Change::Start(StartRun { input: input.clone().into() });
                let reply = client.change_run(workflow, id, start).await?;
                let what = if reply.started { "is started" } else { "was there already" };
                told(
                    format!("{workflow}/{id} {what}"),
                    json!({ "workflow": workflow, "id": id, "started": reply.started }),
                );
            }
            Self::Signal { run: Name { run: (workflow, id) }, signal, value, start } => {
                let (name, value) = (signal.clone(), value.clone().into());
                let change = SignalRun { name, value, start: start.clone().map(Into::into) };
                let reply = client.change_run(workflow, id, Change::Signal(change)).await?;
                let document = json!({ "workflow": workflow, "id": id, "signal": signal, "started": reply.started });
                told(format!("{workflow}/{id} has the signal {signal}"), document);
            }
            Self::Cancel { run: Name { run: (workflow, id) }, force } => {
                client.change_run(workflow, id, Change::Cancel(CancelRun { force: *force })).await?;
                let what = if *force { "has ended" } else { "is told that it is cancelled" };
                told(format!("{workflow}/{id} {what}"), json!({ "workflow": workflow, "id": id, "forced": force }));
            }
            Self::Retry(Name { run: (workflow, id) }) => {
                client.change_run(workflow, id, Change::Retry(RetryRun {})).await?;
                told(format!("{workflow}/{id} goes on"), json!({ "workflow": workflow, "id": id }));
            }
            Self::Status(name) => status(connection.output, &find(&client, name, 0).await?),
            Self::History(name) => show_history(connection.output, &journal(&client, name).await?),
            Self::Result(Name { run: (workflow, id) }) => {
                let (run, end) = client.run_result(workflow, id).await?;
                if run.state() != RunState::Succeeded {
                    let why = if run.state() == RunState::Cancelled { "was cancelled" } else { &end.error };
                    return Err(Failure::Refused(format!("{workflow}/{id}: {why}")));
                }
                say!("{}", String::from_utf8_lossy(&end.value));
            }
            Self::List { workflow, stuck } => list(connection.output, &client, workflow.as_deref(), *stuck).await?,
        }
        Ok(0)
    }
}

async fn find(client: &Client, Name { run: (workflow, id) }: &Name, from: u64) -> Result<GetRunReply, Failure> {
    let reply = client.get_run(workflow, id, from).await?;
    let missing = || Failure::Refused(format!("there is no run {workflow}/{id}; see: cairn workflow list {workflow}"));
    if reply.run.is_some() { Ok(reply) } else { Err(missing()) }
}

/// All of a run's journal.
async fn journal(client: &Client, name: &Name) -> Result<Vec<RunEntry>, Failure> {
    let mut entries = Vec::new();
    loop {
        let found = find(client, name, entries.len() as u64).await?;
        let all = found.run.map_or(0, |run| run.entries);
        let is_last = found.entries.is_empty();
        entries.extend(found.entries);
        if is_last || entries.len() as u64 >= all {
            return Ok(entries);
        }
    }
}

fn status(output: Output, found: &GetRunReply) {
    let Some(run) = &found.run else { return };
    if output == Output::Json {
        let mut document = run_json(run);
        document["host"] = json!(found.host);
        return output::json(&document);
    }
    let mut rows = vec![
        ("run", format!("{}/{}", run.workflow, run.id)),
        ("state", state(run).into()),
        ("version", run.version.to_string()),
        ("host", found.host.clone()),
        ("started", time(run.started_at_ms)),
        ("ended", time(run.ended_at_ms)),
        ("waits for", waits(run)),
        ("since", if waits(run).is_empty() { String::new() } else { time(run.waits_since_ms) }),
        ("last error", run.trouble.clone()),
        ("journal", format!("{} entries, {}", run.entries, super::units::bytes_text(run.bytes))),
    ];
    rows.retain(|(_, value)| !value.is_empty());
    for (name, value) in rows {
        match output {
            Output::Simple => output::simple(&[name, &*value]),
            _ => say!("{name:<10}  {}", output::printable(value.as_bytes())),
        }
    }
    if run.entries >= RUN_ENTRIES_MAX / 10 * 9 || run.bytes >= RUN_BYTES_MAX / 10 * 9 {
        say!("\nIts journal is nearly full: have its code use run.restart(input) before it is stuck.");
    }
    if run.state() == RunState::Stuck {
        say!("\nWhen its code or what it needs is mended: cairn workflow retry {}/{}", run.workflow, run.id);
    }
}

fn show_history(output: Output, entries: &[RunEntry]) {
    if output == Output::Json {
        return output::json(&entries.iter().map(history::to_json).collect());
    }
    let row = |entry: &RunEntry| {
        let document = history::to_json(entry);
        let result = match (&*entry.error, entry.kind()) {
            ("", Kind::Change | Kind::Sleep | Kind::Cancel) => String::new(),
            ("", _) => String::from_utf8_lossy(&entry.value).into_owned(),
            (error, _) => format!("error: {error}"),
        };
        let tries = if entry.attempts > 1 { entry.attempts.to_string() } else { String::new() };
        let kind = document["kind"].as_str().unwrap_or_default().to_owned();
        vec![time(entry.at_ms), kind, entry.name.clone(), tries, result]
    };
    output::table(output, &["TIME", "WHAT", "NAME", "TRIES", "RESULT"], &entries.iter().map(row).collect::<Vec<_>>());
}

async fn list(output: Output, client: &Client, workflow: Option<&str>, stuck: bool) -> Result<(), Failure> {
    let mut after: Option<RunName> = None;
    let mut runs = Vec::new();
    loop {
        let wanted = if stuck { RunState::Stuck } else { RunState::Unspecified };
        let workflow = workflow.unwrap_or_default().to_owned();
        let page = client.list_runs(ListRuns { workflow, state: wanted.into(), after: after.take() }).await?;
        runs.extend(page.runs);
        after = page.next;
        if after.is_none() || output::unprinted().is_some() {
            break;
        }
    }
    if output == Output::Json {
        output::json(&runs.iter().map(run_json).collect());
        return Ok(());
    }
    let row = |run: &Run| {
        let what = if run.state() == RunState::Stuck { run.trouble.clone() } else { waits(run) };
        vec![
            format!("{}/{}", run.workflow, run.id),
            state(run).into(),
            run.version.to_string(),
            time(run.started_at_ms),
            what,
        ]
    };
    output::table(
        output,
        &["RUN", "STATE", "VERSION", "STARTED", "WAITS FOR"],
        &runs.iter().map(row).collect::<Vec<_>>(),
    );
    Ok(())
}
