//! What clients did and saw: the only evidence about the data that an oracle may use.

use std::sync::Mutex;
use std::time::Duration;

/// A start and an end, in simulation time.
pub type Interval = (Duration, Duration);

/// What a client asked for on one key. Every written value is unique in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Set the key, perhaps only at a revision (0: only if absent).
    Put {
        /// The value.
        value: u64,
        /// The precondition.
        expected: Option<u64>,
    },
    /// Remove the key.
    Delete,
    /// Read the key.
    Get,
    /// Read the key as it was at a revision of the store.
    GetAt {
        /// The revision.
        revision: u64,
    },
    /// Compact the history before a revision of the store.
    Compact {
        /// The revision.
        revision: u64,
    },
}

/// The outcome that the client saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// The put gave this revision.
    Put(u64),
    /// The precondition failed: the revision was this.
    Mismatch(u64),
    /// The delete found the key, or not.
    Deleted(bool),
    /// The read found value and revision, or nothing.
    Got(Option<(u64, u64)>),
    /// The operation succeeded, and has no result.
    Done,
    /// The revision is, or was already, compacted.
    Compacted,
    /// Rejected for lack of space, without effect.
    Full,
    /// Rejected for lack of permission, without effect.
    Denied,
    /// Certainly nothing happened.
    NotDone,
    /// It may have happened, and may yet.
    Unknown,
}

/// One operation, with the virtual times at which it began and ended.
#[derive(Clone, Debug)]
pub struct Record {
    /// The client's number.
    pub client: u64,
    /// The key.
    pub key: u64,
    /// The operation.
    pub op: Op,
    /// The start time.
    pub from: Duration,
    /// The end time.
    pub to: Duration,
    /// The outcome.
    pub seen: Seen,
    /// The store's revision in the reply; 0 if there was no reply.
    pub at: u64,
}

impl Record {
    /// The change that this operation made or observed: its revision and the new value, which is `None` for a deletion.
    pub fn change(&self) -> Option<(u64, Option<u64>)> {
        match (self.op, self.seen) {
            (Op::Put { value, .. }, Seen::Put(revision)) => Some((revision, Some(value))),
            (Op::Delete, Seen::Deleted(true)) => Some((self.at, None)),
            (Op::Get | Op::GetAt { .. }, Seen::Got(Some((value, revision)))) => Some((revision, Some(value))),
            _ => None,
        }
    }

    /// Whether it is known to have changed the key.
    pub fn changed(&self) -> bool {
        matches!(self.seen, Seen::Put(_) | Seen::Deleted(true))
    }

    /// Whether the operation concerns the key's current value, and so must be linearizable.
    pub fn is_of_now(&self) -> bool {
        !matches!(self.op, Op::GetAt { .. } | Op::Compact { .. })
    }
}

/// All operations of a run.
#[derive(Default)]
pub struct History {
    records: Mutex<Vec<Record>>,
}

impl History {
    /// Adds a completed operation.
    pub fn add(&self, record: Record) {
        self.records.lock().unwrap().push(record);
    }

    /// The number of operations.
    pub fn count(&self) -> usize {
        self.records.lock().unwrap().len()
    }

    /// All operations so far.
    pub fn records(&self) -> Vec<Record> {
        self.records.lock().unwrap().clone()
    }
}
