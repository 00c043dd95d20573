//! Compares a repository with its [catalog](cairn_model::rules::repository::catalog), and keeps that ahead of each deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::io::restic::{Process, Restic, Result};
use cairn_model::limits::CATALOG_FOUND_MAX;
use cairn_model::proto::v1::{MaintenanceMode, StoredBackup};

use super::maintenance::Check;
use super::{IDS_NAMED_MAX, Listing, Session, failed};

/// How long a deletion waits for the cluster. A worker that is cut off for so long has lost its tasks.
const RECORD_PATIENCE: Duration = Duration::from_secs(3_600);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(200);

fn short(id: &String) -> String {
    format!("{id:.8}")
}

fn named(ids: &[String]) -> String {
    let first = ids[..ids.len().min(IDS_NAMED_MAX)].join(", ");
    if ids.len() > IDS_NAMED_MAX { format!("{first}, … ({} in all)", ids.len()) } else { first }
}

impl<R: Restic + Process> Session<'_, R> {
    /// Reports the backups that the repository has lost, and those that its catalog lacks.
    pub(super) async fn compare(&mut self, listing: &Listing, check: &Check<'_>) -> Result<()> {
        let present = listing.snapshots.iter().map(|snapshot| &snapshot.id).chain(&listing.unreadable);
        let present = BTreeSet::from_iter(present.map(short));
        let mut missing = Vec::from_iter(self.cataloged.difference(&present).cloned());
        if !missing.is_empty() && self.restic.read_id().await? != self.report.repository_id {
            return failed("another repository has appeared at the address".into());
        }
        // These were stored by a version before 0.6, or by a task that was lost before its report arrived.
        let described = Vec::from_iter(listing.snapshots.iter().rev().filter_map(check.describe));
        let unknown = described.iter().filter(|backup| !self.cataloged.contains(&backup.id));
        let found = Vec::from_iter(unknown.take(CATALOG_FOUND_MAX).cloned());
        self.cataloged.extend(found.iter().map(|backup| backup.id.clone()));

        let originals = BTreeSet::from_iter(listing.snapshots.iter().flat_map(|it| &it.original).map(short));
        let mut forgotten = Vec::from_iter(missing.extract_if(.., |id| originals.contains(id)));
        // A job that accepts its own deletions each night must not hide the loss of the only current backup.
        let has_successor =
            |newest: &StoredBackup| described.iter().any(|it| it.source == newest.source && it.at_ms > newest.at_ms);
        let is_last =
            |id: &String| check.backups.newest.iter().any(|newest| newest.id == *id && !has_successor(newest));
        let is_accepted = |id: &mut String| {
            check.mode == MaintenanceMode::DeleteDamaged || check.backups.forgets_missing && !is_last(id)
        };
        let accepted = Vec::from_iter(missing.extract_if(.., is_accepted));
        if !accepted.is_empty() {
            self.restic.say(&format!("forgetting the backups that are gone: {}", named(&accepted)));
        }
        forgotten.extend(accepted);
        if !missing.is_empty() {
            sometimes!("a maintenance missed a backup");
            self.restic.say(&format!("warning: these backups are gone from the repository: {}", named(&missing)));
        }
        self.update(|report| {
            report.is_compared = true;
            report.missing = missing;
            report.found = found;
            report.forgotten.extend(forgotten);
        });
        Ok(())
    }

    /// Takes snapshots out of the catalog. If they were deleted first, a lost report would make them look lost.
    pub(super) async fn give_up(&mut self, ids: &[String]) -> Result<()> {
        let ids = Vec::from_iter(ids.iter().map(short).filter(|id| self.cataloged.remove(id)));
        if ids.is_empty() {
            return Ok(());
        }
        self.update(|report| report.forgotten.extend(ids));
        let mut waited = Duration::ZERO;
        while !self.restic.is_recorded(self.report.number) {
            if waited >= RECORD_PATIENCE {
                return failed("cannot delete old backups: the cluster has not confirmed them within an hour".into());
            }
            self.restic.pause(RECORD_POLL_INTERVAL).await?;
            waited += RECORD_POLL_INTERVAL;
        }
        Ok(())
    }
}
