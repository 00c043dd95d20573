//! Finds out whether this member's state keeps up with the cluster, by a read barrier once a second.
//!
//! To know a leader proves nothing. Its heartbeats may arrive while this member's answers are lost, and it then stops
//! sending entries. A member whose disk hangs, or whose state is corrupt, also hears its leader.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::limits::{TICK, WATCH_PATIENCE, WORKER_LEASE, WORKER_RENEWAL};
use tokio::sync::Notify;

use crate::Server;

/// The pause between two read barriers.
const PERIOD: Duration = Duration::from_secs(1);
const LATE_AFTER: Duration = Duration::from_millis(1_500);
const STALE_AFTER: Duration = Duration::from_secs(5);

// A worker has the time to try a server that it cannot reach, and then to renew its lease through another one.
const _: () = assert!(
    PERIOD.as_millis() + LATE_AFTER.as_millis() + WATCH_PATIENCE.as_millis() + 2 * WORKER_RENEWAL.as_millis()
        < WORKER_LEASE.as_millis()
);

/// How long a member has waited for its last read barrier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// No longer than usual.
    #[default]
    Current,
    /// So long that its worker goes through another server.
    Late,
    /// So long that it does not count as serving.
    Stale,
}

/// A member's freshness, and the tasks that wait for a change of it.
#[derive(Default)]
pub(crate) struct Gauge {
    value: Mutex<Freshness>,
    changed: Notify,
}

impl Gauge {
    fn set(&self, value: Freshness) {
        if std::mem::replace(&mut *self.lock(), value) != value {
            self.changed.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Freshness> {
        self.value.lock().expect("no code panics while it holds the freshness")
    }
}

impl Server {
    /// Measures this member's freshness for as long as it lives.
    pub async fn measure_freshness(self: Arc<Self>) {
        let clock = &self.io.clock;
        loop {
            let began = clock.now();
            let mut confirmed = pin!(self.await_confirmation());
            if clock.deadline(began + LATE_AFTER, &mut confirmed).await.is_err() {
                self.freshness.set(Freshness::Late);
                if clock.deadline(began + STALE_AFTER, &mut confirmed).await.is_err() {
                    self.freshness.set(Freshness::Stale);
                    confirmed.await;
                }
            }
            self.freshness.set(Freshness::Current);
            clock.sleep(PERIOD).await;
        }
    }

    /// How long this member has waited for its last read barrier.
    pub fn freshness(&self) -> Freshness {
        *self.freshness.lock()
    }

    /// Waits until this member's freshness meets a condition.
    pub async fn await_freshness(&self, is_wanted: impl Fn(Freshness) -> bool) {
        loop {
            let changed = self.freshness.changed.notified();
            if is_wanted(*self.freshness.lock()) {
                return;
            }
            changed.await;
        }
    }

    /// This asks Raft directly, so that the metrics count only the reads of clients.
    async fn await_confirmation(&self) {
        while self.raft.read_barrier().await.is_err() || self.reader.check().is_err() {
            self.io.clock.sleep(TICK).await;
        }
    }
}
