//! A drain that moves its worker's volumes. The leader orders one move at a time, and each instance runs until it is
//! the turn of its own volume.
//!
//! All orders of one drain have the same id. A volume takes an id once, so a move that fails is not tried again, and
//! stops its instance no second time.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::MIN_HEALTHY;
use cairn_model::proto::v1::departure::State;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Departure, OrderVolume, Task, Volume, VolumeOrder, Worker};
use cairn_model::rules::publish::is_fit;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::target::At;
use super::{all, borrow, orders};
use crate::rows::{job, service, worker};

/// Whether a task stays on a draining worker, because the drain has yet to move its volume.
pub fn holds(worker: &Worker, task: &Task) -> bool {
    let is_at_home = task.instance.as_ref().is_some_and(|it| it.home == worker.id && it.pinned_to == 0);
    let shares = task.instance.is_some() && task.borrowed.as_ref().is_some_and(|it| it.home == worker.id);
    worker.drain_id > 0 && (is_at_home || shares && worker.moves_sharers) && service::has_volume(task)
}

/// Whether a drain moves a volume. That of a service with `count = "all"` belongs to its worker.
fn departs(rows: &impl Read, volume: &Volume) -> Result<bool, Fault> {
    let spec = job::find(rows, &volume.job)?.map(|job| job::spec(rows, &job)).transpose()?;
    let is_bound = spec.and_then(|spec| spec.service).is_some_and(|service| service.on_all_workers);
    Ok(!volume.is_deleted && volume.deletes_up_to.is_none() && !is_bound)
}

pub(crate) fn on_worker(rows: &impl Read, id: u64) -> Result<Vec<Volume>, Fault> {
    let mut volumes = Vec::new();
    for volume in all(rows)?.into_iter().filter(|volume| volume.home == id) {
        if departs(rows, &volume)? {
            volumes.push(volume);
        }
    }
    Ok(volumes)
}

pub(crate) fn is_moving(volume: &Volume) -> bool {
    volume.orders.iter().any(|order| order.verb() == Verb::Move)
}

fn move_order(id: u64) -> VolumeOrder {
    VolumeOrder { id, verb: Verb::Move.into(), is_of_drain: true, ..VolumeOrder::default() }
}

fn departure(at: &At<'_, impl Read>, volume: &Volume, id: u64) -> Result<Departure, Fault> {
    let (state, why) = if is_moving(volume) {
        (State::Moving, String::new())
    } else if let Some(order) = volume.finished.iter().find(|order| order.id == id) {
        (State::Failed, order.error.clone())
    } else if let Some(why) = borrow::blocks_move(at, volume)? {
        (if !at.moves_sharers && borrow::is_shared(at.rows, volume)? { State::Refused } else { State::Waiting }, why)
    } else if let Err(why) = orders::admit_group(at, volume, &mut move_order(id))? {
        (State::Refused, why)
    } else if let Some(why) = too_many_replicas(at, volume)? {
        (State::Refused, why)
    } else {
        let group = at.group(volume)?;
        let busy = group.volumes.iter().find_map(|volume| busy_place(at, volume).transpose());
        (State::Waiting, busy.transpose()?.unwrap_or_default())
    };
    Ok(Departure { state: state.into(), why })
}

/// Refuses a group that has the volumes of more of one service's instances than `update.parallel` lets a drain stop.
fn too_many_replicas(at: &At<'_, impl Read>, volume: &Volume) -> Result<Option<String>, Fault> {
    let volumes = at.group(volume)?.volumes;
    for name in volumes.iter().skip(1).map(|linked| &linked.job) {
        let Some(job) = job::find(at.rows, name)?.filter(|job| !job.stopped) else { continue };
        let spec = job::spec(at.rows, &job)?;
        let stopped = volumes.iter().filter(|it| it.job == *name && super::group::has_owner(it, &spec)).count();
        if stopped > spec.service.and_then(|it| it.update).map_or(1, |update| update.parallel.max(1)) as usize {
            let owner = volume.owner();
            return Ok(Some(format!(
                "its move would stop {stopped} instances of {name} at once; to do that: cairn volume move {owner}"
            )));
        }
    }
    Ok(None)
}

