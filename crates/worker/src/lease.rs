//! A worker's registration and lease, which bounds how long its attempts run.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::limits::{
    CONTROL_PERIOD, FEATURES_MAX, KEPT_LEASE, REQUEST_TIMEOUT, TICK, WORKER_LEASE, WORKER_RENEWAL,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{RegisterWorker, RenewWorker, WorkerStatus, reply};
use cairn_model::rules::task;
use cairn_model::time::Monotonic;
use tokio::sync::oneshot;

use crate::executor::Job;
use crate::{Look, Refusal, Shared, UNDERSTANDS};

/// A lease's epoch, and its end by this worker's clock.
#[derive(Clone, Copy)]
pub(crate) struct Lease {
    epoch: u64,
    ends: Monotonic,
}

/// Renews the lease for as long as the worker lives.
pub(crate) async fn keep(shared: Arc<Shared>) {
    shared.await_end_of_former_attempts().await;
    let clock = shared.io.clock.clone();
    // A new cluster raises its format just after the first registration, and only then stores all of its fields.
    let mut soon = 5_u32;
    for number in 1..=u64::MAX {
        let asked_at = clock.now();
        let next = asked_at + if soon > 0 { WORKER_RENEWAL / 5 } else { WORKER_RENEWAL };
        match shared.renew(number).await {
            Ok(()) => {
                *shared.renewed_at() = asked_at;
                soon = soon.saturating_sub(1);
                let _ = clock.deadline(next, shared.probes.changed.notified()).await;
            }
            Err(Refusal::Rejected(Reject::WorkerOffline(_))) if shared.lease().take().is_some() => {
                sometimes!("a worker registered again after its lease had ended");
                tracing::warn!("this worker's lease has ended; it registers again");
            }
            Err(refusal) => {
                tracing::info!(?refusal, "the worker's lease was not renewed");
                clock.sleep(TICK).await;
            }
        }
    }
}

