//! `cairn run` and `cairn task`.

pub(crate) mod exec;
pub mod placement;
pub(crate) mod printer;
pub(crate) mod run;
pub(crate) mod show;
mod spec;
mod view;
pub(crate) mod why;

use std::time::Duration;

pub(crate) use cairn_jobs::status::phase_name;
use cairn_model::error_text::Cause;
use cairn_model::ids::TaskId;
pub(crate) use cairn_model::problems::exit_text;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{Attempt, Resources, SubmitTaskReply, Task, TaskPhase, TaskSpec};
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::task::{current, is_ended};
use cairn_model::rules::task::{disconnect, is_disconnected};
pub(crate) use cairn_operate::task::list;
use cairn_sdk::client::Client;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::printer::{Printer, Selection};
use self::show::{show, show_from};
pub(crate) use self::spec::{Spec, variable};
use self::view::TaskView;
use crate::units::{bytes_text, span, time_text, whole};
use crate::worker_names::{Titles, titles};
use crate::{Connection, Failure, Output, output};

/// Interval between polls for the end of a task.
const WAIT: Duration = Duration::from_millis(200);
/// Exit statuses of `run` where the command has none; they are those of `timeout` and of shells.
const TIMED_OUT: i32 = 124;
const NOT_STARTED: i32 = 127;
const LOST: i32 = 125;
const STOPPED: i32 = 130;

/// The commands for tasks.
#[derive(Subcommand)]
pub enum TaskCommand {
    /// Submit a task and return at once
    #[command(after_help = "Examples:\n  \
        cairn task submit --name nightly --memory 64Mi --timeout 30s --retries 2 -- ./job.sh\n  \
        cairn task submit --file nightly.toml")]
    Submit(Box<Spec>),
    /// List live tasks, the newest last
    #[command(after_help = "Examples:\n  cairn task list\n  cairn task list --failed --since 1h")]
    List(List),
    /// Show a task's phase, its attempts, and why it waits
    #[command(after_help = "Example:\n  cairn task status nightly")]
    Status {
        /// Name or id of the task
        task: String,
    },
    /// Show why a task waits and what would help, or how its worker compares with the others
    #[command(after_help = "Example:\n  cairn task why nightly")]
    Why {
        /// Name or id of the task; an instance of a service is called web/0
        task: String,
    },
    /// Print the output of the latest attempt
    #[command(after_help = "Examples:\n  cairn task logs -f nightly\n  cairn task logs web/0 --previous --tail 50")]
    Logs {
        /// Name or id of the task
        task: String,
        /// Which part of the output is printed, and how.
        #[command(flatten)]
        selection: Selection,
        /// Number of another attempt, as `status` shows it
        #[arg(long, conflicts_with_all = ["follow", "previous"], value_parser = whole::<u64>("attempt", 1..=u64::MAX))]
        attempt: Option<u64>,
    },
    /// Run a command as part of a running task, with its user, directory, variables and limits
    #[command(after_help = "Examples:\n  cairn task exec web/0 -- sh\n  \
        cairn task exec db/0 -- sh -c 'psql -h 127.0.0.1 -p $PORT_DB' < dump.sql\n\n\
        Exit status: that of the command; 125 if the connection to it was lost, 127 if it could not be executed.")]
    Exec(exec::Exec),
    /// Stop tasks
    #[command(after_help = "Example:\n  cairn task stop nightly")]
    Stop {
        /// Names or ids of the tasks
        #[arg(required = true)]
        tasks: Vec<String>,
    },
    /// Wait until tasks have ended, and exit with the status of the first that failed
    #[command(after_help = "Example:\n  cairn task wait 17 18")]
    Wait {
        /// Names or ids of the tasks
        #[arg(required = true)]
        tasks: Vec<String>,
    },
}

/// Which tasks to list.
#[derive(Args)]
pub struct List {
    /// Also list tasks that have ended
    #[arg(long)]
    all: bool,
    /// Only tasks that failed or were lost
    #[arg(long)]
    failed: bool,
    /// Only tasks with this name; * stands for any characters
    #[arg(long)]
    name: Option<String>,
    /// Only tasks submitted within this time: 30m, 2h
    #[arg(long, value_parser = span)]
    since: Option<Duration>,
}

impl List {
    fn wants(&self, client: &Client, task: &Task, now: u64) -> bool {
        let has_failed = matches!(task.phase(), TaskPhase::Failed | TaskPhase::Lost);
        let is_shown = if self.failed { has_failed } else { self.all || self.since.is_some() || !is_ended(task) };
        let is_named = self
            .name
            .as_ref()
            .is_none_or(|pattern| [pattern, &client.qualified(pattern)].iter().any(|it| matches_name(it, name(task))));
        let age = u128::from(now.saturating_sub(task.submitted_at_ms));
        is_shown && is_named && self.since.is_none_or(|since| age <= since.as_millis())
    }
}

