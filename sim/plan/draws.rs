//! What a seed draws for whole nodes besides its [`Plan`], as data: the further loads, the randomness of their clients, and
//! the small limits. A case that keeps these has the same loads under any seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_model::io::{Rng, RngStream};
use serde::{Deserialize, Serialize};

use super::{Plan, limits, one_machine};
use crate::host::world::Seed;
use crate::record::reach;

/// The loads' part of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Draws {
    /// The loads that run besides those of the plan.
    pub loads: BTreeSet<Extra>,
    /// Seeds what each client does.
    pub clients: u64,
    /// The clients that have another seed, by the label of their random stream.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub redrawn: BTreeMap<String, u64>,
    /// The limits that are small, with their values.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, u8>,
}

/// A load that a [`Plan`] has no field for, or that runs in some plans without its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Extra {
    /// Operators of four services. Like the next five, it needs a plan with submitters.
    Services,
    /// Backups of volumes, beside the services.
    VolumeBackups,
    /// Clients of one VM.
    Vm,
    /// Schedules and pipelines.
    Jobs,
    /// Workflows and their hosts.
    Workflows,
    /// A client that follows the output of tasks.
    Output,
    /// An operator who reads the list of problems.
    Problems,
    /// Backups of the servers.
    ServerBackups,
    /// The restore of a small cluster of its own.
    Restore,
    /// Routes and certificates, on a small cluster of their own.
    Sites,
    /// Good and bad versions of an application of actors.
    Deploys,
    /// Callers that time their requests while one machine fails. It needs a plan that was drawn for it.
    Failover,
    /// The members' wall clocks agree until a fault steps one, so that no timer may be early.
    SyncedClocks,
    /// The procedures of the command line on a Compose project, on a small cluster of their own.
    Projects,
    /// Servers with one list of peers, which are started, wiped and cut off in any order.
    Peers,
    /// Deploys that fail, hosts that join a backlog, and loads above capacity, on a small cluster of their own.
    Capacity,
    /// An operator on call, with one incident and a webhook, on a small cluster of its own.
    Incidents,
}

/// Each load with the label of its draw, its share of the seeds in thousandths, and the stored plan that always has it.
const EXTRAS: [(Extra, &str, u64, &str); 17] = [
    (Extra::Services, "services", 200, BACKUPS),
    (Extra::VolumeBackups, "has backups of volumes", 400, BACKUPS),
    (Extra::Vm, "vms", 300, ""),
    (Extra::Jobs, "jobs", 250, ""),
    (Extra::Workflows, "workflows", 250, ""),
    (Extra::Output, "follower", 300, ""),
    (Extra::Problems, "operator of problems", 300, ""),
    (Extra::ServerBackups, "has backups of servers", 100, BACKUPS),
    (Extra::Restore, "has a restore", 60, BACKUPS),
    (Extra::Sites, "has sites", 30, "sites-and-certificates"),
    (Extra::Deploys, "has deploys", 50, "actors-that-are-deployed"),
    (Extra::Failover, "", 0, one_machine::NAME),
    (Extra::SyncedClocks, "has synced clocks", 150, "timers-through-outages-and-a-wrong-clock"),
    (Extra::Projects, "has a project", 60, ""),
    (Extra::Peers, "has peers", 60, ""),
    (Extra::Capacity, "has loads above capacity", 120, ""),
    (Extra::Incidents, "has an incident", 60, ""),
];
const NEED_SUBMITTERS: [Extra; 5] = [Extra::Services, Extra::Vm, Extra::Jobs, Extra::Workflows, Extra::Output];
const BACKUPS: &str = "backups-and-restores";

impl Extra {
    /// Those that suit any plan whose keys have no quota.
    pub(crate) fn general() -> Vec<Self> {
        EXTRAS
            .iter()
            .map(|(extra, ..)| *extra)
            .filter(|it| ![Self::Failover, Self::SyncedClocks].contains(it))
            .collect()
    }

    /// The loads that a seed's randomness adds to a plan.
    pub(crate) fn draw(rng: &Rng, plan: &Plan) -> BTreeSet<Self> {
        let mut loads = BTreeSet::new();
        for (extra, label, permille, aim) in EXTRAS {
            if plan.aim.as_deref() == Some(aim) || rng.stream(label).chance(permille) {
                loads.insert(extra);
            }
        }
        if plan.submitters == 0 {
            loads.retain(|extra| !NEED_SUBMITTERS.contains(extra));
        }
        if !plan.runs_services(&loads) {
            loads.remove(&Self::VolumeBackups);
        }
        // Callers are timed without other work on their cluster.
        if loads.contains(&Self::Failover) {
            loads.remove(&Self::Deploys);
        }
        loads
    }
}

impl Draws {
    /// What a seed draws for a plan. A case that has only these two runs with it.
    pub fn of(seed: Seed, plan: &Plan) -> Self {
        let rng = seed.rng();
        Self { loads: Extra::draw(&rng, plan), clients: seed.0, redrawn: BTreeMap::new(), limits: limits::draw(&rng) }
    }

    pub(crate) fn has(&self, extra: Extra) -> bool {
        self.loads.contains(&extra)
    }

    /// The random stream of a client. Do not rename labels: a case's run depends on them.
    pub(crate) fn stream(&self, label: &str) -> RngStream {
        reach::note_client(label);
        Seed(self.redrawn.get(label).copied().unwrap_or(self.clients)).rng().stream(label)
    }

    /// Checks that a user has named only limits that may be small.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (name, value) in &self.limits {
            if !limits::NAMES.contains(&&**name) {
                return Err(format!("there is no limit {name}; the limits are {}", limits::NAMES.join(", ")));
            }
            if *value == 0 {
                return Err(format!("the limit {name} is 0, and must be from 1 to {}", u8::MAX));
            }
        }
        Ok(())
    }
}

impl fmt::Display for Draws {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.loads.is_empty() {
            let names = Vec::from_iter(
                self.loads.iter().map(|extra| serde_json::to_string(extra).expect("a name is JSON").replace('"', "")),
            );
            writeln!(f, "further loads: {}", names.join(", "))?;
        }
        if !self.limits.is_empty() {
            let limits = Vec::from_iter(self.limits.iter().map(|(name, value)| format!("{name} = {value}")));
            writeln!(f, "small limits: {}", limits.join(", "))?;
        }
        Ok(())
    }
}
