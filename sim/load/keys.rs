//! Load: clients that read, write and compact keys, and record a history. It runs both in simulation and against real
//! processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::RngStream;
use cairn_model::limits::SMALL_BYTES_MAX;
use cairn_model::limits::{SESSION_ANSWER_BYTES_MAX, SESSION_TTL};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_sdk::client::{self, Client, is_at};

use super::protocol::{EtcdClient, Protocol};
use super::{Load, json};
use crate::cluster::CLIENT_TIMEOUT;
use crate::record::history::{Op, Record, Seen};
use crate::run::Run;

/// The key-value load.
pub struct Keys;

impl Load for Keys {
    fn start(self: Arc<Self>, run: &Run) {
        (1..=run.cluster.plan.clients as u64).for_each(|id| start_client(run, id));
    }
}

/// Starts one client. Its id determines its protocol and how it connects.
fn start_client(run: &Run, id: u64) {
    let (io, node) = run.caller();
    let plan = &run.cluster.plan;
    let protocol = match plan.one_session {
        _ if id <= plan.foreign => {
            let client = EtcdClient::new(json::every_other(id, io), &run.endpoints_of(id), CLIENT_TIMEOUT);
            Protocol::Etcd(client.witnessed(run.cluster.clone()))
        }
        _ if id <= plan.foreign + plan.inside as u64 => {
            let member = &run.cluster.members[id as usize % plan.nodes];
            Protocol::Cairn(Client::over(io, vec![(member.address(), member.within())], CLIENT_TIMEOUT))
        }
        true => Protocol::Cairn(run.shared_client()),
        false => Protocol::Cairn(Client::new(io, &run.endpoints_of(id), CLIENT_TIMEOUT)),
    };
    let (rng, load) = (run.rng(&format!("client {id}")), plan.key_load());
    let notes = Notes { value_bytes: plan.value_bytes, ..run.notes(id) };
    run.foreground.start(&node, move |goes_on| async move {
        self::run(&protocol, &load, rng, &*goes_on, notes).await;
    });
}

/// What each client does.
#[derive(Clone, Copy, Debug)]
pub struct KeyLoad {
    /// The maximum number of operations.
    pub operations: u64,
    /// The longest pause between two operations.
    pub pause: Duration,
    /// Keys that all clients share.
    pub keys: u64,
    /// Whether it compacts.
    pub compacts: bool,
    /// How often, in thousandths, it pauses for about the session TTL.
    pub idle_permille: u64,
    /// How often, in thousandths, it requests a reply too large for the session's reply cache.
    pub loud_permille: u64,
}

/// One request of a client.
#[derive(Clone, Copy, Debug)]
pub enum Ask {
    /// One operation on one key.
    One(u64, Op),
    /// A transaction that sets two keys to the same value, optionally conditional on the first key's revision.
    Pair(u64, u64, Op),
    /// A range read of this many keys, starting at key 0.
    All(u64),
    /// Like `All`, in a read-only transaction that also compares one key's revision.
    Look {
        /// The number of keys to read.
        keys: u64,
        /// The key to compare.
        key: u64,
        /// Its expected revision.
        expected: u64,
    },
    /// A transaction that puts a large value and reads it so often that the reply is too large to cache in a session.
    Loud(u64, u64),
}

/// Bytes of a large value.
const LOUD_BYTES: usize = 24 * 1024;
/// How often a `Loud` transaction reads its key.
const LOUD_LOOKS: usize = SESSION_ANSWER_BYTES_MAX / LOUD_BYTES + 1;
/// Roughly the bytes that a `Loud` transaction reads: the old and the new value for each operation.
pub const LOUD_READS: u64 = (2 * LOUD_BYTES * (LOUD_LOOKS + 1)) as u64;

/// Records one client's operations.
pub struct Notes {
    /// The client's number.
    pub client: u64,
    /// The size of the values that it puts, in bytes; values have at least 8.
    pub value_bytes: usize,
    /// A clock that all clients share.
    pub elapsed: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Called for each completed operation.
    pub ended: Box<dyn Fn(Record) + Send + Sync>,
}

impl Notes {
    /// Sends a request, records its outcome for each key, and returns those records.
    pub async fn perform(&self, protocol: &Protocol, ask: Ask) -> Vec<Record> {
        let from = (self.elapsed)();
        let sights = ask.of(protocol, self.value_bytes).await;
        let to = (self.elapsed)();
        let record = |(key, op, seen, at)| Record { client: self.client, key, op, from, to, seen, at };
        let records: Vec<Record> = sights.into_iter().map(record).collect();
        records.iter().cloned().for_each(&self.ended);
        records
    }
}

