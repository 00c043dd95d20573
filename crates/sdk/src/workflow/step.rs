//! Steps: their attempts, timeouts and backoff.

use std::fmt::Display;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::backoff::Backoff;
use cairn_model::limits::{RETRY_PAUSE_MAX, RETRY_PAUSE_MIN};
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{StepDone, StepFailed};
use cairn_model::time::Monotonic;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::calls::Activity;
use super::gate::Permit;
use super::records::error;
use super::run::{Place, Stop, Waiting};

/// Longer timeouts and pauses are cut to this, so that no deadline overflows.
const SPAN_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// One attempt of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The idempotency key: identical in every attempt of this step, and unique across steps and runs. Pass it to
    /// services that deduplicate requests, such as payment services.
    pub key: String,
    /// The fencing token, which increases with each attempt. A service that stores the largest token can reject stale
    /// attempts.
    pub token: u64,
    /// The attempt number, counted from 1 across workflow hosts. An attempt whose host is lost is repeated under its
    /// number.
    pub attempt: u32,
}

/// Why an attempt failed.
pub struct Failure {
    pub why: String,
    pub may_retry: bool,
}

type PollAttempt<Fut, T, E> = fn(Pin<&mut Fut>, &mut Context<'_>) -> Poll<Result<T, E>>;

enum Doing<Fut> {
    /// Nothing has happened on this host.
    Nothing,
    Pausing(BoxFuture<'static, ()>),
    Entering(BoxFuture<'static, Permit>),
    Trying {
        code: Pin<Box<Fut>>,
        timeout: Option<BoxFuture<'static, ()>>,
        began: Monotonic,
        _permit: Permit,
    },
}

/// The future returned by [`Run::step`](super::Run::step). Its options may change between deploys without a new version.
#[must_use = "a step does nothing unless it is awaited"]
pub struct StepCall<'a, T, E, F, Fut> {
    waiting: Waiting,
    key: String,
    attempt: F,
    // These stand in for bounds on `impl Future`, with which the compiler cannot prove that a handler is `Send` if it
    // joins steps whose closures borrow ("implementation is not general enough").
    call: fn(&mut F, Step) -> Fut,
    poll: PollAttempt<Fut, T, E>,
    /// Attempts that have begun, and how many of them on this host.
    tries: u32,
    tries_here: u32,
    most: Option<u32>,
    timeout: Option<Duration>,
    backoff: Backoff,
    is_retryable: fn(&E) -> bool,
    doing: Doing<Fut>,
    of: PhantomData<fn() -> (&'a T, &'a E)>,
}

// The inner futures are boxed, so no field is structurally pinned.
impl<T, E, F, Fut> Unpin for StepCall<'_, T, E, F, Fut> {}

impl<T, E, F, Fut> StepCall<'_, T, E, F, Fut> {
    pub(super) fn new(waiting: Waiting, key: String, attempt: F) -> Self
    where
        F: FnMut(Step) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        Self {
            waiting,
            key,
            attempt,
            call: |attempt, step| attempt(step),
            poll: Fut::poll,
            tries: 0,
            tries_here: 0,
            most: None,
            timeout: None,
            backoff: Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX),
            is_retryable: |_| true,
            doing: Doing::Nothing,
            of: PhantomData,
        }
    }

    /// Makes the step fail with its last error once `most` attempts have failed, on all workflow hosts together. The
    /// default is no limit. At least one attempt is made, and one whose host is lost does not count.
    pub fn attempts(self, most: u32) -> Self {
        Self { most: Some(most), ..self }
    }

    /// Retries only the errors for which `is_retryable` returns true. Any other error fails the step at once.
    pub fn retry_if(self, is_retryable: fn(&E) -> bool) -> Self {
        Self { is_retryable, ..self }
    }

    /// Drops an attempt's future after `span`, and counts the attempt as failed. The default is no timeout.
    pub fn timeout(self, span: Duration) -> Self {
        Self { timeout: Some(span.min(SPAN_MAX)), ..self }
    }

    /// Sets the pause after the first failed attempt, which doubles up to `most`. The defaults are a second and a minute.
    /// The shortest pause is 10 ms.
    pub fn backoff(self, first: Duration, most: Duration) -> Self {
        let first = first.clamp(Duration::from_millis(10), SPAN_MAX);
        Self { backoff: Backoff::new(first, most.clamp(first, SPAN_MAX)), ..self }
    }

    /// The pause after the attempts so far.
    fn pause(&self) -> Duration {
        self.backoff.nth(self.tries.saturating_sub(1))
    }

    fn set(&mut self, doing: Doing<Fut>) {
        let activity = match doing {
            Doing::Nothing => Activity::Nothing,
            Doing::Pausing(_) => Activity::Backoff,
            Doing::Entering(_) => Activity::Queued,
            Doing::Trying { .. } => Activity::Executing,
        };
        self.doing = doing;
        self.waiting.run.calls().set_activity(self.waiting.call, activity);
    }

    /// Goes on where earlier hosts have left the step.
    fn resume(&mut self) {
        let run = self.waiting.run.clone();
        let earlier = run.calls().attempts(self.waiting.call);
        self.tries = earlier.failed;
        // The clock of the earlier host may be ahead.
        let left = Duration::from_millis(earlier.retry_at_ms.saturating_sub(run.clock.wall().0)).min(self.pause());
        self.set(if left.is_zero() { Doing::Entering(run.enter()) } else { Doing::Pausing(run.clock.sleep(left)) });
    }

    /// Runs the step again after its effect, as after a lost reply. The last attempt that may fail is repeated under
    /// its number, as after a lost host.
    fn repeat(&mut self) {
        if self.most.is_some_and(|most| self.tries >= most) {
            self.tries -= 1;
        }
        self.set(Doing::Entering(self.waiting.run.enter()));
    }

    /// Records how an attempt has ended, and schedules the next if there is one.
    fn conclude(&mut self, tried: Result<Bytes, Failure>, began: Monotonic) {
        let (run, attempts) = (self.waiting.run.clone(), self.tries);
        let took_ms = run.clock.now().since(began).as_millis() as u64;
        let done = StepDone { attempts, took_ms, ..StepDone::default() };
        self.set(Doing::Nothing);
        let said = match tried {
            Ok(value) => Said::Step(StepDone { value, ..done }),
            Err(Failure { why, may_retry }) if !may_retry || self.most.is_some_and(|most| attempts >= most) => {
                Said::Step(StepDone { error: error(&why), ..done })
            }
            Err(Failure { why, .. }) => {
                let pause = self.pause();
                self.set(Doing::Pausing(run.clock.sleep(pause)));
                let retry_at_ms = run.clock.wall().0 + pause.as_millis() as u64;
                Said::StepFailed(StepFailed { error: error(&why), attempts, retry_at_ms, took_ms })
            }
        };
        run.calls().report_attempt(self.waiting.call, said);
    }
}

