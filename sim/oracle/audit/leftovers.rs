//! Nothing stays that is no longer needed: no hold, reserve, removed job, copy of a volume, expired lease or idle
//! session, and no task of a stopped job.

use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::SESSION_TTL;
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{CopyRole, RunState};
use cairn_model::table::{Read as _, Table};
use cairn_model::time::ClusterTime;
use cairn_state::table::ALL;
use cairn_state::{job, lease, workflow};

use super::{Doubts, Needs, Orders, PROMPT, SOON, Scene};
use crate::oracle::key_leases::KeyLeases;
use crate::oracle::sessions::Sessions;

const NONE_LEFT: &str = "nothing is left over";

/// The longest grace of a simulated program, which is a VM's, and the time to start its successor.
const STOP_MAX: Duration = Duration::from_secs(75);

pub(super) fn audit(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    let mut raise = |patience, what| _ = doubts.raise(NONE_LEFT, Needs::AllMachines, patience, what);
    for (job, _) in scene.jobs.values().filter(|(job, _)| job.stopped) {
        let mut tasks = scene.tasks.iter().filter(|task| task.job == job.name).peekable();
        if job.removed && tasks.peek().is_none() && !awaits_workflow(scene, &job.name)? {
            raise(STOP_MAX, format!("the removed job {} is still there", job.name));
        }
        for task in tasks.filter(|task| !task.stop_wanted && task.instance.as_ref().is_some_and(|it| it.program == 0)) {
            raise(SOON, format!("task {} of the stopped job {} is not stopped", task.id, job.name));
        }
    }
    for worker in &scene.workers {
        let id = worker.id;
        for hold in worker.holds.iter().filter(|hold| hold.cause() == Cause::Preemption) {
            raise(STOP_MAX, format!("worker {id} keeps the room that task {} has preempted", hold.task));
        }
        for reserve in worker.rollback_reserves.iter().filter(|reserve| reserve.volume.is_empty()) {
            if scene.jobs.get(&reserve.job).is_none_or(|(job, _)| job.stopped || job.good_version == job.version) {
                raise(SOON, format!("worker {id} keeps room for a rollback of {}", reserve.job));
            }
        }
        let Some(place) = scene.place(id) else { continue };
        for copy in scene.truth.machines[place].copies.iter().flatten() {
            let Some(volume) = scene.volumes.iter().find(|volume| volume.name == copy.name) else { continue };
            let is_of_move = matches!(copy.role(), CopyRole::Partial | CopyRole::Incoming | CopyRole::Outgoing);
            let is_needed = !volume.orders.is_empty() || scene.place(volume.home).is_none();
            if is_of_move && !is_needed || volume.is_deleted && !volume.is_replaced && copy.role() != CopyRole::Foreign
            {
                raise(STOP_MAX, format!("worker {id} keeps {copy:?}"));
            }
        }
    }
    for volume in scene.volumes.iter().filter(|volume| !volume.reserves_on.is_empty() && volume.orders.is_empty()) {
        if volume.attempt > 0 {
            raise(SOON, format!("the workers {:?} keep room for a move of {}", volume.reserves_on, volume.name));
        }
    }
    leases(scene, doubts)?;
    sessions(scene, doubts)
}

fn sessions(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    scene.rows.scan(Table::Sessions, ALL, &mut |key, _| {
        let id = u64::from_be_bytes(key.try_into().expect("a session's key is its id"));
        if scene.truth.oracles.get::<Sessions>().idle(id).is_some_and(|idle| idle > SESSION_TTL) {
            doubts.raise(NONE_LEFT, Needs::Quorum, SOON, format!("session {id} is idle, and is still there"));
        }
        Ok(ControlFlow::Continue(()))
    })
}

fn leases(scene: &Scene<'_>, doubts: &mut Doubts) -> Result<(), Fault> {
    for lease in lease::all(scene.head, scene.rows)?.leases {
        let Some((ttl, renewed)) = scene.truth.oracles.get::<KeyLeases>().last_renewal(lease.id) else { continue };
        if ClusterTime(scene.head.cluster_time_ms) > renewed + ttl {
            // A renewal that needed no write, or the grace of a new term, adds at most another TTL.
            let what = format!("lease {} of {ttl:?} is still there, and was last renewed at {renewed:?}", lease.id);
            doubts.raise(NONE_LEFT, Needs::Quorum, ttl + PROMPT, what);
        }
    }
    Ok(())
}

/// Whether a step of the job is a workflow's run that goes on, that a user has paused, or that its host has reported as
/// stuck. Its host must compensate before the job can go.
fn awaits_workflow(scene: &Scene<'_>, name: &str) -> Result<bool, Fault> {
    for step in job::get(scene.rows, name)?.runs.iter().flat_map(|run| &run.steps) {
        let Some((workflow, id)) = step.workflow_run.split_once('/') else { continue };
        let Some(run) = workflow::find(scene.rows, workflow, id)? else { continue };
        let was_halted = scene.truth.oracles.get::<Orders>().halted.contains(&(run.workflow.clone(), run.id.clone()));
        if run.state() == RunState::Running || run.state() == RunState::Stuck && was_halted {
            return Ok(true);
        }
    }
    Ok(false)
}
