//! Wakes the owner of a queue once for all that a thread adds in one round of its tasks.
//!
//! A wake-up across threads costs more than a request. An owner that is woken for each also makes batches of one.

use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;

use tokio::sync::Notify;

/// Stands beside a queue whose owner waits for this, not for the queue, and empties the queue when it wakes.
#[derive(Default)]
pub(crate) struct Doorbell {
    rung: Notify,
    /// The threads on which a task is about to ring. No thread relies on another, which may be busy.
    promised: Mutex<Vec<ThreadId>>,
}

impl Doorbell {
    /// Rings at once.
    pub(crate) fn ring(&self) {
        self.rung.notify_one();
    }

    /// Rings when the other ready tasks of this thread have run, unless one has promised that already. It also rings if it is cancelled.
    pub(crate) async fn ring_soon(&self) {
        struct Promise<'a>(&'a Doorbell, ThreadId);
        impl Drop for Promise<'_> {
            fn drop(&mut self) {
                self.0.promised().retain(|thread| *thread != self.1);
                self.0.ring();
            }
        }
        let thread = std::thread::current().id();
        if !self.promised().contains(&thread) {
            self.promised().push(thread);
            let _promise = Promise(self, thread);
            tokio::task::yield_now().await;
        }
    }

    fn promised(&self) -> MutexGuard<'_, Vec<ThreadId>> {
        self.promised.lock().expect("no code panics while it holds the promises")
    }

    /// Waits until it has rung since the last wait.
    pub(crate) async fn rung(&self) {
        self.rung.notified().await;
    }
}
