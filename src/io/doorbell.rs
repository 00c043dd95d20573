//! Wakes the owner of a queue once for all that a thread adds in one round of its tasks.
//!
//! A wake-up across threads costs more than a request. An owner that is woken for each also makes batches of one.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Stands beside a queue whose owner waits for this, not for the queue, and empties the queue when it wakes.
#[derive(Default)]
pub(crate) struct Doorbell {
    rung: Notify,
    /// A task is about to ring.
    promised: AtomicBool,
}

impl Doorbell {
    /// Rings at once.
    pub(crate) fn ring(&self) {
        self.rung.notify_one();
    }

    /// Rings when the other ready tasks of this thread have run, unless one has promised that already. It also rings if it is cancelled.
    pub(crate) async fn ring_soon(&self) {
        struct Promise<'a>(&'a Doorbell);
        impl Drop for Promise<'_> {
            fn drop(&mut self) {
                // A swap, to see what those have queued who relied on the promise.
                self.0.promised.swap(false, Ordering::AcqRel);
                self.0.ring();
            }
        }
        if !self.promised.swap(true, Ordering::AcqRel) {
            let _promise = Promise(self);
            tokio::task::yield_now().await;
        }
    }

    /// Waits until it has rung since the last wait.
    pub(crate) async fn rung(&self) {
        self.rung.notified().await;
    }
}
