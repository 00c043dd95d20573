//! A test kit: runs handlers in virtual time, with hosts that die and steps that fail before or after they have happened.
//!
//! ```
//! use cairn::workflow::{Run, Stop, testing};
//!
//! async fn order(run: Run, item: String) -> Result<String, Stop> {
//!     let paid: String = run.step("charge", |_| async { Err("no test pays") as Result<String, _> }).await?;
//!     let who: String = run.signal("approved").await?;
//!     Ok(format!("{item}: {paid}, approved by {who}"))
//! }
//!
//! testing::seeds(20, |cluster| {
//!     let mut cluster = cluster.workflow("orders", 1, order).step("charge", |_| Ok("paid"));
//!     cluster.start("orders", "1", "tea");
//!     cluster.signal("orders", "1", "approved", "ann");
//!     assert_eq!(cluster.result("orders", "1"), Ok("tea: paid, approved by ann".to_owned()));
//!     // However often it was tried: under one key, so that it counts once.
//!     assert_eq!(cluster.keys("charge").len(), 1);
//! });
//! ```
//!
//! What is tried is the code that hosts run, and the state that members keep. What does not take part is the network.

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

/// Names the seed that is to be tried alone.
const SEED: &str = "CAIRN_TRIAL_SEED";
/// When trials take place.
const BEGINS_MS: u64 = 1_767_225_600_000;
/// So many turns without an end are one too many.
const TURNS_MAX: u32 = 100_000;

/// Tries something with the seeds below `count`; a seed that fails is named. With the variable `CAIRN_TRIAL_SEED`, that one alone.
///
/// # Panics
/// As `test` does.
pub fn seeds(count: u64, test: impl Fn(TestCluster)) {
    let alone = std::env::var(SEED).ok().and_then(|seed| seed.parse::<u64>().ok());
    for seed in alone.map_or(0..count, |seed| seed..seed + 1) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(TestCluster::new(seed)))) {
            panic!("seed {seed}: {}; to try it alone: {SEED}={seed}", text(&*panic));
        }
    }
}

/// What stands for a step.
type Effect = Box<dyn FnMut(&Step) -> Result<Bytes, String> + Send>;

/// What goes wrong with a try of a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    FailsBefore,
    FailsAfter,
    DiesBefore,
    DiesAfter,
}

/// What stands for the world outside.
pub(super) struct World {
    effects: BTreeMap<String, Effect>,
    /// The tries that took effect.
    done: Vec<(String, Step)>,
    rng: RngStream,
    faults: bool,
    /// The host dies before it does anything more.
    dies: bool,
    /// No run would be stuck for it.
    may_die: bool,
}

impl World {
    /// Has a step take place, if something stands for it. Otherwise its own code runs.
    pub(super) fn attempt(&mut self, name: &str, step: &Step) -> Option<Result<Bytes, String>> {
        let effect = self.effects.get_mut(name)?;
        // Not for ever: everything is to end.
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
            return Some(Err("the cluster had it fail before it happened".into()));
        }
        let result = effect(step);
        if result.is_ok() {
            self.done.push((name.into(), step.clone()));
        }
        match fault {
            Fault::FailsAfter | Fault::DiesAfter => Some(Err("the cluster had it fail after it had happened".into())),
            _ => Some(result),
        }
    }
}

/// Time that passes only when nothing else can happen.
#[derive(Default)]
struct Time {
    now: Mutex<(Monotonic, BTreeSet<Monotonic>)>,
}

impl Time {
    fn lock(&self) -> MutexGuard<'_, (Monotonic, BTreeSet<Monotonic>)> {
        self.now.lock().expect("no code panics while it holds the time")
    }
}

struct Shown(Arc<Time>);

impl Clock for Shown {
    fn now(&self) -> Monotonic {
        self.0.lock().0
    }

    fn wall(&self) -> WallTime {
        WallTime(BEGINS_MS + self.now().since(Monotonic::default()).as_millis() as u64)
    }

    fn sleep_until(&self, at: Monotonic) -> BoxFuture<'static, ()> {
        let time = self.0.clone();
        time.lock().1.insert(at);
        // Whoever runs handlers here asks them again whenever time has passed.
        Box::pin(std::future::poll_fn(move |_| if time.lock().0 >= at { Poll::Ready(()) } else { Poll::Pending }))
    }
}

/// A run on the host that there is.
struct Active {
    turns: Turns,
    run: v1::Run,
    number: u64,
}

