//! Workers: their capacity, reservations, status and leases.
//!
//! ```text
//!   (registers) ──► online ◄──────► draining        as an operator wants, or because it is going down
//!                    │  ▲               │
//!                    │  └─(registers)─┐ │
//!                    └─────► offline ◄┴─┘           its lease has ended, or it left with nothing running
//! ```
//!
//! A worker runs tasks under a lease. By the worker's clock, the lease ends [`WORKER_LEASE`] after the last renewal was
//! *sent*. The cluster counts from that renewal's *timestamp*, which is later, and adds `WORKER_LEASE_MARGIN`. A
//! worker has therefore killed its tasks before they are reassigned.
//!
//! A worker that keeps its tasks across a restart gets a longer lease, and extends their deadlines to match. After the
//! restart it shortens them before it registers, because registering restores the normal lease.

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::limits::{KEPT_LEASE, PATH_FAULTS_MAX, TROUBLE_BYTES_MAX, WORKER_AWAY, WORKER_LEASE};
use cairn_model::proto::v1::{self, MemberRole, Worker, WorkerStatus};
use cairn_model::rules::format;
use cairn_model::rules::worker::check_features;
use cairn_model::time::ClusterTime;

use crate::apply::volume::{self, drain};
use crate::apply::{Apply, disconnect, event, older, save, service};
use crate::error::{ApplyError, catch, conflict, invalid, not_found};
use crate::rows::feed::Change;
use crate::rows::worker::{find, is_due, is_expired, is_legal, since_renewal};
use crate::rows::{self, credential, member, task, vm};
use crate::wording::{EventDetail, frozen};

fn go(apply: &mut Apply<'_>, worker: &mut Worker, from: Option<WorkerStatus>, to: WorkerStatus) -> Result<(), Fault> {
    assert!(is_legal(from, to), "worker {} cannot go from {from:?} to {to:?}", worker.id);
    let live = |status: Option<WorkerStatus>| u64::from(status.is_some_and(|status| status != WorkerStatus::Offline));
    apply.head.workers_live = apply.head.workers_live + live(Some(to)) - live(from);
    worker.set_status(to);
    save::worker(apply, worker)
}

/// Loads a worker for a request under its lease. Rejects if the worker is offline, or `epoch` is not its current one.
fn under_lease(apply: &Apply<'_>, id: NodeId, epoch: Option<u64>) -> Result<Worker, ApplyError> {
    let worker = find(&apply.rows, id)?;
    let live = |worker: &Worker| worker.status() != WorkerStatus::Offline && epoch.is_none_or(|e| e == worker.epoch);
    Ok(worker.filter(live).ok_or(Reject::WorkerOffline(id))?)
}

/// Renews a worker's lease. A nonzero `keep_ms` requests a longer lease that spans a restart. Ordinary renewals do not
/// change such a lease, because they may have been sent earlier and arrive late.
fn lease(apply: &Apply<'_>, worker: &mut Worker, keep_ms: u64) -> v1::WorkerLease {
    if worker.lease_ms == 0 || keep_ms > 0 {
        worker.renewed_ms = apply.head.cluster_time_ms;
        worker.lease_ms = keep_ms.min(KEPT_LEASE.as_millis() as u64);
    }
    let lease_ms = worker.lease_ms.max(WORKER_LEASE.as_millis() as u64);
    v1::WorkerLease { epoch: worker.epoch, lease_ms, discard: worker.discard.clone() }
}

