//! Bounds the memory of a request before it is decoded. Two bytes on the wire can stand for an empty message that takes
//! more than a kilobyte in a list.

use std::collections::BTreeMap;

use cairn_model::limits::DECODED_BYTES_MAX;
use cairn_model::proto::descriptors;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

/// A request of this size cannot exceed the bound.
const UNCHECKED_BYTES_MAX: usize = DECODED_BYTES_MAX / 2_048;
/// prost refuses deeper nesting.
const DEPTH_MAX: usize = 100;
/// Fields of the type `bytes` that hold a command, which is decoded later.
const COMMANDS: [&str; 3] = ["cairn.v1.RunRecord.change", "cairn.v1.RunRecord.task", "cairn.v1.Operation.Call.command"];

/// Checks the request of the method at `path`.
pub(super) fn check(path: &str, request: &[u8]) -> Result<(), Status> {
    if request.len() <= UNCHECKED_BYTES_MAX {
        return Ok(());
    }
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    let method = descriptors().get_service_by_name(service).and_then(|it| it.methods().find(|it| it.name() == method));
    method.map_or(Ok(()), |method| Estimate::default().add(&method.input(), request, 0))
}

#[derive(Default)]
struct Estimate {
    bytes: usize,
    /// The size of an item, by the name of its list.
    item_bytes: BTreeMap<String, usize>,
}

impl Estimate {
    fn add(&mut self, message: &MessageDescriptor, mut rest: &[u8], depth: usize) -> Result<(), Status> {
        if depth > DEPTH_MAX {
            return Err(Status::invalid_argument(format!("messages are nested more than {DEPTH_MAX} deep")));
        }
        while !rest.is_empty() {
            let malformed = || Status::internal(format!("failed to decode Protobuf message: {}", message.name()));
            let (number, body) = next_field(&mut rest).ok_or_else(malformed)?;
            let Some(field) = message.get_field(number) else { continue };
            if field.is_list() {
                self.count(&field, if field.is_packed() { body.len().max(1) } else { 1 })?;
            }
            let inner = match COMMANDS.contains(&field.full_name()) {
                true => descriptors().get_message_by_name("cairn.v1.Command"),
                false => field.kind().as_message().cloned(),
            };
            inner.map_or(Ok(()), |inner| self.add(&inner, body, depth + 1))?;
        }
        Ok(())
    }

    fn count(&mut self, list: &FieldDescriptor, items: usize) -> Result<(), Status> {
        let name = list.full_name();
        self.bytes += items * *self.item_bytes.entry(name.into()).or_insert_with(|| size(&list.kind()));
        if self.bytes > DECODED_BYTES_MAX {
            let most = DECODED_BYTES_MAX >> 20;
            return Err(Status::invalid_argument(format!(
                "{name}: too many items; a decoded request takes at most {most} MiB"
            )));
        }
        Ok(())
    }
}

/// A field's number, and its contents if it has a length.
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(rest).ok()?;
    if wire_type != WireType::LengthDelimited {
        return skip_field(wire_type, number, rest, DecodeContext::default()).ok().map(|()| (number, &[][..]));
    }
    let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
    Some((number, rest.split_off(..length)?))
}

/// About the size of the generated type. No request contains itself except through a list.
fn size(kind: &Kind) -> usize {
    let of = |field: FieldDescriptor| if field.is_list() { size_of::<Vec<u8>>() } else { size(&field.kind()) };
    match kind {
        Kind::Message(message) => {
            let oneofs = message.oneofs().filter_map(|oneof| oneof.fields().map(of).max());
            message.fields().filter(|field| field.containing_oneof().is_none()).map(of).chain(oneofs).sum()
        }
        Kind::String | Kind::Bytes => size_of::<bytes::Bytes>(),
        _ => size_of::<u64>(),
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::limits::TXN_OPERATIONS_CEILING;
    use cairn_model::proto::etcdserverpb::TxnRequest;
    use cairn_model::proto::v1::command::Kind;
    use cairn_model::proto::v1::{Command, RecordRuns, RunRecord, run_record};
    use cairn_model::wire::Wire as _;

    use super::*;

    const EXECUTE: &str = "/cairn.v1.Store/Execute";

    fn field(number: u32, body: Vec<u8>) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &body, &mut encoded);
        encoded
    }

    fn command(kind: Kind) -> Vec<u8> {
        Command { kind: Some(kind), ..Command::default() }.encode_to_vec()
    }

    #[test]
    fn empty_steps_are_refused_also_within_a_record() {
        let job = field(32, field(1, field(4, Vec::new()).repeat(500_000)));
        let records =
            vec![RunRecord { kind: Some(run_record::Kind::Change(job.clone().into())), ..Default::default() }];
        for request in [job, command(Kind::RecordRuns(RecordRuns { host: 1, records, rooms: Vec::new() }))] {
            assert!(check(EXECUTE, &request).unwrap_err().message().contains("JobSpec.steps"));
        }
    }

    #[test]
    fn a_length_beyond_its_message_does_not_hide_steps() {
        // prost reads the whole specification before it notices that it is longer than the `PutJob` around it.
        let spec = field(1, field(4, Vec::new()).repeat(500_000));
        assert!(check(EXECUTE, &[field(32, spec[..4].into()), spec[4..].into()].concat()).is_err());
    }

    #[test]
    fn the_longest_transaction_passes() {
        let txn = TxnRequest { success: vec![Default::default(); 3 * TXN_OPERATIONS_CEILING], ..Default::default() };
        check(EXECUTE, &command(Kind::Txn(txn))).unwrap();
        assert!(UNCHECKED_BYTES_MAX / 2 * size_of::<Command>() <= DECODED_BYTES_MAX);
    }
}
