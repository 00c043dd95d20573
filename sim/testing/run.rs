//! Runs one case of a user's test: forms the cluster, runs the body beside the checks, and applies the log again.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::proto::v1::{ListRuns, RunState};
use cairn_sdk::machine::Machine;
use futures_util::FutureExt as _;
use madsim::time::TimeHandle;
use serde::{Deserialize, Serialize};

use super::faults::Schedule;
use super::log::Log;
use super::processes::{Main, OnWorker, Processes};
use super::runtime::Runtimes;
use super::watchdog::Progress;
use super::{Setup, Sim, panics};
use crate::cluster::{Boots, Cluster, Member, wait};
use crate::host::clock::SimClock;
use crate::host::spawn::Guarded;
use crate::host::timer::{sleep, timeout};
use crate::host::world::{self, CLEAN_CUT, Down, Seed, World};
use crate::oracle::watch::Watch;
use crate::oracle::{Oracles, fail_stops};
use crate::plan::Plan;
use crate::plan::draws::Draws;
use crate::plan::fault::Places;
use crate::record::diagram;
use crate::record::mark::{self, Hits};
use crate::record::reach::{self, Reach};
use crate::record::trace::{Column, Note, Trace};
use crate::run::script::NodesScript;
use crate::run::{Report, Verdict};

/// The members, workers and machines of one test. A fault names a set of them by its bits.
pub(super) const PLACES_MAX: usize = Places::BITS as usize;
/// How often the invariants are checked.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// Followers apply the last commands a little after the leader.
const SETTLING: Duration = Duration::from_millis(500);
const FORMING_MAX: Duration = Duration::from_secs(60);

/// Everything that decides a run. A case file holds it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Case {
    /// Its plan counts the machines among the workers. The times of its faults add up over all calls of `inject_faults`.
    pub(super) script: NodesScript,
    /// The seed that the user knows it by. Shrinking may give the script another.
    pub(super) first_seed: u64,
    pub(super) repeats_steps: bool,
    /// The exceptions from that, by name.
    pub(super) steps_run_once: Vec<String>,
    /// Whether the faults and the weather are yet to be drawn, once the test has started its machines.
    #[serde(skip)]
    pub(super) draws_faults: bool,
}

impl Case {
    pub(super) fn of_seed(seed: u64) -> Self {
        let draws = Draws { clients: seed, ..Draws::default() };
        Self {
            draws_faults: true,
            ..Self::of_script(NodesScript { seed, plan: Plan::quiet(1), draws, branches: Vec::new() })
        }
    }

    pub(super) fn of_script(script: NodesScript) -> Self {
        Self { first_seed: script.seed, script, repeats_steps: true, steps_run_once: Vec::new(), draws_faults: false }
    }
}

/// What a run records besides its verdict.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Detail {
    Verdict,
    Events,
    Reach,
    Page,
}

/// Why a case fails.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    /// Shrinking keeps a case only if its failure has the same kind, so this has no times and no ids.
    pub(super) kind: String,
    pub(super) text: String,
}

impl Failure {
    pub(super) fn new(kind: impl Into<String>, text: impl Into<String>) -> Self {
        Self { kind: kind.into(), text: text.into() }
    }
}

pub(super) struct Outcome {
    /// With the faults that it has had.
    pub(super) case: Case,
    pub(super) failure: Option<Failure>,
    /// A line for each of those faults.
    pub(super) faults: Vec<String>,
    /// The names of the steps that ran again after their effect.
    pub(super) repeated_steps: Vec<String>,
    /// The deploys that are not among the faults, each with its process and its time.
    pub(super) late_deploys: Vec<String>,
    pub(super) marks: Hits,
    pub(super) reach: Reach,
    pub(super) events: Vec<String>,
    /// The name of each host that the events have by its number.
    pub(super) hosts: Vec<String>,
    pub(super) page: String,
}

impl Outcome {
    fn of(case: Case, failure: Option<Failure>) -> Self {
        let (faults, repeated_steps, late_deploys, marks, reach, events, hosts, page) = Default::default();
        Self { case, failure, faults, repeated_steps, late_deploys, marks, reach, events, hosts, page }
    }
}

