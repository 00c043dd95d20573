//! Reserves, holds and releases a worker's [room](crate::rows::room).

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, Token};
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{Hold, Task, Units, Worker};
use cairn_model::rules::format;
use cairn_model::time::ClusterTime;

use crate::apply::{Apply, save};
use crate::rows::room::{Share, add, counted_minus, has_room, hold_for, insert_hold, subtract};
use crate::rows::{scheduling, task, worker};
use crate::wording::frozen;

/// Reserves what a task wants for its attempt `token`, and returns its units.
pub(crate) fn reserve(apply: &mut Apply<'_>, id: NodeId, task: &Task, token: Token) -> Result<Vec<Units>, Fault> {
    let missing = || Fault::new(format!("task {} is assigned to worker {id}, which has no row", task.id));
    let mut row = worker::find(&apply.rows, id)?.ok_or_else(missing)?;
    let share = add(&mut row, task);
    if apply.has(format::SCHEDULING) {
        row.last_token = token.0;
    }
    save::worker(apply, &row)?;
    Ok(share.units)
}

/// Gives back what a task's last attempt had reserved.
pub(crate) fn release(apply: &mut Apply<'_>, id: NodeId, task: &Task) -> Result<(), Fault> {
    let has_it = |row: &Worker| worker::fits(&task::wanted(task), &row.used.unwrap_or_default());
    let found = worker::find(&apply.rows, id)?;
    if !found.as_ref().is_some_and(has_it) {
        apply.found.report(task, frozen::damage::too_little_reserved(id, task.id));
    }
    let Some(mut row) = found else { return Ok(()) };
    subtract(&mut row, &Share::of(task));
    save::worker(apply, &row)
}

/// Keeps room on a worker for the instance `new`, which starts when `old` has ended; false if there is none.
pub(crate) fn hold(apply: &mut Apply<'_>, id: NodeId, new: &Task, old: Option<&Task>) -> Result<bool, Fault> {
    let now = ClusterTime(apply.head.cluster_time_ms);
    // A running instance is given up only for a worker that can take its successor now.
    let is_usable = |row: &Worker| old.is_none() || worker::takes(row, new, now);
    let Some(mut row) = worker::find(&apply.rows, id)?.filter(is_usable) else { return Ok(false) };
    let neighbour = old.filter(|old| task::current(old).is_some_and(|attempt| attempt.worker == id.0));
    let mut afterwards = row.clone();
    if let Some(old) = neighbour {
        subtract(&mut afterwards, &Share::of(old));
    }
    if !has_room(&afterwards, new) {
        return Ok(false);
    }
    let mut hold = Hold { predecessor: old.map_or(0, |old| old.id), ..hold_for(new, Cause::Instance) };
    if let Some(neighbour) = neighbour {
        hold.shared = Some(task::wanted(neighbour));
        let beyond = counted_minus(&hold.counted, scheduling::counted(neighbour));
        hold.counted_shared = std::mem::replace(&mut hold.counted, beyond);
    }
    insert_hold(&mut row, hold);
    save::worker(apply, &row)?;
    Ok(true)
}

/// Frees what is held for an instance that was assigned or has ended.
pub(crate) fn drop_hold(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    remove_hold(apply, NodeId(task.instance.as_ref().map_or(0, |instance| instance.reserved_on)), task)
}

/// Ends a task's claim, if it has one. The caller writes the task's row.
pub(crate) fn drop_claim(apply: &mut Apply<'_>, task: &mut Task) -> Result<(), Fault> {
    remove_hold(apply, NodeId(std::mem::take(&mut task.claimed_on)), task)
}

fn remove_hold(apply: &mut Apply<'_>, id: NodeId, task: &Task) -> Result<(), Fault> {
    let found = if id.0 == 0 { None } else { worker::find(&apply.rows, id)? };
    let Some(mut row) = found else { return Ok(()) };
    row.holds.retain(|hold| hold.task != task.id);
    save::worker(apply, &row)
}
