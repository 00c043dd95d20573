//! Converts protobuf messages to and from JSON, using their descriptors.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use cairn_model::limits::{DECODED_BYTES_MAX, JSON_BYTES_MAX, JSON_READING_MAX, SMALL_BYTES_MAX};
use http_body_util::BodyExt as _;
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use serde_json::Value;
use tonic::Status;

/// Encodes a message as JSON.
pub fn to_json(message: &DynamicMessage) -> Vec<u8> {
    let mut text = Vec::new();
    write_json(message, &mut text);
    text
}

pub(super) fn write_json(message: &DynamicMessage, text: &mut Vec<u8>) {
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(text), &options).expect("a message becomes JSON");
}

/// Transcodes a protobuf message that this member has encoded into the JSON of [`to_json`]. It does not decode the whole
/// message, because a million keys decoded at once take ten times their encoded size.
pub(super) fn write_encoded(kind: &MessageDescriptor, mut rest: &[u8], text: &mut Vec<u8>) -> Result<(), DecodeError> {
    text.push(b'{');
    while !rest.is_empty() {
        // The values of one field are contiguous in the encoding.
        let (start, number) = (rest, decode_key(&mut { rest })?.0);
        while !rest.is_empty() && decode_key(&mut { rest })?.0 == number {
            take_value(&mut rest)?;
        }
        if let Some(field) = kind.get_field(number) {
            write_field(&field, &start[..start.len() - rest.len()], text)?;
        }
    }
    text.pop_if(|last| *last == b',');
    text.push(b'}');
    Ok(())
}

/// Writes a field's name, its value and a comma. Messages and the types that keys consist of are written directly, which
/// is several times faster than through a `DynamicMessage`.
fn write_field(field: &FieldDescriptor, mut encoded: &[u8], text: &mut Vec<u8>) -> Result<(), DecodeError> {
    match field.kind() {
        Kind::Message(kind) if field.is_list() => {
            write_name(field, text);
            text.push(b'[');
            while !encoded.is_empty() {
                write_encoded(&kind, take_value(&mut encoded)?, text)?;
                text.push(b',');
            }
            text.pop();
            text.push(b']');
        }
        Kind::Message(kind) if !field.is_map() => {
            write_name(field, text);
            write_encoded(&kind, take_value(&mut encoded)?, text)?;
        }
        Kind::Bytes if !field.is_list() => {
            write_name(field, text);
            text.push(b'"');
            let (value, start) = (take_value(&mut encoded)?, text.len());
            text.resize(start + value.len().div_ceil(3) * 4, 0);
            STANDARD.encode_slice(value, &mut text[start..]).expect("three bytes become four");
            text.push(b'"');
        }
        Kind::Int64 if !field.is_list() => {
            write_name(field, text);
            let value = decode_varint(&mut take_value(&mut encoded)?)?.cast_signed();
            write!(text, "\"{value}\"").expect("a vector takes all bytes");
        }
        _ => {
            let object = to_json(&DynamicMessage::decode(field.parent_message().clone(), encoded)?);
            if object == b"{}" {
                return Ok(());
            }
            text.extend_from_slice(&object[1..object.len() - 1]);
        }
    }
    text.push(b',');
    Ok(())
}

fn write_name(field: &FieldDescriptor, text: &mut Vec<u8>) {
    for part in ["\"", field.name(), "\":"] {
        text.extend_from_slice(part.as_bytes());
    }
}

/// Takes the next value of an encoded message, and returns it without its tag and length.
fn take_value<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let (number, wire_type) = decode_key(rest)?;
    let mut value = *rest;
    skip_field(wire_type, number, rest, DecodeContext::default())?;
    if wire_type == WireType::LengthDelimited {
        decode_varint(&mut value)?;
    }
    Ok(&value[..value.len() - rest.len()])
}

/// Parses JSON into a message. Like etcd, ignores unknown fields.
///
/// # Errors
/// The text is not valid JSON for this message type.
pub fn of_json(message: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    let read = || {
        let mut value = serde_json::from_slice(text)?;
        forget_unknown(message, &mut value);
        DynamicMessage::deserialize(message.clone(), value)
    };
    read().map_err(|error: serde_json::Error| Status::invalid_argument(format!("{}: {error}", message.name())))
}

/// Removes unknown fields. The deserializer could ignore them itself, but would then ignore unknown enum values too.
fn forget_unknown(message: &MessageDescriptor, value: &mut Value) {
    let field = |name: &str| message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name));
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| forget_unknown(message, value)),
        Value::Object(fields) => fields.retain(|name, value| {
            let field = field(name);
            if let Some(Kind::Message(inner)) = field.as_ref().map(|field| field.kind()) {
                forget_unknown(&inner, value);
            }
            field.is_some()
        }),
        _ => {}
    }
}

/// About the memory that a byte of punctuation stands for once it is parsed: a node of a map, a list, or an item.
fn parsed_size(byte: u8) -> usize {
    match byte {
        b'{' => 640,
        b'[' => 128,
        b',' => 96,
        _ => 0,
    }
}

