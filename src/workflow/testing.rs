//! A test kit that runs handlers in virtual time. It injects workflow host crashes, and step failures before or after
//! the step's side effect.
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

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use redb::StorageBackend;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::calls::{Record, Shared};
use super::run::{Run, Step, Stop, decode, encode};
use super::serve::Handlers;
use super::turns::{Ended, Turns, text};
use super::untyped;
use crate::entry::{Body, Entry};
use crate::ids::{Index, Term};
use crate::io::{Backend, Clock, Disk, Rng, RngStream};
use crate::limits::{HOST_LEASE, RUN_LOSSES_MAX};
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::v1::change_run::Change;
use crate::proto::v1::command::Kind;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{
    self, CancelRun, ChangeRun, KeepHost, RecordRuns, RunEntry, RunRecord, RunState, Served, SetCalendar, SignalRun,
    StartRun, TurnRuns, reply,
};
use crate::state::kv::Store;
use crate::state::machine::State;
use crate::state::{command, format, workflow};
use crate::time::{ClusterTime, Monotonic, WallTime};

/// The environment variable that selects a single seed.
const SEED: &str = "CAIRN_TRIAL_SEED";
/// The start of virtual time, in Unix milliseconds: 2026-01-01 00:00 UTC.
const BEGINS_MS: u64 = 1_767_225_600_000;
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

/// A step's mock.
type Effect = Box<dyn FnMut(&Step) -> Result<Bytes, String> + Send>;

/// The fault injected into one attempt of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    FailsBefore,
    FailsAfter,
    DiesBefore,
    DiesAfter,
}

/// The simulated outside world: step mocks and fault injection.
pub(super) struct World {
    effects: BTreeMap<String, Effect>,
    /// The attempts that took effect.
    done: Vec<(String, Step)>,
    rng: RngStream,
    faults: bool,
    /// Whether the host crashes before its next action.
    dies: bool,
    /// Whether the host can crash without making a run stuck at [`RUN_LOSSES_MAX`].
    may_die: bool,
}

impl World {
    /// Runs the step's mock, with faults. Returns `None` if there is no mock; the step's own code then runs.
    pub(super) fn attempt(&mut self, name: &str, step: &Step) -> Option<Result<Bytes, String>> {
        let effect = self.effects.get_mut(name)?;
        // Faults are bounded so that every run can finish.
        let fault = match self.faults && step.attempt < 4 && self.done.len() < 1_000 {
            true => *self.rng.pick(&[
                Fault::None,
                Fault::None,
                Fault::None,
                Fault::None,
                Fault::FailsBefore,
                Fault::FailsAfter,
                Fault::DiesBefore,
                Fault::DiesAfter,
            ]),
            false => Fault::None,
        };
        self.dies |= self.may_die && matches!(fault, Fault::DiesBefore | Fault::DiesAfter);
        if matches!(fault, Fault::FailsBefore | Fault::DiesBefore) {
            return Some(Err("injected failure before the step took effect".into()));
        }
        let result = effect(step);
        if result.is_ok() {
            self.done.push((name.into(), step.clone()));
        }
        match fault {
            Fault::FailsAfter | Fault::DiesAfter => Some(Err("injected failure after the step took effect".into())),
            _ => Some(result),
        }
    }
}

/// Virtual time, which advances only when nothing else can make progress.
#[derive(Default)]
struct Time {
    now: Mutex<(Monotonic, BTreeSet<Monotonic>)>,
}

impl Time {
    fn lock(&self) -> MutexGuard<'_, (Monotonic, BTreeSet<Monotonic>)> {
        self.now.lock().expect("no code panics while it holds the time")
    }
}

struct TestClock(Arc<Time>);

impl Clock for TestClock {
    fn now(&self) -> Monotonic {
        self.0.lock().0
    }

    fn wall(&self) -> WallTime {
        WallTime(BEGINS_MS + self.now().since(Monotonic::default()).as_millis() as u64)
    }

    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()> {
        let time = self.0.clone();
        time.lock().1.insert(at);
        // No waker is needed: the test cluster polls every handler after time advances.
        Box::pin(std::future::poll_fn(move |_| if time.lock().0 >= at { Poll::Ready(()) } else { Poll::Pending }))
    }
}

/// A run on the current workflow host.
struct Active {
    turns: Turns,
    run: v1::Run,
    number: u64,
}

/// An in-memory cluster with one workflow host, which may crash at any mocked step.
pub struct TestCluster {
    state: State,
    index: u64,
    time: Arc<Time>,
    world: Arc<Mutex<World>>,
    handlers: Handlers,
    host: u64,
    active: BTreeMap<u64, Active>,
    after: u64,
}

