//! Decides how much of the log is dropped.

use super::{Compaction, Core};
use crate::ids::Index;

/// How many times the log that is kept may pile up behind a snapshot on its way.
const SNAPSHOT_RETENTIONS: u64 = 4;
/// Entries that may pile up however few are kept. Lease renewals alone would otherwise outrun every snapshot.
const SNAPSHOT_ENTRIES_MIN: u64 = 256;

/// What moves the compaction of the log away from its configured retention.
#[derive(Default)]
pub(super) struct Kept {
    /// See [`StateMachine::replay_floor`](crate::raft::owner::StateMachine::replay_floor).
    replay_floor: Index,
}

impl Core {
    pub(in crate::raft) fn set_replay_floor(&mut self, floor: Index) {
        self.kept.replay_floor = floor;
    }

    /// Forgets what need not be kept of the log.
    pub fn compact(&mut self) -> Compaction {
        let store = self.raw.store();
        // A snapshot that is being taken may be older than the floor, and must be dropped with the log.
        let floor = Some(self.kept.replay_floor).filter(|floor| *floor > store.compacted() && self.taking.is_none());
        let Some(excess) = store.excess(self.applied, 1).max(floor) else { return Compaction::Nothing };
        if excess > self.durable {
            sometimes!("forgetting the log waited for a checkpoint");
            return Compaction::NeedsCheckpoint;
        }
        // Whoever gets a snapshot goes on from there by the log; but one that takes for ever does not hold it up.
        let in_flight = self.snapshots_in_flight().into_iter().map(|(_, index)| index);
        let awaited = in_flight.chain(self.taking).chain(self.snapshot_ready()).min().unwrap_or(excess);
        let patience = store.excess_beyond(self.applied, SNAPSHOT_RETENTIONS, SNAPSHOT_ENTRIES_MIN).unwrap_or_default();
        let upto = excess.min(awaited.max(patience)).max(floor.unwrap_or_default());
        sometimes!(upto < excess, "the log was kept for a snapshot on its way");
        if upto <= store.compacted() || self.installing.is_some() {
            return Compaction::Nothing;
        }
        Compaction::Upto(upto, self.raw.mut_store().compact(upto))
    }
}
