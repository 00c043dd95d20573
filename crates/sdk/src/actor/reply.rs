//! Where the answer to a call arrives, and how the call times out.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use cairn_model::io::Clock;
use cairn_model::time::Monotonic;
use futures_util::FutureExt as _;
use tokio::sync::Notify;

use super::stuck::{Awaited, Wait};
use super::system::Core;
use super::{Error, lock};

/// How long a call waits before it starts a timer.
const NUDGE: Duration = Duration::from_millis(10);

/// The state of one call. A timeout and the start of the handler exclude each other here, so "not delivered" is exact.
pub(super) struct Slot<R> {
    state: Mutex<State<R>>,
    /// Of an ask.
    pub(super) deadline: Option<Monotonic>,
}

struct State<R> {
    phase: Phase,
    answer: Option<Result<R, Error>>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Queued,
    /// A handler has the message, or it has left this node.
    Started,
    Ended,
}

/// A call has timed out.
pub(super) struct Late {
    pub(super) has_started: bool,
}

impl<R> Slot<R> {
    pub(super) fn new(deadline: Option<Monotonic>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(State { phase: Phase::Queued, answer: None, waker: None }), deadline })
    }

    /// False if the call has timed out, and its message must be dropped.
    pub(super) fn start(&self) -> bool {
        self.step(Phase::Queued, Phase::Started)
    }

    /// Notes that the message has come back unhandled. False if the call has timed out.
    pub(super) fn requeue(&self) -> bool {
        self.step(Phase::Started, Phase::Queued)
    }

    fn step(&self, from: Phase, to: Phase) -> bool {
        let mut state = lock(&self.state);
        let is_at = state.phase == from;
        if is_at {
            state.phase = to;
        }
        is_at
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.state).phase == Phase::Ended
    }

    pub(super) fn answer(&self, answer: Result<R, Error>) {
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.phase, Phase::Ended) != Phase::Ended {
            state.answer = Some(answer);
            let waker = state.waker.take();
            drop(state);
            waker.into_iter().for_each(Waker::wake);
        }
    }

    /// Waits for the answer of the actor at `address` until `deadline`; `timeout` is how far off that was.
    pub(super) async fn wait(
        &self,
        core: &Core,
        address: impl Fn() -> String,
        deadline: Monotonic,
        timeout: Duration,
    ) -> Result<Result<R, Error>, Late> {
        let (mut is_first, mut timer) = (timeout > NUDGE * 2, None);
        poll_fn(|context| {
            let mut state = lock(&self.state);
            if let Some(answer) = state.answer.take() {
                return Poll::Ready(Ok(answer));
            }
            state.waker = Some(context.waker().clone());
            drop(state);
            if std::mem::take(&mut is_first) && core.nudger.add(context.waker()) {
                return Poll::Pending;
            }
            let begin = || (core.io.clock.sleep_until(deadline), Wait::begin(core, || Awaited::Reply(address())));
            std::task::ready!(timer.get_or_insert_with(begin).0.poll_unpin(context));
            let mut state = lock(&self.state);
            let has_started = std::mem::replace(&mut state.phase, Phase::Ended) == Phase::Started;
            Poll::Ready(state.answer.take().ok_or(Late { has_started }))
        })
        .await
    }
}

/// The actor's end of a local ask. It answers when it is dropped, so every ask ends.
pub(super) struct Responder<R>(Option<Arc<Slot<R>>>);

impl<R> Responder<R> {
    pub(super) fn of(slot: &Arc<Slot<R>>) -> Self {
        Self(Some(slot.clone()))
    }

    pub(super) fn start(&self) -> bool {
        self.0.as_ref().is_some_and(|slot| slot.start())
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.0.as_ref()?.deadline
    }

    pub(super) fn answer(mut self, answer: Result<R, Error>) {
        if let Some(slot) = self.0.take() {
            slot.answer(answer);
        }
    }
}

impl<R> Drop for Responder<R> {
    fn drop(&mut self) {
        let Some(slot) = self.0.take() else { return };
        let error = match slot.start() {
            true => Error::unavailable("the actor has stopped").undelivered(),
            false => Error::unknown("the actor has stopped"),
        };
        slot.answer(Err(error));
    }
}

/// Wakes waiting callers within 10 ms. A timer costs as much as a local ask, so only calls that last get one.
#[derive(Default)]
pub(super) struct Nudger {
    waiting: Mutex<Waiting>,
    added: Notify,
}

#[derive(Default)]
struct Waiting {
    /// At most the calls of one period.
    wakers: Vec<Waker>,
    is_closed: bool,
}

impl Nudger {
    /// False if nothing will wake the caller.
    fn add(&self, waker: &Waker) -> bool {
        let mut waiting = lock(&self.waiting);
        match waiting.wakers.last() {
            _ if waiting.is_closed => return false,
            Some(last) if last.will_wake(waker) => return true,
            Some(_) => {}
            None => self.added.notify_one(),
        }
        waiting.wakers.push(waker.clone());
        true
    }

    pub(super) async fn run(&self, clock: &dyn Clock) {
        loop {
            self.added.notified().await;
            clock.sleep(NUDGE).await;
            self.wake();
        }
    }

    pub(super) fn close(&self) {
        lock(&self.waiting).is_closed = true;
        self.wake();
    }

    fn wake(&self) {
        let wakers = std::mem::take(&mut lock(&self.waiting).wakers);
        wakers.into_iter().for_each(Waker::wake);
    }
}