/// Runs one client's operations, until all are done or `goes_on` returns false.
pub async fn run(
    protocol: &Protocol,
    load: &KeyLoad,
    mut rng: RngStream,
    goes_on: &(dyn Fn() -> bool + Sync),
    notes: Notes,
) {
    let mut known = Known::default();
    for count in (0..load.operations).take_while(|_| goes_on()) {
        protocol.pause(Duration::from_millis(rng.range(1, load.pause.as_millis() as u64))).await;
        if rng.chance(load.idle_permille) {
            // Idles for about the session TTL, so that the next request races with the expiry.
            let (before, most) = *rng.pick(&[(2_000, 8_000), (300, 1_200), (300, 1_200)]);
            let span = SESSION_TTL - Duration::from_millis(before) + Duration::from_millis(rng.range(0, most));
            protocol.pause(span).await;
        }
        let value = (notes.client << 32) | count;
        let ask = match load.loud_permille > 0 && rng.chance(load.loud_permille) {
            true => Ask::Loud(rng.range(0, load.keys), value),
            false => draw(&mut rng, load, value, &known),
        };
        for record in notes.perform(protocol, ask).await {
            known.learn(&record);
        }
    }
}

/// The revisions that a client has observed.
#[derive(Default)]
struct Known {
    /// Revisions of keys.
    keys: BTreeMap<u64, u64>,
    /// The newest revision of the store.
    newest: u64,
}

impl Known {
    fn learn(&mut self, record: &Record) {
        self.newest = self.newest.max(record.at);
        if let (_, Seen::Put(revision) | Seen::Mismatch(revision)) | (Op::Get, Seen::Got(Some((_, revision)))) =
            (record.op, record.seen)
        {
            self.keys.insert(record.key, revision);
        }
    }
}

fn draw(rng: &mut RngStream, load: &KeyLoad, value: u64, known: &Known) -> Ask {
    let keys = load.keys;
    let key = rng.range(0, keys);
    let last = known.keys.get(&key).copied().unwrap_or(0);
    let expected = Some(last);
    // A recent past revision.
    let past = |rng: &mut RngStream| known.newest.saturating_sub(rng.range(0, 12));
    match rng.range(0, 20) {
        0..6 => Ask::One(key, Op::Get),
        6..10 => Ask::One(key, Op::Put { value, expected: None }),
        10..13 => Ask::One(key, Op::Put { value, expected }),
        13..15 => Ask::One(key, Op::Delete),
        15 if value.is_multiple_of(2) => Ask::Look { keys, key, expected: last },
        15 => Ask::All(keys),
        16 if keys > 1 => Ask::Pair(key, (key + 1) % keys, Op::Put { value, expected: None }),
        17 if keys > 1 => Ask::Pair(key, (key + 1) % keys, Op::Put { value, expected }),
        18 if known.newest > 0 && load.compacts => Ask::One(key, Op::Compact { revision: past(rng) }),
        16..19 => Ask::One(key, Op::Get),
        _ if known.newest > 0 => Ask::One(key, Op::GetAt { revision: past(rng).max(1) }),
        _ => Ask::One(key, Op::Get),
    }
}

fn name(key: u64) -> Bytes {
    key.to_be_bytes().to_vec().into()
}

/// Decodes a key's number; 0 if it is malformed.
pub(super) fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap_or_default())
}

/// Encodes a number as a value of `bytes` bytes. Padding derived from the number comes first, so a truncated value is
/// invalid.
fn value(number: u64, bytes: usize) -> Bytes {
    // Of a large value, only the last eighth repeats itself. So it is sent compressed, and still fills a thin link.
    let noise_words = if bytes > SMALL_BYTES_MAX { bytes / 8 * 7 / 8 } else { 0 };
    let hash = |word: usize| xxhash_rust::xxh3::xxh3_64_with_seed(&word.to_le_bytes(), number).to_le_bytes();
    let mut value = Vec::from_iter((0..noise_words).map(hash)).into_flattened();
    let number = number.to_be_bytes();
    value.extend((value.len() + number.len()..bytes).map(|at| !number[at % number.len()]));
    value.extend(number);
    value.into()
}

