//! Oracle: the promises of docs/reference/workflows.md, checked against a ledger that handlers and steps keep.
//!
//! Every innocent run ends, and only the run that kills hosts is quarantined. Every replay sees what the first
//! execution saw. Each change takes place once, and none that reported a cancellation. A cancellation leaves no child
//! running, and no change follows it. Signals are taken in order. Each is taken or shown as unread, and all are taken if the
//! handler closes its signals. No step starts under a lease that has ended, beyond a limit, or after its result is recorded. A run does nothing that its host's user may not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{CancelRun, DeleteRun, ListRuns, RetryRun, Run, RunEntry, RunState};
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::workflow::Step;
use tokio::sync::Notify;

use super::chores::CHORE;
use super::jobs::Patience;
use super::timers::{NOT_EARLY, Timers};
use super::{Violations, outcomes};
use crate::load::executors::FOLLOW_UP;
use crate::load::workflows::program::{Came, Features, Op, may_come};
use crate::load::workflows::{INTRUDER, NAME, VAULT, start};

/// Once all is healed, all runs end within this.
pub(crate) const RUNS_MAX: Duration = Duration::from_secs(120);
/// What each put adds to that under a quota: a small one admits only a few puts between two compactions.
const PUT_UNDER_QUOTA: Duration = Duration::from_millis(200);

/// A step that is likely to be under way when a poisonous run kills its host.
pub(crate) const LONG_STEP_MS: u64 = 25_000;
/// The limit of concurrent helpers.
pub const HELPERS_MAX: u64 = 1;
/// The key that runs set under a quota.
pub const SHARED_KEY: &str = "/workflows-shared";
/// The variable that names the operation that has submitted a task.
pub const SUBMITTED_BY: &str = "SUBMITTED_BY_RUN";

const QUARANTINE: &str = "only a run that kills hosts is quarantined";
const CHANGES: &str = "a run changes a key once";

/// What handlers and steps have seen and done, on all hosts.
#[derive(Default)]
pub struct Ledger(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    lives: u64,
    /// The labels of the hosts that poisonous runs have killed.
    poisoned: Vec<String>,
    /// Each such run's first victim. A neighbour may be blamed for that one, until the culprit is found.
    first_victims: BTreeMap<String, String>,
    /// The ids of the hosts that were lost with a poisonous run that has been found.
    explained: BTreeSet<u64>,
    timers: Timers,
    /// The labels of the hosts that the load has killed, stopped or frozen.
    struck: Vec<String>,
    /// Those that it has frozen. A stall counts against the run that executes. The host then registers again under the
    /// same label, and may be poisoned afterwards.
    frozen: Vec<String>,
    /// The tokens of all attempts of each step, by its key.
    attempts: BTreeMap<String, Vec<u64>>,
    /// The outcome of each operation, by run and number.
    came: BTreeMap<(String, usize), (Op, Came)>,
    /// The runs whose handlers have begun and not returned, with their latest operation.
    under_way: BTreeMap<String, Option<Op>>,
    ended: BTreeSet<String>,
    /// What each run has taken when it closed its signals.
    last_signals: BTreeMap<String, Vec<u64>>,
    /// The helpers that have begun, and whether each has returned.
    helpers: BTreeMap<String, bool>,
    /// The top runs that were reset or ended by force, of which only an end is promised; and those that were cancelled.
    disturbed: BTreeSet<usize>,
    cancelled: BTreeSet<usize>,
    faults: Vec<(&'static str, String)>,
}

/// The top run that a run descends from.
fn top(id: &str) -> usize {
    id.split('.').next().and_then(|top| top.parse().ok()).unwrap_or(usize::MAX)
}

impl Seen {
    /// The signals that a run has taken, and whether it has closed its signals.
    fn signals_taken_by(&self, run: &str) -> (Vec<u64>, bool) {
        let mut taken = self.last_signals.get(run).cloned().unwrap_or_default();
        for ((of, _), (_, came)) in &self.came {
            if let Came::Signal(value) = came
                && of == run
            {
                taken.push(*value);
            }
        }
        (taken, self.last_signals.contains_key(run))
    }

    fn fault(&mut self, run: &str, promise: &'static str, what: String) {
        if !self.disturbed.contains(&top(run)) {
            self.faults.push((promise, format!("run {run}: {what}")));
        }
    }
}

impl Ledger {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    /// Hands over the broken promises that handlers and steps have noted so far.
    pub(crate) fn report(&self, violations: &Violations) {
        for (promise, what) in std::mem::take(&mut self.seen().faults) {
            violations.add(promise, what);
        }
    }

    /// Begins the life of a host.
    pub fn life(self: &Arc<Self>, max_steps: Option<usize>, poll_order: usize) -> Arc<Life> {
        let mut seen = self.seen();
        seen.lives += 1;
        let (label, ledger) = (format!("life {}", seen.lives), self.clone());
        Arc::new(Life { label, poll_order, ledger, max_steps, executing: AtomicUsize::new(0), poisoned: Notify::new() })
    }

    /// Notes that a top run is about to be reset, or ended by force.
    pub fn disturb(&self, run: usize) {
        self.seen().disturbed.insert(run);
    }

    /// Notes that a top run is about to be cancelled.
    pub fn may_cancel(&self, run: usize) {
        self.seen().cancelled.insert(run);
    }
}

/// One process of a workflow host.
pub struct Life {
    /// Its label in the cluster.
    pub label: String,
    /// Which branch of a race its handlers poll first.
    pub poll_order: usize,
    ledger: Arc<Ledger>,
    max_steps: Option<usize>,
    executing: AtomicUsize,
    poisoned: Notify,
}

/// Counts an attempt for as long as it lives.
pub struct Executing<'a>(&'a Life);

