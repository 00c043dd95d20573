//! The orders of a volume, which its home executes one at a time: through the shim while an attempt uses the volume, and
//! on the manifest otherwise.
//!
//! A move has a step for each worker, and no step is destructive before the next is durable:
//!
//! ```text
//!   (suspend) ─► the VM ends ─► source: outgoing ─► target: incoming ─► home switches ─► target: active ─► discard
//!                                     └────────(failed or stalled)────────► source: active ──────────────► discard
//! ```

use std::time::Duration;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{MOVE_PATIENCE, ORDERS_KEPT, ORDERS_MAX};
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{
    JobSpec, OrderVolume, OrderVolumeReply, Progress, Resources, StopJob, Task, TaskSpec, Volume, VolumeOrder,
    VolumeReport, Worker, WorkerStatus,
};
use cairn_model::rules::volume::orders::check_order;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::{all, copies, draw_token, find, is_stranded, settle};
use crate::machine::Apply;
use crate::network::allocation;
use crate::scheduling::Near;
use crate::{job, room, scheduling, service, task, worker};

/// Queues a client's order.
pub(crate) fn order(apply: &mut Apply<'_>, request: &OrderVolume) -> Result<Result<OrderVolumeReply, Reject>, Fault> {
    if let Err(reject) = check_order(request) {
        return Ok(Err(reject));
    }
    let VolumeOrder { id, verb, snapshot, disk_only, to, suspends, .. } = request.order.clone().unwrap_or_default();
    let mut order = VolumeOrder { id, verb, snapshot, disk_only, to, suspends, ..VolumeOrder::default() };
    let name = &request.job;
    let job = job::find(&apply.rows, name)?.unwrap_or_default();
    let Some(mut volume) = find(&apply.rows, &job.volume)? else {
        return Ok(Err(Reject::NotFound(format!("virtual machine {name}"))));
    };
    if volume.orders.iter().chain(&volume.finished).any(|known| known.id == id) {
        return Ok(Ok(OrderVolumeReply { is_queued: true }));
    }
    if let Err(why) = admit(apply, &volume, &job::spec(&apply.rows, &job)?, &mut order)? {
        return Ok(Err(Reject::Conflict(format!("{name}: {why}"))));
    }
    if order.verb() == Verb::PowerOff {
        if let Some(task) = running(&apply.rows, &volume)? {
            service::write(apply, &Task { kill_wanted: true, ..task })?;
        }
        stop_job(apply, &volume, false)?;
        if !volume.is_made {
            return Ok(Ok(OrderVolumeReply { is_queued: false }));
        }
    }
    volume.orders.push(order);
    settle(apply, volume)?;
    Ok(Ok(OrderVolumeReply { is_queued: true }))
}

/// Checks that an order can be executed, and chooses the target of a move that names none.
fn admit(
    apply: &Apply<'_>,
    volume: &Volume,
    spec: &JobSpec,
    order: &mut VolumeOrder,
) -> Result<Result<(), String>, Fault> {
    let home = volume.home;
    let status = worker::find(&apply.rows, NodeId(home))?.map(|worker| worker.status());
    let needs_shim = volume.attempt > 0 && (order.is_for_shim() || order.suspends);
    let why = if volume.deletes_up_to.is_some() {
        "it is being deleted".into()
    } else if is_stranded(&apply.rows, volume)? {
        "its volume is on no worker of this cluster; see: cairn volume list".into()
    } else if !volume.is_made && order.verb() != Verb::PowerOff {
        "it has no disk yet; see: cairn vm status".into()
    } else if home > 0 && status == Some(WorkerStatus::Offline) {
        format!("its volume is on worker {home}, which is offline")
    } else if home > 0 && !copies::understands(&apply.rows, home)? {
        format!("its volume is on worker {home}, which must be upgraded for this")
    } else if needs_shim && !volume.takes_orders {
        "it was started by an older version; stop and start it first".into()
    } else if volume.orders.len() >= ORDERS_MAX {
        format!("{} orders are waiting; at most {ORDERS_MAX}", volume.orders.len())
    } else if order.verb() == Verb::Move && order.to != home {
        return Ok(choose_target(apply, volume, spec, order.to)?.map(|to| order.to = to));
    } else {
        return Ok(Ok(()));
    };
    Ok(Err(why))
}

