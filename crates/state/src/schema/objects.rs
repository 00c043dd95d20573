//! The rows of deployments, durable objects and invocations.
//!
//! A *topic* is what a call can wait for: the id of an invocation, or the hash of a promise's name.

use std::borrow::Cow;

use cairn_model::proto::v1::{CallOutcome, Deployment, DurableService, InvocationRow, ObjectSize, Run};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::workflow::object::ID_BYTES;
use cairn_model::table::Table;

use super::runs::RunKey;
use crate::storage::{Codec, Decode, Encode, KeyBytes, Malformed, Proto, TableOf, key};

/// The rows of the four kinds in the table of objects, for finding the objects that have any.
pub(crate) const OBJECT_ROWS: TableOf<ObjectRowKey, ()> = TableOf::new(Table::Objects);

kinds! {
    /// Deployments by id.
    pub const DEPLOYMENTS: TableOf<u32, Proto<Deployment>> = TableOf::new(Table::Deployments);
    /// The handlers of each service in each of its deployments.
    pub(crate) const DURABLE_SERVICES: TableOf<ServiceKey, Proto<DurableService>> = TableOf::new(Table::DurableServices);
    /// The live runs of each deployment.
    pub(crate) const PINNED_RUNS: TableOf<PinKey, RunKey> = TableOf::tagged(Table::Invocations, b'd');
    /// The changes of deployments whose runs have not all been notified, each with the last run that was.
    pub(crate) const NOTICES: TableOf<NoticeKey, PinKey> = TableOf::tagged(Table::Invocations, b'r');

    /// The size of each object that has state or promises.
    pub(crate) const OBJECT_SIZES: TableOf<SizeKey, Proto<ObjectSize>> = TableOf::new(Table::Objects);
    /// The completed promises of objects.
    pub(crate) const OBJECT_PROMISES: TableOf<PromiseKey, Proto<CallOutcome>> = TableOf::new(Table::Objects);
    /// The exclusive calls of each object, in the order in which they get it.
    pub(crate) const OBJECT_QUEUES: TableOf<QueueKey, RunKey> = TableOf::new(Table::Objects);
    /// The values of objects.
    pub(crate) const OBJECT_STATES: TableOf<StateKey, Vec<u8>> = TableOf::new(Table::Objects);

    /// Invocations by id.
    pub(crate) const INVOCATIONS: TableOf<&[u8], Proto<InvocationRow>> = TableOf::tagged(Table::Invocations, b'i');
    /// Invocation ids, by the hash of their handler and idempotency key.
    pub(crate) const IDEMPOTENCY_KEYS: TableOf<Topic, Vec<u8>> = TableOf::tagged(Table::Invocations, b'k');
    /// The ids of the invocations whose results are kept, in the order in which those expire.
    pub(crate) const KEPT_RESULTS: TableOf<KeptResultKey, Vec<u8>> = TableOf::tagged(Table::Invocations, b'e');
    /// The calls that wait for each topic.
    pub(crate) const WAITERS: TableOf<WaiterKey, RunKey> = TableOf::tagged(Table::Invocations, b'w');
    /// The topics whose waiters are not all answered, each with the run that has ended. A promise has an empty run.
    pub(crate) const UNANSWERED: TableOf<&[u8], Proto<Run>> = TableOf::tagged(Table::Invocations, b'a');
    /// The outcome that the waiters of each topic in [`UNANSWERED`] get.
    pub(crate) const UNANSWERED_OUTCOMES: TableOf<&[u8], Proto<CallOutcome>> = TableOf::tagged(Table::Invocations, b'o');
}

/// An invocation's id, or a hash of that size.
pub(crate) type Topic = [u8; ID_BYTES];

key! {
    /// A service in a deployment. Deployment 0 has a copy of the row that gets new calls, or the row of Rust hosts.
    struct ServiceKey<'a> { name: &'a str, deployment: u32 }
}

key! {
    /// A run's number under its deployment. Without a run, the key lies in front of all runs of the deployment.
    struct PinKey { deployment: u32, run: Option<u64> }
}

