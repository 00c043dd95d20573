//! Keeps a leader from filling the disk of a follower that its quorum does not need.
//!
//! Growth is admitted while a majority has room, so one follower can run out of space. It would stop in the middle of a
//! write, with its worker, and have no room to start again. The leader therefore sends it only as many bytes as its
//! reported space can take, and none near the end of it. The follower still answers heartbeats and votes, and catches up
//! when it has room. For Raft, the appends are lost.
//!
//! Deletions cannot reach such a follower as entries, because they follow the entries that it has no room for. So the
//! leader offers it a snapshot from time to time, if its own state may fit there. That replaces the follower's larger state.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairn_model::consensus::{Role, Status};
use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::{FREE_SPACE_FLOOR, FULL_FOLLOWER_SNAPSHOT_PAUSE, SPACE_PERIOD};
use cairn_model::proto::v1::DiskSpace;
use cairn_model::time::Monotonic;
use raft::eraftpb::{Message, MessageType};

use crate::core::Paused;
use crate::transport;

/// The free bytes that allow one byte in a period. An entry may take four times its size, and a report may be two periods old.
const MARGIN: u64 = 8;

/// The free bytes that entries may take from a follower. A large floor does not make it fall behind any earlier.
fn room(space: DiskSpace) -> u64 {
    space.free_bytes.saturating_sub(space.floor_bytes.min(FREE_SPACE_FLOOR) / 2)
}

/// The bytes that a leader may still send to its followers in this period.
#[derive(Default)]
pub(crate) struct Allowances {
    /// `None` until this member leads.
    period: Option<Period>,
    /// The followers that have no limit, because commits need them.
    needed: Vec<NodeId>,
    left: BTreeMap<NodeId, u64>,
    /// The followers that have no room, and get nothing.
    paused: BTreeMap<NodeId, Pause>,
}

/// Since when a paused follower has been at an index.
#[derive(Clone, Copy)]
struct Pause {
    matched: Index,
    since: Monotonic,
}

/// When a period has begun, and where the log was then.
#[derive(Clone, Copy)]
struct Period {
    began: Monotonic,
    commit: Index,
    last: Index,
}

impl Allowances {
    /// Whether this member has begun to lead since the last update.
    pub(crate) fn is_unset(&self, status: &Status) -> bool {
        status.role == Role::Leader && self.period.is_none()
    }

    /// Follows the reports, and renews the allowances once in a period. Earlier releases report nothing.
    pub(crate) fn update(&mut self, status: &Status, space_of: impl Fn(NodeId) -> Option<DiskSpace>, now: Monotonic) {
        if status.role != Role::Leader {
            *self = Self::default();
            return;
        }
        let room_of = |id: NodeId| space_of(id).map_or(u64::MAX, room);
        if self.period.is_none_or(|period| now.since(period.began) >= SPACE_PERIOD) {
            // A new leader does not know yet which followers answer.
            self.needed = self.period.map(|period| needed(status, period, room_of)).unwrap_or_default();
            self.period = Some(Period { began: now, commit: status.commit, last: status.last });
            self.left.clear();
        }
        let was_paused = std::mem::take(&mut self.paused);
        for (id, matched) in status.matched.iter().filter(|(id, _)| !self.needed.contains(id)) {
            let allowance = room_of(*id) / MARGIN;
            self.left.entry(*id).and_modify(|left| *left = allowance.min(*left)).or_insert(allowance);
            if allowance > 0 {
                continue;
            }
            let unchanged = was_paused.get(id).filter(|pause| pause.matched == *matched);
            self.paused.insert(*id, unchanged.copied().unwrap_or(Pause { matched: *matched, since: now }));
            if !was_paused.contains_key(id) {
                sometimes!("a follower with a full disk got no entries");
                tracing::warn!(member = %id, "a follower's disk is nearly full: replication to it pauses until it has free space");
            }
        }
    }

    /// The followers that get no entries, and whether each is offered a snapshot. A state with `keys_bytes` takes about
    /// twice that on a disk. The follower checks the exact size, so this only spares the leader a snapshot that cannot fit.
    pub(crate) fn paused(
        &self,
        keys_bytes: u64,
        space_of: impl Fn(NodeId) -> Option<DiskSpace>,
        now: Monotonic,
    ) -> BTreeMap<NodeId, Paused> {
        let treatment = |id: NodeId, pause: &Pause| {
            let may_fit = space_of(id).is_some_and(|space| space.free_bytes / 2 > keys_bytes);
            let is_due = now.since(pause.since) >= FULL_FOLLOWER_SNAPSHOT_PAUSE;
            if may_fit && is_due { Paused::OfferSnapshot } else { Paused::SendNothing }
        };
        self.paused.iter().map(|(id, pause)| (*id, treatment(*id, pause))).collect()
    }

    /// Counts a message, and returns whether it may be sent. The last one of a period may exceed the allowance.
    pub(crate) fn admits(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppend {
            return true;
        }
        let Some(left) = self.left.get_mut(&NodeId(message.to)) else { return true };
        // An empty append is dropped, too. Its rejection would make the leader read all the entries again.
        if *left == 0 {
            return false;
        }
        *left = left.saturating_sub(transport::size(message) as u64);
        true
    }
}

