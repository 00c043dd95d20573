//! Shares the CPU time of a search among its levels, and within a level among the methods.
//!
//! Each has a fixed part, so that none starves. The rest goes to those that have lately found most for their time.

use serde::Serialize;

use super::{Settings, Tally};
use crate::run::script::Level;

/// The part of a level's time that each of its methods gets at least.
const METHOD_FLOOR: f64 = 0.05;
/// A find counts half as much after its method has had so many more CPU seconds.
const HALF_LIFE: f64 = 20.0;

/// Where a script comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// A seed has drawn it.
    Fresh,
    /// A [stored plan](crate::plan::aim) runs under a new seed.
    Stored,
    /// A kept script has been changed.
    Mutated,
    /// A kept script runs until it reaches a rare feature, and goes on otherwise.
    Continued,
}

/// The part of all time that a level gets at least. More than half of the mutants that a search reaches need whole nodes.
fn floor(level: Level) -> f64 {
    match level {
        Level::Core => 0.03,
        Level::Control => 0.1,
        Level::Nodes => 0.7,
    }
}

/// The CPU seconds that a run is taken to need before any has ended.
fn usual_seconds(level: Level) -> f64 {
    if level == Level::Nodes { 2.5 } else { 0.03 }
}

/// One method at one level.
struct Arm {
    tally: Tally,
    /// The CPU time of its runs under way.
    reserved: f64,
    /// Its finds and its time, the older ones with less weight.
    recent_finds: f64,
    recent_seconds: f64,
}

impl Arm {
    /// Finds in a CPU second. One that has not run yet counts as promising.
    fn rate(&self) -> f64 {
        (self.recent_finds + 1.0) / (self.recent_seconds + usual_seconds(self.tally.level))
    }

    fn spent(&self) -> f64 {
        self.tally.cpu_seconds + self.reserved
    }
}

pub(super) struct Budget(Vec<Arm>);

impl Budget {
    pub(super) fn new(settings: &Settings) -> Self {
        let mut arms = Vec::new();
        for level in settings.levels.iter().copied() {
            let methods: &[Method] = match level {
                _ if !settings.learns => &[Method::Fresh],
                Level::Nodes if settings.aim.is_none() => {
                    &[Method::Fresh, Method::Stored, Method::Mutated, Method::Continued]
                }
                // At the cheaper levels, mutation finds less than fresh scripts do. A run of the core cannot be continued.
                Level::Core => &[Method::Fresh],
                Level::Control => &[Method::Fresh, Method::Continued],
                Level::Nodes => &[Method::Fresh, Method::Mutated, Method::Continued],
            };
            for method in methods.iter().copied() {
                let tally = Tally { level, method, runs: 0, cpu_seconds: 0.0, features: 0 };
                arms.push(Arm { tally, reserved: 0.0, recent_finds: 0.0, recent_seconds: 0.0 });
            }
        }
        Self(arms)
    }

    fn of(&self, level: Level) -> impl Iterator<Item = &Arm> {
        self.0.iter().filter(move |arm| arm.tally.level == level)
    }

    /// The level and the method that are furthest behind their share.
    pub(super) fn choose(&self) -> (Level, Method) {
        let levels = Level::ALL.into_iter().filter(|level| self.of(*level).next().is_some());
        let levels = levels.map(|level| {
            let rate = self.of(level).map(Arm::rate).fold(0.0, f64::max);
            Claim { of: level, spent: self.of(level).map(Arm::spent).sum(), floor: floor(level), rate }
        });
        let level = most_behind(levels.collect());
        let claim =
            |arm: &Arm| Claim { of: arm.tally.method, spent: arm.spent(), floor: METHOD_FLOOR, rate: arm.rate() };
        (level, most_behind(self.of(level).map(claim).collect()))
    }

    fn arm(&mut self, level: Level, method: Method) -> &mut Arm {
        let is_it = |arm: &&mut Arm| (arm.tally.level, arm.tally.method) == (level, method);
        self.0.iter_mut().find(is_it).expect("every level has fresh scripts, and the rest was chosen here")
    }

    /// Counts a run that begins, so that parallel ones do not all go to the same arm. Returns its expected time.
    pub(super) fn reserve(&mut self, level: Level, method: Method) -> f64 {
        let arm = self.arm(level, method);
        let expected = (arm.tally.cpu_seconds + usual_seconds(level)) / (arm.tally.runs + 1) as f64;
        arm.reserved += expected;
        expected
    }

    /// Counts a run that has ended.
    pub(super) fn settle(&mut self, (level, method): (Level, Method), reserved: f64, seconds: f64, finds: u64) {
        let arm = self.arm(level, method);
        // A run that has died reports no time.
        let seconds = if seconds > 0.0 { seconds } else { reserved };
        let weight = 0.5_f64.powf(seconds / HALF_LIFE);
        arm.reserved -= reserved;
        arm.recent_finds = arm.recent_finds * weight + finds as f64;
        arm.recent_seconds = arm.recent_seconds * weight + seconds;
        arm.tally.runs += 1;
        arm.tally.cpu_seconds += seconds;
        arm.tally.features += finds;
    }

    pub(super) fn tallies(&self) -> Vec<Tally> {
        self.0.iter().map(|arm| arm.tally.clone()).collect()
    }
}

/// A level's or a method's claim on time.
struct Claim<T> {
    of: T,
    spent: f64,
    floor: f64,
    rate: f64,
}

fn most_behind<T>(claims: Vec<Claim<T>>) -> T {
    let free = 1.0 - claims.iter().map(|claim| claim.floor).sum::<f64>();
    let rates: f64 = claims.iter().map(|claim| claim.rate).sum();
    let lead = |claim: &Claim<T>| claim.spent / (claim.floor + free * claim.rate / rates);
    claims.into_iter().min_by(|one, other| lead(one).total_cmp(&lead(other))).expect("a search has a level").of
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The share of the time that each method of the control plane gets, if they find so much in each run.
    fn shares(finds: [u64; 2]) -> Vec<f64> {
        let mut budget = Budget::new(&Settings { from: 0, levels: vec![Level::Control], learns: true, aim: None });
        for _ in 0..3_000 {
            let (level, method) = budget.choose();
            let reserved = budget.reserve(level, method);
            let arm = budget.tallies().iter().position(|tally| tally.method == method).unwrap();
            budget.settle((level, method), reserved, 0.1, finds[arm]);
        }
        budget.tallies().iter().map(|tally| (tally.cpu_seconds / 15.0).round() * 0.05).collect()
    }

    #[test]
    fn the_method_that_finds_most_gets_most_time_and_none_starves() {
        let is_near =
            |shares: Vec<f64>, expected: [f64; 2]| shares.iter().zip(expected).all(|(a, b)| (a - b).abs() < 0.03);
        assert!(is_near(shares([5, 5]), [0.5, 0.5]));
        assert!(is_near(shares([0, 9]), [0.05, 0.95]));
    }
}
