//! Keeps the [catalog](cairn_model::rules::repository::catalog) of each known repository.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{BackupReport, BackupWork, Catalog, Repository};
use cairn_model::rules::namespace;

use super::repositories::{of_namespace, store_maintenance};
use crate::apply::Apply;
use crate::rows::volume::repositories::maintenance;
use crate::schema::{CATALOGS, CatalogKey, REPOSITORIES};
use crate::storage::Rows;

fn key_of(row: &Repository) -> CatalogKey<'_> {
    CatalogKey { namespace: &row.namespace, id: &row.id }
}

pub(super) fn of(apply: &Apply<'_>, row: &Repository) -> Result<Catalog, Fault> {
    Ok(CATALOGS.get(&apply.rows, key_of(row))?.unwrap_or_default())
}

/// Records which backups a task has stored, found, missed or forgotten.
pub(super) fn on_report(apply: &mut Apply<'_>, work: &BackupWork, report: &BackupReport) -> Result<(), Fault> {
    let has_stored = report.stored_backups().next().is_some();
    if !has_stored && !report.is_compared && report.missing.is_empty() && report.forgotten.is_empty() {
        return Ok(());
    }
    let rows = of_namespace(apply, namespace::of(&work.source))?;
    let Some(row) = rows.iter().find(|row| !row.id.is_empty() && row.id == report.repository_id) else { return Ok(()) };
    let mut catalog = of(apply, row)?;
    catalog.record(report);
    let mut state = maintenance(row);
    if report.is_compared
        && let Some(expected) = work.backups.as_ref().filter(|expected| expected.repository_id == row.id)
    {
        catalog.is_outdated &= !expected.forgets_missing;
        state.missing = catalog.missing(report);
    } else if state.missing.is_none() && !catalog.is_outdated {
        // A list or a restore looks for only one backup.
        state.missing = catalog.missing(report);
    }
    if state != maintenance(row) {
        store_maintenance(apply, row, &state)?;
    }
    CATALOGS.put(&mut apply.rows, key_of(row), &catalog)
}

/// Deletes the catalog of a row that is gone or has another id, unless a second row leads to that repository.
pub(super) fn on_given_up(apply: &mut Apply<'_>, row: &Repository) -> Result<(), Fault> {
    if of_namespace(apply, &row.namespace)?.iter().all(|other| other.id != row.id) {
        CATALOGS.remove(&mut apply.rows, key_of(row))?;
    }
    Ok(())
}

/// The original cluster has gone on deleting old backups since its own backup was made.
pub(crate) fn on_restored(rows: &mut Rows<'_>) -> Result<(), Fault> {
    for row in REPOSITORIES.all().values(rows)? {
        if let Some(catalog) = CATALOGS.get(rows, key_of(&row))? {
            CATALOGS.put(rows, key_of(&row), &Catalog { is_outdated: true, ..catalog })?;
        }
    }
    Ok(())
}