/// The time that the body has asked for, which does not count against its patience.
#[derive(Default)]
pub(super) struct Waits {
    pub(super) faults_end: Duration,
    /// The time that `Sim::skip` has skipped since the faults.
    pub(super) skipped: Duration,
    /// Only one sleep counts, because a loop that polls would never hang otherwise.
    pub(super) longest_sleep: Duration,
}

type Invariant = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The state of a run.
pub(super) struct Run {
    pub(super) setup: Arc<Setup>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) log: Arc<Log>,
    pub(super) runtimes: Runtimes,
    /// The machine of the test's own body, which no fault hits.
    pub(super) tester: OnceLock<Machine>,
    pub(super) rng: Mutex<RngStream>,
    pub(super) schedule: Mutex<Schedule>,
    processes: Mutex<Processes>,
    pub(super) programs: Mutex<BTreeMap<String, Main<i32>>>,
    pub(super) invariants: Mutex<Vec<(String, Invariant)>>,
    pub(super) waits: Mutex<Waits>,
    /// No fault steps this clock.
    pub(super) true_clock: SimClock,
    pub(super) is_over: AtomicBool,
    failure: Mutex<Option<Failure>>,
}

/// Runs a case on a thread of its own.
pub(super) fn run(setup: &Arc<Setup>, case: &Case, detail: Detail) -> Outcome {
    let seed = Seed(case.script.seed);
    let name = format!("seed {} of {}", case.first_seed, setup.name);
    let progress = Arc::new(Progress::default());
    let (setup, own, runtimes) = (setup.clone(), case.clone(), Runtimes::new(progress.clone()));
    let body = move || {
        panics::record_on_this_thread();
        let trace = Trace::new(false, detail == Detail::Page, None);
        let live = async |world| Run::new(setup, world, own, detail, runtimes).live(detail).await;
        let ran = reach::record(detail == Detail::Reach, || {
            std::panic::catch_unwind(AssertUnwindSafe(|| world::run_here(seed, trace, live)))
        });
        match ran {
            (Ok(outcome), reach) => Ok(Outcome { reach, ..outcome }),
            (Err(panic), _) => Err(panics::take().pop().unwrap_or_else(|| panics::unplaced(&*panic))),
        }
    };
    match progress.watch(&name, || world::on_a_thread(seed, body)) {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(failure)) => Outcome::of(case.clone(), Some(failure)),
        Err(message) => Outcome::of(case.clone(), Some(Failure::new("crash", message))),
    }
}

pub(super) fn now() -> Duration {
    TimeHandle::current().elapsed()
}

impl Run {
    fn new(setup: Arc<Setup>, world: Arc<World>, case: Case, detail: Detail, runtimes: Runtimes) -> Arc<Self> {
        if detail == Detail::Events {
            world.trace.keep_lines();
        }
        let NodesScript { draws, branches, .. } = &case.script;
        world.network.set_branches(branches.iter().map(|branch| (branch.at, Seed(branch.seed).rng())));
        // Every machine that the body may start has a place, and is absent until then.
        let members = setup.test.members;
        let plan =
            Plan { workers: PLACES_MAX - members, old_format: cairn_state::format::NEWEST, ..Plan::quiet(members) };
        let watch = Watch::with_oracles(world.trace.clone(), Oracles::of_test_kit());
        let cluster = Cluster::with_draws(world.clone(), plan, Draws::default(), watch.clone());
        world.network.set_wiretap(None);
        let true_clock = world.host().clock.clone();
        for member in &cluster.members {
            member.present.store(false, Ordering::Relaxed);
            member.host.clock.sync_with(&true_clock);
        }
        let run = Arc::new(Self {
            log: Arc::new(Log::new(watch)),
            runtimes,
            tester: OnceLock::new(),
            rng: Mutex::new(draws.stream("test")),
            schedule: Mutex::new(Schedule::new(case, &world.rng)),
            processes: Mutex::new(Processes::new(&setup.test)),
            programs: Mutex::default(),
            invariants: Mutex::default(),
            waits: Mutex::default(),
            true_clock,
            is_over: AtomicBool::new(false),
            failure: Mutex::default(),
            setup,
            cluster,
        });
        let weak = Arc::downgrade(&run);
        run.cluster.boots.get_or_init(|| weak.clone() as Weak<dyn Boots>);
        for member in &run.cluster.members {
            member
                .host
                .launcher
                .programs
                .get_or_init(|| Arc::new(OnWorker { run: weak.clone(), worker: member.host.id }));
        }
        run
    }

