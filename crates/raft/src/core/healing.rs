//! Replaces the corrupt state of a member whose log is intact.
//!
//! ```text
//!   corrupt follower                                   leader
//!   answers each heartbeat with its last index ──────► stops sending it entries
//!   fetches and installs the snapshot ◄─────────────── takes a snapshot once it has applied that index
//!   answers heartbeats without an index ─────────────► sends entries again
//! ```
//!
//! The member keeps its log and its vote, and goes on voting, so the cluster loses no promise. It campaigns only if the
//! others elect no leader, because its log may have entries that theirs lack. As leader it replicates these entries, and
//! transfers leadership at once.
//!
//! A snapshot replaces the whole log, so it must reach the last index: the leader may count on every entry that this
//! member has acknowledged. raft-rs's own `request_snapshot` is not used. It accepts any snapshot from the commit index
//! on, and it refuses appends, without which a new leader may be unable to commit the requested index.

use std::collections::BTreeSet;

use cairn_model::ids::{Index, NodeId};
use raft::eraftpb::MessageType;
use raft::{SnapshotStatus, StateRole};

use super::Core;

/// A corrupt member campaigns after this many election timeouts without a leader. A sound one takes less than two.
const CAMPAIGN_AFTER_TIMEOUTS: usize = 4;

#[derive(Default)]
pub(super) struct Healing {
    /// This member's state applies nothing until a snapshot is installed.
    pub(super) is_corrupt: bool,
    /// The ticks for which it has known no leader, and has not campaigned.
    leaderless_ticks: usize,
    /// The followers whose last answer to this member's heartbeats asked for a snapshot.
    corrupt_peers: BTreeSet<NodeId>,
}

impl Core {
    /// Reports that the state is corrupt. The driver then drops committed entries until it has installed a snapshot, and
    /// must move leadership elsewhere.
    #[doc(hidden)]
    pub fn on_corrupt(&mut self) {
        self.healing.is_corrupt = true;
        self.timeout_now = None;
        if matches!(self.raw.raft.state, StateRole::Candidate | StateRole::PreCandidate) {
            self.step_down();
        }
    }

    /// Whether the state is corrupt, and no snapshot has replaced it yet.
    #[doc(hidden)]
    pub fn is_corrupt(&self) -> bool {
        self.healing.is_corrupt
    }

    /// Becomes a follower in the same term, which keeps the vote.
    pub(crate) fn step_down(&mut self) {
        self.raw.raft.become_follower(self.raw.raft.term, 0);
        self.after_call();
    }

    /// Takes the place of raft-rs's tick while the state is corrupt.
    pub(super) fn tick_while_corrupt(&mut self) {
        self.tick_without_campaign();
        let ticks = &mut self.healing.leaderless_ticks;
        *ticks = if self.raw.raft.leader_id == 0 { *ticks + 1 } else { 0 };
        // The random part keeps two corrupt members from splitting the vote each time.
        let patience =
            CAMPAIGN_AFTER_TIMEOUTS * self.config.election_ticks + self.raw.raft.randomized_election_timeout();
        if *ticks >= patience && self.raw.raft.promotable() && !self.has_unapplied_change() {
            self.healing.leaderless_ticks = 0;
            self.attempts += 1;
            let _ = self.raw.campaign();
        }
    }

    /// Forgets a silent leader, so that raft-rs answers the vote requests of others.
    pub(super) fn tick_without_campaign(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.election_elapsed < self.config.election_ticks {
            raft.election_elapsed += 1;
        } else {
            raft.leader_id = 0;
        }
    }

    /// The least index of a snapshot that may replace the corrupt state.
    fn wanted_snapshot(&self) -> Option<Index> {
        if !self.is_corrupt() || self.is_installing() {
            return None;
        }
        // A state's file is named by its snapshot's index, and the new file must not overwrite the damaged one.
        let after_installed = self.raw.store().compacted().next();
        Some(Index(self.raw.raft.raft_log.last_index()).max(after_installed))
    }

    pub(super) fn is_healed_by(&self, snapshot: Index) -> bool {
        self.wanted_snapshot().is_some_and(|wanted| snapshot >= wanted)
    }

    /// Adds the request to the answer that raft-rs has just given to a heartbeat.
    pub(super) fn add_snapshot_request(&mut self) {
        if let Some(wanted) = self.wanted_snapshot()
            && let Some(answer) = self.raw.raft.msgs.last_mut()
            && answer.get_msg_type() == MessageType::MsgHeartbeatResponse
        {
            answer.request_snapshot = wanted.0;
        }
    }

    pub(super) fn is_peer_corrupt(&self, member: NodeId) -> bool {
        self.healing.corrupt_peers.contains(&member)
    }

    /// As leader: takes the index that a follower wants a snapshot of, which is 0 if it wants none. Each answer replaces
    /// the previous one, so lost messages and restarts need no handling of their own.
    pub(super) fn note_snapshot_request(&mut self, from: NodeId, wanted: Index) {
        let raft = &mut self.raw.raft;
        let Some(matched) = raft.prs().get(from.0).map(|progress| progress.matched) else { return };
        if wanted == Index(0) {
            if !self.healing.corrupt_peers.remove(&from) {
                return;
            }
        } else if self.healing.corrupt_peers.insert(from) {
            self.healing.corrupt_peers.retain(|id| raft.prs().get(id.0).is_some());
        }
        // The follower gets no entries while its request is pending, so the index must commit without further ones.
        let log = &raft.raft_log;
        let will_commit = wanted.0 <= log.committed || wanted.0 <= matched && log.match_term(wanted.0, raft.term);
        let needs_entry = matched == log.last_index() && wanted.0 == matched + 1;
        let Some(progress) = raft.mut_prs().get_mut(from.0) else { return };
        progress.pending_request_snapshot = if will_commit { wanted.0 } else { 0 };
        if wanted == Index(0) {
            // raft-rs ignores the acknowledgement of a snapshot that does not raise the match index.
            self.raw.report_snapshot(from.0, SnapshotStatus::Failure);
        } else if needs_entry {
            let _ = self.raw.propose(Vec::new(), Vec::new());
        }
    }
}