/// The quorum with the most room among the voters that have kept up in the last period. It must commit deletions, and the
/// leader admits no growth that would fill it. Without such a quorum, all voters are needed.
fn needed(status: &Status, period: Period, room_of: impl Fn(NodeId) -> u64) -> Vec<NodeId> {
    let keeps_up = |id: &NodeId| status.matched.get(id).is_some_and(|matched| *matched >= period.commit);
    let mut quorum = status.active.clone();
    quorum.retain(|id| status.voters.contains(id) && keeps_up(id));
    // A follower may answer heartbeats and take no entries, as while its state is damaged.
    let has_stalled = status.commit == period.commit && period.commit < period.last;
    if status.joint || has_stalled || quorum.len() < status.voters.len() / 2 {
        return status.matched.keys().copied().filter(|id| !status.learners.contains(id)).collect();
    }
    quorum.sort_by_key(|id| Reverse(room_of(*id)));
    quorum.truncate(status.voters.len() / 2);
    quorum
}

#[cfg(test)]
mod tests {
    use cairn_model::ids::Term;
    use raft::eraftpb::Entry;

    use super::*;

    const FLOOR: u64 = 1_000_000;

    /// Member 1 leads the voters 2 and 3 and the learner 4, which have all entries.
    fn leader() -> Status {
        Status {
            id: NodeId(1),
            role: Role::Leader,
            commit: Index(9),
            matched: [2, 3, 4].map(|id| (NodeId(id), Index(9))).into(),
            active: [2, 3, 4].map(NodeId).into(),
            voters: [1, 2, 3].map(NodeId).into(),
            leader: Some(NodeId(1)),
            term: Term(1),
            applied: Index(9),
            first: Index(1),
            last: Index(9),
            learners: vec![NodeId(4)],
            joint: false,
        }
    }

    /// How many of 100 appends of 10 KB the members 2, 3 and 4 get in a period, with this much free space.
    fn admitted(status: &Status, free: [u64; 3]) -> [usize; 3] {
        let space_of = |id: NodeId| {
            Some(DiskSpace { free_bytes: free[id.0 as usize - 2], floor_bytes: FLOOR, ..DiskSpace::default() })
        };
        let mut allowances = Allowances::default();
        for periods in 1..=2 {
            allowances.update(status, space_of, Monotonic::default() + periods * SPACE_PERIOD);
        }
        [2, 3, 4].map(|to| {
            let mut append = Message { to, ..Message::default() };
            append.set_msg_type(MessageType::MsgAppend);
            append.entries.push(Entry { data: vec![0; 10_000].into(), ..Entry::default() });
            (0..100).filter(|_| allowances.admits(&append)).count()
        })
    }

    #[test]
    fn a_spare_follower_gets_what_its_disk_can_take() {
        assert_eq!(admitted(&leader(), [100 * FLOOR; 3]), [100; 3]);
        assert_eq!(admitted(&leader(), [100 * FLOOR, FLOOR, FLOOR / 2]), [100, 7, 0]);
    }

    #[test]
    fn a_full_follower_is_offered_a_state_that_may_fit_once_it_has_waited() {
        let space_of = |id: NodeId| {
            let free_bytes = if id == NodeId(3) { FLOOR / 2 } else { 100 * FLOOR };
            Some(DiskSpace { free_bytes, floor_bytes: FLOOR, ..DiskSpace::default() })
        };
        let mut allowances = Allowances::default();
        let mut after = |pauses: u32, status: &Status, keys_bytes: u64| {
            let now = Monotonic::default() + pauses * FULL_FOLLOWER_SNAPSHOT_PAUSE;
            allowances.update(status, space_of, now);
            allowances.paused(keys_bytes, space_of, now)[&NodeId(3)]
        };
        assert_eq!(after(0, &leader(), 0), Paused::SendNothing);
        assert_eq!(after(1, &leader(), FLOOR), Paused::SendNothing);
        assert_eq!(after(2, &leader(), FLOOR / 8), Paused::OfferSnapshot);
        let mut installed = leader();
        installed.matched.insert(NodeId(3), Index(10));
        assert_eq!(after(3, &installed, FLOOR / 8), Paused::SendNothing);
    }

    #[test]
    fn a_quorum_gets_everything_however_full_it_is() {
        assert_eq!(admitted(&leader(), [10, 0, 0]), [100, 0, 0]);

        let without_2 = Status { active: vec![NodeId(3)], ..leader() };
        assert_eq!(admitted(&without_2, [100 * FLOOR, 0, 0]), [100, 100, 0]);

        let stalled = Status { last: Index(10), ..leader() };
        assert_eq!(admitted(&stalled, [100 * FLOOR, 0, 0]), [100, 100, 0]);

        let mut behind = leader();
        behind.matched.insert(NodeId(2), Index(1));
        assert_eq!(admitted(&behind, [100 * FLOOR, 0, 0]), [100, 100, 0]);
        behind.active = vec![NodeId(2)];
        assert_eq!(admitted(&behind, [0, 0, 0]), [100, 100, 0]);
    }
}
