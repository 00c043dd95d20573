//! Elects a new leader before the election timeout if the old leader's port refuses connections.
//!
//! A refusal is only a hint: a firewall may reject this member while the leader lives. So the follower still waits for
//! the shortest election timeout that a member may have, on which the [leader lease](crate::reads) rests, and it
//! campaigns with a pre-vote. A follower without the hint, such as one of an earlier release, keeps its usual timeout.

use cairn_model::ids::NodeId;
use cairn_model::limits::{ELECTION_TIMEOUT_MIN, TICK};
use raft::StateRole;

use super::Core;

/// The ticks of silence after which the follower gives its leader up. The first tick may come at once.
const SILENT_TICKS: u64 = (ELECTION_TIMEOUT_MIN.as_millis() / TICK.as_millis()) as u64 + 1;
/// The followers campaign this many ticks apart, in the order of their ids, so that they do not split the vote.
const STAGGER_TICKS: u64 = 2;

#[derive(Default)]
pub(super) struct EarlyElection {
    /// The tick at which this member last heard a leader.
    heard_at: u64,
    /// The leader that has refused a connection since then, and its term.
    refused_by: Option<(u64, u64)>,
}

impl EarlyElection {
    pub(super) fn on_leader_heard(&mut self, tick: u64) {
        *self = Self { heard_at: tick, refused_by: None };
    }
}

impl Core {
    /// A member's port has refused a connection.
    #[doc(hidden)]
    pub fn on_refused(&mut self, member: NodeId) {
        let raft = &self.raw.raft;
        if raft.state == StateRole::Follower && raft.leader_id == member.0 {
            self.early.refused_by = Some((member.0, raft.term));
        }
    }

    /// Runs at each tick at which all writes are durable.
    pub(super) fn maybe_elect_early(&mut self) {
        let Some((leader, term)) = self.early.refused_by else { return };
        if self.raw.raft.state != StateRole::Follower || self.raw.raft.term != term {
            self.early.refused_by = None;
            return;
        }
        let silent_ticks = self.ticks - self.early.heard_at;
        if silent_ticks < SILENT_TICKS {
            return;
        }
        // raft-rs ignores candidates for as long as it knows a leader.
        self.raw.raft.leader_id = 0;
        self.loyal = 0;

        let earlier_voters = self.conf_state.voters.iter().filter(|id| **id != leader && **id < self.config.id.0);
        let is_turn = silent_ticks >= SILENT_TICKS + STAGGER_TICKS * earlier_voters.count() as u64;
        if is_turn
            && self.raw.raft.promotable()
            && !self.has_unapplied_change()
            && !self.is_corrupt()
            && !self.has_loss()
        {
            sometimes!("a follower campaigned early, because its leader refused a connection");
            self.early.refused_by = None;
            let _ = self.raw.campaign();
        }
    }
}
