//! The orders of a volume, which its home executes one at a time: through the shim while an attempt uses the volume, and
//! on the manifest otherwise.
//!
//! A move has a step for each worker, and no step is destructive before the next is durable:
//!
//! ```text
//!   (suspend) ─► the VM ends ─► source: outgoing ─► target: incoming ─► home switches ─► target: active ─► discard
//!                                     └───(failed, stalled, cancelled)───► source: active ──────────────► discard
//! ```

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{MOVE_PATIENCE, ORDERS_KEPT};
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{
    OrderVolume, OrderVolumeReply, Progress, StopJob, Task, Volume, VolumeOrder, VolumeReport,
};
use cairn_model::rules::format;
use cairn_model::rules::volume::orders::check_order;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::{draw_token, settle};
use crate::apply::{Apply, event, job, older, service, task};
use crate::error::{ApplyError, conflict, ignore_refusal, invalid, not_found};
use crate::rows;
use crate::rows::network::allocation;
use crate::rows::volume::group::Group;
use crate::rows::volume::orders::admit_group;
use crate::rows::volume::target::{At, destination};
use crate::rows::volume::{borrow, drain, of_owner};
use crate::wording::{EventDetail, OrderFacts, RefusalDetail, frozen};

/// Queues an order of a client, or of a drain.
pub(crate) fn order(apply: &mut Apply<'_>, request: &OrderVolume) -> Result<OrderVolumeReply, ApplyError> {
    check_order(request)?;
    let VolumeOrder { id, verb, snapshot, disk_only, to, suspends, is_of_drain, .. } =
        request.order.clone().unwrap_or_default();
    let mut order = VolumeOrder { id, verb, snapshot, disk_only, to, suspends, is_of_drain, ..VolumeOrder::default() };
    let name = &request.job;
    let has_moves = apply.has(format::MOVES);
    if order.verb() == Verb::CancelMove && !has_moves {
        return invalid("verb", frozen::volume::verb_not_for_clients(verb));
    }
    let is_instance = has_moves && name.contains('/');
    let Some(mut volume) = of_owner(&apply.rows, name)?.filter(|volume| volume.place.is_some() == is_instance) else {
        return not_found(format!("{} {name}", if is_instance { frozen::noun::VOLUME_OF } else { frozen::noun::VM }));
    };
    if volume.orders.iter().chain(&volume.finished).any(|known| known.id == id) {
        return Ok(OrderVolumeReply { is_queued: true });
    }
    let refuse = |why: String| conflict(format!("{name}: {why}"));
    let moves_sharers = if is_of_drain {
        rows::worker::find(&apply.rows, NodeId(volume.home))?.is_some_and(|home| home.moves_sharers)
    } else {
        apply.has(format::SHARED_MOVES)
    };
    let at = At { rows: &apply.rows, now: ClusterTime(apply.head.cluster_time_ms), has_moves, moves_sharers };
    if order.verb() == Verb::CancelMove {
        // A small volume may have arrived while a linked one is still being copied.
        let group = at.group(&volume)?;
        let linked = Vec::from_iter(group.volumes.into_iter().skip(1).chain(group.elsewhere).filter(drain::is_moving));
        if !cancel_moves(apply, &mut volume, |_| true, frozen::volume::CANCELLED)? && linked.is_empty() {
            return refuse(frozen::volume::no_move(volume.home));
        }
        volume.finished.push(order);
        settle(apply, volume)?;
        for mut other in linked {
            cancel_moves(apply, &mut other, |_| true, frozen::volume::CANCELLED)?;
            settle(apply, other)?;
        }
        return Ok(OrderVolumeReply { is_queued: true });
    }
    if is_of_drain && !drain::is_next(&at, &volume, id)? {
        return refuse(frozen::volume::NOT_ITS_TURN.into());
    }
    // After a failed move a linked volume may be returning, and the two would cross. A drain moves it again.
    if order.verb() == Verb::Move
        && !is_of_drain
        && apply.has(format::LINKED_FAILURES)
        && let Some(other) = at.group(&volume)?.elsewhere.iter().find(|it| destination(it) == Some(volume.home))
    {
        return Err(RefusalDetail::LinkedVolumeArriving { volume: name, linked: &other.owner() }.into());
    }
    let linked = match admit_group(&at, &volume, &mut order)? {
        Ok(linked) => linked,
        Err(why) => return refuse(why),
    };
    for mut other in linked {
        other.orders.push(order.clone());
        settle(apply, other)?;
    }
    if order.verb() == Verb::PowerOff {
        if let Some(task) = running(&apply.rows, &volume)? {
            service::write(apply, &Task { kill_wanted: true, ..task })?;
        }
        stop_job(apply, &volume, false)?;
        if !volume.is_made {
            return Ok(OrderVolumeReply { is_queued: false });
        }
    }
    volume.orders.push(order);
    settle(apply, volume)?;
    Ok(OrderVolumeReply { is_queued: true })
}

