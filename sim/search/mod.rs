//! The search: which script to run next, given what the earlier ones have reached.
//!
//! A script that reaches a new [feature](crate::record::reach) is kept. The search then picks a rare feature, and varies
//! the script that has reached it: it mutates the script, or continues it from that moment with new randomness (as
//! Antithesis does). Fresh scripts and the [stored plans](crate::plan::aim) go on beside those.
//!
//! | file | owns |
//! |---|---|
//! | this one | the kept scripts, and the choice of the next |
//! | `budget` | how the CPU time is shared among levels and methods |
//! | `nodes`, `control` | the variations of a script |
//!
//! This module runs nothing. Its caller does, in as many processes as it likes, so two searches differ.

mod budget;
mod control;
mod nodes;

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_model::io::RngStream;
use serde::Serialize;

use self::budget::Budget;
pub use self::budget::Method;
pub use self::nodes::continue_from;
use crate::host::world::Seed;
use crate::plan::aim;
use crate::record::reach::{Feature, Reach};
use crate::run::Mode;
use crate::run::job::{Done, Job};
use crate::run::script::{Level, Script};

/// A pick takes the most promising of so many random features. A larger number favours the rarest more.
const TOURNAMENT: usize = 24;

/// What a search does.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The seed of the first fresh script at each level, and of the search's own choices.
    pub from: u64,
    /// The levels among which it shares its time.
    pub levels: Vec<Level>,
    /// Otherwise it runs only fresh scripts.
    pub learns: bool,
    /// The stored plan that it runs in place of fresh ones.
    pub aim: Option<&'static str>,
}

/// A search under way.
pub struct Search {
    settings: Settings,
    rng: RngStream,
    budget: Budget,
    levels: BTreeMap<Level, Known>,
    /// The stored plans that have not had their turn in this round.
    stored: Vec<&'static str>,
}

/// What the runs of one level have reached.
#[derive(Default)]
struct Known {
    /// The fresh scripts so far.
    seeds: u64,
    /// The position of each feature in `holders`.
    features: BTreeMap<Feature, usize>,
    holders: Vec<Holder>,
}

/// The cheapest way to a feature that is known.
struct Holder {
    kept: Arc<Kept>,
    /// When that script reaches it.
    moment: u32,
    /// The runs that have reached it, and the variations that were made for its sake.
    runs: u32,
    picks: u32,
}

struct Kept {
    script: Script,
    seconds: f64,
    /// Without its features.
    reach: Reach,
}

/// A script that the search wants to be run.
pub struct Attempt {
    /// The run.
    pub job: Job,
    /// Where the script comes from.
    pub method: Method,
    /// The CPU time that the budget has reserved for it.
    reserved: f64,
}

/// What one method has done at one level.
#[derive(Clone, Debug, Serialize)]
pub struct Tally {
    /// The level.
    pub level: Level,
    /// The method.
    pub method: Method,
    /// The runs that have ended.
    pub runs: u64,
    /// Their CPU time.
    pub cpu_seconds: f64,
    /// The features that they were the first to reach.
    pub features: u64,
}

impl Search {
    /// A search that knows nothing yet.
    pub fn new(settings: Settings) -> Self {
        Self {
            rng: Seed(settings.from).rng().stream("search"),
            budget: Budget::new(&settings),
            levels: settings.levels.iter().map(|level| (*level, Known::default())).collect(),
            stored: Vec::new(),
            settings,
        }
    }

    /// The next script to run.
    pub fn propose(&mut self) -> Attempt {
        let (level, mut method) = self.budget.choose();
        let known = self.levels.get_mut(&level).expect("the budget has only these levels");
        if known.holders.is_empty() && method != Method::Stored {
            method = Method::Fresh;
        }
        let script = match method {
            Method::Fresh => {
                let seed = self.settings.from.wrapping_add(known.seeds);
                known.seeds += 1;
                Script::of_seed(seed, level, Mode { aim: self.settings.aim, ..Mode::default() })
            }
            Method::Stored => {
                if self.stored.is_empty() {
                    self.stored.extend(aim::names());
                }
                let name = self.stored.swap_remove(self.rng.range(0, self.stored.len() as u64) as usize);
                Script::of_seed(self.rng.bits() >> 32, level, Mode { aim: Some(name), ..Mode::default() })
            }
            Method::Mutated | Method::Continued => {
                let holder = known.pick(&mut self.rng);
                vary(&holder.kept, holder.moment, method, &mut self.rng)
            }
        };
        let job = Job { wants_reach: true, ..Job::of(script) };
        Attempt { job, method, reserved: self.budget.reserve(level, method) }
    }

    /// Learns from a run. A script that fails is not varied, because that would only find its failure again.
    pub fn learn(&mut self, attempt: &Attempt, done: &Done) {
        let level = attempt.job.script.level();
        let known = self.levels.get_mut(&level).expect("the attempt is this search's");
        let before = known.holders.len();
        if done.symptom.is_none() {
            known.add(&attempt.job.script, done);
        }
        let found = (known.holders.len() - before) as u64;
        self.budget.settle((level, attempt.method), attempt.reserved, done.seconds, found);
    }

    /// What it has done so far.
    pub fn tallies(&self) -> Vec<Tally> {
        self.budget.tallies()
    }
}

impl Known {
    fn add(&mut self, script: &Script, done: &Done) {
        let mut kept = None;
        let mut keep = || {
            let reach = Reach { features: Vec::new(), clients: done.reach.clients.clone(), ..done.reach };
            Arc::clone(
                kept.get_or_insert_with(|| Arc::new(Kept { script: script.clone(), seconds: done.seconds, reach })),
            )
        };
        for (feature, moment) in done.reach.features.iter().copied() {
            let Some(at) = self.features.get(&feature) else {
                self.features.insert(feature, self.holders.len());
                self.holders.push(Holder { kept: keep(), moment, runs: 1, picks: 0 });
                continue;
            };
            let holder = &mut self.holders[*at];
            holder.runs += 1;
            if done.seconds < holder.kept.seconds / 2.0 {
                (holder.kept, holder.moment) = (keep(), moment);
            }
        }
    }

    /// A feature that few runs have reached, that has had few turns, and whose script is cheap.
    fn pick(&mut self, rng: &mut RngStream) -> &Holder {
        let cost = |holder: &Holder| f64::from(holder.runs + 2 * holder.picks) * holder.kept.seconds.sqrt();
        let drawn = (0..TOURNAMENT).map(|_| rng.range(0, self.holders.len() as u64) as usize);
        let best = drawn.min_by(|one, other| cost(&self.holders[*one]).total_cmp(&cost(&self.holders[*other])));
        let holder = &mut self.holders[best.expect("a tournament has entrants")];
        holder.picks += 1;
        holder
    }
}

fn vary(kept: &Kept, moment: u32, method: Method, rng: &mut RngStream) -> Script {
    match (&kept.script, method) {
        (Script::Core(_), _) => unreachable!("the budget gives the core only fresh scripts"),
        (Script::Control(plan), _) => Script::Control(control::continue_from(plan.clone(), moment, rng)),
        (Script::Nodes(script), Method::Continued) => {
            Script::Nodes(nodes::continue_from(script.clone(), moment, &kept.reach, rng))
        }
        (Script::Nodes(script), _) => Script::Nodes(nodes::mutate(script.clone(), &kept.reach, rng)),
    }
}
