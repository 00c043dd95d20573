//! The core's part in a snapshot: announcing one as leader, and accepting one as follower.

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::limits;
use cairn_model::proto::v1;
use raft::eraftpb::Message;
use raft::{ProgressState, SnapshotStatus};

use super::{Announced, Core};
use crate::codec;

/// Ticks after which a snapshot is announced again to a member that has not acknowledged it.
const ANNOUNCE_TICKS: u64 = (limits::ANNOUNCE_PERIOD.as_millis() / limits::TICK.as_millis()) as u64;

impl Core {
    /// Announces unacknowledged snapshots again, because the announcement or its acknowledgement may have been lost. It
    /// costs one message: a follower that is fetching continues, and one that has installed the snapshot acknowledges
    /// it.
    pub(super) fn announce_again(&mut self) {
        let in_flight = self.snapshots_in_flight();
        self.announced.retain(|id, _| in_flight.iter().any(|(other, _)| other.0 == *id));
        for (id, _) in in_flight {
            if self.ticks - *self.announced.entry(id.0).or_insert(self.ticks) > ANNOUNCE_TICKS {
                sometimes!("a snapshot was announced again");
                self.announced.remove(&id.0);
                self.on_snapshot_failed(id);
            }
        }
    }

    /// Whether a snapshot is ahead of the log, or replaces a corrupt state. Otherwise raft-rs answers without needing its body.
    pub(super) fn needs_body(&self, message: &Message) -> bool {
        let meta = message.get_snapshot().get_metadata();
        let log = &self.raw.raft.raft_log;
        let is_ahead = meta.index > log.committed && !log.match_term(meta.index, meta.term);
        message.term >= self.raw.raft.term && (is_ahead || self.is_healed_by(Index(meta.index)))
    }

    /// Requests a fetch of a snapshot's body, unless another is being fetched or installed. The sender repeats an
    /// ignored announcement.
    pub(super) fn announce(&mut self, message: Message) {
        let is_same = |staged: &&mut Message| (message.from, position(&message)) == (staged.from, position(staged));
        if let Some(staged) = self.staging.as_mut().filter(is_same) {
            if message.term > staged.term {
                sometimes!("whoever has a snapshot that is being fetched leads again");
                *staged = message;
            }
            return;
        }
        // Let a running fetch finish or fail, unless it is from an earlier term: that leader may be gone.
        let newer = self.staging.as_ref().is_none_or(|staged| message.term > staged.term);
        if self.installing.is_none()
            && newer
            && let Ok(body) = codec::snapshot_body(message.get_snapshot())
        {
            sometimes!(self.staging.is_some(), "a snapshot under way gave way to a later leader's");
            self.stage = Some(Announced { from: NodeId(message.from), position: position(&message), body });
            self.staging = Some(message);
        }
    }

    /// Reports the end of a snapshot fetch; `whole` means that the body is complete and durable. Returns whether the
    /// snapshot will be installed. If not, it can be discarded.
    pub fn on_staged(&mut self, announced: &Announced, whole: bool) -> bool {
        let wanted =
            |message: &mut Message| (NodeId(message.from), position(message)) == (announced.from, announced.position);
        let Some(message) = self.staging.take_if(wanted).filter(|_| whole) else { return false };
        // raft-rs restores a snapshot that the log already covers only while this field is set.
        if self.is_healed_by(announced.position.0) {
            self.raw.raft.pending_request_snapshot = announced.position.0.0;
        }
        let _ = self.raw.step(message);
        self.raw.raft.pending_request_snapshot = 0;
        self.after_call();
        sometimes!(self.raw.snap().is_none(), "a snapshot was of no use when it was here");
        self.raw.snap().is_some()
    }

    /// Reports that the state machine has installed the snapshot at `index`.
    pub fn on_installed(&mut self, index: Index) {
        sometimes!("a snapshot was installed");
        sometimes!(self.is_joint(), "a snapshot was installed in a joint configuration");
        self.installing.take_if(|installing| installing.index <= index);
        self.durable = index;
        self.healing.is_corrupt = false;
        self.on_applied(index);
        self.settle();
    }

    /// The state is durable up to `index`.
    pub fn on_durable(&mut self, index: Index) {
        self.durable = self.durable.max(index);
    }

    /// A snapshot of the state was made.
    ///
    /// # Errors
    /// The snapshot's configuration does not parse.
    pub fn on_taken(&mut self, snapshot: &v1::RaftSnapshot) -> Result<(), Fault> {
        self.taking = None;
        let snapshot = codec::snapshot(snapshot).context(|| "take a snapshot".into())?;
        self.raw.mut_store().set_snapshot(Some(snapshot));
        Ok(())
    }

    /// The index of the snapshot that may be sent.
    pub fn snapshot_ready(&self) -> Option<Index> {
        self.raw.store().snapshot_ready().map(|snapshot| Index(snapshot.get_metadata().index))
    }

    /// Stops offering the current snapshot to followers.
    pub fn forget_snapshot(&mut self) {
        self.raw.mut_store().set_snapshot(None);
    }

    /// Reports that a snapshot could not be taken. raft-rs asks again while a follower still needs one.
    pub fn on_not_taken(&mut self) {
        self.taking = None;
        self.forget_snapshot();
    }

    /// As leader: the members with a snapshot in flight, and its index.
    pub fn snapshots_in_flight(&self) -> Vec<(NodeId, Index)> {
        let progress = self.raw.raft.prs().iter().filter(|_| self.leads());
        let sent = progress.filter(|(_, progress)| progress.state == ProgressState::Snapshot);
        sent.map(|(id, progress)| (NodeId(*id), Index(progress.pending_snapshot))).collect()
    }

    /// A snapshot did not get through to a member.
    pub fn on_snapshot_failed(&mut self, member: NodeId) {
        self.raw.report_snapshot(member.0, SnapshotStatus::Failure);
        self.after_call();
    }
}

/// What a snapshot covers: its last index, and that entry's term.
fn position(message: &Message) -> (Index, Term) {
    let meta = message.get_snapshot().get_metadata();
    (Index(meta.index), Term(meta.term))
}
