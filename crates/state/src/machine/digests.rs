//! The digests of the last applied entries, which members compare with each other.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use cairn_model::ids::Index;
use cairn_model::limits::DIGESTS_KEPT;
use tokio::sync::Notify;

/// Kept in memory, so a member that has just started knows one digest.
#[derive(Default)]
pub struct Digests {
    /// Ordered by index. An installed snapshot leaves a gap.
    recent: Mutex<VecDeque<(Index, u64)>>,
    /// Notified when apply has met a broken invariant, whose cause may be local.
    pub suspicion: Notify,
}

impl Digests {
    pub(crate) fn extend(&self, applied: impl IntoIterator<Item = (Index, u64)>) {
        let mut recent = self.lock();
        for digest in applied {
            if recent.len() == DIGESTS_KEPT {
                recent.pop_front();
            }
            recent.push_back(digest);
        }
    }

    /// The last known digest at or before `index`, with its index.
    pub fn up_to(&self, index: Index) -> Option<(Index, u64)> {
        let recent = self.lock();
        recent.get(recent.partition_point(|(at, _)| *at <= index).checked_sub(1)?).copied()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Index, u64)>> {
        self.recent.lock().expect("no code panics while it holds the digests")
    }
}
