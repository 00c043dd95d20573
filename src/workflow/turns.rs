//! Turns: hands the entries of a journal to a handler, one at a time, and polls it until it waits again.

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

/// A handler without its types: takes a run and its input, and gives the result, both as JSON.
pub(super) type Handler = Arc<dyn Fn(Run, Bytes) -> BoxFuture<'static, Result<Bytes, Stop>> + Send + Sync>;

/// How a handler ended.
#[derive(Debug, PartialEq)]
pub(super) enum Ended {
    With(RunEnd),
    /// It cannot go on: why.
    Stuck(String),
}

/// A run whose handler is in memory.
pub(super) struct Turns {
    pub(super) shared: Arc<Shared>,
    handler: Handler,
    running: Option<BoxFuture<'static, Result<Bytes, Stop>>>,
    entries: VecDeque<RunEntry>,
    /// So many entries are from before this host had the run.
    before: u64,
    /// Calls whose sleeps were not over then.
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

    /// Whether its handler has ended; it is not polled again.
    pub(super) fn has_ended(&self) -> bool {
        self.running.is_none() && self.shared.calls().seen > 0
    }

    /// How many entries it has been given.
    pub(super) fn has(&self) -> u64 {
        self.shared.calls().seen + self.entries.len() as u64
    }

    /// Gives it entries, which follow those that it has.
    pub(super) fn push(&mut self, entries: impl IntoIterator<Item = RunEntry>) {
        self.entries.extend(entries);
    }

    /// Goes on until the handler waits, or has ended.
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
                        return Poll::Ready(Ended::Stuck(error(&format!("its code panicked: {}", text(&*panic)))));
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
                return Poll::Ready(Ended::Stuck(format!("its journal is of other code: {why}")));
            }
            calls.has_news = true;
            drop(calls);
            if let Some(input) = input {
                let begin = AssertUnwindSafe(|| (self.handler)(Run(self.shared.clone()), input));
                match catch_unwind(begin) {
                    Ok(running) => self.running = Some(running),
                    Err(panic) => {
                        return Poll::Ready(Ended::Stuck(error(&format!("its code panicked: {}", text(&*panic)))));
                    }
                }
            }
        }
    }

    fn ended(&mut self, result: Result<Bytes, Stop>, unused: Vec<u64>, seen: u64) -> Ended {
        // What is left answers calls that were given up, or is of other code.
        for entry in std::mem::take(&mut self.entries) {
            if let Err(why) = self.shared.calls().take(entry) {
                return Ended::Stuck(format!("its journal is of other code: {why}"));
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

/// What a panic says.
pub(super) fn text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(|text| &**text)).unwrap_or("without a text")
}
