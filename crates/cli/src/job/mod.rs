//! `cairn job`.

pub(crate) mod apply;
pub(crate) mod change;
pub(crate) mod deploys;
pub(crate) mod events;
mod export;
pub(crate) mod file;
pub(crate) mod logs;
mod plan;
mod runs;
pub(crate) mod service;
mod verbs;
mod view;

use std::path::PathBuf;

use cairn_jobs::status::newest;
use cairn_model::limits::INSTANCES_MAX;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{GetJobReply, Job, JobStep, JobSummary, RunPhase};
use cairn_model::rules::schedule::Schedule;
use cairn_model::rules::service::wanted;
use cairn_operate::deploy::Tracking;
use cairn_operate::job::put::Put;
use cairn_operate::job::run::cause_of;
use cairn_operate::job::verbs::{Revert, scale, start};
use cairn_operate::job::{all, find, moments};
use clap::Subcommand;
use serde::Serialize;

use self::file::{JobFile, Vars};
use self::runs::{RUN_HEAD, RunView, phase_name, run_row};
use self::view::JobView;
use crate::progress::Stderr;
use crate::task::printer::Selection;
use crate::units::{time_text, whole};
use crate::{Connection, Failure, Output, output};

/// The commands for jobs.
#[derive(Subcommand)]
pub enum JobCommand {
    /// Create or update a job: run it now and wait, run it on its schedule, or keep it running
    ///
    /// A job with a schedule first runs at its next scheduled time. A job without one runs each time you give this
    /// command. For a service, the command waits until all instances are healthy; the exit status is 1 if the service
    /// rolled back to its last good version, or has made no progress within its deadline. Ctrl-C stops waiting and leaves the job running.
    #[command(after_help = "Examples:\n  \
        cairn job run web.toml\n  \
        cairn job run web.toml --var tag=1.4 --note 'fix the login'")]
    Run {
        #[command(flatten)]
        file: JobFile,
        /// Return as soon as the cluster has the job
        #[arg(short, long)]
        detach: bool,
        #[command(flatten)]
        note: deploys::Note,
    },
    /// Check job files, and the local files that they name; needs no cluster, and downloads nothing
    #[command(after_help = "Example:\n  cairn job validate jobs/*.toml")]
    Validate {
        /// Job files, or folders of them
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        vars: Vars,
    },
    /// Print a job as a file that `run` takes
    #[command(after_help = "Examples:\n  cairn job export web > web.toml\n  cairn job export web --version 3")]
    Export {
        /// Name of the job
        job: String,
        /// Number of the version [default: the newest]
        #[arg(long, value_parser = whole::<u64>("version number", 1..=u64::MAX))]
        version: Option<u64>,
    },
    /// Show what `run` would change, where its tasks would go, and which could not be placed
    #[command(after_help = "Example:\n  cairn job plan web.toml --var tag=1.4")]
    Plan {
        #[command(flatten)]
        file: JobFile,
    },
    /// List jobs, with their newest run or their instances
    List,
    /// Show a job's specification, its next scheduled times and latest runs, or its instances
    #[command(after_help = "Example:\n  cairn job status web")]
    Status {
        /// Name of the job
        job: String,
    },
    /// List a job's retained runs, the newest last, or a service's versions
    #[command(after_help = "Example:\n  cairn job history web")]
    History {
        /// Name of the job
        job: String,
    },
    /// Print the output of a run, or of all instances of a service
    #[command(after_help = "Examples:\n  \
        cairn job logs -f web\n  \
        cairn job logs web --since 1h --timestamps\n  \
        cairn job logs etl --run 7 --step load")]
    Logs {
        /// Name of the job
        job: String,
        /// Number of the run [default: the newest]
        #[arg(long, value_parser = whole::<u64>("run number", 1..=u64::MAX))]
        run: Option<u64>,
        /// Name of one step [default: all, one after the other]
        #[arg(long)]
        step: Option<String>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Change the number of instances of a service
    #[command(after_help = "Example:\n  cairn job scale web 5")]
    Scale {
        /// Name of the job
        job: String,
        /// Number of instances
        #[arg(value_parser = whole::<u32>("number of instances", 0..=INSTANCES_MAX.into()))]
        count: u32,
    },
    /// Return a job to its previous release
    ///
    /// A service keeps its present count. The revert has no canaries, does not run update.before, and is never rolled
    /// back: if the release fails, the remaining instances stay, and the exit status is 1. A second revert goes one
    /// release further back. Any other job gets its previous version.
    #[command(after_help = "Examples:\n  cairn job revert web\n  cairn job revert web --version 4")]
    Revert {
        /// Name of the job
        job: String,
        /// Return to this version, with its count; `history` shows the numbers
        #[arg(long, value_parser = whole::<u64>("version number", 1..=u64::MAX))]
        version: Option<u64>,
        /// Run that release's update.before first
        #[arg(long)]
        migrate: bool,
    },
    /// Replace all instances of a service, as an update does
    #[command(after_help = "Example:\n  cairn job restart web")]
    Restart {
        /// Name of the job
        job: String,
    },
    /// Move the instances of a service for which there is a better worker, as an update does
    ///
    /// It restores the spread over zones and workers, and preferences and affinities, after workers have returned or
    /// were added.
    #[command(after_help = "Example:\n  cairn job rebalance web")]
    Rebalance {
        /// Name of the job
        job: String,
    },
    /// Start a stopped job again
    #[command(after_help = "Example:\n  cairn job start web")]
    Start {
        /// Name of the job
        job: String,
    },
    /// Run a job now, whatever its schedule, and wait for the result
    #[command(after_help = "Example:\n  cairn job trigger backup")]
    Trigger {
        /// Name of the job
        job: String,
    },
    /// Pause a job's schedule or a service's update; running tasks continue
    #[command(after_help = "Example:\n  cairn job pause backup")]
    Pause {
        /// Name of the job
        job: String,
    },
    /// Resume a paused job
    #[command(after_help = "Example:\n  cairn job resume backup")]
    Resume {
        /// Name of the job
        job: String,
    },
    /// Continue an update beyond its canaries
    #[command(after_help = "Example:\n  cairn job promote web")]
    Promote {
        /// Name of the job
        job: String,
    },
    /// Stop a job and its tasks; it stays stopped until it is run or started again
    #[command(after_help = "Example:\n  cairn job stop web")]
    Stop {
        /// Name of the job
        job: String,
        /// Also delete the job and its runs once its tasks have ended; a service's volumes are kept
        #[arg(long)]
        remove: bool,
    },
    /// Stop a job, and delete it with its runs; a service's volumes are kept, and a VM's disk is deleted
    #[command(after_help = "Example:\n  cairn job delete web")]
    Delete {
        /// Name of the job
        job: String,
    },
}

impl JobCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        match self {
            Self::Run { file, detach, note } => {
                if !note.note.is_empty() {
                    connection.client()?.check_format(cairn_model::rules::format::DEPLOYS).await?;
                }
                let tracking = Tracking::Own(&note.note);
                let (local, replaces) = file.read(connection).await?;
                let put = Put { spec: local.draft.spec, replaces, tracking, ..Put::default() };
                if !detach {
                    return change::deploy(connection, put, local.blobs).await;
                }
                change::submit(connection, put, local.blobs).await?;
            }
            Self::Plan { file } => plan::plan(connection, file.read(connection).await?.0.draft.spec).await?,
            Self::Validate { files, vars } => return export::validate(connection, files, vars).await,
            Self::Export { job, version } => export::export(connection, job, *version).await?,
            Self::Scale { job, count } => {
                let client = connection.client()?;
                return change::conclude(connection, &client, &scale(&client, &Stderr, job, *count).await?).await;
            }
            Self::Revert { job, version, migrate } => {
                let revert = Revert { job, version: *version, migrates: *migrate, tracking: Tracking::Own("") };
                return Ok(change::print(connection.output, &revert.run(&connection.client()?, &Stderr).await?));
            }
            Self::Start { job } => {
                let client = connection.client()?;
                return change::conclude(connection, &client, &start(&client, &Stderr, job).await?).await;
            }
            Self::Restart { job } => return verbs::control(connection, job, Verb::Restart).await,
            Self::Rebalance { job } => return verbs::control(connection, job, Verb::Rebalance).await,
            Self::Trigger { job } => return verbs::control(connection, job, Verb::Trigger).await,
            Self::Pause { job } => return verbs::control(connection, job, Verb::Pause).await,
            Self::Resume { job } => return verbs::control(connection, job, Verb::Resume).await,
            Self::Promote { job } => return verbs::control(connection, job, Verb::Promote).await,
            Self::List => list(connection).await?,
            Self::Status { job } => status(connection, job).await?,
            Self::History { job } => {
                let (_, reply) = find(&connection.client()?, job).await?;
                if newest(&reply).service.is_some() {
                    service::history(connection.output, &reply);
                    return Ok(0);
                }
                match connection.output {
                    Output::Json => output::json_list(reply.runs.iter().map(RunView::new)),
                    output => {
                        output::table(output, &RUN_HEAD, &reply.runs.iter().map(run_row).collect::<Vec<_>>());
                    }
                }
            }
            Self::Logs { job, run, step, selection } => {
                if connection.output == Output::Json {
                    tell!("warning: output is printed as it was written; GET /v1/jobs/{job}/logs has it as JSON");
                }
                let client = connection.client()?;
                let (_, reply) = find(&client, job).await?;
                if newest(&reply).service.is_some() && run.is_none() {
                    logs::logs(&client, job, reply, *selection).await?;
                } else {
                    let runs = selection.scope().runs(&reply, *run);
                    if runs.is_empty() && run.is_none() && selection.scope().since_s.is_some() {
                        return Ok(0);
                    }
                    let none = || Failure::Refused(format!("there is no such run; see: cairn job history {job}"));
                    let (last, earlier) = runs.split_last().ok_or_else(none)?;
                    for run in earlier {
                        runs::logs(&client, job, run, step.as_deref(), *selection)
                            .await
                            .unwrap_or_else(|failure| tell!("run {}: {failure}", run.run));
                    }
                    runs::logs(&client, job, last, step.as_deref(), *selection).await?;
                }
            }
            Self::Stop { job, remove } => verbs::stop(connection, job, *remove).await?,
            Self::Delete { job } => verbs::stop(connection, job, true).await?,
        }
        Ok(0)
    }
}

