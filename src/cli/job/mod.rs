//! `cairn job`.

pub(super) mod events;
mod runs;
pub(super) mod service;
mod spec;

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use self::runs::{RUN_HEAD, phase_name, run_json, run_row};
use self::spec::read_file;
use super::output;
use super::units::{time_text, whole};
use super::vm::spec::Sources;
use super::{Connection, Failure, Output};
use crate::client::Client;
use crate::limits::INSTANCES_MAX;
use crate::proto::v1::{GetJobReply, Job, JobRun, JobSpec, JobSummary, ListEvents, PutJob, PutJobReply, RunPhase};
use crate::state::job::check_put;
use crate::state::schedule::Schedule;
use crate::time::WallTime;

/// Pause between two looks at a run, or at events.
const LOOK: Duration = Duration::from_millis(200);
/// Moments of a schedule that are shown.
const MOMENTS: usize = 3;

/// The commands for jobs.
#[derive(Subcommand)]
pub enum JobCommand {
    /// Put a job: run it at once and wait, have it run by its schedule, or keep it running
    ///
    /// A job with a schedule begins with its next moment. Without one it runs each time this is typed. A service is waited for until all
    /// its instances are healthy; the exit status is 1 if it went back to its last good version. Ctrl-C leaves the job to itself.
    Run {
        /// Specification of the job, a TOML file
        file: PathBuf,
    },
    /// Show what `run` would change
    Plan {
        /// Specification of the job, a TOML file
        file: PathBuf,
    },
    /// List jobs, with their newest run or their instances
    List,
    /// Show a job's specification, its next moments and latest runs, or its instances
    Status {
        /// Name of the job
        job: String,
    },
    /// List the runs that are remembered, the newest last; of a service, its versions
    History {
        /// Name of the job
        job: String,
    },
    /// Print the output of a run, or of all instances of a service
    Logs {
        /// Name of the job
        job: String,
        /// Number of the run [default: the newest]
        #[arg(long, value_parser = whole::<u64>("run number", 1..=u64::MAX))]
        run: Option<u64>,
        /// Name of one step [default: all, one after the other]
        #[arg(long)]
        step: Option<String>,
        /// Follow the output until the run, or the service, has ended
        #[arg(short, long)]
        follow: bool,
    },
    /// Change the number of instances of a service
    Scale {
        /// Name of the job
        job: String,
        /// Number of instances
        #[arg(value_parser = whole::<u32>("number of instances", 1..=INSTANCES_MAX.into()))]
        count: u32,
    },
    /// Put an earlier version of a job again
    Revert {
        /// Name of the job
        job: String,
        /// Number of the version, as `history` shows it [default: the one before]
        #[arg(long, value_parser = whole::<u64>("version number", 1..=u64::MAX))]
        version: Option<u64>,
    },
    /// Stop a job and what runs of it; nothing begins until it is run again
    Stop {
        /// Name of the job
        job: String,
        /// Forget the job and its runs, too, once nothing runs
        #[arg(long)]
        remove: bool,
    },
}

/// The next moments of a schedule after a time.
fn moments(spec: &JobSpec, after: u64) -> Vec<String> {
    let Ok(schedule) = Schedule::read(&spec.schedule, &spec.timezone) else { return Vec::new() };
    let next = std::iter::successors(schedule.next(WallTime(after)), |moment| schedule.next(*moment));
    next.take(MOMENTS).map(|moment| schedule.text(moment)).collect()
}

async fn find(client: &Client, name: &str) -> Result<(Job, GetJobReply), Failure> {
    let reply = client.get_job(name).await?;
    let missing = || Failure::Refused(format!("there is no job {name}; see: cairn job list"));
    Ok((reply.job.clone().ok_or_else(missing)?, reply))
}

