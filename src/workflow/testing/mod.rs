//! A test kit that runs handlers in virtual time. It crashes the workflow host at any point, and fails steps before or
//! after their side effect. The seed also decides what `run.random()` returns.
//!
//! ```
//! use cairn::workflow::{Run, Stop, testing};
//!
//! async fn order(run: Run, item: String) -> Result<String, Stop> {
//!     let paid: String = run.step("charge", |_| async { Err("mocked below") as Result<String, _> }).await?;
//!     let who: String = run.signal("approved").await?;
//!     Ok(format!("{item}: {paid}, approved by {who}"))
//! }
//!
//! testing::seeds(20, |cluster| {
//!     let mut cluster = cluster.workflow("orders", 1, order).step("charge", |_| Ok("paid"));
//!     cluster.start("orders", "1", "tea");
//!     cluster.signal("orders", "1", "approved", "ann");
//!     assert_eq!(cluster.result("orders", "1"), Ok("tea: paid, approved by ann".to_owned()));
//!     // All attempts used one idempotency key, so the charge counts once.
//!     assert_eq!(cluster.keys("charge").len(), 1);
//! });
//! ```
//!
//! Tests run the real replay code and the real state machine, without a network.

#[cfg(test)]
mod deployments;
mod objects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Index, Term};
use cairn_model::io::{MemoryDisk, Rng, RngStream};
use cairn_model::limits::{HOST_LEASE, RUN_RECORDS_MAX};
use cairn_model::proto::etcdserverpb::RangeRequest;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::run_record::Kind as Said;
use cairn_model::proto::v1::{
    self, CancelRun, ChangeRun, KeepHost, RecordRuns, RunEntry, RunRecord, RunState, Served, SetCalendar, SignalRun,
    StartRun, TurnRuns, reply,
};
use cairn_model::time::{ClusterTime, Monotonic};
use cairn_model::wire::Wire as _;
use cairn_sdk::workflow::execution::Execution;
pub(super) use cairn_sdk::workflow::mocks::World;
use cairn_sdk::workflow::mocks::{BEGINS_MS, Effect, Hold, TestClock, Time};
use cairn_sdk::workflow::run::{Place, Run, Shared, Stop, decode, encode};
use cairn_sdk::workflow::serve::Handlers;
use cairn_sdk::workflow::step::{Failure, Step};
use cairn_sdk::workflow::turns::text;
use cairn_sdk::workflow::untyped;
use cairn_state::kv::Store;
use cairn_state::machine::State;
use cairn_state::table::View;
use cairn_state::{command, format, workflow};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The environment variable that selects a single seed.
const SEED: &str = "CAIRN_TRIAL_SEED";
/// How often a host crashes with records in hand, in thousandths, and how often at most in one test.
const CRASH_PERMILLE: u64 = 100;
const CRASHES_MAX: u32 = 20;
const READABLE: &str = "a state in memory can be read";
/// A run that has not ended after this many turns fails the test.
const TURNS_MAX: u32 = 100_000;

/// Runs `test` on a fresh cluster for each seed in `0..count`. If the environment variable `CAIRN_TRIAL_SEED` is set,
/// runs only that seed.
///
/// # Panics
/// If `test` panics. The message names the seed.
pub fn seeds(count: u64, test: impl Fn(TestCluster)) {
    let alone = std::env::var(SEED).ok().and_then(|seed| seed.parse::<u64>().ok());
    for seed in alone.map_or(0..count, |seed| seed..seed + 1) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(TestCluster::new(seed)))) {
            panic!("seed {seed}: {}; to reproduce: {SEED}={seed}", text(&*panic));
        }
    }
}

