//! A member whose log has lost entries that it may have acknowledged.
//!
//! Such a member votes as if its log still reached the position of its [`Loss`], and does not campaign. So no leader is
//! elected that lacks an entry whose commit has counted on this member. The loss ends when its log has reached that
//! position again.
//!
//! ```text
//!   follower with a loss                                     leader
//!   rejects a heartbeat that counts on a lost entry ───────► forgets what the follower has, and probes its log
//!   answers each heartbeat with its incarnation ───────────► repeats that in its heartbeats, with its last index
//!   lowers the position to that index ◄────────────────────┘
//! ```
//!
//! If the end of the log is lost, the position is unknown, and is taken to be after all entries of the member's term. A
//! leader's last entry is at or after everything that the member has acknowledged before. The incarnation proves that the
//! heartbeat is not an old one.

use std::collections::BTreeMap;

use cairn_model::ids::{Incarnation, Index, Term};
use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::log::{Loss, Protection, Remains};

#[derive(Default)]
pub(super) struct Recovery {
    loss: Option<Loss>,
    pub(super) remains: Remains,
    /// All members know this protocol.
    is_enabled: bool,
    incarnation: u64,
    /// As leader: the incarnation of each follower whose last answer has reported a loss.
    reported: BTreeMap<u64, u64>,
}

impl Recovery {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self { incarnation: incarnation.0, ..Self::default() }
    }
}

impl Core {
    /// Reports the loss that the log has recorded, before any message is stepped.
    pub(crate) fn set_loss(&mut self, loss: Option<Loss>) {
        self.recovery.loss = loss;
    }

    /// Reports that all members can help a member that has lost entries.
    pub(crate) fn enable_recovery(&mut self) {
        self.recovery.is_enabled = true;
    }

    /// What the log must store for a later repair.
    pub(crate) fn protection(&self) -> Protection {
        Protection { keeps_copy: self.recovery.is_enabled, has_peers: !self.is_alone(), loss: self.recovery.loss }
    }

    pub(super) fn has_loss(&self) -> bool {
        self.recovery.loss.is_some()
    }

    /// Ends the loss once the durable log covers it.
    pub(super) fn maybe_end_loss(&mut self) {
        let log = &self.raw.raft.raft_log;
        let durable = (Index(log.persisted), Term(log.term(log.persisted).unwrap_or_default()));
        if self.recovery.loss.take_if(|loss| loss.is_covered_by(durable)).is_some() {
            self.recovery.remains = Remains::default();
            sometimes!("a member got back the entries that it had lost");
            tracing::info!("this member has got back the entries that its log had lost");
        }
    }

    /// Whether a message would make this member support a leader that may lack what it has lost.
    pub(super) fn is_barred_by_loss(&self, message: &Message) -> bool {
        let Some(loss) = self.recovery.loss else { return false };
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                !loss.is_covered_by((Index(message.index), Term(message.log_term)))
            }
            kind => kind == MessageType::MsgTimeoutNow,
        }
    }

    /// Examines a message before it is validated. Returns true for a heartbeat that counts on an entry which the log may
    /// lack, and clears its commit index.
    pub(super) fn screen_heartbeat(&mut self, message: &mut Message) -> bool {
        let is_current = message.term >= self.raw.raft.term && message.to == self.config.id.0 && !self.leads();
        if message.get_msg_type() != MessageType::MsgHeartbeat || !is_current {
            return false;
        }
        let log = &self.raw.raft.raft_log;
        let is_new = message.commit > log.committed;
        let is_held = message.commit_term != 0 && log.match_term(message.commit, message.commit_term);
        // The leader leaves the term out if it has compacted that entry.
        let is_missing = message.commit > log.last_index() || message.commit_term != 0 && !is_held;
        if is_new && is_missing && self.recovery.is_enabled && self.recovery.loss.is_none() {
            tracing::error!(index = message.commit, "the log lacks an entry that it has acknowledged; check the disk");
            self.recovery.loss = Some(Loss { term: Term(message.term), index: Index(u64::MAX) });
            self.timeout_now = None;
        }
        let Some(loss) = &mut self.recovery.loss else { return false };
        if message.log_term == self.recovery.incarnation {
            *loss = Loss { term: Term(message.term), index: Index(message.index) }.min(*loss);
        }
        let is_rejected = is_new && !is_held;
        if is_rejected {
            (message.commit, message.commit_term) = (0, 0);
        }
        is_rejected
    }

    /// Adds the report to the answer that raft-rs has just given to a heartbeat.
    pub(super) fn add_loss_report(&mut self, is_rejected: bool) {
        if self.recovery.loss.is_some()
            && let Some(answer) = self.raw.raft.msgs.last_mut()
            && answer.get_msg_type() == MessageType::MsgHeartbeatResponse
        {
            answer.index = self.recovery.incarnation;
            answer.reject = is_rejected;
        }
    }

    /// As leader: takes a follower's answer to a heartbeat. A repeated or late one only causes another probe.
    pub(super) fn note_loss_report(&mut self, answer: &Message) {
        let next = self.raw.raft.raft_log.last_index() + 1;
        self.recovery.reported.remove(&answer.from);
        if answer.index == 0 {
            return;
        }
        let Some(progress) = self.raw.raft.mut_prs().get_mut(answer.from) else { return };
        self.recovery.reported.insert(answer.from, answer.index);
        if answer.reject && progress.matched > 0 {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }

    /// As leader: tells a follower with a loss where this log ends.
    pub(super) fn add_last_index(&self, heartbeat: &mut Message) {
        if let Some(incarnation) = self.recovery.reported.get(&heartbeat.to) {
            heartbeat.log_term = *incarnation;
            heartbeat.index = self.raw.raft.raft_log.last_index();
        }
    }
}
