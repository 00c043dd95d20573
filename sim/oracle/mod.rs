//! The properties that must hold: one per file, each with its source.
//!
//! An oracle implements [`Oracle`] and has a line in [`Oracles::all`]. It sees outgoing messages, applied entries,
//! durable disk contents and, at the end, the clients' records. It shares no code with what it checks, except for
//! decoding formats.
//!
//! Some properties are visible to only one component, and are not in that list: [`attempts`] and `processes` are called
//! by the simulated processes, [`answered`] by a client, `audit`, `serving`, [`fail_stops`] and [`budget`] by the
//! cluster, [`outcomes`], [`jobs`], [`objects`], `placement`, `problems`, [`services`], `teams` and [`workflows`] by
//! their loads.

pub mod actors;
pub mod answered;
pub mod attempts;
pub(crate) mod audit;
pub mod authorization;
pub mod auto_compaction;
pub mod bounds;
pub mod budget;
pub mod canonical;
pub mod chores;
pub mod deploys;
pub mod determinism;
pub mod digest;
pub mod disks;
pub mod election;
pub mod exactly_once;
pub(crate) mod executors;
pub mod fail_stops;
pub mod failover;
pub mod far;
pub mod formats;
pub(crate) mod guest;
pub mod jobs;
pub mod key_leases;
pub mod linearizable;
pub(crate) mod lists;
pub mod logs;
pub mod membership;
pub mod monotonic;
pub(crate) mod networks;
pub mod objects;
pub mod outcomes;
pub(crate) mod placement;
pub(crate) mod problems;
pub(crate) mod processes;
pub mod promise;
pub mod quota;
pub mod recovery;
pub mod reports;
pub(crate) mod repositories;
pub mod revisions;
pub(crate) mod served;
pub mod services;
pub(crate) mod serving;
pub mod sessions;
pub(crate) mod space;
pub(crate) mod teams;
pub mod timers;
pub mod tuples;
pub(crate) mod volume_backups;
pub mod watch;
pub mod watches;
pub mod worker_leases;
pub mod workflows;

use std::any::Any;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::entry::{Entry, Outcome};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use madsim::time::TimeHandle;
use raft::eraftpb::Message;

use crate::host::world::Host;
use crate::load::Loads;
use crate::plan::Plan;
use crate::record::history::{Interval, Record};

/// A property that must hold. An oracle implements the hooks that it needs, and reports to `violations`.
#[allow(unused_variables)] // the default hooks do nothing
pub trait Oracle: Any + Send {
    /// The oracle's name in CPU time measurements.
    fn name(&self) -> &'static str {
        std::any::type_name::<Self>()
    }

    /// A message leaves a member.
    fn on_message(&mut self, message: &Message, disks: &mut dyn Disks, violations: &Violations) {}

    /// A member has applied an entry. Most oracles count only the first that does.
    fn on_applied(&mut self, applied: &Applied<'_>, disks: &mut dyn Disks, violations: &Violations) {}

    /// A member has installed a snapshot.
    fn on_installed(&mut self, member: NodeId, index: Index, digest: u64, violations: &Violations) {}

    /// A leader answers reads under the lease that it has in a term.
    fn on_lease(&mut self, leader: NodeId, term: Term, violations: &Violations) {}

    /// A member reports its Raft status.
    fn on_status(
        &mut self,
        life: (NodeId, Incarnation),
        status: &Status,
        disks: &mut dyn Disks,
        violations: &Violations,
    ) {
    }

    /// Faults and load have ended, and nothing has been healed yet.
    fn after_load(&self, evidence: &Evidence<'_>, violations: &Violations) {}

    /// The run has ended.
    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {}

    /// Called for each server's host, after the run has ended and all hosts are off.
    fn on_disk(&self, host: &Host, evidence: &Evidence<'_>, violations: &Violations) {}
}

/// An entry that a member has applied.
pub struct Applied<'a> {
    /// The member.
    pub member: NodeId,
    /// The entry.
    pub entry: &'a Entry,
    /// The entry's replies, and the state's digest after it.
    pub outcome: &'a Outcome,
    /// When it was applied, in simulation time.
    pub at: Duration,
    /// The sorted ids of voters and learners, as of the previous entry.
    pub servers: &'a [u64],
}

/// The members' durable logs, as a restart would find them.
pub trait Disks {
    /// Describes what a message promises that is not durable on its sender's disk, if anything.
    fn broken(&mut self, message: &Message) -> Option<String>;

    /// A member's durable commit index, possibly stale if it is at least `enough`; `None` if the disk cannot be
    /// checked.
    fn commit(&mut self, member: NodeId, enough: Index) -> Option<Index>;

    /// A member's last durable log index, possibly stale if it is at least `enough`; `None` if the disk cannot be
    /// checked.
    fn last(&mut self, member: NodeId, enough: Index) -> Option<Index>;

    /// Whether a member's disk has the log up to this leader's commit index.
    fn holds(&mut self, member: NodeId, leader: &Status) -> bool;
}

/// The data that oracles check when the load or the run has ended.
pub struct Evidence<'a> {
    /// The run's plan.
    pub plan: &'a Plan,
    /// The history of key operations.
    pub records: &'a [Record],
    /// The loads, with their clients' other records.
    pub loads: &'a Loads,
    /// The oracles, with the state that they collected during the run.
    pub oracles: &'a Oracles,
    /// When disks were full.
    pub full_disks: &'a [Interval],
}