pub(crate) fn register(apply: &mut Apply<'_>, request: &v1::RegisterWorker) -> Result<v1::WorkerLease, ApplyError> {
    check_features(&request.features)?;
    if !member::is_live(&apply.rows, NodeId(request.worker))? {
        return not_found(frozen::noun::member(request.worker));
    }
    let found = find(&apply.rows, NodeId(request.worker))?;
    let from = found.as_ref().map(Worker::status);
    let mut worker = found.unwrap_or_else(|| Worker { id: request.worker, ..Worker::default() });
    let is_reborn = worker.life != request.life;
    if is_reborn {
        worker.lease_ms = 0;
        worker.watched_ms = 0;
    }
    if is_reborn || from.is_none_or(|status| status == WorkerStatus::Offline) {
        worker.epoch += 1;
        apply.changes.push(Change::Orders(NodeId(worker.id)));
    }
    note(apply, &mut worker, request)?;
    worker.away_ms = 0;
    if std::mem::take(&mut worker.next_loss_ms) > 0 {
        disconnect::on_registered(apply, NodeId(worker.id))?;
    }
    worker.renewal = 0;
    let was_silent = std::mem::take(&mut worker.was_silent);
    let mut lease = lease(apply, &mut worker, 0);
    let to = if worker.drain_wanted { WorkerStatus::Draining } else { WorkerStatus::Online };
    go(apply, &mut worker, from, to)?;
    if from.is_none() {
        super::restore::on_first_registration(apply, NodeId(worker.id))?;
    }
    if from == Some(WorkerStatus::Offline) {
        let title = event::worker_title(apply, NodeId(worker.id))?;
        event::note_node(apply, worker.id, EventDetail::WorkerReturned { worker: title })?;
    }
    volume::on_heard(apply, &worker, &mut lease)?;
    if was_silent {
        service::on_heard(apply, NodeId(worker.id))?;
    }
    Ok(lease)
}

pub(crate) fn renew(apply: &mut Apply<'_>, request: &v1::RenewWorker) -> Result<v1::WorkerLease, ApplyError> {
    let mut worker = under_lease(apply, NodeId(request.worker), Some(request.epoch))?;
    // A member that was paused forwards old renewals, perhaps after their worker has died.
    if (1..worker.renewal).contains(&request.number) {
        return conflict(frozen::task::later_renewal(worker.id));
    }
    worker.renewal = worker.renewal.max(request.number);
    if let Some(registered) = &request.registered {
        note(apply, &mut worker, registered)?;
    }
    let mut lease = lease(apply, &mut worker, request.keep_ms);
    let was_silent = std::mem::take(&mut worker.was_silent);
    save::worker(apply, &worker)?;
    volume::on_heard(apply, &worker, &mut lease)?;
    if was_silent {
        service::on_heard(apply, NodeId(worker.id))?;
    }
    Ok(lease)
}

/// Applies renewals that a member has gathered. The command is that member's, so a credential that was revoked
/// meanwhile is checked here.
pub(crate) fn renew_many(apply: &mut Apply<'_>, request: &v1::RenewWorkers) -> Result<v1::RenewWorkersReply, Fault> {
    let mut renewed = Vec::with_capacity(request.renewals.len());
    for &v1::renew_workers::Renewal { worker, epoch, number } in &request.renewals {
        let is_allowed = match member::find(&apply.rows, NodeId(worker))? {
            Some(row) => row.role() != MemberRole::Removed && !credential::is_revoked(&apply.rows, &row)?,
            None => false,
        };
        let one = v1::RenewWorker { worker, epoch, number, registered: None, keep_ms: 0 };
        renewed.push(is_allowed && catch(renew(apply, &one))?.is_ok());
    }
    Ok(v1::RenewWorkersReply { renewed })
}

/// Stores the properties that a worker reports.
fn note(apply: &Apply<'_>, worker: &mut Worker, register: &v1::RegisterWorker) -> Result<(), Fault> {
    worker.capacity = register.capacity;
    worker.features = register.features.clone();
    worker.is_disk_full = register.is_disk_full;
    worker.is_disk_short = register.is_disk_short;
    worker.life = register.life;
    worker.understands = register.understands;
    vm::note(worker, register);
    worker.clock_ahead_ms = register.clock_ahead_ms;
    worker.lacks_sealing_key = register.lacks_sealing_key;
    let bounded = register.path_faults.iter().filter(|it| it.target.len().max(it.cause.len()) <= TROUBLE_BYTES_MAX);
    worker.path_faults = bounded.take(PATH_FAULTS_MAX).cloned().collect();
    let is_bounded =
        |it: &v1::NodeWarnings| it.expiring_certificate.len().max(it.log_shipping_error.len()) <= TROUBLE_BYTES_MAX;
    worker.warnings = register.warnings.clone().filter(is_bounded);
    worker.volume_room_bytes = register.volume_room_bytes;
    worker.counted.clone_from(&register.counted);
    older::worker::drop_newer_properties(apply, worker);
    worker.proxy_reserve = crate::rows::route::reserve::of_worker(&apply.head, &apply.rows, worker)?;
    Ok(())
}