/// A cluster in memory, and a host that may die at any step.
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
    /// A cluster that goes as this seed has it.
    pub fn new(seed: u64) -> Self {
        let mut seeded = [0; 32];
        seeded[..8].copy_from_slice(&seed.to_le_bytes());
        let rng = Rng::from_seed(seeded).stream("cluster");
        let world = World { effects: BTreeMap::new(), done: Vec::new(), rng, faults: true, dies: false, may_die: true };
        let state = State::open(Arc::new(Memory::default()), Index(0)).expect("a state in memory opens");
        let (time, world, handlers, active) =
            (Arc::default(), Arc::new(Mutex::new(world)), Handlers::new(), BTreeMap::new());
        let mut cluster = Self { state, index: 0, time, world, handlers, host: 0, active, after: 0 };
        cluster.apply(Kind::RaiseFormat(v1::RaiseFormat { to: format::NEWEST, members: Vec::new() }));
        cluster.apply(Kind::SetCalendar(SetCalendar { now_ms: BEGINS_MS, after_outage: false }));
        cluster
    }

    /// The same, in which nothing fails by itself.
    pub fn calm(self) -> Self {
        self.world().faults = false;
        self
    }

    /// Serves a workflow, as [`Host::workflow`](super::Host::workflow) does.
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

    /// Has `effect` stand for the code of all steps of this name. Only of these it is tried what happens when they fail.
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

    /// The keys under which steps of this name have happened, each once.
    pub fn keys(&self, name: &str) -> BTreeSet<String> {
        self.world().done.iter().filter(|(done, _)| done == name).map(|(_, step)| step.key.clone()).collect()
    }

    /// How many hosts there have been, one after another.
    pub fn hosts(&self) -> u64 {
        self.host
    }

    /// The value of a key of the store.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        let (head, rows) = self.state.reader().view().expect("a state in memory can be read");
        let range = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..RangeRequest::default() };
        let found = Store::of(&head, &rows).range(&range).ok()?;
        found.kvs.into_iter().next().map(|row| row.value)
    }

    /// Starts a run.
    ///
    /// # Panics
    /// It is refused.
    pub fn start(&mut self, workflow: &str, id: &str, input: impl Serialize) {
        self.keep_host();
        let input = encode(&input).expect("an input becomes JSON");
        self.change(workflow, id, Change::Start(StartRun { input }));
    }

    /// Sends a run a signal.
    ///
    /// # Panics
    /// It is refused.
    pub fn signal(&mut self, workflow: &str, id: &str, name: &str, value: impl Serialize) {
        let value = encode(&value).expect("a value becomes JSON");
        self.change(workflow, id, Change::Signal(SignalRun { name: name.into(), value, start: None }));
    }

    /// Cancels a run.
    ///
    /// # Panics
    /// It is refused.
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

    /// Lets the run go on to its end, and gives its result.
    ///
    /// # Errors
    /// It has failed, was cancelled, or is stuck: why.
    ///
    /// # Panics
    /// It waits for something that never comes.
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

    /// Applies a command, and gives what it was answered.
    fn apply(&mut self, kind: Kind) -> Option<reply::Kind> {
        self.index += 1;
        let commands = vec![command::plain("", kind).encode_to_vec().into()];
        let body = Body::Commands { stamp: self.now(), commands };
        let entry = Entry { index: Index(self.index), term: Term(1), body };
        let outcomes = self.state.apply(&[entry]).expect("a state in memory can be changed");
        v1::Reply::decode(outcomes[0].replies[0].clone()).expect("a reply is one").kind
    }

    /// Registers a host, if there is none.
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

    /// Does what can be done now; if that is nothing, time passes.
    fn turn(&mut self, waited_for: &v1::Run) {
        self.keep_host();
        let (head, rows) = self.state.reader().view().expect("a state in memory can be read");
        if workflow::is_due(&head, &rows, self.now()).expect("a state in memory can be read") {
            drop(rows);
            self.apply(Kind::TurnRuns(TurnRuns {}));
            return;
        }
        self.hear(&rows);
        let due = workflow::next_due(&rows).expect("a state in memory can be read");
        drop(rows);
        let may_die = self.active.values().all(|active| active.run.losses + 1 < RUN_LOSSES_MAX);
        self.world().may_die = may_die;
        let mut records = Vec::new();
        for active in self.active.values_mut() {
            let said = poll(active);
            if std::mem::take(&mut self.world.lock().unwrap_or_else(std::sync::PoisonError::into_inner).dies) {
                // Nobody hears what it had to say last. Its lease ends some time later.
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
            panic!("run {name} waits for {waits}, and nothing happens any more");
        };
        self.time.lock().0 = next.max(now + Duration::from_millis(1));
    }

    /// Gives the host its runs, with their new entries.
    fn hear(&mut self, rows: &crate::state::table::View) {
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
                    let shared = Shared::new(&run, Arc::new(Shown(self.time.clone()))).in_trial(self.world.clone());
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

/// Lets a handler go on, and gives what it has to record.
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

/// Files in memory.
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