impl JobCommand {
    /// Runs the command and gives the exit status.
    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        match self {
            Self::Run { file } => {
                let (spec, sources) = read_file(file)?;
                return run(connection, spec, None, &sources).await;
            }
            Self::Plan { file } => service::plan(connection, &read_file(file)?.0).await?,
            Self::Scale { job, count } => {
                let (found, reply) = find(&connection.client()?, job).await?;
                let mut spec = newest(&reply);
                let Some(service) = spec.service.as_mut() else {
                    return Err(Failure::Refused(format!("job {job} is not a service: it has no instances")));
                };
                service.count = *count;
                return run(connection, spec, Some(found.version), &Vec::new()).await;
            }
            Self::Revert { job, version } => {
                let (found, reply) = find(&connection.client()?, job).await?;
                let wanted = version.unwrap_or(found.version.saturating_sub(1));
                let spec =
                    reply.versions.into_iter().find(|version| version.version == wanted).and_then(|one| one.spec);
                let missing = || {
                    Failure::Refused(format!(
                        "version {wanted} of job {job} is not in its history; see: cairn job history {job}"
                    ))
                };
                return run(connection, spec.ok_or_else(missing)?, Some(found.version), &Vec::new()).await;
            }
            Self::List => list(connection).await?,
            Self::Status { job } => status(connection, job).await?,
            Self::History { job } => {
                let (_, reply) = find(&connection.client()?, job).await?;
                if newest(&reply).service.is_some() {
                    service::history(connection.output, &reply);
                    return Ok(0);
                }
                match connection.output {
                    Output::Json => output::json(&reply.runs.iter().map(run_json).collect()),
                    output => {
                        output::table(output, &RUN_HEAD, &reply.runs.iter().map(run_row).collect::<Vec<_>>());
                    }
                }
            }
            Self::Logs { job, run, step, follow } => {
                let client = connection.client()?;
                let (_, reply) = find(&client, job).await?;
                if newest(&reply).service.is_some() && run.is_none() {
                    service::logs(&client, job, reply, *follow).await?;
                } else {
                    runs::logs(&client, job, *run, step.as_deref(), *follow).await?;
                }
            }
            Self::Stop { job, remove } => {
                let client = connection.client()?;
                let before = client.get_job(job).await?;
                let what = if newest(&before).service.is_some() { "instance" } else { "run" };
                let reply = client.stop_job(job, *remove).await?;
                if let Some(job) = before.job.filter(|job| *remove && job.home > 0) {
                    tell!("the volume {} on worker {} is deleted with it", job.volume, job.home);
                }
                service::tell_silent(&client, job).await?;
                let document = json!({ "name": job, "stopping": reply.stopping, "removed": remove });
                let words = match (reply.stopping, remove) {
                    (0, true) => format!("job {job} is removed"),
                    (0, false) => format!("job {job} is stopped"),
                    (1, _) => format!("job {job} is stopped; 1 {what} is stopping"),
                    (many, _) => format!("job {job} is stopped; {many} {what}s are stopping"),
                };
                let row = [job.clone(), reply.stopping.to_string()];
                output::told(connection.output, &document, &row, format_args!("{words}"));
            }
        }
        Ok(0)
    }
}

/// The specification that a job has.
pub(super) fn newest(reply: &GetJobReply) -> JobSpec {
    reply.versions.last().and_then(|version| version.spec.clone()).unwrap_or_default()
}

/// Puts a job, and waits for what there is to be waited for.
pub(super) async fn run(
    connection: &Connection,
    spec: JobSpec,
    replaces: Option<u64>,
    sources: &Sources,
) -> Result<i32, Failure> {
    let client = connection.client()?;
    // Before anything is sent.
    check_put(&PutJob { spec: Some(spec.clone()), replaces }).map_err(|reject| Failure::Refused(reject.to_string()))?;
    crate::cli::vm::spec::send(&client, sources).await?;
    let known = client.list_events(ListEvents { job: spec.name.clone(), limit: 1, ..ListEvents::default() }).await?;
    let PutJobReply { version, changed, run } = client.put_job(spec.clone(), replaces).await?;
    if spec.service.is_some() {
        let after = known.last().map_or(0, |event| event.number);
        let status = service::wait(connection, &client, &spec.name, (version, changed), after).await?;
        if status == 0 && crate::state::vm::of(&spec).is_some() {
            crate::cli::vm::status::warn_if_exposed(&client, &spec.name).await?;
        }
        return Ok(status);
    }
    if run == 0 {
        let (job, _) = find(&client, &spec.name).await?;
        let next = moments(&spec, job.last_ms);
        let document = json!({ "name": spec.name, "version": version, "changed": changed, "next": next });
        let row = [spec.name.clone(), version.to_string(), changed.to_string()];
        let how = if changed { "is in force" } else { "is in force already" };
        output::told(
            connection.output,
            &document,
            &row,
            format_args!("version {version} of job {} {how}; it runs at\n  {}", spec.name, next.join("\n  ")),
        );
        return Ok(0);
    }
    let run = runs::wait(&client, &spec.name, run).await?;
    let row = run_row(&run);
    output::told(
        connection.output,
        &run_json(&run),
        &row,
        format_args!("run {} of job {} {}; see: cairn job logs {}", run.run, spec.name, row[1], spec.name),
    );
    Ok(i32::from(run.phase() != RunPhase::Succeeded))
}

