//! Shrinking: from a plan that fails to the smallest that still fails in the same way.
//!
//! The plan is data, so it can be shrunk: faults are dropped in ever smaller groups, the load and the cluster become
//! smaller, the network calmer, and faults shorter. A smaller plan changes the random draws, so each candidate runs
//! under a few seeds in parallel, and under more once those find nothing smaller.

mod scripts;

use std::time::Duration;

use cairn_raft::core::Flow;
use cairn_raft::tail::Retention;
use serde::{Deserialize, Serialize};

pub use self::scripts::shrink_script;
use crate::host::network::Weather;
use crate::host::world::Seed;
use crate::plan::Plan;
use crate::plan::fault::Fault;
use crate::run::{Mode, Report, Verdict, run_plan};

/// A plan and a seed, which together determine a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Case {
    /// The seed.
    pub seed: u64,
    /// The plan.
    pub plan: Plan,
}

impl Case {
    /// The case with the plan that the seed draws.
    pub fn of_seed(seed: u64, mode: Mode) -> Self {
        Self { seed, plan: mode.plan(Seed(seed)) }
    }

    /// Runs it.
    pub fn run(&self, mode: Mode) -> Report {
        run_plan(Seed(self.seed), self.plan.clone(), mode)
    }
}

/// A failure's signature, which a smaller case must reproduce: the oracle's name or, for a crash or a liveness failure,
/// the words of the verdict's first line without ids and numbers.
pub fn failure(symptom: &str, verdict: &str) -> String {
    match symptom {
        "liveness" | "crash" => {
            let words = verdict.lines().next().unwrap_or_default().split(|letter: char| !letter.is_alphanumeric());
            let words = words.filter(|word| !word.is_empty() && word.chars().all(char::is_alphabetic));
            words.take(FAILURE_WORDS).collect::<Vec<_>>().join(" ")
        }
        oracle => oracle.into(),
    }
}

/// The number of words in a signature; later ones are details.
const FAILURE_WORDS: usize = 12;

/// The oracle that noticed a failure, or its kind. `None` if the run passed.
pub fn symptom(verdict: &Verdict) -> Option<&'static str> {
    match verdict {
        Verdict::Passed => None,
        Verdict::Safety(violations) => violations.first().map(|violation| violation.oracle),
        Verdict::Liveness(_) => Some("liveness"),
        Verdict::Crash(_) => Some("crash"),
    }
}

fn keep_faults_of_places(plan: &mut Plan) {
    let there = plan.places();
    plan.faults.retain(|(_, fault)| fault.places().iter().all(|place| there.contains(place)));
}

/// The number of seeds per candidate: at first, and once that finds nothing smaller.
const SEEDS: [u64; 2] = [4, 16];

/// Shrinks a case while `shows` stays true of it. `go_on` gets the number of candidates tried, and can end the search.
/// `progress` gets each smaller case and that number.
pub fn shrink(
    case: Case,
    shows: &(dyn Fn(&Case) -> bool + Sync),
    go_on: &dyn Fn(usize) -> bool,
    progress: &mut dyn FnMut(&Case, usize),
) -> Case {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut shrinker = Shrinker { case, shows, seeds: 0, jobs, tried: 0, go_on, progress };
    for seeds in SEEDS {
        shrinker.seeds = seeds;
        while shrinker.pass() {}
    }
    shrinker.case
}

/// Like [`shrink`], but it changes only the faults and the weather, and makes one run at a time: a user's test may share
/// state between its runs.
pub(crate) fn shrink_faults(case: Case, shows: &(dyn Fn(&Case) -> bool + Sync), go_on: &dyn Fn(usize) -> bool) -> Case {
    let mut shrinker = Shrinker { case, shows, seeds: 1, jobs: 1, tried: 0, go_on, progress: &mut |_, _| {} };
    for seeds in [1, SEEDS[0]] {
        shrinker.seeds = seeds;
        shrinker.leave_out_faults();
        shrinker.attempt_with(|plan| plan.weather = Weather::CALM);
    }
    shrinker.case
}