#[derive(Serialize)]
struct ListedView<'a> {
    #[serde(flatten)]
    job: JobView<'a>,
    /// Only for a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    healthy: Option<u32>,
}

async fn list(connection: &Connection) -> Result<(), Failure> {
    let client = connection.client()?;
    let jobs = all(&client).await?;
    if connection.output == Output::Table
        && let Some(job) = jobs.iter().find_map(|summary| summary.job.as_ref())
        && let Ok(reply) = client.get_job(&job.name).await
    {
        warn_if_held(&reply);
    }
    let parts = |summary: &JobSummary| {
        let JobSummary { job, spec, run, healthy, .. } = summary.clone();
        (job.unwrap_or_default(), spec.unwrap_or_default(), run, healthy)
    };
    if connection.output == Output::Json {
        let jobs = Vec::from_iter(jobs.iter().map(parts));
        output::json_list(jobs.iter().map(|(job, spec, run, healthy)| ListedView {
            job: JobView::new(job, spec, run.as_ref()),
            healthy: spec.service.is_some().then_some(*healthy),
        }));
        return Ok(());
    }
    let row = |summary: &JobSummary| {
        let (job, spec, run, healthy) = parts(summary);
        let halt = halt(&job).map(str::to_owned);
        if spec.service.is_some() {
            let healthy = format!("{healthy} of {} healthy", wanted(&job, &spec));
            return vec![
                job.name,
                job.version.to_string(),
                "always".into(),
                halt.unwrap_or_else(|| "-".into()),
                healthy,
            ];
        }
        let next = moments(&spec, &job).into_iter().next();
        vec![
            job.name.clone(),
            job.version.to_string(),
            if spec.schedule.is_empty() { "once".into() } else { spec.schedule.clone() },
            halt.or(next).unwrap_or_else(|| "-".into()),
            run.as_ref().map_or("-".into(), |run| format!("{} {}", run.run, phase_name(run.phase()))),
        ]
    };
    let rows: Vec<_> = jobs.iter().map(row).collect();
    output::table(connection.output, &["NAME", "VERSION", "RUNS", "NEXT", "NEWEST RUN"], &rows);
    Ok(())
}

