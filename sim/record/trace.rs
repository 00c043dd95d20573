//! The event trace. Its hash differs if two runs of a seed differ anywhere. Optionally it also records events, or stops
//! the run at one.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::consensus::Status;
use cairn_model::ids::NodeId;
use tokio::sync::Notify;
use xxhash_rust::xxh3::Xxh3;

use crate::host::network::HostId;

/// A breakpoint: where to stop a run for inspection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Stop {
    /// At the first event at or after this time.
    Time(Duration),
    /// At the event with this number, counted from 1.
    Event(u64),
    /// At the first event whose line contains this text.
    Text(&'static str),
}

/// Something that a diagram shows.
#[derive(Clone, Debug)]
pub enum Note {
    /// A host boots, goes down, is paused, or resumes.
    Host(HostId, &'static str),
    /// A host sends a frame of Raft messages.
    Frame {
        /// The sender.
        from: HostId,
        /// The receiver.
        to: HostId,
        /// Its bytes.
        frame: Bytes,
        /// The arrival times: none if it is lost, several if it is duplicated.
        arrives: Vec<Duration>,
    },
    /// A member reports its Raft status.
    Status(NodeId, Box<Status>),
    /// The start (`true`) or end of a span. Both have the same text, which may begin with a column and a subject, each
    /// followed by a tab.
    Span(String, bool),
}

/// The column of a diagram in which a span stands.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    Faults,
    Tasks,
    Runs,
    Actors,
    /// What clients and operators did, and every other event.
    Events,
    Violations,
}

impl Column {
    /// The text of a [`Note::Span`]. The spans of one `subject` share a track.
    pub(crate) fn span(self, subject: impl fmt::Display, text: impl fmt::Display) -> String {
        format!("{self:?}\t{subject}\t{text}")
    }
}

/// The events that a diagram leaves out, or has from other notes.
const UNDRAWN: [&str; 7] = ["send ", "call ", "answer ", "applied ", "launch ", "exit attempt ", "client "];

/// Hashes what is written to it.
struct Hashed<'a>(&'a mut Xxh3);

impl fmt::Write for Hashed<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}

/// Events that are kept to be shown when a run is stopped.
const LAST_KEPT: usize = 40;

/// The running hash of a run's events, each with its virtual time.
pub struct Trace {
    inner: Mutex<Inner>,
    record: bool,
    stop: Option<Stop>,
    stopped: Notify,
}

struct Inner {
    hash: Xxh3,
    events: u64,
    print: bool,
    notes: Vec<(Duration, Note)>,
    last: VecDeque<String>,
    /// All hashed events, if they are kept.
    lines: Option<Vec<String>>,
    /// The run has reached its breakpoint.
    is_over: bool,
}

impl Default for Trace {
    /// An empty trace of which only the hash is kept.
    fn default() -> Self {
        Self::new(false, false, None)
    }
}

impl Trace {
    /// An empty trace; with `print`, every event also goes to standard error.
    pub fn new(print: bool, record: bool, stop: Option<Stop>) -> Self {
        let (notes, last, lines) = Default::default();
        let inner = Mutex::new(Inner { hash: Xxh3::new(), events: 0, print, notes, last, lines, is_over: false });
        Self { inner, record, stop, stopped: Notify::new() }
    }

    /// Keeps the text of each event from now on, to show where two runs differ.
    pub(crate) fn keep_lines(&self) {
        self.inner.lock().unwrap().lines = Some(Vec::new());
    }

    pub(crate) fn take_lines(&self) -> Vec<String> {
        self.inner.lock().unwrap().lines.take().unwrap_or_default()
    }

    /// Adds an event.
    pub fn event(&self, what: fmt::Arguments<'_>) {
        self.event_at(madsim::time::TimeHandle::current().elapsed(), what);
    }

    /// Adds an event with an explicit time, for runs without madsim's clock.
    pub fn event_at(&self, now: Duration, what: fmt::Arguments<'_>) {
        self.add(now, what, true);
    }

    /// Adds a planned event without hashing it, so that the hash changes only if the event has an effect.
    pub fn planned(&self, what: fmt::Arguments<'_>) {
        self.add(madsim::time::TimeHandle::current().elapsed(), what, false);
    }

    fn add(&self, now: Duration, what: fmt::Arguments<'_>, hashed: bool) {
        let inner = &mut *self.inner.lock().unwrap();
        if hashed {
            inner.hash.update(&now.as_nanos().to_le_bytes());
            write!(Hashed(&mut inner.hash), "{what}").expect("a hash takes everything");
            if let Some(lines) = &mut inner.lines {
                lines.push(format!("{:.6} s: {what}", now.as_secs_f64()));
            }
        }
        inner.events += 1;
        if self.record && hashed {
            let text = what.to_string();
            if !UNDRAWN.iter().any(|start| text.starts_with(start)) {
                let span = Column::Events.span(text.split([' ', ':']).next().unwrap_or_default(), &text);
                inner.notes.extend([true, false].map(|begins| (now, Note::Span(span.clone(), begins))));
            }
        }
        if !inner.print && self.stop.is_none() {
            return;
        }
        let line = format!("{:>12.6} {what}", now.as_secs_f64());
        if inner.print {
            eprintln!("{line}");
        }
        let Some(stop) = self.stop else { return };
        let here = match stop {
            Stop::Time(at) => now >= at,
            Stop::Event(number) => inner.events >= number,
            Stop::Text(text) => line.contains(text),
        };
        let line = format!("{:>7} {line}", inner.events);
        inner.last.push_back(line);
        if inner.last.len() > LAST_KEPT {
            inner.last.pop_front();
        }
        if here {
            inner.is_over = true;
            self.stopped.notify_one();
        }
    }

    /// Waits until the run reaches its breakpoint.
    pub async fn stopped(&self) {
        self.stopped.notified().await;
    }

    /// Whether the run has reached its breakpoint.
    pub fn is_over(&self) -> bool {
        self.inner.lock().unwrap().is_over
    }

    /// The last events; kept only if a breakpoint is set.
    pub fn last(&self) -> Vec<String> {
        self.inner.lock().unwrap().last.iter().cloned().collect()
    }

    /// Records what a diagram shows, if the run is recorded.
    pub fn note(&self, note: impl FnOnce() -> Note) {
        if self.record {
            let now = madsim::time::TimeHandle::current().elapsed();
            self.inner.lock().unwrap().notes.push((now, note()));
        }
    }

    /// Whether the run is recorded for a diagram.
    pub(crate) fn is_recorded(&self) -> bool {
        self.record
    }

    /// What was recorded.
    pub fn take_notes(&self) -> Vec<(Duration, Note)> {
        std::mem::take(&mut self.inner.lock().unwrap().notes)
    }

    /// The hash so far, and the number of events.
    pub fn digest(&self) -> (u64, u64) {
        let inner = self.inner.lock().unwrap();
        (inner.hash.digest(), inner.events)
    }
}