/// Runs cases in parallel, and returns the first that reproduces the failure.
fn first<'a>(cases: &'a [Case], shows: &(dyn Fn(&Case) -> bool + Sync)) -> Option<&'a Case> {
    std::thread::scope(|scope| {
        #[allow(clippy::disallowed_methods)] // around runs, not within one
        let runs: Vec<_> = cases.iter().map(|case| scope.spawn(move || shows(case).then_some(case))).collect();
        runs.into_iter().find_map(|run| run.join().ok().flatten())
    })
}

struct Shrinker<'a> {
    case: Case,
    shows: &'a (dyn Fn(&Case) -> bool + Sync),
    /// The number of seeds per candidate.
    seeds: u64,
    /// The number of parallel runs.
    jobs: usize,
    tried: usize,
    go_on: &'a dyn Fn(usize) -> bool,
    progress: &'a mut dyn FnMut(&Case, usize),
}

impl Shrinker<'_> {
    /// Tries every reduction once. Returns whether any succeeded.
    fn pass(&mut self) -> bool {
        let before = self.case.plan.clone();
        // Calm weather and little load first: they make every later run cheaper.
        self.leave_out_loads();
        self.simplify();

        self.leave_out_faults();
        self.bring_forward();
        self.shorten();
        self.lessen();
        self.case.plan != before
    }

    /// Adopts a plan if it reproduces the failure.
    fn attempt(&mut self, plan: Plan) -> bool {
        if plan == self.case.plan || !(self.go_on)(self.tried) {
            return false;
        }
        self.tried += 1;
        let seed = |turn: u64| match turn {
            0 => self.case.seed,
            _ => Seed(self.case.seed).rng().draw("shrink", self.tried as u64, turn),
        };
        let cases: Vec<Case> = (0..self.seeds).map(|turn| Case { seed: seed(turn), plan: plan.clone() }).collect();
        let Some(case) = cases.chunks(self.jobs).find_map(|some| first(some, self.shows)) else { return false };
        self.case = case.clone();
        (self.progress)(&self.case, self.tried);
        true
    }

    fn attempt_with(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.case.plan.clone();
        change(&mut plan);
        self.attempt(plan)
    }

    fn leave_out_loads(&mut self) {
        const LOADS: &[fn(&mut Plan)] = &[
            |plan| plan.aim = None,
            |plan| plan.has_actors = false,
            |plan| plan.has_objects = false,
            |plan| plan.has_tuples = false,
            |plan| plan.has_executor = false,
            |plan| plan.has_networks = false,
            |plan| plan.has_placement = false,
            |plan| plan.has_team = false,
            |plan| (plan.has_services, plan.has_packages) = (false, false),
            |plan| (plan.has_vm, plan.has_workflows, plan.has_schedule) = (false, false, false),
        ];
        for leave_out in LOADS {
            self.attempt_with(*leave_out);
        }
    }

    fn leave_out_faults(&mut self) {
        let mut size = self.case.plan.faults.len();
        while size > 0 {
            let mut at = 0;
            while at < self.case.plan.faults.len() {
                let end = (at + size).min(self.case.plan.faults.len());
                if !self.attempt_with(|plan| drop(plan.faults.drain(at..end))) {
                    at += size;
                }
            }
            size /= 2;
        }
    }

    /// Moves faults earlier, so that the load can be shorter: first all of them, then those after each gap.
    fn bring_forward(&mut self) {
        for at in 0..self.case.plan.faults.len() {
            let start = |plan: &Plan, at: usize| plan.faults[at].0;
            loop {
                let before = at.checked_sub(1).map_or(Duration::ZERO, |before| start(&self.case.plan, before));
                let sooner = start(&self.case.plan, at).saturating_sub(before) / 2;
                let moved = |plan: &mut Plan| plan.faults[at..].iter_mut().for_each(|(start, _)| *start -= sooner);
                if sooner < Duration::from_millis(500) || !self.attempt_with(moved) {
                    break;
                }
            }
        }
    }

    fn simplify(&mut self) {
        const CHANGES: &[fn(&mut Plan)] = &[
            |plan| plan.weather = Weather::CALM,
            |plan| plan.weather.lose_permille = 0,
            |plan| plan.weather.replay_per_100k = 0,
            |plan| plan.weather.repeat_permille = 0,
            |plan| plan.weather.stall_permille = 0,
            |plan| plan.weather.slow_permille = 0,
            |plan| plan.weather.corrupt_per_100k = 0,
            |plan| plan.weather.reset_per_100k = 0,
            |plan| plan.weather.bytes_per_ms = 0,
            |plan| plan.election_timeout = cairn_model::limits::ELECTION_TIMEOUT,
            |plan| plan.patient = 0,
            |plan| plan.old = 0,
            |plan| plan.voters_max = cairn_model::limits::VOTERS_TARGET_MAX,
            |plan| plan.token = false,
            |plan| plan.idle = 0,
            |plan| plan.one_session = false,
            |plan| plan.lease_reads = false,
            |plan| plan.keeps_tasks = false,
            |plan| plan.idle_permille = 0,
            |plan| plan.loud_permille = 0,
            |plan| plan.entry_reads = cairn_model::limits::READ_BYTES_MAX,
            |plan| plan.foreign = 0,
            |plan| plan.watchers = 0,
            |plan| plan.lease_holders = 0,
            |plan| plan.readers = 0,
            |plan| plan.retention = Retention::default(),
            |plan| plan.flow = Flow::default(),
            |plan| plan.chunk_bytes = cairn_model::limits::SNAPSHOT_CHUNK_BYTES,
            |plan| plan.events_max = cairn_model::limits::EVENTS_MAX,
            |plan| plan.early = false,
            |plan| plan.stock = 0,
            |plan| plan.users = 0,
            |plan| plan.submitters = 0,
            |plan| plan.clients = 1,
            |plan| plan.keys = 1,
            |plan| plan.value_bytes = 0,
            |plan| plan.operations /= 2,
            |plan| plan.tasks /= 2,
        ];
        for change in CHANGES {
            self.attempt_with(*change);
        }
        const STEPS: &[fn(&mut Plan)] = &[
            |plan| plan.submitters = plan.submitters.saturating_sub(1),
            |plan| plan.clients = plan.clients.saturating_sub(1),
            |plan| {
                if plan.workers > 0 {
                    plan.workers -= 1;
                    if plan.workers == 0 {
                        plan.idle = 0;
                    }
                    keep_faults_of_places(plan);
                }
            },
            |plan| {
                // Workers come after the members: with fewer members they would have other places.
                if plan.nodes > 1 && plan.workers == 0 {
                    plan.nodes -= 1;
                    keep_faults_of_places(plan);
                }
            },
        ];
        for step in STEPS {
            while self.attempt_with(*step) {}
        }
    }

    /// Reduces the numbers of operations and tasks, starting with half.
    fn lessen(&mut self) {
        const COUNTS: [fn(&mut Plan) -> &mut u64; 2] = [|plan| &mut plan.operations, |plan| &mut plan.tasks];
        for count in COUNTS {
            let mut less = count(&mut self.case.plan).div_ceil(2);
            while less > 0 {
                less = less.min(*count(&mut self.case.plan));
                if !self.attempt_with(|plan| *count(plan) -= less) {
                    less /= 2;
                }
            }
        }
    }

    fn shorten(&mut self) {
        for at in 0..self.case.plan.faults.len() {
            let shorter = |fault: &Fault| fault.with_span(fault.span() / 2);
            while self.case.plan.faults[at].1.span() > Duration::from_millis(200)
                && self.attempt_with(|plan| plan.faults[at].1 = shorter(&plan.faults[at].1))
            {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::failure;

    #[test]
    fn another_lack_of_liveness_is_another_failure() {
        let of = |verdict| failure("liveness", verdict);
        assert_eq!(of("a healed majority, [0, 2], did not serve"), of("a healed majority, [1], did not serve"));
        assert_ne!(of("a healed cluster did not serve"), of("the cluster forms: not within 60s"));
    }
}