/// Splits a body into consecutive JSON objects.
pub struct Objects {
    body: tonic::body::Body,
    bytes: BytesMut,
    /// How much of `bytes` has been scanned.
    seen: usize,
    depth: usize,
    quoted: bool,
    escaped: bool,
    /// Counts the large objects being read, across bodies.
    large: Arc<AtomicUsize>,
}

impl Objects {
    /// Reads the objects of `body`.
    pub fn of(body: tonic::body::Body) -> Self {
        Self::among(body, Arc::default())
    }

    /// Like `of`, but shares the limit on concurrent large objects with other bodies.
    pub(super) fn among(body: tonic::body::Body, large: Arc<AtomicUsize>) -> Self {
        Self { body, bytes: BytesMut::new(), seen: 0, depth: 0, quoted: false, escaped: false, large }
    }

    /// Returns the next object, or `None` at the end of the body.
    ///
    /// # Errors
    /// The input is not an object, is too large, or is truncated.
    pub async fn next(&mut self) -> Result<Option<BytesMut>, Status> {
        let mut entered = None;
        let mut parsed_bytes = 0;
        loop {
            if self.depth == 0 {
                let spaces = self.bytes.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
                self.bytes.advance(spaces);
            }
            while let Some(byte) = self.bytes.get(self.seen).copied() {
                if self.depth == 0 && byte != b'{' {
                    let found = char::from(byte).escape_default();
                    return Err(Status::invalid_argument(format!(
                        "a request is a JSON object; it begins with {found}"
                    )));
                }
                self.seen += 1;
                parsed_bytes += if self.quoted { 0 } else { parsed_size(byte) };
                if parsed_bytes > DECODED_BYTES_MAX {
                    let most = DECODED_BYTES_MAX >> 20;
                    return Err(Status::invalid_argument(format!(
                        "the JSON request has too many items; a decoded request takes at most {most} MiB"
                    )));
                }
                match byte {
                    _ if self.escaped => self.escaped = false,
                    b'\\' if self.quoted => self.escaped = true,
                    b'"' => self.quoted = !self.quoted,
                    b'{' if !self.quoted => self.depth += 1,
                    b'}' if !self.quoted => self.depth -= 1,
                    _ => {}
                }
                if self.depth == 0 {
                    let end = std::mem::take(&mut self.seen);
                    return Ok(Some(self.bytes.split_to(end)));
                }
            }
            if self.bytes.len() > JSON_BYTES_MAX {
                let text = format!("the JSON request has more than {JSON_BYTES_MAX} bytes");
                return Err(Status::resource_exhausted(text));
            }
            if self.bytes.len() > SMALL_BYTES_MAX && entered.is_none() {
                entered = Some(super::enter(&self.large, JSON_READING_MAX)?);
            }
            match self.body.frame().await {
                Some(frame) => self.bytes.extend_from_slice(&frame?.into_data().unwrap_or_default()),
                None if self.bytes.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the JSON request ends within its object")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::descriptors;
    use proptest::prelude::*;
    use proptest::test_runner::TestRng;
    use prost::Message as _;
    use prost_reflect::Value;

    use super::*;

    fn any_value(kind: &Kind, depth: usize, rng: &mut TestRng) -> Value {
        // Zeros are common, because JSON leaves them out unless their field tracks its presence.
        let number = [0, 1, 2, u64::MAX, rng.next_u64()][rng.next_u32() as usize % 5];
        match kind {
            Kind::Message(kind) => Value::Message(any_message(kind, depth + 1, rng)),
            Kind::Bytes => Value::Bytes(number.to_le_bytes()[..number as usize % 9].to_vec().into()),
            Kind::String => Value::String("\"é,".repeat(number as usize % 3)),
            Kind::Int64 => Value::I64(number.cast_signed()),
            Kind::Uint64 => Value::U64(number),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Bool => Value::Bool(number > 0),
            Kind::Enum(_) => Value::EnumNumber(number as i32 % 3),
            other => other.default_value(),
        }
    }

    fn any_message(kind: &MessageDescriptor, depth: usize, rng: &mut TestRng) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields().filter(|field| depth < 4 && !field.is_map()) {
            let mut values = Vec::from_iter((0..rng.next_u32() % 3).map(|_| any_value(&field.kind(), depth, rng)));
            if field.is_list() {
                message.set_field(&field, Value::List(values));
            } else if let Some(value) = values.pop() {
                message.set_field(&field, value);
            }
        }
        message
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn every_message_is_transcoded_to_the_json_of_its_decoded_form(mut rng in Just(()).prop_perturb(|(), rng| rng)) {
            for kind in descriptors().all_messages() {
                let message = any_message(&kind, 0, &mut rng);
                let mut written = Vec::new();
                write_encoded(&kind, &message.encode_to_vec(), &mut written).unwrap();
                prop_assert_eq!(String::from_utf8(written), String::from_utf8(to_json(&message)));
            }
        }
    }
}