impl Drop for Executing<'_> {
    fn drop(&mut self) {
        self.0.executing.fetch_sub(1, Ordering::Relaxed);
    }
}

#[allow(missing_docs)] // each notes the event of its name
impl Life {
    pub(crate) fn poison_by(&self, run: &str) {
        self.ledger.seen().first_victims.entry(run.into()).or_insert(self.label.clone());
        self.poison();
    }

    pub fn poison(&self) {
        self.ledger.seen().poisoned.push(self.label.clone());
        self.poisoned.notify_one();
    }

    pub fn strike(&self) {
        self.ledger.seen().struck.push(self.label.clone());
    }

    pub(crate) fn freeze(&self) {
        self.ledger.seen().frozen.push(self.label.clone());
    }

    pub async fn poisoned(&self) {
        self.poisoned.notified().await;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.max_steps.is_some_and(|most| self.executing.load(Ordering::Relaxed) >= most)
    }

    pub fn begin_attempt(&self, run: &str, step: &Step) -> Executing<'_> {
        let (mut seen, executing) = (self.ledger.seen(), self.executing.fetch_add(1, Ordering::Relaxed) + 1);
        if self.max_steps.is_some_and(|most| executing > most) {
            seen.faults.push(("limits of concurrency hold", format!("{} executes {executing} steps", self.label)));
        }
        let tokens = seen.attempts.entry(step.key.clone()).or_default();
        tokens.push(step.token);
        if !tokens.is_sorted_by(|one, next| one < next) {
            let what = format!("{} has begun the last of {tokens:?}", self.label);
            seen.fault(run, "no step starts after its host's lease", what);
        }
        Executing(self)
    }

    pub fn begin_run(&self, run: &str) {
        tracing::debug!(run, "a handler begins");
        let mut seen = self.ledger.seen();
        if !seen.ended.contains(run) {
            seen.under_way.insert(run.into(), None);
        }
    }

    pub(crate) fn begin_operation(&self, run: &str, op: &Op) {
        tracing::debug!(run, ?op, "an operation begins");
        self.ledger.seen().under_way.get_mut(run).into_iter().for_each(|latest| *latest = Some(op.clone()));
    }

    pub(crate) fn end_operation(&self, run: &str, number: usize, op: &Op, came: &Came) {
        let mut seen = self.ledger.seen();
        let (_, first) = seen.came.entry((run.into(), number)).or_insert_with(|| (op.clone(), came.clone()));
        if first != came {
            let what = format!("operation {number}, {op:?}, gave {first:?}, and {came:?} on {}", self.label);
            seen.fault(run, "replay is faithful", what);
        }
    }

    pub(crate) fn close_signals(&self, run: &str, signals: Vec<u64>) {
        let mut seen = self.ledger.seen();
        let first = seen.last_signals.entry(run.into()).or_insert_with(|| signals.clone());
        if *first != signals {
            let what = format!("its last signals were {first:?}, and {signals:?} on {}", self.label);
            seen.fault(run, "replay is faithful", what);
        }
    }

    pub fn begin_sleep(&self, place: &str, span_ms: u64) {
        self.ledger.seen().timers.begin(place.into(), span_ms);
    }

    pub fn end_sleep(&self, place: &str) {
        let mut seen = self.ledger.seen();
        if let Some(what) = seen.timers.end(place) {
            seen.fault(place, NOT_EARLY, what);
        }
    }

    pub fn child_has_returned(&self, child: &str) {
        let mut seen = self.ledger.seen();
        if seen.under_way.contains_key(child) {
            seen.fault(child, "a parent waits for its child", "its parent has gone on without it".into());
        }
    }

    pub fn end_run(&self, run: &str) {
        let mut seen = self.ledger.seen();
        seen.under_way.remove(run);
        seen.ended.insert(run.into());
    }

    pub fn begin_helper(&self, run: &str) {
        let mut seen = self.ledger.seen();
        seen.helpers.entry(run.into()).or_insert(false);
        if seen.helpers.values().filter(|has_ended| !**has_ended).count() as u64 > HELPERS_MAX {
            let what = format!("helpers under way: {:?}", seen.helpers);
            seen.faults.push(("limits of concurrency hold", what));
        }
    }

    pub fn end_helper(&self, run: &str) {
        self.ledger.seen().helpers.insert(run.into(), true);
    }
}

