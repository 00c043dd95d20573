//! Timers that wake their task once, and not at all after they are dropped.
//!
//! madsim's timers register again on every poll and cannot be cancelled. With them, a task that receives with a
//! deadline gets a spurious wake-up for each message that came in time, which was half of all polls.

#![allow(clippy::disallowed_methods)] // this module wraps madsim's timers

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use cairn_model::io::Elapsed;
use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use madsim::time::{Instant, TimeHandle};

/// Waits until `span` has passed, at least a millisecond.
pub fn sleep(span: Duration) -> Sleep {
    sleep_until(TimeHandle::current().now_instant() + span)
}

/// Waits until `at`, at least a millisecond.
pub fn sleep_until(at: Instant) -> Sleep {
    Sleep { timer: madsim::time::sleep_until(at), bell: None }
}

/// Awaits a future with a timeout.
///
/// # Errors
/// [`Elapsed`] if it takes longer than `span`.
pub async fn timeout<F: Future>(span: Duration, future: F) -> Result<F::Output, Elapsed> {
    match select(pin!(future), sleep(span)).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(((), _)) => Err(Elapsed),
    }
}

/// Wakes `waker` at `at`, at least a millisecond from now.
pub fn wake_at(at: Instant, waker: &Waker) {
    register(&mut madsim::time::sleep_until(at), waker);
}

/// Registers a madsim timer by polling it once. It then fires even if it is dropped.
fn register(timer: &mut madsim::time::Sleep, waker: &Waker) {
    let _ = Pin::new(timer).poll(&mut Context::from_waker(waker));
}

/// A timer; see [`sleep`].
#[must_use = "it waits only when it is awaited"]
pub struct Sleep {
    timer: madsim::time::Sleep,
    /// The waker, set by the first poll.
    bell: Option<Arc<Bell>>,
}

#[derive(Default)]
struct Bell(AtomicWaker);

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.timer.is_elapsed() {
            return Poll::Ready(());
        }
        match &self.bell {
            Some(bell) => bell.0.register(cx.waker()),
            None => {
                let bell = Arc::new(Bell::default());
                bell.0.register(cx.waker());
                register(&mut self.timer, &bell.clone().into());
                self.bell = Some(bell);
            }
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(bell) = &self.bell {
            bell.0.take();
        }
    }
}