/// Whether a name matches a pattern in which * stands for any characters.
fn matches_name(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == name,
        Some((start, rest)) => name.strip_prefix(start).is_some_and(|left| {
            left.char_indices().map(|(at, _)| at).chain([left.len()]).any(|at| matches_name(rest, &left[at..]))
        }),
    }
}

/// Warns if an idempotency key has led to a task with another command than the `wanted` one.
async fn warn_of_other_command(client: &Client, id: TaskId, wanted: Option<TaskSpec>) {
    let earlier = client.get_task(By::Id(id.0)).await.ok().and_then(|reply| reply.found?.spec);
    if earlier.zip(wanted).is_some_and(|(earlier, wanted)| earlier.command != wanted.command) {
        tell!("warning: this command does not run: task {id} has used the key of --once for another command");
    }
}

fn by(text: &str) -> By {
    text.parse().map_or_else(|_| By::Name(text.to_owned()), By::Id)
}

async fn find(client: &Client, text: &str) -> Result<(Task, String), Failure> {
    let reply = client.get_task(by(text)).await?;
    let Some(task) = reply.found else { return Err(missing(client, text).await) };
    // A released server gives the newest instance of a name, and not the one that serves.
    if task.instance.is_some() && !is_fit(&task) && matches!(by(text), By::Name(_)) {
        let others = client.get_job(&task.job).await?.instances;
        if let Some(serving) = others.iter().find(|other| name(other) == name(&task) && is_fit(other)) {
            return Ok((client.get_task(By::Id(serving.id)).await?.found.unwrap_or(task), String::new()));
        }
    }
    Ok((task, reply.waiting_for))
}

/// The error for a task that does not exist. Users often give the name of its job or VM.
async fn missing(client: &Client, text: &str) -> Failure {
    let reply = client.get_job(text).await.unwrap_or_default();
    Failure::Refused(match (reply.job, reply.instances.last()) {
        (Some(_), Some(task)) => format!("there is no task {text}; the job {text} has tasks such as {}", name(task)),
        (Some(_), None) => format!("there is no task {text}, but a job; for its tasks see: cairn job status {text}"),
        (None, _) => format!("there is no task {text}; see: cairn task list --all"),
    })
}

#[derive(Serialize)]
struct Submitted<'a> {
    id: u64,
    name: &'a str,
    created: bool,
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    task: TaskView<'a>,
    waiting_for: &'a str,
}

#[derive(Serialize)]
struct Stopped {
    id: u64,
    phase: &'static str,
}

