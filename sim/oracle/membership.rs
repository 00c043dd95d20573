//! Oracle 11: members agree on the membership at each index, the quorums of successive configurations overlap, and an
//! entry that a leader counts as committed is durable on a quorum of its configuration (Raft paper, §6; dissertation,
//! §4.1).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::consensus::{Role, Status};
use cairn_model::entry::{Body, Entry};
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::proto::v1::{self, MemberRole};
use cairn_raft::codec;
use prost::Message as _;
use raft::eraftpb::{ConfState, Entry as RaftEntry, EntryType, Message, MessageType};

use super::{Applied, Disks, Oracle, Violations};

/// How many entries a learner may lag behind when it is promoted, plus one for the promotion itself.
const LACKS_MAX: u64 = 101;

/// Configurations by index, and how far a majority was seen to hold the log.
#[derive(Default)]
pub struct Membership {
    configurations: BTreeMap<Index, (NodeId, ConfState)>,
    rows: BTreeMap<u64, v1::Member>,
    /// The highest commit index checked in each term.
    counted: BTreeMap<Term, Index>,
    /// Membership changes that were sent, but that no member has applied.
    sent: BTreeSet<Index>,
    /// Membership changes that a leader announced as committed before that commit index was durable on its disk.
    said: BTreeSet<(Index, NodeId)>,
    /// The number of commits whose quorum was verified on the disks.
    pub checked: u64,
}

impl Membership {
    /// The sorted ids of voters and learners, as of the last entry that any member has applied.
    pub fn servers(&self) -> Vec<u64> {
        let is_server = |row: &&v1::Member| matches!(row.role(), MemberRole::Learner | MemberRole::Voter);
        self.rows.values().filter(is_server).map(|row| row.id).collect()
    }

    /// Records the configuration that an entry introduces, and reports premature announcements of its commit.
    fn note(&mut self, member: NodeId, entry: &Entry, violations: &Violations) {
        let later = self.said.split_off(&(entry.index.next(), NodeId(0)));
        let said = std::mem::replace(&mut self.said, later);
        self.sent.remove(&entry.index);
        let Body::Members { conf_state, change } = &entry.body else { return };
        let state = match codec::conf_state(conf_state) {
            Ok(state) => state,
            Err(error) => return violations.add("equal membership", error.to_string()),
        };
        for (_, leader) in said.range((entry.index, NodeId(0))..) {
            let what =
                format!("leader {leader} said that the change at {} is, and its disk did not know it", entry.index);
            violations.add("a change of members is durable when it is said to be committed", what);
        }
        if let Some((first, found)) = self.configurations.get(&entry.index) {
            if *found != state {
                let what = format!("at {} member {first} has {found:?}, member {member} {state:?}", entry.index);
                violations.add("equal membership", what);
            }
            return;
        }
        if let Some((_, (_, before))) = self.configurations.range(..entry.index).next_back()
            && !meets(before, &state)
        {
            let what = format!("at {} it goes from {before:?} to {state:?}", entry.index);
            violations.add("majorities meet", what);
        }
        self.configurations.insert(entry.index, (member, state));
        match v1::MemberChange::decode(&**change) {
            Ok(change) => change.members.into_iter().for_each(|row| self.on_row(entry.index, row, violations)),
            Err(error) => violations.add("equal membership", error.to_string()),
        }
    }

    /// Checks that each promoted learner has a non-empty and almost complete log. Otherwise the cluster could depend on
    /// a quorum that is not available (Raft dissertation, §4.2.1).
    fn check_promotion(&self, entry: &Entry, disks: &mut dyn Disks, violations: &Violations) {
        let Body::Members { conf_state, .. } = &entry.body else { return };
        let before = self.configurations.range(..entry.index).next_back();
        let (Ok(after), Some((_, (_, before)))) = (codec::conf_state(conf_state), before) else { return };
        if self.configurations.contains_key(&entry.index) {
            return;
        }
        let promoted = after.voters.iter().filter(|id| !before.voters.contains(id));
        for id in promoted.filter(|id| !before.voters_outgoing.contains(id)).copied().map(NodeId) {
            if let Some(last) =
                disks.last(id, entry.index).filter(|last| *last == Index(0) || last.0 + LACKS_MAX < entry.index.0)
            {
                let what = format!("member {id} has a vote by the entry {}, and its log ends at {last}", entry.index);
                violations.add("who gets a vote has caught up", what);
            }
        }
    }

