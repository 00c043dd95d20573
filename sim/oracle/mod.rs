//! What must be true, one property a file, each with its source.
//!
//! An oracle implements [`Oracle`] and has a line in [`Oracles::all`]. It sees what leaves a host, what a member says that it applied,
//! what is durable on a disk, and, at the end, what clients noted. It shares no code with what it checks, but for reading formats.
//!
//! Some properties are checked where only one place can see them, and have no line in the list: [`attempts`] is told by the simulated
//! processes, [`answered`] by a client, [`fail_stops`] and [`budget`] by the cluster, [`outcomes`],
//! [`jobs`], [`objects`], `placement`, `problems`, [`services`], `teams` and [`workflows`] by their loads.

pub mod actors;
pub mod answered;
pub mod attempts;
pub mod authorization;
pub mod auto_compaction;
pub mod bounds;
pub mod budget;
pub mod canonical;
pub mod chores;
pub mod determinism;
pub mod digest;
pub mod disks;
pub mod election;
pub mod exactly_once;
pub(crate) mod executors;
pub mod fail_stops;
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
pub mod promise;
pub mod quota;
pub mod recovery;
pub mod revisions;
pub(crate) mod served;
pub mod services;
pub mod sessions;
pub(crate) mod teams;
pub mod tuples;
pub mod watch;
pub mod watches;
pub mod worker_leases;
pub mod workflows;

use std::any::Any;
use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use raft::eraftpb::Message;

use crate::entry::{Entry, Outcome};
use crate::ids::{Incarnation, Index, NodeId, Term};
use crate::raft::core::Status;
use crate::sim::host::world::Host;
use crate::sim::load::Loads;
use crate::sim::plan::Plan;
use crate::sim::record::history::{Interval, Record};

/// A property that must hold. An oracle implements the methods for what it looks at, and adds what it finds to the violations.
#[allow(unused_variables)] // by default it looks at nothing
pub trait Oracle: Any + Send {
    /// What it is called where time is measured.
    fn name(&self) -> &'static str {
        std::any::type_name::<Self>()
    }

    /// A message leaves a member.
    fn on_message(&mut self, message: &Message, disks: &mut dyn Disks, violations: &Violations) {}

    /// A member has applied an entry. Most oracles count only the first that does.
    fn on_applied(&mut self, applied: &Applied<'_>, disks: &mut dyn Disks, violations: &Violations) {}

    /// A member has gone over to the state of a snapshot.
    fn on_installed(&mut self, member: NodeId, index: Index, digest: u64, violations: &Violations) {}

    /// A leader answers reads under the lease that it has in a term.
    fn on_lease(&mut self, leader: NodeId, term: Term, violations: &Violations) {}

    /// A member says where it is.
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

    /// The run has ended and all hosts are off: this is one whose member keeps the state.
    fn on_disk(&self, host: &Host, evidence: &Evidence<'_>, violations: &Violations) {}
}

/// An entry that a member has applied.
pub struct Applied<'a> {
    /// The member.
    pub member: NodeId,
    /// The entry.
    pub entry: &'a Entry,
    /// The answers to it, and the digest of the state after it.
    pub outcome: &'a Outcome,
    /// When, in the time of the run.
    pub at: Duration,
    /// The members that keep the state, as of the entry before, in the order of their ids.
    pub servers: &'a [u64],
}

/// What the disks of members hold of the log: what a restart would find there.
pub trait Disks {
    /// What a message promises beyond what the disk of its sender holds, in words.
    fn broken(&mut self, message: &Message) -> Option<String>;

    /// Up to where a member's disk knows the log to be committed, or `enough` of that; `None` where that does not count.
    fn commit(&mut self, member: NodeId, enough: Index) -> Option<Index>;

    /// Where a member's log ends on its disk, or `enough` of that; `None` where that does not count.
    fn last(&mut self, member: NodeId, enough: Index) -> Option<Index>;

    /// Whether a member's disk has the log up to what this leader says to be committed.
    fn holds(&mut self, member: NodeId, leader: &Status) -> bool;
}

/// What there is to judge when the load, or the run, has ended.
pub struct Evidence<'a> {
    /// What the run was to do.
    pub plan: &'a Plan,
    /// What clients did with keys, and saw.
    pub records: &'a [Record],
    /// The loads, with what else their clients noted.
    pub loads: &'a Loads,
    /// The oracles, with what they learned while the run went on.
    pub oracles: &'a Oracles,
    /// When disks were full.
    pub full_disks: &'a [Interval],
}

/// The oracles of a run, in the order in which they look.
pub struct Oracles(Vec<Box<dyn Oracle>>);

impl Oracles {
    /// All there are.
    pub fn all() -> Self {
        let mut all = Self::of_consensus();
        all.0.extend([
            Box::<sessions::Sessions>::default() as Box<dyn Oracle>,
            Box::<worker_leases::WorkerLeases>::default(),
            Box::<formats::Formats>::default(),
            Box::<auto_compaction::AutoCompaction>::default(),
            Box::new(far::Far),
            Box::new(exactly_once::ExactlyOnce),
            Box::new(linearizable::Linearizable),
            Box::new(revisions::Revisions),
            Box::new(quota::Quota),
            Box::new(authorization::Authorization),
            Box::<key_leases::KeyLeases>::default(),
            Box::new(watches::Watches),
            Box::new(actors::Promises),
            Box::new(tuples::Promises),
            Box::<executors::Versions>::default(),
            Box::new(disks::Durability),
            Box::new(bounds::Bounds),
        ]);
        all
    }

    /// Those that need nothing but the consensus core.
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

    /// One of them.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get<T: Oracle>(&self) -> &T {
        let mut all = self.0.iter().map(|oracle| &**oracle as &dyn Any);
        all.find_map(|oracle| oracle.downcast_ref()).expect("the oracle is in the list")
    }

    /// One of them, to tell it something that only it is to know.
    ///
    /// # Panics
    /// It is not in the list.
    pub fn get_mut<T: Oracle>(&mut self) -> &mut T {
        let mut all = self.0.iter_mut().map(|oracle| &mut **oracle as &mut dyn Any);
        all.find_map(|oracle| oracle.downcast_mut()).expect("the oracle is in the list")
    }

    /// Each of them.
    pub fn each(&self) -> impl Iterator<Item = &dyn Oracle> {
        self.0.iter().map(|oracle| &**oracle)
    }

    /// Each of them, to tell it what happens.
    pub fn each_mut(&mut self) -> impl Iterator<Item = &mut Box<dyn Oracle>> {
        self.0.iter_mut()
    }
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which.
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
pub struct Violations(Mutex<Vec<Violation>>);

impl Violations {
    /// Adds one.
    pub fn add(&self, oracle: &'static str, what: String) {
        self.0.lock().unwrap().push(Violation { oracle, what });
    }

    /// All of them.
    pub fn all(&self) -> Vec<Violation> {
        self.0.lock().unwrap().clone()
    }
}

/// For tests: disks of which only these members' hold anything.
#[cfg(test)]
pub(crate) struct HeldBy<'a>(pub(crate) &'a [u64]);

#[cfg(test)]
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
