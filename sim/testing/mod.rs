//! The test kit, which users know as `cairn::testing::Test`. It runs a whole program on the simulator's own
//! [cluster](crate::cluster), under its faults, and with its search and its shrinking.
//!
//! | file | owns |
//! |---|---|
//! | this one | [`Test`]: the settings, and which cases run |
//! | `handles` | [`Sim`] and [`SimMachine`]: what a test's body does |
//! | `run` | one case, from forming the cluster to its verdict |
//! | `processes` | the members, workers, machines and tasks on their hosts |
//! | `faults` | which faults a case has, and their words |
//! | `runtime`, `web` | tokio and the program's own network on a simulated host |
//! | `panics`, `log` | the checks that every test has |
//! | `watchdog` | the warning for a run that blocks |
//! | `explain` | shrinking a failure, its message and its files |

mod explain;
mod faults;
mod handles;
mod log;
mod panics;
mod processes;
mod run;
mod runtime;
#[cfg(test)]
mod tests;
mod watchdog;
mod web;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::limits::VOTERS_TARGET_MAX;
use cairn_node::NodeBuilder;
use futures_util::future::LocalBoxFuture;

pub use self::handles::{Sim, SimMachine};
use self::run::{Case, Detail, Failure, Outcome};
use crate::run::job::Done;
use crate::run::script::{Level, Script};
use crate::search::{Method, Search, Settings};

const SEED_VARIABLE: &str = "CAIRN_SEED";
const CASE_VARIABLE: &str = "CAIRN_CASE";
const SEARCH_VARIABLE: &str = "CAIRN_SEARCH";
const SEEDS: u64 = 20;
const PATIENCE: Duration = Duration::from_secs(300);
const WORKERS_MAX: usize = 5;

type Configure = Arc<dyn Fn(NodeBuilder) -> NodeBuilder + Send + Sync>;

/// A test that runs a program on simulated machines, in virtual time and under faults, once for each seed.
///
/// ```
/// # use {cairn_sdk::machine::Machine, cairn_sdk::workflow::{Run, Stop}, cairn_sim::testing::Test, std::time::Duration};
/// async fn double(run: Run, number: u32) -> Result<u32, Stop> {
///     run.sleep(Duration::from_secs(3)).await?;
///     Ok(2 * number)
/// }
///
/// async fn serve(machine: Machine) -> Result<(), String> {
///     machine.host().workflow("double", 1, double).serve().await.map_err(|error| error.to_string())
/// }
///
/// Test::new().seeds(2).run(async |sim| {
///     sim.machine("a", serve).await;
///     let run = sim.client().workflow("double").start("1", &21).await.unwrap();
///     sim.inject_faults(Duration::from_secs(10)).await;
///     assert_eq!(run.result().await, Ok(42));
/// });
/// ```
///
/// Besides the test's own assertions, a seed fails if any code panics, if a run is stuck, or if an executor is not
/// deterministic. `docs/guides/testing.md` has the setup and the rules.
///
/// | variable | effect |
/// |---|---|
/// | `CAIRN_SEED=4` | runs that seed alone |
/// | `CAIRN_CASE=FILE` | repeats the case that a failure of this test has saved |
/// | `CAIRN_SEARCH=10m` | searches for that long, in place of the count of seeds |
#[must_use = "a test does nothing until it runs"]
pub struct Test {
    members: usize,
    configure: Configure,
    workers: usize,
    seeds: u64,
    patience: Duration,
    allowed_panics: Vec<String>,
    expected_marks: Vec<String>,
}

/// A test with its body.
struct Setup {
    test: Test,
    /// That of its thread, which Cargo's test runner has from the function.
    name: String,
    body: Box<dyn Fn(Sim) -> LocalBoxFuture<'static, ()> + Send + Sync>,
}

impl Default for Test {
    fn default() -> Self {
        Self::new()
    }
}

impl Test {
    /// A test of 20 seeds, with three members and no workers.
    pub fn new() -> Self {
        Self {
            members: 3,
            configure: Arc::new(|node| node),
            workers: 0,
            seeds: SEEDS,
            patience: PATIENCE,
            allowed_panics: Vec::new(),
            expected_marks: Vec::new(),
        }
    }

    /// Sets the number of members, and their settings, such as their executors. `configure` runs at each start of one.
    ///
    /// # Panics
    /// Unless `count` is 1, 3 or 5.
    pub fn members(self, count: usize, configure: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static) -> Self {
        assert!(count % 2 == 1 && count <= VOTERS_TARGET_MAX, "number of members {count}: must be 1, 3 or 5");
        Self { members: count, configure: Arc::new(configure), ..self }
    }

    /// Sets the number of workers, which run the tasks of [`Sim::program`].
    ///
    /// # Panics
    /// If it is more than 5.
    pub fn workers(self, count: usize) -> Self {
        assert!(count <= WORKERS_MAX, "number of workers {count}: must be from 0 to {WORKERS_MAX}");
        Self { workers: count, ..self }
    }

    /// Sets the number of seeds, which count from 0.
    ///
    /// # Panics
    /// If it is 0.
    pub fn seeds(self, count: u64) -> Self {
        assert!(count > 0, "number of seeds 0: must be at least 1");
        Self { seeds: count, ..self }
    }

