//! What passes between the [core](super::core) and whoever drives it.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

#[cfg(doc)]
use super::core::Core;
use super::log::Write;
use super::tail::Fetch;
use crate::entry::Entry;
use crate::ids::{Index, NodeId, Term};
use crate::proto::v1;

/// What a member is at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Decides what is appended.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Follows without a vote, or is in no configuration yet.
    Learner,
}

impl Role {
    /// The word for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

/// A member's view of its Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member.
    pub id: NodeId,
    /// Its role.
    pub role: Role,
    /// The leader, which may be this member.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: Term,
    /// Its commit index.
    pub commit: Index,
    /// Its applied index.
    pub applied: Index,
    /// Where its log begins.
    pub first: Index,
    /// Where its log ends.
    pub last: Index,
    /// As leader: where each other member's log is known to agree with its own.
    pub matched: BTreeMap<NodeId, Index>,
    /// As leader: the members that have answered within the last election timeout.
    pub active: Vec<NodeId>,
    /// Voters of the configuration.
    pub voters: Vec<NodeId>,
    /// Learners of the configuration.
    pub learners: Vec<NodeId>,
    /// Whether two configurations are in force at once (Raft paper, §6).
    pub joint: bool,
}

/// A snapshot whose body is to be fetched from the member that announced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announced {
    /// Who has it.
    pub from: NodeId,
    /// The last index it covers, and its term.
    pub position: (Index, Term),
    /// What its body is like.
    pub body: v1::SnapshotBody,
}

/// What the outside must do, in this order: send, write, install, apply, answer reads, fetch, stage, take.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages that may leave now.
    pub send: Vec<Message>,
    /// To be made durable, then reported by [`Core::on_persisted`].
    pub write: Option<Write>,
    /// The state built from the snapshot at this index is now the one that counts: to be gone over to, then reported by
    /// [`Core::on_installed`].
    pub install: Option<Index>,
    /// To be applied, then reported by [`Core::on_applied`].
    pub apply: Vec<Entry>,
    /// Reads that may be answered once the index is applied: their context and the index.
    pub reads: Vec<(Vec<u8>, Index)>,
    /// To be read from the durable log, then given to [`Core::on_fetched`].
    pub fetch: Vec<Fetch>,
    /// To be fetched from a member and built, then reported by [`Core::on_staged`]. It takes the place of any other.
    pub stage: Option<Announced>,
    /// A snapshot of the state is to be made, then given to [`Core::on_taken`].
    pub take: bool,
}

/// What the log may forget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// Nothing.
    Nothing,
    /// Nothing before the state is durable further than now.
    NeedsCheckpoint,
    /// Everything up to this index, of this term. It is forgotten already; the durable log may follow.
    Upto(Index, Term),
}

/// Why a proposal was not taken. It has certainly not been appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// This member does not lead.
    NotLeader,
    /// Too much is uncommitted, or leadership is being handed over.
    Busy,
}
