//! The copies of volumes that workers have.
//!
//! A copy is discarded only if a row says that its volume is deleted, if it is left over from a move, or if an operator
//! says so. Every discard names a generation, and spares a newer copy.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{
    CopyRole, DecideCopy, DecideCopyReply, Inventory, Manifest, ReportVolumes, ReportVolumesReply, Task, VmReport,
    Volume, VolumeCopy, VolumeWork, Worker, WorkerLease, WorkerStatus,
};
use cairn_model::rules::format;
use cairn_model::rules::volume::copies::{check_report, inventory_hash};
use cairn_model::rules::volume::{check_name, owner_prefix};

use super::{orders, places, settle};
use crate::apply::{Apply, event, service};
use crate::error::{ApplyError, conflict, not_found};
use crate::rows::feed::Change;
use crate::rows::volume::copies::{of_volume, understands, work_row};
use crate::rows::volume::{all, borrow, find, find_any, guards, is_stranded};
use crate::rows::{member, task, worker};
use crate::schema::{INVENTORIES, VOLUME_WORK};
use crate::wording::{EventDetail, frozen};

fn change_work(apply: &mut Apply<'_>, worker: u64, change: impl FnOnce(&mut VolumeWork)) -> Result<(), Fault> {
    let before = work_row(&apply.rows, worker)?;
    let mut work = before.clone();
    change(&mut work);
    if work == before {
        return Ok(());
    }
    apply.changes.push(Change::Orders(NodeId(worker)));
    if work == VolumeWork::default() {
        VOLUME_WORK.remove(&mut apply.rows, NodeId(worker)).map(drop)
    } else {
        VOLUME_WORK.put(&mut apply.rows, NodeId(worker), &work)
    }
}

/// Updates which workers have an order of a volume to execute.
pub(super) fn note_ordered(apply: &mut Apply<'_>, before: &Volume, now: &Volume) -> Result<(), Fault> {
    let moves_sharers = apply.has(format::SHARED_MOVES);
    let concerned = |volume: &Volume| -> BTreeSet<u64> {
        // The workers learn of a move only when the instances that share the volume have ended.
        let is_ready = |order: &&cairn_model::proto::v1::VolumeOrder| {
            order.verb() != Verb::Move || !moves_sharers || volume.borrowers.is_empty()
        };
        let order = volume.orders.first().filter(|order| order.token > 0).filter(is_ready);
        let target = order.filter(|order| order.verb() == Verb::Move).map(|order| order.to);
        order.map(|_| volume.home).into_iter().chain(target).collect()
    };
    let were = concerned(before);
    let are = concerned(now);
    for worker in were.difference(&are) {
        change_work(apply, *worker, |work| work.ordered.retain(|name| *name != now.name))?;
    }
    for worker in are.difference(&were) {
        change_work(apply, *worker, |work| work.ordered.push(now.name.clone()))?;
    }
    Ok(())
}

fn discard(apply: &mut Apply<'_>, worker: u64, copy: VolumeCopy) -> Result<(), Fault> {
    change_work(apply, worker, |work| {
        if !work.discard.contains(&copy) {
            work.discard.push(copy);
        }
    })
}

/// Has workers discard the copies of a deleted volume, and those that a move has left.
pub(super) fn discard_obsolete(apply: &mut Apply<'_>, volume: &Volume) -> Result<(), Fault> {
    let is_active = volume.manifest.as_ref().is_some_and(|manifest| manifest.role() == CopyRole::Active);
    let is_safe = is_active && !is_stranded(&apply.rows, volume)?;
    for (worker, copy) in of_volume(&apply.rows, &volume.name)? {
        let is_deleted = volume.is_deleted && Some(copy.generation) <= volume.deletes_up_to;
        let is_elsewhere = worker != volume.home || copy.role() == CopyRole::Partial;
        let is_left_over = is_safe && is_elsewhere && copy.is_of_move() && copy.generation < volume.generation;
        if is_deleted || is_left_over {
            discard(apply, worker, copy)?;
        }
    }
    Ok(())
}

/// Gives a volume without a home the copy that is certainly its newest, if a worker has reported one.
pub(super) fn adopt_if_stranded(apply: &mut Apply<'_>, volume: &mut Volume) -> Result<(), Fault> {
    let is_unwanted = volume.deletes_up_to.is_some() || volume.is_replaced;
    if volume.attempt > 0 || is_unwanted || member::is_live(&apply.rows, NodeId(volume.home))? {
        return Ok(());
    }
    let copies = of_volume(&apply.rows, &volume.name)?;
    let newest = copies.iter().map(|(_, copy)| copy.generation).fold(volume.generation, u64::max);
    let with = |role: CopyRole| -> Vec<&(u64, VolumeCopy)> {
        copies.iter().filter(|(_, copy)| copy.generation == newest && copy.role() == role).collect()
    };
    match (&with(CopyRole::Active)[..], &with(CopyRole::Outgoing)[..], &with(CopyRole::Incoming)[..]) {
        // If both ends of a move still have its generation, neither was activated, and they are equal.
        ([(worker, copy)], [], []) | ([], [_], [(worker, copy)]) => {
            sometimes!("a stranded volume was adopted");
            adopt(apply, volume, *worker, copy)
        }
        _ => Ok(()),
    }
}

