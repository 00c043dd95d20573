//! The invoker's own view of its lease.
//!
//! The cluster fences the records of an invoker that has lost its lease, but a handler hears of that only from this
//! member's state. A member that returns from a partition or a frozen disk replays old entries first, and would let the
//! handler begin a step that another member has long finished.

use std::sync::Mutex;

use cairn_model::io::Clock;
use cairn_model::limits::HOST_LEASE;
use cairn_model::time::Monotonic;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Lease {
    until: Mutex<Monotonic>,
    renewed: Notify,
}

impl Lease {
    /// The cluster has granted a renewal that was asked for at this time.
    pub(super) fn extend(&self, asked_at: Monotonic) {
        *self.until.lock().expect("no code panics while it holds the time") = asked_at.lease_end(HOST_LEASE);
        self.renewed.notify_waiters();
    }

    /// Waits until the lease is certain to hold.
    pub(super) async fn held(&self, clock: &dyn Clock) {
        loop {
            let renewed = self.renewed.notified();
            if clock.now() < *self.until.lock().expect("no code panics while it holds the time") {
                return;
            }
            renewed.await;
        }
    }
}
