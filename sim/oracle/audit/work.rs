//! Accepted work goes on, or is listed as a problem. It does not wait while something that could do it is idle (promised
//! in docs/reference/scheduling.md, services.md, workflows.md and monitoring.md).

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use cairn_control::scheduler::explain_task;
use cairn_model::error::Fault;
use cairn_model::proto::v1::{
    Job, JobSpec, Resources, Run, RunHost, RunPhase, RunState, Service, Task, TaskPhase, Worker, WorkerStatus,
};
use cairn_model::table::Table;
use cairn_model::time::ClusterTime;
use cairn_state::table::{self, ALL};
use cairn_state::{calendar, job, task};

use super::{Doubts, Needs, Orders, PROMPT, SOON, Scene, title};

const IDLE: &str = "work does not wait for an idle worker";
const GOES_ON: &str = "work goes on, or is listed as a problem";

const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// An instance that does not become healthy is a problem after a minute, which may follow a backoff.
const SHORTFALL_MAX: Duration = Duration::from_secs(120);
/// An update that makes no progress fails after this by default.
const UPDATE_DEADLINE: Duration = Duration::from_secs(300);
/// A move that makes no progress is given up after a minute.
const ORDER_MAX: Duration = Duration::from_secs(90);

pub(super) fn audit(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    for task in scene.tasks.iter().filter(|task| task.phase() == TaskPhase::Pending) {
        pending(scene, task, doubts)?;
    }
    for (task, attempt) in scene.assigned().filter(|(_, attempt)| scene.process(attempt.token).is_none()) {
        if let Some(place) = scene.place(attempt.worker) {
            // One that fetches its files says how far it is.
            let what = format!("{} does not begin, at {:?}", title(task, attempt), attempt.progress);
            let patience = if attempt.progress.is_empty() { SOON } else { SHORTFALL_MAX };
            doubts.raise(GOES_ON, Needs::Machine(place), patience, what).unless_listed = Some(task.job.clone());
        }
    }
    for (job, spec) in scene.jobs.values() {
        let tasks: Vec<&Task> = scene.tasks.iter().filter(|task| task.job == job.name).collect();
        match &spec.service {
            Some(service) if !job.stopped => of_service(scene, (job, spec, service), &tasks, doubts),
            None if tasks.is_empty() && job.runs > 0 => of_runs(scene, job, doubts)?,
            Some(_) | None => {}
        }
    }
    for volume in &scene.volumes {
        if let Some(order) = volume.orders.first() {
            let (verb, token, done) = (order.verb(), order.token, order.most_bytes);
            let what = format!("order {token} to {verb:?} the volume {} stays at {done} bytes", volume.name);
            let needs = scene.place(volume.home).map_or(Needs::Quorum, Needs::Machine);
            doubts.raise(GOES_ON, needs, ORDER_MAX, what).unless_listed = Some(volume.job.clone());
        }
    }
    workflows(scene, doubts)
}

fn pending(scene: &Scene<'_>, task: &Task, doubts: &mut Doubts) -> Result<(), Fault> {
    let name = format!("task {} ({}), after {} attempts,", task.id, task::name(task), task.attempts.len());
    let backoff = Duration::from_millis(task.not_before_ms.saturating_sub(scene.head.cluster_time_ms));
    if backoff > BACKOFF_MAX {
        scene.violate(GOES_ON, format!("{name} has a backoff of {backoff:?}"));
    }
    if !backoff.is_zero() {
        return Ok(());
    }
    if explain_task(scene.head, scene.rows, task.clone(), false)?.waiting_for.is_empty() {
        // Cluster time advances only every few seconds while the cluster is idle.
        doubts.raise(IDLE, Needs::Quorum, SOON, format!("{name} waits, and no cause is given"));
    }
    // The cause may be wrong, so tasks without rules are also placed here.
    if task.instance.is_none() && task.options.is_none() && task.spec.as_ref().is_some_and(|it| it.features.is_empty())
    {
        for worker in scene.workers.iter().filter(|worker| has_room(scene, worker, task)) {
            if let Some(place) = scene.place(worker.id) {
                doubts.raise(IDLE, Needs::Machine(place), PROMPT, format!("{name} fits on worker {}", worker.id));
            }
        }
    }
    Ok(())
}

fn has_room(scene: &Scene<'_>, worker: &Worker, task: &Task) -> bool {
    let is_reserved = !worker.holds.is_empty()
        || !worker.rollback_reserves.is_empty()
        || scene.volumes.iter().any(|volume| volume.reserves_on.contains(&worker.id));
    let there = scene.assigned().filter(|(_, attempt)| attempt.worker == worker.id).map(|(task, _)| task);
    let wanted: Vec<Resources> = there.chain([task]).filter_map(|task| task.spec.as_ref()?.resources).collect();
    let capacity = worker.capacity.unwrap_or_default();
    let fits = |of: fn(&Resources) -> u64| wanted.iter().map(of).sum::<u64>() <= of(&capacity);
    worker.status() == WorkerStatus::Online
        && !is_reserved
        && fits(|it| it.cpu_milli)
        && fits(|it| it.memory_bytes)
        && fits(|it| it.disk_bytes)
}