fn adopt(apply: &mut Apply<'_>, volume: &mut Volume, worker: u64, copy: &VolumeCopy) -> Result<(), Fault> {
    volume.home = worker;
    volume.generation = copy.generation;
    volume.is_made = true;
    volume.manifest = None;
    change_work(apply, worker, |work| work.discard.retain(|other| other != copy))?;
    // A worker reports its volumes before it registers.
    let is_new = apply.has(format::HELD_RESTORES) && worker::find(&apply.rows, NodeId(worker))?.is_none();
    if is_new || understands(&apply.rows, worker)? {
        orders::push_activation(volume);
    }
    let detail = EventDetail::VolumeAdopted { volume: &copy.name, generation: copy.generation, home: worker };
    event::note_job(apply, &volume.job, detail)
}

/// Whether a copy is as new as the volume, whose home cannot vouch for its own. A worker that was reset and has joined
/// under a new id is listed twice.
fn may_be_last(apply: &Apply<'_>, volume: &Volume, copy: &VolumeCopy) -> Result<bool, Fault> {
    let status = worker::find(&apply.rows, NodeId(volume.home))?.map(|home| home.status());
    let is_gone = status.is_none_or(|it| it == WorkerStatus::Offline) || is_stranded(&apply.rows, volume)?;
    Ok(is_gone && copy.role() != CopyRole::Partial && copy.generation >= volume.generation)
}

/// The row for a copy whose adoption replaces its owner's volume: one that was itself replaced, or an orphan that its
/// owner waits for.
fn replacement(apply: &Apply<'_>, worker: u64, copy: &VolumeCopy) -> Result<Option<Volume>, Fault> {
    let mut replaced = find_any(&apply.rows, &copy.name)?.filter(|volume| volume.is_replaced);
    let mut guard = None;
    for volume in all(&apply.rows)?.into_iter().filter(|it| copy.name.starts_with(&owner_prefix(&it.job, None))) {
        if guards::orphans(&apply.rows, &volume)?.iter().any(|(_, orphan)| orphan == copy) {
            guard = super::guards::of_orphan(apply, &volume.job)?;
            replaced = Some(volume);
        }
    }
    let Some(Volume { job, place, .. }) = replaced else { return Ok(None) };
    let place = place.map(|place| places::place_on(apply, &job, place, worker)).transpose()?;
    let volume = Volume { name: copy.name.clone(), job, place, guard, ..Volume::default() };
    Ok((copy.role() != CopyRole::Partial && super::restore::can_replace(apply, &volume)?).then_some(volume))
}

/// Applies an operator's decision about a copy.
pub(crate) fn decide(apply: &mut Apply<'_>, request: &DecideCopy) -> Result<DecideCopyReply, ApplyError> {
    let worker = request.worker;
    let copy = request.copy.clone().unwrap_or_default();
    check_name(&copy.name)?;
    let name = copy.name.clone();
    let refuse = |why: String| conflict(frozen::volume::conflict(&name, &why));
    let copies = of_volume(&apply.rows, &name)?;
    if !copies.contains(&(worker, copy.clone())) {
        return refuse(frozen::volume::no_such_copy(worker));
    }
    match (find(&apply.rows, &name)?, request.adopts) {
        (Some(volume), _) if !volume.orders.is_empty() => return refuse(frozen::volume::ORDER_UNDER_WAY.into()),
        (Some(Volume { home, place: Some(_), .. }), false) if home == worker => {
            return refuse(frozen::volume::is_current_copy(&name));
        }
        (Some(Volume { home, job, .. }), false) if home == worker => {
            return refuse(frozen::volume::copy_used_by_vm(&job));
        }
        (Some(volume), false) if may_be_last(apply, &volume, &copy)? => {
            let home = volume.home;
            return refuse(frozen::volume::may_be_only_copy(home));
        }
        (_, false) => discard(apply, worker, copy)?,
        (None, true) if let Some(mut volume) = replacement(apply, worker, &copy)? => {
            adopt(apply, &mut volume, worker, &copy)?;
            orders::advance(apply, &mut volume)?;
            super::restore::replace(apply, volume)?;
        }
        (None, true) if copy.is_directory => match places::for_orphan(apply, &name, worker)? {
            Ok(mut volume) => {
                adopt(apply, &mut volume, worker, &copy)?;
                settle(apply, volume)?;
            }
            Err(why) => return refuse(why),
        },
        (None, true) if copy.role() == CopyRole::Partial && apply.has(format::MOVES) => {
            return refuse(frozen::volume::COPY_INCOMPLETE.into());
        }
        (None, true) => return refuse(frozen::volume::has_no_vm(&name)),
        (Some(_), true) if copy.role() == CopyRole::Partial => return refuse(frozen::volume::COPY_INCOMPLETE.into()),
        (Some(volume), true) if let Some(why) = borrow::in_use(&apply.rows, &volume)? => return refuse(why),
        (Some(Volume { attempt: 1.., job, .. }), true) => return refuse(frozen::volume::job_running(&job)),
        (Some(mut volume), true) => {
            let is_whole = |copy: &VolumeCopy| copy.generation >= volume.generation;
            if copies.iter().any(|(other, copy)| *other == volume.home && *other != worker && is_whole(copy)) {
                return refuse(frozen::volume::home_has_current_copy(volume.home));
            }
            adopt(apply, &mut volume, worker, &copy)?;
            settle(apply, volume)?;
        }
    }
    Ok(DecideCopyReply {})
}

