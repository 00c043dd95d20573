//! Tracks a handler's open calls, and decides the order in which they complete.
//!
//! ```text
//!   made ──► awaited ──(an entry, a signal, or the cancellation)──► answered ──(released)──► taken by the handler
//!               └──(dropped by the handler)──► abandoned: a late answer is ignored
//! ```
//!
//! At most one call is released for each poll of the handler: the oldest answered one that the handler takes. The
//! journal alone determines which, so a replay sees the same order however its futures are polled.
//!
//! Journals of protocol 0 keep the rules that they were written under. There, an answer can be taken at any time, and a
//! cancellation goes to the oldest open call alone.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{self, PendingCall, RunEntry, Waits, Woken};
use cairn_model::rules::workflow::pending_calls;

use super::records::{Record, named, word};
use super::signals::{Accepts, Signals};

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Value(Bytes),
    Error(String),
    Cancelled,
}

/// What a step is doing on this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Activity {
    #[default]
    Nothing,
    /// It waits for the host's permission to execute.
    Queued,
    Executing,
    Backoff,
}

/// The attempts of a step, on this host and earlier ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    pub(super) activity: Activity,
    pub(super) failed: u32,
    /// When the next attempt after an earlier host's is due, by that host's wall clock.
    pub(super) retry_at_ms: u64,
    pub(super) error: String,
}

#[derive(Default)]
struct Open {
    kind: Kind,
    name: String,
    answer: Option<Answer>,
    waker: Option<Waker>,
    /// Whether the handler has polled it.
    is_awaited: bool,
    /// What asks the cluster for the answer. It is kept, because the cluster may defer it.
    request: Option<Said>,
    /// Whether it was awaited before the handler was told of a cancellation.
    yields_to_cancel: bool,
    /// Whether its request or its result has been queued.
    is_sent: bool,
    accepts: Option<Accepts>,
    attempts: Attempts,
}