    pub(super) fn processes(&self) -> MutexGuard<'_, Processes> {
        self.processes.lock().unwrap()
    }

    /// Fails the case, unless it has failed before.
    pub(super) fn fail(&self, failure: Failure) {
        self.failure.lock().unwrap().get_or_insert(failure);
    }

    async fn live(self: Arc<Self>, detail: Detail) -> Outcome {
        let mut failure = tokio::select! {
            biased;
            failure = self.check_until_failure() => Some(failure),
            () = self.runtimes.drive() => unreachable!("it never ends"),
            () = Guarded::new(self.run_body()) => self.check(),
        };
        let (ended, world) = (now(), &self.cluster.world);
        let events = world.trace.take_lines();
        let marks = mark::take();
        let mut recording = (detail == Detail::Page).then(|| self.cluster.recording(&Verdict::Passed, ended));
        self.tear_down().await;
        if failure.is_none() {
            failure = self.log.apply_again(&self.processes().versions_of_members(), &self.cluster.operator.io);
        }
        let schedule = self.schedule.lock().unwrap();
        let mut page = String::new();
        if let Some(recording) = &mut recording {
            let names = self.processes().names();
            recording.hosts.truncate(names.len());
            if let Some(failure) = &failure {
                let span = Column::Violations.span("failure", &failure.text);
                recording.notes.extend([true, false].map(|begins| (ended, Note::Span(span.clone(), begins))));
            }
            let report = Report::empty(schedule.case.script.plan.clone(), verdict(&failure));
            let report = Report { seed: Seed(schedule.case.first_seed), elapsed: ended, ..report };
            page = diagram::page_with(&report, recording, &schedule.lines.join("\n"), &names);
        }
        let legend = |(member, name): (&Arc<Member>, _)| format!("{} {name}", member.host.id);
        Outcome {
            faults: schedule.lines.clone(),
            repeated_steps: Vec::from_iter(schedule.repeated_steps.clone()),
            late_deploys: schedule.late_deploys.clone(),
            marks,
            events,
            hosts: Vec::from_iter(self.cluster.members.iter().zip(self.processes().names()).map(legend)),
            page,
            ..Outcome::of(schedule.resolved_case(), failure)
        }
    }

    async fn run_body(self: &Arc<Self>) {
        let nodes = self.processes().names().len();
        (0..nodes).for_each(|place| self.cluster.bring(place));
        if wait(FORMING_MAX, || self.is_formed(nodes)).await.is_zero() {
            return self.fail(Failure::new("forming", format!("the cluster has not formed within {FORMING_MAX:?}")));
        }
        let runtime = self.start_tester();
        self.start_operator();
        let body = runtime.enter((self.setup.body)(Sim(self.clone())));
        if let Err(panic) = AssertUnwindSafe(body).catch_unwind().await {
            return self.fail_by_own_panic(&*panic);
        }
        if let Some(place) = self.outdated().pop() {
            let name = self.processes().names().swap_remove(place);
            let text =
                format!("the next version of {name} was never deployed: call Sim::inject_faults after giving it");
            return self.fail(Failure::new("not deployed", text));
        }
        self.waits.lock().unwrap().faults_end = Duration::MAX;
        self.await_failing_machines().await;
        sleep(SETTLING).await;
    }

    fn is_formed(&self, nodes: usize) -> bool {
        let has_joined = self.cluster.members[..nodes].iter().all(|member| member.id().is_some());
        has_joined && self.cluster.watch.voters().is_some_and(|voters| voters.len() == self.setup.test.members)
    }

    async fn check_until_failure(self: &Arc<Self>) -> Failure {
        loop {
            sleep(CHECK_PERIOD).await;
            self.note_disturbances();
            self.restart_failed_machines();
            if let Some(failure) = self.check() {
                return failure;
            }
            let Waits { faults_end, skipped, longest_sleep } = *self.waits.lock().unwrap();
            if now().saturating_sub(faults_end).saturating_sub(skipped).saturating_sub(longest_sleep)
                > self.setup.test.patience
            {
                return self.explain_hang().await;
            }
        }
    }

    /// The first reason to fail, with causes before their effects.
    pub(super) fn check(&self) -> Option<Failure> {
        let mut of_program = panics::take().into_iter().chain(self.log.take_stuck_runs());
        if let Some(failure) = of_program.find(|failure| !self.setup.allows(failure)) {
            self.fail(failure);
        }
        let failure = self.failure.lock().unwrap().clone();
        failure.or_else(|| self.log.difference()).or_else(|| self.stopped_node()).or_else(|| self.broken_invariant())
    }

    fn stopped_node(&self) -> Option<Failure> {
        let processes = self.processes();
        self.cluster.world.fail_stops().into_iter().find_map(|stop| {
            let place = self.cluster.members.iter().position(|member| member.host.id == stop.host)?;
            // A machine stops only after a panic, which is judged by itself.
            let is_excused = processes.is_machine(place)
                || fail_stops::is_excused(&self.cluster.plan, &stop, |place| self.cluster.id(place));
            let text = format!("{} has stopped itself: {}", processes.names()[place], stop.why);
            (!is_excused).then(|| Failure::new("stop", text))
        })
    }

    fn broken_invariant(&self) -> Option<Failure> {
        let invariants = self.invariants.lock().unwrap().clone();
        invariants.iter().find_map(|(name, holds)| {
            let why = match std::panic::catch_unwind(AssertUnwindSafe(|| holds())) {
                Ok(result) => result.err()?,
                Err(panic) => panics::take_last().unwrap_or_else(|| panics::unplaced(&*panic)).text,
            };
            let kind = format!("the invariant {name:?} is broken");
            Some(Failure::new(&kind, format!("{kind}: {why}")))
        })
    }

    async fn explain_hang(&self) -> Failure {
        const SHOWN: usize = 3;
        let patience = self.setup.test.patience;
        let mut text = format!(
            "the test hangs: its body has not ended after {patience:?} more. Look for a loop that retries an error forever. \
             To wait longer, call Sim::sleep or Sim::skip, or raise Test::patience"
        );
        let listed = timeout(
            CHECK_PERIOD * 10,
            self.cluster.operator.list_runs(ListRuns { state: RunState::Running.into(), ..ListRuns::default() }),
        );
        let runs = listed.await.ok().and_then(Result::ok).unwrap_or_default().runs;
        for run in runs.iter().take(SHOWN) {
            let host = if run.host == 0 { "no host serves it" } else { "" };
            let facts = [&*run.waits_for, &run.blocked, &run.trouble, host].into_iter().filter(|it| !it.is_empty());
            text += &format!("\n  run {}/{} waits: {}", run.workflow, run.id, Vec::from_iter(facts).join("; "));
        }
        Failure::new("hang", text)
    }

    /// Tasks and their wakers refer to each other, so only a kill frees them.
    async fn tear_down(&self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.schedule.lock().unwrap().abort();
        for host in self.cluster.world.hosts() {
            host.resume();
            host.down(Down::Power(CLEAN_CUT));
        }
        sleep(Duration::from_secs(60)).await;
        // These closures may hold the run.
        self.invariants.lock().unwrap().clear();
        self.programs.lock().unwrap().clear();
        self.processes().forget_machines();
    }
}

fn verdict(failure: &Option<Failure>) -> Verdict {
    match failure {
        Some(failure) => Verdict::Safety(vec![crate::oracle::Violation { oracle: "test", what: failure.text.clone() }]),
        None => Verdict::Passed,
    }
}
