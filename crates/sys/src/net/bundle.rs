//! Runs the futures of one connection in one task.
//!
//! A multi-thread runtime wakes a second thread when a task wakes itself, or after a chain of three wake-ups. With a
//! task for each future, every message between actors would cause that twice.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;

/// Polls after which [`without_yields`] lets other tasks run.
const POLLS_MAX: usize = 8;

/// Adds futures to a task. The channel is drained in every poll.
#[derive(Clone)]
pub(super) struct Bundle(mpsc::UnboundedSender<BoxFuture<'static, ()>>);

impl Bundle {
    /// Also returns the task's future, which ends after the last handle and the last added future.
    pub(super) fn new() -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (sender, mut arrived) = mpsc::unbounded_channel();
        let mut running = FuturesUnordered::new();
        let task = poll_fn(move |context| {
            let is_closed = loop {
                match arrived.poll_recv(context) {
                    Poll::Ready(Some(future)) => running.push(future),
                    polled => break polled.is_ready(),
                }
            };
            while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {}
            if is_closed && running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        (Self(sender), task)
    }

    /// Runs a future to its end. A panic ends that future alone.
    pub(super) fn run(&self, future: impl Future<Output = ()> + Send + 'static) {
        let _ = self.0.send(Box::pin(AssertUnwindSafe(future).catch_unwind().map(drop)));
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Bundle {
    fn execute(&self, future: F) {
        self.run(future);
    }
}

/// Polls a future again if it was woken during its poll, instead of passing that on to the runtime.
pub(super) async fn without_yields(future: impl Future<Output = ()>) {
    let mut future = pin!(future);
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(relay.clone());
    poll_fn(|context| {
        relay.task.register(context.waker());
        for _ in 0..POLLS_MAX {
            relay.state.swap(POLLING, SeqCst);
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            if polled.is_ready() || relay.state.compare_exchange(POLLING, WAITING, SeqCst, SeqCst).is_ok() {
                return polled;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

const WAITING: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        if self.state.swap(WOKEN, SeqCst) == WAITING {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_future_that_always_wakes_itself_starves_no_other_task() {
        let (bundle, task) = Bundle::new();
        let other = tokio::spawn(async {});
        let (sender, mut ended) = tokio::sync::oneshot::channel();
        let spinning = poll_fn(move |context| {
            context.waker().wake_by_ref();
            if other.is_finished() { Poll::Ready(()) } else { Poll::Pending }
        });
        bundle.run(async { panic!("it ends alone") });
        bundle.run(spinning.map(|()| sender.send(()).unwrap()));
        drop(bundle);
        without_yields(task).await;
        assert_eq!(ended.try_recv(), Ok(()));
    }
}