    /// Sets the virtual time after which the body counts as hung; the default is five minutes. It counts from the end of
    /// the latest [`Sim::inject_faults`], and leaves out the longest [`Sim::sleep`].
    pub fn patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Lets the program panic, or a run be stuck, with a message that contains `text`. A panic of the test's own body
    /// still fails the seed.
    pub fn allow_panic(mut self, text: &str) -> Self {
        self.allowed_panics.push(text.into());
        self
    }

    /// Fails the test if no seed reaches the `sometimes!` of this name.
    pub fn expect_mark(mut self, name: &str) -> Self {
        self.expected_marks.push(name.into());
        self
    }

    /// Runs `body` for each seed, on a new cluster that has formed. It may run several times for one seed, so create all
    /// state inside it.
    ///
    /// # Panics
    /// If a seed fails. The message says why, lists the faults that the failure needs, and says how to repeat it.
    #[track_caller]
    pub fn run(self, body: impl AsyncFn(Sim) + Send + Sync + 'static) {
        let body = Arc::new(body);
        let body = move |sim| -> LocalBoxFuture<'static, ()> {
            let body = body.clone();
            Box::pin(async move { body(sim).await })
        };
        let name = std::thread::current().name().unwrap_or("test").to_owned();
        let setup = Arc::new(Setup { test: self, name, body: Box::new(body) });
        if let Err(message) = setup.run_all() {
            panic!("{message}");
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn counted(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// Real time, because no simulation runs on the test's own thread.
#[allow(clippy::disallowed_methods)]
fn real_now() -> std::time::Instant {
    std::time::Instant::now()
}

impl Setup {
    fn run_all(self: &Arc<Self>) -> Result<(), String> {
        if let Some(path) = variable(CASE_VARIABLE)
            && let Some(case) = explain::load(self, &path)?
        {
            return explain::repeat(self, &case, &path);
        }
        if let Some(text) = variable(SEED_VARIABLE) {
            let seed = text.parse().map_err(|_| format!("{SEED_VARIABLE}={text:?} is no seed, such as 0 or 17"))?;
            if variable(SEARCH_VARIABLE).is_some() {
                return Err(format!("both {SEED_VARIABLE} and {SEARCH_VARIABLE} are set; unset one"));
            }
            return self.run_twice(seed).map(drop);
        }
        let budget = variable(SEARCH_VARIABLE).map(|text| cairn_jobs::units::span(&text)).transpose();
        let budget = budget.map_err(|why| format!("{SEARCH_VARIABLE}: {why}"))?;
        let began = real_now();
        let mut marks = BTreeSet::from_iter(self.run_twice(0)?.marks.into_keys());
        let mut cases = 1;
        let mut search = Search::new(Settings { from: 1, levels: vec![Level::Nodes], learns: true, aim: None });
        while budget.map_or(cases < self.test.seeds, |budget| began.elapsed() < budget) {
            let outcome = match budget {
                Some(_) => self.search_once(&mut search)?,
                None => self.check(&Case::of_seed(cases), Detail::Verdict)?,
            };
            marks.extend(outcome.marks.into_keys());
            cases += 1;
        }
        eprintln!("{}: {} passed in {:.1?}", self.name, counted(cases, "case"), began.elapsed());
        match self.test.expected_marks.iter().find(|name| !marks.contains(name.as_str())) {
            Some(name) => Err(format!("no case has reached the mark {name:?}, so the test does not cover it")),
            None => Ok(()),
        }
    }

    /// Runs a case, and explains its failure.
    fn check(self: &Arc<Self>, case: &Case, detail: Detail) -> Result<Outcome, String> {
        let outcome = run::run(self, case, detail);
        if outcome.failure.is_some() { Err(explain::shrink(self, outcome)) } else { Ok(outcome) }
    }

    /// Checks that a seed determines its run. Otherwise no failure could be shrunk or repeated.
    fn run_twice(self: &Arc<Self>, seed: u64) -> Result<Outcome, String> {
        let run = || self.check(&Case::of_seed(seed), Detail::Events);
        let (mut first, mut second) = (run()?, run()?);
        // A library that sets itself up at its first use may change the order of hash maps, in that run only.
        if first.events != second.events {
            (first, second) = (second, run()?);
        }
        if first.events == second.events { Ok(first) } else { Err(explain::difference(seed, &first, &second)) }
    }

    /// Runs a new seed, or a variation of a case that has reached something rare.
    fn search_once(self: &Arc<Self>, search: &mut Search) -> Result<Outcome, String> {
        let mut attempt = search.propose();
        let Script::Nodes(script) = &attempt.job.script else { unreachable!("the search has only this level") };
        let case = match attempt.method {
            Method::Fresh | Method::Stored => Case::of_seed(script.seed),
            Method::Mutated | Method::Continued => Case::of_script(script.clone()),
        };
        let began = real_now();
        let outcome = self.check(&case, Detail::Reach)?;
        attempt.job.script = Script::Nodes(outcome.case.script.clone());
        let done = Done { seconds: began.elapsed().as_secs_f64(), reach: outcome.reach.clone(), ..Done::default() };
        search.learn(&attempt, &done);
        Ok(outcome)
    }

    /// Whether the test allows a panic with this message.
    fn allows(&self, failure: &Failure) -> bool {
        self.test.allowed_panics.iter().any(|text| failure.text.contains(text))
    }
}
