//! Decides how much of the log is dropped.

use std::collections::BTreeMap;

use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::{SNAPSHOT_KEPT, TICK};

use super::{Compaction, Core};
use crate::codec;

/// The multiple of the configured retention to which the log may grow while a snapshot is in flight.
const SNAPSHOT_RETENTIONS: u64 = 4;
/// The minimum of that limit, in entries. Lease renewals alone would otherwise outrun every snapshot.
const SNAPSHOT_ENTRIES_MIN: u64 = 256;
/// Bytes of the log that may pile up for a member that catches up, however small the state is.
const CATCH_UP_BYTES_MIN: u64 = 256 * 1024;
/// Ticks without progress after which the log is not kept for such a member.
const CATCH_UP_TICKS: u64 = (SNAPSHOT_KEPT.as_millis() / TICK.as_millis()) as u64;

/// State that overrides the log's configured retention.
#[derive(Default)]
pub(super) struct Kept {
    /// See [`StateMachine::replay_floor`](cairn_model::consensus::StateMachine::replay_floor).
    replay_floor: Index,
    /// The log's last index when a damaged entry was found. The state takes the place of the entries up to it.
    damaged: Index,
    /// The members that were sent a snapshot, until the usual retention covers them again.
    catching_up: BTreeMap<NodeId, CatchUp>,
}

struct CatchUp {
    /// The member needs the entries after this one.
    after: Index,
    /// The tick at which it last made progress.
    progressed: u64,
    snapshot_bytes: u64,
}

impl Core {
    pub(crate) fn set_replay_floor(&mut self, floor: Index) {
        self.kept.replay_floor = floor;
    }

    /// Reports that an entry of the durable log cannot be read.
    pub(crate) fn on_log_damaged(&mut self) {
        // A higher index would put the compaction off again and again.
        if self.kept.damaged <= self.raw.store().compacted() {
            self.kept.damaged = Index(self.raw.raft.raft_log.last_index());
        }
    }

    /// Compacts the in-memory log as far as retention allows, and returns what the durable log should do.
    pub fn compact(&mut self) -> Compaction {
        self.follow_catch_ups();
        let store = self.raw.store();
        let floor = self.kept.replay_floor.max(self.kept.damaged.min(self.applied));
        // A snapshot that is being taken may be older than the floor, and must be dropped with the log.
        let floor = Some(floor).filter(|floor| *floor > store.compacted() && self.taking.is_none());
        let Some(excess) = store.excess(self.applied, 1).max(floor) else { return Compaction::Nothing };
        if excess > self.durable {
            sometimes!("forgetting the log waited for a checkpoint");
            return Compaction::NeedsCheckpoint;
        }
        // A follower needs the log after its snapshot. A transfer that never ends must not block compaction.
        let in_flight = self.snapshots_in_flight().into_iter().map(|(_, index)| index);
        let awaited = in_flight.chain(self.taking).chain(self.snapshot_ready()).min().unwrap_or(excess);
        let patience = store.excess_beyond(self.applied, SNAPSHOT_RETENTIONS, SNAPSHOT_ENTRIES_MIN).unwrap_or_default();
        let upto = excess
            .min(awaited.max(patience))
            .min(self.needed_to_catch_up().unwrap_or(excess))
            .max(floor.unwrap_or_default());
        sometimes!(upto < excess, "the log was kept for a snapshot on its way");
        if upto <= store.compacted() || self.installing.is_some() {
            return Compaction::Nothing;
        }
        Compaction::Upto(upto, self.raw.mut_store().compact(upto))
    }

    /// The entry after which the log is kept for members that catch up. Clients that write more slowly than a snapshot
    /// travels add less than its size meanwhile. Twice that leaves time to take it and to install it.
    fn needed_to_catch_up(&self) -> Option<Index> {
        let needed = |member: &CatchUp| {
            let bytes = member.snapshot_bytes.saturating_mul(2).max(CATCH_UP_BYTES_MIN);
            member
                .after
                .max(self.raw.store().excess_of_bytes(self.applied, SNAPSHOT_RETENTIONS, bytes).unwrap_or_default())
        };
        self.kept.catching_up.values().map(needed).min()
    }

    fn follow_catch_ups(&mut self) {
        if !self.leads() {
            return self.kept.catching_up.clear();
        }
        let store = self.raw.store();
        // The manager drops a snapshot that no member fetches, so its existence stands for progress.
        if let Some(body) = store.snapshot_ready().and_then(|snapshot| codec::snapshot_body(snapshot).ok()) {
            for (id, after) in self.snapshots_in_flight() {
                self.kept.catching_up.insert(id, CatchUp { after, progressed: self.ticks, snapshot_bytes: body.bytes });
            }
        }
        self.kept.catching_up.retain(|id, member| {
            let Some(matched) = self.raw.raft.prs().get(id.0).map(|progress| Index(progress.matched)) else {
                return false;
            };
            if matched > member.after {
                (member.after, member.progressed) = (matched, self.ticks);
            }
            let is_covered = matched >= store.excess(self.applied, 1).unwrap_or(store.compacted());
            !is_covered && member.after >= store.compacted() && self.ticks - member.progressed < CATCH_UP_TICKS
        });
    }
}