/// What is known of a top run that was started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Started {
    /// Its program.
    pub ops: Vec<Op>,
    /// The signals that it certainly got.
    pub signals: Vec<u64>,
}

/// Whether a program kills its hosts.
pub(crate) fn is_poison(ops: &[Op]) -> bool {
    ops.iter().any(|op| matches!(op, Op::Poison))
}

/// All pages of a listing.
pub(crate) async fn list(client: &Client, mut asked: ListRuns) -> Result<Vec<Run>, ClientError> {
    let mut runs = Vec::new();
    loop {
        let page = client.list_runs(asked.clone()).await?;
        runs.extend(page.runs);
        asked.after = page.next;
        if asked.after.is_none() {
            return Ok(runs);
        }
    }
}

/// Drives all runs to their end on a healed cluster, and checks their outcomes.
pub(crate) struct Check<'a> {
    pub client: Client,
    pub ledger: Arc<Ledger>,
    pub started: Vec<Started>,
    pub features: Features,
    pub has_user: bool,
    pub violations: &'a Violations,
}

impl Check<'_> {
    /// # Errors
    /// Runs do not end, or the cluster does not answer.
    pub async fn run(&self) -> Result<(), String> {
        let failed = |error: ClientError| format!("a healed cluster has refused an operator: {error}");
        let patience = Patience::begin(RUNS_MAX);
        for (id, Started { ops, .. }) in self.started.iter().enumerate() {
            // The same id with the same input is the same run.
            while self.client.change_run(NAME, &id.to_string(), start(ops)).await.is_err() {
                patience.pause(&format!("run {id} cannot be started")).await?;
            }
        }
        let runs = self.finish().await;
        self.ledger.report(self.violations);
        let mut runs = runs?;
        runs.retain(|run| run.workflow != CHORE);
        self.check_results(&runs);
        self.check_effects(&runs).await.map_err(failed)?;
        if self.features.is_modern {
            self.check_filters(&runs).await.map_err(failed)?;
            self.check_cancellations(&runs).await.map_err(failed)?;
            self.check_unread_signals(&runs).await.map_err(failed)?;
        }
        if let Some(run) = runs.first().filter(|_| self.features.is_modern) {
            self.client.change_run(&run.workflow, &run.id, Change::Delete(DeleteRun {})).await.map_err(failed)?;
            if self.client.get_run(&run.workflow, &run.id, 0).await.map_err(failed)?.run.is_some() {
                self.violations.add("a deleted run is gone", format!("{run:?}"));
            }
        }
        Ok(())
    }

    /// All pages of an ended run's journal.
    async fn journal(&self, run: &Run) -> Result<Vec<RunEntry>, ClientError> {
        let mut journal = Vec::new();
        while (journal.len() as u64) < run.entries {
            let page = self.client.get_run(&run.workflow, &run.id, journal.len() as u64).await?.entries;
            if page.is_empty() {
                break;
            }
            journal.extend(page);
        }
        Ok(journal)
    }

    /// The programs compensate with a step only, so a change behind a cancellation is one that should have given way.
    async fn check_cancellations(&self, runs: &[Run]) -> Result<(), ClientError> {
        for run in runs.iter().filter(|run| run.workflow == NAME && run.state() == RunState::Cancelled) {
            if self.ledger.seen().disturbed.contains(&top(&run.id)) {
                continue;
            }
            let journal = self.journal(run).await?;
            let mut later = journal.iter().skip_while(|entry| entry.kind() != Kind::Cancel);
            if let Some(change) = later.find(|entry| entry.kind() == Kind::Change && !entry.is_cancelled) {
                self.violations.add("no change follows a cancellation", format!("run {}: {change:?}", run.id));
            }
        }
        Ok(())
    }

    /// Compares the signals that senders were told of, those that handlers took, and those that ended runs show as unread.
    async fn check_unread_signals(&self, runs: &[Run]) -> Result<(), ClientError> {
        const SHOWN: &str = "an accepted signal is taken or shown as unread";
        for run in runs.iter().filter(|run| run.workflow == NAME) {
            let Some(id) = run.id.parse().ok().filter(|id| !self.ledger.seen().disturbed.contains(id)) else {
                continue;
            };
            let (taken, has_closed) = self.ledger.seen().signals_taken_by(&run.id);
            let journal = self.journal(run).await?;
            let unread = journal.iter().filter(|entry| entry.is_unread && entry.name == "more");
            let unread: Vec<u64> = unread.filter_map(|entry| serde_json::from_slice(&entry.value).ok()).collect();
            let unmarked =
                run.unread_signals.iter().filter(|it| it.name == "more").map(|it| it.count as usize - it.places.len());
            let sent = &self.started[id].signals;
            let hidden = BTreeSet::from_iter(sent.iter().filter(|it| !taken.contains(it) && !unread.contains(it)));
            let what = format!("run {id} got {sent:?}, took {taken:?}, and shows {unread:?}");
            if hidden.len() > unmarked.sum() || unread.iter().any(|it| taken.contains(it)) {
                self.violations.add(SHOWN, what);
            } else if has_closed && sent.iter().any(|it| !taken.contains(it)) {
                self.violations.add("a run that closes its signals takes all that it has accepted", what);
            }
        }
        Ok(())
    }

    /// Lists runs by each property of one in the middle, and by all of them.
    async fn check_filters(&self, runs: &[Run]) -> Result<(), ClientError> {
        let runs: Vec<&Run> = runs.iter().filter(|run| run.workflow == NAME).collect();
        let Some(one) = runs.get(runs.len() / 2) else { return Ok(()) };
        let (any, time) = (|| ListRuns { workflow: NAME.into(), ..ListRuns::default() }, one.started_at_ms);
        let (state, version) = (one.state, Some(one.version));
        let those =
            |is_it: &dyn Fn(&Run) -> bool| Vec::from_iter(runs.iter().filter(|run| is_it(run)).map(|run| run.number));
        let filters = [
            (ListRuns { state, ..any() }, those(&|run| run.state == state)),
            (ListRuns { version, ..any() }, those(&|run| run.version == one.version)),
            (ListRuns { since_ms: time, ..any() }, those(&|run| run.started_at_ms >= time)),
            (ListRuns { until_ms: time, ..any() }, those(&|run| run.started_at_ms < time)),
            (
                ListRuns { state, version, since_ms: time, until_ms: time + 1, ..any() },
                those(&|run| (run.state, run.version, run.started_at_ms) == (state, one.version, time)),
            ),
        ];
        for (filter, wanted) in filters {
            let listed: Vec<u64> = list(&self.client, filter.clone()).await?.iter().map(|run| run.number).collect();
            if listed != wanted {
                self.violations
                    .add("a filter lists the runs that match", format!("{filter:?}: {listed:?}, not {wanted:?}"));
            }
        }
        Ok(())
    }

    /// Does what an operator would until all runs have ended, and returns them.
    async fn finish(&self) -> Result<Vec<Run>, String> {
        // Culprits are found one after the other.
        let poisons = self.started.iter().filter(|started| is_poison(&started.ops)).count() as u32;
        let mut patience = Patience::begin(RUNS_MAX * poisons.max(1));
        // Suspects are tried one at a time, too, and a step that fails runs again.
        let long_steps = self.started.iter().filter(|started| matches!(started.ops[..], [Op::Step(LONG_STEP_MS)]));
        patience.extend(Duration::from_millis(2 * LONG_STEP_MS * long_steps.count() as u64));
        let mut puts = None;
        loop {
            if self.features.has_quota
                && let Ok(shared) = self.client.list(SHARED_KEY).await
            {
                let now = shared.first().map_or(0, |row| row.version as u32);
                patience.extend(PUT_UNDER_QUOTA * now.saturating_sub(puts.replace(now).unwrap_or(now)));
            }
            let Ok(mut runs) = list(&self.client, ListRuns::default()).await else {
                patience.pause("the runs cannot be listed").await?;
                continue;
            };
            // `objects` judges the calls of handlers, and `executors` the runs of its own workflow.
            runs.retain(|run| run.invocation.is_none() && run.workflow != FOLLOW_UP);
            let live: Vec<&Run> =
                runs.iter().filter(|run| matches!(run.state(), RunState::Running | RunState::Stuck)).collect();
            if live.is_empty() {
                return Ok(runs);
            }
            for run in &live {
                if let Some((id, change)) = self.remedy(run, &live) {
                    drop(self.client.change_run(&run.workflow, &id, change).await);
                }
            }
            // The pages of one listing differ in age, so this counts from the next.
            let found =
                live.iter().filter(|run| self.is_guilty(run) && run.state() == RunState::Stuck && run.strikes >= 2);
            self.ledger.seen().explained.extend(found.flat_map(|run| &run.lost_hosts));
            patience.pause(&format!("{} runs do not end, such as {:?}", live.len(), live[0])).await?;
        }
    }

    fn is_guilty(&self, run: &Run) -> bool {
        run.workflow == NAME && self.started.get(top(&run.id)).is_some_and(|started| is_poison(&started.ops))
    }

    /// What a run needs from an operator, and the id of the run that is to get it.
    fn remedy(&self, run: &Run, live: &[&Run]) -> Option<(String, Change)> {
        let cancel = |force| Change::Cancel(CancelRun { force });
        let mut seen = self.ledger.seen();
        let (top, latest) = (top(&run.id), seen.under_way.get(&run.id).cloned().flatten());
        let is_guilty = self.is_guilty(run);
        let has_lost_hosts = run.trouble.contains("hosts were lost");
        if run.workflow == INTRUDER || is_guilty && run.state() == RunState::Stuck && has_lost_hosts {
            seen.disturbed.extend(is_guilty.then_some(top));
            return Some((run.id.clone(), cancel(true)));
        }
        if run.is_paused {
            return Some((run.id.clone(), Change::Retry(RetryRun {})));
        }
        if run.state() == RunState::Stuck && !has_lost_hosts {
            self.violations.add("correct code is not stuck", format!("{run:?}"));
            return Some((run.id.clone(), cancel(true)));
        }
        if run.state() == RunState::Stuck {
            let is_blamed = |label: &String| run.trouble.ends_with(label);
            let only_waits = run.workflow == NAME && run.entries > 1 && matches!(latest, Some(Op::Forever));
            // On trial, a host commits that it executes the run, replays it, and then reports what it waits for. A host that
            // the load strikes in between looks like one that the replay has killed.
            let is_unreported = run.is_prime_suspect && !run.idle && run.waits_for.is_empty();
            let is_cut_short = is_unreported && seen.struck.iter().any(is_blamed);
            if only_waits && !is_cut_short
                || seen.explained.contains(&run.lost_host)
                || seen.poisoned.iter().any(is_blamed)
                    && !seen.first_victims.values().chain(&seen.frozen).any(is_blamed)
            {
                self.violations.add(QUARANTINE, format!("{run:?}"));
            }
            // It must go on without help when that culprit is found.
            if live.iter().any(|other| self.is_guilty(other) && other.lost_hosts.contains(&run.lost_host)) {
                return None;
            }
            // No cluster can tell a lone step from poison if a third host in a row dies under it. If that host was only
            // cut off, the run must go on without help.
            let has_died = seen.struck.iter().chain(&seen.poisoned).any(is_blamed);
            return (has_died || !self.features.is_modern).then(|| (run.id.clone(), Change::Retry(RetryRun {})));
        }
        // A host that has lost the run may still replay its old journal, and so overwrite `latest`.
        let waits_forever = run.waits_for.contains("never");
        if run.workflow != NAME || !waits_forever && !matches!(latest, Some(Op::Forever)) {
            return None;
        }
        // A reset may have left it without a parent.
        if waits_forever && !is_guilty && seen.disturbed.contains(&top) {
            return Some((run.id.clone(), cancel(false)));
        }
        seen.cancelled.insert(top);
        Some((top.to_string(), cancel(false)))
    }

    fn check_results(&self, runs: &[Run]) {
        let seen = self.ledger.seen();
        for run in runs.iter().filter(|run| run.workflow != INTRUDER && !seen.disturbed.contains(&top(&run.id))) {
            let is_cancelled = run.state() == RunState::Cancelled && seen.cancelled.contains(&top(&run.id));
            if run.state() != RunState::Succeeded && !is_cancelled
                || run.workflow == NAME && !seen.ended.contains(&run.id)
            {
                self.violations.add("only its handler or an operator ends a run", format!("{run:?}"));
            }
        }
        let (mut keys, mut taken) = (BTreeSet::new(), BTreeMap::<usize, Vec<u64>>::new());
        for ((run, number), (op, came)) in seen.came.iter().filter(|((run, _), _)| !seen.disturbed.contains(&top(run)))
        {
            let is_cancelled = *came == Came::Cancelled && seen.cancelled.contains(&top(run));
            if !is_cancelled && !may_come(op, came, self.features) {
                self.violations.add("what comes of a run is what may", format!("{run}.{number}, {op:?}: {came:?}"));
            }
            if let Came::Signal(value) = came {
                taken.entry(top(run)).or_default().push(*value);
            }
            let Came::Steps(steps) = came else { continue };
            for (key, token) in steps {
                let tried = seen.attempts.get(key).cloned().unwrap_or_default();
                if tried.iter().max() != Some(token) {
                    let what = format!("run {run}: {key} was recorded under {token}, and tried under {tried:?}");
                    self.violations.add("no recorded step is tried again", what);
                }
                if !keys.insert(key) {
                    self.violations.add("each step has a key of its own", format!("{key}, of run {run}"));
                }
            }
        }
        for (run, last) in seen.last_signals.iter().filter(|(run, _)| !seen.disturbed.contains(&top(run))) {
            taken.entry(top(run)).or_default().extend(last);
        }
        for (id, taken) in taken {
            let (sent, newest) = (&self.started[id].signals, taken.last().copied().unwrap_or_default());
            let is_lost = |sent: &u64| *sent < newest && !taken.contains(sent);
            if sent.iter().any(is_lost) || !taken.is_sorted_by(|one, next| one < next) {
                self.violations
                    .add("signals are taken in order, each once", format!("run {id} got {sent:?}, took {taken:?}"));
            }
        }
    }

    async fn check_effects(&self, runs: &[Run]) -> Result<(), ClientError> {
        let (own, shared) = (self.client.list("/workflows/").await?, self.client.list(SHARED_KEY).await?);
        let (vault, tasks) = (self.client.list("/vault").await?, outcomes::all(&self.client).await?);
        let seen = self.ledger.seen();
        let is_kept = |place: &str| !seen.disturbed.contains(&top(place));
        let done = |is_it: fn(&Op) -> bool| {
            let done = seen.came.iter().filter(move |(_, (op, came))| is_it(op) && *came == Came::Done);
            done.map(|((run, number), _)| format!("{run}.{number}")).filter(|place| is_kept(place))
        };
        let told: BTreeMap<String, i64> = done(|op| matches!(op, Op::Put)).map(|place| (place, 1)).collect();
        let found =
            own.iter().map(|row| (String::from_utf8_lossy(&row.key["/workflows/".len()..]).into_owned(), row.version));
        let found: BTreeMap<String, i64> = found.filter(|(place, _)| is_kept(place)).collect();
        if found != told {
            self.violations.add(CHANGES, format!("handlers were told of {told:?}, and the versions are {found:?}"));
        }
        let (counted, version) =
            (done(|op| matches!(op, Op::Count)).count() as i64, shared.first().map_or(0, |row| row.version));
        if counted != version {
            self.violations.add(CHANGES, format!("handlers were told of {counted} puts, and the version is {version}"));
        }
        let variables = tasks.iter().flat_map(|task| &task.spec).flat_map(|spec| &spec.env);
        let mut places: Vec<&str> = variables.filter(|it| it.name == SUBMITTED_BY).map(|it| &*it.value).collect();
        places.retain(|place| is_kept(place));
        if BTreeSet::from_iter(&places).len() < places.len() {
            self.violations.add("each submission is one task", format!("runs have submitted {places:?}"));
        }
        if self.has_user && (!vault.is_empty() || runs.iter().any(|run| run.workflow == VAULT)) {
            self.violations.add("users do what they may", "a run has got into the vault".to_owned());
        }
        Ok(())
    }
}
