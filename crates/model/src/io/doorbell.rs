//! Coalesces wake-ups: a queue's consumer is woken once for all that a thread's ready tasks enqueue.
//!
//! A cross-thread wake-up costs more than a request. A consumer that is woken for each request also makes batches of
//! one.

use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;

use tokio::sync::Notify;

/// The wake-up signal of a queue. The consumer waits on this instead of the queue, and drains the queue when it wakes.
#[derive(Default)]
pub struct Doorbell {
    rung: Notify,
    /// The threads on which a task is about to ring. No thread relies on another, which may be busy.
    promised: Mutex<Vec<ThreadId>>,
}

impl Doorbell {
    /// Rings at once.
    pub fn ring(&self) {
        self.rung.notify_one();
    }

    /// Rings after this thread's other ready tasks have run, unless one of them is already about to ring. Also rings if
    /// the future is cancelled.
    pub async fn ring_soon(&self) {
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

    /// Waits for a ring. Returns immediately if there was one since the last wait.
    pub async fn rung(&self) {
        self.rung.notified().await;
    }
}