impl<T: Serialize, E: Display, F, Fut> StepCall<'_, T, E, F, Fut> {
    fn begin(&mut self, permit: Permit) {
        const TOKEN_BITS: u32 = 20;
        let run = self.waiting.run.clone();
        (self.tries, self.tries_here) = (self.tries.saturating_add(1), self.tries_here.saturating_add(1));
        let token = run.fence << TOKEN_BITS | u64::from(self.tries_here.min((1 << TOKEN_BITS) - 1));
        let (step, began) = (Step { key: self.key.clone(), token, attempt: self.tries }, run.clock.now());
        if let Place::Test(world) = &run.place
            && let Some(tried) = world.attempt(&self.waiting.name, &step)
        {
            return self.conclude(tried, began);
        }
        let (code, timeout) =
            (Box::pin((self.call)(&mut self.attempt, step)), self.timeout.map(|span| run.clock.sleep(span)));
        self.set(Doing::Trying { code, timeout, began, _permit: permit });
    }

    /// Takes the step from one activity to the next.
    fn advance(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.doing {
            Doing::Nothing => self.resume(),
            Doing::Pausing(pause) => {
                ready!(pause.as_mut().poll(cx));
                self.set(Doing::Entering(self.waiting.run.enter()));
            }
            Doing::Entering(_) if self.waiting.is_held() => return Poll::Pending,
            Doing::Entering(entering) => {
                let permit = ready!(entering.as_mut().poll(cx));
                self.begin(permit);
            }
            Doing::Trying { code, timeout, began, .. } => {
                let tried = match (self.poll)(code.as_mut(), cx) {
                    // A retry would not make the result smaller.
                    Poll::Ready(Ok(value)) => {
                        self.waiting.run.encode(&value).map_err(|why| Failure { why, may_retry: false })
                    }
                    Poll::Ready(Err(error)) => {
                        Err(Failure { why: error.to_string(), may_retry: (self.is_retryable)(&error) })
                    }
                    Poll::Pending => {
                        ready!(timeout.as_mut().map_or(Poll::Pending, |timeout| timeout.as_mut().poll(cx)));
                        let why = format!("timed out after {:?}", self.timeout.unwrap_or_default());
                        Err(Failure { why, may_retry: true })
                    }
                };
                let began = *began;
                if tried.is_ok() && self.waiting.loses_result() {
                    self.repeat();
                } else {
                    self.conclude(tried, began);
                }
            }
        }
        Poll::Ready(())
    }
}

impl<T: Serialize + DeserializeOwned, E: Display, F, Fut> Future for StepCall<'_, T, E, F, Fut> {
    type Output = Result<T, Stop>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(answer) = self.waiting.poll_decoded(cx) {
            self.doing = Doing::Nothing;
            return Poll::Ready(answer);
        }
        while self.waiting.may_execute() {
            ready!(self.advance(cx));
        }
        Poll::Pending
    }
}
