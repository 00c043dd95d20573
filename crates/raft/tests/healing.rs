//! Which snapshots replace a corrupt state. Seeds seldom show the loss of an entry that only this member and the leader had.

#![allow(clippy::unwrap_used)]

use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::Rng;
use cairn_model::proto::v1::{RaftSnapshot, SnapshotBody};
use cairn_raft::codec;
use cairn_raft::core::{Core, CoreConfig, Flow};
use cairn_raft::log::Recovered;
use cairn_raft::tail::Retention;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};

/// Whether a follower that has committed 2 of its 5 entries takes a snapshot at `index`.
fn installs(is_corrupt: bool, index: u64) -> bool {
    let voters = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
    let conf_state = codec::conf_state_bytes(&voters);
    let recovered = Recovered {
        incarnation: Incarnation(1),
        hard_state: HardState { term: 1, commit: 2, ..HardState::default() },
        compacted: (Index(0), Term(0)),
        entries: (1..=5).map(|index| Entry { index, term: 1, ..Entry::default() }).collect(),
    };
    let config =
        CoreConfig { id: NodeId(2), election_ticks: 10, retention: Retention::default(), flow: Flow::default() };
    let mut core = Core::new(config, recovered, Index(2), voters, Rng::from_seed([0; 32])).unwrap();
    if is_corrupt {
        core.on_corrupt();
    }
    let body = Some(SnapshotBody { digest: 1, chunks: 1, bytes: 1 });
    let mut message = Message { from: 1, to: 2, term: 1, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.set_snapshot(codec::snapshot(&RaftSnapshot { index, term: 1, conf_state, body }).unwrap());
    core.step(message).unwrap();
    let announced = core.take_effects().unwrap().and_then(|effects| effects.stage);
    announced.is_some_and(|announced| core.on_staged(&announced, true))
}

#[test]
fn only_a_snapshot_from_the_last_index_on_replaces_a_corrupt_state() {
    assert_eq!([2, 3, 4, 5, 6].map(|index| installs(true, index)), [false, false, false, true, true]);
    assert_eq!([5, 6].map(|index| installs(false, index)), [false, true]);
}