/// An in-memory cluster with one workflow host, which may crash at any point.
pub struct TestCluster {
    state: State,
    index: u64,
    time: Arc<Time>,
    world: Arc<World>,
    /// Decides the crashes between steps, and the keys of runs.
    rng: RngStream,
    crashes: u32,
    handlers: Handlers,
    objects: Vec<v1::DurableService>,
    host: u64,
    /// The runs on the current workflow host, by number.
    active: BTreeMap<u64, Execution>,
    after: u64,
}

impl TestCluster {
    /// Creates a cluster whose faults are determined by `seed`.
    pub fn new(seed: u64) -> Self {
        let mut seeded = [0; 32];
        seeded[..8].copy_from_slice(&seed.to_le_bytes());
        let rng = Rng::from_seed(seeded);
        let mut cluster = Self {
            state: State::open(Arc::new(MemoryDisk::default()), Index(0)).expect("a state in memory opens"),
            index: 0,
            time: Arc::default(),
            // The label decides what each seed does, so it stays as released.
            world: Arc::new(World::new(rng.stream("trial"))),
            rng: rng.stream("test cluster"),
            crashes: 0,
            handlers: Handlers::new(),
            objects: Vec::new(),
            host: 0,
            active: BTreeMap::new(),
            after: 0,
        };
        cluster.apply(Kind::RaiseFormat(v1::RaiseFormat { to: format::NEWEST, members: Vec::new() }));
        cluster.apply(Kind::SetCalendar(SetCalendar { now_ms: BEGINS_MS, ..Default::default() }));
        cluster
    }

    /// Disables fault injection.
    pub fn calm(self) -> Self {
        self.world.mocks().faults = false;
        self
    }

    /// Registers a workflow, like [`Host::workflow`](super::Host::workflow). In the middle of a test this is a deploy:
    /// the workflow host is replaced by one with the new handler.
    pub fn workflow<I, O, F, Fut>(mut self, name: &str, version: u32, handler: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        self.handlers.insert((name.into(), version), untyped(handler));
        self.deploy()
    }

    fn deploy(mut self) -> Self {
        if self.host > 0 {
            self.apply(Kind::KeepHost(KeepHost { id: self.host, leaves: true, ..KeepHost::default() }));
            self.keep_host();
        }
        self
    }

    /// Mocks every step called `name` with `effect`. Faults are injected only into mocked steps.
    pub fn step<T: Serialize>(
        self,
        name: &str,
        mut effect: impl FnMut(&Step) -> Result<T, String> + Send + 'static,
    ) -> Self {
        let retried = |why| Failure { why, may_retry: true };
        self.mock(name, Box::new(move |step| effect(step).and_then(|value| encode(&value)).map_err(retried)))
    }

    /// Mocks every step called `name` so that it fails with an error that is not retried.
    pub fn failing_step(self, name: &str, error: &str) -> Self {
        let why = error.to_owned();
        self.mock(name, Box::new(move |_| Err(Failure { why: why.clone(), may_retry: false })))
    }

    fn mock(self, name: &str, effect: Effect) -> Self {
        self.world.mocks().effects.insert(name.into(), effect);
        self
    }

    /// The distinct idempotency keys with which mocked steps called `name` took effect.
    pub fn keys(&self, name: &str) -> BTreeSet<String> {
        self.world.mocks().done.iter().filter(|(done, _)| done == name).map(|(_, step)| step.key.clone()).collect()
    }

    /// The id of the current workflow host. It starts at 1 and increases whenever the host is replaced.
    pub fn hosts(&self) -> u64 {
        self.host
    }

