//! Decoding arbitrary bytes from a peer returns a message or an error. Decoded messages survive a round trip, and
//! validated messages cannot make Raft panic, on a follower or a leader.
//!
//! The first part of an input says whether the member leads. Each further part is a step, after one byte for its kind.

#![no_main]

use cairn_fuzz::{join, split, write_corpus};
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::io::Rng;
use cairn_model::proto::v1::{self, RaftFrame};
use cairn_model::time::ClusterTime;
use cairn_raft::codec;
use cairn_raft::core::{Core, CoreConfig, Flow};
use cairn_raft::log::Recovered;
use cairn_raft::tail::Retention;
use libfuzzer_sys::fuzz_target;
use prost::Message;
use raft::eraftpb::{ConfState, Entry, HardState, MessageType};

fn voters() -> ConfState {
    let mut conf_state = ConfState::default();
    conf_state.set_voters(vec![1, 2, 3]);
    conf_state
}

/// What the member has written to its disk.
type Log = Vec<Entry>;

/// A member of a three-voter cluster, whose log ends at index 10 in term 1.
fn member() -> (Core, Log) {
    let mut hard_state = HardState::default();
    (hard_state.term, hard_state.commit) = (1, 8);
    let entry = |index| {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (index, 1);
        entry
    };
    let recovered = Recovered {
        incarnation: cairn_model::ids::Incarnation(1),
        hard_state,
        compacted: (Index(4), Term(1)),
        entries: (5..=10).map(entry).collect(),
    };
    let config = CoreConfig {
        id: NodeId(1),
        election_ticks: 10,
        retention: Retention { entries: 4, bytes: 1 << 20, in_memory: 256 },
        flow: Flow::default(),
    };
    let log = recovered.entries.clone();
    (Core::new(config, recovered, Index(8), voters(), Rng::from_seed([7; 32])).unwrap(), log)
}

/// Performs all pending effects at once. Returns false if the member must stop, which a committed entry can require.
fn perform(core: &mut Core, log: &mut Log) -> bool {
    while let Ok(effects) = core.take_effects() {
        let Some(effects) = effects else { return true };
        if let Some(write) = effects.write {
            let replaced_from = write.entries.first().map_or(u64::MAX, |entry| entry.index);
            log.retain(|entry| write.snapshot.is_none() && entry.index < replaced_from);
            log.extend(write.entries);
            core.on_persisted(write.number);
        }
        if let Some(index) = effects.install {
            core.on_installed(index);
        }
        for entry in effects.apply {
            core.on_applied(entry.index);
        }
        for fetch in effects.fetch {
            let wanted = log.iter().filter(|entry| (fetch.low.0..fetch.high.0).contains(&entry.index));
            let entries = wanted.cloned().collect();
            core.on_fetched(fetch, entries);
        }
        if let Some(announced) = effects.stage {
            core.on_staged(&announced, true);
        }
    }
    false
}

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let parts = split(input);
    let (mut core, mut log) = member();
    if parts[0].first().is_some_and(|byte| byte & 1 == 1) {
        // Win the election with fabricated votes, so that the fuzzer need not discover them.
        while core.status().term < Term(2) {
            core.tick();
            perform(&mut core, &mut log);
            let pre = vote(true, core.status().term.0 + 1);
            let _ = core.step(pre);
            perform(&mut core, &mut log);
        }
        let _ = core.step(vote(false, core.status().term.0));
        perform(&mut core, &mut log);
    }
    for (kind, bytes) in parts[1..].iter().take(32).filter_map(|part| part.split_first()) {
        match kind % 8 {
            0 => core.tick(),
            1 => drop(core.propose(ClusterTime(1), vec![bytes.to_vec().into()])),
            2 => drop(core.compact()),
            3 => core.read_index(bytes.into()),
            _ => {
                let Ok(frame) = RaftFrame::decode(bytes) else { continue };
                for wire in frame.messages {
                    let Ok(message) = codec::message_from_wire(codec::sealed(wire)) else { continue };
                    // The encodings are compared, because they sort the members of a configuration.
                    let wire = codec::message_to_wire(&message);
                    let again = v1::RaftMessage::decode(&*wire.encode_to_vec()).unwrap();
                    assert_eq!(codec::message_to_wire(&codec::message_from_wire(again).unwrap()), wire);
                    let _ = core.step(message);
                }
            }
        }
        if !perform(&mut core, &mut log) {
            return;
        }
    }
});

fn vote(pre: bool, term: u64) -> raft::eraftpb::Message {
    use MessageType::{MsgRequestPreVoteResponse, MsgRequestVoteResponse};
    let mut message = raft::eraftpb::Message::default();
    message.set_msg_type(if pre { MsgRequestPreVoteResponse } else { MsgRequestVoteResponse });
    (message.from, message.to, message.term) = (2, 1, term);
    message
}

/// A message of each type from member 2, to a follower and to a leader, between a proposal and a tick.
fn corpus() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for kind in 0..=MessageType::MsgRequestPreVoteResponse as u32 {
        let mut message = v1::RaftMessage { r#type: kind, from: 2, to: 1, term: 2, ..Default::default() };
        (message.index, message.log_term, message.commit) = (10, 1, 9);
        if kind == MessageType::MsgAppend as u32 {
            message.entries.push(v1::RaftEntry { term: 2, index: 11, ..Default::default() });
        }
        if kind == MessageType::MsgReadIndex as u32 || kind == MessageType::MsgReadIndexResp as u32 {
            message.entries.push(v1::RaftEntry { data: vec![1; 24].into(), ..Default::default() });
        }
        if kind == MessageType::MsgSnapshot as u32 {
            let body = Some(v1::SnapshotBody { digest: 1, chunks: 1, bytes: 1 });
            let conf_state = codec::conf_state_bytes(&voters());
            message.snapshot = Some(v1::RaftSnapshot { index: 20, term: 2, conf_state, body });
        }
        let frame = RaftFrame { messages: vec![message], ..Default::default() };
        let step = [&[4], &frame.encode_to_vec()[..]].concat();
        inputs.extend([0, 1].map(|leads| join(&[vec![leads], vec![1, 1], step.clone(), vec![0]])));
    }
    inputs
}