    /// Checks that a membership change's commit index is durable before the change is applied. Otherwise a crash could
    /// revert the change after the removed members have left for good.
    pub fn check_durable(member: NodeId, entry: &Entry, disks: &mut dyn Disks, violations: &Violations) {
        if matches!(entry.body, Body::Members { .. })
            && let Some(commit) = disks.commit(member, entry.index).filter(|commit| *commit < entry.index)
        {
            let what =
                format!("member {member} applied the change at {}, and its disk knows {commit} committed", entry.index);
            violations.add("a change of members is durable when it is applied", what);
        }
    }

    /// Checks a change of a member's row. A change that was based on stale rows would revert an intervening one.
    fn on_row(&mut self, at: Index, row: v1::Member, violations: &Violations) {
        if let Some(before) = self.rows.get(&row.id) {
            let mut changes = vec![before.uuid != row.uuid, before.address != row.address, before.role != row.role];
            changes.retain(|changed| *changed);
            let returns = before.role() == MemberRole::Removed && row.role() != MemberRole::Removed;
            // A row with a reserved id changes its uuid once, when the member joins.
            let arrives = (before.role(), row.role()) == (MemberRole::Expected, MemberRole::Learner);
            let one = changes.len() <= 1 && before.uuid == row.uuid;
            if arrives && before.standby && !row.standby {
                let what = format!("at {at} {before:?} was to stand by, and does not");
                violations.add("who stands by has no vote", what);
            }
            let legal = one || arrives && before.address == row.address;
            if returns || !legal {
                let what = format!("at {at} {before:?} becomes {row:?}");
                violations.add("a change of members takes none back", what);
            }
        }
        if row.role() == MemberRole::Voter && row.standby {
            violations.add("who stands by has no vote", format!("at {at} {row:?} has one"));
        }
        self.rows.insert(row.id, row);
    }
}

impl Oracle for Membership {
    /// Tracks when leaders announce membership changes as committed. Followers then apply them, and removed members
    /// leave for good. A leader that kept the entry but lost the commit index would still need those members for a
    /// quorum.
    fn on_message(&mut self, message: &Message, disks: &mut dyn Disks, _: &Violations) {
        let from = NodeId(message.from);
        // If the leader's disk lacks the entry, a quorum without the leader must have it. `oracle/promise` reports a log that
        // cannot be read without a cause.
        let mut knows = |index: Index| {
            disks.commit(from, index).is_none_or(|commit| commit >= index)
                || disks.last(from, index).is_some_and(|last| last < index)
        };
        let is_change = |entry: &&RaftEntry| entry.get_entry_type() != EntryType::EntryNormal;
        self.sent.extend(message.entries.iter().filter(is_change).map(|entry| Index(entry.index)));
        if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            let said = self.sent.range(..=Index(message.commit)).filter(|index| !knows(**index));
            self.said.extend(said.map(|index| (*index, NodeId(message.from))));
        }
    }

    fn on_applied(&mut self, applied: &Applied<'_>, disks: &mut dyn Disks, violations: &Violations) {
        let Applied { member, entry, .. } = *applied;
        self.check_promotion(entry, disks, violations);
        Self::check_durable(member, entry, disks, violations);
        self.note(member, entry, violations);
    }

    fn on_status(&mut self, _: (NodeId, Incarnation), status: &Status, disks: &mut dyn Disks, violations: &Violations) {
        let counted = self.counted.entry(status.term).or_default();
        if status.role != Role::Leader || status.commit <= *counted {
            return;
        }
        *counted = status.commit;
        let (leader, commit) = (status.id, status.commit);
        let disks = RefCell::new(disks);
        let holds = |id: &&u64| disks.borrow_mut().holds(NodeId(**id), status);
        let majority = |ids: &[u64]| ids.iter().filter(holds).count() * 2 > ids.len();
        let of_both = |state: &ConfState| {
            majority(&state.voters) && (state.voters_outgoing.is_empty() || majority(&state.voters_outgoing))
        };
        // A membership change is committed by a quorum of the previous configuration.
        let states = self.configurations.range(..=status.applied.max(commit)).rev().map(|(_, (_, state))| state);
        let (newest, voters) = (states.clone().next(), status.voters.iter().map(|id| id.0).collect::<Vec<_>>());
        if status.joint && newest.is_none_or(|state| state.voters_outgoing.is_empty()) {
            return; // no member has applied the joint configuration yet
        }
        self.checked += 1;
        let is_held = !status.joint && majority(&voters) || states.take(2).any(of_both);
        if !is_held {
            let holders: Vec<u64> = voters.iter().filter(holds).copied().collect();
            let what = format!(
                "leader {leader} says that {commit} is committed: of {voters:?} only {holders:?} hold it, of {newest:?}"
            );
            violations.add("committed on a majority", what);
        }
    }
}

