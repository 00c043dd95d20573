//! Lets members without a leader combine the parts of their damaged logs.
//!
//! A repaired log ends before its first damaged entry. The intact entries behind that one are its *remains*. If they hold
//! what the other voters lack, no candidate gets this member's vote, and so no leader comes to fill the gap.
//!
//! ```text
//!   member A   log 1 2 3 4   remains 6 7 8 9      B asks what follows entry 7, and A sends 8 and 9.
//!   member B   log 1 … 7     remains 9            B then has all entries, and A votes for it.
//! ```
//!
//! A member only appends such entries, and only if they have followed its last entry in some leader's log. That keeps
//! Raft's log matching, as a late append of that leader would. Nothing is acknowledged or replaced.
//!
//! Questions and answers are of the type `MsgPropose`, which raft-rs never sees. Both name the entry that is to be
//! followed, and a question has no entries. A refused request for a vote counts as a question.

use std::collections::BTreeSet;

use cairn_model::ids::{Index, Term};
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{Core, changes};
use crate::log::Remains;

/// The ticks between the questions of a member that has lost entries.
const QUESTION_TICKS: u64 = 10;

impl Core {
    /// Hands over the remains of the damaged log, before any message is stepped.
    pub(crate) fn set_remains(&mut self, remains: Remains) {
        self.recovery.remains = remains;
    }

    /// On a tick of a member with a loss: continues its log from its own remains, or asks the other members.
    pub(super) fn seek_lost_entries(&mut self) {
        if !self.may_extend() || !self.ticks.is_multiple_of(QUESTION_TICKS) {
            return;
        }
        let own = self.recovery.remains.following(self.last_entry(), u64::MAX);
        self.extend(&own);
        // A learner may have been promoted by a lost entry.
        let mut peers = BTreeSet::from_iter(self.raw.raft.prs().iter().map(|(id, _)| *id));
        peers.remove(&self.config.id.0);
        for peer in peers {
            self.send_remains_message(peer, self.last_entry(), Vec::new());
        }
    }

    /// Sends a peer what follows the entry which its message names. The log itself counts, too, because the member with
    /// the longest one may be unable to campaign.
    pub(super) fn offer_remains(&mut self, question: &Message) {
        if self.has_leader() {
            return;
        }
        let after = (Index(question.index), Term(question.log_term));
        let mut entries = self.raw.store().following(after, self.config.flow.append_bytes);
        if entries.is_empty() {
            entries = self.recovery.remains.following(after, self.config.flow.append_bytes);
        }
        if !entries.is_empty() {
            self.send_remains_message(question.from, after, entries);
        }
    }

    /// Takes a question or an answer.
    pub(super) fn step_remains(&mut self, message: &Message) {
        if message.entries.is_empty() {
            self.offer_remains(message);
        } else if self.may_extend() && self.last_entry() == (Index(message.index), Term(message.log_term)) {
            self.extend(&message.entries);
            self.send_remains_message(message.from, self.last_entry(), Vec::new());
        }
    }

    /// A candidate may win at any moment, and raft-rs asserts that a new leader's log is durable.
    fn may_extend(&self) -> bool {
        let is_passive = matches!(self.raw.raft.state, StateRole::Follower | StateRole::PreCandidate);
        is_passive && !self.has_leader() && !self.is_writing()
    }

    fn last_entry(&self) -> (Index, Term) {
        let log = &self.raw.raft.raft_log;
        (Index(log.last_index()), Term(log.last_term()))
    }

    fn extend(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        tracing::warn!(last = last.index, "there is no leader: taking entries from a damaged log");
        let raft = &mut self.raw.raft;
        // This ends a campaign, whose configuration may be out of date. No entry may be of a later term than its member.
        let term = raft.term.max(last.term);
        raft.become_follower(term, raft::INVALID_ID);
        raft.raft_log.append(entries);
        // Quorums overlap only if a candidate's configuration is at most one change behind its log. A leader proposes a
        // change after it has applied the one before, so that one is committed.
        let pending = Vec::from_iter(self.changes.iter().copied().chain(changes(entries)));
        if let [.., committed, _] = pending[..] {
            raft.raft_log.commit_to(committed.0);
        }
    }

    fn send_remains_message(&mut self, to: u64, (index, log_term): (Index, Term), entries: Vec<Entry>) {
        let raft = &mut self.raw.raft;
        let mut message = Message { from: raft.id, to, term: raft.term, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        (message.index, message.log_term, message.entries) = (index.0, log_term.0, entries.into());
        raft.msgs.push(message);
    }
}