pub(crate) fn set_status(apply: &mut Apply<'_>, request: &v1::SetWorkerStatus) -> Result<(), ApplyError> {
    let id = NodeId(request.worker);
    if request.wish && apply.has(format::MOVES) && request.status() != WorkerStatus::Offline {
        return wish(apply, request);
    }
    let mut worker = under_lease(apply, id, None)?;
    if !request.wish && ![0, request.life].contains(&worker.life) {
        sometimes!("what a worker had said in another life came late");
        return conflict(frozen::task::other_life(id));
    }
    let from = worker.status();
    let to = request.status();
    if !is_legal(Some(from), to) {
        let why = frozen::task::status_invalid(request.status);
        return invalid("status", why);
    }
    if to == WorkerStatus::Offline {
        for task in task::ids_of_worker(&apply.rows, id)? {
            if !task::find(&apply.rows, task)?.is_some_and(|task| rows::service::lasts(&task)) {
                return conflict(frozen::task::worker_has_tasks(id));
            }
        }
        worker.away_ms = request.away_ms.min(WORKER_AWAY.as_millis() as u64);
        let title = event::worker_title(apply, id)?;
        event::note_node(apply, id.0, EventDetail::WorkerStopped { worker: title })?;
    }
    if request.is_watched {
        worker.watched_ms = apply.head.cluster_time_ms.max(1);
    }
    if request.wish {
        worker.drain_wanted = to == WorkerStatus::Draining;
    }
    go(apply, &mut worker, Some(from), to)?;
    Ok(())
}

/// Drains or resumes a worker. One that is offline has that status when it registers again.
fn wish(apply: &mut Apply<'_>, request: &v1::SetWorkerStatus) -> Result<(), ApplyError> {
    let id = NodeId(request.worker);
    let to = request.status();
    let is_member = member::is_live(&apply.rows, id)?;
    let Some(mut worker) = find(&apply.rows, id)?.filter(|it| is_member || it.status() != WorkerStatus::Offline) else {
        return Err(Reject::WorkerOffline(id).into());
    };
    if to == WorkerStatus::Unspecified {
        let why = frozen::task::status_invalid(request.status);
        return invalid("status", why);
    }
    worker.drain_wanted = to == WorkerStatus::Draining;
    if !worker.drain_wanted {
        worker.drain_id = 0;
    } else if request.moves_volumes {
        worker.drain_id = drain::draw_id(apply);
        worker.moves_sharers = apply.has(format::SHARED_MOVES);
    }
    match worker.status() {
        WorkerStatus::Offline => save::worker(apply, &worker)?,
        from => go(apply, &mut worker, Some(from), to)?,
    }
    if !worker.drain_wanted {
        drain::on_resumed(apply, id)?;
    }
    Ok(())
}

pub(crate) fn expire(apply: &mut Apply<'_>, workers: &[u64]) -> Result<u64, Fault> {
    let now = ClusterTime(apply.head.cluster_time_ms);
    let mut expired = 0;
    for id in workers.iter().copied().map(NodeId) {
        // The leader's view may have been stale: the lease may have been renewed since.
        let Some(worker) = find(&apply.rows, id)?.filter(|worker| is_due(worker, now)) else {
            sometimes!("a worker renewed its lease before its expiry was applied");
            continue;
        };
        if is_expired(&worker, now) {
            let title = event::worker_title(apply, id)?;
            let silent_s = since_renewal(&worker, now).as_secs();
            event::note_node(apply, id.0, EventDetail::WorkerLost { worker: title, silent_s })?;
        }
        let next_loss_ms = disconnect::lose_due(apply, id)?;
        let from = worker.status();
        let mut worker = find(&apply.rows, id)?.unwrap_or(worker);
        worker.next_loss_ms = next_loss_ms;
        if from == WorkerStatus::Offline {
            save::worker(apply, &worker)?;
            continue;
        }
        go(apply, &mut worker, Some(from), WorkerStatus::Offline)?;
        expired += 1;
    }
    Ok(expired)
}

/// Records that instances on this worker were marked as silent.
pub(crate) fn note_silent(apply: &mut Apply<'_>, id: NodeId) -> Result<(), Fault> {
    match find(&apply.rows, id)? {
        Some(worker) => save::worker(apply, &Worker { was_silent: true, ..worker }),
        None => Ok(()),
    }
}
