//! Reads workers, and decides whether a worker's lease holds and whether it can take a task.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{WORKER_LEASE, WORKER_LEASE_MARGIN};
use cairn_model::proto::v1::{self, Resources, Task, Worker, WorkerStatus};
use cairn_model::rules::format::{SIZED_VOLUMES, STEADY_TIME};
use cairn_model::rules::scheduling::title;
pub use cairn_model::rules::worker::check_features;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::rows::volume::drain;
use crate::rows::{member, room, task};
use crate::schema::WORKERS;

/// Whether a worker may go from one status to another. `None` is before it registered.
pub fn is_legal(from: Option<WorkerStatus>, to: WorkerStatus) -> bool {
    use WorkerStatus::{Draining, Offline, Online};
    matches!(
        (from, to),
        (None | Some(Offline), Online | Draining) | (Some(Online | Draining), Online | Draining | Offline)
    )
}

/// All workers that ever registered, ordered by id.
///
/// # Errors
/// The database failed.
pub fn all(rows: &impl Read) -> Result<Vec<Worker>, Fault> {
    WORKERS.all().values(rows)
}

/// The workers that are still members. A removed worker may run its tasks until its lease ends, but must get no new
/// ones.
///
/// # Errors
/// The database failed.
pub fn of_members(rows: &impl Read) -> Result<Vec<Worker>, Fault> {
    let mut workers = Vec::new();
    for worker in all(rows)? {
        if member::is_live(rows, NodeId(worker.id))? {
            workers.push(worker);
        }
    }
    Ok(workers)
}

/// A worker, if it ever registered.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, id: NodeId) -> Result<Option<Worker>, Fault> {
    WORKERS.get(rows, id)
}

/// The [`title`] of a worker, or only the id of one that was removed.
///
/// # Errors
/// The database failed.
pub fn title_of(rows: &impl Read, id: NodeId) -> Result<String, Fault> {
    Ok(find(rows, id)?.map_or(id.to_string(), |worker| title(&worker)))
}

pub(crate) fn since_renewal(worker: &Worker, now: ClusterTime) -> Duration {
    now.since(ClusterTime(worker.renewed_ms))
}

/// Whether a worker's lease has certainly expired, even by the worker's own clock.
pub fn is_expired(worker: &Worker, now: ClusterTime) -> bool {
    let lease = WORKER_LEASE.max(Duration::from_millis(worker.lease_ms));
    // Clock drift is proportional to the elapsed time.
    let margin = (WORKER_LEASE_MARGIN.as_millis() * lease.as_millis()).div_ceil(WORKER_LEASE.as_millis());
    let margin = Duration::from_millis(margin as u64);
    worker.status() != WorkerStatus::Offline && since_renewal(worker, now) >= lease + margin
}

/// Whether `ExpireWorkers` has work: the worker's lease has expired, or the `disconnect` of one of its attempts.
pub fn is_due(worker: &Worker, now: ClusterTime) -> bool {
    is_expired(worker, now) || (1..=now.0).contains(&worker.next_loss_ms)
}

/// Whether a worker can be assigned tasks: it is online and its lease has not ended.
pub fn is_available(worker: &Worker, now: ClusterTime) -> bool {
    worker.status() == WorkerStatus::Online && since_renewal(worker, now) < WORKER_LEASE
}

/// Whether a worker can be assigned this task. An instance keeps running beside its volume until a drain has moved that.
pub fn takes(worker: &Worker, task: &Task, now: ClusterTime) -> bool {
    let is_draining = worker.status() == WorkerStatus::Draining && since_renewal(worker, now) < WORKER_LEASE;
    // A database that stays on a draining worker still needs its backups.
    let stays =
        drain::holds(worker, task) || worker.drain_wanted && cairn_model::rules::backup::storing(task).is_some();
    is_available(worker, now) || is_draining && stays
}

/// A worker's unreserved resources.
pub fn remaining(worker: &Worker) -> Resources {
    room::remaining_for(worker, &Task::default())
}

/// The features and the paths that a task needs, and a worker lacks.
pub fn missing_features(worker: &Worker, task: &Task) -> Vec<String> {
    let features = task::features(task).filter(|name| !worker.features.iter().any(|has| has == name));
    features.map(String::from).chain(cairn_model::rules::host_path::missing(worker, task)).collect()
}

/// Whether `wanted` fits into `remaining` in every dimension.
pub fn fits(wanted: &Resources, remaining: &Resources) -> bool {
    wanted.cpu_milli <= remaining.cpu_milli
        && wanted.memory_bytes <= remaining.memory_bytes
        && wanted.disk_bytes <= remaining.disk_bytes
}

/// Whether a renewal can go into `RenewWorkers`: it would store nothing but its time and number, and its reply would
/// name no volume to discard.
pub fn is_plain_renewal(worker: &Worker, renew: &v1::RenewWorker, format: u32) -> bool {
    let Some(v1::RegisterWorker {
        worker: _,
        capacity,
        features,
        life,
        understands,
        volumes,
        counted,
        is_disk_full,
        is_disk_short,
        volume_room_bytes,
        clock_ahead_ms,
        lacks_sealing_key,
        path_faults,
        warnings,
    }) = &renew.registered
    else {
        return false;
    };
    (renew.worker, renew.keep_ms) == (worker.id, 0)
        && (capacity, life, understands) == (&worker.capacity, &worker.life, &worker.understands)
        && (features, volumes, counted) == (&worker.features, &worker.volumes, &worker.counted)
        && *is_disk_full == worker.is_disk_full
        && *is_disk_short == worker.is_disk_short
        && *lacks_sealing_key == worker.lacks_sealing_key
        && (format < cairn_model::rules::format::ROUTES || *path_faults == worker.path_faults)
        && (format < cairn_model::rules::format::DEPLOYS || *warnings == worker.warnings)
        && (format < STEADY_TIME || *clock_ahead_ms == worker.clock_ahead_ms)
        && (format < SIZED_VOLUMES || *volume_room_bytes == worker.volume_room_bytes)
        && worker.discard.is_empty()
        && (worker.understands >= task::VOLUMES || volumes.is_empty())
}
