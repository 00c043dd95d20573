//! Everything that decides a run, at any level of the simulator. It is what a case file holds.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::shrink::Case;
use super::{Mode, Report, Verdict, run_nodes};
use crate::bugs::mutant;
use crate::host::world::{self, Seed};
use crate::plan::Plan;
use crate::plan::draws::Draws;
use crate::record::reach::{self, Reach};
use crate::{consensus, control};

/// How much of the product a run has. The less it has, the more runs fit into a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Level {
    /// The consensus core, on [models](crate::consensus) of all else.
    Core,
    /// The state, the controllers and the scheduler, without Raft.
    Control,
    /// Whole nodes.
    #[default]
    Nodes,
}

impl Level {
    /// All levels.
    pub const ALL: [Self; 3] = [Self::Core, Self::Control, Self::Nodes];

    /// Its name on the command line and in case files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Core => "core",
            Self::Control => "control",
            Self::Nodes => "nodes",
        }
    }
}

/// A run, as data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "level", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Script {
    /// A run of the consensus core.
    Core(Case),
    /// A run of the control plane.
    Control(cairn_harness::Plan),
    /// A run of whole nodes.
    Nodes(NodesScript),
}

/// A run of whole nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodesScript {
    /// Seeds the order of tasks, the network and the disks.
    pub seed: u64,
    /// The cluster, its load and its faults.
    pub plan: Plan,
    /// The rest of the load.
    pub draws: Draws,
    /// The moments from which the network has other randomness than the seed's, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub branches: Vec<Branch>,
}

/// Until this moment, a run is the same as without its branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Branch {
    /// Since the start of the run.
    pub at: Duration,
    /// Seeds the network from then on.
    pub seed: u64,
}

impl From<Case> for NodesScript {
    fn from(Case { seed, plan }: Case) -> Self {
        Self { seed, draws: Draws::of(Seed(seed), &plan), plan, branches: Vec::new() }
    }
}

impl Script {
    /// The script that a seed draws. Of `mode`, only the aim and the omitted faults count.
    pub fn of_seed(seed: u64, level: Level, mode: Mode) -> Self {
        match level {
            Level::Core => Self::Core(Case::of_seed(seed, Mode { model: true, ..mode })),
            Level::Control => Self::Control(cairn_harness::Plan::draw(&mut Seed(seed).rng().stream("control"))),
            Level::Nodes => Self::Nodes(Case::of_seed(seed, Mode { model: false, ..mode }).into()),
        }
    }

    /// Its level.
    pub fn level(&self) -> Level {
        match self {
            Self::Core(_) => Level::Core,
            Self::Control(_) => Level::Control,
            Self::Nodes(_) => Level::Nodes,
        }
    }

    /// Its seed and its plan, unless it is of the control plane.
    pub fn parts(&self) -> Option<(u64, &Plan)> {
        match self {
            Self::Core(Case { seed, plan }) | Self::Nodes(NodesScript { seed, plan, .. }) => Some((*seed, plan)),
            Self::Control(_) => None,
        }
    }

    /// Checks what a user may have written, except for the bounds of its plan.
    ///
    /// # Errors
    /// It cannot be run.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::Core(Case { plan, .. }) => {
                for (_, fault) in &plan.faults {
                    if !consensus::is_modelled(fault) || fault.places().iter().any(|node| *node >= plan.nodes) {
                        return Err(format!("{fault:?} needs whole nodes, and the level is core"));
                    }
                }
                Ok(())
            }
            Self::Control(plan) => plan.check(),
            Self::Nodes(script) if !script.branches.is_sorted_by_key(|branch| branch.at) => {
                Err("the branches must be sorted by time".into())
            }
            Self::Nodes(script) => script.draws.check(),
        }
    }

    /// Runs it.
    pub fn run(&self, mode: Mode) -> Report {
        self.run_and_record(mode, false).0
    }

    /// Runs it, and returns what it has reached if that is wanted.
    pub fn run_and_record(&self, mode: Mode, wants_reach: bool) -> (Report, Reach) {
        let (seed, script) = (Seed(self.parts().map_or(0, |(seed, _)| seed)), self.clone());
        let run = move || {
            mutant::switch_on(mode.mutant);
            reach::record(wants_reach, || match script {
                Self::Core(case) => consensus::run(seed, case.plan, mode),
                Self::Control(plan) => control::run(&plan, mode),
                Self::Nodes(script) => run_nodes(script, mode),
            })
        };
        let (report, reach) = world::on_a_thread(seed, run).unwrap_or_else(|panic| {
            let plan = self.parts().map_or_else(|| Plan::quiet(1), |(_, plan)| plan.clone());
            (Report::empty(plan, Verdict::Crash(format!("the run panicked: {panic}"))), Reach::default())
        });
        (Report { seed, ..report }, reach)
    }

    /// The line or lines that end the output of a run.
    pub fn summary(&self, report: &Report) -> String {
        let Self::Control(plan) = self else { return report.to_string() };
        let Report {
            verdict, elapsed, operations: (_, commands), attempts: (attempts, _), trace: (hash, entries), ..
        } = report;
        format!(
            "{verdict}; {} steps, {:.1} s, {commands} commands, {attempts} attempts began, trace {hash:016x} of {entries} entries",
            plan.steps.len(),
            elapsed.as_secs_f64()
        )
    }

    /// How large it is, in words.
    pub fn size(&self) -> String {
        match self {
            Self::Control(plan) => format!("{} steps", plan.steps.len()),
            Self::Core(Case { plan, .. }) | Self::Nodes(NodesScript { plan, .. }) => {
                let operations = plan.clients as u64 * plan.operations + plan.submitters as u64 * plan.tasks;
                let size = format!("{} faults, {operations} operations, {} nodes", plan.faults.len(), plan.nodes);
                let Self::Nodes(NodesScript { draws, .. }) = self else { return size };
                format!("{size}, {} further loads, {} small limits", draws.loads.len(), draws.limits.len())
            }
        }
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Core(case) => write!(f, "{}", case.plan),
            Self::Control(plan) => write!(f, "{plan}"),
            Self::Nodes(NodesScript { plan, draws, branches, .. }) => {
                write!(f, "{plan}{draws}")?;
                for branch in branches {
                    writeln!(
                        f,
                        "the network has new randomness from {:.3} s after the start",
                        branch.at.as_secs_f64()
                    )?;
                }
                Ok(())
            }
        }
    }
}
