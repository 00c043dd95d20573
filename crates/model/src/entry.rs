//! The types that pass between the log and the state machine: committed entries, their outcomes, and defragmentation
//! progress.

use bytes::Bytes;

use crate::ids::{Index, Term};
use crate::time::ClusterTime;

/// A committed log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position in the log.
    pub index: Index,
    /// The term in which it was proposed.
    pub term: Term,
    /// The payload.
    pub body: Body,
}

/// An entry's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// A no-op: a leader's first entry of its term, or a membership change that Raft rejected.
    Empty,
    /// Encoded commands, batched by a leader at `stamp`.
    Commands {
        /// The leader's cluster time.
        stamp: ClusterTime,
        /// The commands to apply, in order.
        commands: Vec<Bytes>,
    },
    /// A change of membership.
    Members {
        /// Raft's configuration after it, as Raft encodes it.
        conf_state: Bytes,
        /// An encoded [`crate::proto::v1::MemberChange`].
        change: Bytes,
    },
}

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The encoded reply of each command, in order.
    pub replies: Vec<Bytes>,
    /// The digest of the whole state after the entry: equal on all members.
    pub digest: u64,
}

/// The progress of defragmentation, which copies the state to a new file without free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// There is more to write.
    More,
    /// The copy is complete except for later changes. The state machine can switch to it, or has switched.
    Whole,
    /// Another state, which is already compact, replaced the one being copied. The copy was deleted.
    Replaced,
    /// Rows changed faster than they could be copied. The copy was deleted.
    TooMany,
    /// Writing failed. The copy was deleted.
    Failed,
}
