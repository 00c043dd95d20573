//! The types exchanged between the [core](crate::core) and its driver.

pub use cairn_model::consensus::{Role, Status};
use cairn_model::entry::Entry;
use cairn_model::ids::{Index, NodeId, Term};
use cairn_model::proto::v1;
use raft::eraftpb::Message;

#[cfg(doc)]
use crate::core::Core;
use crate::log::Write;
use crate::tail::Fetch;

/// A snapshot whose body is to be fetched from the member that announced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announced {
    /// The member that serves the body.
    pub from: NodeId,
    /// The last index it covers, and its term.
    pub position: (Index, Term),
    /// The body's digest and size.
    pub body: v1::SnapshotBody,
}

/// What the driver must do, in this order: send, write, install, apply, answer reads, fetch, stage, take.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages that may leave now.
    pub send: Vec<Message>,
    /// To be made durable, then reported by [`Core::on_persisted`].
    pub write: Option<Write>,
    /// The index of a staged snapshot that the log has made authoritative. To be installed, then reported by
    /// [`Core::on_installed`].
    pub install: Option<Index>,
    /// To be applied, then reported by [`Core::on_applied`].
    pub apply: Vec<Entry>,
    /// Reads that may be answered once the index is applied: their context and the index.
    pub reads: Vec<(Vec<u8>, Index)>,
    /// To be read from the durable log, then given to [`Core::on_fetched`].
    pub fetch: Vec<Fetch>,
    /// A snapshot to be fetched and built, then reported by [`Core::on_staged`]. It replaces any fetch in progress.
    pub stage: Option<Announced>,
    /// A snapshot of the state is to be made, then given to [`Core::on_taken`].
    pub take: bool,
}

/// The outcome of a log compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compaction {
    /// Nothing to compact.
    Nothing,
    /// Compaction must wait for a checkpoint of the state.
    NeedsCheckpoint,
    /// The in-memory log was compacted up to this index and term; the durable log may follow.
    Upto(Index, Term),
}

/// Why a proposal was refused. It was certainly not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// This member does not lead.
    NotLeader,
    /// Too much is uncommitted, a leadership transfer is in progress, or the proposal conflicts with a membership
    /// change.
    Busy,
}
