//! Leader stickiness (duty 9), and the reads that a leader lease may answer because of it.

use cairn_model::ids::{NodeId, Term};
use cairn_model::limits;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};

use super::{Core, Reign, is_of_leader};
use crate::validate::InvalidMessage;

impl Core {
    /// Whether stepping this message would violate leader stickiness (duty 9). raft-rs enforces that while it knows a
    /// leader. But it forgets the leader on a restart, and on a message with a higher term, which may come from a
    /// failed candidate.
    pub(super) fn is_disloyal(&self, message: &Message) -> bool {
        let kind = message.get_msg_type();
        let asks = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        let is_later = message.term > self.raw.raft.term && !is_of_leader(kind);
        let is_wanted = asks && message.context == CAMPAIGN_TRANSFER;
        let follows = self.raw.raft.state == StateRole::Follower;
        self.loyal > 0 && follows && (asks || is_later) && !is_wanted
    }

    /// Keeps each candidate's latest vote request until this member may answer it. An ignored candidate would wait
    /// another election timeout. A late answer is safe, because it equals a network delay.
    pub(super) fn postpone(&mut self, message: Message) {
        let asks = matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if asks && (self.postponed.len() < limits::MEMBERS_MAX || self.postponed.contains_key(&message.from)) {
            self.postponed.insert(message.from, message);
        }
    }

    /// Answers the postponed vote requests. A message from the leader in the meantime has discarded them.
    pub(super) fn answer_postponed(&mut self) {
        if self.loyal == 0 && !self.is_writing() {
            for message in std::mem::take(&mut self.postponed).into_values() {
                sometimes!("a request for a vote was answered once the member no longer counted on its leader");
                let _ = self.raw.step(message);
            }
        }
    }

    /// The scope for a leader lease. `None` if this member is not the leader; during a membership change, which other
    /// members may already have applied; or after it started a leadership transfer, whose message may arrive at any
    /// time in the term.
    pub fn reign(&self) -> Option<Reign> {
        let term = self.raw.raft.term;
        if self.raw.raft.has_pending_conf() {
            return None;
        }
        (self.leads() && self.handed_over != Some(term)).then_some((Term(term), self.last_change))
    }

    /// Whether this member is a leader that can answer reads, and forms a quorum with `follower` alone.
    pub(crate) fn is_quorum_with(&self, follower: NodeId) -> bool {
        let voters = &self.conf_state.voters;
        let are_voters = voters.contains(&self.config.id.0) && voters.contains(&follower.0);
        let is_quorum = are_voters && voters.len() <= 3 && !self.is_joint();
        // Before its first commit, a leader may not know all that its predecessor has committed.
        is_quorum && self.reign().is_some() && self.committed_term() == self.term()
    }

    /// Answers a follower's read-index request without a quorum round. [`Reads`](crate::reads::Reads) decides when
    /// that is safe.
    ///
    /// # Errors
    /// The request is malformed.
    pub fn answer_read(&mut self, question: Message) -> Result<(), InvalidMessage> {
        self.check(&question)?;
        let raft = &mut self.raw.raft;
        let mut answer = Message::default();
        answer.set_msg_type(MessageType::MsgReadIndexResp);
        (answer.from, answer.to, answer.term) = (raft.id, question.from, raft.term);
        answer.index = raft.raft_log.committed;
        answer.entries = question.entries;
        raft.msgs.push(answer);
        Ok(())
    }

    /// Requests a read index. raft-rs silently drops the request if there is no leader, or the leader has committed
    /// nothing in its term, so the caller must retry.
    pub fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
        self.after_call();
    }
}
