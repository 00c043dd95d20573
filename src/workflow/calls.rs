//! Tracks a handler's pending calls, and decides the order in which they complete.
//!
//! ```text
//!   made ──► open ──(an entry of the journal, a signal, or the cancel)──► answered ──► taken by the handler
//!              └──(dropped by the handler)──► abandoned: a late answer is ignored
//! ```
//!
//! At most one call is answered between two polls of the handler, and the journal alone determines which. The handler
//! therefore sees the same order on replay, regardless of how and in which order its futures are polled.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message;

use super::run::{Step, Stop};
use super::testing::World;
use crate::io::Clock;
use crate::limits::{REQUEST_BYTES_MAX, RUN_ERROR_BYTES_MAX};
use crate::proto::v1::run_entry::Kind;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{self, RunEntry, RunName, RunRecord, Sleep, Woken};
use crate::state::{command, task};

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Value(Bytes),
    Error(String),
    Cancelled,
}

/// A record that the workflow host sends to the cluster on behalf of a handler.
pub(super) struct Record {
    pub(super) call: u64,
    pub(super) name: String,
    /// How many journal entries the handler had consumed when the record was made.
    pub(super) seen: u64,
    pub(super) said: Said,
}

struct Open {
    kind: Kind,
    name: String,
    answer: Option<Answer>,
    waker: Option<Waker>,
    /// Whether the call's record has been queued.
    said: bool,
    /// The step's current attempt; `trouble` is the error of the previous one.
    tries: u32,
    trouble: String,
}

struct Signal {
    place: u64,
    name: String,
    value: Bytes,
    /// The call to which the signal was offered.
    offered: Option<u64>,
}

/// Whether the run was cancelled, and whether a call has delivered the cancellation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cancel {
    No,
    Untold,
    Told,
}

/// The mutable state shared between a run's calls and the task that drives the run.
pub(super) struct Calls {
    /// The last call number assigned.
    made: u64,
    open: BTreeMap<u64, Open>,
    given_up: BTreeMap<u64, Kind>,
    signals: VecDeque<Signal>,
    cancel: Cancel,
    /// Whether a journal entry caused this poll of the handler. Only then may the handler make calls.
    pub(super) has_news: bool,
    /// Whether replay is complete, so that steps execute and records are queued.
    is_live: bool,
    /// Records to send, in order.
    pub(super) records: Vec<Record>,
    /// The time of the latest consumed entry, in Unix milliseconds.
    pub(super) now_ms: u64,
    /// How many journal entries were consumed.
    pub(super) seen: u64,
    /// Random numbers drawn.
    pub(super) drawn: u64,
    /// Why the run is stuck, if it is.
    pub(super) stuck: Option<String>,
}

/// A run's identity and its calls.
pub(super) struct Shared {
    pub(super) workflow: String,
    pub(super) id: String,
    pub(super) key: Bytes,
    pub(super) generation: u32,
    pub(super) fence: u64,
    pub(super) clock: Arc<dyn Clock>,
    world: Option<Arc<Mutex<World>>>,
    calls: Mutex<Calls>,
}

/// The user-facing name of an entry kind.
pub(super) fn word(kind: Kind) -> &'static str {
    match kind {
        Kind::Step => "step",
        Kind::Sleep => "sleep",
        Kind::Signal => "signal",
        Kind::Change => "change",
        Kind::Child => "run",
        Kind::Start => "start",
        Kind::Cancel => "cancel",
        Kind::End => "end",
        Kind::Unspecified => "something of a newer version",
    }
}

fn named(kind: Kind, name: &str) -> String {
    if name.is_empty() { word(kind).into() } else { format!("{} {name:?}", word(kind)) }
}

impl Shared {
    pub(super) fn new(run: &v1::Run, clock: Arc<dyn Clock>) -> Self {
        let calls = Calls {
            made: 0,
            open: BTreeMap::new(),
            given_up: BTreeMap::new(),
            signals: VecDeque::new(),
            cancel: Cancel::No,
            has_news: false,
            is_live: false,
            records: Vec::new(),
            now_ms: run.started_at_ms,
            seen: 0,
            drawn: 0,
            stuck: None,
        };
        Self {
            workflow: run.workflow.clone(),
            id: run.id.clone(),
            key: run.key.clone(),
            generation: run.generation,
            fence: run.fence,
            clock,
            world: None,
            calls: Mutex::new(calls),
        }
    }

    /// Routes steps to the mocks of a test cluster.
    pub(super) fn under_test(self, world: Arc<Mutex<World>>) -> Self {
        Self { world: Some(world), ..self }
    }

    /// Runs the step's mock. Returns `None` outside a test cluster, or if the step has no mock.
    pub(super) fn attempt(&self, call: u64, step: &Step) -> Option<Result<Bytes, String>> {
        let world = self.world.as_ref()?;
        let name = self.calls().open.get(&call)?.name.clone();
        world.lock().unwrap_or_else(std::sync::PoisonError::into_inner).attempt(&name, step)
    }

