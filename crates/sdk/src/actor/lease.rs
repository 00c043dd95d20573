//! A node's lease by its own clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::time::Monotonic;
use tokio::sync::Notify;

use super::until;

/// A lease that has lapsed here may still be renewed: the log decides whether it is lost.
#[derive(Default)]
pub(super) struct Lease {
    ends: AtomicU64,
    is_lost: AtomicBool,
    changed: Notify,
}

impl Lease {
    /// Counts from when the renewal was sent.
    pub(super) fn renew(&self, asked: Monotonic, ttl: Duration) {
        self.ends.store(asked.lease_end(ttl).as_nanos(), Ordering::Release);
        self.changed.notify_waiters();
    }

    pub(super) fn lose(&self) {
        self.is_lost.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }

    pub(super) fn ends(&self) -> Monotonic {
        Monotonic::from_nanos(self.ends.load(Ordering::Acquire))
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Acquire)
    }

    pub(super) fn holds(&self, clock: &dyn Clock) -> bool {
        !self.is_lost() && clock.now() < self.ends()
    }

    /// Waits until it holds; false if it is lost instead.
    pub(super) async fn wait(&self, clock: &dyn Clock) -> bool {
        until(&self.changed, || if self.is_lost() { Some(false) } else { self.holds(clock).then_some(true) }).await
    }

    /// Waits until it does not hold.
    pub(super) async fn lapsed(&self, clock: &dyn Clock) {
        while self.holds(clock) {
            clock.sleep_until(self.ends()).await;
        }
    }

    pub(super) async fn lost(&self) {
        until(&self.changed, || self.is_lost().then_some(())).await;
    }
}
