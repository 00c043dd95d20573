//! Oracle: a schedule starts at most one run per scheduled time, and continues after healing. A step starts only after
//! its dependencies have ended with the outcome that it requires (promised in docs/reference/jobs.md).

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::proto::v1::{GetJobReply, Job, JobRun, JobSpec, JobSummary, ListEvents, RunPhase, Task, TaskPhase};
use cairn_sdk::client::{Client, ClientError};
use madsim::time::{Instant, TimeHandle};

use super::timers::explained_jumps_back;
use super::{Violations, outcomes};
use crate::host::timer::sleep;
use crate::oracle::recovery::TASKS_MAX;

/// The longest gap between two runs of an every-minute schedule: calendar time may run at half speed.
const MINUTE_MAX: Duration = Duration::from_secs(150);

/// The job that is put once, and runs every three minutes.
pub const SPARSE: &str = "sparse";
const SPARSE_MS: u64 = 180_000;

/// Waits for the next scheduled run, stops all jobs, waits until their runs have ended, and checks those. With
/// `misses_none`, [`SPARSE`] must have run at each of its scheduled times.
///
/// # Errors
/// One of the waits times out, or the jobs cannot be read.
pub async fn check(client: &Client, misses_none: bool, violations: &Violations) -> Result<(), String> {
    let told = |error: ClientError| format!("no member told of its jobs: {error}");
    let jobs = all(client).await.map_err(told)?.into_iter().filter_map(|reply| reply.job);
    // Skips removed jobs, which vanish as soon as their tasks have ended.
    let jobs: Vec<Job> = jobs.filter(|job| !job.removed).collect();
    if let Some(before) = jobs.iter().find(|job| job.name == "minute") {
        let patience = Patience::begin(MINUTE_MAX);
        while client.get_job(&before.name).await.is_ok_and(|reply| reply.job.as_ref() == Some(before)) {
            patience.pause("no run of a schedule begins").await?;
        }
    }
    if misses_none {
        check_sparse(client, violations).await.map_err(told)?;
    }
    let patience = Patience::begin(TASKS_MAX);
    for job in &jobs {
        while client.stop_job(&job.name, false).await.is_err() {
            patience.pause("a job cannot be stopped").await?;
        }
    }
    let ended = loop {
        match all(client).await {
            Ok(jobs) if jobs.iter().flat_map(|reply| &reply.runs).all(|run| run.phase() != RunPhase::Running) => {
                break jobs;
            }
            _ => patience.pause("runs do not end").await?,
        }
    };
    let tasks = outcomes::all(client).await.map_err(told)?;
    let tasks: BTreeMap<u64, Task> = tasks.into_iter().map(|task| (task.id, task)).collect();
    ended.iter().for_each(|reply| look(reply, &tasks, violations));
    Ok(())
}

/// Each time between the put of [`SPARSE`] and the newest event has exactly one run.
async fn check_sparse(client: &Client, violations: &Violations) -> Result<(), ClientError> {
    let newest = client.list_events(ListEvents { limit: 1, ..ListEvents::default() }).await?;
    sleep(Duration::from_secs(5)).await;
    let reply = client.get_job(SPARSE).await?;
    let (Some(version), Some(newest)) = (reply.versions.first(), newest.last()) else { return Ok(()) };
    let wanted: Vec<u64> =
        (version.put_ms / SPARSE_MS + 1..=newest.at_ms / SPARSE_MS).map(|at| at * SPARSE_MS).collect();
    let ran: Vec<u64> = reply.runs.iter().map(|run| run.moment_ms).filter(|at| *at <= newest.at_ms).collect();
    if ran != wanted {
        violations.add("a scheduled time runs once", format!("{SPARSE} ran for {ran:?} instead of {wanted:?}"));
    }
    Ok(())
}

/// A deadline for a polling loop.
pub struct Patience {
    until: Instant,
    span: Duration,
}

impl Patience {
    /// Sets the deadline to `span` from now.
    pub fn begin(span: Duration) -> Self {
        Self { until: TimeHandle::current().now_instant() + span, span }
    }

    /// Allows more time.
    pub fn extend(&mut self, more: Duration) {
        (self.until, self.span) = (self.until + more, self.span + more);
    }

    /// Waits a little, if there is time left.
    ///
    /// # Errors
    /// The deadline has passed. The message begins with `what`.
    pub async fn pause(&self, what: &str) -> Result<(), String> {
        if TimeHandle::current().now_instant() >= self.until {
            return Err(format!("{what} within {:?}", self.span));
        }
        sleep(Duration::from_millis(500)).await;
        Ok(())
    }
}

async fn all(client: &Client) -> Result<Vec<GetJobReply>, ClientError> {
    let mut jobs = Vec::new();
    for summary in list(client).await? {
        jobs.push(client.get_job(&summary.job.unwrap_or_default().name).await?);
    }
    Ok(jobs)
}

fn look(reply: &GetJobReply, tasks: &BTreeMap<u64, Task>, violations: &Violations) {
    let moments: Vec<u64> = reply.runs.iter().map(|run| run.moment_ms).filter(|moment| *moment > 0).collect();
    // After the correction of a wrong date, earlier times follow. `served` checks that none comes twice.
    let period = if reply.job.as_ref().is_some_and(|job| job.name == "often") { 4_000 } else { 60_000 };
    let repeats = moments.windows(2).filter(|pair| pair[0] >= pair[1]).count() as u64;
    if repeats > explained_jumps_back() || moments.iter().any(|moment| moment % period != 0) {
        violations.add("at most one run for each moment", format!("{moments:?}"));
    }
    for run in &reply.runs {
        let version = reply.versions.iter().find(|version| version.version == run.version);
        // A version is dropped once there are ten newer ones.
        if let Some(spec) = version.and_then(|version| version.spec.as_ref())
            && let Some(why) = wrong(run, spec, tasks)
        {
            violations.add("a step begins when those before it have ended", format!("{why}: {run:?} of {spec:?}"));
        }
    }
}

fn wrong(run: &JobRun, spec: &JobSpec, tasks: &BTreeMap<u64, Task>) -> Option<String> {
    for (step, ran) in spec.steps.iter().zip(&run.steps).filter(|(step, _)| !step.after.is_empty()) {
        let before: Vec<_> = run.steps.iter().filter(|other| step.after.contains(&other.name)).collect();
        let all_well = before.iter().all(|other| other.phase() == TaskPhase::Succeeded);
        let is_bad = |phase| matches!(phase, TaskPhase::Failed | TaskPhase::Lost | TaskPhase::Stopped);
        let is_wanted = if step.when_failed { before.iter().any(|other| is_bad(other.phase())) } else { all_well };
        if is_wanted && ran.skipped && !run.stop_wanted {
            return Some(format!("{} was skipped", step.name));
        }
        let Some(task) = tasks.get(&ran.task) else { continue };
        let is_early =
            before.iter().filter_map(|other| tasks.get(&other.task)).any(|other| other.ended_ms > task.submitted_ms);
        if !is_wanted || is_early {
            return Some(format!("{} began", step.name));
        }
    }
    None
}

/// Lists all jobs.
pub(crate) async fn list(client: &Client) -> Result<Vec<JobSummary>, ClientError> {
    let mut jobs: Vec<JobSummary> = Vec::new();
    loop {
        let after = jobs.last().and_then(|last| last.job.as_ref()).map_or("", |job| &job.name);
        let page = client.list_jobs(after).await?;
        jobs.extend(page.jobs);
        if !page.more {
            return Ok(jobs);
        }
    }
}
