//! The clock from which a leader stamps entries.
//!
//! It counts only time in which the leader could have taken a renewal. While the leader is frozen, or its entries are
//! not applied, the clock stands still, as cluster time does without a leader. A slow clock only lengthens leases, so
//! this is safe. Each applied entry lets it run on, so no load postpones an expiry for ever.

use cairn_model::ids::Term;
use cairn_model::limits::LEADER_STALL;
use cairn_model::time::{ClusterTime, Monotonic};

#[derive(Clone, Copy)]
pub(crate) struct LeaderClock {
    pub(crate) term: Term,
    /// The cluster time when the clock last started, and the local time then.
    base: ClusterTime,
    started: Monotonic,
    /// When it stops without further progress.
    stops: Monotonic,
}

impl LeaderClock {
    pub(crate) fn start(term: Term, base: ClusterTime, now: Monotonic) -> Self {
        Self { term, base, started: now, stops: now + LEADER_STALL }
    }

    pub(crate) fn at(&self, now: Monotonic) -> ClusterTime {
        self.base + now.min(self.stops).since(self.started)
    }

    /// The leader is idle, or has applied an entry.
    pub(crate) fn note_progress(&mut self, now: Monotonic) {
        if now > self.stops {
            sometimes!("cluster time stood still while the leader stalled");
            *self = Self::start(self.term, self.at(now), now);
        }
        self.stops = now + LEADER_STALL;
    }
}
