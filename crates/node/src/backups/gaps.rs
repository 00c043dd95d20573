//! Finds the lost backups of servers without a catalog: each snapshot names the one that its member had stored before.
//!
//! A retention deletes a member's oldest backups first, so it leaves no gap. Nothing names a member's last backup.

use std::collections::BTreeMap;

use cairn_model::io::restic::Snapshot;
use cairn_model::proto::v1::StoredBackup;
use cairn_model::rules::repository::is_id;
use cairn_worker::repository::Listing;

use super::repository::{INCOMPLETE, TAG};

/// One or more backups of a member are gone between two that are there.
pub(super) struct Gap<'a> {
    pub(super) before: &'a Snapshot,
    /// The last of those that are gone.
    pub(super) lost: StoredBackup,
}

/// The tag that names a member's last complete backup.
pub(super) fn tag(previous: &StoredBackup) -> String {
    format!("previous={}-{}", previous.id, previous.at_ms)
}

fn previous_of(snapshot: &Snapshot) -> Option<StoredBackup> {
    let (id, at_ms) = snapshot.tag("previous").split_once('-').filter(|(id, _)| is_id(id))?;
    Some(StoredBackup { id: id.into(), at_ms: at_ms.parse().ok()?, ..StoredBackup::default() })
}

pub(super) fn find(listing: &Listing) -> Vec<Gap<'_>> {
    let mut gaps = Vec::new();
    let mut last_of_each: BTreeMap<&str, &Snapshot> = BTreeMap::new();
    for snapshot in listing.snapshots.iter().filter(|snapshot| snapshot.has_tag(TAG)) {
        if let Some(before) = last_of_each.get(&*snapshot.host)
            && let Some(lost) = previous_of(snapshot)
            && !before.is(&lost.id)
            && lost.at_ms > before.at_ms
        {
            gaps.push(Gap { before, lost });
        }
        if !snapshot.tag("name").ends_with(INCOMPLETE) {
            last_of_each.insert(&snapshot.host, snapshot);
        }
    }
    gaps
}
