//! Oracle: an executor's commands are transactions that take effect at most once, in one order that respects real time
//! (Herlihy & Wing, "Linearizability", 1990). That holds for their events and for the runs that they start, too. A run's
//! command takes effect once. The executor's version changes only when every member has the new one.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::ids::{Index, NodeId};
use cairn_model::proto::v1::{Reply, reply};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{Applied, Disks, Evidence, Oracle, Violations};
use crate::load::executors::Executors;
use crate::plan::limits;

/// The user who may read the executor and serve its runs, but not propose.
pub(crate) const AUDITOR: &str = "auditor";
/// The user who may propose, but not start runs.
pub(crate) const CLERK: &str = "clerk";

/// A line of the executor's list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Line {
    /// The command that appended it.
    pub(crate) id: u64,
    /// The version that applied that.
    pub(crate) version: u32,
    /// The markers that the command saw after it had moved the only one.
    pub(crate) ends: usize,
    /// Who has proposed it.
    pub(crate) user: String,
    /// The number of the newest event, after the command's own.
    pub(crate) last_event: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Proposer {
    Client,
    /// A run that a client starts.
    RunOfClient,
    /// A run that the command with this id starts.
    RunOf(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    At(usize),
    Unknown,
    NotDone,
}

#[derive(Debug)]
struct Proposal {
    proposer: Proposer,
    events: u64,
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
    /// The events that some client knows to exist.
    pub(crate) known_events: u64,
    proposals: Vec<Proposal>,
    readings: Vec<Reading>,
    /// What followers have got: each number with its event.
    events: BTreeSet<(u64, (u64, u64))>,
    /// The ids of all runs, once they have ended.
    runs: Option<BTreeSet<u64>>,
    fault: Option<String>,
}

impl Ledger {
    /// Returns the id of a new command.
    pub(crate) fn begin(&mut self, proposer: Proposer, version: u32, may_commit: bool, events: u64) -> u64 {
        let after = self.known_length;
        self.proposals.push(Proposal { proposer, events, version, may_commit, after, fate: Fate::Unknown });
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
        self.known_events = self.known_events.max(reading.lines.last().map_or(0, |line| line.last_event));
        self.readings.push(reading);
    }

    pub(crate) fn note_fault(&mut self, what: String) {
        self.fault.get_or_insert(what);
    }

    pub(crate) fn note_event(&mut self, expected: u64, number: u64, event: (u64, u64)) {
        if number != expected {
            self.note_fault(format!("a follower got event {number} in place of {expected}"));
        }
        self.known_events = self.known_events.max(number);
        self.events.insert((number, event));
    }

    /// `known` events existed before the read.
    pub(crate) fn note_last_event(&mut self, last: u64, known: u64) {
        if last < known {
            self.note_fault(format!("the newest event was {known}, and then {last}"));
        }
        self.known_events = self.known_events.max(last);
    }

    /// The load's events fit into the real bound many times.
    pub(crate) fn note_compacted(&mut self, wanted: u64, oldest: u64) {
        if oldest <= wanted || limits::small("EXECUTOR_EVENTS_BYTES_MAX").is_none() {
            self.note_fault(format!("event {wanted} is compacted, and the oldest is {oldest}"));
        }
    }

    /// Takes the results of all runs. The whole list must have been read after them.
    pub(crate) fn note_runs(&mut self, results: BTreeMap<u64, Option<usize>>) {
        for (id, proposal) in (0..).zip(&mut self.proposals).filter(|(_, it)| it.proposer != Proposer::Client) {
            proposal.fate = results.get(&id).copied().flatten().map_or(Fate::NotDone, Fate::At);
            if proposal.may_commit && results.get(&id) == Some(&None) {
                self.fault.get_or_insert(format!("the command of run {id} was rejected"));
            }
        }
        self.runs = Some(results.into_keys().collect());
    }

    /// Checks that the events are those of the lines, and that exactly the lines' commands have started their runs.
    fn check_effects(&self, list: &BTreeMap<usize, &Line>) -> Result<(), String> {
        let Some(runs) = &self.runs else { return Ok(()) };
        let mut events = Vec::new();
        for line in list.values() {
            events.extend((0..self.proposals[line.id as usize].events).map(|part| (line.id, part)));
            if line.last_event != events.len() as u64 {
                return Err(format!("the commands up to {line:?} have emitted {} events", events.len()));
            }
        }
        let is_wrong = |(number, event): &&(u64, (u64, u64))| events.get(*number as usize - 1) != Some(event);
        if let Some(wrong) = self.events.iter().find(is_wrong) {
            return Err(format!("a follower got {wrong:?}, and the events are {events:?}"));
        }
        let lines = BTreeMap::from_iter(list.values().map(|line| (line.id, *line)));
        for (id, proposal) in (0..).zip(&self.proposals) {
            let Proposer::RunOf(starter) = proposal.proposer else { continue };
            let line = lines.get(&starter);
            if line.is_some() != runs.contains(&id) || line.is_some_and(|line| line.user == CLERK) {
                return Err(format!("the command {starter} has left {line:?}, and run {id}: {}", runs.contains(&id)));
            }
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        if let Some(fault) = &self.fault {
            return Err(fault.clone());
        }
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
            if !(is_allowed && is_in_order && line.ends == 1 && line.user != AUDITOR && seen.insert(line.id)) {
                return Err(format!("{line:?} is at {position}, after {proposal:?}"));
            }
            version = line.version;
        }
        self.check_effects(&list)?;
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
        if let Err(what) = evidence.loads.get::<Executors>().ledger().check() {
            violations.add("an executor applies each command once", what);
        }
    }
}
