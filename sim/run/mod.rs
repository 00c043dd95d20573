//! Runs a seed: forms a cluster, loads it while faults happen, heals it, and checks its recovery and final state.

mod finish;
pub mod job;
mod recording;
mod report;
pub mod script;
pub mod shrink;

use std::cell::Cell;
use std::future::Future;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::ids::Address;
use cairn_model::io::{Io, RngStream};
use cairn_sdk::client::Client;
use futures_util::future::{Either, join_all, select};
use madsim::runtime::NodeHandle;
use madsim::task::JoinHandle;
use madsim::time::{Instant, TimeHandle};

pub use self::report::{Recording, Report, Verdict};
use self::script::{NodesScript, Script};
use self::shrink::Case;
use crate::bugs::known;
use crate::cluster::disturbances::{Scope, is_fair};
use crate::cluster::{CLIENT_TIMEOUT, Cluster, wait};
use crate::consensus;
use crate::host::timer::{sleep, sleep_until, timeout};
use crate::host::world::{self, Seed, World};
use crate::load::Loads;
use crate::load::keys::Notes;
use crate::oracle::auto_compaction::AutoCompaction;
use crate::oracle::digest::Digests;
use crate::oracle::election::Elections;
use crate::oracle::promise::Promises;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::oracle::watch::Watch;
use crate::oracle::{Evidence, Violation, Violations, actors, attempts, key_leases};
use crate::plan::draws::{Draws, Extra};
use crate::plan::fault::Class;
use crate::plan::{Plan, limits};
use crate::record::history::{History, Record, Seen};
use crate::record::trace::{Stop, Trace};
use crate::record::{cost, mark, reach};

/// The minimum time for which clients may start new operations.
pub(crate) const LOAD_MIN: Duration = Duration::from_secs(30);
/// How long clients may start new operations after the last fault has ended.
pub(crate) const LOAD_AFTER: Duration = Duration::from_secs(10);
/// In a plan with early faults, those after this time wait until the cluster has formed.
const EARLY_FAULTS: Duration = Duration::from_secs(8);
/// How long after the last repair all clients must have ended. One that waits for a lock has no timeout of its own.
const LOAD_END_MAX: Duration = Duration::from_secs(3600);

/// The options of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mode {
    /// Every event goes to standard error.
    pub print: bool,
    /// The planted bug that is switched on.
    pub mutant: Option<&'static str>,
    /// Whether to record the data for a diagram.
    pub record: bool,
    /// Where to stop.
    pub stop: Option<Stop>,
    /// Whether to profile CPU time.
    pub measure: bool,
    /// A class of faults to omit from the seed's plan.
    pub without: Option<Class>,
    /// The [stored plan](crate::plan::aim) that runs in place of the seed's own.
    pub aim: Option<&'static str>,
    /// The consensus core [alone](crate::consensus).
    pub model: bool,
}

impl Mode {
    /// Draws a seed's plan.
    pub fn plan(self, seed: Seed) -> Plan {
        let plan = Plan::draw(&seed.rng(), self.aim);
        let plan = if self.model { consensus::plan(&seed.rng(), plan) } else { plan };
        self.without.into_iter().fold(plan, Plan::without)
    }
}

/// Runs one seed.
pub fn run_seed(seed: Seed, mode: Mode) -> Report {
    run_plan(seed, mode.plan(seed), mode)
}

/// Runs a plan with the randomness of a seed.
pub fn run_plan(seed: Seed, plan: Plan, mode: Mode) -> Report {
    let case = Case { seed: seed.0, plan };
    let script = if mode.model { Script::Core(case) } else { Script::Nodes(case.into()) };
    script.run(mode)
}

fn run_nodes(script: NodesScript, mode: Mode) -> Report {
    let NodesScript { seed, plan, draws, branches } = script;
    limits::set(draws.limits.clone());
    // A panic of a client or of an oracle ends the runtime. The run is kept outside it, for the report.
    let kept = Cell::new(None);
    let live = async |world: Arc<World>| {
        if mode.measure {
            cost::measure();
        }
        world.network.set_branches(branches.iter().map(|branch| (branch.at, Seed(branch.seed).rng())));
        let run = Rc::new(Run::new(world, plan, draws));
        kept.set(Some(run.clone()));
        let report = run.live(mode.record).await;
        kept.set(None);
        report
    };
    let trace = Trace::new(mode.print, mode.record, mode.stop);
    catch_unwind(AssertUnwindSafe(|| world::run_here(Seed(seed), trace, live))).unwrap_or_else(|panic| {
        // Its destructors need the runtime, and the panic may have poisoned a lock that the report needs.
        let Some(run) = kept.take().map(ManuallyDrop::new) else { resume_unwind(panic) };
        let verdict = Verdict::Crash(format!("the run panicked: {}", world::message_of(&*panic)));
        catch_unwind(AssertUnwindSafe(|| run.report(verdict, mode.record))).unwrap_or_else(|_| resume_unwind(panic))
    })
}

