//! The catalog of a repository: the backups that Cairn has reported there, and has not forgotten.
//!
//! restic's check does not notice a snapshot that is gone as a whole, so each maintenance compares the repository with its
//! catalog. A backup leaves the catalog before Cairn deletes it. Any other absence is a problem, until the operator accepts it.

use std::collections::BTreeSet;

use crate::limits::CATALOG_BYTES_MAX;
use crate::proto::v1::{BackupReport, Catalog, ExpectedBackups, MissingBackups, StoredBackup};
use crate::wire::Wire as _;

/// How many missing backups a problem names.
const NAMED_MAX: usize = 3;
/// The tag and the length before each backup of an encoded catalog.
const FRAMING_BYTES: usize = 3;

impl BackupReport {
    /// The backups that the task has stored so far.
    #[doc(hidden)]
    pub fn stored_backups(&self) -> impl Iterator<Item = &StoredBackup> + Clone {
        self.stored.iter().chain(&self.stored_companions)
    }
}

impl Catalog {
    /// Records what a task has stored, found and forgotten. A task's later reports repeat its earlier ones.
    #[doc(hidden)]
    pub fn record(&mut self, report: &BackupReport) {
        let mut ids = BTreeSet::from_iter(self.backups.iter().map(|backup| backup.id.clone()));
        let new = report.stored_backups().chain(&report.found).filter(|backup| ids.insert(backup.id.clone()));
        self.backups.extend(new.cloned());
        let forgotten = BTreeSet::from_iter(&report.forgotten);
        self.backups.retain(|backup| !forgotten.contains(&backup.id));
        self.backups.sort_by_key(|backup| backup.at_ms);

        let mut bytes = 0;
        let first_over = self.backups.iter().rposition(|backup| {
            bytes += backup.encoded_len() + FRAMING_BYTES;
            bytes > CATALOG_BYTES_MAX
        });
        if let Some(index) = first_over {
            self.backups.drain(..=index);
        }
    }

    /// What a maintenance of the repository with this id must find. `sources` are still backed up to it.
    #[doc(hidden)]
    pub fn expected(&self, repository_id: &str, sources: &[&str], forgets_missing: bool) -> ExpectedBackups {
        ExpectedBackups {
            repository_id: repository_id.into(),
            ids: self.backups.iter().map(|backup| backup.id.clone()).collect(),
            forgets_missing: forgets_missing || self.is_outdated,
            newest: sources.iter().filter_map(|source| self.newest(source, 0).cloned()).collect(),
        }
    }

    /// The backups that a maintenance has not found, if there are any.
    #[doc(hidden)]
    pub fn missing(&self, report: &BackupReport) -> Option<MissingBackups> {
        let ids = BTreeSet::from_iter(&report.missing);
        let mut newest = Vec::from_iter(self.backups.iter().rev().filter(|backup| ids.contains(&backup.id)).cloned());
        let count = newest.len() as u32;
        newest.truncate(NAMED_MAX);
        (count > 0).then_some(MissingBackups { count, newest })
    }

    /// The newest backup of an instance or a VM up to a time in milliseconds; 0 stands for any time.
    #[doc(hidden)]
    pub fn newest(&self, source: &str, until_ms: u64) -> Option<&StoredBackup> {
        self.backups.iter().rfind(|backup| backup.source == source && (until_ms == 0 || backup.at_ms <= until_ms))
    }
}

/// Missing backups and their remedy, as the end of a sentence about the repository. `command` starts its maintenance.
pub fn describe_missing(missing: &MissingBackups, command: &str) -> String {
    let describe = |StoredBackup { id, at_ms, source, .. }: &StoredBackup| {
        let time = jiff::Timestamp::from_second((at_ms / 1_000).cast_signed()).unwrap_or_default();
        if source.is_empty() { format!("{id} ({time})") } else { format!("{id} ({source}, {time})") }
    };
    let named = Vec::from_iter(missing.newest.iter().map(describe)).join(", ");
    let what = match missing.count as usize {
        1 => format!("the backup {named}"),
        count if count == missing.newest.len() => format!("the backups {named}"),
        count => format!("{count} backups, such as {named}"),
    };
    format!("has lost {what}. {}", remedy(command))
}

/// What to do about missing backups. `command` starts the repository's maintenance.
pub fn remedy(command: &str) -> String {
    format!(
        "No old backups are deleted until this is settled. Bring the files back if you can. Otherwise, and after your own \
         restic forget, make sure that there is a newer backup, and then: {command} --forget-missing"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::CATALOG_FOUND_MAX;
    use crate::proto::v1::ReportBackup;
    use crate::rules::repository::check_report;

    fn backup(number: u64, source: &str) -> StoredBackup {
        StoredBackup { id: format!("{number:08x}"), at_ms: (1 << 40) + number, source: source.into(), repository: 0 }
    }

    #[test]
    fn a_full_catalog_keeps_the_newest_and_a_report_can_name_them_all() {
        let mut catalog = Catalog::default();
        let found = (0..10_000).rev().map(|number| backup(number, "a")).collect();
        catalog.record(&BackupReport { found, ..BackupReport::default() });
        assert!(catalog.encoded_len() <= CATALOG_BYTES_MAX && catalog.backups.len() > 5_000);
        assert_eq!(catalog.newest("a", 0), Some(&backup(9_999, "a")));

        let found = Vec::from_iter((0..CATALOG_FOUND_MAX).map(|number| backup(number as u64, &"a".repeat(200))));
        let mut forgotten = catalog.expected("aa", &[], false).ids;
        forgotten.extend(found.iter().map(|backup| backup.id.clone()));
        let report = Some(BackupReport { found, forgotten, ..BackupReport::default() });
        assert_eq!(check_report(&ReportBackup { report, ..ReportBackup::default() }), Ok(()));
    }
}