    pub(super) fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().expect("no code panics while it holds the calls")
    }

    /// The call's idempotency key: unique across runs, and stable across attempts.
    pub(super) fn key_of(&self, call: u64, name: &str) -> String {
        let seed = [&self.key[..], &self.generation.to_be_bytes(), &call.to_be_bytes(), name.as_bytes()].concat();
        format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&seed))
    }
}

impl Calls {
    /// Registers a call and returns its number.
    pub(super) fn make(&mut self, kind: Kind, name: &str) -> u64 {
        if !self.has_news {
            let what = named(kind, name);
            self.stuck.get_or_insert(format!(
                "it called {what} after waiting for something that is not in its journal, such as a Tokio timer or a channel: a handler may \
                 wait for its own sleeps, signals and steps only"
            ));
        }
        self.made += 1;
        let (answer, waker, said, tries, trouble) = Default::default();
        self.open.insert(self.made, Open { kind, name: name.into(), answer, waker, said, tries, trouble });
        self.made
    }

    /// Takes the call's answer, or registers the waker if there is none yet.
    pub(super) fn poll(&mut self, call: u64, cx: &Context<'_>) -> Poll<Answer> {
        let Some(open) = self.open.get_mut(&call) else { return Poll::Pending };
        if open.answer.is_none() {
            open.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let answer = self.open.remove(&call).and_then(|open| open.answer).expect("it was just there");
        self.signals.retain(|signal| signal.offered != Some(call));
        Poll::Ready(answer)
    }

    /// Abandons a call whose future was dropped.
    pub(super) fn drop_call(&mut self, call: u64) {
        let Some(open) = self.open.remove(&call) else { return };
        for signal in self.signals.iter_mut().filter(|signal| signal.offered == Some(call)) {
            signal.offered = None;
        }
        if open.answer.is_some() || open.kind == Kind::Signal {
            return;
        }
        if open.said && open.kind == Kind::Sleep {
            let (name, seen) = (String::new(), self.seen);
            self.records.push(Record { call, name, seen, said: Said::Woken(Woken {}) });
        }
        // Its answer may already be in flight.
        self.given_up.insert(call, open.kind);
    }

    /// Whether the call should be executed or recorded now.
    pub(super) fn is_due(&self, call: u64) -> bool {
        self.is_live && self.open.get(&call).is_some_and(|open| !open.said && open.answer.is_none())
    }

    /// Queues the call's record for the journal.
    pub(super) fn say(&mut self, call: u64, said: Said) {
        if let Some(open) = self.open.get_mut(&call) {
            open.said = true;
            self.records.push(Record { call, name: open.name.clone(), seen: self.seen, said });
        }
    }

    /// Stores a step's attempt number and its previous error.
    pub(super) fn note_try(&mut self, call: u64, tries: u32, trouble: &str) {
        if let Some(open) = self.open.get_mut(&call) {
            (open.tries, open.trouble) = (tries, error(trouble));
        }
    }

    fn answer(&mut self, call: u64, answer: Answer) {
        if let Some(open) = self.open.get_mut(&call) {
            open.answer = Some(answer);
            open.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Answers one call with the pending cancellation or a buffered signal. Returns whether it answered one.
    pub(super) fn offer(&mut self) -> bool {
        let waits = |open: &Open| open.answer.is_none();
        if self.cancel == Cancel::Untold
            && let Some(call) = self.open.iter().find(|(_, open)| waits(open)).map(|(call, _)| *call)
        {
            self.cancel = Cancel::Told;
            self.answer(call, Answer::Cancelled);
            // A record already sent for this call may still produce an entry.
            let kind = self.open[&call].kind;
            if kind != Kind::Signal {
                self.given_up.insert(call, kind);
            }
            return true;
        }
        for (call, open) in self.open.iter().filter(|(_, open)| open.kind == Kind::Signal && waits(open)) {
            let call = *call;
            let free = |signal: &&mut Signal| signal.offered.is_none() && signal.name == open.name;
            if let Some(signal) = self.signals.iter_mut().find(free) {
                signal.offered = Some(call);
                let value = signal.value.clone();
                self.answer(call, Answer::Value(value));
                return true;
            }
        }
        false
    }

    /// Consumes a journal entry.
    ///
    /// # Errors
    /// The entry does not match the handler's calls, or its kind is unknown to this version.
    pub(super) fn take(&mut self, entry: RunEntry) -> Result<(), String> {
        let (kind, place) = (entry.kind(), self.seen);
        self.now_ms = self.now_ms.max(entry.at_ms);
        self.seen += 1;
        match kind {
            Kind::Signal => {
                self.signals.push_back(Signal { place, name: entry.name, value: entry.value, offered: None });
                return Ok(());
            }
            Kind::Cancel => {
                self.cancel = Cancel::Untold;
                return Ok(());
            }
            Kind::Start | Kind::End => return Ok(()),
            Kind::Unspecified => {
                return Err("the journal has an entry from a newer version: upgrade the workflow host".into());
            }
            Kind::Step | Kind::Sleep | Kind::Change | Kind::Child => {}
        }
        let recorded = named(kind, &entry.name);
        if let Some(given_up) = self.given_up.remove(&entry.call) {
            if given_up == kind {
                return Ok(());
            }
            return Err(format!("call {} was {recorded}, and is {} in this code", entry.call, word(given_up)));
        }
        let Some(open) = self.open.get(&entry.call) else {
            let waits = self.waits().0;
            let waits = if waits.is_empty() { "nothing".into() } else { waits };
            return Err(format!(
                "call {} was {recorded}; this code has not made it, and waits for {waits}",
                entry.call
            ));
        };
        if (open.kind, &open.name) != (kind, &entry.name) && kind != Kind::Sleep || open.kind != kind {
            return Err(format!(
                "call {} was {recorded}, and is {} in this code",
                entry.call,
                named(open.kind, &open.name)
            ));
        }
        let answer = if entry.error.is_empty() { Answer::Value(entry.value) } else { Answer::Error(entry.error) };
        self.answer(entry.call, answer);
        Ok(())
    }

    /// Ends replay, so that open calls start to execute. `timers` lists the sleeps already pending in the cluster.
    pub(super) fn go_live(&mut self, timers: &[u64]) {
        self.is_live = true;
        for open in self.open.values_mut() {
            open.waker.take().into_iter().for_each(Waker::wake);
        }
        for call in timers {
            match self.open.get_mut(call) {
                Some(open) => open.said = true,
                None => {
                    let (name, seen) = (String::new(), self.seen);
                    self.records.push(Record { call: *call, name, seen, said: Said::Woken(Woken {}) });
                }
            }
        }
    }

    /// Whether replay is complete.
    pub(super) fn is_live(&self) -> bool {
        self.is_live
    }

    /// The journal positions of unconsumed signals.
    pub(super) fn unused(&self) -> Vec<u64> {
        self.signals.iter().map(|signal| signal.place).collect()
    }

    /// Returns what the handler waits for, the last error of a failing step, and whether the handler is idle.
    pub(super) fn waits(&self) -> (String, String, bool) {
        let text = |(_, open): (&u64, &Open)| match open.tries {
            0 | 1 => named(open.kind, &open.name),
            tries => format!("{}, try {tries}", named(open.kind, &open.name)),
        };
        // A run may have thousands of open calls.
        let (shown, all) = (10, self.open.len());
        let mut texts: Vec<String> = self.open.iter().take(shown).map(text).collect();
        texts.extend((all > shown).then(|| format!("{} more", all - shown)));
        let trouble = self.open.values().map(|open| &open.trouble).find(|trouble| !trouble.is_empty());
        let is_idle = self.open.values().all(|open| open.kind != Kind::Step || open.said);
        (texts.join(", "), trouble.cloned().unwrap_or_default(), is_idle)
    }
}

impl Record {
    /// Creates a record about the run as a whole rather than one call.
    pub(super) fn of_run(said: Said) -> Self {
        Self { call: 0, name: String::new(), seen: 0, said }
    }

    /// Converts to the wire format. `number` is the record's sequence number under the run's fencing token.
    pub(super) fn numbered(self, run: &v1::Run, number: u64) -> RunRecord {
        let Self { call, name, seen, said } = self;
        let named = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
        RunRecord { run: Some(named), fence: run.fence, number, call, name, seen, kind: Some(said) }
    }
}

/// Builds the record of a sleep.
pub(super) fn sleep(span_ms: u64) -> Said {
    Said::Sleep(Sleep { span_ms })
}

/// Builds the record of a change to the cluster's state.
///
/// # Errors
/// The encoded command exceeds [`REQUEST_BYTES_MAX`].
pub(super) fn change(kind: v1::command::Kind) -> Result<Said, Stop> {
    let command = command::plain("", kind).encode_to_vec();
    match command.len() {
        0..=REQUEST_BYTES_MAX => Ok(Said::Change(command.into())),
        bytes => Err(Stop::Failed(format!("the change has {bytes} bytes; at most {REQUEST_BYTES_MAX}"))),
    }
}

/// Prepares an error for the journal: never empty, and truncated to [`RUN_ERROR_BYTES_MAX`].
pub(super) fn error(why: &str) -> String {
    if why.is_empty() { "failed".into() } else { task::cut(why, RUN_ERROR_BYTES_MAX).into() }
}
