//! Oracle: an executor's commands are transactions that take effect at most once, in one order that respects real time
//! (Herlihy & Wing, "Linearizability", 1990). Its version changes only when every member has the new one.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::ids::{Index, NodeId};
use cairn_model::proto::v1::{Reply, reply};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Applied, Disks, Evidence, Oracle, Violations};
use crate::load::executors::Executors;

/// A line of the executor's list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Line {
    /// The command that appended it.
    pub(crate) id: u64,
    /// The version that applied that.
    pub(crate) version: u32,
    /// The markers that the command saw after it had moved the only one.
    pub(crate) ends: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    At(usize),
    Unknown,
    NotDone,
}

#[derive(Debug)]
struct Proposal {
    version: u32,
    may_commit: bool,
    /// The lines that were known when it began.
    after: usize,
    fate: Fate,
}

#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) first: usize,
    pub(crate) lines: Vec<Line>,
    /// How long the list must have been.
    pub(crate) length_min: usize,
}

/// What clients asked for and saw.
#[derive(Default)]
pub(crate) struct Ledger {
    /// The lines that some client knows to exist.
    pub(crate) known_length: usize,
    proposals: Vec<Proposal>,
    readings: Vec<Reading>,
}

impl Ledger {
    /// Returns the id of a new command.
    pub(crate) fn begin(&mut self, version: u32, may_commit: bool) -> u64 {
        self.proposals.push(Proposal { version, may_commit, after: self.known_length, fate: Fate::Unknown });
        self.proposals.len() as u64 - 1
    }

    pub(crate) fn end(&mut self, id: u64, fate: Fate) {
        self.proposals[id as usize].fate = fate;
        if let Fate::At(position) = fate {
            self.known_length = self.known_length.max(position + 1);
        }
    }

    pub(crate) fn note(&mut self, reading: Reading) {
        self.known_length = self.known_length.max(reading.first + reading.lines.len());
        self.readings.push(reading);
    }

    fn check(&self) -> Result<(), String> {
        let mut list = BTreeMap::new();
        for reading in &self.readings {
            let mut lines = (reading.first..).zip(&reading.lines);
            if reading.first + reading.lines.len() < reading.length_min
                || lines.any(|(position, line)| *list.entry(position).or_insert(line) != line)
            {
                return Err(format!("{reading:?} is stale, or differs from an earlier one"));
            }
        }
        let mut seen = BTreeSet::new();
        let mut version = 0;
        for (position, line) in &list {
            let proposal = &self.proposals[line.id as usize];
            let is_allowed = proposal.may_commit && [Fate::At(*position), Fate::Unknown].contains(&proposal.fate);
            let is_in_order = *position >= proposal.after && line.version >= proposal.version.max(version);
            if !(is_allowed && is_in_order && line.ends == 1 && seen.insert(line.id)) {
                return Err(format!("{line:?} is at {position}, after {proposal:?}"));
            }
            version = line.version;
        }
        let is_lost = |(id, proposal): &(u64, &Proposal)| matches!(proposal.fate, Fate::At(position) if list.get(&position).is_some_and(|line| line.id != *id));
        (0..).zip(&self.proposals).find(is_lost).map_or(Ok(()), |lost| Err(format!("{lost:?} is lost")))
    }
}

/// Which members have the second version.
#[derive(Default)]
pub(crate) struct Versions {
    upgraded: BTreeSet<u64>,
    servers: Vec<u64>,
    last: Index,
}

impl Versions {
    pub(crate) fn note_upgraded(&mut self, member: NodeId) {
        self.upgraded.insert(member.0);
    }

    pub(crate) fn is_upgrade_due(&self) -> bool {
        self.servers.iter().all(|id| self.upgraded.contains(id))
    }
}

impl Oracle for Versions {
    fn on_applied(&mut self, applied: &Applied<'_>, _: &mut dyn Disks, violations: &Violations) {
        if applied.entry.index <= self.last {
            return;
        }
        self.last = applied.entry.index;
        self.servers = applied.servers.into();
        if let [reply] = &applied.outcome.replies[..]
            && let Ok(Reply { kind: Some(reply::Kind::EnableExecutor(row)) }) = Reply::decode(reply.clone())
            && row.version > 1
            && !self.is_upgrade_due()
        {
            let what = format!("of {:?}, only {:?} have it", self.servers, self.upgraded);
            violations.add("all members have an executor's version", what);
        }
    }

    fn at_end(&self, evidence: &Evidence<'_>, violations: &Violations) {
        if let Err(what) = evidence.loads.get::<Executors>().ledger.lock().unwrap().check() {
            violations.add("an executor applies each command once", what);
        }
    }
}