/// Returns whether a client should continue.
pub type GoesOn = Arc<dyn Fn() -> bool + Send + Sync>;

/// A group of clients that are stopped together.
pub struct Clients {
    go_on: Arc<AtomicBool>,
    started: Mutex<Vec<JoinHandle<()>>>,
}

impl Clients {
    fn new() -> Self {
        Self { go_on: Arc::new(AtomicBool::new(true)), started: Mutex::default() }
    }

    /// Starts a client on a host.
    pub fn start<F>(&self, node: &NodeHandle, client: impl FnOnce(GoesOn) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let go_on = self.go_on.clone();
        let client = client(Arc::new(move || go_on.load(Ordering::Relaxed)));
        self.started.lock().unwrap().push(node.spawn(client));
    }

    fn stop(&self) {
        self.go_on.store(false, Ordering::Relaxed);
    }

    /// Takes the handles of the clients started since the last call.
    fn take(&self) -> Vec<JoinHandle<()>> {
        std::mem::take(&mut self.started.lock().unwrap())
    }
}

/// A running simulation: the cluster, its faults and its loads.
pub struct Run {
    /// The cluster, with the plan of the run.
    pub cluster: Arc<Cluster>,
    /// The history of key operations.
    pub history: Arc<History>,
    /// The clock of the run.
    pub time: TimeHandle,
    /// Clients with a fixed amount of work. The run waits until they finish, or until the load has lasted long enough.
    pub foreground: Clients,
    /// Clients that run until the foreground clients end.
    pub background: Clients,
    /// All loads.
    pub loads: Loads,
    shared: Mutex<Option<Client>>,
}

impl Run {
    fn new(world: Arc<World>, plan: Plan, draws: Draws) -> Self {
        let watch = Watch::new(world.trace.clone());
        watch.state().oracles.get_mut::<AutoCompaction>().keeps(plan.history);
        Self {
            cluster: Cluster::with_draws(world, plan, draws, watch),
            history: Arc::default(),
            time: TimeHandle::current(),
            foreground: Clients::new(),
            background: Clients::new(),
            loads: Loads::all(),
            shared: Mutex::default(),
        }
    }

    async fn live(&self, record: bool) -> Report {
        let trace = self.cluster.world.trace.clone();
        let (verdict, stopped) = match select(pin!(self.phases()), pin!(trace.stopped())).await {
            Either::Left((verdict, _)) => (verdict.err().unwrap_or(Verdict::Passed), None),
            Either::Right(_) => {
                let dump = format!("{}\n{}", trace.last().join("\n"), self.cluster.describe());
                (self.check().err().unwrap_or(Verdict::Passed), Some(dump))
            }
        };
        let failed = (verdict != Verdict::Passed).then(|| self.cluster.describe());
        Report { stopped, failed, ..self.report(verdict, record) }
    }

    /// Works without the runtime, too.
    fn report(&self, verdict: Verdict, record: bool) -> Report {
        let recording = record.then(|| Box::new(self.cluster.recording(&verdict, self.time.elapsed())));
        self.cluster.world.network.set_wiretap(None);
        let watched = self.cluster.watch.state();
        let records = self.history.records();
        let known = records.iter().filter(|record| !matches!(record.seen, Seen::Unknown | Seen::NotDone)).count();
        Report {
            seed: Seed(0),
            plan: self.cluster.plan.clone(),
            verdict,
            trace: self.cluster.world.trace.digest(),
            elapsed: self.time.elapsed(),
            operations: (known, records.len()),
            leaders: watched.oracles.get::<Elections>().leaders(),
            promises: watched.oracles.get::<Promises>().checked,
            snapshots: watched.oracles.get::<Digests>().installed,
            attempts: self.cluster.world.ledger.counts(),
            marks: mark::take(),
            costs: cost::take(),
            recording,
            stopped: None,
            failed: None,
            history: records,
        }
    }

