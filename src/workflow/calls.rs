//! The calls that a handler has made and waits for, and the order in which they are answered.
//!
//! ```text
//!   made ──► open ──(an entry of the journal, a signal, or the cancel)──► answered ──► taken by the handler
//!              └──(dropped by the handler)──► given up: its answer, if there is yet one, is passed over
//! ```
//!
//! At most one call is answered between two polls of the handler, and which one follows from the journal alone. So the handler sees the same
//! order when it is run again, whatever polls its futures, and in whatever order.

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

/// What a call was answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Value(Bytes),
    Error(String),
    Cancelled,
}

/// What the handler has to say of a call.
pub(super) struct Record {
    pub(super) call: u64,
    pub(super) name: String,
    /// Entries that the handler had seen then.
    pub(super) seen: u64,
    pub(super) said: Said,
}

struct Open {
    kind: Kind,
    name: String,
    answer: Option<Answer>,
    waker: Option<Waker>,
    /// It has been said what the journal has to have of it.
    said: bool,
    /// It is being tried so often, and what failed last.
    tries: u32,
    trouble: String,
}

struct Signal {
    place: u64,
    name: String,
    value: Bytes,
    /// Which call is to take it.
    offered: Option<u64>,
}

/// Whether the run was cancelled, and a call was told so.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cancel {
    No,
    Untold,
    Told,
}

/// Everything that a run's calls share with who drives it.
pub(super) struct Calls {
    /// The last number given to a call.
    made: u64,
    open: BTreeMap<u64, Open>,
    given_up: BTreeMap<u64, Kind>,
    signals: VecDeque<Signal>,
    cancel: Cancel,
    /// The handler is being polled because of an entry: only then it may make calls.
    pub(super) has_news: bool,
    /// The journal has been handed over: steps are carried out, and what is to be journaled is said.
    is_live: bool,
    /// What is to be said, in order.
    pub(super) records: Vec<Record>,
    /// When the last entry was made.
    pub(super) now_ms: u64,
    /// How many entries were handed over.
    pub(super) seen: u64,
    /// Random numbers drawn.
    pub(super) drawn: u64,
    /// Why the handler cannot go on.
    pub(super) stuck: Option<String>,
}

/// What a run is, and its calls.
pub(super) struct Shared {
    pub(super) workflow: String,
    pub(super) id: String,
    pub(super) key: Bytes,
    pub(super) generation: u32,
    pub(super) fence: u64,
    pub(super) clock: Arc<dyn Clock>,
    trial: Option<Arc<Mutex<World>>>,
    calls: Mutex<Calls>,
}

/// A kind as people call it.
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
            trial: None,
            calls: Mutex::new(calls),
        }
    }

    /// The same, with steps that take place in a trial's world.
    pub(super) fn in_trial(self, world: Arc<Mutex<World>>) -> Self {
        Self { trial: Some(world), ..self }
    }

    /// Has a step take place in the trial's world, if there is one, and something there stands for it.
    pub(super) fn attempt(&self, call: u64, step: &Step) -> Option<Result<Bytes, String>> {
        let world = self.trial.as_ref()?;
        let name = self.calls().open.get(&call)?.name.clone();
        world.lock().unwrap_or_else(std::sync::PoisonError::into_inner).attempt(&name, step)
    }

    pub(super) fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().expect("no code panics while it holds the calls")
    }

    /// A number that is this call's alone, in all runs: the same whenever it is tried.
    pub(super) fn key_of(&self, call: u64, name: &str) -> String {
        let seed = [&self.key[..], &self.generation.to_be_bytes(), &call.to_be_bytes(), name.as_bytes()].concat();
        format!("{:032x}", xxhash_rust::xxh3::xxh3_128(&seed))
    }
}

impl Calls {
    /// Notes a call, and gives its number.
    pub(super) fn make(&mut self, kind: Kind, name: &str) -> u64 {
        if !self.has_news {
            let what = named(kind, name);
            self.stuck.get_or_insert(format!(
                "it called {what} after waiting for something that is not in its journal, as a timer of tokio or a channel: have it \
                 wait for its own sleeps, signals and steps only"
            ));
        }
        self.made += 1;
        let (answer, waker, said, tries, trouble) = Default::default();
        self.open.insert(self.made, Open { kind, name: name.into(), answer, waker, said, tries, trouble });
        self.made
    }