    /// Reads a key from the key-value store.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        let (head, rows) = self.view();
        let range = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() };
        let found = Store::of(&head, &rows).range(&range).ok()?;
        found.kvs.into_iter().next().map(|row| row.value)
    }

    /// Starts a run.
    ///
    /// # Panics
    /// If the input cannot be encoded, or the cluster rejects the request.
    pub fn start(&mut self, workflow: &str, id: &str, input: impl Serialize) {
        self.keep_host();
        let input = encode(&input).expect("an input becomes JSON");
        self.change(workflow, id, Change::Start(StartRun { input }));
    }

    /// Sends a signal to a run.
    ///
    /// # Panics
    /// If the value cannot be encoded, or the cluster rejects the request.
    pub fn signal(&mut self, workflow: &str, id: &str, name: &str, value: impl Serialize) {
        let value = encode(&value).expect("a value becomes JSON");
        self.change(workflow, id, Change::Signal(SignalRun { name: name.into(), value, ..SignalRun::default() }));
    }

    /// Cancels a run.
    ///
    /// # Panics
    /// If the cluster rejects the request.
    pub fn cancel(&mut self, workflow: &str, id: &str) {
        self.change(workflow, id, Change::Cancel(CancelRun { force: false }));
    }

    /// Resumes a stuck run.
    ///
    /// # Panics
    /// If the run is not stuck.
    pub fn retry(&mut self, workflow: &str, id: &str) {
        self.change(workflow, id, Change::Retry(v1::RetryRun {}));
    }

    fn change(&mut self, workflow: &str, id: &str, change: Change) {
        let key = self.rng.bits().to_be_bytes().to_vec().into();
        let change =
            ChangeRun { workflow: workflow.into(), id: id.into(), change: Some(change), key, trace: String::new() };
        if let Some(reply::Kind::Rejection(rejection)) = self.apply(Kind::ChangeRun(change)) {
            let why = command::reject(&rejection).map(|reject| reject.to_string()).unwrap_or_default();
            panic!("{workflow}/{id}: {why}");
        }
    }

    /// Crashes the workflow host now. Another takes over when its lease has expired, after five seconds.
    pub fn kill_host(&mut self) {
        self.host += 1;
        self.active.clear();
        let mut time = self.time.lock();
        time.0 = time.0 + HOST_LEASE;
    }

    /// Drives the cluster until a run is about to start a step called `step`, and stops before that.
    ///
    /// # Panics
    /// If the run is never started, or ends, is stuck or is blocked before it gets there.
    pub fn run_until_step(&mut self, workflow: &str, id: &str, step: &str) {
        let hold = Hold { workflow: workflow.into(), id: id.into(), step: step.into(), is_reached: false };
        self.world.mocks().hold = Some(hold);
        for _ in 0..TURNS_MAX {
            // A child may not have been started yet.
            let run = workflow::find(&self.view().1, workflow, id).expect(READABLE);
            let run = run.unwrap_or(v1::Run { state: RunState::Running.into(), ..v1::Run::default() });
            assert!(run.state() == RunState::Running, "run {workflow}/{id} is {} before the step {step:?}", fate(&run));
            let has_worked = self.work();
            if self.world.mocks().hold.take_if(|hold| hold.is_reached).is_some() {
                return;
            }
            if !has_worked && !self.pass_time(None) {
                self.blocked(&self.find(workflow, id));
            }
        }
        panic!("run {workflow}/{id} does not reach the step {step:?}")
    }

    /// Drives the cluster for `span` of virtual time, or a little longer if the host crashes near its end.
    ///
    /// # Panics
    /// If that takes more than 100,000 turns.
    pub fn run_for(&mut self, span: Duration) {
        let until = self.time.lock().0 + span;
        for _ in 0..TURNS_MAX {
            if !self.work() && !self.pass_time(Some(until)) {
                return;
            }
        }
        panic!("the runs do not come to rest within {span:?}")
    }

    /// Drives the cluster until the run ends, and returns the run's result.
    ///
    /// # Errors
    /// The run failed, was cancelled or is stuck, or its result is not a `T`.
    ///
    /// # Panics
    /// If the run does not exist, is blocked forever, or has not ended after 100,000 turns.
    pub fn result<T: DeserializeOwned>(&mut self, workflow: &str, id: &str) -> Result<T, String> {
        for _ in 0..TURNS_MAX {
            let run = self.find(workflow, id);
            if run.state() == RunState::Stuck {
                return Err(run.trouble);
            }
            if workflow::is_ended(&run) {
                let end = workflow::entries(&self.view().1, &run, run.entries - 1).expect(READABLE).pop();
                let end = end.expect("a run that has ended has an end");
                return match run.state() {
                    RunState::Succeeded => decode(&end.value).map_err(|_| "the result is of another type".to_owned()),
                    _ => Err(end.error),
                };
            }
            if !self.work() && !self.pass_time(None) {
                self.blocked(&run);
            }
        }
        panic!("run {workflow}/{id} does not end")
    }

    /// The journal of a run.
    pub fn history(&self, workflow: &str, id: &str) -> Vec<RunEntry> {
        let (rows, mut entries) = (self.view().1, Vec::new());
        let Some(run) = workflow::find(&rows, workflow, id).expect(READABLE) else { return entries };
        while (entries.len() as u64) < run.entries {
            entries.extend(workflow::entries(&rows, &run, entries.len() as u64).expect(READABLE));
        }
        workflow::add_origin(&run, &mut entries);
        entries
    }

    fn view(&self) -> (v1::Head, View) {
        self.state.reader().view().expect(READABLE)
    }

    fn find(&self, workflow: &str, id: &str) -> v1::Run {
        let found = workflow::find(&self.view().1, workflow, id).expect(READABLE);
        found.unwrap_or_else(|| panic!("run {workflow}/{id} does not exist"))
    }

    fn blocked(&self, run: &v1::Run) -> ! {
        let waits = self.active.get(&run.number).map(|one| one.status().what).unwrap_or_default();
        panic!("run {}/{} waits for {waits}, and nothing can make progress", run.workflow, run.id)
    }

    fn now(&self) -> ClusterTime {
        ClusterTime(self.time.lock().0.since(Monotonic::default()).as_millis() as u64 + 1)
    }

    /// Applies a command and returns its reply.
    fn apply(&mut self, kind: Kind) -> Option<reply::Kind> {
        self.index += 1;
        let commands = vec![command::plain("", kind).encode_to_vec().into()];
        let body = Body::Commands { stamp: self.now(), commands };
        let entry = Entry { index: Index(self.index), term: Term(1), body };
        let outcomes = self.state.apply(&[entry]).expect("a state in memory can be changed");
        v1::Reply::decode(outcomes[0].replies[0].clone()).expect("a reply is one").kind
    }

    /// Renews the workflow host's lease, or registers a new host if it has none.
    fn keep_host(&mut self) {
        let renewed = KeepHost { id: self.host.max(1), ..KeepHost::default() };
        if self.host > 0 && matches!(self.apply(Kind::KeepHost(renewed)), Some(reply::Kind::KeepHost(_))) {
            return;
        }
        self.host += 1;
        self.after = 0;
        self.active.clear();
        let serves =
            self.handlers.keys().map(|(workflow, version)| Served { workflow: workflow.clone(), version: *version });
        let (serves, objects) = (serves.collect(), self.objects.clone());
        let keep = KeepHost {
            id: self.host,
            serves,
            objects,
            protocol: workflow::PROTOCOL,
            has_large_limits: true,
            ..KeepHost::default()
        };
        let kept = self.apply(Kind::KeepHost(keep));
        assert!(matches!(kept, Some(reply::Kind::KeepHost(_))), "a host is refused: {kept:?}");
    }

    /// Performs one piece of the work that is ready. Returns false if there is none.
    fn work(&mut self) -> bool {
        self.keep_host();
        let (head, rows) = self.view();
        if workflow::is_due(&head, &rows, self.now()).expect(READABLE) {
            drop(rows);
            self.apply(Kind::TurnRuns(TurnRuns {}));
            return true;
        }
        self.deliver_updates(&rows);
        drop(rows);
        let (mut records, mut dies) = (Vec::new(), false);
        self.active.retain(|_, execution| {
            if dies {
                return false;
            }
            let polled = execution.poll(&mut Context::from_waker(Waker::noop()));
            dies = std::mem::take(&mut self.world.mocks().dies);
            records.extend(execution.take_records());
            polled.is_pending()
        });
        let has_worked = dies || !records.is_empty();
        if dies {
            records.clear();
        } else if has_worked
            && self.world.mocks().faults
            && self.crashes < CRASHES_MAX
            && self.rng.chance(CRASH_PERMILLE)
        {
            // Any prefix of the records may have reached the cluster.
            records.truncate(self.rng.range(0, records.len() as u64 + 1) as usize);
            (dies, self.crashes) = (true, self.crashes + 1);
        }
        self.record(&records);
        if dies {
            self.kill_host();
        }
        has_worked
    }

    fn record(&mut self, mut records: &[RunRecord]) {
        let is_task = |record: &RunRecord| matches!(record.kind, Some(Said::Task(_)));
        assert!(!records.iter().any(is_task), "a test cluster has no workers, so run.task would wait forever");
        while !records.is_empty() {
            let some = records[..records.len().min(RUN_RECORDS_MAX)].to_vec();
            match self.apply(Kind::RecordRuns(RecordRuns { host: self.host, records: some, rooms: Vec::new() })) {
                Some(reply::Kind::RecordRuns(reply)) => records = &records[reply.taken as usize..],
                other => panic!("a host's records are refused: {other:?}"),
            }
        }
    }

    /// Advances time to the next timer, or to `until` if that is earlier. Returns false if it cannot advance.
    fn pass_time(&mut self, until: Option<Monotonic>) -> bool {
        self.report_new_runs();
        let due = workflow::next_due(&self.view().1).expect(READABLE);
        let woken = due.map(|due| Monotonic::default() + Duration::from_millis(due.0.saturating_sub(BEGINS_MS)));
        let mut time = self.time.lock();
        let now = time.0;
        time.1 = time.1.split_off(&(now + Duration::from_nanos(1)));
        let next = time.1.first().copied().into_iter().chain(woken).chain(until).min();
        let Some(next) = next.filter(|_| until.is_none_or(|until| now < until)) else { return false };
        time.0 = next.max(now + Duration::from_millis(1));
        true
    }

    /// Reports what new runs wait for, as a real host does when they are quiet. That records their input as accepted.
    fn report_new_runs(&mut self) {
        let mut records = Vec::new();
        for execution in self.active.values_mut().filter(|it| it.run().settled == 0) {
            execution.say(Said::Waits(execution.status()));
            records.extend(execution.take_records());
        }
        self.record(&records);
    }

    /// Delivers changed runs and their new entries to the workflow host.
    fn deliver_updates(&mut self, rows: &View) {
        loop {
            let (runs, after) = workflow::changed(rows, self.host, self.after, 100).expect(READABLE);
            self.after = after;
            if runs.is_empty() {
                return;
            }
            for run in runs {
                let known = self.active.remove(&run.number).filter(|known| known.run().fence == run.fence);
                if run.state() != RunState::Running {
                    continue;
                }
                let mut execution = known.unwrap_or_else(|| {
                    let handler = self.handlers[&(run.workflow.clone(), run.version)].clone();
                    let (clock, place) = (Arc::new(TestClock(self.time.clone())), Place::Test(self.world.clone()));
                    Execution::new(run.clone(), handler, Shared::new(&run, clock, place))
                });
                while execution.has() < run.entries {
                    execution.push(workflow::entries(rows, &run, execution.has()).expect(READABLE));
                }
                let number = run.number;
                execution.update(run);
                self.active.insert(number, execution);
            }
        }
    }
}

fn fate(run: &v1::Run) -> String {
    let state = workflow::state_name(run.state());
    if run.trouble.is_empty() { state.into() } else { format!("{state} ({})", run.trouble) }
}
