//! Feeds journal entries to a handler. Each turn delivers one entry and polls the handler until it blocks again.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::calls::{Shared, error};
use super::run::{Run, Stop};
use crate::io::Clock;
use crate::proto::v1;
use crate::proto::v1::run_entry::Kind;
use crate::proto::v1::{RunEnd, RunEntry};

/// A type-erased handler, whose input and result are JSON.
pub(super) type Handler = Arc<dyn Fn(Run, Bytes) -> BoxFuture<'static, Result<Bytes, Stop>> + Send + Sync>;

/// How a handler ended.
#[derive(Debug, PartialEq)]
pub(super) enum Ended {
    With(RunEnd),
    /// The handler cannot continue, for this reason.
    Stuck(String),
}

/// A run whose handler is in memory.
pub(super) struct Turns {
    pub(super) shared: Arc<Shared>,
    handler: Handler,
    running: Option<BoxFuture<'static, Result<Bytes, Stop>>>,
    entries: VecDeque<RunEntry>,
    /// How many entries to replay: the journal's length when this host loaded the run.
    before: u64,
    /// The sleep calls that were pending at that time.
    timers: Vec<u64>,
}

impl Turns {
    pub(super) fn new(run: &v1::Run, handler: Handler, clock: Arc<dyn Clock>) -> Self {
        Self::of(run, handler, Shared::new(run, clock))
    }

    pub(super) fn of(run: &v1::Run, handler: Handler, shared: Shared) -> Self {
        let timers = run.timers.iter().map(|timer| timer.call).collect();
        let (shared, entries) = (Arc::new(shared), VecDeque::new());
        Self { shared, handler, running: None, entries, before: run.entries, timers }
    }

    /// Whether the handler has ended. It is then never polled again.
    pub(super) fn has_ended(&self) -> bool {
        self.running.is_none() && self.shared.calls().seen > 0
    }

    /// How many entries were pushed, consumed or not.
    pub(super) fn has(&self) -> u64 {
        self.shared.calls().seen + self.entries.len() as u64
    }

    /// Appends the next entries of the journal.
    pub(super) fn push(&mut self, entries: impl IntoIterator<Item = RunEntry>) {
        self.entries.extend(entries);
    }

    /// Runs the handler until it blocks or ends.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        loop {
            if let Some(running) = &mut self.running {
                let polled = catch_unwind(AssertUnwindSafe(|| running.as_mut().poll(cx)));
                let mut calls = self.shared.calls();
                calls.has_news = false;
                if let Some(why) = calls.stuck.take() {
                    return Poll::Ready(Ended::Stuck(why));
                }
                let (unused, seen) = (calls.unused(), calls.seen);
                drop(calls);
                match polled {
                    Err(panic) => {
                        return Poll::Ready(Ended::Stuck(error(&format!("the handler panicked: {}", text(&*panic)))));
                    }
                    Ok(Poll::Ready(result)) => {
                        self.running = None;
                        return Poll::Ready(self.ended(result, unused, seen));
                    }
                    Ok(Poll::Pending) => {}
                }
            }
            let mut calls = self.shared.calls();
            if calls.offer() {
                calls.has_news = true;
                continue;
            }
            let Some(entry) = self.entries.pop_front() else {
                if calls.is_live() || calls.seen < self.before || self.running.is_none() {
                    return Poll::Pending;
                }
                calls.go_live(&self.timers);
                continue;
            };
            let input = (entry.kind() == Kind::Start).then(|| entry.value.clone());
            if let Err(why) = calls.take(entry) {
                return Poll::Ready(Ended::Stuck(format!("the code does not match the journal: {why}")));
            }
            calls.has_news = true;
            drop(calls);
            if let Some(input) = input {
                let begin = AssertUnwindSafe(|| (self.handler)(Run(self.shared.clone()), input));
                match catch_unwind(begin) {
                    Ok(running) => self.running = Some(running),
                    Err(panic) => {
                        return Poll::Ready(Ended::Stuck(error(&format!("the handler panicked: {}", text(&*panic)))));
                    }
                }
            }
        }
    }

    fn ended(&mut self, result: Result<Bytes, Stop>, unused: Vec<u64>, seen: u64) -> Ended {
        // Remaining entries either answer abandoned calls or show that the code has diverged.
        for entry in std::mem::take(&mut self.entries) {
            if let Err(why) = self.shared.calls().take(entry) {
                return Ended::Stuck(format!("the code does not match the journal: {why}"));
            }
        }
        let end = match result {
            Ok(value) => RunEnd { value, ..RunEnd::default() },
            Err(Stop::Cancelled) => RunEnd { cancelled: true, error: "cancelled".into(), ..RunEnd::default() },
            Err(Stop::Failed(why)) => RunEnd { error: error(&why), ..RunEnd::default() },
            Err(Stop::Restart(input)) => RunEnd { value: input.0, restart: true, unused, seen, ..RunEnd::default() },
        };
        Ended::With(end)
    }
}

/// Extracts a panic's message.
pub(super) fn text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(|text| &**text)).unwrap_or("no message")
}