/// The worker `wanted` if the VM fits there, or for 0 the one that fits with the most free memory.
fn choose_target(
    apply: &Apply<'_>,
    volume: &Volume,
    spec: &JobSpec,
    wanted: u64,
) -> Result<Result<u64, String>, Fault> {
    let task = task_of(spec);
    let now = ClusterTime(apply.head.cluster_time_ms);
    let copies = copies::of_volume(&apply.rows, &volume.name)?;
    let used = volume.manifest.as_ref().map_or(0, |manifest| manifest.used_bytes);
    let mut workers = worker::of_members(&apply.rows)?;
    let neighbours = scheduling::required_neighbours(&apply.rows, &task, &spec.name, &workers)?;
    let lacks = |worker: &Worker| {
        let free = worker.capacity.unwrap_or_default().disk_bytes;
        let has_copy = copies.iter().any(|(id, copy)| *id == worker.id && !copy.is_of_move());
        if !worker::is_available(worker, now) {
            Some("is offline or draining".to_owned())
        } else if worker.understands < task::VOLUMES {
            Some("must be upgraded for this".into())
        } else if let Some(feature) = worker::missing_features(worker, &task).first() {
            Some(format!("lacks the feature {feature}"))
        } else if let Some(rule) = scheduling::violated(&task, worker) {
            Some(format!("is {rule}"))
        } else if let Some(Near { rule, .. }) = neighbours.iter().find(|near| !near.is_satisfied(worker)) {
            Some(format!("is excluded by the {} to the job {}", rule.key(), rule.job))
        } else if !worker::fits(&task::wanted(&task), &worker::remaining(worker)) {
            Some("has too little CPU or memory left".into())
        } else if let Some((name, _)) = room::short_of_counted(worker, &task) {
            Some(format!("has too few units of {name} left"))
        } else if let Some(port) = room::taken_port(worker, &task) {
            Some(format!("has another task on port {port}"))
        } else if free < used {
            Some(format!("has {} MiB of disk space, and the volume takes {} MiB", free >> 20, used >> 20))
        } else {
            has_copy.then(|| "has another copy of the volume; see: cairn volume list".into())
        }
    };
    workers.retain(|worker| worker.id != volume.home && [0, worker.id].contains(&wanted));
    reserve_for_others(&apply.rows, volume, &mut workers)?;
    let fitting = workers.iter().filter(|worker| lacks(worker).is_none());
    Ok(match (fitting.max_by_key(|worker| worker::remaining(worker).memory_bytes), workers.first()) {
        (Some(best), _) => Ok(best.id),
        (None, Some(first)) => Err(format!("worker {} {}", first.id, lacks(first).unwrap_or_default())),
        (None, None) if wanted == 0 => Err("there is no other worker".into()),
        (None, None) => Err(format!("there is no worker {wanted}; see: cairn worker list")),
    })
}

fn task_of(spec: &JobSpec) -> Task {
    let step = spec.steps.first().cloned().unwrap_or_default();
    Task {
        spec: step.task.map(|task| TaskSpec { name: spec.name.clone(), ..task }),
        options: step.options,
        ..Task::default()
    }
}

/// Counts as used what other VMs will need of these workers: those that are moving there, or are about to start there.
fn reserve_for_others(rows: &impl Read, volume: &Volume, workers: &mut [Worker]) -> Result<(), Fault> {
    for other in all(rows)?.into_iter().filter(|other| !other.is_deleted && other.name != volume.name) {
        let target = other.orders.iter().rfind(|order| order.verb() == Verb::Move).map(|order| order.to);
        let starts_on = target.or((other.attempt == 0).then_some(other.home));
        let Some(worker) = workers.iter_mut().find(|worker| Some(worker.id) == starts_on) else { continue };
        let Some(job) = job::find(rows, &other.job)?.filter(|job| !job.stopped) else { continue };
        let Resources { cpu_milli, memory_bytes, .. } = task::wanted(&task_of(&job::spec(rows, &job)?));
        let used = worker.used.get_or_insert_default();
        used.cpu_milli = used.cpu_milli.saturating_add(cpu_milli);
        used.memory_bytes = used.memory_bytes.saturating_add(memory_bytes);
    }
    Ok(())
}

/// The task whose attempt uses the volume.
fn running(rows: &impl Read, volume: &Volume) -> Result<Option<Task>, Fault> {
    let uses = |task: &Task| task::current(task).is_some_and(|attempt| attempt.token == volume.attempt);
    Ok(service::instances(rows, &volume.job)?.into_iter().find(uses))
}

