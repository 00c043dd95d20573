//! What the scheduler of a healed cluster must get done (docs/reference/scheduling.md). No other load wants GPUs.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::ids::TaskId;
use cairn_model::io::RngStream;
use cairn_model::limits::{OUTAGE_PATIENCE, STARVING_AFTER};
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{
    Affinity, Group, JobSpec, JobStep, Scheduling, Task, TaskOptions, TaskPhase, WorkerStatus,
};
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;
use madsim::time::TimeHandle;

use super::{Submitter, gpus};
use crate::cluster::Cluster;
use crate::host::timer::sleep;
use crate::load::services::specs::{GOOD, parts, service};
use crate::oracle::jobs::Patience;
use crate::oracle::outcomes;
use crate::oracle::placement::GPUS;

/// Any one step, on a cluster without faults.
const STEP_MAX: Duration = Duration::from_secs(20);
/// All tasks of other loads that starve.
const TURN_MAX: Duration = Duration::from_secs(600);
/// A task that runs until it is stopped, in milliseconds.
const LONG: u64 = 300_000;
const SERVICE: &str = "crowded";

fn failed(error: ClientError) -> String {
    format!("a healed cluster has refused a user of the scheduler: {error}")
}

/// Runs one of the exercises.
pub(super) async fn run(submitter: &mut Submitter, cluster: &Cluster, mut rng: RngStream) -> Result<(), String> {
    // By then a lost worker is offline, and each other one has registered in the newest format.
    sleep(OUTAGE_PATIENCE).await;
    let mut workers = submitter.client.list_workers().await.map_err(failed)?;
    workers.retain(|worker| worker.status() == WorkerStatus::Online && !worker.counted.is_empty());
    let workers: Vec<u64> = workers.iter().map(|worker| worker.id).collect();
    match (rng.range(0, 5), &workers[..]) {
        (_, []) => Ok(()),
        (0, [_, _, ..]) => rebalance(submitter, cluster, &workers).await,
        (1, _) => starvation(submitter, *rng.pick(&workers)).await,
        (2, _) => required_neighbour(submitter, *rng.pick(&workers)).await,
        (3, _) => group_of_job(submitter, *rng.pick(&workers), rng.chance(500)).await,
        _ => preemption(submitter, *rng.pick(&workers)).await,
    }
}

impl Submitter {
    async fn submit_to(&mut self, worker: u64, count: u32, priority: i32, millis: u64) -> Result<TaskId, String> {
        let scheduling = Some(Scheduling { worker, priority, resources: gpus(count), ..Scheduling::default() });
        self.submit(millis, TaskOptions { scheduling, ..TaskOptions::default() }).await.map_err(failed)
    }
}

async fn read(client: &Client, id: TaskId) -> Result<Task, String> {
    Ok(client.get_task(By::Id(id.0)).await.map_err(failed)?.found.unwrap_or_default())
}

async fn reaches(client: &Client, id: TaskId, phase: TaskPhase) -> Result<Task, String> {
    let patience = Patience::begin(STEP_MAX);
    loop {
        let task = read(client, id).await?;
        if task.phase() == phase {
            return Ok(task);
        }
        patience.pause(&format!("a task is not {phase:?} ({task:?})")).await?;
    }
}

async fn stop(client: &Client, tasks: &[TaskId]) -> Result<(), String> {
    for id in tasks {
        client.stop_task(*id).await.map_err(failed)?;
    }
    Ok(())
}

/// Of two tasks that are in the way, the lower gives up its place, and gets it back.
async fn preemption(submitter: &mut Submitter, worker: u64) -> Result<(), String> {
    let client = submitter.client.clone();
    let lowest = submitter.submit_to(worker, 1, -2, LONG).await?;
    let low = submitter.submit_to(worker, GPUS - 1, -1, LONG).await?;
    reaches(&client, lowest, TaskPhase::Running).await?;
    reaches(&client, low, TaskPhase::Running).await?;
    let urgent = submitter.submit_to(worker, 1, 0, 1_000).await?;
    reaches(&client, urgent, TaskPhase::Succeeded).await?;
    let (victim, spared) = (reaches(&client, lowest, TaskPhase::Running).await?, read(&client, low).await?);
    let reason = victim.attempts[0].exit.as_ref().map(|exit| exit.reason());
    if reason != Some(Reason::Preempted) || victim.failures + victim.losses > 0 || spared.attempts.len() > 1 {
        return Err(format!("the lowest task is not the only victim: {victim:?} and {spared:?}"));
    }
    stop(&client, &[lowest, low]).await
}

/// A task that needs a whole worker starts, although small tasks keep coming and never end at the same time.
async fn starvation(submitter: &mut Submitter, worker: u64) -> Result<(), String> {
    let client = submitter.client.clone();
    let mut small = vec![submitter.submit_to(worker, 1, 0, 3_000).await?];
    let large = submitter.submit_to(worker, GPUS, 0, 100).await?;
    let mut patience = Patience::begin(STARVING_AFTER + STEP_MAX);
    let turn = Patience::begin(TURN_MAX);
    while read(&client, large).await?.attempts.is_empty() {
        // A small cluster keeps room for one starving task at a time, and other loads' tasks may have waited longer.
        let mut holds = client.list_workers().await.map_err(failed)?.into_iter().flat_map(|worker| worker.holds);
        if holds.any(|hold| hold.cause() == Cause::Starvation && hold.task < large.0) {
            turn.pause("earlier starving tasks do not start").await?;
            patience = Patience::begin(STARVING_AFTER + STEP_MAX);
        }
        if read(&client, small[small.len() - 1]).await?.phase() != TaskPhase::Pending {
            small.push(submitter.submit_to(worker, 1, 0, 6_000).await?);
        }
        patience.pause("a large task does not start").await?;
    }
    stop(&client, &small).await
}