    /// The answer to a call, if there is one; whoever polls is woken when there is.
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

    /// Gives a call up whose future was dropped.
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
        // Its answer may be on its way.
        self.given_up.insert(call, open.kind);
    }

    /// Whether a call is to be carried out, or said, now.
    pub(super) fn is_due(&self, call: u64) -> bool {
        self.is_live && self.open.get(&call).is_some_and(|open| !open.said && open.answer.is_none())
    }

    /// Says what the journal has to have of a call.
    pub(super) fn say(&mut self, call: u64, said: Said) {
        if let Some(open) = self.open.get_mut(&call) {
            open.said = true;
            self.records.push(Record { call, name: open.name.clone(), seen: self.seen, said });
        }
    }

    /// Notes that a step is tried, and what failed before.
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

    /// Answers a call with what is there already: the cancel, or a signal. False if there is nothing.
    pub(super) fn offer(&mut self) -> bool {
        let waits = |open: &Open| open.answer.is_none();
        if self.cancel == Cancel::Untold
            && let Some(call) = self.open.iter().find(|(_, open)| waits(open)).map(|(call, _)| *call)
        {
            self.cancel = Cancel::Told;
            self.answer(call, Answer::Cancelled);
            // What was said of it may yet be answered.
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

    /// Takes an entry of the journal.
    ///
    /// # Errors
    /// It is not the answer to what the handler has called: why.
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
            Kind::Unspecified => return Err("its journal has an entry of a newer version: upgrade its host".into()),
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

    /// Has what is open be carried out from now on. `timers`: the calls whose sleeps are known, and not over.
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

    /// Whether the journal has been handed over.
    pub(super) fn is_live(&self) -> bool {
        self.is_live
    }

    /// The signals that no call has taken, by their places.
    pub(super) fn unused(&self) -> Vec<u64> {
        self.signals.iter().map(|signal| signal.place).collect()
    }

    /// What the handler waits for, what failed last of that, and whether none of its code runs.
    pub(super) fn waits(&self) -> (String, String, bool) {
        let text = |(_, open): (&u64, &Open)| match open.tries {
            0 | 1 => named(open.kind, &open.name),
            tries => format!("{}, try {tries}", named(open.kind, &open.name)),
        };
        // A run may wait for thousands.
        let (shown, all) = (10, self.open.len());
        let mut texts: Vec<String> = self.open.iter().take(shown).map(text).collect();
        texts.extend((all > shown).then(|| format!("{} more", all - shown)));
        let trouble = self.open.values().map(|open| &open.trouble).find(|trouble| !trouble.is_empty());
        let is_idle = self.open.values().all(|open| open.kind != Kind::Step || open.said);
        (texts.join(", "), trouble.cloned().unwrap_or_default(), is_idle)
    }
}

impl Record {
    /// Something that is said of no call.
    pub(super) fn of_run(said: Said) -> Self {
        Self { call: 0, name: String::new(), seen: 0, said }
    }

    /// As it is sent, with its number under the run's fence.
    pub(super) fn numbered(self, run: &v1::Run, number: u64) -> RunRecord {
        let Self { call, name, seen, said } = self;
        let named = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
        RunRecord { run: Some(named), fence: run.fence, number, call, name, seen, kind: Some(said) }
    }
}

/// What is said for a sleep.
pub(super) fn sleep(span_ms: u64) -> Said {
    Said::Sleep(Sleep { span_ms })
}

/// What is said for a change of the cluster's state.
///
/// # Errors
/// It is too long for any command.
pub(super) fn change(kind: v1::command::Kind) -> Result<Said, Stop> {
    let command = command::plain("", kind).encode_to_vec();
    match command.len() {
        0..=REQUEST_BYTES_MAX => Ok(Said::Change(command.into())),
        bytes => Err(Stop::Failed(format!("the change has {bytes} bytes; at most {REQUEST_BYTES_MAX}"))),
    }
}

/// An error as it is recorded: it has a text, and that has a bound.
pub(super) fn error(why: &str) -> String {
    if why.is_empty() { "failed".into() } else { task::cut(why, RUN_ERROR_BYTES_MAX).into() }
}
