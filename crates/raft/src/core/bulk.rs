//! What the core does about entries that take long to arrive.
//!
//! A leader that is unsure of a follower's log probes it, and raft-rs repeats the probe with all its entries at each answer
//! to a heartbeat. Heartbeats overtake entries, so a large probe would be sent ten times a second. It therefore goes without
//! its entries, and they follow once the follower has accepted it.
//!
//! For the same reason, an answer to a heartbeat must not make room in a follower's full window of appends.

use std::collections::BTreeMap;

use cairn_model::ids::NodeId;
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState, StateRole};

use super::Core;
use crate::transport;

/// The most bytes of entries in a probe. A new leader's first entry is smaller, so a failover takes no further round trip.
const PROBE_BYTES_MAX: usize = 4 * 1024;

/// What a leader does for a follower that gets no entries, because its disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Paused {
    /// It reads no entries and takes no snapshot for the follower.
    SendNothing,
    /// It announces a snapshot, which the follower fetches if it has room for that.
    OfferSnapshot,
}

impl Core {
    /// A part of a large message has arrived from a member. If that is the leader, it is alive, although its heartbeats may
    /// be late. This only postpones an election: no read and no lease counts on it.
    pub(crate) fn on_receiving(&mut self, from: NodeId) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower && raft.leader_id == from.0 {
            raft.election_elapsed = 0;
        }
    }

    /// As leader: removes the entries from a message if it is a large probe.
    pub(super) fn empty_large_probe(&self, message: &mut Message) {
        if message.get_msg_type() != MessageType::MsgAppend || transport::size(message) <= PROBE_BYTES_MAX {
            return;
        }
        if self.raw.raft.prs().get(message.to).is_some_and(|progress| progress.state == ProgressState::Probe) {
            sometimes!("a probe went without its large entries");
            message.entries.clear();
        }
    }

    /// As leader: steps a follower's answer to a heartbeat. If the follower's window is full, raft-rs would take an append
    /// for lost and send a further one, so that the queue of a slow follower would grow without end. An empty append finds
    /// a loss as well.
    pub(super) fn step_heartbeat_answer(&mut self, answer: Message) {
        if self.paused.get(&NodeId(answer.from)) == Some(&Paused::SendNothing) {
            self.step_without_append(answer);
            return;
        }
        let raft = &mut self.raw.raft;
        let mut empty = Message { from: raft.id, to: answer.from, term: raft.term, ..Message::default() };
        empty.set_msg_type(MessageType::MsgAppend);
        empty.commit = raft.raft_log.committed;
        let is_full =
            |it: &&Progress| it.state == ProgressState::Replicate && it.ins.full() && it.pending_request_snapshot == 0;
        let last_sent = raft.prs().get(answer.from).filter(is_full).map(|progress| progress.next_idx - 1);
        // If that entry is compacted, raft-rs goes on to a snapshot.
        let position = last_sent.and_then(|index| Some((index, raft.raft_log.term(index).ok()?)));
        let Some((index @ 1.., log_term @ 1..)) = position else {
            let _ = self.raw.step(answer);
            return;
        };
        (empty.index, empty.log_term) = (index, log_term);
        self.step_without_append(answer);
        self.raw.raft.msgs.push(empty);
    }

    /// Counts an answer to a heartbeat for reads and for the quorum, and sends nothing.
    fn step_without_append(&mut self, answer: Message) {
        let from = answer.from;
        let Some(progress) = self.raw.raft.mut_prs().get_mut(from) else { return };
        // raft-rs sends nothing to a follower in this state.
        let before = (std::mem::replace(&mut progress.state, ProgressState::Snapshot), progress.paused);
        let _ = self.raw.step(answer);
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(from) {
            (progress.state, progress.paused) = before;
        }
    }

    /// As leader: takes the followers whose appends are dropped. raft-rs forgets a request for a snapshot after each
    /// attempt, so the caller repeats this at every tick.
    pub(crate) fn set_paused(&mut self, followers: BTreeMap<NodeId, Paused>) {
        let before = std::mem::replace(&mut self.paused, followers);
        let committed = self.raw.raft.raft_log.committed;
        for id in before.keys().chain(self.paused.keys()) {
            // A corrupt follower says itself which snapshot it needs.
            if !self.is_peer_corrupt(*id)
                && let Some(progress) = self.raw.raft.mut_prs().get_mut(id.0)
            {
                let is_offered = self.paused.get(id) == Some(&Paused::OfferSnapshot) && progress.matched < committed;
                progress.pending_request_snapshot = if is_offered { progress.matched + 1 } else { 0 };
            }
        }
    }

    /// As leader: starts to replicate if a follower has accepted an empty probe. raft-rs does that only if the answer
    /// tells it of an entry that it did not know the follower to have.
    pub(super) fn maybe_end_probe(&mut self, answer: &Message) {
        if !self.leads() || answer.reject || answer.term != self.raw.raft.term {
            return;
        }
        let Some(progress) = self.raw.raft.mut_prs().get_mut(answer.from) else { return };
        let is_expected = answer.index == progress.matched && answer.index + 1 == progress.next_idx;
        if progress.state == ProgressState::Probe && is_expected {
            progress.become_replicate();
            self.raw.raft.send_append(answer.from);
        }
    }
}
