//! Converts journals to and from the JSON that `cairn workflow history -o json` prints, for use with
//! [`Host::replay`](super::Host::replay).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::calls::word;
use crate::proto::v1::RunEntry;
use crate::proto::v1::run_entry::Kind;

const KINDS: [Kind; 8] =
    [Kind::Start, Kind::Step, Kind::Sleep, Kind::Signal, Kind::Change, Kind::Child, Kind::Cancel, Kind::End];

/// Whether the entry's value is a protobuf reply rather than JSON.
fn is_encoded(kind: Kind) -> bool {
    kind == Kind::Change
}

/// Converts a journal entry to JSON.
pub fn to_json(entry: &RunEntry) -> Value {
    let value = match (&entry.value[..], is_encoded(entry.kind())) {
        ([], _) => Value::Null,
        (bytes, true) => json!({ "base64": STANDARD.encode(bytes) }),
        (bytes, false) => serde_json::from_slice(bytes).unwrap_or_default(),
    };
    json!({
        "kind": word(entry.kind()),
        "call": entry.call,
        "name": entry.name,
        "value": value,
        "error": entry.error,
        "attempts": entry.attempts,
        "at_ms": entry.at_ms,
    })
}

/// Parses a JSON history into journal entries.
///
/// # Errors
/// The text is not a JSON array, or an entry has an unknown kind or invalid base64.
pub fn read(text: &str) -> Result<Vec<RunEntry>, String> {
    let all: Vec<Value> = serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| format!("a history is a JSON array of entries: {error}"))?;
    let entry = |(place, entry): (usize, &Value)| {
        let said = entry["kind"].as_str().unwrap_or_default();
        let kind = KINDS.into_iter().find(|kind| word(*kind) == said);
        let kind = kind.ok_or_else(|| format!("entry {place}: {said:?} is not a known entry kind"))?;
        let value = match &entry["value"] {
            Value::Null if kind != Kind::Signal && kind != Kind::Start && kind != Kind::Step => Vec::new(),
            value if is_encoded(kind) => STANDARD
                .decode(value["base64"].as_str().unwrap_or_default())
                .map_err(|error| format!("entry {place}: its value is not valid base64: {error}"))?,
            value => value.to_string().into_bytes(),
        };
        let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
        let number = |field: &str| entry[field].as_u64().unwrap_or_default();
        Ok(RunEntry {
            kind: kind.into(),
            call: number("call"),
            name: text("name"),
            value: value.into(),
            error: text("error"),
            at_ms: number("at_ms"),
            attempts: u32::try_from(number("attempts")).unwrap_or(u32::MAX),
        })
    };
    all.iter().enumerate().map(entry).collect()
}
