//! Oracle 7: a member's term never decreases, even across restarts. Its commit and applied indexes never decrease
//! within one incarnation (Raft paper, figure 2: persistent and volatile state).

use std::collections::BTreeMap;

use cairn_model::consensus::Status;
use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use raft::eraftpb::{Message, MessageType};

use super::{Disks, Oracle, Violations};

/// The highest term and indexes seen for each member.
#[derive(Default)]
pub struct Monotonic {
    terms: BTreeMap<NodeId, Term>,
    positions: BTreeMap<(NodeId, Incarnation), (Index, Index)>,
}

impl Oracle for Monotonic {
    /// A member that has sent a message in a term must never return to an earlier one. Pre-vote messages are exempt:
    /// they carry a term that the sender has not entered.
    fn on_message(&mut self, message: &Message, _: &mut dyn Disks, _: &Violations) {
        use MessageType::{MsgRequestPreVote, MsgRequestPreVoteResponse};
        if !matches!(message.get_msg_type(), MsgRequestPreVote | MsgRequestPreVoteResponse) {
            let highest = self.terms.entry(NodeId(message.from)).or_default();
            *highest = Term(message.term).max(*highest);
        }
    }

    fn on_status(&mut self, life: (NodeId, Incarnation), status: &Status, _: &mut dyn Disks, violations: &Violations) {
        let highest = self.terms.get(&life.0).copied().unwrap_or_default();
        if status.term < highest {
            violations
                .add("terms go forward", format!("member {} went from term {highest} to {}", life.0, status.term));
        }
        let (commit, applied) = self.positions.entry(life).or_default();
        if status.commit < *commit || status.applied < *applied {
            let what = format!(
                "member {} went from commit {commit} and applied {applied} to {} and {}",
                life.0, status.commit, status.applied
            );
            violations.add("positions go forward", what);
        }
        (*commit, *applied) = (status.commit.max(*commit), status.applied.max(*applied));
    }
}