impl Shared {
    /// Registers, or renews the lease. It counts from before the request, so it ends before the cluster's record of it.
    async fn renew(&self, number: u64) -> Result<(), Refusal> {
        let clock = &self.io.clock;
        let renewal =
            |epoch| RenewWorker { worker: self.id.0, epoch, registered: Some(self.registration()), keep_ms: 0, number };
        let before = *self.lease();
        if let Some(Lease { epoch, .. }) = before
            && self.check_ready().is_ok()
        {
            let sent = clock.now();
            if clock.timeout(WORKER_RENEWAL, self.desired.renew_and_confirm(renewal(epoch))).await == Ok(true) {
                self.take_lease(Lease { epoch, ends: sent + WORKER_LEASE });
                return Ok(());
            }
        }
        // A worker that is behind must get no new attempts.
        match clock.timeout(WORKER_RENEWAL, self.desired.up_to_date()).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => return Err(Refusal::Failed(format!("this worker is not up to date: {why}"))),
            Err(_) => return Err(Refusal::Failed("this worker is not up to date".into())),
        }
        // Otherwise an instance could start empty here, beside the data that this worker has brought along.
        let until = clock.now() + cairn_model::limits::INVENTORY_PATIENCE;
        while before.is_none() && clock.now() < until && self.has_unreported_volumes() {
            clock.sleep(TICK).await;
        }
        self.check_ready()?;
        let before = *self.lease();
        if before.is_none() && self.draining.load(Ordering::Relaxed) {
            return Err(Refusal::Failed("this worker is leaving".into()));
        }
        if before.is_none() && !self.hastened.load(Ordering::Relaxed) {
            self.shorten_deadlines().await?;
        }
        let sent = clock.now();
        let kind = match before {
            Some(Lease { epoch, .. }) => Kind::RenewWorker(renewal(epoch)),
            None => Kind::RegisterWorker(self.registration()),
        };
        match self.desired.execute(kind, WORKER_RENEWAL).await? {
            reply::Kind::WorkerLease(lease) => {
                if let Some(launcher) = &self.io.launcher {
                    lease.discard.iter().for_each(|volume| launcher.discard(volume));
                }
                let span = Duration::from_millis(lease.lease_ms).min(WORKER_LEASE);
                self.take_lease(Lease { epoch: lease.epoch, ends: sent + span });
                Ok(())
            }
            other => Err(Refusal::Failed(format!("an answer of another kind: {other:?}"))),
        }
    }

    /// Renews the lease at once, and waits for that. A leader that answers reads may be unable to commit, as when its
    /// followers' disks are full. A worker without a lease only reads, because it reports crashes before it registers.
    pub(crate) async fn await_commit(&self) -> bool {
        if self.lease().is_none() {
            return self.desired.up_to_date().await.is_ok();
        }
        let asked_at = self.io.clock.now();
        self.probes.changed.notify_one();
        while *self.renewed_at() < asked_at {
            self.io.clock.sleep(TICK / 10).await;
        }
        true
    }

    fn renewed_at(&self) -> std::sync::MutexGuard<'_, Monotonic> {
        self.renewed_at.lock().expect("no code panics while it holds the time")
    }

    fn has_unreported_volumes(&self) -> bool {
        matches!(self.desired.volumes(), Ok(Some(work)) if work.awaits_inventory)
            && self.io.launcher.as_ref().is_some_and(|launcher| !launcher.volumes().is_empty())
    }

    /// A worker that cannot supervise its attempts must get no new ones.
    fn check_ready(&self) -> Result<(), Refusal> {
        let clock = &self.io.clock;
        let looked = *self.looked.lock().expect("no code panics while it holds the time");
        if looked.is_none_or(|at| clock.now().since(at) >= WORKER_LEASE / 2) {
            return Err(Refusal::Failed("this worker's attempts cannot be looked after".into()));
        }
        // Report ended instances first: registering republishes instances' addresses, and invalidates reports of the
        // old epoch.
        if !self.has_reported.load(Ordering::Relaxed) {
            return Err(Refusal::Failed("this worker has not yet reported the instances that have ended".into()));
        }
        // A feature that is missing for a moment would end the instances of `count = "all"`.
        if self.io.launcher.as_ref().is_some_and(|launcher| !launcher.is_probed()) {
            return Err(Refusal::Failed("this worker is still trying its drivers".into()));
        }
        Ok(())
    }

    /// Cuts the deadlines that an earlier life has left to one lease.
    async fn shorten_deadlines(&self) -> Result<(), Refusal> {
        let clock = &self.io.clock;
        let (reply, done) = oneshot::channel();
        let look = self.desired.look().map_err(|fault| Refusal::Failed(fault.to_string()))?;
        let tasks = look.map(|look| look.tasks).unwrap_or_default();
        let disconnects = tasks
            .iter()
            .filter_map(|it| Some((cairn_model::ids::Token(task::current(it)?.token), task::disconnect(it))))
            .collect();
        let _ = self.hands.0.send(Job::Hasten { deadline: clock.now() + WORKER_LEASE, disconnects, reply }).await;
        if done.await != Ok(true) {
            return Err(Refusal::Failed("what an earlier life has left cannot be looked after".into()));
        }
        self.hastened.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn registration(&self) -> RegisterWorker {
        let worker = self.id.0;
        let (launcher, mut features) = (self.io.launcher.as_ref(), self.config.features.clone());
        let found = launcher.map(|launcher| launcher.features()).unwrap_or_default();
        let room = FEATURES_MAX.saturating_sub(features.len());
        features.extend(found.into_iter().filter(|name| !self.config.features.contains(name)).take(room));
        let volumes = launcher.map(|launcher| launcher.volumes()).unwrap_or_default();
        let machine = launcher.map(|launcher| launcher.resources()).unwrap_or_default();
        let (capacity, life) = (Some(self.offer.capacity(self.config.capacity, machine)), self.life);
        let understands = if self.volumes.is_some() { UNDERSTANDS } else { task::SERVICES };
        let (counted, is_disk_full) = (self.offer.counted(), launcher.is_some_and(|launcher| launcher.is_disk_full()));
        let is_disk_short = launcher.is_some_and(|launcher| launcher.is_disk_short());
        let volume_room_bytes = launcher.and_then(|launcher| launcher.volume_store()?.room());
        RegisterWorker {
            worker,
            capacity,
            features,
            life,
            understands,
            volumes,
            counted,
            is_disk_full,
            is_disk_short,
            volume_room_bytes,
            clock_ahead_ms: self.desired.clock_ahead_ms(),
            path_faults: self.probes.faults(),
            warnings: self.desired.warnings(),
            lacks_sealing_key: self.desired.lacks_sealing_key(),
        }
    }

    fn take_lease(&self, new: Lease) {
        let mut lease = self.lease();
        // A lease that was extended for a restart ends later.
        if lease.is_none_or(|before| before.epoch != new.epoch || before.ends < new.ends) {
            *lease = Some(new);
        }
    }

    /// Until when the tasks of `look` may run; `None` if none may start or be extended.
    pub(crate) fn deadline(&self, look: &Look) -> Option<Monotonic> {
        // A view from an earlier epoch may still list tasks that have since been reassigned.
        let lease = self.lease().filter(|lease| Some(lease.epoch) == look.epoch && lease.ends > self.io.clock.now());
        lease.map(|lease| lease.ends)
    }

    /// Gets a lease that lasts until the node's next start, and passes it to all attempts.
    pub(crate) async fn extend_for_restart(self: &Arc<Self>) -> Result<(), Refusal> {
        self.set_status(WorkerStatus::Draining).await?;
        let Some(Lease { epoch, .. }) = *self.lease() else {
            return Err(Refusal::Failed("this worker has no lease".into()));
        };
        let clock = &self.io.clock;
        // Retry briefly: a new cluster supports kept tasks only after it has raised its format.
        let until = clock.now() + 4 * CONTROL_PERIOD;
        let (sent, lease) = loop {
            let sent = clock.now();
            let renew = RenewWorker {
                worker: self.id.0,
                epoch,
                registered: None,
                keep_ms: KEPT_LEASE.as_millis() as u64,
                number: 0,
            };
            match self.desired.execute(Kind::RenewWorker(renew), REQUEST_TIMEOUT).await? {
                reply::Kind::WorkerLease(lease) if lease.lease_ms > WORKER_LEASE.as_millis() as u64 => {
                    break (sent, lease);
                }
                _ if clock.now() < until => clock.sleep(TICK).await,
                other => return Err(Refusal::Failed(format!("the cluster keeps no tasks: {other:?}"))),
            }
        };
        let ends = sent + Duration::from_millis(lease.lease_ms).min(KEPT_LEASE);
        *self.lease() = Some(Lease { epoch, ends });
        match self.round().await {
            Ok(_) => Ok(()),
            Err(fault) => Err(Refusal::Failed(fault.to_string())),
        }
    }
}
