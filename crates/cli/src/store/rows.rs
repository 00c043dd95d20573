//! Prints keys with their values.

use cairn_model::ids::LeaseId;
use cairn_model::proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use crate::output::bytes_json;
use crate::{Output, output};

pub(super) fn print(output: Output, rows: &[KeyValue]) {
    let row = |row: &KeyValue| vec![row.key.clone(), row.mod_revision.to_string().into(), row.value.clone()];
    output::table(output, &["KEY", "REVISION", "VALUE"], &rows.iter().map(row).collect::<Vec<_>>());
}

/// A key as a JSON object.
pub(super) fn key_json(row: &KeyValue) -> Value {
    let mut document = json!({
        "key": bytes_json(&row.key),
        "value": bytes_json(&row.value),
        "revision": row.mod_revision,
        "created": row.create_revision,
        "version": row.version,
    });
    if row.lease != 0 {
        document["lease"] = json!(LeaseId(row.lease).to_string());
    }
    document
}