/// Ends some of a volume's moves with an error, and returns whether there was any. The caller settles the volume.
pub(super) fn cancel_moves(
    apply: &mut Apply<'_>,
    volume: &mut Volume,
    is_meant: impl Fn(&VolumeOrder) -> bool,
    why: &str,
) -> Result<bool, Fault> {
    let mut cancelled = Vec::new();
    // A queued one ends when it is its turn: a suspend before it may be its first step.
    for order in
        volume.orders.iter_mut().filter(|order| order.verb() == Verb::Move && order.error.is_empty() && is_meant(order))
    {
        order.error = why.into();
        cancelled.push(order.id);
    }
    if volume.orders.first().is_some_and(|order| order.token > 0 && !order.error.is_empty()) {
        finish(apply, volume, why.into())?;
    }
    if apply.has(format::SHARED_MOVES) && !cancelled.is_empty() {
        recall(apply, volume, &cancelled)?;
    }
    Ok(!cancelled.is_empty())
}

/// Moves the linked volumes back that one of these orders has moved already. Their sharers need all on one worker.
fn recall(apply: &mut Apply<'_>, volume: &Volume, cancelled: &[u64]) -> Result<(), Fault> {
    for mut other in Group::of(&apply.rows, volume)?.elsewhere {
        let has_gone = other.finished.iter().any(|order| cancelled.contains(&order.id));
        if !has_gone || drain::is_moving(&other) {
            continue;
        }
        let mut order =
            VolumeOrder { id: draw_token(apply), verb: Verb::Move.into(), to: volume.home, ..VolumeOrder::default() };
        let now = ClusterTime(apply.head.cluster_time_ms);
        if admit_group(&At { rows: &apply.rows, now, has_moves: true, moves_sharers: true }, &other, &mut order)?
            .is_ok()
        {
            other.orders.push(order);
            settle(apply, other)?;
        }
    }
    Ok(())
}

/// The task whose attempt uses the volume.
fn running(rows: &impl Read, volume: &Volume) -> Result<Option<Task>, Fault> {
    let uses = |task: &Task| rows::task::current(task).is_some_and(|attempt| attempt.token == volume.attempt);
    Ok(rows::service::instances(rows, &volume.job)?.into_iter().find(uses))
}

/// Stops the volume's job, unless that is being removed: stopping could then delete the row that the caller holds.
fn stop_job(apply: &mut Apply<'_>, volume: &Volume, suspend: bool) -> Result<(), Fault> {
    if volume.deletes_up_to.is_none() {
        ignore_refusal(job::stop(
            apply,
            &StopJob { name: volume.job.clone(), remove: false, suspend, deploy: String::new() },
        ))?;
    }
    Ok(())
}

/// Starts the first order, unless it has started. A volume that is being deleted starts none, which would raise its
/// generation beyond the deletion.
pub(super) fn advance(apply: &mut Apply<'_>, volume: &mut Volume) -> Result<(), Fault> {
    while let Some(order) = volume.orders.first().filter(|order| order.token == 0 && volume.deletes_up_to.is_none()) {
        let is_move = order.verb() == Verb::Move;
        if is_move && (order.to == volume.home || !order.error.is_empty()) {
            pop(apply, volume, order.error.clone(), false)?;
            continue;
        }
        if is_move && order.suspends && volume.attempt > 0 {
            volume.orders[0].suspends = false;
            volume.orders.insert(0, VolumeOrder { verb: Verb::Suspend.into(), ..VolumeOrder::default() });
            continue;
        }
        let job = rows::job::find(&apply.rows, &volume.job)?;
        let spec = job.map(|job| rows::job::spec(&apply.rows, &job)).transpose()?.unwrap_or_default();
        let order = &mut volume.orders[0];
        order.shape = allocation::shape(&apply.rows, &spec)?;
        order.token = draw_token(apply);
        order.progress_ms = apply.head.cluster_time_ms;
        if is_move {
            sometimes!(!volume.borrowers.is_empty(), "a move stopped the services that share its volume");
            for task in running(&apply.rows, volume)?.into_iter().chain(borrow::borrowers(&apply.rows, volume)?) {
                ignore_refusal(task::stop(apply, TaskId(task.id)))?;
            }
        }
    }
    Ok(())
}

/// Moves the first order to the finished ones.
fn pop(apply: &mut Apply<'_>, volume: &mut Volume, error: String, is_unknown: bool) -> Result<VolumeOrder, Fault> {
    let order = VolumeOrder { error, is_unknown, progress: None, shape: None, ..volume.orders.remove(0) };
    if order.id > 0 || !order.error.is_empty() {
        let instance = if volume.place.is_some() && order.id > 0 { Some(volume.owner()) } else { None };
        let facts = OrderFacts::of(&order, instance);
        let detail = match &*order.error {
            "" => EventDetail::OrderDone { order: facts },
            reason => EventDetail::OrderFailed { order: facts, reason },
        };
        event::note_job(apply, &volume.job, detail)?;
        volume.finished.push(order.clone());
        volume.finished.drain(..volume.finished.len().saturating_sub(ORDERS_KEPT));
    }
    Ok(order)
}