/// Applies a worker's report.
pub(crate) fn report(apply: &mut Apply<'_>, report: &ReportVolumes) -> Result<ReportVolumesReply, ApplyError> {
    check_report(report)?;
    let worker = report.worker;
    if !member::is_live(&apply.rows, NodeId(worker))? {
        return not_found(frozen::noun::member(worker));
    }
    if let Some(inventory) = &report.inventory {
        take_inventory(apply, worker, inventory)?;
    }
    for one in &report.volumes {
        let Some(mut volume) = find(&apply.rows, &one.name)? else { continue };
        let known = volume.manifest.as_ref().map_or(0, |manifest| manifest.revision);
        let is_current = |manifest: &&Manifest| (manifest.generation, manifest.revision) >= (volume.generation, known);
        if worker == volume.home
            && let Some(manifest) = one.manifest.as_ref().filter(is_current)
        {
            volume.generation = manifest.generation;
            volume.is_made = true;
            let mut manifest = manifest.clone();
            // A worker that has just started, or has just received the volume, has not measured it yet.
            if apply.has(format::SIZED_VOLUMES) && manifest.used_bytes == 0 {
                manifest.used_bytes = volume.manifest.as_ref().map_or(0, |known| known.used_bytes);
            }
            volume.manifest = Some(manifest);
        }
        if one.token > 0 {
            orders::on_report(apply, &mut volume, worker, one)?;
        }
        settle(apply, volume)?;
    }
    for VmReport { task, token, status } in &report.vms {
        let is_current = |task: &Task| task::current(task).is_some_and(|one| one.token == *token);
        let Some(mut task) = task::find(&apply.rows, TaskId(*task))?.filter(is_current) else { continue };
        if let Some(instance) = task.instance.as_mut().filter(|instance| instance.vm != *status) {
            instance.vm.clone_from(status);
            service::write(apply, &task)?;
        }
    }
    Ok(ReportVolumesReply {})
}

fn take_inventory(apply: &mut Apply<'_>, worker: u64, inventory: &Inventory) -> Result<(), Fault> {
    let before: Inventory = INVENTORIES.get(&apply.rows, NodeId(worker))?.unwrap_or_default();
    if before == *inventory {
        return Ok(());
    }
    INVENTORIES.put(&mut apply.rows, NodeId(worker), inventory)?;
    change_work(apply, worker, |work| {
        work.inventory_hash = inventory_hash(inventory);
        work.discard.retain(|copy| inventory.copies.contains(copy));
    })?;
    for copy in inventory.copies.iter().filter(|copy| !before.copies.contains(copy)) {
        // The copy may come from an earlier restore of the same backup, whose tokens were as high as this cluster's.
        apply.head.attempts_assigned = apply.head.attempts_assigned.max(copy.generation);
        let Some(mut volume) = find_any(&apply.rows, &copy.name)? else { continue };
        volume.is_made |= worker == volume.home && copy.role() != CopyRole::Partial;
        settle(apply, volume)?;
    }
    Ok(())
}

/// A worker has renewed its lease.
pub(crate) fn on_heard(apply: &mut Apply<'_>, worker: &Worker, lease: &mut WorkerLease) -> Result<(), Fault> {
    if !apply.has(format::VOLUMES) {
        return Ok(());
    }
    for name in work_row(&apply.rows, worker.id)?.ordered {
        if let Some(volume) = find(&apply.rows, &name)? {
            orders::check_stalled(apply, volume)?;
        }
    }
    // An older worker knows volumes by their names alone.
    if worker.understands < task::VOLUMES {
        let names: BTreeSet<&String> = worker.volumes.iter().filter(|name| check_name(name).is_ok()).collect();
        let copies = names.into_iter().map(|name| VolumeCopy { name: name.clone(), ..VolumeCopy::default() }).collect();
        take_inventory(apply, worker.id, &Inventory { copies })?;
        lease.discard.extend(work_row(&apply.rows, worker.id)?.discard.into_iter().map(|copy| copy.name));
    }
    Ok(())
}

/// Strands the volumes of a member that was removed.
pub(crate) fn on_member_removed(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    if !apply.has(format::VOLUMES) {
        return Ok(());
    }
    for volume in all(&apply.rows)?.into_iter().filter(|volume| volume.home == id.0) {
        settle(apply, volume)?;
    }
    INVENTORIES.remove(&mut apply.rows, id)?;
    VOLUME_WORK.remove(&mut apply.rows, id).map(drop)
}
