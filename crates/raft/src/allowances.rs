//! Keeps a leader from filling the disk of a follower that its quorum does not need.
//!
//! Growth is admitted while a majority has room, so one follower can run out of space. It would stop in the middle of a
//! write, with its worker, and have no room to start again. The leader therefore sends it only as many bytes as its
//! reported space can take, and none at half of its floor. The follower still answers heartbeats and votes, and catches up
//! when it has room. For Raft, the appends are lost.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairn_model::consensus::{Role, Status};
use cairn_model::ids::{Index, NodeId};
use cairn_model::limits::SPACE_PERIOD;
use cairn_model::proto::v1::DiskSpace;
use cairn_model::time::Monotonic;
use raft::eraftpb::{Message, MessageType};

use crate::transport;

/// The free bytes that allow one byte in a period. An entry may take four times its size, and a report may be two periods old.
const MARGIN: u64 = 8;

/// The bytes that a leader may still send to its followers in this period.
#[derive(Default)]
pub(crate) struct Allowances {
    renewed_at: Monotonic,
    /// The commit index at that time.
    commit: Index,
    /// A follower that is missing here has no limit.
    left: BTreeMap<NodeId, u64>,
    /// The followers that get nothing in this period.
    paused: Vec<NodeId>,
}

impl Allowances {
    /// Renews the allowances once in a period. `space_of` returns a follower's last report; earlier releases send none.
    pub(crate) fn on_tick(&mut self, status: &Status, space_of: impl Fn(NodeId) -> Option<DiskSpace>, now: Monotonic) {
        if status.role != Role::Leader {
            *self = Self::default();
            return;
        }
        if now.since(self.renewed_at) < SPACE_PERIOD {
            return;
        }
        let room = |id: NodeId| space_of(id).map_or(u64::MAX, |it| it.free_bytes.saturating_sub(it.floor_bytes / 2));

        // The quorum with the most room has no limit, because it must commit deletions. The leader admits no growth that
        // would fill it. A follower that is behind helps no entry to commit.
        let keeps_up = |id: &NodeId| status.matched.get(id).is_some_and(|matched| *matched >= self.commit);
        let mut quorum = status.active.clone();
        quorum.retain(|id| status.voters.contains(id) && keeps_up(id));
        quorum.sort_by_key(|id| Reverse(room(*id)));
        let needed = status.voters.len() / 2;
        if status.joint {
            quorum = status.matched.keys().copied().collect();
        } else if quorum.len() < needed {
            quorum = status.voters.clone();
        } else {
            quorum.truncate(needed);
        }

        let spare = status.matched.keys().filter(|id| !quorum.contains(id));
        self.left = spare.map(|id| (*id, room(*id) / MARGIN)).collect();
        let paused = Vec::from_iter(self.left.iter().filter(|(_, left)| **left == 0).map(|(id, _)| *id));
        for id in paused.iter().filter(|id| !self.paused.contains(id)) {
            sometimes!("a follower with a full disk got no entries");
            tracing::warn!(member = %id, "a follower's disk is nearly full: it gets no entries until it has room");
        }
        (self.renewed_at, self.commit, self.paused) = (now, status.commit, paused);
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
            allowances.on_tick(status, space_of, Monotonic::default() + periods * SPACE_PERIOD);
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
    fn a_quorum_gets_everything_however_full_it_is() {
        assert_eq!(admitted(&leader(), [10, 0, 0]), [100, 0, 0]);

        let without_2 = Status { active: vec![NodeId(3)], ..leader() };
        assert_eq!(admitted(&without_2, [100 * FLOOR, 0, 0]), [100, 100, 0]);

        let mut behind = leader();
        behind.matched.insert(NodeId(2), Index(1));
        assert_eq!(admitted(&behind, [100 * FLOOR, 0, 0]), [100, 100, 0]);
        behind.active = vec![NodeId(2)];
        assert_eq!(admitted(&behind, [0, 0, 0]), [100, 100, 0]);
    }
}