    async fn phases(&self) -> Result<(), Verdict> {
        let Plan { weather, flow, .. } = self.cluster.plan;
        self.cluster.world.network.set_weather(weather);
        if !is_fair(weather, flow) {
            drop(self.cluster.disturbances.begin(Scope::Cluster));
        }
        self.loads.each().for_each(|load| load.configure(self));
        self.form().await?;
        for load in self.loads.each() {
            load.clone().prepare(self).await;
        }
        let attacked = self.attack().await;
        self.loads.each().for_each(|load| load.attacked(self));
        self.judge(|evidence, violations| {
            evidence.oracles.each().for_each(|oracle| oracle.after_load(evidence, violations));
        });
        // A violation takes precedence over a hung client, which it may have caused.
        self.check().and(attacked)?;
        if self.cluster.plan.beyond_budget {
            // The losses may be unrecoverable, so only safety is checked.
            return self.scan();
        }
        self.serve_in_core().await?;
        self.heal().await?;
        for load in self.loads.each() {
            load.converged(self).await?;
        }
        self.scan()
    }

    /// Boots the founder, lets the others join, and waits until the planned number of voters is reached.
    async fn form(&self) -> Result<(), Verdict> {
        let plan = &self.cluster.plan;
        // `boot` skips the hosts that join late.
        plan.places().for_each(|place| self.cluster.boot(place));
        if plan.early {
            return Ok(());
        }
        self.within("the cluster forms", RECOVERY_MAX, || self.is_formed()).await
    }

    fn is_formed(&self) -> bool {
        let plan = &self.cluster.plan;
        let target = plan.first_voters();
        let voters = || {
            let watched = self.cluster.watch.state();
            let full = |status: &&Status| status.voters.len() == target && !status.joint && status.leader.is_some();
            watched.statuses.values().filter(full).count() >= target
        };
        // A server with the executor's first version must join before restarts upgrade the others, or it is refused.
        let has_joined = |place| plan.is_late(place) || self.cluster.members[place].id().is_some();
        voters() && (!plan.has_executor || (0..plan.nodes).all(has_joined))
    }

    /// Runs the loads while the faults of the plan happen, and waits for both.
    async fn attack(&self) -> Result<(), Verdict> {
        let shared = Client::new(self.caller().0, &self.cluster.endpoints, CLIENT_TIMEOUT);
        *self.shared.lock().unwrap() = Some(shared);
        self.loads.each().for_each(|load| load.clone().start(self));
        reach::note_faults_begin();
        let mut began = self.time.now_instant();
        let mut repairs = Vec::new();
        let mut is_forming = self.cluster.plan.early;
        for (at, fault) in &self.cluster.plan.faults {
            // Otherwise the early faults could keep the cluster from forming, and all others would hit one voter.
            if is_forming && *at > EARLY_FAULTS {
                sleep_until(began + EARLY_FAULTS).await;
                began += RECOVERY_MAX - wait(RECOVERY_MAX, || self.is_formed()).await;
                is_forming = false;
            }
            sleep_until(began + *at).await;
            reach::set_context(std::mem::discriminant(fault));
            repairs.push(madsim::task::spawn(self.cluster.inflict(*fault)));
        }
        for repair in repairs {
            let _ = repair.await;
        }
        // Requests long after the last repair are unlikely to find bugs.
        let enough = (began + LOAD_MIN).max(self.time.now_instant() + LOAD_AFTER);
        let ended = timeout(LOAD_END_MAX, self.end_loads(enough)).await;
        ended.map_err(|_| Verdict::Liveness(format!("a client still waits {LOAD_END_MAX:?} after the last repair")))
    }

    /// Waits for all clients. Those in the foreground may be stopped at `enough`.
    async fn end_loads(&self, enough: Instant) {
        match select(join_all(self.foreground.take()), pin!(sleep_until(enough))).await {
            Either::Left(_) => {}
            Either::Right(((), served)) => {
                if self.cluster.plan.is_soon_quiet() {
                    self.foreground.stop();
                }
                let _ = served.await;
            }
        }
        self.background.stop();
        for client in self.background.take() {
            let _ = client.await;
        }
        *self.shared.lock().unwrap() = None; // its session ends
    }

    /// Boots a new host for a client, with the cluster's token if there is one.
    pub fn caller(&self) -> (Io, NodeHandle) {
        let (io, node) = self.cluster.world.host().boot();
        (self.cluster.plan.admit(io), node)
    }