impl Open {
    /// Whether a cancellation ends it at once. The others have effects in the cluster, which says what came of them.
    fn is_interruptible(&self) -> bool {
        use v1::operation::Kind::{Attach, AwaitPromise};
        let only_waits =
            matches!(&self.request, Some(Said::Operation(it)) if matches!(it.kind, Some(Attach(_) | AwaitPromise(_))));
        self.is_awaited
            && self.answer.is_none()
            && (only_waits || matches!(self.kind, Kind::Step | Kind::Sleep | Kind::Signal))
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Cancel {
    #[default]
    No,
    /// The journal has a cancellation at this position, and no call has returned it.
    Untold(u64),
    Told,
}

/// The mutable state shared between a run's calls and the task that drives the run.
#[derive(Default)]
pub(super) struct Calls {
    is_protocol_0: bool,
    /// Whether the cluster stops waiting for the children and operations that the handler drops.
    reports_dropped: bool,
    /// The last call number assigned.
    made: u64,
    open: BTreeMap<u64, Open>,
    /// The open calls that have an answer.
    answered: BTreeSet<u64>,
    given_up: BTreeMap<u64, Kind>,
    /// The call that may complete in this poll.
    released: Option<u64>,
    /// The last calls that were released in vain since the handler last moved: with an answer, and with the cancellation.
    tried: u64,
    tried_to_cancel: u64,
    pub(super) signals: Signals,
    cancel: Cancel,
    /// Whether the journal caused this poll of the handler. Only then may it make calls, and only otherwise do steps run.
    pub(super) is_turn: bool,
    /// Steps that were polled during a turn.
    postponed: BTreeSet<u64>,
    /// Whether replay is complete, so that steps execute and records are queued.
    is_live: bool,
    /// The steps that were due when replay ended, and have not returned since.
    inherited: BTreeSet<u64>,
    /// Records to send, in order.
    pub(super) records: Vec<Record>,
    /// Increases when a step changes its activity.
    pub(super) changes: u64,
    /// The time of the latest consumed entry, in Unix milliseconds.
    pub(super) now_ms: u64,
    /// How many journal entries were consumed.
    pub(super) seen: u64,
    /// Random numbers drawn by the handler, and by its steps.
    pub(super) drawn: u64,
    pub(super) drawn_in_steps: u64,
    /// The HTTP status of the handler's failure; 0 for the default.
    pub(super) failure_code: u32,
    /// Whether earlier code has decoded or written the input. If this code cannot decode it, a deploy is at fault.
    pub(super) was_input_accepted: bool,
    /// Why the run is stuck, if it is.
    pub(super) stuck: Option<String>,
    /// Under protocol 0: the handler's last error for a value that does not decode, and why that would make it stuck.
    pub(super) undecoded: Option<(String, String)>,
}

impl Calls {
    pub(super) fn new(run: &v1::Run) -> Self {
        let signals = Signals::new(run.settled);
        let was_input_accepted = run.settled > 0
            || run.generation > 0
            || !run.waits_for.is_empty()
            || run.invocation.is_some()
            || pending_calls(run).next().is_some();
        Self {
            is_protocol_0: run.protocol == 0,
            reports_dropped: run.has_large_limits,
            was_input_accepted,
            signals,
            now_ms: run.started_at_ms,
            ..Self::default()
        }
    }

    /// Registers a call and returns its number.
    pub(super) fn make(&mut self, kind: Kind, name: &str, request: Option<Said>, accepts: Option<Accepts>) -> u64 {
        if !self.is_turn {
            self.stuck.get_or_insert(format!(
                "it called {} after waiting for something that is not in its journal, such as a Tokio timer or a \
                 channel, or inside a step: a handler may wait only for the calls of its run",
                named(kind, name)
            ));
        }
        self.made += 1;
        let accepts = accepts.filter(|_| !self.is_protocol_0);
        self.open.insert(self.made, Open { kind, name: name.into(), request, accepts, ..Open::default() });
        self.made
    }

    /// Takes the call's answer if it is released. The first poll sends the call's request.
    pub(super) fn poll(&mut self, call: u64, cx: &Context<'_>) -> Poll<Answer> {
        let Some(open) = self.open.get_mut(&call) else { return Poll::Pending };
        open.waker = Some(cx.waker().clone());
        if !std::mem::replace(&mut open.is_awaited, true) {
            open.yields_to_cancel = !self.is_protocol_0 && self.cancel != Cancel::Told;
            self.send(call, false);
        }
        let may_take = self.released == Some(call) || self.is_protocol_0 && self.answered.contains(&call);
        if !may_take {
            return Poll::Pending;
        }
        if !self.answered.contains(&call) {
            self.interrupt(call);
        }
        let answer = self.open.remove(&call).and_then(|open| open.answer).expect("a released call has an answer");
        self.close(call);
        self.signals.consume(call);
        (self.released, self.tried, self.tried_to_cancel) = (None, 0, 0);
        if answer == Answer::Cancelled && matches!(self.cancel, Cancel::Untold(_)) {
            self.cancel = Cancel::Told;
            let others: Vec<u64> =
                self.open.iter().filter(|(_, open)| open.is_interruptible()).map(|it| *it.0).collect();
            others.into_iter().for_each(|call| self.interrupt(call));
        }
        Poll::Ready(answer)
    }

    fn close(&mut self, call: u64) {
        self.answered.remove(&call);
        self.postponed.remove(&call);
        self.inherited.remove(&call);
    }

    /// Queues a call's request, if it is due.
    fn send(&mut self, call: u64, is_repeat: bool) {
        let is_due = |open: &&mut Open| open.is_awaited && open.answer.is_none() && open.is_sent == is_repeat;
        let may_send = self.is_live && self.stuck.is_none();
        let Some(open) = self.open.get_mut(&call).filter(is_due).filter(|_| may_send) else { return };
        let Some(said) = open.request.clone() else { return };
        open.is_sent = true;
        let (name, yields_to_cancel) = (open.name.clone(), open.yields_to_cancel);
        self.records.push(Record { call, name, seen: self.seen, said, yields_to_cancel, is_repeat });
    }

    /// Abandons a call whose future was dropped.
    pub(super) fn drop_call(&mut self, call: u64) {
        if self.open.get(&call).is_some_and(|open| open.answer.is_none()) {
            self.give_up(call);
        }
        self.open.remove(&call);
        self.close(call);
        self.signals.withdraw(call);
    }

    /// Answers a call with the cancellation.
    fn interrupt(&mut self, call: u64) {
        self.give_up(call);
        self.answer(call, Answer::Cancelled);
    }

    /// Makes the cluster forget a call, and ignores an answer that is already in flight.
    fn give_up(&mut self, call: u64) {
        let Some(open) = self.open.get(&call).filter(|open| open.kind != Kind::Signal) else { return };
        self.given_up.insert(call, open.kind);
        if self.can_withdraw(open.kind) && open.is_sent || open.attempts.failed > 0 {
            self.records.push(Record { call, ..Record::of_run(Said::Woken(Woken {})) });
        }
    }

    fn can_withdraw(&self, kind: Kind) -> bool {
        kind == Kind::Sleep || self.reports_dropped && matches!(kind, Kind::Child | Kind::Answer | Kind::Task)
    }

    fn answer(&mut self, call: u64, answer: Answer) {
        if let Some(open) = self.open.get_mut(&call) {
            open.answer = Some(answer);
            self.answered.insert(call);
            self.tried = self.tried.min(call - 1);
            if self.is_protocol_0 {
                open.wake();
            }
        }
    }

    /// Whether a step may execute now. If it is only the wrong moment, it is woken by [`Self::wake_steps`].
    pub(super) fn may_execute(&mut self, call: u64) -> bool {
        let is_due = self.is_live && self.open.get(&call).is_some_and(|open| !open.is_sent && open.answer.is_none());
        if is_due && self.is_turn {
            self.postponed.insert(call);
        }
        is_due && !self.is_turn
    }

    pub(super) fn postpone(&mut self, call: u64) {
        self.postponed.insert(call);
    }

    pub(super) fn wake_steps(&mut self) {
        for call in std::mem::take(&mut self.postponed) {
            self.open.get_mut(&call).into_iter().for_each(Open::wake);
        }
    }

    pub(super) fn attempts(&self, call: u64) -> Attempts {
        self.open.get(&call).map(|open| open.attempts.clone()).unwrap_or_default()
    }

    pub(super) fn set_activity(&mut self, call: u64, activity: Activity) {
        if let Some(open) = self.open.get_mut(&call) {
            open.attempts.activity = activity;
            self.changes += 1;
        }
        if activity == Activity::Backoff {
            self.inherited.remove(&call);
        }
    }

    /// Queues the record of a step's attempt: its failure, or its result.
    pub(super) fn report_attempt(&mut self, call: u64, said: Said) {
        let Some(open) = self.open.get_mut(&call) else { return };
        match &said {
            Said::StepFailed(failed) => {
                (open.attempts.failed, open.attempts.error) = (failed.attempts, failed.error.clone());
            }
            _ => (open.is_sent, open.attempts) = (true, Attempts::default()),
        }
        self.inherited.remove(&call);
        self.records.push(Record { call, name: open.name.clone(), seen: self.seen, ..Record::of_run(said) });
    }

    /// Lets one call complete in the next poll of the handler. Returns false if none can.
    pub(super) fn offer(&mut self) -> bool {
        if self.is_protocol_0 {
            return self.offer_old_cancel() || self.offer_signal();
        }
        self.released = None;
        loop {
            let answered = self.answered.range(self.tried + 1..).find(|call| self.open[call].is_awaited).copied();
            let interruptible =
                || self.open.range(self.tried_to_cancel + 1..).find(|(_, open)| open.is_interruptible());
            let call = match answered {
                Some(call) => {
                    self.tried = call;
                    call
                }
                None if matches!(self.cancel, Cancel::Untold(_))
                    && let Some(call) = interruptible().map(|(call, _)| *call) =>
                {
                    self.tried_to_cancel = call;
                    call
                }
                None if self.offer_signal() => continue,
                None => return false,
            };
            self.released = Some(call);
            self.open.get_mut(&call).into_iter().for_each(Open::wake);
            return true;
        }
    }

    fn offer_old_cancel(&mut self) -> bool {
        let oldest = || self.open.iter().find(|(_, open)| open.answer.is_none()).map(|(call, _)| *call);
        let Some(call) = matches!(self.cancel, Cancel::Untold(_)).then(oldest).flatten() else { return false };
        self.cancel = Cancel::Told;
        self.interrupt(call);
        true
    }

    /// Answers one call with a buffered signal. Returns whether it did.
    fn offer_signal(&mut self) -> bool {
        if self.signals.is_empty() {
            return false;
        }
        let mut waiting = self.open.iter().filter(|(_, open)| open.kind == Kind::Signal && open.answer.is_none());
        let offered =
            waiting.find_map(|(call, open)| Some((*call, self.signals.offer(*call, &open.name, open.accepts)?)));
        if let Some(why) = self.signals.broken(self.seen) {
            self.stuck.get_or_insert(why);
        }
        if self.is_live {
            self.records.extend(self.signals.records());
        }
        offered.map(|(call, value)| self.answer(call, Answer::Value(value))).is_some()
    }

    /// Consumes the signals of a name, also one that is reserved for a call which the handler has left open.
    pub(super) fn take_signals(&mut self, name: &str, accepts: Accepts) -> Vec<Bytes> {
        for (call, open) in self.open.iter_mut().filter(|(_, open)| open.kind == Kind::Signal && open.name == name) {
            if matches!(open.answer, Some(Answer::Value(_))) {
                open.answer = None;
                self.answered.remove(call);
                self.signals.withdraw(*call);
            }
        }
        self.signals.take_all(name, accepts)
    }

    /// Consumes a journal entry.
    ///
    /// # Errors
    /// The entry does not match the handler's calls, or its kind is unknown to this version.
    pub(super) fn take(&mut self, entry: RunEntry) -> Result<(), String> {
        let (kind, place, call) = (entry.kind(), self.seen, entry.call);
        self.now_ms = self.now_ms.max(entry.at_ms);
        self.seen += 1;
        match kind {
            Kind::Signal => self.signals.push(place, entry),
            Kind::SetAside => self.signals.set_aside(&entry)?,
            Kind::Cancel => (self.cancel, self.tried_to_cancel) = (Cancel::Untold(place), 0),
            Kind::Start | Kind::End => {}
            Kind::Unspecified | Kind::Command => {
                return Err("it has an entry from a newer version: upgrade the workflow host".into());
            }
            Kind::Step | Kind::Sleep | Kind::Change | Kind::Child | Kind::Task | Kind::Answer => {
                self.check(call, kind, &entry.name)?;
                if self.given_up.remove(&call).is_none() {
                    let answer = match entry.error.is_empty() {
                        _ if entry.is_cancelled => Answer::Cancelled,
                        true if kind == Kind::Answer && entry.value.is_empty() => {
                            Answer::Value(Bytes::from_static(b"null"))
                        }
                        true => Answer::Value(entry.value),
                        false => Answer::Error(entry.error),
                    };
                    self.answer(call, answer);
                }
            }
        }
        Ok(())
    }

    /// Checks that the handler has made a call that the cluster knows of.
    pub(super) fn check(&self, call: u64, kind: Kind, name: &str) -> Result<(), String> {
        let found = match (self.given_up.get(&call), self.open.get(&call)) {
            (Some(given_up), _) if *given_up == kind => return Ok(()),
            (Some(given_up), _) => format!(", and is {} in this code", word(*given_up)),
            (None, Some(open)) if open.kind == kind && (open.name == name || kind == Kind::Sleep) => return Ok(()),
            (None, Some(open)) => format!(", and is {} in this code", named(open.kind, &open.name)),
            (None, None) if self.open.is_empty() => "; this code has not made it, and waits for nothing".into(),
            (None, None) => format!("; this code has not made it, and waits for {}", self.waits().what),
        };
        let cause = self.signals.rejection().map(|why| format!("; {why}")).unwrap_or_default();
        Err(format!("call {call} was {}{found}{cause}", named(kind, name)))
    }

    /// Ends replay, so that open calls start to execute. `pending` are the calls that the cluster knows of already.
    pub(super) fn go_live(&mut self, pending: &[PendingCall]) {
        self.is_live = true;
        for known in pending {
            let can_withdraw = self.can_withdraw(known.kind());
            let is_same =
                |open: &&mut Open| open.kind == known.kind() && open.name == known.name && open.answer.is_none();
            match (self.open.get_mut(&known.call).filter(is_same), known.kind()) {
                (Some(open), Kind::Step) => {
                    (open.attempts.failed, open.attempts.retry_at_ms) = (known.attempts, known.retry_at_ms);
                }
                (Some(open), _) => open.is_sent = true,
                (None, kind) if can_withdraw || kind == Kind::Step => {
                    self.records.push(Record { call: known.call, ..Record::of_run(Said::Woken(Woken {})) });
                }
                (None, _) => {}
            }
        }
        self.records.extend(self.signals.records());
        let steps = self.open.iter().filter(|(_, open)| open.kind == Kind::Step && open.is_interruptible());
        self.inherited = steps.map(|(call, _)| *call).collect();
        self.postponed.clone_from(&self.inherited);
        self.open.keys().copied().collect::<Vec<_>>().into_iter().for_each(|call| self.send(call, false));
    }

    /// Whether replay is complete.
    pub(super) fn is_live(&self) -> bool {
        self.is_live
    }

    pub(super) fn is_protocol_0(&self) -> bool {
        self.is_protocol_0
    }

    /// Whether everything has returned that this run may have been executing when its last host was lost.
    pub(super) fn is_cleared(&self) -> bool {
        self.is_live && self.inherited.is_empty()
    }

    /// Whether an attempt of a step is under way.
    pub(super) fn is_executing(&self) -> bool {
        self.open.values().any(|open| open.attempts.activity == Activity::Executing && open.answer.is_none())
    }

    /// Whether a step waits for the host's limits, and none executes.
    pub(super) fn is_queued(&self) -> bool {
        let is_queued =
            |open: &Open| open.attempts.activity == Activity::Queued && open.is_awaited && open.answer.is_none();
        self.open.values().any(is_queued) && !self.is_executing()
    }

    /// The calls whose requests were sent, and are neither answered nor among those that are `under_way`.
    pub(super) fn unconfirmed(&self, under_way: &BTreeSet<u64>) -> Vec<u64> {
        let is_asked = |open: &Open| open.is_sent && open.request.is_some() && open.answer.is_none();
        self.open.iter().filter(|(call, open)| is_asked(open) && !under_way.contains(call)).map(|it| *it.0).collect()
    }

    pub(super) fn repeat(&mut self, call: u64) {
        self.send(call, true);
    }

    /// The journal positions of what a restart carries over: unconsumed signals, and an untold cancellation.
    pub(super) fn unused(&self) -> Vec<u64> {
        let cancel = if let Cancel::Untold(place) = self.cancel { Some(place) } else { None };
        self.signals.places().chain(cancel).collect()
    }

    /// What the handler waits for, the last error of a failing step, and whether no step is due.
    pub(super) fn waits(&self) -> Waits {
        // A run may have thousands of open calls.
        const SHOWN: usize = 10;
        let waiting = || self.open.values().filter(|open| open.is_awaited && open.answer.is_none());
        let text = |open: &Open| match (open.attempts.failed, open.attempts.activity) {
            (_, Activity::Queued) => format!("{}, queued on its host", named(open.kind, &open.name)),
            (0, _) => named(open.kind, &open.name),
            (failed, _) => format!("{}, try {}", named(open.kind, &open.name), failed + 1),
        };
        let mut texts: Vec<String> = waiting().take(SHOWN).map(text).collect();
        texts.extend(waiting().count().checked_sub(SHOWN + 1).map(|more| format!("{} more", more + 1)));
        let trouble = waiting().map(|open| &open.attempts.error).find(|error| !error.is_empty());
        let idle = waiting().all(|open| open.kind != Kind::Step || open.is_sent);
        Waits { what: texts.join(", "), trouble: trouble.cloned().unwrap_or_default(), idle, has_requests: false }
    }
}
