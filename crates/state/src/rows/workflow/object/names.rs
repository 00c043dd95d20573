//! Finds the names of services that are in use.

use cairn_model::error::Fault;
use cairn_model::table::Read;

use crate::schema::{DURABLE_SERVICES, OBJECT_ROWS, RUNS, WORKFLOWS};

pub(crate) fn is_in_use(rows: &impl Read, name: &str) -> Result<bool, Fault> {
    Ok(DURABLE_SERVICES.under(name).has_rows(rows)?
        || OBJECT_ROWS.under(name).has_rows(rows)?
        || RUNS.under(name).has_rows(rows)?)
}

/// A name that belongs to a namespace.
pub(crate) fn first_of(rows: &impl Read, namespace: &str) -> Result<Option<String>, Fault> {
    for row in WORKFLOWS.all().values(rows)? {
        if row.namespace == namespace && is_in_use(rows, &row.name)? {
            return Ok(Some(row.name));
        }
    }
    Ok(None)
}
