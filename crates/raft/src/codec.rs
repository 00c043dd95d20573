//! Encodes and decodes Raft's wire messages and log records.
//!
//! A log record is `crc32c (4 bytes, little-endian) ‖ encoded RaftEntry`; the checksum also covers the record's
//! index, so that a record found under another key does not pass. Whatever comes in is untrusted: garbage, truncated
//! or oversized input is an error, never a panic.

use bytes::Bytes;
use cairn_model::ids::Index;
use cairn_model::limits::{ENTRY_BYTES_MAX, MESSAGE_BYTES_MAX};
use cairn_model::proto::v1;
use cairn_model::wire::Wire as _;
use protobuf::{Message as _, ProtobufEnum};
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType, Snapshot};

/// Malformed or corrupt input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {why}")]
pub struct CodecError {
    what: &'static str,
    why: String,
}

fn bad(what: &'static str, why: impl ToString) -> CodecError {
    CodecError { what, why: why.to_string() }
}

/// Converts a raft-rs entry to Cairn's wire type.
pub fn entry_to_wire(entry: &Entry) -> v1::RaftEntry {
    v1::RaftEntry {
        r#type: entry.get_entry_type().value() as u32,
        term: entry.term,
        index: entry.index,
        data: entry.data.clone(),
        context: entry.context.clone(),
    }
}