/// Checks that worker-only nodes are in no Raft configuration.
pub fn check_workers(workers: &[NodeId], statuses: &BTreeMap<NodeId, Status>, violations: &Violations) {
    for status in statuses.values() {
        let counted = status.voters.iter().chain(&status.learners).find(|id| workers.contains(id));
        if let Some(worker) = counted {
            let what = format!("member {} counts the worker {worker}: {status:?}", status.id);
            violations.add("workers are in no configuration", what);
        }
    }
}

/// Whether all quorums of two successive configurations overlap: through joint consensus, or because at most one voter
/// changed.
fn meets(before: &ConfState, after: &ConfState) -> bool {
    let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
    let (old, new) = (set(&before.voters), set(&after.voters));
    match (before.voters_outgoing.is_empty(), after.voters_outgoing.is_empty()) {
        (true, true) => old.symmetric_difference(&new).count() <= 1,
        (true, false) => set(&after.voters_outgoing) == old,
        (false, true) => old == new,
        (false, false) => false,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::oracle::HeldBy;

    fn state(voters: &[u64], outgoing: &[u64]) -> ConfState {
        ConfState { voters: voters.into(), voters_outgoing: outgoing.into(), ..ConfState::default() }
    }

    fn leader(term: u64, commit: u64, voters: &[u64], joint: bool) -> Status {
        let [commit, first] = [commit, 1].map(Index);
        Status {
            id: NodeId(1),
            role: Role::Leader,
            leader: Some(NodeId(1)),
            term: Term(term),
            commit,
            applied: commit,
            first,
            last: commit,
            matched: BTreeMap::new(),
            active: Vec::new(),
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: Vec::new(),
            joint,
        }
    }

    #[test]
    fn what_is_committed_is_on_a_majority_in_each_term_and_of_both_configurations() {
        let mut membership = Membership::default();
        for (index, state) in [(1, state(&[1, 2, 3], &[])), (2, state(&[4, 5], &[1, 2, 3]))] {
            let body = Body::Members { conf_state: codec::conf_state_bytes(&state), change: Bytes::new() };
            let entry = Entry { index: Index(index), term: Term(1), body };
            membership.note(NodeId(1), &entry, &Violations::default());
        }
        let mut holds = |status: &Status, holders: &[u64]| {
            let violations = Violations::default();
            membership.on_status((status.id, Incarnation(1)), status, &mut HeldBy(holders), &violations);
            violations.all().is_empty()
        };
        // A joint configuration needs a quorum of both the old and the new voters.
        let both = |commit| leader(2, commit, &[4, 5], true);
        assert!(!holds(&both(10), &[4, 5, 1]));
        assert!(holds(&both(11), &[4, 5, 1, 2]));
        assert!(holds(&both(12), &[1, 2]), "it may have been counted before the change took effect");
        assert!(!holds(&both(13), &[1, 4, 5]));
        assert!(holds(&both(12), &[]), "it was counted in this term");
        assert!(!holds(&leader(3, 12, &[4, 5], true), &[]), "another leader is looked at anew");
    }
}
