//! A model of a host's storage: a log whose writes become durable in order, and a state that a crash rolls back to its
//! last checkpoint.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_model::entry::{Body, Entry, Outcome};
use cairn_model::ids::{Incarnation, Index, Term};
use cairn_model::proto::v1::{self, Member, MemberRole};
use cairn_raft::log::{Change, Recovered};
use cairn_raft::tail::Fetch;
use cairn_state::member::is_legal;
use prost::Message as _;
use raft::eraftpb::{Entry as RaftEntry, HardState};
use xxhash_rust::xxh3::Xxh3;

use crate::oracle::promise::Promised;

/// A host's disk.
#[derive(Default)]
pub struct Disk {
    /// The durable part of the log.
    log: Image,
    /// Unsynced changes to the log, oldest first.
    written: VecDeque<Change>,
    /// The durable states, keyed by the index of the snapshot that each was built from. `log.installed` selects the
    /// current one.
    states: BTreeMap<Index, State>,
    lives: u64,
}

/// A log.
#[derive(Default)]
struct Image {
    hard_state: HardState,
    compacted: (Index, Term),
    /// The index of the snapshot that the current state was built from.
    installed: Index,
    entries: VecDeque<RaftEntry>,
}

impl Image {
    fn last(&self) -> (Index, Term) {
        self.entries.back().map_or(self.compacted, |entry| (Index(entry.index), Term(entry.term)))
    }

    /// How many entries there are up to an index.
    fn upto(&self, index: u64) -> usize {
        (index.saturating_sub(self.compacted.0.0) as usize).min(self.entries.len())
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let at = index.0.checked_sub(self.compacted.0.0 + 1)?;
        self.entries.get(at as usize).map(|entry| Term(entry.term))
    }

    fn change(&mut self, change: Change) {
        match change {
            Change::Write(write) => {
                if let Some(position) = write.snapshot {
                    (self.compacted, self.installed) = (position, position.0);
                    self.entries.clear();
                }
                if let Some(first) = write.entries.first() {
                    self.entries.truncate(self.upto(first.index - 1));
                    self.entries.extend(write.entries);
                }
                self.hard_state = write.hard_state;
            }
            Change::Compact(index, term) => {
                self.entries.drain(..self.upto(index.0));
                self.compacted = (index, term);
            }
        }
    }
}

impl Disk {
    /// The disk of the founding member, whose log holds only the genesis entry.
    pub fn of_founder(genesis: RaftEntry) -> Self {
        let hard_state = HardState { term: genesis.term, commit: genesis.index, ..HardState::default() };
        let log = Image { hard_state, entries: [genesis].into(), ..Image::default() };
        Self { log, ..Self::default() }
    }

    /// Queues a change to the log. Changes become durable in order, one per call of [`Self::sync`].
    pub fn write(&mut self, change: Change) {
        self.written.push_back(change);
    }

    /// Makes the oldest unsynced change durable.
    pub fn sync(&mut self) {
        if let Some(change) = self.written.pop_front() {
            self.log.change(change);
        }
    }

    /// Simulates a crash. The first `lasting` unsynced changes survive, and so does the in-memory `state` if given.
    pub fn crash(&mut self, lasting: usize, state: Option<State>) {
        (0..lasting).for_each(|_| self.sync());
        self.written.clear();
        if let Some(state) = state {
            self.checkpoint(state);
        }
    }

    /// How many changes of the log are not durable.
    pub fn unsynced(&self) -> usize {
        self.written.len()
    }

    /// Returns the log and the current state, as a restart finds them.
    ///
    /// # Errors
    /// The state that the log refers to is missing.
    pub fn recover(&mut self) -> Result<(Recovered, State), String> {
        self.lives += 1;
        let Image { hard_state, compacted, installed, entries } = &self.log;
        self.states.retain(|begun, _| begun == installed);
        let state = match self.states.get(installed) {
            Some(state) => state.clone(),
            None if *installed == Index(0) => State::default(),
            None => return Err(format!("the log names a state that began at {installed}, and there is none")),
        };
        let recovered = Recovered {
            incarnation: Incarnation(self.lives),
            hard_state: hard_state.clone(),
            compacted: *compacted,
            entries: entries.iter().cloned().collect(),
        };
        Ok((recovered, state))
    }

    /// Makes the state in use durable.
    pub fn checkpoint(&mut self, state: State) {
        self.states.insert(state.begun, state);
    }

    /// Keeps a state that was built from a snapshot, beside the one in use.
    pub fn stage(&mut self, state: State) {
        let begun = state.applied.0;
        self.states.insert(begun, State { begun, ..state });
    }

    /// Switches to a staged state and deletes the others.
    pub fn install(&mut self, index: Index) -> Option<State> {
        self.states.retain(|begun, _| *begun == index);
        self.states.get(&index).cloned()
    }

    /// Removes a staged state that will not be installed.
    pub fn discard(&mut self, index: Index) {
        if index != self.log.installed {
            self.states.remove(&index);
        }
    }

    /// Reads durable entries.
    pub fn read(&self, fetch: &Fetch) -> Vec<RaftEntry> {
        let (mut bytes, range) = (0, self.log.upto(fetch.low.0 - 1)..self.log.upto(fetch.high.0 - 1));
        let fits = |entry: &&RaftEntry| {
            let is_first = bytes == 0;
            bytes += (entry.data.len() + entry.context.len()) as u64 + 1;
            is_first || bytes <= fetch.bytes_max
        };
        self.log.entries.range(range).take_while(fits).cloned().collect()
    }

