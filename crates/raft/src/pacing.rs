//! Paces what a leader appends and sends by what its links carry.
//!
//! A renewal commits only after all entries before it. So commands wait in front of the log, where renewals can overtake
//! them, and not in it. There are three rules:
//!
//! 1. **A window** bounds the uncommitted bytes to about what the links have lately committed in [`DELAY_TARGET`]. One
//!    command may exceed it.
//! 2. **A rest** follows a large command that was slow to commit. Holders of leases renew meanwhile, and slower followers
//!    catch up. Only large commands wait for it.
//! 3. **A head start** for a quorum: if all followers share the leader's uplink, a huge entry commits sooner when the others
//!    get it later. They wait until it is committed, but not for long, because one of the quorum may be the slow one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_model::consensus::{Role, Status};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::limits::{APPEND_BYTES_MAX, PACING_WINDOW_MIN, PEER_QUEUE_MAX, WORKER_LEASE};
use cairn_model::time::Monotonic;
use raft::eraftpb::{Message, MessageType};

use crate::transport;

/// How long a full window takes to commit, unless latency alone takes more than half of that.
const DELAY_TARGET: Duration = Duration::from_millis(300);
/// A large command that takes longer to commit is followed by a rest of the same length.
const SLOW_COMMIT: Duration = Duration::from_millis(500);
const REST_MAX: Duration = WORKER_LEASE;
/// Only a single command makes a message larger than this.
const HUGE_BYTES: usize = 2 * APPEND_BYTES_MAX as usize;
/// The longest head start for each million bytes. It is about their time on 10 Mbit/s.
const HEAD_START_PER_MB: Duration = Duration::from_millis(800);

/// An entry that this leader has appended, and that is not committed yet.
struct Appended {
    index: Index,
    at: Monotonic,
    bytes: usize,
    has_large_command: bool,
    /// The uncommitted bytes at that time, with its own.
    in_flight: usize,
}

/// The appends to a follower that wait for the end of a head start.
struct Delayed {
    /// The huge entry.
    index: Index,
    until: Monotonic,
    messages: Vec<Message>,
}

/// The pacing of one term.
#[derive(Default)]
pub(crate) struct Pacing {
    term: Term,
    appended: VecDeque<Appended>,
    in_flight: usize,
    window: usize,
    /// The shortest time that a commit has taken with little in flight.
    latency: Option<Duration>,
    rests_until: Monotonic,
    delayed: BTreeMap<NodeId, Delayed>,
}

impl Pacing {
    /// Whether a command may be appended, after `admitted` bytes that are about to be.
    pub(crate) fn admits(&self, bytes: usize, admitted: usize, now: Monotonic) -> bool {
        let is_resting = bytes > PACING_WINDOW_MIN && now < self.rests_until;
        sometimes!(is_resting, "a large command waited after a slow commit");
        !is_resting && self.in_flight + admitted < self.window.max(limit!(PACING_WINDOW_MIN))
    }

    /// An entry was appended, whose largest command has `largest` of its `bytes`.
    pub(crate) fn on_appended(&mut self, index: Index, bytes: usize, largest: usize, now: Monotonic) {
        self.in_flight += bytes;
        // If batches of small commands caused rests, a steady load of those would keep large ones out for ever.
        let has_large_command = largest > PACING_WINDOW_MIN;
        self.appended.push_back(Appended { index, at: now, bytes, has_large_command, in_flight: self.in_flight });
    }

    /// Measures the entries that have been committed, and returns the messages whose delay has ended.
    pub(crate) fn on_status(&mut self, status: &Status, now: Monotonic) -> Vec<Message> {
        if status.role != Role::Leader || status.term != self.term {
            *self = Self { term: status.term, ..Self::default() };
        }
        while let Some(entry) = self.appended.pop_front_if(|entry| entry.index <= status.commit) {
            self.in_flight -= entry.bytes;
            let took = now.since(entry.at);
            if entry.in_flight <= PACING_WINDOW_MIN {
                self.latency = Some(self.latency.map_or(took, |latency| latency.min(took)));
            }
            let target = DELAY_TARGET.max(2 * self.latency.unwrap_or_default());
            // The window at most doubles, because a burst says little about a link.
            self.window = (entry.in_flight as f64 * target.div_duration_f64(took.max(target / 2))) as usize;
            if entry.has_large_command && took > SLOW_COMMIT.max(target) {
                self.rests_until = now + took.min(REST_MAX);
            }
        }
        // It does not matter that a waiting follower gets ahead for a moment, by acknowledging an earlier entry first.
        let served = status.active.iter().filter(|id| status.voters.contains(id) && !self.delayed.contains_key(id));
        let lacks_quorum = status.joint || served.count() < status.voters.len() / 2;
        let is_over = |_: &NodeId, it: &mut Delayed| {
            let is_full = it.messages.len() >= PEER_QUEUE_MAX / 2;
            it.index <= status.commit || it.until <= now || is_full || lacks_quorum
        };
        self.delayed.extract_if(.., is_over).flat_map(|(_, it)| it.messages).collect()
    }

