//! When a leader answers a follower's read without a quorum round.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use cairn_model::ids::{Incarnation, Index, NodeId, Term};
use cairn_model::io::Rng;
use cairn_model::time::Monotonic;
use cairn_raft::core::{Core, CoreConfig, Flow};
use cairn_raft::log::Recovered;
use cairn_raft::reads::Reads;
use cairn_raft::tail::Retention;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};

const LEADER: u64 = 1;
const LEARNER: u64 = 9;

/// A member whose log has one committed entry of term 1.
struct Member {
    id: u64,
    core: Core,
    reads: Reads,
}

/// What a member has done after a message.
#[derive(Default)]
struct Reaction {
    sent: Vec<Message>,
    confirmed_reads: usize,
}

impl Member {
    fn new(id: u64, voters: u64, term: u64) -> Self {
        let members = ConfState { voters: (1..=voters).collect(), learners: vec![LEARNER], ..ConfState::default() };
        let recovered = Recovered {
            incarnation: Incarnation(1),
            hard_state: HardState { term, commit: 1, ..HardState::default() },
            compacted: (Index(0), Term(0)),
            entries: vec![Entry { index: 1, term: 1, ..Entry::default() }],
        };
        let config =
            CoreConfig { id: NodeId(id), election_ticks: 10, retention: Retention::default(), flow: Flow::default() };
        let core = Core::new(config, recovered, Index(1), members, Rng::from_seed([0; 32])).unwrap();
        Self { id, core, reads: Reads::new((NodeId(id), Incarnation(1)), None, Arc::new(())) }
    }

    /// The leader of term 2, which has not committed its first entry yet.
    fn elected(voters: u64) -> Self {
        let mut member = Self::new(LEADER, voters, 1);
        (0..20).for_each(|_| member.core.tick());
        for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
            (2..=voters).for_each(|from| drop(member.receive(kind, Message { from, term: 2, ..Message::default() })));
        }
        assert!(member.core.leads());
        member
    }

    fn leader(voters: u64) -> Self {
        let mut member = Self::elected(voters);
        for from in 2..=voters {
            member.receive(MessageType::MsgAppendResponse, Message { from, term: 2, index: 2, ..Message::default() });
        }
        assert_eq!(member.core.committed(), Index(2));
        member
    }

    fn receive(&mut self, msg_type: MessageType, message: Message) -> Reaction {
        self.reads.step(&mut self.core, Message { msg_type, to: self.id, ..message }, Monotonic::default()).unwrap();
        let mut reaction = Reaction::default();
        while let Some(effects) = self.core.take_effects().unwrap() {
            effects.write.iter().for_each(|write| self.core.on_persisted(write.number));
            reaction.sent.extend(effects.send);
            reaction.confirmed_reads += effects.reads.len();
        }
        reaction
    }

    /// The answer that a read-index request gets before any other member has been heard.
    fn answer(&mut self, from: u64) -> Option<Message> {
        let entries = vec![Entry { data: vec![7].into(), ..Entry::default() }].into();
        let sent = self.receive(MessageType::MsgReadIndex, Message { from, entries, ..Message::default() }).sent;
        sent.into_iter().find(|message| message.msg_type == MessageType::MsgReadIndexResp)
    }
}

#[test]
fn only_a_follower_that_is_a_quorum_with_the_leader_is_answered_at_once() {
    let index = |voters, from| Member::leader(voters).answer(from).map(|answer| answer.index);
    assert_eq!([2, 3, 4, 5].map(|voters| index(voters, 2)), [Some(2), Some(2), None, None]);
    assert_eq!(index(3, LEARNER), None);
}

#[test]
fn a_leader_answers_only_after_its_first_commit() {
    assert_eq!(Member::elected(3).answer(2), None);
}

#[test]
fn a_follower_in_a_later_term_drops_the_answer() {
    let answer = Member::leader(3).answer(2).unwrap();
    let confirmed = |term| Member::new(2, 3, term).receive(answer.msg_type, answer.clone()).confirmed_reads;
    assert_eq!([2, 3].map(confirmed), [1, 0]);
}
