//! Shrinks the parts of a [`Script`] that a [`Case`] does not have.

use std::cell::Cell;

use cairn_harness::{Moment, Room, Step};

use super::{Case, shrink};
use crate::plan::draws::Draws;
use crate::run::script::{NodesScript, Script};

/// Shrinks a script while `shows` stays true of it. `go_on` gets the number of candidates tried, and can end the search.
/// `progress` gets each smaller script and that number.
pub fn shrink_script(
    script: Script,
    shows: &(dyn Fn(&Script) -> bool + Sync),
    go_on: &dyn Fn(usize) -> bool,
    progress: &dyn Fn(&Script, usize),
) -> Script {
    let shrinker = Shrinker { shows, go_on, progress, tried: Cell::new(0) };
    match script {
        Script::Core(case) => Script::Core(shrinker.case(case, &Script::Core)),
        Script::Control(plan) => Script::Control(shrinker.control(plan)),
        Script::Nodes(script) => Script::Nodes(shrinker.nodes(script)),
    }
}

struct Shrinker<'a> {
    shows: &'a (dyn Fn(&Script) -> bool + Sync),
    go_on: &'a dyn Fn(usize) -> bool,
    progress: &'a dyn Fn(&Script, usize),
    tried: Cell<usize>,
}

impl Shrinker<'_> {
    /// Makes a change, and keeps it if the failure stays.
    fn attempt<T: Clone + PartialEq>(
        &self,
        best: &mut T,
        script: fn(T) -> Script,
        change: impl FnOnce(&mut T),
    ) -> bool {
        let mut changed = best.clone();
        change(&mut changed);
        if changed == *best || !(self.go_on)(self.tried.get()) {
            return false;
        }
        self.tried.set(self.tried.get() + 1);
        let candidate = script(changed.clone());
        let shows = (self.shows)(&candidate);
        if shows {
            (self.progress)(&candidate, self.tried.get());
            *best = changed;
        }
        shows
    }

    fn case(&self, case: Case, script: &(dyn Fn(Case) -> Script + Sync)) -> Case {
        let (before, shows) = (self.tried.get(), self.shows);
        let go_on = |tried| {
            self.tried.set(before + tried);
            (self.go_on)(before + tried)
        };
        let mut progress = |case: &Case, tried| (self.progress)(&script(case.clone()), before + tried);
        shrink(case, &|case| shows(&script(case.clone())), &go_on, &mut progress)
    }

    /// The loads keep their draws while the plan is tried under other seeds.
    fn nodes(&self, mut script: NodesScript) -> NodesScript {
        self.draws(&mut script);
        let case = Case { seed: script.seed, plan: script.plan.clone() };
        let with = |Case { seed, plan }| NodesScript { seed, plan, ..script.clone() };
        let mut script = with(self.case(case, &|case| Script::Nodes(with(case))));
        self.draws(&mut script);
        script
    }

    fn draws(&self, script: &mut NodesScript) {
        let Draws { loads, limits, .. } = script.draws.clone();
        self.attempt(script, Script::Nodes, |script| script.branches.clear());
        self.attempt(script, Script::Nodes, |script| script.draws.redrawn.clear());
        if !self.attempt(script, Script::Nodes, |script| script.draws.loads.clear()) {
            for load in &loads {
                self.attempt(script, Script::Nodes, |script| _ = script.draws.loads.remove(load));
            }
        }
        if !self.attempt(script, Script::Nodes, |script| script.draws.limits.clear()) {
            for name in limits.keys() {
                self.attempt(script, Script::Nodes, |script| _ = script.draws.limits.remove(name));
            }
        }
    }

    /// Leaves out ever smaller groups of steps, from the end: the steps after the failure cost nothing to lose.
    fn control(&self, mut plan: cairn_harness::Plan) -> cairn_harness::Plan {
        loop {
            let before = plan.clone();
            let mut size = plan.steps.len().div_ceil(2);
            while size > 0 {
                let mut end = plan.steps.len();
                while end > 0 {
                    let start = end.saturating_sub(size);
                    self.attempt(&mut plan, Script::Control, |plan| drop(plan.steps.drain(start..end)));
                    end = start;
                }
                size /= 2;
            }
            self.attempt(&mut plan, Script::Control, |plan| plan.setup.moment = None);
            self.attempt(&mut plan, Script::Control, |plan| {
                plan.setup.moment = plan.setup.moment.and(Some(Moment::Steady))
            });
            self.attempt(&mut plan, Script::Control, |plan| plan.setup.room = Room::Ample);
            for at in 0..plan.steps.len() {
                self.attempt(&mut plan, Script::Control, |plan| {
                    if let Step::Command(command) = &mut plan.steps[at] {
                        command.is_extreme = false;
                    }
                });
            }
            if plan == before {
                return plan;
            }
        }
    }
}