key! {
    /// A change that a deployment's runs must hear of.
    struct NoticeKey { deployment: u32, notice: Notice }
}

key! {
    /// A durable object.
    struct Object<'a> { service: &'a str, key: &'a str }
}

key! {
    /// Any row of an object.
    struct ObjectRowKey<'a> { service: &'a str, key: &'a str, rest: &'a [u8] }
}

key! {
    /// The size of an object.
    struct SizeKey<'a> { object: Part<'a, b'c'> }
}

key! {
    /// A promise of an object.
    struct PromiseKey<'a> { object: Part<'a, b'p'>, name: &'a str }
}

key! {
    /// A call in an object's queue.
    struct QueueKey<'a> { object: Part<'a, b'q'>, ticket: u64 }
}

key! {
    /// A value of an object.
    struct StateKey<'a> { object: Part<'a, b's'>, name: &'a str }
}

key! {
    /// A key of [`IDEMPOTENCY_KEYS`], after the calendar time at which it expires.
    struct KeptResultKey { until_ms: u64, once: Topic }
}

key! {
    /// The call of the run with this number that waits for a topic.
    struct WaiterKey<'a> { topic: TopicRef<'a>, run: u64, call: u64 }
}

impl<'a> Object<'a> {
    /// The object that a run calls.
    pub(crate) fn of(run: &'a Run) -> Self {
        Self { service: &run.workflow, key: run.invocation.as_ref().map_or("", |it| &it.key) }
    }
}

impl From<Object<'_>> for Subject {
    fn from(object: Object<'_>) -> Self {
        Self::Object(object.service.into(), object.key.into())
    }
}

impl Codec for PinKey {
    type Value = Self;
    type Borrowed = Self;

    fn encode(key: &Self) -> Cow<'_, [u8]> {
        PINNED_RUNS.at(*key).key_bytes().to_vec().into()
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        Ok(PINNED_RUNS.decode_key(bytes)?)
    }
}

/// What has happened to a deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// It was removed or registered again.
    Changed,
    /// Another deployment gets its new calls, which concerns only the runs that are not pinned.
    Superseded,
}

impl Encode for Notice {
    fn encode(&self, bytes: &mut KeyBytes, _: bool) {
        if *self == Self::Superseded {
            bytes.push(b's');
        }
    }
}

impl Decode<'_> for Notice {
    fn decode(bytes: &mut &[u8], _: bool) -> Option<Self> {
        match std::mem::take(bytes) {
            b"" => Some(Self::Changed),
            b"s" => Some(Self::Superseded),
            _ => None,
        }
    }
}

/// An object's rows of one kind. The tag follows the object, so that all rows of an object are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part<'a, const TAG: u8>(pub(crate) Object<'a>);

impl<const TAG: u8> Encode for Part<'_, TAG> {
    fn encode(&self, bytes: &mut KeyBytes, _: bool) {
        self.0.encode(bytes, false);
        bytes.push(TAG);
    }

    fn has_terminator(&self) -> bool {
        self.0.has_terminator()
    }
}

impl<'a, const TAG: u8> Decode<'a> for Part<'a, TAG> {
    fn decode(bytes: &mut &'a [u8], _: bool) -> Option<Self> {
        let object = Object::decode(bytes, false)?;
        *bytes = bytes.strip_prefix(&[TAG])?;
        Some(Self(object))
    }
}

/// A [`Topic`] that is borrowed from a message, whose type does not have the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicRef<'a>(pub(crate) &'a [u8]);

impl Encode for TopicRef<'_> {
    fn encode(&self, bytes: &mut KeyBytes, _: bool) {
        bytes.extend_from_slice_copy(self.0);
    }
}

impl<'a> Decode<'a> for TopicRef<'a> {
    fn decode(bytes: &mut &'a [u8], _: bool) -> Option<Self> {
        bytes.split_off(..ID_BYTES).map(Self)
    }
}