/// Why the volume's instance must not be stopped yet: as many others as `update.parallel` allows are down already.
fn busy_place(at: &At<'_, impl Read>, volume: &Volume) -> Result<Option<String>, Fault> {
    let (Some(own), Some(job)) = (volume.place, job::find(at.rows, &volume.job)?) else { return Ok(None) };
    let service = job::spec(at.rows, &job)?.service.unwrap_or_default();
    let update = service.update.unwrap_or_default();
    let min_healthy = update.min_healthy_ms.map_or(MIN_HEALTHY, Duration::from_millis);
    let instances = service::instances(at.rows, &job.name)?;
    let since: BTreeMap<u32, u64> = instances
        .iter()
        .filter(|it| is_fit(it))
        .flat_map(|it| &it.instance)
        .map(|it| (it.place, it.health_since_ms))
        .collect();
    let is_busy =
        |place: &u32| *place != own && since.get(place).is_none_or(|at_ms| ClusterTime(*at_ms) + min_healthy > at.now);
    // An instance that is down already loses nothing by its move.
    if !since.contains_key(&own) {
        return Ok(None);
    }
    let last = (0..service.count).filter(is_busy).nth(update.parallel.max(1) as usize - 1);
    Ok(last.map(|place| format!("it waits until {}/{place} has been healthy for min_healthy", job.name)))
}

fn is_ready(departure: &Departure) -> bool {
    departure.state() == State::Waiting && departure.why.is_empty()
}

/// The move that a worker's drain orders next, if one is due.
pub fn next(rows: &impl Read, worker: &Worker, now: ClusterTime) -> Result<Option<OrderVolume>, Fault> {
    let at = At { rows, now, has_moves: true, moves_sharers: worker.moves_sharers };
    let volumes = on_worker(rows, worker.id)?;
    if volumes.iter().any(is_moving) {
        return Ok(None);
    }
    for volume in volumes {
        if is_ready(&departure(&at, &volume, worker.drain_id)?) {
            return Ok(Some(OrderVolume { job: volume.owner(), order: Some(move_order(worker.drain_id)) }));
        }
    }
    Ok(None)
}

/// Checks again what [`next`] has found.
pub(crate) fn is_next(at: &At<'_, impl Read>, volume: &Volume, id: u64) -> Result<bool, Fault> {
    Ok(worker::find(at.rows, NodeId(volume.home))?.is_some_and(|home| home.drain_id == id)
        && !on_worker(at.rows, volume.home)?.iter().any(is_moving)
        && is_ready(&departure(at, volume, id)?))
}

/// Gives the volumes on workers whose drains move them their [`Departure`].
pub(super) fn annotate(rows: &impl Read, volumes: &mut [Volume]) -> Result<(), Fault> {
    for volume in volumes {
        if let Some(home) = worker::find(rows, NodeId(volume.home))?.filter(|home| home.drain_id > 0)
            && departs(rows, volume)?
        {
            let at = At { rows, now: ClusterTime(home.renewed_ms), has_moves: true, moves_sharers: home.moves_sharers };
            volume.departure = Some(departure(&at, volume, home.drain_id)?);
        }
    }
    Ok(())
}

/// The volumes that a worker's drain cannot move, each with its [`Departure`].
pub fn stuck(rows: &impl Read, worker: u64) -> Result<Vec<Volume>, Fault> {
    let mut volumes = on_worker(rows, worker)?;
    annotate(rows, &mut volumes)?;
    volumes.retain(|it| it.departure.as_ref().is_some_and(|it| matches!(it.state(), State::Refused | State::Failed)));
    Ok(volumes)
}
