//! Decides from when a worker's instances count as unreachable.

use cairn_model::limits::{
    OUTAGE_PATIENCE, WATCH_PATIENCE, WATCH_PERIOD, WATCHDOG_SILENCE, WORKER_RENEWAL, WORKER_SILENCE,
};
use cairn_model::proto::v1::{self, Worker};
use cairn_model::time::ClusterTime;

/// When a worker counts as silent. That is later if it has announced a restart, for as long as its watchdog reports.
pub fn silent_from(worker: &Worker) -> ClusterTime {
    let usual = ClusterTime(worker.renewed_ms) + WORKER_SILENCE;
    let away = ClusterTime(worker.renewed_ms + worker.away_ms.max(worker.lease_ms));
    match worker.watched_ms {
        0 => usual.max(away),
        watched => usual.max(away.min(ClusterTime(watched) + WATCHDOG_SILENCE)),
    }
}

/// Whether a worker's renewal is later than the loss of its server explains. A kept lease needs no renewal.
pub fn is_overdue(worker: &Worker, now: ClusterTime) -> bool {
    let due = ClusterTime(worker.renewed_ms) + WORKER_RENEWAL;
    worker.lease_ms == 0 && now >= due + WATCH_PERIOD + WATCH_PATIENCE
}

/// Whether a worker has not been heard from since a time without a leader, and is still waited for.
pub fn is_awaited(head: &v1::Head, worker: &Worker, now: ClusterTime) -> bool {
    let until = ClusterTime(head.patient_until_ms);
    now < until && ClusterTime(worker.renewed_ms.max(worker.watched_ms)) + OUTAGE_PATIENCE <= until
}