    /// The durable hard state and end of the log, against which outgoing messages are checked.
    pub fn promised(&self) -> Promised {
        Promised::new(self.log.hard_state.clone(), self.log.last())
    }

    /// The last index of the durable log.
    pub fn last(&self) -> Index {
        self.log.last().0
    }

    /// The durable commit index.
    pub fn commit(&self) -> Index {
        Index(self.log.hard_state.commit)
    }

    /// Whether the durable log reaches `index`, and the entry there has `term` or was compacted.
    pub fn holds(&self, index: Index, term: Term) -> bool {
        self.last() >= index && self.log.term_at(index).is_none_or(|found| found == term)
    }

    /// The term of the entry at `index`, synced or not, if the log has it.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let entries = self.written.iter().rev().filter_map(|change| match change {
            Change::Write(write) => Some(&write.entries),
            Change::Compact(..) => None,
        });
        let newest = entries.flatten().find(|entry| entry.index == index.0).map(|entry| Term(entry.term));
        newest.or_else(|| self.log.term_at(index))
    }
}

/// A state machine reduced to what consensus needs: the membership and a digest of all applied entries.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The index of the snapshot that this state was built from.
    pub begun: Index,
    /// The last entry that it has applied.
    pub applied: (Index, Term),
    /// Raft's configuration.
    pub conf_state: Bytes,
    /// Current and former members, by id.
    pub members: BTreeMap<u64, Member>,
    /// A running hash of all applied entries.
    pub digest: u64,
}

impl State {
    /// Applies an entry.
    ///
    /// # Errors
    /// A membership change is malformed or makes an illegal role transition.
    pub fn apply(&mut self, entry: &Entry) -> Result<Outcome, String> {
        let mut hash = Xxh3::new();
        [self.digest, entry.index.0, entry.term.0].iter().for_each(|number| hash.update(&number.to_le_bytes()));
        match &entry.body {
            Body::Empty => {}
            Body::Commands { commands, .. } => commands.iter().for_each(|command| hash.update(command)),
            Body::Members { conf_state, change } => {
                hash.update(change);
                self.conf_state = conf_state.clone();
                let change = v1::MemberChange::decode(&**change).map_err(|error| error.to_string())?;
                for member in change.members {
                    let before = self.members.get(&member.id).map(Member::role);
                    if !is_legal(before, member.role()) {
                        return Err(format!("member {} cannot go from {before:?} to {:?}", member.id, member.role()));
                    }
                    self.members.insert(member.id, member);
                }
            }
        }
        (self.digest, self.applied) = (hash.digest(), (entry.index, entry.term));
        Ok(Outcome { replies: Vec::new(), digest: self.digest })
    }

    /// Whether a member was removed.
    pub fn is_removed(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.role() == MemberRole::Removed)
    }
}

#[cfg(test)]
mod tests {
    use cairn_raft::log::Write;

    use super::*;

    fn write(number: u64, term: u64, entries: &[(u64, u64)]) -> Change {
        let entry = |(index, term): &(u64, u64)| RaftEntry { index: *index, term: *term, ..RaftEntry::default() };
        let hard_state = HardState { term, ..HardState::default() };
        Change::Write(Write { number, snapshot: None, entries: entries.iter().map(entry).collect(), hard_state })
    }

    #[test]
    fn a_crash_leaves_what_is_durable_and_the_first_of_the_rest() {
        let mut disk = Disk::default();
        disk.write(write(1, 1, &[(1, 1), (2, 1), (3, 1)]));
        disk.write(write(2, 2, &[(2, 2)]));
        disk.write(write(3, 3, &[(3, 3)]));
        disk.sync();
        assert_eq!((disk.last(), disk.unsynced()), (Index(3), 2));
        disk.crash(1, None);
        let (recovered, _) = disk.recover().unwrap();
        let terms: Vec<u64> = recovered.entries.iter().map(|entry| entry.term).collect();
        assert_eq!((terms, recovered.hard_state.term), (vec![1, 2], 2), "the second replaced two, the third is gone");
        assert!(disk.holds(Index(2), Term(2)) && !disk.holds(Index(2), Term(1)) && !disk.holds(Index(3), Term(1)));
    }

    #[test]
    fn a_state_counts_once_the_log_names_it() {
        let mut disk = Disk::default();
        disk.checkpoint(State { applied: (Index(1), Term(1)), ..State::default() });
        disk.stage(State { applied: (Index(7), Term(2)), ..State::default() });
        disk.crash(0, None);
        assert_eq!(disk.recover().unwrap().1.applied.0, Index(1));
        disk.stage(State { applied: (Index(7), Term(2)), ..State::default() });
        let Change::Write(write) = write(1, 2, &[]) else { unreachable!() };
        disk.write(Change::Write(Write { snapshot: Some((Index(7), Term(2))), ..write }));
        disk.crash(1, None);
        let (recovered, state) = disk.recover().unwrap();
        assert_eq!((state.applied.0, recovered.compacted.0, disk.last()), (Index(7), Index(7), Index(7)));
    }
}
