//! Feeds journal entries to a handler, and then lets its steps run.
//!
//! In a *turn*, one call may complete, and the handler is polled until it stops waking itself. No step's code runs
//! then, and Tokio's cooperative budget is off, so nothing but the journal decides how far the handler gets. Between
//! turns the handler is polled for the sake of its steps, and no call completes.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{self, PendingCall, RunEnd, RunEntry};
use cairn_model::rules::workflow::pending_calls;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;

use super::records::error;
use super::run::{Run, Shared, Stop};

/// Polls in one turn. Combinators such as `FuturesUnordered` yield a few times; code that never stops is not waited for.
const POLLS_MAX: usize = 100_000;

/// A type-erased handler, whose input and result are JSON.
pub(super) type Handler = Arc<dyn Fn(Run, Bytes) -> BoxFuture<'static, Result<Bytes, Stop>> + Send + Sync>;

/// How a handler ended.
#[derive(Debug, PartialEq)]
pub(super) enum Ended {
    With(RunEnd),
    /// The handler cannot continue, for this reason.
    Stuck(String),
}

/// The handler's waker. During turns it only notes a wake-up.
#[derive(Default)]
struct Wakeup {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// A run whose handler is in memory.
pub(super) struct Turns {
    pub(super) shared: Arc<Shared>,
    handler: Handler,
    running: Option<BoxFuture<'static, Result<Bytes, Stop>>>,
    wakeup: Arc<Wakeup>,
    entries: VecDeque<RunEntry>,
    /// How many entries to replay: the journal's length when this host loaded the run.
    before: u64,
    /// The calls that were pending at that time, until replay has checked them.
    pending: Vec<PendingCall>,
    /// How the handler has ended, if that was before the last page of its journal.
    early_end: Option<Ended>,
}

impl Turns {
    pub(super) fn new(run: &v1::Run, handler: Handler, shared: Shared) -> Self {
        let (entries, wakeup) = Default::default();
        let pending = pending_calls(run).collect();
        Self {
            shared: Arc::new(shared),
            handler,
            running: None,
            wakeup,
            entries,
            before: run.entries,
            pending,
            early_end: None,
        }
    }

    /// How many entries were pushed, consumed or not.
    pub(super) fn has(&self) -> u64 {
        self.shared.calls().seen + self.entries.len() as u64
    }

    /// Appends the next entries of the journal.
    pub(super) fn push(&mut self, entries: impl IntoIterator<Item = RunEntry>) {
        for entry in entries {
            if entry.kind() == Kind::SetAside {
                self.shared.calls().signals.foresee(&entry);
            }
            self.shared.calls().was_input_accepted |= entry.call > 0;
            self.pending.retain(|pending| pending.call != entry.call);
            self.entries.push_back(entry);
        }
    }

    /// Replays the pages so far, so that a long journal is never in memory at once.
    pub(super) fn replay_page(&mut self) {
        // Later entries decide whose fault an input is that does not decode.
        if self.has() < self.before && self.shared.calls().was_input_accepted {
            self.early_end = self.replay().err();
        }
    }

