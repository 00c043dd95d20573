//! Keeps an instance from starting on the wrong data. A restored state is older than what its workers have, so a worker's
//! report overrules it until an operator decides.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{CopyRole, Task, Volume, VolumeCopy};
use cairn_model::rules::restore::release_of;
use cairn_model::rules::volume::owner_prefix;
use cairn_model::table::Read;

use super::{copies, find_any};
use crate::rows::job;

/// The copies that were made for a guarded volume's owner, and that the cluster does not know; the newest first.
pub fn orphans(rows: &impl Read, volume: &Volume) -> Result<Vec<(u64, VolumeCopy)>, Fault> {
    let mut orphans = Vec::new();
    let Some((guard, from)) = volume.guard.as_ref().and_then(|it| Some((it, it.orphans_from?))) else {
        return Ok(orphans);
    };
    let prefix = owner_prefix(&volume.job, if guard.is_on_all_workers { None } else { volume.place });
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    for (worker, copy) in copies::everywhere(rows)? {
        let Some(rest) = copy.name.strip_prefix(&prefix) else { continue };
        let is_of_owner = match rest.split_once('-') {
            None => !guard.is_on_all_workers && is_number(rest),
            Some((place, number)) => {
                guard.is_on_all_workers
                    && volume.place.map(u64::from) == Some(worker)
                    && is_number(place)
                    && is_number(number)
            }
        };
        let is_whole = copy.role() != CopyRole::Partial && copy.is_directory == volume.place.is_some();
        if !is_of_owner || !is_whole || copy.generation < from {
            continue;
        }
        let is_orphan = match find_any(rows, &copy.name)? {
            None => true,
            // It counts only if it was used after a backup, so an operator has gone back to it.
            Some(row) if row.is_replaced => from > 0,
            Some(row) => row.is_deleted && Some(copy.generation) > row.deletes_up_to,
        };
        if is_orphan {
            orphans.push((worker, copy));
        }
    }
    orphans.sort_by_key(|(_, copy)| std::cmp::Reverse(copy.generation));
    Ok(orphans)
}

/// Why a volume's owner waits for a decision about an orphan.
pub fn orphan_obstacle(rows: &impl Read, volume: &Volume) -> Result<Option<String>, Fault> {
    let owner = volume.owner();
    Ok(orphans(rows, volume)?.first().map(|(worker, VolumeCopy { name, .. })| {
        format!(
            "worker {worker} has data of {owner} that the cluster does not know. To go on with it: cairn volume adopt {name} \
             --worker {worker}; to start without it: cairn restore accept {owner}"
        )
    }))
}

/// The release of an instance, also of one from before format 9.
pub(crate) fn release_of_task(rows: &impl Read, task: &Task) -> Result<u64, Fault> {
    let version = task.instance.as_ref().map_or(0, |instance| instance.version);
    Ok(job::version(rows, &task.job, version)?.as_ref().map_or(0, release_of))
}

/// Why `release` must not start on a volume that `last` has used last.
pub fn release_obstacle(volume: &Volume, release: u64, last: u64) -> Option<String> {
    let guard = volume.guard.as_ref().filter(|guard| guard.releases.contains(&release))?;
    let owner = volume.owner();
    (![0, release, guard.last_release].contains(&last)).then(|| {
        format!(
            "another release has used the volume of {owner} after the backup. Deploy the job's current file; or to start \
             the backup's release on that data: cairn restore accept {owner}"
        )
    })
}

/// Why a task that owns or borrows a volume must wait. A borrower waits as long as the owner's newest version would.
pub(super) fn obstacle(rows: &impl Read, volume: &Volume, owner: Option<&Task>) -> Result<Option<String>, Fault> {
    if volume.guard.is_none() {
        return Ok(None);
    }
    let release = match (owner, job::find(rows, &volume.job)?) {
        (Some(task), _) => release_of_task(rows, task)?,
        (None, Some(job)) => release_of(&job::spec(rows, &job)?),
        (None, None) => 0,
    };
    let last = volume.manifest.as_ref().map_or(0, |manifest| manifest.release);
    Ok(orphan_obstacle(rows, volume)?.or_else(|| release_obstacle(volume, release, last)))
}
