//! Oracle: the list of problems agrees with what a user reads of jobs, workers and runs, a leader has its event, and a
//! reading belongs to its attempt (promised in docs/reference/monitoring.md).
//!
//! The user reads before and after it asks for the list. Only what has not changed in between is judged.

use std::time::Duration;

use cairn_model::io::BoxError;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    Job, JobRun, ListEvents, ListRuns, MemberRole, Problem, Run, RunPhase, RunState, Worker, WorkerStatus,
};
use cairn_sdk::client::{Client, ClientError};

use super::Violations;
use super::canonical::Canonical;
use super::jobs::Patience;
use super::recovery::RECOVERY_MAX;
use super::watch::Watch;
use crate::cluster::Cluster;
use crate::cluster::brief::AFTERMATH;

const LISTED: &str = "the list of problems says what is wrong";

struct Seen {
    /// Without services.
    jobs: Vec<(Job, Vec<JobRun>)>,
    /// Of worker-only nodes.
    workers: Vec<Worker>,
    stuck: Vec<Run>,
}

async fn read(client: &Client) -> Result<Seen, ClientError> {
    let mut jobs = Vec::new();
    for summary in super::jobs::list(client).await?.into_iter().filter(|summary| summary.run.is_some()) {
        let reply = client.get_job(&summary.job.unwrap_or_default().name).await?;
        let is_batch = reply.versions.last().and_then(|it| it.spec.as_ref()).is_some_and(|it| it.service.is_none());
        jobs.extend(reply.job.filter(|_| is_batch).map(|job| (job, reply.runs)));
    }
    let mut workers = client.list_workers().await?;
    let members = client.status().await?.members;
    let members = || members.iter().flat_map(|row| &row.member);
    workers.retain(|worker| members().any(|it| it.id == worker.id && it.role() == MemberRole::Worker));
    let stuck = client.list_runs(ListRuns { state: RunState::Stuck.into(), ..ListRuns::default() }).await?.runs;
    Ok(Seen { jobs, workers, stuck })
}

/// Returns whether the list says that the member's state may be old.
pub(crate) async fn check_list(client: &Client, watch: &Watch) -> Result<bool, ClientError> {
    let violations = &watch.violations;
    let before = read(client).await?;
    let (newest, _) = watch.state().oracles.get::<Canonical>().last();
    let overview = client.overview(false).await?;
    let after = read(client).await?;
    let (problems, status) = (overview.problems, overview.reports[0].status.clone().unwrap_or_default());
    let lists = |kind: &str, name: &str| problems.iter().any(|it| it.kind == kind && it.name == name);
    let expect = |kind: &str, name: &str, is_wanted: bool| {
        if lists(kind, name) != is_wanted {
            violations.add(LISTED, format!("{kind} of {name:?} should be {is_wanted}: {problems:?}"));
        }
    };
    expect("states_differ", "", false);
    // Saying so is an excuse only for a state that really is old.
    let may_be_old = lists("no_leader", "") || lists("member_behind", &status.id.to_string());
    if may_be_old && status.applied_index < newest.0 {
        return Ok(true);
    }
    for (job, runs) in before.jobs.iter().filter(|it| after.jobs.contains(it)) {
        let last = runs.iter().map(JobRun::phase).rfind(|it| matches!(it, RunPhase::Failed | RunPhase::Succeeded));
        expect("job_failed", &job.name, last == Some(RunPhase::Failed) && !job.stopped);
    }
    for worker in before.workers.iter().filter(|it| it.status() == WorkerStatus::Offline && !it.drain_wanted) {
        if after.workers.contains(worker) {
            expect("worker_offline", &worker.id.to_string(), true);
        }
    }
    for run in before.stuck.iter().filter(|it| status.format >= 7 && after.stuck.contains(it)) {
        expect("runs_stuck", &run.workflow, true);
    }
    Ok(may_be_old)
}

/// Waits until a healed cluster gives a list without doubts, and checks that.
pub(crate) async fn await_current_list(client: &Client, watch: &Watch) -> Result<(), String> {
    let patience = Patience::begin(RECOVERY_MAX);
    while check_list(client, watch).await != Ok(false) {
        patience.pause("a healed cluster still lists a missing leader, or a member that is behind").await?;
    }
    Ok(())
}

/// The problems of a healed cluster, from a list that has heard every server. Only a brief fault may delay that.
pub(crate) async fn of_all_servers(client: &Client, cluster: &Cluster) -> Result<Vec<Problem>, BoxError> {
    let patience = Patience::begin(4 * AFTERMATH);
    loop {
        let problems = client.overview(false).await?.problems;
        match problems.iter().find(|it| it.kind == "no_leader" || it.kind.starts_with("member_")) {
            None => return Ok(problems),
            Some(doubt) if cluster.may_flicker() => patience.pause(&doubt.text).await?,
            Some(doubt) => return Err(doubt.text.clone().into()),
        }
    }
}

/// A simulated attempt takes as many bytes as its token.
pub(crate) async fn check_meters(client: &Client, violations: &Violations) -> Result<(), ClientError> {
    let workers = client.known_workers().await?.iter().map(|worker| worker.id).collect();
    for reading in client.read_meters(workers).await? {
        let Some(read) = reading.attempts.first() else { continue };
        let attempts = client.get_task(By::Id(read.task)).await?.found.unwrap_or_default().attempts;
        let is_remembered = attempts.first().is_some_and(|oldest| oldest.token <= read.token);
        if is_remembered && !attempts.iter().any(|it| (it.token, it.worker) == (read.memory_bytes, reading.worker)) {
            violations.add("a reading belongs to its attempt", format!("{reading:?}, of {attempts:?}"));
        }
    }
    Ok(())
}

/// Waits until the newest event of a leader names the current one.
pub(crate) async fn await_leader_event(client: &Client) -> Result<(), String> {
    let patience = Patience::begin(Duration::from_secs(60));
    loop {
        let newest = ListEvents { kind: "leader".into(), limit: 1, ..ListEvents::default() };
        if let (Ok(events), Ok(status)) = (client.list_events(newest).await, client.status().await) {
            let text = format!("member {} leads in term {} ", status.leader, status.term);
            if status.format < 7 || events.iter().any(|event| event.text.starts_with(&text)) {
                return Ok(());
            }
        }
        patience.pause("the leader has no event").await?;
    }
}
