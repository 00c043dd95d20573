//! Converts journals to and from the JSON that `cairn workflow history -o json` prints, for use with
//! [`Host::replay`](super::Host::replay).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{PendingCall, RunEntry, RunName, RunOrigin};
use serde_json::{Value, json};

use super::records::word;

/// Whether the entry's value is a protobuf reply rather than JSON.
fn is_encoded(kind: Kind) -> bool {
    matches!(kind, Kind::Change | Kind::Command)
}

/// Converts a journal entry to JSON.
pub fn to_json(entry: &RunEntry) -> Value {
    let value = match (&entry.value[..], is_encoded(entry.kind())) {
        ([], _) => Value::Null,
        (bytes, true) => json!({ "base64": STANDARD.encode(bytes) }),
        (bytes, false) => serde_json::from_slice(bytes).unwrap_or_default(),
    };
    let is_exact = is_encoded(entry.kind()) || entry.value.is_empty() || value.to_string().as_bytes() == entry.value;
    let mut document = json!({
        "kind": word(entry.kind()),
        "call": entry.call,
        "name": entry.name,
        "value": value,
        "error": entry.error,
        "attempts": entry.attempts,
        "at_ms": entry.at_ms,
    });
    if !is_exact {
        // `value` has lost the order of keys, or digits of a number, which a handler may depend on.
        document["text"] = json!(String::from_utf8_lossy(&entry.value));
    }
    if entry.took_ms > 0 {
        document["took_ms"] = json!(entry.took_ms);
    }
    if entry.is_unread {
        document["unread"] = json!(true);
    }
    if entry.is_cancelled {
        document["cancelled"] = json!(true);
    }
    for (field, number) in
        [("code", entry.code), ("signal", entry.signal)].into_iter().filter(|(_, number)| *number > 0)
    {
        document[field] = json!(number);
    }
    if let Some(origin) = &entry.origin {
        document["run"] = origin_json(origin);
    }
    document
}

fn origin_json(origin: &RunOrigin) -> Value {
    let RunName { workflow, id } = origin.name.clone().unwrap_or_default();
    let pending = |it: &PendingCall| json!({ "call": it.call, "kind": word(it.kind()), "name": it.name });
    json!({
        "workflow": workflow,
        "id": id,
        "key": STANDARD.encode(&origin.key),
        "generation": origin.generation,
        "protocol": origin.protocol,
        "started_at_ms": origin.started_at_ms,
        "pending": origin.pending.iter().map(pending).collect::<Vec<_>>(),
        "entries": origin.entries,
        "small_limits": origin.has_small_limits,
    })
}

/// Parses a JSON history, or the answer of the route `…/history`, into journal entries.
///
/// # Errors
/// The text is not a JSON array, or an entry has an unknown kind or invalid base64.
pub fn read(text: &str) -> Result<Vec<RunEntry>, String> {
    let wrong = |why: &dyn std::fmt::Display| format!("a history is a JSON array of entries: {why}");
    let document: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| wrong(&error))?;
    if !document["next"].is_null() {
        return Err(wrong(&"this is only its first page"));
    }
    let all = document.get("entries").unwrap_or(&document).as_array().ok_or_else(|| wrong(&"this is no array"))?;
    let entry = |(place, entry)| read_entry(entry).map_err(|why| format!("entry {place}: {why}"));
    all.iter().enumerate().map(entry).collect()
}

fn read_entry(entry: &Value) -> Result<RunEntry, String> {
    let (kind, error) = (kind(entry)?, text(entry, "error"));
    let has_none = !error.is_empty() || matches!(kind, Kind::Sleep | Kind::Cancel | Kind::Change);
    // An edited `value` takes precedence over `text`.
    let is_unedited = |text: &&str| serde_json::from_str::<Value>(text).unwrap_or_default() == entry["value"];
    let value = match (&entry["value"], entry["text"].as_str().filter(is_unedited)) {
        (_, Some(text)) => text.into(),
        (Value::Null, None) if has_none => Vec::new(),
        (value, None) if is_encoded(kind) => base64(value, "base64")?,
        (value, None) => value.to_string().into_bytes(),
    };
    Ok(RunEntry {
        kind: kind.into(),
        call: number(entry, "call"),
        name: text(entry, "name"),
        value: value.into(),
        error,
        at_ms: number(entry, "at_ms"),
        took_ms: number(entry, "took_ms"),
        attempts: small(entry, "attempts"),
        is_cancelled: entry["cancelled"] == true,
        origin: entry.get("run").map(read_origin).transpose()?,
        code: small(entry, "code"),
        signal: small(entry, "signal"),
        ..RunEntry::default()
    })
}

fn read_origin(run: &Value) -> Result<RunOrigin, String> {
    let pending = |it: &Value| {
        let (call, name) = (number(it, "call"), text(it, "name"));
        Ok(PendingCall { call, kind: kind(it)?.into(), name, ..PendingCall::default() })
    };
    Ok(RunOrigin {
        name: Some(RunName { workflow: text(run, "workflow"), id: text(run, "id") }),
        key: base64(run, "key")?.into(),
        generation: small(run, "generation"),
        protocol: small(run, "protocol"),
        started_at_ms: number(run, "started_at_ms"),
        pending: run["pending"].as_array().into_iter().flatten().map(pending).collect::<Result<_, String>>()?,
        entries: number(run, "entries"),
        has_small_limits: run["small_limits"] == true,
    })
}

fn kind(of: &Value) -> Result<Kind, String> {
    let said = text(of, "kind");
    let mut kinds = (1..).map_while(|number| Kind::try_from(number).ok());
    kinds.find(|kind| word(*kind) == said).ok_or_else(|| format!("{said:?} is not a known entry kind"))
}

fn text(of: &Value, field: &str) -> String {
    of[field].as_str().unwrap_or_default().to_owned()
}

fn number(of: &Value, field: &str) -> u64 {
    of[field].as_u64().unwrap_or_default()
}

fn small(of: &Value, field: &str) -> u32 {
    u32::try_from(number(of, field)).unwrap_or(u32::MAX)
}

fn base64(of: &Value, field: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(text(of, field)).map_err(|error| format!("its {field} is not valid base64: {error}"))
}