/// All jobs, in the order of their names.
pub(super) async fn all(client: &Client) -> Result<Vec<JobSummary>, Failure> {
    let mut jobs: Vec<JobSummary> = Vec::new();
    loop {
        let after = jobs.last().and_then(|summary| summary.job.as_ref()).map_or(String::new(), |job| job.name.clone());
        let page = client.list_jobs(&after).await?;
        jobs.extend(page.jobs);
        if !page.more {
            return Ok(jobs);
        }
    }
}

async fn list(connection: &Connection) -> Result<(), Failure> {
    let jobs = all(&connection.client()?).await?;
    let parts = |summary: &JobSummary| {
        let JobSummary { job, spec, run, healthy } = summary.clone();
        (job.unwrap_or_default(), spec.unwrap_or_default(), run, healthy)
    };
    if connection.output == Output::Json {
        let one = |summary| {
            let (job, spec, run, healthy) = parts(summary);
            let mut document = summary_json(&job, &spec, run.as_ref());
            if spec.service.is_some() {
                document["healthy"] = json!(healthy);
            }
            document
        };
        output::json(&jobs.iter().map(one).collect());
        return Ok(());
    }
    let row = |summary: &JobSummary| {
        let (job, spec, run, healthy) = parts(summary);
        if let Some(service) = &spec.service {
            let state = if job.stopped { "stopped" } else { "-" };
            let healthy = format!("{healthy} of {} healthy", service.count);
            return vec![job.name, job.version.to_string(), "always".into(), state.into(), healthy];
        }
        let next = if job.stopped { None } else { moments(&spec, job.last_ms).into_iter().next() };
        vec![
            job.name.clone(),
            job.version.to_string(),
            if spec.schedule.is_empty() { "once".into() } else { spec.schedule.clone() },
            if job.stopped { "stopped".into() } else { next.unwrap_or_else(|| "-".into()) },
            run.as_ref().map_or("-".into(), |run| format!("{} {}", run.run, phase_name(run.phase()))),
        ]
    };
    let rows: Vec<_> = jobs.iter().map(row).collect();
    output::table(connection.output, &["NAME", "VERSION", "RUNS", "NEXT", "NEWEST RUN"], &rows);
    Ok(())
}

fn summary_json(job: &Job, spec: &JobSpec, run: Option<&JobRun>) -> Value {
    let steps = spec.steps.iter().map(|step| {
        let task = step.task.clone().unwrap_or_default();
        let when = if step.when_failed { "failed" } else { "done" };
        json!({ "name": step.name, "command": task.command, "after": step.after, "when": when })
    });
    json!({
        "name": job.name,
        "version": job.version,
        "stopped": job.stopped,
        "schedule": spec.schedule,
        "timezone": spec.timezone,
        "next": if job.stopped { Vec::new() } else { moments(spec, job.last_ms) },
        "steps": steps.collect::<Vec<_>>(),
        "run": run.map(run_json),
        "service": spec.service.as_ref().map(service::json),
    })
}

async fn status(connection: &Connection, name: &str) -> Result<(), Failure> {
    /// Runs that are shown; `history` has all.
    const RUNS: usize = 5;
    let client = connection.client()?;
    let (job, reply) = find(&client, name).await?;
    let spec = newest(&reply);
    if spec.service.is_some() {
        return service::status(connection, &client, &job, &spec, reply).await;
    }
    if connection.output == Output::Json {
        output::json(&summary_json(&job, &spec, reply.runs.last()));
        return Ok(());
    }
    let runs: Vec<_> = reply.runs.iter().skip(reply.runs.len().saturating_sub(RUNS)).map(run_row).collect();
    if connection.output == Output::Table {
        let state = if job.stopped { "stopped" } else { "in force" };
        say!("job {}  version {} of {}  {state}", job.name, job.version, time_text(job.updated_ms));
        if !spec.schedule.is_empty() {
            let zone = if spec.timezone.is_empty() { "UTC" } else { &spec.timezone };
            say!("schedule: {}  {zone}", spec.schedule);
        }
        if !job.stopped && !spec.schedule.is_empty() {
            say!("next: {}", moments(&spec, job.last_ms).join(", "));
        }
        for step in &spec.steps {
            let task = step.task.clone().unwrap_or_default();
            let name = if step.name.is_empty() { "command" } else { &step.name };
            let when = if step.when_failed { "failed" } else { "done" };
            let after = match &step.after[..] {
                [] => String::new(),
                after => format!("  (when {} {when})", after.join(", ")),
            };
            say!("{name}: {}{after}", task.command.join(" "));
        }
        if !runs.is_empty() {
            say!("");
        }
    }
    if !runs.is_empty() {
        output::table(connection.output, &RUN_HEAD, &runs);
    }
    Ok(())
}
