//! Automatic compaction of the key-value store's history.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_model::history::{History, Superseded};
use cairn_model::proto::v1;
use cairn_model::time::Monotonic;
use cairn_state::kv;

/// Compaction advances in steps of a tenth of the retention.
const PARTS: u32 = 10;
/// Bounds the default history under a large quota, or none.
const OWN_HISTORY_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// The default of a cluster without a setting: returns the revision to compact at, if the history is mostly of Cairn's
/// own keys, and takes a quarter of the quota that the live keys leave. `free` is the unused quota.
pub fn own_history(head: &v1::Head, Superseded { own, others }: Superseded, free: u64) -> Option<u64> {
    let is_due = head.compacts_own_history && own > others && own + others > (free / 3).min(OWN_HISTORY_BYTES_MAX);
    let oldest = head.revision - head.revision.saturating_sub(head.compacted) / 4;
    (is_due && oldest > head.compacted && !kv::is_sweeping(head)).then_some(oldest)
}

/// Tracks the store's revision over time, and decides when to compact.
pub struct Historian {
    keeps: History,
    /// Samples of time and revision, oldest first.
    seen: VecDeque<(Monotonic, u64)>,
}

impl Historian {
    /// Creates a historian without samples.
    pub fn new(keeps: History) -> Self {
        Self { keeps, seen: VecDeque::new() }
    }

    /// Returns the revision to compact at, if a compaction is due. Call it periodically on followers too, so that a new
    /// leader already has samples.
    pub fn look(&mut self, now: Monotonic, head: &v1::Head) -> Option<u64> {
        let oldest = match self.keeps {
            History::All => return None,
            History::Revisions(kept) => {
                let oldest = head.revision.saturating_sub(kept);
                (oldest > head.compacted + kept / u64::from(PARTS)).then_some(oldest)
            }
            History::Age(age) => self.seen_before(now, age, head.revision),
        };
        // Nothing precedes revision 1. The previous sweep must finish first: each compaction restarts the sweep at the
        // first key, so it might otherwise never reach the last.
        oldest.filter(|oldest| *oldest > head.compacted.max(1) && !kv::is_sweeping(head))
    }

    /// Takes a sample if one is due, and returns the newest sampled revision that is at least `age` old.
    fn seen_before(&mut self, now: Monotonic, age: Duration, revision: u64) -> Option<u64> {
        if self.seen.back().is_none_or(|(last, _)| now.since(*last) >= age / PARTS) {
            self.seen.push_back((now, revision));
        }
        while self.seen.get(1).is_some_and(|(at, _)| now.since(*at) >= age) {
            self.seen.pop_front();
        }
        self.seen.front().filter(|(at, _)| now.since(*at) >= age).map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(revision: u64, compacted: u64) -> v1::Head {
        v1::Head { revision, compacted, ..v1::Head::default() }
    }

    fn at(seconds: u64) -> Monotonic {
        Monotonic::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn so_many_revisions_are_kept_and_a_tenth_more() {
        let mut historian = Historian::new(History::Revisions(20));
        assert_eq!(historian.look(at(0), &head(20, 0)), None);
        assert_eq!(historian.look(at(0), &head(22, 0)), None, "not for each revision anew");
        assert_eq!(historian.look(at(0), &head(23, 0)), Some(3));
        assert_eq!(historian.look(at(0), &head(25, 3)), None);
        let swept = v1::Head { sweep_from: Some("k".into()), ..head(500, 3) };
        assert_eq!(historian.look(at(0), &swept), None, "one after the other");
        assert_eq!(historian.look(at(0), &head(500, 3)), Some(480));
        assert_eq!(Historian::new(History::Revisions(0)).look(at(0), &head(7, 6)), Some(7));
        assert_eq!(Historian::new(History::Revisions(0)).look(at(0), &head(7, 7)), None);
    }

    #[test]
    fn by_default_only_a_new_cluster_compacts_and_only_for_its_own_keys() {
        let new = v1::Head { compacts_own_history: true, ..head(100, 20) };
        let history = Superseded { own: 60, others: 40 };
        assert_eq!(own_history(&new, history, 290), Some(80));
        assert_eq!(own_history(&new, history, 300), None);
        assert_eq!(own_history(&new, Superseded { own: 40, others: 60 }, 0), None);
        assert_eq!(own_history(&head(100, 20), history, 0), None);
    }

    #[test]
    fn what_is_young_is_kept() {
        let mut historian = Historian::new(History::Age(Duration::from_secs(10)));
        // One revision a second.
        let mut compacted = 0;
        for second in 0..100 {
            if let Some(revision) = historian.look(at(second), &head(second + 1, compacted)) {
                assert!(revision <= second - 10 + 1, "at {second} s the store had not been at {revision} for 10 s");
                compacted = revision;
            }
            assert!(historian.seen.len() <= 12);
        }
        assert!(compacted >= 100 - 10 - 1 - 1, "{compacted}");
        // Without further writes, only the newest revision remains.
        assert_eq!(historian.look(at(200), &head(100, compacted)), Some(100));
        assert_eq!(historian.look(at(201), &head(100, 100)), None);
    }

    #[test]
    fn all_is_kept_where_nothing_else_is_said() {
        assert_eq!(Historian::new(History::default()).look(at(1_000_000), &head(1_000_000, 0)), None);
    }
}