/// The oracles of a run, in the order in which they are called.
pub struct Oracles(Vec<Box<dyn Oracle>>);

impl Oracles {
    /// Creates all oracles.
    pub fn all() -> Self {
        let mut all = Self::of_consensus();
        all.0.extend([
            Box::<sessions::Sessions>::default() as Box<dyn Oracle>,
            Box::<worker_leases::WorkerLeases>::default(),
            Box::<reports::Reports>::default(),
            Box::<formats::Formats>::default(),
            Box::<auto_compaction::AutoCompaction>::default(),
            Box::<timers::ClockSwitches>::default(),
            Box::<audit::Orders>::default(),
            Box::<space::Space>::default(),
            Box::new(far::Far),
            Box::<failover::Recovery>::default(),
            Box::new(exactly_once::ExactlyOnce),
            Box::new(linearizable::Linearizable),
            Box::new(revisions::Revisions),
            Box::new(quota::Quota),
            Box::new(authorization::Authorization),
            Box::<key_leases::KeyLeases>::default(),
            Box::new(watches::Watches),
            Box::new(actors::Promises),
            Box::new(deploys::Promises),
            Box::new(tuples::Promises),
            Box::<executors::Versions>::default(),
            Box::new(disks::Durability),
            Box::new(bounds::Bounds),
        ]);
        all
    }

    /// Creates the oracles that need only the commands of the log, and their replies.
    pub(crate) fn of_log() -> Self {
        Self(vec![
            Box::<sessions::Sessions>::default(),
            Box::<worker_leases::WorkerLeases>::default(),
            Box::<reports::Reports>::default(),
            Box::<audit::Orders>::default(),
            Box::<key_leases::KeyLeases>::default(),
        ])
    }

    /// Creates the oracles of a user's test: the comparison of states, and those whose records the faults read.
    pub(crate) fn of_test_kit() -> Self {
        Self(vec![
            Box::<canonical::Canonical>::default(),
            Box::<digest::Digests>::default(),
            Box::<membership::Membership>::default(),
            Box::<sessions::Sessions>::default(),
            Box::<formats::Formats>::default(),
        ])
    }

    /// Creates the oracles that need only the consensus core.
    pub fn of_consensus() -> Self {
        Self(vec![
            Box::<promise::Promises>::default(),
            Box::<election::Elections>::default(),
            Box::<monotonic::Monotonic>::default(),
            Box::<canonical::Canonical>::default(),
            Box::<digest::Digests>::default(),
            Box::<membership::Membership>::default(),
        ])
    }

    /// The oracle of type `T`.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get<T: Oracle>(&self) -> &T {
        let mut all = self.0.iter().map(|oracle| &**oracle as &dyn Any);
        all.find_map(|oracle| oracle.downcast_ref()).expect("the oracle is in the list")
    }

    /// The oracle of type `T`, for passing it input that has no hook.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get_mut<T: Oracle>(&mut self) -> &mut T {
        let mut all = self.0.iter_mut().map(|oracle| &mut **oracle as &mut dyn Any);
        all.find_map(|oracle| oracle.downcast_mut()).expect("the oracle is in the list")
    }

    /// Iterates over the oracles.
    pub fn each(&self) -> impl Iterator<Item = &dyn Oracle> {
        self.0.iter().map(|oracle| &**oracle)
    }

    /// Iterates over the oracles mutably, to deliver events.
    pub fn each_mut(&mut self) -> impl Iterator<Item = &mut Box<dyn Oracle>> {
        self.0.iter_mut()
    }
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property's name.
    pub oracle: &'static str,
    /// What was seen.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.oracle, self.what)
    }
}

/// The violations of a run, in order.
#[derive(Default)]
pub struct Violations(Mutex<Vec<(Option<Duration>, Violation)>>);

impl Violations {
    /// Records a violation.
    pub fn add(&self, oracle: &'static str, what: String) {
        let now = TimeHandle::try_current().map(|time| time.elapsed());
        self.0.lock().unwrap().push((now, Violation { oracle, what }));
    }

    /// The violations so far.
    pub fn all(&self) -> Vec<Violation> {
        self.0.lock().unwrap().iter().map(|(_, violation)| violation.clone()).collect()
    }

    /// When a violation was first recorded here, in simulation time.
    pub(crate) fn time_of(&self, violation: &Violation) -> Option<Duration> {
        self.0.lock().unwrap().iter().find(|(_, other)| other == violation)?.0
    }
}

/// Stands in for disks where a run has none: only the listed members hold the log.
pub(crate) struct HeldBy<'a>(pub(crate) &'a [u64]);

impl Disks for HeldBy<'_> {
    fn broken(&mut self, _: &Message) -> Option<String> {
        None
    }

    fn commit(&mut self, _: NodeId, _: Index) -> Option<Index> {
        None
    }

    fn last(&mut self, _: NodeId, _: Index) -> Option<Index> {
        None
    }

    fn holds(&mut self, member: NodeId, _: &Status) -> bool {
        self.0.contains(&member.0)
    }
}

#[cfg(test)]
impl<'a> Applied<'a> {
    /// An entry that a member has applied at the beginning of a run.
    pub(crate) fn by(member: NodeId, entry: &'a Entry, outcome: &'a Outcome) -> Self {
        Self { member, entry, outcome, at: Duration::ZERO, servers: &[] }
    }
}
