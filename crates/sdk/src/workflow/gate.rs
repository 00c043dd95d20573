//! Decides when a workflow host may start an attempt of a step: within its limits, under its lease, and not while it
//! stops. Attempts that are under way are not disturbed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cairn_model::io::Clock;
use cairn_model::time::Monotonic;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::demand::Room;

/// What a host may execute at once; `None` is any number.
#[derive(Clone, Default)]
pub(super) struct Limits {
    pub(super) runs: Option<usize>,
    pub(super) steps: Option<usize>,
    pub(super) steps_of: BTreeMap<String, usize>,
    pub(super) loses_result: Option<LosesResult>,
}

/// Decides whether the step with this name runs again, although an attempt has just succeeded. Only the test kit has one.
pub type LosesResult = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// A run's share of [`Limits::runs`]. Its executing steps hold it together.
pub(super) type RunSlot = Arc<tokio::sync::Mutex<Weak<OwnedSemaphorePermit>>>;

/// An attempt's share of the limits, for as long as it lives.
#[derive(Default)]
pub(super) struct Permit {
    _run: Option<Arc<OwnedSemaphorePermit>>,
    _steps: Vec<OwnedSemaphorePermit>,
}

pub struct Gate {
    clock: Arc<dyn Clock>,
    runs: Option<Arc<Semaphore>>,
    steps: Option<Arc<Semaphore>>,
    steps_of: BTreeMap<String, Arc<Semaphore>>,
    pub(super) loses_result: Option<LosesResult>,
    /// The cluster gives this host's runs to no other before then.
    lease_until: Mutex<Monotonic>,
    renewed: Notify,
    started: AtomicU64,
    is_closed: AtomicBool,
    closed: Notify,
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_owned().await.expect("the semaphore is never closed")
}

impl Gate {
    pub(super) fn new(clock: Arc<dyn Clock>, limits: &Limits) -> Self {
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)));
        let steps_of = limits.steps_of.iter().map(|(name, steps)| (name.clone(), semaphore(*steps))).collect();
        let (lease_until, renewed, started, is_closed, closed) = Default::default();
        let (runs, steps) = (limits.runs.map(semaphore), limits.steps.map(semaphore));
        let loses_result = limits.loses_result.clone();
        Self { clock, runs, steps, steps_of, loses_result, lease_until, renewed, started, is_closed, closed }
    }

    /// Waits until an attempt may start. Attempts get their permits in the order in which they ask.
    pub(super) async fn enter(&self, workflow: &str, slot: &RunSlot) -> Permit {
        let mut permit = Permit::default();
        // The workflow's own limit comes first, so that its backlog holds nothing that other workflows need.
        if let Some(steps) = self.steps_of.get(workflow) {
            permit._steps.push(acquire(steps).await);
        }
        if let Some(runs) = &self.runs {
            let mut slot = slot.lock().await;
            let share = match slot.upgrade() {
                Some(share) => share,
                None => Arc::new(acquire(runs).await),
            };
            *slot = Arc::downgrade(&share);
            permit._run = Some(share);
        }
        if let Some(steps) = &self.steps {
            permit._steps.push(acquire(steps).await);
        }
        loop {
            let renewed = self.renewed.notified();
            if !self.is_closed() && self.clock.now() < *self.lease() {
                self.started.fetch_add(1, Ordering::Relaxed);
                return permit;
            }
            sometimes!(!self.is_closed(), "a step waited for its host's lease");
            renewed.await;
        }
    }

    pub(super) fn room(&self, workflow: &str) -> Room {
        let limits = self.steps_of.get(workflow).into_iter().chain(&self.runs).chain(&self.steps);
        let free = limits.map(|limit| limit.available_permits()).min().unwrap_or(usize::MAX);
        Room { free, started: self.started.load(Ordering::Relaxed) }
    }

    fn lease(&self) -> MutexGuard<'_, Monotonic> {
        self.lease_until.lock().expect("no code panics while it holds the lease")
    }

    pub(super) fn extend_lease(&self, until: Monotonic) {
        *self.lease() = until;
        self.renewed.notify_waiters();
    }

    /// Lets no further attempt start.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.closed.notify_waiters();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(super) async fn closed(&self) {
        let closed = self.closed.notified();
        if !self.is_closed() {
            closed.await;
        }
    }
}
