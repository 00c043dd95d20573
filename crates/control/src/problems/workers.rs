//! Workers that are offline, are full or have a wrong clock, and drains that are stuck. There may be thousands of workers, so their rows
//! decide, and none is called.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::WORKER_LEASE;
use cairn_model::problems::{Kind, Part, Problem, RUNBOOKS, Scope, Subject, describe_skew, members};
use cairn_model::proto::v1::{Head, Member, MemberRole, Task, Worker, WorkerStatus};
use cairn_model::rules::scheduling::title;
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{member, namespace, task, volume, worker};

use super::Findings;

pub(super) fn examine(head: &Head, rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    // Leases stand still without a leader.
    let now = ClusterTime(head.cluster_time_ms);
    let mut down = Vec::new();
    for row in member::all(rows)? {
        let worker = worker::find(rows, NodeId(row.id))?;
        let is_worker_only = row.role() == MemberRole::Worker;
        let is_server = member::is_server(&row);
        findings.count(Subject::Member, Scope::Cluster, is_server.into());
        findings.count(Subject::Worker, Scope::Cluster, (is_worker_only || is_server && worker.is_some()).into());
        let what = match &worker {
            _ if !is_worker_only => continue,
            None => "has joined, and has not registered",
            // It is listed below, with its task.
            Some(worker) if held_task(rows, worker)?.is_some() => continue,
            // An operator has taken it out of service.
            Some(worker) if worker.drain_wanted => continue,
            Some(worker) if worker.status() == WorkerStatus::Offline => "is offline",
            Some(worker) if is_silent(worker, now) && worker.lease_ms > 0 => {
                "was stopped, and may have left its tasks running for five minutes"
            }
            Some(worker) if is_silent(worker, now) => "does not renew its lease",
            Some(_) => continue,
        };
        let Member { id, address, .. } = row;
        let cause = format!("Worker {} at {address} {what}.", worker.as_ref().map_or(id.to_string(), title));
        let remedy = format!("Start it, or remove it: cairn cluster remove {id}; see {RUNBOOKS}#replace-a-worker");
        let problem = Problem::new(Kind::WorkerOffline, Subject::Worker, id, cause).with_remedy(remedy);
        down.push(problem.breaking(Part::Node(id)));
    }
    add_advice(rows, down.iter_mut())?;
    findings.problems.extend(down);
    for worker in worker::of_members(rows)?.into_iter().filter(|it| it.status() != WorkerStatus::Offline) {
        findings.problems.extend(worker.warnings.iter().flat_map(|it| members::of_node(NodeId(worker.id), it)));
        if worker.clock_ahead_ms != 0 {
            let text = describe_skew(&format!("worker {}", title(&worker)), worker.clock_ahead_ms);
            findings.problems.push(Problem::new(Kind::ClockSkew, Subject::Worker, worker.id, text));
        }
        if worker.is_disk_full || worker.is_disk_short {
            let state = match worker.is_disk_full {
                true => "has a full disk, and gets no new tasks",
                false => "has under 1 GiB free, and cannot receive images, artifacts or volumes",
            };
            let cause = format!("Worker {} {state}.", title(&worker));
            let problem = Problem::new(Kind::DiskShort, Subject::Worker, worker.id, cause)
                .with_remedy("Free space in its data directory.");
            findings.problems.push(problem);
        }
        for volume in if worker.drain_id > 0 { volume::drain::stuck(rows, worker.id)? } else { Vec::new() } {
            let why = volume.departure.as_ref().map_or("", |departure| &departure.why);
            let text =
                format!("The drain of worker {} cannot move the volume of {}: {why}", title(&worker), volume.owner());
            let subject = if volume.place.is_some() { Subject::Job } else { Subject::Vm };
            let scope = Scope::Namespace(namespace::of(&volume.job).into());
            findings
                .problems
                .push(Problem::new(Kind::ServiceBlocked, subject, &volume.job, text).within(scope, &volume.name));
        }
    }
    // A removed or drained worker is a problem only while an attempt with `disconnect` may still run there.
    for worker in worker::all(rows)? {
        let id = NodeId(worker.id);
        if let Some(task) = held_task(rows, &worker)? {
            let left = task::current(&task).map_or(0, |it| it.lost_from_ms.saturating_sub(now.0)).div_ceil(60_000);
            let cause = format!(
                "Worker {} is offline. Task {} may still run there, and keeps its name for {left} more minutes.",
                title(&worker),
                task::name(&task)
            );
            let remedy =
                format!("Start the worker, or if its machine is off for certain: cairn worker declare-dead {id}");
            let problem = Problem::new(Kind::WorkerOffline, Subject::Worker, id, cause).with_remedy(remedy);
            findings.problems.push(problem.breaking(Part::Node(id.0)));
        }
    }
    Ok(())
}

/// Whether a worker has missed the renewals of an ordinary lease. One that has stopped may have a longer lease.
pub(super) fn is_silent(worker: &Worker, now: ClusterTime) -> bool {
    now.since(ClusterTime(worker.renewed_ms)) >= WORKER_LEASE
}

/// Corrects the problems of nodes that are down by what the state knows of their workers. A full disk may have stopped
/// one, and none must be removed before its volumes are replaced.
pub(super) fn add_advice<'a>(rows: &View, down: impl Iterator<Item = &'a mut Problem>) -> Result<(), Fault> {
    let mut down = down.peekable();
    if down.peek().is_none() {
        return Ok(());
    }
    let volumes = volume::all(rows)?.into_iter().filter(|volume| volume.is_made && !volume.is_deleted);
    let homes = BTreeSet::from_iter(volumes.map(|volume| volume.home));
    for problem in down {
        let Some(Part::Node(id)) = problem.breaks else { continue };
        let start = if worker::find(rows, NodeId(id))?.is_some_and(|worker| worker.is_disk_full) {
            problem.cause += " Its disk was full when it last reported.";
            "Free space in its data directory, and start it."
        } else if homes.contains(&id) {
            "Start it if you can."
        } else {
            continue;
        };
        let lost = if homes.contains(&id) {
            "It has volumes. If its disk is lost, first follow the remedies of their jobs, and then see"
        } else {
            "If it is gone, see"
        };
        let role = if problem.subject == Subject::Member { "server" } else { "worker" };
        problem.set_remedy(&format!("{start} {lost} {RUNBOOKS}#replace-a-{role}"));
    }
    Ok(())
}

/// One of the tasks that `disconnect` holds on an offline worker.
fn held_task(rows: &View, worker: &Worker) -> Result<Option<Task>, Fault> {
    if worker.status() != WorkerStatus::Offline {
        return Ok(None);
    }
    Ok(task::of_worker(rows, NodeId(worker.id))?.into_iter().find(task::is_disconnected))
}