impl TestCluster {
    /// Creates a cluster whose faults are determined by `seed`.
    pub fn new(seed: u64) -> Self {
        let mut seeded = [0; 32];
        seeded[..8].copy_from_slice(&seed.to_le_bytes());
        // The label decides what each seed does, so it stays as released.
        let rng = Rng::from_seed(seeded).stream("trial");
        let world = World { effects: BTreeMap::new(), done: Vec::new(), rng, faults: true, dies: false, may_die: true };
        let state = State::open(Arc::new(Memory::default()), Index(0)).expect("a state in memory opens");
        let (time, world, handlers, active) =
            (Arc::default(), Arc::new(Mutex::new(world)), Handlers::new(), BTreeMap::new());
        let mut cluster = Self { state, index: 0, time, world, handlers, host: 0, active, after: 0 };
        cluster.apply(Kind::RaiseFormat(v1::RaiseFormat { to: format::NEWEST, members: Vec::new() }));
        cluster.apply(Kind::SetCalendar(SetCalendar { now_ms: BEGINS_MS, after_outage: false }));
        cluster
    }

    /// Disables fault injection.
    pub fn calm(self) -> Self {
        self.world().faults = false;
        self
    }

    /// Registers a workflow, like [`Host::workflow`](super::Host::workflow).
    pub fn workflow<I, O, F, Fut>(mut self, name: &str, version: u32, handler: F) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        F: Fn(Run, I) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        self.handlers.insert((name.into(), version), untyped(handler));
        self
    }

    /// Mocks every step called `name` with `effect`. Faults are injected only into mocked steps.
    pub fn step<T: Serialize>(
        self,
        name: &str,
        mut effect: impl FnMut(&Step) -> Result<T, String> + Send + 'static,
    ) -> Self {
        let effect: Effect = Box::new(move |step| effect(step).and_then(|value| encode(&value)));
        self.world().effects.insert(name.into(), effect);
        self
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// The distinct idempotency keys with which mocked steps called `name` took effect.
    pub fn keys(&self, name: &str) -> BTreeSet<String> {
        self.world().done.iter().filter(|(done, _)| done == name).map(|(_, step)| step.key.clone()).collect()
    }

    /// The id of the current workflow host. It starts at 1 and increases whenever the host is replaced.
    pub fn hosts(&self) -> u64 {
        self.host
    }

    /// Reads a key from the key-value store.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        let (head, rows) = self.state.reader().view().expect("a state in memory can be read");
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
        self.change(workflow, id, Change::Signal(SignalRun { name: name.into(), value, start: None }));
    }

    /// Cancels a run.
    ///
    /// # Panics
    /// If the cluster rejects the request.
    pub fn cancel(&mut self, workflow: &str, id: &str) {
        self.change(workflow, id, Change::Cancel(CancelRun { force: false }));
    }

    fn change(&mut self, workflow: &str, id: &str, change: Change) {
        let key = self.index.to_be_bytes().to_vec().into();
        let change = ChangeRun { workflow: workflow.into(), id: id.into(), change: Some(change), key };
        if let Some(reply::Kind::Rejection(rejection)) = self.apply(Kind::ChangeRun(change)) {
            let why = command::reject(&rejection).map(|reject| reject.to_string()).unwrap_or_default();
            panic!("{workflow}/{id}: {why}");
        }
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
            let (_, rows) = self.state.reader().view().expect("a state in memory can be read");
            let found = workflow::find(&rows, workflow, id).expect("a state in memory can be read");
            let found = found.unwrap_or_else(|| panic!("run {workflow}/{id} does not exist"));
            if found.state() == RunState::Stuck {
                return Err(found.trouble);
            }
            if workflow::is_ended(&found) {
                let end = workflow::entries(&rows, &found, found.entries - 1).expect("a state in memory can be read");
                let end = end.into_iter().next_back().expect("a run that has ended has an end");
                return match found.state() {
                    RunState::Succeeded => decode(&end.value).map_err(|_| "the result is of another type".to_owned()),
                    _ => Err(end.error),
                };
            }
            drop(rows);
            self.turn(&found);
        }
        panic!("run {workflow}/{id} does not end")
    }

    /// The journal of a run.
    pub fn history(&self, workflow: &str, id: &str) -> Vec<RunEntry> {
        let (_, rows) = self.state.reader().view().expect("a state in memory can be read");
        let found = workflow::find(&rows, workflow, id).expect("a state in memory can be read");
        found.map(|run| workflow::entries(&rows, &run, 0).expect("a state in memory can be read")).unwrap_or_default()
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
        let keep = KeepHost { id: self.host, serves: serves.collect(), ..KeepHost::default() };
        let kept = self.apply(Kind::KeepHost(keep));
        assert!(matches!(kept, Some(reply::Kind::KeepHost(_))), "a host is refused: {kept:?}");
    }

    /// Performs the work that is ready, or advances time if there is none.
    fn turn(&mut self, waited_for: &v1::Run) {
        self.keep_host();
        let (head, rows) = self.state.reader().view().expect("a state in memory can be read");
        if workflow::is_due(&head, &rows, self.now()).expect("a state in memory can be read") {
            drop(rows);
            self.apply(Kind::TurnRuns(TurnRuns {}));
            return;
        }
        self.deliver_updates(&rows);
        let due = workflow::next_due(&rows).expect("a state in memory can be read");
        drop(rows);
        let may_die = self.active.values().all(|active| active.run.losses + 1 < RUN_LOSSES_MAX);
        self.world().may_die = may_die;
        let mut records = Vec::new();
        for active in self.active.values_mut() {
            let said = poll(active);
            if std::mem::take(&mut self.world.lock().unwrap_or_else(std::sync::PoisonError::into_inner).dies) {
                // The crash loses the unsent records. The host's lease expires later.
                self.host += 1;
                self.active.clear();
                self.after = 0;
                let mut time = self.time.lock();
                time.0 = time.0 + HOST_LEASE;
                return;
            }
            records.extend(said);
        }
        if !records.is_empty() {
            let record = Kind::RecordRuns(RecordRuns { host: self.host, records });
            let done = self.apply(record);
            assert!(matches!(done, Some(reply::Kind::RecordRuns(_))), "a host's records are refused: {done:?}");
            return;
        }
        let mut time = self.time.lock();
        let now = time.0;
        let slept = time.1.split_off(&(now + Duration::from_nanos(1)));
        time.1 = slept;
        let woken = due.map(|due| Monotonic::default() + Duration::from_millis(due.0.saturating_sub(BEGINS_MS)));
        let next = time.1.first().copied().into_iter().chain(woken).min();
        drop(time);
        let Some(next) = next else {
            let waits = self.active.get(&waited_for.number).map(|one| one.turns.shared.calls().waits().0);
            let (name, waits) = (format!("{}/{}", waited_for.workflow, waited_for.id), waits.unwrap_or_default());
            panic!("run {name} waits for {waits}, and nothing can make progress");
        };
        self.time.lock().0 = next.max(now + Duration::from_millis(1));
    }

    /// Delivers changed runs and their new entries to the workflow host.
    fn deliver_updates(&mut self, rows: &crate::state::table::View) {
        loop {
            let (runs, after) =
                workflow::changed(rows, self.host, self.after, 100).expect("a state in memory can be read");
            self.after = after;
            if runs.is_empty() {
                return;
            }
            for run in runs {
                if run.state() != RunState::Running {
                    self.active.remove(&run.number);
                    continue;
                }
                let is_known = self.active.get(&run.number).is_some_and(|active| active.run.fence == run.fence);
                if !is_known {
                    let handler = self.handlers[&(run.workflow.clone(), run.version)].clone();
                    let shared =
                        Shared::new(&run, Arc::new(TestClock(self.time.clone()))).under_test(self.world.clone());
                    let (turns, number) = (Turns::of(&run, handler, shared), run.recorded);
                    self.active.insert(run.number, Active { turns, run: run.clone(), number });
                }
                let active = self.active.get_mut(&run.number).expect("it was just put there");
                active.run = run.clone();
                let turns = &mut active.turns;
                while turns.has() < run.entries {
                    turns.push(workflow::entries(rows, &run, turns.has()).expect("a state in memory can be read"));
                }
            }
        }
    }
}