/// Decodes a value's number; 0 if any byte differs from what `value` writes.
pub(super) fn number_of_value(bytes: &[u8]) -> u64 {
    let number = bytes.last_chunk().map_or(0, |last| u64::from_be_bytes(*last));
    if value(number, bytes.len()) == bytes { number } else { 0 }
}

/// A reply's revision; 0 if it has no header.
fn revision(header: Option<&ResponseHeader>) -> u64 {
    client::revision(header).0
}

fn found(rows: &[KeyValue], key: u64) -> Option<(u64, u64)> {
    let row = rows.iter().find(|row| number(&row.key) == key)?;
    Some((number_of_value(&row.value), row.mod_revision.cast_unsigned()))
}

/// An observation: the key, the operation, its outcome, and the store's revision.
type Sight = (u64, Op, Seen, u64);

impl Ask {
    async fn of(self, protocol: &Protocol, value_bytes: usize) -> Vec<Sight> {
        match self {
            Self::One(key, Op::Get) => vec![range(protocol, key, Op::Get, 0).await],
            Self::One(key, op @ Op::GetAt { revision }) => vec![range(protocol, key, op, revision).await],
            Self::One(key, op @ Op::Put { value: number, expected: None }) => {
                let put = PutRequest { key: name(key), value: value(number, value_bytes), ..PutRequest::default() };
                vec![match protocol.put(put).await {
                    Ok(reply) => {
                        let at = revision(reply.header.as_ref());
                        (key, op, Seen::Put(at), at)
                    }
                    Err(seen) => (key, op, seen, 0),
                }]
            }
            Self::One(key, op @ Op::Put { .. }) => put(protocol, &[key], op, value_bytes).await,
            Self::Pair(key, other, op) => put(protocol, &[key, other], op, value_bytes).await,
            Self::Loud(key, value) => vec![loud(protocol, key, value).await],
            Self::Look { keys, key, expected } => look(protocol, keys, (key, expected)).await,
            Self::One(key, op @ Op::Delete) => {
                let delete = DeleteRangeRequest { key: name(key), ..DeleteRangeRequest::default() };
                vec![match protocol.delete(delete).await {
                    Ok(reply) => (key, op, Seen::Deleted(reply.deleted > 0), revision(reply.header.as_ref())),
                    Err(seen) => (key, op, seen, 0),
                }]
            }
            Self::One(key, op @ Op::Compact { revision: upto }) => {
                let compact = CompactionRequest { revision: upto.cast_signed(), physical: false };
                vec![match protocol.compact(compact).await {
                    Ok(reply) => (key, op, Seen::Done, revision(reply.header.as_ref())),
                    Err(seen) => (key, op, seen, 0),
                }]
            }
            Self::All(keys) => {
                let range = RangeRequest { key: name(0), range_end: name(keys), ..RangeRequest::default() };
                match protocol.range(range).await {
                    Ok(reply) => {
                        let at = revision(reply.header.as_ref());
                        (0..keys).map(|key| (key, Op::Get, Seen::Got(found(&reply.kvs, key)), at)).collect()
                    }
                    // The error does not say which key was denied.
                    Err(Seen::Denied) => Vec::new(),
                    Err(seen) => vec![(0, Op::Get, seen, 0)],
                }
            }
        }
    }
}

/// Reads a key, as of a revision if that is not 0.
async fn range(protocol: &Protocol, key: u64, op: Op, asked: u64) -> Sight {
    let range = RangeRequest { key: name(key), revision: asked.cast_signed(), ..RangeRequest::default() };
    match protocol.range(range).await {
        Ok(reply) => (key, op, Seen::Got(found(&reply.kvs, key)), revision(reply.header.as_ref())),
        Err(seen) => (key, op, seen, 0),
    }
}

/// Up to this many keys are read individually; more are read as one range.
const LOOKS_MAX: u64 = 4;