fn of_service(
    scene: &Scene<'_>,
    (job, spec, service): (&Job, &JobSpec, &Service),
    tasks: &[&Task],
    doubts: &mut Doubts,
) {
    let instances = || tasks.iter().filter_map(|task| task.instance.as_ref());
    let healthy = BTreeSet::from_iter(instances().filter(|it| it.healthy && it.retired_ms == 0).map(|it| it.place));
    let check = spec.steps.first().and_then(|step| step.options.as_ref()?.health.as_ref());
    let start_period = Duration::from_millis(check.map_or(0, |check| check.start_period_ms));
    let name = format!("version {} of {}", job.version, job.name);
    let mut raise = |patience, what| {
        doubts.raise(GOES_ON, Needs::Quorum, patience + start_period, what).unless_listed = Some(job.name.clone());
    };
    if healthy.len() < service.count as usize {
        raise(SHORTFALL_MAX, format!("{name} has fewer than {} healthy instances", service.count));
    }
    let update = service.update.clone().unwrap_or_default();
    let awaits_operator = job.paused || update.canary > 0 && job.rollout.as_ref().is_none_or(|it| !it.is_promoted);
    let has_instances = service.count > 0 || service.on_all_workers;
    if job.good_version != job.version && has_instances && !awaits_operator {
        let deadline =
            if update.deadline_ms == 0 { UPDATE_DEADLINE } else { Duration::from_millis(update.deadline_ms) };
        raise(deadline + SHORTFALL_MAX, format!("the rollout of {name} stays at {} healthy instances", healthy.len()));
    }
    let is_running = |task: &&&Task| task.instance.as_ref().is_some_and(|it| it.retired_ms == 0) && !task.stop_wanted;
    let running = tasks.iter().filter(is_running).count();
    let is_settled = job.good_version == job.version && !job.paused && scene.workers.iter().all(|it| !it.drain_wanted);
    if is_settled && !service.on_all_workers && running > service.count as usize {
        // A restart or a rebalance has more instances while it lasts, so each order gives the service time anew.
        let orders = scene.truth.oracles.get::<Orders>().epoch(&job.name);
        let what = format!("{name} has more than {} instances, after the orders {orders:?}", service.count);
        doubts.raise(GOES_ON, Needs::AllMachines, SHORTFALL_MAX, what).unless_listed = Some(job.name.clone());
    }
}

/// Of a job that has no live task.
fn of_runs(scene: &Scene<'_>, job: &Job, doubts: &mut Doubts) -> Result<(), Fault> {
    for run in job::get(scene.rows, &job.name)?.runs.iter().filter(|run| run.phase() == RunPhase::Running) {
        if run.steps.iter().all(|step| step.workflow_run.is_empty()) {
            doubts.raise(GOES_ON, Needs::Quorum, PROMPT, format!("run {} of {} has no task", run.run, job.name));
        }
    }
    Ok(())
}

fn workflows(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    if scene.head.runs_live == 0 {
        return Ok(());
    }
    let mut hosts = Vec::new();
    table::each(scene.rows, Table::RunHosts, ALL, |host: RunHost| {
        hosts.extend(Some(host).filter(|host| !host.gone));
        Ok(ControlFlow::Continue(()))
    })?;
    let time = ClusterTime(scene.head.cluster_time_ms);
    let steady_ms = calendar::steady_at(scene.head, time).unwrap_or_default().0;
    table::each(scene.rows, Table::Runs, ALL, |run: Run| {
        if run.state() != RunState::Running || run.is_queued {
            return Ok(ControlFlow::Continue(()));
        }
        let name = format!("run {}/{} under fence {}", run.workflow, run.id, run.fence);
        let mut raise = |what| _ = doubts.raise(GOES_ON, Needs::Quorum, SOON, what);
        if let Some(timer) = run.timers.iter().find(|timer| timer.due_ms < steady_ms) {
            raise(format!("the timer {} of {name} is due", timer.call));
        }
        let serves =
            |host: &&RunHost| host.serves.iter().any(|it| it.workflow == run.workflow && it.version == run.version);
        match hosts.iter().find(|host| host.id == run.host) {
            Some(host) if host.renewed_ms + SOON.as_millis() as u64 <= time.0 => {
                raise(format!("{name} stays on a silent host"));
            }
            None if run.host > 0 => raise(format!("{name} stays on a host that is gone")),
            // A call waits for its object, and a suspect for a host of its own.
            None if run.invocation.is_none() && run.strikes == 0 => {
                for host in hosts.iter().filter(serves) {
                    if !scene.truth.ledger.is_workflow_host_full(&host.label) {
                        raise(format!("{name} could go to host {}", host.id));
                    }
                }
            }
            Some(_) | None => {}
        }
        Ok(ControlFlow::Continue(()))
    })
}