    /// Runs the handler and its steps until they block or the handler ends. It must not be polled after that.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        if self.has() < self.before {
            return Poll::Pending;
        }
        self.wakeup.task.take();
        if let Err(ended) = self.replay() {
            return Poll::Ready(ended);
        }
        let mut calls = self.shared.calls();
        if !calls.is_live() {
            calls.go_live(&std::mem::take(&mut self.pending));
        }
        calls.wake_steps();
        drop(calls);
        self.wakeup.task.register(cx.waker());
        self.poll_handler().err().map_or(Poll::Pending, Poll::Ready)
    }

    /// Hands over all entries that were pushed, and executes no step.
    ///
    /// # Errors
    /// The handler has ended.
    pub(super) fn replay(&mut self) -> Result<(), Ended> {
        if let Some(ended) = self.early_end.take() {
            let mut rest = Ok(());
            for entry in self.entries.drain(..) {
                rest = rest.and(self.shared.calls().take(entry));
            }
            return Err(if let (Ended::With(_), Err(why)) = (&ended, rest) { mismatch(why) } else { ended });
        }

        loop {
            while self.shared.calls().offer() {
                self.turn()?;
            }
            if let Some(why) = self.shared.calls().stuck.take() {
                return Err(Ended::Stuck(why));
            }
            let Some(entry) = self.entries.pop_front() else {
                return if self.has() < self.before { Ok(()) } else { self.check_pending() };
            };
            let input = (entry.kind() == Kind::Start).then(|| entry.value.clone());
            self.shared.calls().take(entry).map_err(mismatch)?;
            if let Some(input) = input {
                self.running = Some((self.handler)(Run(self.shared.clone()), input));
                self.turn()?;
            } else if self.shared.calls().is_protocol_0() {
                self.turn()?;
            }
        }
    }

    /// Checks that the handler has made the calls that are under way in the cluster.
    fn check_pending(&self) -> Result<(), Ended> {
        let calls = self.shared.calls();
        // A step that has only failed so far has left nothing behind, and its replacement may be the fix.
        let mut pending = self.pending.iter().filter(|pending| pending.kind() != Kind::Step);
        pending.try_for_each(|pending| calls.check(pending.call, pending.kind(), &pending.name)).map_err(mismatch)
    }

    fn turn(&mut self) -> Result<(), Ended> {
        let shared = self.shared.clone();
        shared.calls().is_turn = true;
        let settle = std::future::poll_fn(|_| {
            for _ in 0..POLLS_MAX {
                self.wakeup.is_woken.store(false, Ordering::SeqCst);
                self.poll_handler()?;
                if !self.wakeup.is_woken.load(Ordering::SeqCst) {
                    break;
                }
            }
            Poll::Ready(Ok(()))
        });
        let settled = pin!(tokio::task::unconstrained(settle)).poll(&mut Context::from_waker(Waker::noop()));
        shared.calls().is_turn = false;
        if let Poll::Ready(Err(ended)) = settled { Err(ended) } else { Ok(()) }
    }

    fn poll_handler(&mut self) -> Result<(), Ended> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let waker = Waker::from(self.wakeup.clone());
        let polled = catch_unwind(AssertUnwindSafe(|| running.as_mut().poll(&mut Context::from_waker(&waker))));
        let stuck = self.shared.calls().stuck.take();
        match (stuck, polled) {
            (Some(why), _) => Err(Ended::Stuck(why)),
            (None, Err(panic)) => Err(Ended::Stuck(format!("the handler panicked: {}", text(&*panic)))),
            (None, Ok(Poll::Pending)) => Ok(()),
            (None, Ok(Poll::Ready(result))) => Err(self.ended(result).map_or_else(|stuck| stuck, Ended::With)),
        }
    }

    fn ended(&mut self, result: Result<Bytes, Stop>) -> Result<RunEnd, Ended> {
        self.running = None;
        let mut calls = self.shared.calls();
        if let (Err(Stop::Failed(why)), Some((error, stuck))) = (&result, calls.undecoded.take())
            && why.contains(&error)
        {
            return Err(Ended::Stuck(stuck));
        }
        let (unused, seen, code) = (calls.unused(), calls.seen, calls.failure_code);
        // Remaining entries either answer abandoned calls or show that the code has diverged.
        while let Some(entry) = self.entries.pop_front() {
            calls.take(entry).map_err(mismatch)?;
        }
        drop(calls);
        self.check_pending()?;
        Ok(match result {
            Ok(value) => RunEnd { value, ..RunEnd::default() },
            Err(Stop::Cancelled) => RunEnd { cancelled: true, error: "cancelled".into(), ..RunEnd::default() },
            Err(Stop::Failed(why)) => RunEnd { error: error(&why), code, ..RunEnd::default() },
            Err(Stop::Restart(restart)) => RunEnd {
                value: restart.input,
                restart: true,
                upgrade: restart.upgrade,
                unused,
                seen,
                ..RunEnd::default()
            },
        })
    }
}

fn mismatch(why: String) -> Ended {
    Ended::Stuck(format!("the code does not match the journal: {why}"))
}

/// Extracts a panic's message.
pub fn text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(|text| &**text)).unwrap_or("no message")
}