/// Reads all keys and compares one key's revision, in one transaction.
async fn look(protocol: &Protocol, keys: u64, (key, expected): (u64, u64)) -> Vec<Sight> {
    let ranges = match keys {
        ..=LOOKS_MAX => (0..keys).map(|key| RangeRequest { key: name(key), ..RangeRequest::default() }).collect(),
        _ => vec![RangeRequest { key: name(0), range_end: name(keys), ..RangeRequest::default() }],
    };
    let looks = ranges.into_iter().map(|range| RequestOp { request: Some(Request::RequestRange(range)) });
    let looks: Vec<RequestOp> = looks.collect();
    let compare = vec![is_at(name(key), expected.cast_signed())];
    match protocol.txn(TxnRequest { compare, success: looks.clone(), failure: looks }).await {
        Ok(reply) => {
            let at = revision(reply.header.as_ref());
            let rows = reply.responses.into_iter().filter_map(|response| match response.response {
                Some(Response::ResponseRange(range)) => Some(range.kvs),
                _ => None,
            });
            let rows: Vec<KeyValue> = rows.flatten().collect();
            let is_there = found(&rows, key).map_or(0, |(_, revision)| revision) == expected;
            // The comparison and the reads must agree. Otherwise record an impossible outcome, which the oracle
            // rejects.
            let seen = |found| if is_there == reply.succeeded { Seen::Got(found) } else { Seen::Put(0) };
            (0..keys).map(|key| (key, Op::Get, seen(found(&rows, key)), at)).collect()
        }
        // The error does not say which key was denied.
        Err(Seen::Denied) => Vec::new(),
        Err(seen) => vec![(0, Op::Get, seen, 0)],
    }
}

/// Puts a large value and reads it many times, in one transaction.
async fn loud(protocol: &Protocol, key: u64, number: u64) -> Sight {
    let put = PutRequest { key: name(key), value: value(number, LOUD_BYTES), ..PutRequest::default() };
    let look = || Request::RequestRange(RangeRequest { key: name(key), ..RangeRequest::default() });
    let operations = std::iter::once(Request::RequestPut(put)).chain(std::iter::repeat_with(look).take(LOUD_LOOKS));
    let success = operations.map(|request| RequestOp { request: Some(request) }).collect();
    let op = Op::Put { value: number, expected: None };
    match protocol.txn(TxnRequest { success, ..TxnRequest::default() }).await {
        Ok(reply) => {
            let at = revision(reply.header.as_ref());
            let looks = reply.responses.iter().filter(|response| match &response.response {
                Some(Response::ResponseRange(range)) => found(&range.kvs, key) == Some((number, at)),
                _ => false,
            });
            // An incomplete reply is recorded as an impossible outcome, which the oracle rejects.
            if looks.count() == LOUD_LOOKS { (key, op, Seen::Put(at), at) } else { (key, op, Seen::Put(0), 0) }
        }
        Err(seen) => (key, op, seen, 0),
    }
}

/// Sets keys in a transaction, optionally conditional on the first key's revision.
async fn put(protocol: &Protocol, keys: &[u64], op: Op, value_bytes: usize) -> Vec<Sight> {
    let Op::Put { value: number, expected } = op else { unreachable!("what is put is a put") };
    let first = keys[0];
    let compare = expected.map(|expected| is_at(name(first), expected.cast_signed()));
    let put = |key: &u64| {
        let value = value(number, value_bytes);
        Request::RequestPut(PutRequest { key: name(*key), value, ..Default::default() })
    };
    let look = Request::RequestRange(RangeRequest { key: name(first), ..RangeRequest::default() });
    let txn = TxnRequest {
        compare: compare.into_iter().collect(),
        success: keys.iter().map(|key| RequestOp { request: Some(put(key)) }).collect(),
        failure: vec![RequestOp { request: Some(look) }],
    };
    // Only the first key has a condition of its own.
    let of = |key: u64| if key == first { op } else { Op::Put { value: number, expected: None } };
    match protocol.txn(txn).await {
        Ok(reply) if reply.succeeded => {
            let at = revision(reply.header.as_ref());
            keys.iter().map(|key| (*key, of(*key), Seen::Put(at), at)).collect()
        }
        Ok(reply) => {
            let at = revision(reply.header.as_ref());
            let actual = match reply.responses.first().and_then(|response| response.response.as_ref()) {
                Some(Response::ResponseRange(range)) => found(&range.kvs, first).map_or(0, |(_, revision)| revision),
                _ => 0,
            };
            vec![(first, op, Seen::Mismatch(actual), at)]
        }
        // The error does not say which key was denied.
        Err(Seen::Denied) if keys.len() > 1 => Vec::new(),
        // Either all keys were set or none: the first key's condition also guards the others.
        Err(Seen::Unknown) => keys.iter().map(|key| (*key, of(*key), Seen::Unknown, 0)).collect(),
        Err(seen) => vec![(first, op, seen, 0)],
    }
}