/// The reverse of [`entry_to_wire`].
///
/// # Errors
/// The type is unknown, the position is zero, the entry is too large, or a configuration change does not parse.
pub fn entry_from_wire(wire: v1::RaftEntry) -> Result<Entry, CodecError> {
    let kind = i32::try_from(wire.r#type).ok().and_then(EntryType::from_i32);
    let kind = kind.ok_or_else(|| bad("entry", format!("type {} is unknown", wire.r#type)))?;
    if wire.index == 0 || wire.term == 0 {
        return Err(bad("entry", format!("index {} and term {}; both count from 1", wire.index, wire.term)));
    }
    let size = wire.data.len() + wire.context.len();
    if size > ENTRY_BYTES_MAX {
        return Err(bad("entry", format!("{size} bytes at index {}; at most {ENTRY_BYTES_MAX}", wire.index)));
    }
    match kind {
        EntryType::EntryNormal => {}
        // We only ever propose version 2.
        EntryType::EntryConfChange => return Err(bad("entry", "a configuration change of version 1")),
        EntryType::EntryConfChangeV2 => {
            conf_change(&wire.data)?;
            v1::MemberChange::decode(&*wire.context).map_err(|error| bad("change of members", error))?;
        }
    }
    let mut entry = Entry::default();
    entry.set_entry_type(kind);
    entry.term = wire.term;
    entry.index = wire.index;
    entry.data = wire.data;
    entry.context = wire.context;
    Ok(entry)
}

/// Converts a raft-rs message to Cairn's wire type. A snapshot contributes only its metadata; its body is fetched
/// separately.
pub fn message_to_wire(message: &Message) -> v1::RaftMessage {
    sealed(v1::RaftMessage {
        r#type: message.get_msg_type().value() as u32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.iter().map(entry_to_wire).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context.clone(),
        priority: message.priority,
        request_snapshot: message.request_snapshot,
        snapshot: (message.get_msg_type() == MessageType::MsgSnapshot)
            .then(|| snapshot_to_wire(message.get_snapshot())),
        checksum: 0,
    })
}

/// Sets the message's checksum. It covers the fields in order: each integer as 8 little-endian bytes, each byte string
/// prefixed by its length.
pub fn sealed(message: v1::RaftMessage) -> v1::RaftMessage {
    fn numbers<const N: usize>(sum: u32, numbers: [u64; N]) -> u32 {
        crc32c::crc32c_append(sum, numbers.map(u64::to_le_bytes).as_flattened())
    }
    let bytes = |sum: u32, bytes: &[u8]| crc32c::crc32c_append(numbers(sum, [bytes.len() as u64]), bytes);
    let m = &message;
    let head = [m.r#type.into(), m.to, m.from, m.term, m.log_term, m.index, m.entries.len() as u64];
    let mut sum = numbers(0, head);
    for entry in &m.entries {
        sum = numbers(sum, [entry.r#type.into(), entry.term, entry.index]);
        sum = bytes(bytes(sum, &entry.data), &entry.context);
    }
    sum = numbers(sum, [m.commit, m.commit_term, m.reject.into(), m.reject_hint]);
    sum = numbers(bytes(sum, &m.context), [m.priority.cast_unsigned(), m.request_snapshot]);
    if let Some(snapshot) = &m.snapshot {
        let body = snapshot.body.unwrap_or_default();
        sum = numbers(sum, [snapshot.index, snapshot.term, body.digest, body.chunks]);
        sum = bytes(sum, &snapshot.conf_state);
    }
    v1::RaftMessage { checksum: sum, ..message }
}

/// Compresses a frame's messages, if that makes them smaller.
pub fn compress_frame(frame: &mut v1::RaftFrame) {
    let inner = v1::RaftFrame { messages: std::mem::take(&mut frame.messages), ..Default::default() };
    let plain = inner.encode_to_vec();
    match zstd::bulk::compress(&plain, 1) {
        Ok(compressed) if compressed.len() < plain.len() => frame.compressed = compressed.into(),
        _ => frame.messages = inner.messages,
    }
}

/// Decodes the messages of a frame, compressed or not.
///
/// # Errors
/// They cannot be decompressed, or one is malformed.
pub fn messages_of_frame(mut frame: v1::RaftFrame) -> Result<Vec<Message>, CodecError> {
    if !frame.compressed.is_empty() {
        // The buffer gets the size that zstd's header states, within this bound.
        let size = zstd::zstd_safe::get_frame_content_size(&frame.compressed).ok().flatten().unwrap_or(0);
        let plain = zstd::bulk::decompress(&frame.compressed, size.min(MESSAGE_BYTES_MAX as u64) as usize);
        let plain = Bytes::from(plain.map_err(|error| bad("compressed frame", error))?);
        frame = v1::RaftFrame::decode(plain).map_err(|error| bad("compressed frame", error))?;
    }
    frame.messages.into_iter().map(message_from_wire).collect()
}

fn snapshot_to_wire(snapshot: &Snapshot) -> v1::RaftSnapshot {
    let meta = snapshot.get_metadata();
    v1::RaftSnapshot {
        index: meta.index,
        term: meta.term,
        conf_state: conf_state_bytes(meta.get_conf_state()),
        body: Some(snapshot_body(snapshot).expect("this member wrote it")),
    }
}

/// Converts snapshot metadata to raft-rs's type.
///
/// # Errors
/// The configuration does not parse, or the description of the body is missing.
pub fn snapshot(wire: &v1::RaftSnapshot) -> Result<Snapshot, CodecError> {
    let body = wire.body.ok_or_else(|| bad("snapshot", "the description of its body is missing"))?;
    let mut snapshot = Snapshot::default();
    snapshot.data = body.encode_to_vec().into();
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (wire.index, wire.term);
    meta.set_conf_state(conf_state(&wire.conf_state)?);
    Ok(snapshot)
}

/// Decodes the description of a snapshot's body.
///
/// # Errors
/// It was not made by [`snapshot`].
pub fn snapshot_body(snapshot: &Snapshot) -> Result<v1::SnapshotBody, CodecError> {
    v1::SnapshotBody::decode(&*snapshot.data).map_err(|error| bad("snapshot", error))
}

/// A chunk of a snapshot's body, with its checksum.
pub fn chunk_to_wire(number: u64, data: Bytes) -> v1::SnapshotChunk {
    v1::SnapshotChunk { checksum: checksum(Index(number), &data), data, uncompressed_bytes: 0 }
}

/// Compresses a chunk, if that makes it smaller.
pub fn compress_chunk(chunk: v1::SnapshotChunk) -> v1::SnapshotChunk {
    match (zstd::bulk::compress(&chunk.data, 1), u32::try_from(chunk.data.len())) {
        (Ok(data), Ok(uncompressed_bytes)) if data.len() < chunk.data.len() => {
            sometimes!("a chunk of a snapshot was compressed");
            v1::SnapshotChunk { data: data.into(), uncompressed_bytes, ..chunk }
        }
        _ => chunk,
    }
}

/// The reverse of [`chunk_to_wire`].
///
/// # Errors
/// It cannot be decompressed, or the checksum does not match.
pub fn chunk_from_wire(number: u64, mut chunk: v1::SnapshotChunk) -> Result<Bytes, CodecError> {
    if chunk.uncompressed_bytes > 0 {
        let data = zstd::bulk::decompress(&chunk.data, MESSAGE_BYTES_MAX.min(chunk.uncompressed_bytes as usize));
        chunk.data = data.map_err(|error| bad("snapshot", format!("chunk {number} is corrupt: {error}")))?.into();
    }
    let computed = checksum(Index(number), &chunk.data);
    if computed != chunk.checksum {
        return Err(bad("snapshot", format!("chunk {number} is corrupt: {computed:08x}, not {:08x}", chunk.checksum)));
    }
    Ok(chunk.data)
}

/// The reverse of [`message_to_wire`]. Semantic checks are left to [`crate::validate`].
///
/// # Errors
/// The checksum does not match, the type is unknown, or an entry is malformed.
pub fn message_from_wire(wire: v1::RaftMessage) -> Result<Message, CodecError> {
    let stored = wire.checksum;
    let wire = sealed(wire);
    if stored != wire.checksum {
        let why = format!("it is corrupt: its checksum is {stored:08x}, its fields give {:08x}", wire.checksum);
        return Err(bad("raft message", why));
    }
    let kind = i32::try_from(wire.r#type).ok().and_then(MessageType::from_i32);
    let kind = kind.ok_or_else(|| bad("raft message", format!("type {} is unknown", wire.r#type)))?;
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.to = wire.to;
    message.from = wire.from;
    message.term = wire.term;
    message.log_term = wire.log_term;
    message.index = wire.index;
    // A read-index message's entry carries only the context, and has no index or term.
    message.entries = match kind {
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            wire.entries.into_iter().map(context_entry).collect::<Result<Vec<_>, _>>()?.into()
        }
        _ => wire.entries.into_iter().map(entry_from_wire).collect::<Result<Vec<_>, _>>()?.into(),
    };
    message.commit = wire.commit;
    message.commit_term = wire.commit_term;
    message.reject = wire.reject;
    message.reject_hint = wire.reject_hint;
    message.context = wire.context;
    message.priority = wire.priority;
    message.request_snapshot = wire.request_snapshot;
    match (&wire.snapshot, kind) {
        (Some(wire), MessageType::MsgSnapshot) => message.set_snapshot(snapshot(wire)?),
        (None, MessageType::MsgSnapshot) => return Err(bad("raft message", "a snapshot message without a snapshot")),
        (Some(_), _) => return Err(bad("raft message", "an unexpected snapshot")),
        (None, _) => {}
    }
    Ok(message)
}

fn context_entry(wire: v1::RaftEntry) -> Result<Entry, CodecError> {
    if (wire.r#type, wire.term, wire.index) != (0, 0, 0) || !wire.context.is_empty() {
        return Err(bad("read request", "its entry is more than a context"));
    }
    let mut entry = Entry::default();
    entry.data = wire.data;
    Ok(entry)
}

/// The CRC-32C of a payload and of the index under which it is stored.
fn checksum(index: Index, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.0.to_le_bytes()), payload)
}

/// Encodes an entry as a log record.
pub fn record(entry: &Entry) -> Vec<u8> {
    let wire = entry_to_wire(entry);
    let mut out = Vec::with_capacity(4 + wire.encoded_len());
    out.extend_from_slice(&[0; 4]);
    wire.append_to(&mut out);
    let sum = checksum(Index(entry.index), &out[4..]);
    out[..4].copy_from_slice(&sum.to_le_bytes());
    out
}

/// Decodes the record stored at `index`.
///
/// # Errors
/// The checksum does not match, or the record is malformed or belongs to another index.
pub fn entry_of_record(index: Index, record: &[u8]) -> Result<Entry, CodecError> {
    let (sum, payload) = record.split_at_checked(4).ok_or_else(|| bad("log record", "shorter than its checksum"))?;
    let (stored, computed) = (u32::from_le_bytes(sum.try_into().expect("split at 4")), checksum(index, payload));
    if stored != computed {
        return Err(bad(
            "log record",
            format!("index {index} is corrupt: its checksum is {stored:08x}, its bytes give {computed:08x}"),
        ));
    }
    let wire = v1::RaftEntry::decode(payload).map_err(|error| bad("log record", error))?;
    if wire.index != index.0 {
        return Err(bad("log record", format!("entry {} is stored at index {index}", wire.index)));
    }
    entry_from_wire(wire)
}

/// Decodes a configuration change.
///
/// # Errors
/// The bytes do not parse, or name member 0.
pub fn conf_change(data: &[u8]) -> Result<ConfChangeV2, CodecError> {
    let mut change = ConfChangeV2::default();
    change.merge_from_bytes(data).map_err(|error| bad("configuration change", error))?;
    if change.changes.iter().any(|single| single.node_id == 0) {
        return Err(bad("configuration change", "names member 0; members count from 1"));
    }
    Ok(change)
}

/// Encodes a configuration to the same bytes on all members. The ids are sorted, because their order in raft-rs depends
/// on its history.
pub fn conf_state_bytes(state: &ConfState) -> Bytes {
    let mut state = state.clone();
    for ids in [&mut state.voters, &mut state.learners, &mut state.voters_outgoing, &mut state.learners_next] {
        ids.sort_unstable();
    }
    state.write_to_bytes().expect("a message without required fields").into()
}

/// The reverse of [`conf_state_bytes`].
///
/// # Errors
/// The bytes do not parse.
pub fn conf_state(bytes: &[u8]) -> Result<ConfState, CodecError> {
    let mut state = ConfState::default();
    state.merge_from_bytes(bytes).map_err(|error| bad("configuration", error))?;
    // They would be encoded again in a random order, and equal configurations must be equal bytes.
    state.unknown_fields = Default::default();
    Ok(state)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_entry() -> impl Strategy<Value = Entry> {
        (1u64.., 1u64.., proptest::collection::vec(any::<u8>(), 0..64)).prop_map(|(index, term, data)| {
            let mut entry = Entry::default();
            entry.index = index;
            entry.term = term;
            entry.data = data.into();
            entry
        })
    }

    fn any_message() -> impl Strategy<Value = Message> {
        let kinds = prop::sample::select(vec![
            MessageType::MsgAppend,
            MessageType::MsgAppendResponse,
            MessageType::MsgRequestVote,
            MessageType::MsgHeartbeatResponse,
            MessageType::MsgTimeoutNow,
        ]);
        let numbers = proptest::array::uniform8(any::<u64>());
        let entries = proptest::collection::vec(any_entry(), 0..4);
        let context = proptest::collection::vec(any::<u8>(), 0..16);
        (kinds, numbers, entries, context, any::<bool>(), any::<i64>()).prop_map(
            |(kind, n, entries, context, reject, priority)| {
                let mut message = Message::default();
                message.set_msg_type(kind);
                [message.to, message.from, message.term, message.log_term] = [n[0], n[1], n[2], n[3]];
                [message.index, message.commit, message.commit_term, message.reject_hint] = [n[4], n[5], n[6], n[7]];
                message.entries = entries.into();
                message.context = context.into();
                message.reject = reject;
                message.priority = priority;
                message
            },
        )
    }

    proptest! {
        #[test]
        fn messages_round_trip(message in any_message()) {
            let bytes = message_to_wire(&message).encode_to_vec();
            let back = message_from_wire(v1::RaftMessage::decode(&*bytes).unwrap()).unwrap();
            prop_assert_eq!(back, message);
        }

        #[test]
        fn a_flipped_bit_changes_no_message(message in any_message(), at in any::<prop::sample::Index>()) {
            let mut bytes = message_to_wire(&message).encode_to_vec();
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            if let Ok(back) = v1::RaftMessage::decode(&*bytes).map_err(|_| ()).and_then(|wire| message_from_wire(wire).map_err(|_| ())) {
                prop_assert_eq!(back, message, "it passed as another one");
            }
        }

        #[test]
        fn records_round_trip_and_every_flipped_bit_is_seen(entry in any_entry(), at in any::<prop::sample::Index>()) {
            let mut bytes = record(&entry);
            prop_assert_eq!(&entry_of_record(Index(entry.index), &bytes).unwrap(), &entry);
            prop_assert!(entry_of_record(Index(entry.index ^ 1), &bytes).is_err(), "a record passed at another index");
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(entry_of_record(Index(entry.index), &bytes).is_err(), "a flipped bit passed");
        }

        #[test]
        fn garbage_is_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200), index in 1u64..) {
            prop_assert!(entry_of_record(Index(index), &bytes).is_err());
            if let Ok(frame) = v1::RaftFrame::decode(&*bytes) {
                let _ = messages_of_frame(frame);
            }
            let _ = messages_of_frame(v1::RaftFrame { compressed: bytes.clone().into(), ..Default::default() });
            let _ = conf_state(&bytes);
            let _ = conf_change(&bytes);
        }
    }

    #[test]
    fn a_configuration_is_the_same_bytes_in_whatever_order() {
        let state = |voters: &[u64], learners: &[u64]| {
            let mut state = ConfState::default();
            state.set_voters(voters.to_vec());
            state.set_learners(learners.to_vec());
            conf_state_bytes(&state)
        };
        assert_eq!(state(&[3, 1, 2], &[5, 4]), state(&[1, 2, 3], &[4, 5]));
        assert_ne!(state(&[1, 2], &[3]), state(&[1, 2, 3], &[]));

        let with_unknown_fields = [&state(&[1], &[])[..], &[0x30, 10, 0x40, 3]].concat();
        assert_eq!(conf_state_bytes(&conf_state(&with_unknown_fields).unwrap()), state(&[1], &[]));
    }

    #[test]
    fn oversized_and_unknown_entries_are_refused() {
        let entry = |kind, len| v1::RaftEntry {
            r#type: kind,
            term: 1,
            index: 1,
            data: vec![0; len].into(),
            context: Bytes::new(),
        };
        assert!(entry_from_wire(entry(0, ENTRY_BYTES_MAX)).is_ok());
        assert!(entry_from_wire(entry(0, ENTRY_BYTES_MAX + 1)).is_err());
        assert!(entry_from_wire(entry(1, 0)).is_err());
        assert!(entry_from_wire(entry(9, 0)).is_err());
    }

    #[test]
    fn a_compressed_frame_is_read_back_and_bounded() {
        let mut append = Message::default();
        append.set_msg_type(MessageType::MsgAppend);
        append.entries.push(Entry { index: 1, term: 1, data: vec![7; 1 << 20].into(), ..Entry::default() });
        let compressed = |count| {
            let mut frame = v1::RaftFrame { messages: vec![message_to_wire(&append); count], ..Default::default() };
            compress_frame(&mut frame);
            frame
        };
        assert!(compressed(2).encoded_len() < 1_000);
        assert!(messages_of_frame(compressed(2)).unwrap() == [append.clone(), append.clone()]);
        assert!(messages_of_frame(compressed(MESSAGE_BYTES_MAX >> 20)).is_err());
    }

    #[test]
    fn a_compressed_chunk_is_checked_and_bounded() {
        let compressed = |bytes| compress_chunk(chunk_to_wire(3, vec![7; bytes].into()));
        assert!(compressed(10_000).data.len() < 100 && compressed(1).uncompressed_bytes == 0);
        assert_eq!(chunk_from_wire(3, compressed(10_000)).unwrap(), vec![7; 10_000]);
        assert!(chunk_from_wire(4, compressed(10_000)).is_err());
        assert!(chunk_from_wire(3, compressed(MESSAGE_BYTES_MAX + 1)).is_err());
    }
}