    /// A client of all members, on a host of its own.
    pub fn client(&self, timeout: Duration) -> (Client, NodeHandle) {
        let (io, node) = self.caller();
        (Client::new(io, &self.cluster.endpoints, timeout), node)
    }

    /// The client for all loads that share one session.
    ///
    /// # Panics
    /// If called before the loads start or after they end.
    pub fn shared_client(&self) -> Client {
        self.shared.lock().unwrap().clone().expect("it is there while loads run")
    }

    /// The members that a client of this number knows.
    pub fn endpoints_of(&self, client: u64) -> Vec<Address> {
        match self.cluster.plan.one_endpoint {
            true => self.cluster.members[client as usize % self.cluster.plan.nodes].addresses().collect(),
            false => self.cluster.endpoints.clone(),
        }
    }

    /// The random stream with this label. Do not rename labels: a seed's run depends on them.
    pub fn rng(&self, label: &str) -> RngStream {
        self.cluster.draws.stream(label)
    }

    /// Whether this further load runs.
    pub(crate) fn has(&self, extra: Extra) -> bool {
        self.cluster.draws.has(extra)
    }

    /// The recorder of a client's key operations.
    pub fn notes(&self, client: u64) -> Notes {
        let (history, trace, time) = (self.history.clone(), self.cluster.world.trace.clone(), self.time.clone());
        let ended = move |record: Record| {
            let Record { client, op, key, seen, .. } = &record;
            trace.event(format_args!("client {client} {op:?} on {key}: {seen:?}"));
            history.add(record);
        };
        Notes { client, value_bytes: 0, elapsed: Box::new(move || time.elapsed()), ended: Box::new(ended) }
    }

    /// Waits for a checking client. Its error becomes a liveness failure.
    pub async fn ask(&self, client: JoinHandle<Result<(), String>>) -> Result<(), Verdict> {
        client.await.unwrap_or_else(|_| Err("the client has died".into())).map_err(Verdict::Liveness)
    }

    /// Calls `judge` with the clients' records and the oracles' state.
    fn judge(&self, judge: impl FnOnce(&Evidence<'_>, &Violations)) {
        let (records, full_disks) = (self.history.records(), self.cluster.full_disks());
        let watched = self.cluster.watch.state();
        let evidence = Evidence {
            plan: &self.cluster.plan,
            records: &records,

            loads: &self.loads,
            oracles: &watched.oracles,
            full_disks: &full_disks,
        };
        judge(&evidence, &self.cluster.watch.violations);
        watched
            .oracles
            .get::<crate::oracle::worker_leases::WorkerLeases>()
            .check_drains(&self.cluster.world.ledger, &self.cluster.watch.violations);
    }

    /// Fails if a violation or an unexplained fail-stop has occurred so far.
    fn check(&self) -> Result<(), Verdict> {
        let mut violations = self.cluster.watch.violations.all();
        // With unbounded clock drift, leases give no mutual exclusion; only fencing tokens protect then.
        let by_lease = |violation: &Violation| {
            attempts::BY_LEASE.contains(&violation.oracle)
                || [key_leases::LASTS, key_leases::LOCK, actors::SUCCESSOR].contains(&violation.oracle)
        };
        violations.extend(self.cluster.world.ledger.violations.all());
        violations.retain(|violation| self.cluster.plan.clocks_hold() || !by_lease(violation));
        violations.retain(|violation| {
            violation.oracle != crate::oracle::timers::NOT_EARLY
                || self.cluster.plan.timers_hold(self.has(Extra::SyncedClocks))
        });
        violations.retain(|violation| !known::excuses(violation.oracle, &violation.what));
        if !violations.is_empty() {
            return Err(Verdict::Safety(violations));
        }
        match self.cluster.unexcused() {
            Some(first) => Err(Verdict::Crash(format!("host {} stopped: {}", first.host, first.why))),
            None => Ok(()),
        }
    }

    /// Waits until `holds` is true. Taking longer than `most` is a liveness failure.
    pub async fn within(&self, what: &str, most: Duration, holds: impl Fn() -> bool) -> Result<(), Verdict> {
        let deadline: Instant = self.time.now_instant() + most;
        while !holds() {
            self.check()?;
            if self.time.now_instant() > deadline {
                let statuses = self.cluster.watch.state().statuses.clone();
                let lines: Vec<String> = statuses.values().map(|status| format!("\n  {status:?}")).collect();
                return Err(Verdict::Liveness(format!("{what}: not within {most:?}{}", lines.concat())));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}