impl TaskCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        let as_json = connection.output == Output::Json;
        match self {
            Self::Submit(spec) => {
                let submission = spec.submission(&client).await?;
                cairn_operate::task::warn(
                    &client,
                    &crate::progress::Stderr,
                    None,
                    submission.spec.as_ref(),
                    submission.options.as_ref(),
                )
                .await;
                let is_plain =
                    submission.options.is_none() && submission.input.is_empty() && submission.once.is_empty();
                let wanted = submission.spec.clone();
                let SubmitTaskReply { id, name, created } = match is_plain {
                    true => client.submit_task(submission.spec.unwrap_or_default()).await?,
                    false => client.submit_with(submission).await?,
                };
                if !created {
                    warn_of_other_command(&client, TaskId(id), wanted).await;
                }
                let document = Submitted { id, name: &name, created };
                let row = [id.to_string(), name.clone(), created.to_string()];
                let done = if created { "is submitted" } else { "was submitted before" };
                output::told(connection.output, &document, &row, format_args!("task {name} ({id}) {done}"));
            }
            Self::Exec(exec) => return exec.run(&client).await,
            Self::List(wanted) => {
                let mut tasks = list(&client).await?;
                let now = cairn_sys::wall_ms();
                tasks.retain(|task| wanted.wants(&client, task, now));
                match as_json {
                    true => output::json_list(tasks.iter().map(TaskView::new)),
                    false if connection.output == Output::Simple => {
                        output::table(connection.output, &[], &tasks.iter().map(task_row).collect::<Vec<_>>());
                    }
                    false => {
                        let head = ["ID", "NAME", "PHASE", "WORKER", "SUBMITTED", "TOOK", "EXIT", "COMMAND"];
                        let title = titles(&client, connection.output).await;
                        let row = |task: &Task| {
                            let mut row = task_row(task);
                            let exit = task.attempts.last().and_then(|attempt| attempt.exit.as_ref());
                            let status = exit.and_then(|exit| exit.code.or(exit.signal.map(|signal| 128 + signal)));
                            row[3] = current(task).map_or("-".into(), |attempt| title(attempt.worker));
                            row[4] = time_text(task.submitted_at_ms);
                            row.splice(5..5, [took(task), status.map_or("-".into(), |status| status.to_string())]);
                            row
                        };
                        output::table(connection.output, &head, &tasks.iter().map(row).collect::<Vec<_>>());
                    }
                }
            }
            Self::Status { task } => {
                let (task, waiting_for) = find(&client, task).await?;
                match as_json {
                    true => output::json(&StatusView { task: TaskView::new(&task), waiting_for: &waiting_for }),
                    false => {
                        let title = titles(&client, connection.output).await;
                        print_task(connection.output, &task, &waiting_for, &title);
                    }
                }
            }
            Self::Why { task } => {
                let reply = client.explain_task(by(task)).await?;
                let Some(found) = &reply.found else { return Err(missing(&client, task).await) };
                why::print(connection.output, found, &reply, &titles(&client, connection.output).await);
            }
            Self::Logs { task, selection, attempt: None }
                if selection.follow || selection.previous || selection.since.is_some() =>
            {
                let (task, _) = find(&client, task).await?;
                show(&client, TaskId(task.id), *selection).await?;
            }
            Self::Logs { task, attempt, selection } => {
                let (mut task, waiting_for) = find(&client, task).await?;
                let has_it = |task: &Task| task.attempts.iter().any(|it| Some(it.token) == *attempt);
                // The attempt may be of an earlier instance with this name.
                if attempt.is_some() && !has_it(&task) && task.instance.is_some() {
                    let mut others = client.get_job(&task.job).await?.instances.into_iter();
                    task = others.find(|other| name(other) == name(&task) && has_it(other)).unwrap_or(task);
                }
                let attempt = match attempt {
                    Some(token) => task.attempts.iter().find(|attempt| attempt.token == *token),
                    None => task.attempts.last(),
                };
                let none = || match waiting_for.is_empty() {
                    true => Failure::Refused("there is no such attempt; see: cairn task status".into()),
                    false => Failure::Refused(format!("it has not run yet; it waits: {waiting_for}")),
                };
                let token = attempt.ok_or_else(none)?.token;
                show_from(&client, TaskId(task.id), Some(token), Printer::new(*selection, None)).await?;
            }
            Self::Wait { tasks } => {
                let mut status = 0;
                for wanted in tasks {
                    let (mut task, _) = find(&client, wanted).await?;
                    // The name may pass to a successor.
                    while !is_ended(&task) {
                        client.pause(WAIT).await;
                        (task, _) = find(&client, &task.id.to_string()).await?;
                    }
                    status = if status == 0 { status_of(&task) } else { status };
                }
                return Ok(status);
            }
            Self::Stop { tasks } => {
                for task in tasks {
                    let (task, _) = find(&client, task).await?;
                    let phase = client.stop_task(TaskId(task.id)).await?;
                    let document = Stopped { id: task.id, phase: phase_name(phase) };
                    let row = [task.id.to_string(), phase_name(phase).to_string()];
                    let done = match is_ended(&Task { phase: phase.into(), ..Task::default() }) {
                        true => format!("has ended: {}", phase_name(phase)),
                        false if is_disconnected(&task) => {
                            "is stopping, once its worker returns or its hold ends; see: cairn task status".into()
                        }
                        false => "is stopping".into(),
                    };
                    output::told(connection.output, &document, &row, format_args!("task {} {done}", name(&task)));
                }
            }
        }
        Ok(0)
    }
}

/// The exit status of a task that has ended.
pub(crate) fn status_of(task: &Task) -> i32 {
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.clone()).unwrap_or_default();
    match task.phase() {
        TaskPhase::Succeeded => 0,
        TaskPhase::Stopped => STOPPED,
        TaskPhase::Lost => {
            let times = if task.losses > 1 { format!(" after {} lost attempts", task.losses) } else { String::new() };
            tell!("error: task {} was given up{times}: {}", name(task), exit_text(&exit));
            LOST
        }
        _ => match exit.reason() {
            Reason::TimedOut => {
                tell!("error: task {} exceeded its time limit", name(task));
                TIMED_OUT
            }
            Reason::NotStarted => {
                tell!("error: task {} could not be started: {}", name(task), exit.message);
                NOT_STARTED
            }
            _ => {
                // A killed program has had no chance to say why.
                let is_killed = exit.signal == Some(nix::libc::SIGKILL) && !exit.message.is_empty();
                if is_killed || Cause::of_exit(&exit) == Some(Cause::OutOfMemory) {
                    tell!("error: task {}: {}", name(task), exit.message);
                }
                exit.code.or(exit.signal.map(|signal| 128 + signal)).unwrap_or(1)
            }
        },
    }
}

