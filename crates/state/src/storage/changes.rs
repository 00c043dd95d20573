//! The rows that a batch has changed, which a defragmentation copies again.

use std::collections::BTreeSet;

use cairn_model::table::Table;

/// Rows that were set or removed.
pub(crate) type Changes = BTreeSet<(Table, Vec<u8>)>;
