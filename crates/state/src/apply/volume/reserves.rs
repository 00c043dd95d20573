//! Keeps room for the instance of a volume that moves: on the target from the order on, on the source from the
//! instance's end on, and on the home that results until it has started again. So it runs afterwards, whether the move
//! succeeds or not.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Job, RollbackReserve, Volume};
use cairn_model::rules::format;
use cairn_model::rules::volume::sharing::owners_of_job;

use super::write;
use crate::apply::{Apply, save};
use crate::rows::volume::reserves::{instance, is_wanted};
use crate::rows::volume::{self, group, places};
use crate::rows::{job, scheduling, task, worker};

/// Makes the workers' rows follow a volume's, and returns the workers that keep room. `before` are those that did.
pub(super) fn keep(apply: &mut Apply<'_>, volume: &Volume, before: &[u64]) -> Result<Vec<u64>, Fault> {
    let moves = volume.orders.iter().filter(|order| order.verb() == Verb::Move && order.error.is_empty());
    let mut wanted: Vec<u64> = moves.map(|order| order.to).filter(|to| *to != volume.home).collect();
    // An activation follows every move, also one that was cancelled while the instance was ending.
    let is_activating = volume.orders.iter().any(|order| order.verb() == Verb::Activate);
    if !apply.has(format::MOVES) || wanted.is_empty() && before.is_empty() && !is_activating {
        return Ok(Vec::new());
    }
    let job = job::find(&apply.rows, &volume.job)?.filter(|job| !job.stopped && !volume.is_deleted);
    let spec = job.as_ref().map(|job| job::spec(&apply.rows, job)).transpose()?.unwrap_or_default();
    let (has_owner, mut tasks) = if apply.has(format::SHARED_MOVES) && !volume.is_deleted {
        (group::has_owner(volume, &spec), group::followers(&apply.rows, volume)?)
    } else {
        (is_wanted(volume, &spec), Vec::new())
    };
    let is_shared = !tasks.is_empty();
    if has_owner {
        tasks.push(instance(&apply.rows, &job.unwrap_or_default(), &spec)?);
    }
    // While the instance runs, it has the room on its home.
    if volume.attempt == 0 && (has_owner || volume.borrowers.is_empty()) {
        wanted.push(volume.home);
    }
    wanted.retain(|id| *id > 0 && !tasks.is_empty());
    wanted.sort_unstable();
    wanted.dedup();
    let reserve = RollbackReserve {
        job: volume.job.clone(),
        place: volume.place.unwrap_or(0),
        resources: Some(group::total(&tasks)),
        ports: tasks.iter().flat_map(task::fixed_ports).collect(),
        counted: tasks.iter().flat_map(scheduling::counted).cloned().collect(),
        volume: volume.name.clone(),
        is_shared,
    };
    for id in before.iter().chain(&wanted) {
        let Some(mut row) = worker::find(&apply.rows, NodeId(*id))? else { continue };
        let reserve = if wanted.contains(id) { Some(&reserve) } else { None };
        if row.rollback_reserves.iter().find(|other| other.volume == volume.name) != reserve {
            row.rollback_reserves.retain(|other| other.volume != volume.name);
            row.rollback_reserves.extend(reserve.cloned());
            save::worker(apply, &row)?;
        }
    }
    Ok(wanted)
}

/// A job was put or stopped, so its instances need other room.
pub(crate) fn update(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if !apply.has(format::MOVES) {
        return Ok(());
    }
    let mut volumes = places::of_job(&apply.rows, &job.name)?;
    volumes.retain(|volume| volume.name != job.volume);
    volumes.extend(volume::find(&apply.rows, &job.volume)?);
    if apply.has(format::SHARED_MOVES) {
        for owner in owners_of_job(&job::version(&apply.rows, &job.name, job.version)?.unwrap_or_default()) {
            volumes.extend(volume::of_owner(&apply.rows, &owner)?.filter(|volume| volume.job != job.name));
        }
    }
    volumes.iter().filter(|it| !it.orders.is_empty() || !it.reserves_on.is_empty()).try_for_each(|it| write(apply, it))
}
