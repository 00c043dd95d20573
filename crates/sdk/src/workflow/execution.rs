//! One run on one workflow host, without the network: rows and entries in, numbered records out. The host and the test
//! kit both drive it.

use std::collections::BTreeSet;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{Command, Run, RunEntry, RunRecord, Waits};
use cairn_model::rules::format;
use cairn_model::rules::kind::traits;
use cairn_model::rules::workflow::{needs_protocol, pending_calls};
use cairn_model::wire::Wire as _;
use futures_util::future::BoxFuture;

use super::records::{Record, error};
use super::run::Shared;
use super::turns::{Ended, Handler, Turns};

/// The pause before deferred calls are repeated. It doubles while none of them succeeds.
const REPEAT_MIN: Duration = Duration::from_millis(250);
const REPEAT_MAX: Duration = Duration::from_secs(8);
/// Calls that are repeated at once.
const REPEATED_MAX: usize = 256;

pub struct Execution {
    turns: Turns,
    /// The newest row of the run under this fencing token.
    run: Run,
    /// The sequence number of the last record.
    number: u64,
    records: Vec<RunRecord>,
    /// Whether the cluster takes the records of protocol 1.
    pub(super) has_protocol: bool,
    /// `Run::deferrals` when the last round of repeats began.
    deferrals: u64,
    /// The last call that this round has repeated; 0 between rounds.
    repeated: u64,
    repeat: Option<BoxFuture<'static, ()>>,
    backoff: Backoff,
}

impl Execution {
    pub fn new(run: Run, handler: Handler, shared: Shared) -> Self {
        Self {
            turns: Turns::new(&run, handler, shared),
            number: run.recorded,
            records: Vec::new(),
            has_protocol: true,
            deferrals: run.deferrals,
            repeated: 0,
            repeat: None,
            backoff: Backoff::new(REPEAT_MIN, REPEAT_MAX),
            run,
        }
    }

    pub fn run(&self) -> &Run {
        &self.run
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.turns.shared
    }

    /// How many entries of the journal it has.
    pub fn has(&self) -> u64 {
        self.turns.has()
    }

    /// Whether the cluster has applied all its records, and it has none to repeat.
    pub(super) fn is_settled(&self) -> bool {
        self.run.recorded >= self.number && self.repeat.is_none()
    }

    pub fn update(&mut self, run: Run) {
        if run.entries > self.run.entries && self.backoff.failures() > 0 {
            // A child has ended, or a cancellation has come.
            self.backoff.reset();
            self.repeat = None;
        }
        self.run = run;
    }

    pub fn push(&mut self, entries: impl IntoIterator<Item = RunEntry>) {
        self.turns.push(entries);
    }

    /// Frees the entries so far by replaying them. A signal that was set aside is known only from a later entry.
    pub(super) fn replay_page(&mut self) {
        if self.run.signals_set_aside == 0 {
            self.turns.replay_page();
        }
    }

    /// Runs the handler. It is ready once the run's last record is queued, and must not be polled after that.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let polled = self.turns.poll(cx);
        if polled.is_pending() {
            self.repeat_deferred(cx);
        }
        let mut records = std::mem::take(&mut self.shared().calls().records);
        let mut ended = polled;
        // A run of protocol 1 may arrive before the reply that grants it.
        if !self.has_protocol && self.run.protocol == 0 {
            // The cluster would refuse the whole command, with the records of all other runs.
            if let Some(at) = records.iter().position(|record| needs_upgrade(&record.said)) {
                records.truncate(at);
                ended = Poll::Ready(Ended::Stuck("its task needs format 7: upgrade all members to 0.3".into()));
            }
            records.retain(|record| !needs_protocol(&record.said));
        }
        if matches!(ended, Poll::Ready(Ended::Stuck(_))) {
            // A panic drops the handler's calls, and a retry needs their timers.
            records.retain(|record| !matches!(record.said, Said::Woken(_)));
        }
        records.into_iter().for_each(|record| self.queue(record));
        ended.map(|ended| match ended {
            Ended::With(end) => self.say(Said::End(end)),
            Ended::Stuck(why) => self.say(Said::Stuck(error(&why))),
        })
    }

    /// Asks again for the calls that the cluster has deferred. A repeat of any other call has no effect.
    fn repeat_deferred(&mut self, cx: &mut Context<'_>) {
        while self.repeated > 0 || self.run.deferrals > self.deferrals {
            let clock = &self.turns.shared.clock;
            if self.repeat.get_or_insert_with(|| clock.sleep(self.backoff.peek())).as_mut().poll(cx).is_pending() {
                return;
            }
            self.repeat = None;
            self.backoff.fail();
            if self.repeated == 0 {
                self.deferrals = self.run.deferrals;
            }
            let due: Vec<u64> = self.unconfirmed().into_iter().filter(|call| *call > self.repeated).collect();
            due.iter().take(REPEATED_MAX).for_each(|call| self.shared().calls().repeat(*call));
            self.repeated = if due.len() > REPEATED_MAX { due[REPEATED_MAX - 1] } else { 0 };
        }
    }

    fn unconfirmed(&self) -> Vec<u64> {
        let under_way: BTreeSet<u64> = pending_calls(&self.run).map(|pending| pending.call).collect();
        self.shared().calls().unconfirmed(&under_way)
    }

    /// What the handler waits for.
    pub fn status(&self) -> Waits {
        let has_requests = !self.unconfirmed().is_empty();
        Waits { has_requests, ..self.shared().calls().waits() }
    }

    /// Queues a record about the run as a whole.
    pub fn say(&mut self, said: Said) {
        let calls = self.shared().calls();
        // A handler that ends in its replay has been given the whole journal, too.
        let has_replayed = calls.is_live() || matches!(said, Said::End(_));
        let seen = if has_replayed { calls.seen } else { 0 };
        let lists_signals = has_replayed && matches!(said, Said::Waits(_) | Said::End(_));
        let unread_signals = if lists_signals { calls.signals.unread() } else { Vec::new() };
        drop(calls);
        self.queue(Record { seen, ..Record::of_run(said) });
        self.records.last_mut().expect("it was just queued").unread_signals = unread_signals;
    }

    fn queue(&mut self, record: Record) {
        self.number += 1;
        let is_cleared = self.run.losses > 0 && self.shared().calls().is_cleared();
        self.records.push(RunRecord { is_cleared, ..record.numbered(&self.run, self.number) });
    }

    /// Takes the records that are to be sent, in order.
    pub fn take_records(&mut self) -> Vec<RunRecord> {
        std::mem::take(&mut self.records)
    }
}

/// Whether a record asks for something that members of 0.2 cannot do.
fn needs_upgrade(said: &Said) -> bool {
    let is_new = |command: Command| command.kind.is_some_and(|kind| traits(&kind).format >= format::DURABLE_RUNS);
    match said {
        Said::Change(command) => Command::decode(command.clone()).is_ok_and(is_new),
        said => matches!(said, Said::Task(_)),
    }
}
