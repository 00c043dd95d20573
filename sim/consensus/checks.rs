//! The consensus [oracles](crate::oracle), plus a linearizability check (Herlihy and Wing, "Linearizability",
//! 1990). For a log that check is simple: every reply carries an index, which must not be below that of any reply
//! received before the operation began.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::consensus::Status;
use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_raft::manager::Observer;
use raft::eraftpb::Message;

use super::disk::Disk;
use crate::oracle::membership::Membership;
use crate::oracle::{Applied, Disks, Oracles, Violations};
use crate::plan::fault::Place;

/// The checks made during a run.
pub struct Checks {
    inner: Mutex<Checked>,
    /// The violations found so far.
    pub violations: Violations,
}

/// The mutable state of the checks.
pub struct Checked {
    /// The oracles.
    pub oracles: Oracles,
    /// The log index at which each operation was applied.
    operations: BTreeMap<u64, Index>,
    /// The highest index in any reply so far.
    answered: Index,
}

/// Gives the oracles access to the members' disks.
pub struct DisksOfMembers<'a, F> {
    /// The disks, indexed by place.
    pub disks: &'a [Disk],
    /// Maps a member id to its place.
    pub place_of: F,
}

impl<F: Fn(NodeId) -> Option<Place>> Disks for DisksOfMembers<'_, F> {
    fn broken(&mut self, message: &Message) -> Option<String> {
        self.disks[(self.place_of)(NodeId(message.from))?].promised().broken(message)
    }

    fn commit(&mut self, member: NodeId, _: Index) -> Option<Index> {
        Some(self.disks[(self.place_of)(member)?].commit())
    }

    fn last(&mut self, member: NodeId, _: Index) -> Option<Index> {
        Some((self.place_of)(member).map_or(Index(0), |place| self.disks[place].last()))
    }

    fn holds(&mut self, member: NodeId, leader: &Status) -> bool {
        let term = (self.place_of)(leader.id).and_then(|place| self.disks[place].term_at(leader.commit));
        // A member whose disk has since been replaced may have held the entry.
        let place = (self.place_of)(member);
        place.is_none_or(|place| term.is_none_or(|term| self.disks[place].holds(leader.commit, term)))
    }
}

/// A client operation in flight.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// Its number.
    pub number: u64,
    /// True for an append, false for a read.
    pub writes: bool,
    /// The highest index in any reply when the operation began.
    after: Index,
}

impl Observer for Checks {
    fn on_lease(&self, life: (NodeId, Incarnation), term: Term) {
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_lease(life.0, term, &self.violations));
    }
}

impl Default for Checks {
    fn default() -> Self {
        let checked =
            Checked { oracles: Oracles::of_consensus(), operations: BTreeMap::new(), answered: Index::default() };
        Self { inner: Mutex::new(checked), violations: Violations::default() }
    }
}

impl Checks {
    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, Checked> {
        self.inner.lock().unwrap()
    }

    /// Called when a member sends a message.
    pub fn on_message(&self, message: &Message, disks: &mut dyn Disks) {
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_message(message, disks, &self.violations));
    }

    /// Called when a member's core hands out a committed entry to apply.
    pub fn on_committed(&self, member: NodeId, entry: &Entry, disks: &mut dyn Disks) {
        Membership::check_durable(member, entry, disks, &self.violations);
    }

    /// Called when a member has applied an entry.
    pub fn on_applied(&self, member: NodeId, entry: &Entry, outcome: &Outcome, disks: &mut dyn Disks) {
        let state = &mut *self.state();
        if let Body::Commands { commands, .. } = &entry.body {
            for command in commands {
                let number = command.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
                let first = *state.operations.entry(number).or_insert(entry.index);
                if first != entry.index {
                    let what = format!("operation {number} was applied at {first} and at {}", entry.index);
                    self.violations.add("exactly once", what);
                }
            }
        }
        let applied = Applied { member, entry, outcome, at: Duration::ZERO, servers: &[] };
        state.oracles.each_mut().for_each(|oracle| oracle.on_applied(&applied, disks, &self.violations));
    }

    /// Called when a member has installed a snapshot.
    pub fn on_installed(&self, member: NodeId, index: Index, digest: u64) {
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_installed(member, index, digest, &self.violations));
    }

    /// Called when a member's status changes.
    pub fn on_status(&self, life: (NodeId, Incarnation), status: &Status, disks: &mut dyn Disks) {
        let oracles = &mut self.state().oracles;
        oracles.each_mut().for_each(|oracle| oracle.on_status(life, status, disks, &self.violations));
    }

    /// Records the start of an operation.
    pub fn begin(&self, number: u64, writes: bool) -> Operation {
        Operation { number, writes, after: self.state().answered }
    }

    /// Checks that the reply to `operation`, at `index`, is linearizable.
    pub fn on_answer(&self, operation: Operation, index: Index) {
        let state = &mut *self.state();
        let is_late = index > operation.after || !operation.writes && index == operation.after;
        if !is_late {
            let what = format!("{operation:?} was answered at {index}");
            self.violations.add("linearizable", what);
        }
        state.answered = state.answered.max(index);
    }

    /// Checks that operations reported as superseded or refused were never applied.
    pub fn check_not_done(&self, numbers: &[u64]) {
        let state = self.state();
        for number in numbers {
            if let Some(index) = state.operations.get(number) {
                let what = format!("operation {number} was said not to be, and is at {index}");
                self.violations.add("what was not done is not there", what);
            }
        }
    }
}