/// Ends the first order, and draws its consequences.
fn finish(apply: &mut Apply<'_>, volume: &mut Volume, error: String) -> Result<(), Fault> {
    let is_done = error.is_empty();
    let order = pop(apply, volume, error, false)?;
    match order.verb() {
        Verb::Suspend if order.id > 0 && is_done => stop_job(apply, volume, true)?,
        // It was the first step of a move.
        Verb::Suspend if order.id == 0 && !is_done => {
            pop(apply, volume, frozen::volume::not_suspended(&order.error), false)?;
        }
        Verb::Move => {
            sometimes!(is_done, "a volume was moved");
            if is_done {
                volume.home = order.to;
            }
            push_activation(volume);
        }
        Verb::Snapshot | Verb::Restore | Verb::Forget | Verb::Suspend | Verb::PowerOff => {}
        Verb::Activate | Verb::CancelMove | Verb::Unspecified => {}
    }
    Ok(())
}

/// Ends the first order with an error. If it is a move, the linked volumes stay with this one: their sharers need all on
/// one worker.
fn fail(apply: &mut Apply<'_>, volume: &mut Volume, error: &str) -> Result<(), Fault> {
    let (id, verb) = (volume.orders[0].id, volume.orders[0].verb());
    finish(apply, volume, error.into())?;
    if verb != Verb::Move || !apply.has(format::LINKED_FAILURES) {
        return Ok(());
    }
    for mut other in Group::of(&apply.rows, volume)?.volumes.into_iter().skip(1) {
        if cancel_moves(apply, &mut other, |order| order.id == id, error)? {
            settle(apply, other)?;
        }
    }
    recall(apply, volume, &[id])
}

/// Has the home make its copy the active one before anything else.
pub(super) fn push_activation(volume: &mut Volume) {
    volume.orders.insert(0, VolumeOrder { verb: Verb::Activate.into(), ..VolumeOrder::default() });
}

/// Ends all orders without a result from their worker.
pub(super) fn abandon_all(apply: &mut Apply<'_>, volume: &mut Volume, why: &str) -> Result<(), Fault> {
    while !volume.orders.is_empty() {
        // Even an order without a token may have been executed: this state may be a restored backup.
        pop(apply, volume, why.into(), true)?;
    }
    Ok(())
}

/// Takes a worker's report on the first order.
pub(super) fn on_report(
    apply: &mut Apply<'_>,
    volume: &mut Volume,
    from: u64,
    report: &VolumeReport,
) -> Result<(), Fault> {
    if report.is_busy
        && let Some(order) = volume.orders.first_mut()
        && order.token == report.token
        && [volume.home, order.to].contains(&from)
    {
        order.progress_ms = apply.head.cluster_time_ms;
    }
    let executor = match volume.orders.first() {
        Some(order) if volume.is_outgoing() => order.to,
        _ => volume.home,
    };
    // Once an attempt has ended, its home executes the order on the manifest, and a late result would contradict that.
    let is_current = from == executor && report.attempt == volume.attempt;
    let Some(order) = volume.orders.first_mut().filter(|order| is_current && order.token == report.token) else {
        return Ok(());
    };
    if let Some(progress) = &report.progress {
        // A copy that keeps falling back to its checkpoint makes no progress.
        let before = order.progress.take().unwrap_or_default();
        let most = before.done_bytes.max(order.most_bytes);
        if progress.done_bytes > most {
            order.progress_ms = apply.head.cluster_time_ms;
        }
        order.progress = Some(match progress.total_bytes {
            // A target that was restarted knows the size only once it has reached the source.
            0 => Progress { trouble: progress.trouble.clone(), ..before },
            _ => progress.clone(),
        });
        order.most_bytes = most.max(progress.done_bytes);
        older::volume::on_progress(apply, order, progress);
    }
    match &report.result {
        // The source's success is only the first half of a move.
        Some(result) if result.error.is_empty() && order.verb() == Verb::Move && from != order.to => Ok(()),
        Some(result) if result.error.is_empty() => finish(apply, volume, String::new()),
        Some(result) => fail(apply, volume, &result.error),
        None => Ok(()),
    }
}

/// Abandons a move that has stalled, so that the VM can run at its source again.
pub(super) fn check_stalled(apply: &mut Apply<'_>, mut volume: Volume) -> Result<(), Fault> {
    let Some(order) = volume.orders.first().filter(|order| order.verb() == Verb::Move) else { return Ok(()) };
    let idle = Duration::from_millis(apply.head.cluster_time_ms.saturating_sub(order.progress_ms));
    let is_borrowed = apply.has(format::SHARED_MOVES) && !borrow::borrowers(&apply.rows, &volume)?.is_empty();
    if order.token == 0 || volume.attempt > 0 || is_borrowed || idle < MOVE_PATIENCE {
        return Ok(());
    }
    sometimes!("a move was abandoned");
    let trouble = order.progress.as_ref().map(|progress| &*progress.trouble).filter(|trouble| !trouble.is_empty());
    let silent = frozen::volume::no_answer(if volume.is_outgoing() { order.to } else { volume.home });
    let why = trouble.unwrap_or(&silent);
    let error = frozen::volume::no_progress(MOVE_PATIENCE.as_secs(), why);
    fail(apply, &mut volume, &error)?;
    settle(apply, volume)
}
