//! The rows of keys, leases, sessions, executors, and the cluster itself.

use std::borrow::Cow;

use bytes::Bytes;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{LeaseId, NodeId, Seq, SessionId};
use cairn_model::proto::etcdserverpb::AlarmMember;
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::{Damage, LeaseRow, Member, SessionRow};
use cairn_model::table::Table;
use cairn_model::wire::Wire;

use crate::storage::{Codec, Decode, Encode, Key, KeyBytes, Malformed, Proto, TableOf, key};

kinds! {
    /// Every change of a user's key that has not been swept.
    pub(crate) const VERSIONS: TableOf<Position, KeyValue> = TableOf::new(Table::Versions);
    /// The leases on keys.
    pub(crate) const LEASES: TableOf<LeaseId, Proto<LeaseRow>> = TableOf::new(Table::Leases);
    /// The leases, in the order in which they expire.
    pub(crate) const LEASE_ENDS: TableOf<LeaseEndKey, ()> = TableOf::new(Table::LeaseEnds);
    /// The open sessions.
    pub(crate) const SESSIONS: TableOf<SessionId, Proto<SessionRow>> = TableOf::new(Table::Sessions);
    /// The encoded replies that clients have not acknowledged.
    pub(crate) const REPLIES: TableOf<ReplyKey, Vec<u8>> = TableOf::new(Table::Replies);
    /// What executors have stored. `cairn_model::executor::rows` reads these rows for them.
    pub(crate) const EXECUTOR_ROWS: TableOf<ExecutorKey, Vec<u8>> = TableOf::new(Table::ExecutorRows);
    /// The newest events of executors, as JSON.
    pub(crate) const EXECUTOR_EVENTS: TableOf<ExecutorEventKey, Vec<u8>> = TableOf::new(Table::ExecutorEvents);
    /// All nodes that have ever joined.
    pub(crate) const MEMBERS: TableOf<NodeId, Proto<Member>> = TableOf::new(Table::Members);
    /// The alarms that are raised.
    pub(crate) const ALARMS: TableOf<AlarmKey, Proto<AlarmMember>> = TableOf::new(Table::Alarms);
    /// What is marked as damaged, by the text of its subject.
    pub(crate) const DAMAGE: TableOf<&str, Proto<Damage>> = TableOf::new(Table::Damage);
}

key! {
    /// A lease, after the cluster time of its end.
    struct LeaseEndKey { end_ms: u64, lease: LeaseId }
}

key! {
    /// A request of a session.
    struct ReplyKey { session: SessionId, seq: Seq }
}

key! {
    /// A key that an executor has chosen.
    struct ExecutorKey<'a> { executor: &'a str, key: &'a [u8] }
}

key! {
    /// An event of an executor.
    struct ExecutorEventKey<'a> { executor: &'a str, number: u64 }
}

key! {
    /// A member, and the number of etcd's `AlarmType`.
    struct AlarmKey { member: NodeId, alarm: i32 }
}

/// Where a version's row is: its revision, and its number among the changes of that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))] // without padding: a version takes 32 bytes
pub struct Position {
    /// The revision.
    pub revision: u64,
    /// Counted from 0.
    pub number: u32,
}

/// Bytes of a row's key.
pub(crate) const POSITION_BYTES: usize = 12;

impl Position {
    /// Encodes the position as a row key. Keys sort in the order of positions.
    pub fn key(self) -> [u8; POSITION_BYTES] {
        let mut key = [0; POSITION_BYTES];
        key[..8].copy_from_slice(&self.revision.to_be_bytes());
        key[8..].copy_from_slice(&self.number.to_be_bytes());
        key
    }

    /// Decodes a row key.
    ///
    /// # Errors
    /// The key has the wrong length.
    pub fn of(key: &[u8]) -> Result<Self, Fault> {
        let (revision, number) = key.split_at_checked(8).unwrap_or_default();
        let what = || format!("read the position {key:?} of a key's version");
        let revision = u64::from_be_bytes(revision.try_into().context(what)?);
        Ok(Self { revision, number: u32::from_be_bytes(number.try_into().context(what)?) })
    }
}

impl Key for Position {
    type Of<'a> = Self;
}

impl Encode for Position {
    fn encode(&self, bytes: &mut KeyBytes, _: bool) {
        bytes.extend_from_slice_copy(&self.key());
    }
}

impl Decode<'_> for Position {
    fn decode(bytes: &mut &[u8], _: bool) -> Option<Self> {
        Self::of(bytes.split_off(..POSITION_BYTES)?).ok()
    }
}

/// Unlike [`Proto`], this lets a user's key and value share the buffer that was read.
impl Codec for KeyValue {
    type Value = Self;
    type Borrowed = Self;

    fn encode(value: &Self) -> Cow<'_, [u8]> {
        Proto::encode(value)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        Proto::decode(bytes)
    }

    fn decode_owned(bytes: Vec<u8>) -> Result<Self, Malformed> {
        Ok(Wire::decode(Bytes::from(bytes))?)
    }
}