/// Stops the volume's job, unless that is being removed: stopping could then delete the row that the caller holds.
fn stop_job(apply: &mut Apply<'_>, volume: &Volume, suspend: bool) -> Result<(), Fault> {
    if volume.deletes_up_to.is_none() {
        let _ = job::stop(apply, &StopJob { name: volume.job.clone(), remove: false, suspend })?;
    }
    Ok(())
}

/// Starts the first order, unless it has started. A volume that is being deleted starts none, which would raise its
/// generation beyond the deletion.
pub(super) fn advance(apply: &mut Apply<'_>, volume: &mut Volume) -> Result<(), Fault> {
    while let Some(order) = volume.orders.first().filter(|order| order.token == 0 && volume.deletes_up_to.is_none()) {
        let is_move = order.verb() == Verb::Move;
        if is_move && order.to == volume.home {
            pop(apply, volume, String::new(), false)?;
            continue;
        }
        if is_move && order.suspends && volume.attempt > 0 {
            volume.orders[0].suspends = false;
            volume.orders.insert(0, VolumeOrder { verb: Verb::Suspend.into(), ..VolumeOrder::default() });
            continue;
        }
        let job = job::find(&apply.rows, &volume.job)?;
        let spec = job.map(|job| job::spec(&apply.rows, &job)).transpose()?.unwrap_or_default();
        let order = &mut volume.orders[0];
        order.shape = allocation::shape(&apply.rows, &spec)?;
        order.token = draw_token(apply);
        order.progress_ms = apply.head.cluster_time_ms;
        if let Some(task) = running(&apply.rows, volume)?.filter(|_| is_move) {
            let _ = task::stop(apply, TaskId(task.id))?;
        }
    }
    Ok(())
}

/// Moves the first order to the finished ones.
fn pop(apply: &mut Apply<'_>, volume: &mut Volume, error: String, is_unknown: bool) -> Result<VolumeOrder, Fault> {
    let order = VolumeOrder { error, is_unknown, progress: None, shape: None, ..volume.orders.remove(0) };
    if order.id > 0 || !order.error.is_empty() {
        let (kind, why) = match &*order.error {
            "" => ("order done", String::new()),
            error => ("order failed", format!(": {error}")),
        };
        job::note(apply, &volume.job, kind, format!("{}{why}", order.describe()))?;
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
            pop(apply, volume, format!("the VM could not be suspended: {}", order.error), false)?;
        }
        Verb::Move => {
            sometimes!(is_done, "a volume was moved");
            if is_done {
                volume.home = order.to;
            }
            push_activation(volume);
        }
        Verb::Snapshot | Verb::Restore | Verb::Forget | Verb::Suspend | Verb::PowerOff => {}
        Verb::Activate | Verb::Unspecified => {}
    }
    Ok(())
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
        let before = order.progress.as_ref().map_or(0, |before| before.done_bytes);
        if progress.done_bytes > before {
            order.progress_ms = apply.head.cluster_time_ms;
        }
        order.progress = Some(Progress { done_bytes: progress.done_bytes.max(before), ..progress.clone() });
    }
    match &report.result {
        // The source's success is only the first half of a move.
        Some(result) if result.error.is_empty() && order.verb() == Verb::Move && from != order.to => Ok(()),
        Some(result) => finish(apply, volume, result.error.clone()),
        None => Ok(()),
    }
}

/// Abandons a move that has stalled, so that the VM can run at its source again.
pub(super) fn check_stalled(apply: &mut Apply<'_>, mut volume: Volume) -> Result<(), Fault> {
    let Some(order) = volume.orders.first().filter(|order| order.verb() == Verb::Move) else { return Ok(()) };
    let idle = Duration::from_millis(apply.head.cluster_time_ms.saturating_sub(order.progress_ms));
    if order.token == 0 || volume.attempt > 0 || idle < MOVE_PATIENCE {
        return Ok(());
    }
    sometimes!("a move was abandoned");
    let trouble = order.progress.as_ref().map(|progress| &*progress.trouble).filter(|trouble| !trouble.is_empty());
    let silent = format!("worker {} does not answer", if volume.is_outgoing() { order.to } else { volume.home });
    let why = trouble.unwrap_or(&silent);
    let error = format!("no progress for {} s: {why}", MOVE_PATIENCE.as_secs());
    finish(apply, &mut volume, error)?;
    settle(apply, volume)
}