    /// Returns a message if it may leave now, and keeps it otherwise. `status` must not be newer than the message.
    pub(crate) fn pass(&mut self, message: Message, status: &Status, now: Monotonic) -> Option<Message> {
        if message.get_msg_type() != MessageType::MsgAppend {
            return Some(message);
        }
        let to = NodeId(message.to);
        if let Some(delayed) = self.delayed.get_mut(&to) {
            // Each answer to a heartbeat causes an empty append, which would tell the follower nothing.
            if !message.entries.is_empty() {
                delayed.messages.push(message);
            }
            return None;
        }
        let bytes = transport::size(&message);
        let index = Index(message.index + 1);
        if bytes <= HUGE_BYTES || index <= status.commit || !is_spare(to, status) {
            return Some(message);
        }
        let until = now + HEAD_START_PER_MB.mul_f64(bytes as f64 / 1e6);
        self.delayed.insert(to, Delayed { index, until, messages: vec![message] });
        None
    }
}

/// Whether the leader has a quorum without this follower, of active voters that are at least as far.
fn is_spare(follower: NodeId, status: &Status) -> bool {
    let rank = |id: &NodeId| (status.matched.get(id), *id);
    let ahead = status.active.iter().filter(|id| status.voters.contains(id) && rank(id) > rank(&follower));
    !status.joint && ahead.count() >= status.voters.len() / 2
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    const MB: usize = 1_000_000;

    fn at(ms: u64) -> Monotonic {
        Monotonic::default() + Duration::from_millis(ms)
    }

    /// Member 1 leads two followers that have everything up to `commit`.
    fn leader(commit: u64) -> Status {
        Status {
            id: NodeId(1),
            role: Role::Leader,
            leader: Some(NodeId(1)),
            term: Term(0),
            commit: Index(commit),
            applied: Index(commit),
            first: Index(1),
            last: Index(commit),
            matched: [2, 3].map(|id| (NodeId(id), Index(commit))).into(),
            active: [2, 3].map(NodeId).into(),
            voters: [1, 2, 3].map(NodeId).into(),
            learners: Vec::new(),
            joint: false,
        }
    }

    fn append(to: u64, index: u64, bytes: usize) -> Message {
        let mut message = Message { to, index: index - 1, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries.push(Entry { index, data: vec![0; bytes].into(), ..Entry::default() });
        message
    }

    #[test]
    fn the_window_doubles_on_a_fast_link_and_shrinks_on_a_slow_one() {
        let mut pacing = Pacing::default();
        pacing.on_appended(Index(1), MB, MB, at(0));
        assert!(!pacing.admits(1, 0, at(0)));
        pacing.on_status(&leader(1), at(5));
        assert!(pacing.admits(MB, MB, at(5)) && !pacing.admits(1, 2 * MB, at(5)));

        pacing.on_appended(Index(2), MB, MB, at(1_000));
        pacing.on_status(&leader(2), at(3_000));
        assert!(pacing.admits(1, 140_000, at(3_000)) && !pacing.admits(1, 160_000, at(3_000)));
    }

    #[test]
    fn only_large_commands_rest_after_a_slow_commit() {
        let mut pacing = Pacing::default();
        pacing.on_appended(Index(1), MB, MB, at(0));
        pacing.on_status(&leader(1), at(2_000));
        assert!(pacing.admits(1_000, 0, at(2_000)));
        assert!(!pacing.admits(MB, 0, at(3_999)) && pacing.admits(MB, 0, at(4_000)));

        pacing.on_appended(Index(2), MB, 1_000, at(4_000));
        pacing.on_status(&leader(2), at(6_000));
        assert!(pacing.admits(MB, 0, at(6_000)), "a batch of small commands caused a rest");
    }

    #[test]
    fn latency_alone_does_not_shrink_the_window() {
        let mut pacing = Pacing::default();
        for (index, bytes) in [(1, 100), (2, MB)] {
            pacing.on_appended(Index(index), bytes, bytes, at(index * 1_000));
            pacing.on_status(&leader(index), at(index * 1_000 + 600));
        }
        assert!(pacing.admits(MB, MB, at(2_600)));
    }

    #[test]
    fn a_spare_follower_gets_a_huge_entry_after_the_commit_or_the_head_start() {
        for (commit, now) in [(2, 10), (1, 3_300)] {
            let mut pacing = Pacing::default();
            let mut passes = |message| pacing.pass(message, &leader(1), at(0)).is_some();
            assert!(passes(append(3, 2, 4 * MB)) && passes(append(3, 3, 1)));
            assert!(!passes(append(2, 2, 4 * MB)) && !passes(append(2, 3, 1)));
            assert!(pacing.on_status(&leader(1), at(3_000)).is_empty());
            let released = pacing.on_status(&leader(commit), at(now));
            assert_eq!(Vec::from_iter(released.iter().map(|it| (it.to, it.index))), [(2, 1), (2, 2)]);
        }
    }

    #[test]
    fn a_late_acknowledgement_does_not_end_a_head_start() {
        let mut pacing = Pacing::default();
        assert!(pacing.pass(append(2, 3, 4 * MB), &leader(1), at(0)).is_none());
        let mut status = leader(1);
        status.matched.insert(NodeId(2), Index(2));
        assert!(pacing.on_status(&status, at(1)).is_empty());
    }

    #[test]
    fn no_follower_waits_if_the_quorum_needs_it() {
        let status = Status { active: vec![NodeId(2)], ..leader(1) };
        assert!(Pacing::default().pass(append(2, 2, 4 * MB), &status, at(0)).is_some());

        let mut pacing = Pacing::default();
        assert!(pacing.pass(append(2, 2, 4 * MB), &leader(1), at(0)).is_none());
        assert_eq!(pacing.on_status(&status, at(1)).len(), 1);
    }
}
