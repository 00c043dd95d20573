//! Oracle 1: a member votes once per term, and a term has at most one leader (Raft paper, §5.2, Election Safety). While
//! a leader serves lease reads, no later term has a leader (Raft dissertation, §6.4.1).

use std::collections::BTreeMap;

use cairn_model::consensus::{Role, Status};
use cairn_model::ids::{Incarnation, NodeId, Term};
use raft::eraftpb::{Message, MessageType};

use super::{Disks, Oracle, Violations};

/// The votes and leaders seen, across all incarnations of all members.
#[derive(Default)]
pub struct Elections {
    votes: BTreeMap<(NodeId, Term), NodeId>,
    leaders: BTreeMap<Term, NodeId>,
}

impl Oracle for Elections {
    /// A vote request counts as the candidate's vote for itself.
    fn on_message(&mut self, message: &Message, _: &mut dyn Disks, violations: &Violations) {
        let candidate = match message.get_msg_type() {
            MessageType::MsgRequestVote => Some(message.from),
            MessageType::MsgRequestVoteResponse if !message.reject => Some(message.to),
            _ => None,
        };
        if let Some(candidate) = candidate.map(NodeId) {
            self.on_vote(NodeId(message.from), Term(message.term), candidate, violations);
        }
    }

    fn on_status(&mut self, life: (NodeId, Incarnation), status: &Status, _: &mut dyn Disks, violations: &Violations) {
        if status.role == Role::Leader {
            self.on_leader(life.0, status.term, violations);
        }
    }

    fn on_lease(&mut self, leader: NodeId, term: Term, violations: &Violations) {
        if let Some((later, other)) = self.leaders.last_key_value().filter(|(later, _)| **later > term) {
            let what = format!("{leader} counts on its lease of term {term}, and {other} leads in term {later}");
            violations.add("nobody leads during another's lease", what);
        }
    }
}

impl Elections {
    fn on_vote(&mut self, voter: NodeId, term: Term, candidate: NodeId, violations: &Violations) {
        let first = *self.votes.entry((voter, term)).or_insert(candidate);
        if first != candidate {
            let what = format!("member {voter} voted for {first} and for {candidate} in term {term}");
            violations.add("one vote per term", what);
        }
    }

    /// Records a term's leader, and checks that the term has no other.
    pub fn on_leader(&mut self, leader: NodeId, term: Term, violations: &Violations) {
        let first = *self.leaders.entry(term).or_insert(leader);
        if first != leader {
            violations.add("one leader per term", format!("{first} and {leader} both lead in term {term}"));
        }
    }

    /// Leaders seen so far.
    pub fn leaders(&self) -> usize {
        self.leaders.len()
    }
}