/// Two instances of [`SERVICE`], with one GPU each.
fn crowded(rules: Scheduling) -> JobSpec {
    let mut spec = service(SERVICE, GOOD, 2);
    let (_, task, options) = parts(&mut spec);
    (task.resources, options.ports) = (Some(Default::default()), Vec::new());
    options.scheduling = Some(Scheduling { resources: gpus(1), ..rules });
    spec
}

/// A task waits instead of preempting the service that it must be near.
async fn required_neighbour(submitter: &mut Submitter, worker: u64) -> Result<(), String> {
    let client = submitter.client.clone();
    client
        .put_job(crowded(Scheduling { worker, priority: -1, ..Scheduling::default() }), None)
        .await
        .map_err(failed)?;
    settled(&client).await?;
    let affinities = vec![Affinity { job: SERVICE.into(), ..Affinity::default() }];
    let scheduling = Some(Scheduling { affinities, resources: gpus(GPUS), ..Scheduling::default() });
    let near = submitter.submit(100, TaskOptions { scheduling, ..TaskOptions::default() }).await.map_err(failed)?;
    sleep(Duration::from_secs(3)).await;
    let instances = client.get_job(SERVICE).await.map_err(failed)?.instances;
    let mut exits = instances.iter().flat_map(|task| &task.attempts).flat_map(|attempt| &attempt.exit);
    if exits.any(|exit| exit.reason() == Reason::Preempted) {
        return Err(format!("a task has preempted what its affinity requires: {instances:?}"));
    }
    stop(&client, &[near]).await?;
    client.stop_job(SERVICE, true).await.map(drop).map_err(failed)
}

/// Two steps or two instances of a group wait while there is room for one, and then start together.
async fn group_of_job(submitter: &mut Submitter, worker: u64, has_steps: bool) -> Result<(), String> {
    let client = submitter.client.clone();
    let blocker = submitter.submit_to(worker, GPUS - 1, 0, LONG).await?;
    reaches(&client, blocker, TaskPhase::Running).await?;
    let group = Some(Group { name: "pair".into(), size: 0 });
    let mut spec = crowded(Scheduling { worker, group, ..Scheduling::default() });
    if has_steps {
        let steps = ["a", "b"].map(|name| JobStep { name: name.into(), ..spec.steps[0].clone() });
        (spec.service, spec.steps) = (None, steps.into());
    }
    client.put_job(spec, None).await.map_err(failed)?;
    sleep(Duration::from_secs(3)).await;
    stop(&client, &[blocker]).await?;
    let tasks = outcomes::all(&client).await.map_err(failed)?;
    let mut starts = Vec::new();
    for task in tasks.iter().filter(|task| task.job == SERVICE) {
        starts.push(reaches(&client, TaskId(task.id), TaskPhase::Running).await?.attempts[0].assigned_ms);
    }
    if !matches!(starts[..], [first, second] if first == second) {
        return Err(format!("the two tasks of a job's group were assigned at {starts:?}"));
    }
    client.stop_job(SERVICE, true).await.map(drop).map_err(failed)
}

/// The workers of the instances of [`SERVICE`], once it has two and both run.
async fn settled(client: &Client) -> Result<BTreeSet<u64>, String> {
    let patience = Patience::begin(STEP_MAX * 4);
    loop {
        let reply = client.get_job(SERVICE).await.map_err(failed)?;
        let live: Vec<&Task> = reply.instances.iter().filter(|task| !task::is_ended(task)).collect();
        let is_at_rest = reply.job.as_ref().is_some_and(|job| job.rebalance_up_to == 0);
        if is_at_rest && live.len() == 2 && live.iter().all(|task| task.phase() == TaskPhase::Running) {
            return Ok(live.into_iter().filter_map(task::current).map(|attempt| attempt.worker).collect());
        }
        patience.pause(&format!("a service does not come to rest ({reply:?})")).await?;
    }
}

/// Two instances that had to share a worker are apart after a rebalance.
async fn rebalance(submitter: &mut Submitter, cluster: &Cluster, workers: &[u64]) -> Result<(), String> {
    let (client, mut blockers) = (submitter.client.clone(), Vec::new());
    for worker in &workers[1..] {
        blockers.push(submitter.submit_to(*worker, GPUS, 0, LONG).await?);
    }
    for id in &blockers {
        reaches(&client, *id, TaskPhase::Running).await?;
    }
    client.put_job(crowded(Scheduling::default()), None).await.map_err(failed)?;
    let before = settled(&client).await?;
    stop(&client, &blockers).await?;
    for id in &blockers {
        reaches(&client, *id, TaskPhase::Stopped).await?;
    }
    // No instance moves to a worker that is a suspect at that moment.
    let began = TimeHandle::current().elapsed();
    client.control_job(SERVICE, Verb::Rebalance).await.map_err(failed)?;
    let after = settled(&client).await?;
    if before.len() != 1 || after.len() != 2 && !cluster.may_have_flickered(began) {
        return Err(format!("a rebalance has moved two instances from the workers {before:?} to {after:?}"));
    }
    client.stop_job(SERVICE, true).await.map(drop).map_err(failed)
}
