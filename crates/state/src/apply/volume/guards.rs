//! Sets and lifts the [guards](crate::rows::volume::guards) of volumes.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Head, Job, Task, Volume, VolumeGuard};
use cairn_model::rules::format;
use cairn_model::rules::restore::release_of;

use super::write;
use crate::apply::Apply;
use crate::error::ApplyError;
use crate::rows::restore;
use crate::rows::volume::guards::release_of_task;
use crate::rows::volume::{all, of_job, of_owner};
use crate::schema::{JOB_VERSIONS, VOLUME_ROWS};
use crate::storage::Rows;
use crate::wording::RefusalDetail;

/// The guard of a volume that no attempt has created yet.
pub(super) fn of_new(apply: &Apply<'_>, is_on_all_workers: bool) -> Option<VolumeGuard> {
    apply.has(format::HELD_RESTORES).then(|| VolumeGuard {
        orphans_from: Some(0),
        is_on_all_workers,
        ..VolumeGuard::default()
    })
}

/// The guard of an orphan that is adopted. After a restore, a release that the backup lacks may have used it.
pub(super) fn of_orphan(apply: &Apply<'_>, job: &str) -> Result<Option<VolumeGuard>, Fault> {
    let Some(record) = restore::record(&apply.rows)? else { return Ok(None) };
    Ok(Some(VolumeGuard {
        releases: restore::releases_in_backup(&apply.rows, &record, job)?,
        ..VolumeGuard::default()
    }))
}

/// Guards all volumes of a backup against what has happened since. `head` is still that of the backup.
pub(crate) fn on_restored(head: &Head, rows: &mut Rows<'_>) -> Result<(), Fault> {
    for mut volume in all(rows)?.into_iter().filter(|volume| !volume.is_deleted) {
        let specs = Vec::from_iter(JOB_VERSIONS.under(&volume.job).values(rows)?.into_iter().filter_map(|it| it.spec));
        // A backup of a restored cluster may have guards that are not decided yet.
        let guard = volume.guard.get_or_insert_default();
        guard.orphans_from.get_or_insert(head.attempts_assigned + 1);
        guard.is_on_all_workers = specs.last().and_then(|it| it.service.as_ref()).is_some_and(|it| it.on_all_workers);
        if guard.releases.is_empty() {
            guard.last_release = volume.manifest.as_ref().map_or(0, |manifest| manifest.release);
        }
        guard.releases = specs.iter().map(release_of).collect();
        VOLUME_ROWS.put(rows, &volume.name, &volume)?;
    }
    Ok(())
}

/// An attempt has passed the guard. If its release is not from the backup, those stay barred until it is good, so that
/// a rollback does not start one of them.
pub(super) fn on_assigned(apply: &Apply<'_>, volume: &mut Volume, task: &Task) -> Result<(), Fault> {
    if let Some(guard) = volume.guard.take() {
        let last = volume.manifest.as_ref().map_or(0, |manifest| manifest.release);
        let was_used_since = !guard.releases.is_empty() && ![0, guard.last_release].contains(&last);
        if was_used_since && !guard.releases.contains(&release_of_task(&apply.rows, task)?) {
            volume.guard = Some(VolumeGuard { orphans_from: None, ..guard });
        }
    }
    Ok(())
}

/// Lifts the guards that a job's instances have passed.
pub(crate) fn on_good(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    for volume in of_job(&apply.rows, job)? {
        if volume.attempt > 0 && volume.guard.as_ref().is_some_and(|guard| guard.orphans_from.is_none()) {
            write(apply, &Volume { guard: None, ..volume })?;
        }
    }
    Ok(())
}

/// Lifts a guard on an operator's word.
pub(crate) fn accept(apply: &mut Apply<'_>, owner: &str) -> Result<(), ApplyError> {
    match of_owner(&apply.rows, owner)? {
        Some(volume) => Ok(write(apply, &Volume { guard: None, ..volume })?),
        None => Err(RefusalDetail::VolumeNotFound { owner }.into()),
    }
}
