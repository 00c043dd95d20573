//! Oracle 3: at the instant a message leaves, what it promises is already on the sender's disk (Raft paper, figure 2:
//! "updated on stable storage before responding to RPCs").
//!
//! Any message promises its term. A vote request or a granted vote promises that vote. An acknowledgement promises the
//! entries that the term's leader sent, not just a log of the same length. Pre-votes promise nothing.

use std::fmt;

use cairn_model::ids::{Index, Term};
use cairn_raft::journal::Journal;
use cairn_raft::log;
use cairn_simdisk::SimDisk;
use raft::eraftpb::{HardState, Message, MessageType};

use super::logs::Look;
use super::{Disks, Oracle, Violations};

/// Compares what messages promise with the disks of their senders.
#[derive(Default)]
pub struct Promises {
    /// Messages that were compared.
    pub checked: u64,
}

impl Oracle for Promises {
    fn on_message(&mut self, message: &Message, disks: &mut dyn Disks, violations: &Violations) {
        if is_promise(message) {
            self.checked += 1;
            if let Some(what) = disks.broken(message) {
                violations.add("promises are durable", what);
            }
        }
    }
}

/// The durable Raft state on a disk: the hard state and the last log entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Promised {
    pub(super) hard_state: HardState,
    pub(super) last: (Index, Term),
}

impl Promised {
    /// What a restart would find on a disk.
    ///
    /// # Errors
    /// Its log does not open.
    pub fn of(disk: &SimDisk) -> Result<Self, String> {
        Look::at(disk).map(|look| look.promised)
    }

    pub(super) fn in_journal(journal: &Journal) -> Result<Self, String> {
        let (hard_state, last) = log::promised(journal).map_err(|fault| fault.to_string())?;
        Ok(Self::new(hard_state, last))
    }

    /// The state of a log with this hard state and last entry.
    pub fn new(hard_state: HardState, last: (Index, Term)) -> Self {
        Self { hard_state, last }
    }

    /// Whether this state keeps every promise of `before`. In a later term, the leader may have replaced entries. In
    /// the same term it may have replaced those of older terms, possibly by other old ones; but a shorter log that ends
    /// in the same term has lost entries. The commit index never decreases.
    pub fn keeps(&self, before: &Self) -> bool {
        let (now, then) = (&self.hard_state, &before.hard_state);
        let replaced = self.last.1 != before.last.1 && before.last.1.0 < now.term;
        let same_log = self.last.0 >= before.last.0 || replaced;
        let same_term = now.term == then.term && (then.vote == 0 || now.vote == then.vote) && same_log;
        (now.term > then.term || same_term) && now.commit >= then.commit
    }

    /// The vote in the current term; 0 for none.
    pub fn vote(&self) -> u64 {
        self.hard_state.vote
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        Index(self.hard_state.commit)
    }

    /// The last log index.
    pub fn last(&self) -> Index {
        self.last.0
    }

    /// Describes what a message promises beyond this state, if anything.
    pub fn broken(&self, message: &Message) -> Option<String> {
        let (state, last) = (&self.hard_state, self.last.0);
        let (from, kind) = (message.from, message.get_msg_type());
        if state.term < message.term {
            let text =
                format!("member {from} sent {kind:?} of term {}, its disk knows term {}", message.term, state.term);
            return Some(text);
        }
        let candidate = match kind {
            MessageType::MsgRequestVote => Some(from),
            MessageType::MsgRequestVoteResponse if !message.reject => Some(message.to),
            _ => None,
        };
        if let Some(candidate) = candidate.filter(|id| state.term == message.term && state.vote != *id) {
            let (term, vote) = (message.term, state.vote);
            return Some(format!("member {from} voted for {candidate} in term {term}, its disk says {vote}"));
        }
        // If the disk has a later term, that term's leader may have replaced the acknowledged entries. One sync can
        // cover both writes, so the acknowledgement may be sent after its entries were overwritten.
        let beyond = accepts(message) && state.term == message.term && last.0 < message.index;
        beyond.then(|| format!("member {from} acknowledged index {}, its disk ends at {last}", message.index))
    }
}

/// Whether a message promises anything.
fn is_promise(message: &Message) -> bool {
    use MessageType as T;
    message.term != 0 && !matches!(message.get_msg_type(), T::MsgRequestPreVote | T::MsgRequestPreVoteResponse)
}

/// Whether a message acknowledges entries.
pub(super) fn accepts(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
}

impl fmt::Display for Promised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HardState { term, vote, .. } = &self.hard_state;
        write!(f, "term {term}, a vote for {vote} and a log up to {} of term {}", self.last.0, self.last.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promised(term: u64, vote: u64, last: u64, last_term: u64) -> Promised {
        let mut hard_state = HardState::default();
        (hard_state.term, hard_state.vote) = (term, vote);
        Promised { hard_state, last: (Index(last), Term(last_term)) }
    }

    #[test]
    fn what_may_change_between_two_looks() {
        let before = promised(8, 2, 222, 7);
        assert!(promised(8, 2, 222, 7).keeps(&before));
        assert!(promised(8, 2, 211, 8).keeps(&before), "the leader of the term replaced what was older");
        assert!(promised(8, 2, 211, 6).keeps(&before), "as yet by what it has of a term before");
        assert!(promised(9, 0, 100, 8).keeps(&before), "a later one may have replaced more");
        assert!(!promised(8, 2, 211, 7).keeps(&before), "entries are gone, and none is in their place");
        assert!(!promised(8, 3, 222, 7).keeps(&before), "another vote");
        assert!(!promised(7, 2, 222, 7).keeps(&before), "an earlier term");
        assert!(!promised(8, 2, 221, 8).keeps(&promised(8, 2, 222, 8)), "a leader replaces nothing of its own");
        let mut committed = before.clone();
        committed.hard_state.commit = 5;
        assert!(!promised(9, 0, 222, 7).keeps(&committed), "less is committed");
    }
}
