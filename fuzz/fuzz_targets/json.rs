//! An arbitrary request body is split into JSON objects, each of which decodes to a message or is refused. Decoded
//! messages survive a round trip through JSON.
//!
//! The first byte of an input chooses the method. The parts after it are the pieces in which the body arrives.

#![no_main]

use std::sync::LazyLock;

use bytes::Bytes;
use cairn_fuzz::{join, split, write_corpus};
use cairn_node::api::gateway::{Method, Objects, of_json, to_json};
use futures_util::{FutureExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use libfuzzer_sys::fuzz_target;
use prost::Message as _;
use prost_reflect::{Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

static METHODS: LazyLock<Vec<Method>> = LazyLock::new(|| Method::all().collect());

fuzz_target!(init: write_corpus(corpus), |input: &[u8]| {
    let Some((method, body)) = input.split_first() else { return };
    let method = &METHODS[usize::from(*method) % METHODS.len()];
    let frame = |piece| Ok::<_, tonic::Status>(Frame::data(Bytes::copy_from_slice(piece)));
    let pieces = Vec::from_iter(split(body).into_iter().map(frame));
    let mut objects = Objects::of(tonic::body::Body::new(StreamBody::new(stream::iter(pieces))));
    while let Ok(Some(object)) = objects.next().now_or_never().expect("all of it is here") {
        if let Ok(message) = of_json(&method.takes, &object) {
            let again = of_json(&method.takes, &to_json(&message)).expect("what was written can be read");
            // A field that is set to its default differs from an absent one only until it is encoded.
            assert_eq!(message.encode_to_vec(), again.encode_to_vec(), "{}", String::from_utf8_lossy(&object));
        }
    }
});

/// Requests with all their fields, in two pieces.
fn corpus() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for (number, method) in METHODS.iter().enumerate() {
        for variant in 0..3 {
            let text = example(&method.takes, variant, 3).to_string().into_bytes();
            of_json(&method.takes, &text).expect("an example is valid");
            let (first, second) = text.split_at(text.len() / 2);
            inputs.push(join(&[[&[number as u8], first].concat(), second.into()]));
        }
    }
    inputs
}

/// `variant` chooses the field of each `oneof`.
fn example(message: &MessageDescriptor, variant: usize, depth: u32) -> Value {
    let mut object = Map::new();
    for field in message.fields() {
        if let Some(oneof) = field.containing_oneof()
            && oneof.fields().nth(variant % oneof.fields().len()).as_ref() != Some(&field)
        {
            continue;
        }
        let value = match field.kind() {
            Kind::Message(_) if depth == 0 => continue,
            Kind::Message(inner) => example(&inner, variant, depth - 1),
            Kind::Enum(names) => json!(names.default_value().name()),
            Kind::Bool => json!(true),
            Kind::String | Kind::Bytes => json!("YQ=="),
            _ => json!("12"),
        };
        object.insert(field.name().into(), if field.is_list() { json!([value]) } else { value });
    }
    object.into()
}
