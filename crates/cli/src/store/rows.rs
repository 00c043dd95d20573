//! Prints keys with their values.

use cairn_model::ids::LeaseId;
use cairn_model::proto::mvccpb::KeyValue;
use serde::Serialize;

use crate::output::BytesView;
use crate::{Output, output};

pub(super) fn print(output: Output, rows: &[KeyValue]) {
    let row = |row: &KeyValue| vec![row.key.clone(), row.mod_revision.to_string().into(), row.value.clone()];
    output::table(output, &["KEY", "REVISION", "VALUE"], &rows.iter().map(row).collect::<Vec<_>>());
}

/// A key as a JSON object.
#[derive(Serialize)]
pub(super) struct KeyView<'a> {
    key: BytesView<'a>,
    value: BytesView<'a>,
    revision: i64,
    created: i64,
    version: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

impl<'a> KeyView<'a> {
    pub(super) fn new(row: &'a KeyValue) -> Self {
        Self {
            key: BytesView::new(&row.key),
            value: BytesView::new(&row.value),
            revision: row.mod_revision,
            created: row.create_revision,
            version: row.version,
            lease: (row.lease != 0).then(|| LeaseId(row.lease).to_string()),
        }
    }
}
