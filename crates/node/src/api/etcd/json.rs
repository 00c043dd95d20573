//! Converts protobuf messages to and from JSON, using their descriptors.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::{Buf as _, BytesMut};
use cairn_model::limits::{DECODED_BYTES_MAX, JSON_BYTES_MAX, JSON_READING_MAX, SMALL_BYTES_MAX};
use http_body_util::BodyExt as _;
use prost::DecodeError;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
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

/// Transcodes a protobuf message that this member encoded into JSON. Above `whole_max` bytes it decodes one nested
/// message at a time, because a million keys decoded at once take ten times their encoded size.
pub(super) fn write_encoded(
    kind: &MessageDescriptor,
    mut rest: &[u8],
    whole_max: usize,
    text: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    if rest.len() <= whole_max {
        write_json(&DynamicMessage::decode(kind.clone(), rest)?, text);
        return Ok(());
    }
    text.push(b'{');
    while !rest.is_empty() {
        // The values of one field are contiguous in the encoding.
        let (start, number) = (rest, decode_key(&mut { rest })?.0);
        let field = kind.get_field(number).filter(|field| !field.is_map());
        let inner = field.and_then(|field| Some((field.kind().as_message()?.clone(), field)));
        if let Some((_, field)) = &inner {
            text.extend_from_slice(
                format!("\"{}\":{}", field.name(), if field.is_list() { "[" } else { "" }).as_bytes(),
            );
        }
        while !rest.is_empty() && decode_key(&mut { rest })?.0 == number {
            let (_, wire_type) = decode_key(&mut rest)?;
            let mut value = rest;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
            if let Some((kind, _)) = &inner {
                let len = decode_varint(&mut value)? as usize;
                write_encoded(kind, &value[..len], whole_max, text)?;
                text.push(b',');
            }
        }
        match inner {
            Some((_, field)) if field.is_list() => drop(text.splice(text.len() - 1.., *b"],")),
            Some(_) => {}
            None => {
                let object = to_json(&DynamicMessage::decode(kind.clone(), &start[..start.len() - rest.len()])?);
                text.extend_from_slice(&object[1..object.len() - 1]);
                text.extend((object.len() > 2).then_some(b','));
            }
        }
    }
    text.pop_if(|last| *last == b',');
    text.push(b'}');
    Ok(())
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