pub(crate) fn name(task: &Task) -> &str {
    task.spec.as_ref().map_or("", |spec| &spec.name)
}

fn phase_text(task: &Task) -> String {
    let stopping = if (task.stop_wanted || task.preempted_by > 0) && !is_ended(task) { ", stopping" } else { "" };
    let disconnected = if is_disconnected(task) { ", disconnected" } else { "" };
    format!("{}{disconnected}{stopping}", phase_name(task.phase()))
}

fn task_row(task: &Task) -> Vec<String> {
    let worker = current(task).map_or("-".into(), |attempt| attempt.worker.to_string());
    let command = task.spec.as_ref().map(|spec| spec.command.join(" ")).unwrap_or_default();
    let command: String = command.chars().take(60).collect();
    let failures = format!("{} of {}", task.failures, task.spec.as_ref().map_or(0, |spec| spec.retries) + 1);
    vec![task.id.to_string(), name(task).into(), phase_text(task), worker, failures, command]
}

/// How long a task has run, from its first attempt to its end.
fn took(task: &Task) -> String {
    let began = task.attempts.first().map_or(0, |attempt| attempt.started_ms);
    match (began, task.ended_ms) {
        (0, _) | (_, 0) => "-".into(),
        (began, ended) => format!("{:.1} s", ended.saturating_sub(began) as f64 / 1000.0),
    }
}

/// Prints a task and its attempts; with `-o simple`, only the attempts.
fn print_task(output: Output, task: &Task, waiting_for: &str, title: Titles<'_>) {
    if output == Output::Table {
        describe(task, waiting_for, title);
    }
    let row = |attempt: &Attempt| {
        let span =
            |from: u64, to: u64| if from == 0 || to == 0 { "-".into() } else { format!("{} ms", to - from.min(to)) };
        let end = attempt.exit.as_ref().map_or("under way".into(), exit_text);
        vec![
            attempt.token.to_string(),
            title(attempt.worker),
            span(attempt.assigned_ms, attempt.started_ms),
            span(attempt.started_ms, attempt.ended_ms),
            end,
        ]
    };
    let rows: Vec<_> = task.attempts.iter().map(row).collect();
    if !rows.is_empty() {
        output::table(output, &["ATTEMPT", "WORKER", "STARTED AFTER", "RAN", "END"], &rows);
    }
}

fn describe(task: &Task, waiting_for: &str, title: Titles<'_>) {
    let spec = task.spec.clone().unwrap_or_default();
    say!("task {} ({})  {}", spec.name, task.id, phase_text(task));
    if !waiting_for.is_empty() {
        say!("waits: {waiting_for}");
    }
    say!("command: {}", spec.command.join(" "));
    crate::package::describe(task.options.as_ref());
    if task.submitted_at_ms > 0 {
        let began = task.attempts.first().map_or(0, |attempt| attempt.started_at_ms);
        let [submitted, began, ended] = [task.submitted_at_ms, began, task.ended_at_ms].map(time_text);
        say!("submitted: {submitted}  began: {began}  ended: {ended}");
    }
    let Resources { cpu_milli, memory_bytes, disk_bytes } = spec.resources.unwrap_or_default();
    let (memory, disk) = (bytes_text(memory_bytes), bytes_text(disk_bytes));
    say!("reserves: cpu {cpu_milli}m  memory {memory}  disk {disk}");
    placement::describe(task.options.as_ref());
    if !disconnect(task).is_zero() {
        say!(
            "disconnect: it runs on for {:?} if its worker loses the cluster, and cannot be stopped meanwhile",
            disconnect(task)
        );
    }
    if let Some(attempt) = current(task).filter(|_| is_disconnected(task)) {
        // Cluster time stands still without a leader, so the end may be later.
        let due = task.submitted_at_ms + attempt.lost_from_ms.saturating_sub(task.submitted_ms);
        let worker = title(attempt.worker);
        say!("disconnected: unless worker {worker} returns, it is held until {} at least", time_text(due));
        say!("if that machine is off, root can end the wait: cairn worker declare-dead {}", attempt.worker);
    }
    // An instance is restarted without end.
    let limit = if task.instance.is_some() { String::new() } else { format!("  retries allowed: {}", spec.retries) };
    say!("failed exits: {}{limit}  lost attempts: {}", task.failures, task.losses);
    if !task.attempts.is_empty() {
        say!("");
    }
}