pub(crate) fn warn_if_held(reply: &GetJobReply) {
    if reply.is_held {
        tell!("warning: this shows the instances as they were in the backup: {}", cairn_model::rules::restore::IS_HELD);
    }
}

/// The state that keeps the job from starting new work, if any.
fn halt(job: &Job) -> Option<&'static str> {
    job.stopped.then(|| cairn_jobs::status::stopped_state(job)).or(job.paused.then_some("paused"))
}

fn role(step: &JobStep) -> Option<&str> {
    Some(&*step.options.as_ref()?.role).filter(|role| !role.is_empty())
}

async fn status(connection: &Connection, name: &str) -> Result<(), Failure> {
    /// The number of runs to show; `history` shows all.
    const RUNS: usize = 5;
    let client = connection.client()?;
    let (job, reply) = find(&client, name).await?;
    warn_if_held(&reply);
    let spec = newest(&reply);
    if spec.service.is_some() {
        service::status(connection, &client, &job, &spec, reply.clone()).await?;
        cairn_operate::route::describe(&Stderr, &reply, "");
        return Ok(());
    }
    if connection.output == Output::Json {
        output::json(&JobView::new(&job, &spec, reply.runs.last()));
        return Ok(());
    }
    let runs: Vec<_> = reply.runs.iter().skip(reply.runs.len().saturating_sub(RUNS)).map(run_row).collect();
    if connection.output == Output::Table {
        let state = halt(&job).unwrap_or("active");
        say!("job {}  version {} of {}  {state}", job.name, job.version, time_text(job.updated_ms));
        if !spec.schedule.is_empty() {
            let schedule = Schedule::read(&spec.schedule, &spec.timezone);
            say!("schedule: {}  {}", spec.schedule, schedule.as_ref().map_or(&*spec.timezone, Schedule::zone));
        }
        if halt(&job).is_none() && !spec.schedule.is_empty() {
            say!("next: {}", moments(&spec, &job).join(", "));
        }
        for step in &spec.steps {
            let task = step.task.clone().unwrap_or_default();
            let name = if step.name.is_empty() { "command" } else { &step.name };
            let when = if step.when_failed { "failed" } else { "done" };
            let after = match &step.after[..] {
                [] => String::new(),
                after => format!("  (when {} {when})", after.join(", ")),
            };
            let workflow = step.workflow.as_ref().map(|it| format!("workflow {} with {}", it.name, it.input));
            let role = role(step).map(|role| format!("  (role {role})")).unwrap_or_default();
            say!("{name}: {}{after}{role}", workflow.unwrap_or_else(|| task.command.join(" ")));
            crate::package::describe(step.options.as_ref());
            crate::task::placement::describe(step.options.as_ref());
        }
        if !runs.is_empty() {
            say!("");
        }
    }
    if !runs.is_empty() {
        output::table(connection.output, &RUN_HEAD, &runs);
    }
    if let Some(run) =
        reply.runs.last().filter(|run| run.phase() == RunPhase::Failed && connection.output == Output::Table)
    {
        say!("\nrun {} failed{}; see: cairn job logs {name}", run.run, cause_of(&client, run).await);
    }
    Ok(())
}