/// Polls a handler and returns its new records.
fn poll(active: &mut Active) -> Vec<RunRecord> {
    if active.turns.has_ended() {
        return Vec::new();
    }
    let ended = match active.turns.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Pending => None,
        Poll::Ready(Ended::With(end)) => Some(Said::End(end)),
        Poll::Ready(Ended::Stuck(why)) => Some(Said::Stuck(why)),
    };
    let mut said = std::mem::take(&mut active.turns.shared.calls().records);
    said.extend(ended.map(Record::of_run));
    let Active { run, number, .. } = active;
    let records = said.into_iter().map(|record| {
        *number += 1;
        record.numbered(run, *number)
    });
    records.collect()
}

/// An in-memory disk.
#[derive(Default)]
struct Memory(Mutex<BTreeMap<String, Arc<Mutex<Vec<u8>>>>>);

impl Memory {
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Mutex<Vec<u8>>>>> {
        self.0.lock().expect("no code panics while it holds the files")
    }
}

impl Disk for Memory {
    fn open(&self, name: &str) -> io::Result<Backend> {
        let file = self.files().entry(name.into()).or_default().clone();
        Ok(Backend(Box::new(File(file)), Arc::new(())))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files().keys().cloned().collect())
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        self.open(name)?.len()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, name: &str, bytes: u64) -> io::Result<()> {
        self.open(name)?.set_len(bytes)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn describe(&self) -> String {
        "memory".into()
    }
}

#[derive(Debug)]
struct File(Arc<Mutex<Vec<u8>>>);

impl File {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().expect("no code panics while it holds the bytes")
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.bytes().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (bytes, offset) = (self.bytes(), offset as usize);
        let found = bytes.get(offset..offset + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(found);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.bytes().resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let offset = offset as usize;
        self.bytes()[offset..offset + data.len()].copy_from_slice(data);
        Ok(())
    }
}
