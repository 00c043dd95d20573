//! Time as one node sees it.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::time::{Monotonic, WallTime};

/// A node's clock. Nodes disagree: clocks start apart, drift, and wall time steps.
pub trait Clock: Send + Sync + 'static {
    /// The current monotonic time. It never decreases, and keeps running during suspend.
    fn now(&self) -> Monotonic;

    /// The current wall-clock time, which may jump.
    fn wall(&self) -> WallTime;

    /// Resolves at `at` or later; at once if `at` has passed.
    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()>;
}

/// A deadline passed before the future was ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("deadline passed")]
pub struct Elapsed;

impl dyn Clock {
    /// Resolves after `span` or later.
    pub fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        self.sleep_until(self.now() + span)
    }

    /// Runs `future` until it is ready or `deadline` comes, whichever is first; the future wins a tie. The future is
    /// dropped at the deadline, so what it has begun must be safe to abandon.
    ///
    /// # Errors
    /// [`Elapsed`] at the deadline.
    pub fn deadline<F: Future>(
        &self,
        deadline: Monotonic,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> {
        Deadline { future, clock: self, at: deadline, timer: None }
    }

    /// Runs `future` with a deadline `span` from now; see `deadline`.
    ///
    /// # Errors
    /// [`Elapsed`] after `span`.
    pub async fn timeout<F: Future>(&self, span: Duration, future: F) -> Result<F::Output, Elapsed> {
        self.deadline(self.now() + span, future).await
    }
}

pin_project_lite::pin_project! {
    /// A manual future, because an `async fn` would store the inner future twice. No timer is created if the first poll
    /// is ready.
    struct Deadline<'a, F> {
        #[pin]
        future: F,
        clock: &'a dyn Clock,
        at: Monotonic,
        timer: Option<BoxFuture<'static, ()>>,
    }
}

impl<F: Future> Future for Deadline<'_, F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(output) = this.future.poll(context) {
            return Poll::Ready(Ok(output));
        }
        this.timer.get_or_insert_with(|| this.clock.sleep_until(*this.at)).as_mut().poll(context).map(|()| Err(Elapsed))
    }
}
