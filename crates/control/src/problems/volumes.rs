//! What to do about a service whose volume is on a worker that is down.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::problems::{span_text, utc_text};
use cairn_model::proto::v1::{JobSpec, Volume, WorkerStatus};
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::{job, member, volume, worker};

use super::workers::is_silent;

/// The remedy for the first of these volumes of a job whose worker is down, or has left the cluster.
pub(super) fn remedy(
    rows: &View,
    spec: &JobSpec,
    volumes: &[Volume],
    (now, today): (ClusterTime, WallTime),
) -> Result<Option<String>, Fault> {
    for volume in volumes.iter().filter(|volume| volume.is_made) {
        let (home, owner) = (NodeId(volume.home), volume.owner());
        let is_down = |it: &_| is_silent(it, now) || it.status() == WorkerStatus::Offline;
        let empty = format!("cairn volume delete --force {owner}");
        if !member::is_live(rows, home)? {
            let rest = after_loss(rows, volume, spec, today, &empty)?;
            return Ok(Some(format!("The worker with the volume of {owner} has left the cluster, so {rest}")));
        }
        if worker::find(rows, home)?.as_ref().is_none_or(is_down) {
            let title = worker::title_of(rows, home)?;
            // Only the removal proves that the instance does not run any more.
            let rest =
                after_loss(rows, volume, spec, today, &format!("cairn cluster remove {home}, and then {empty}"))?;
            return Ok(Some(format!(
                "Bring worker {title} back if you can, because it has the volume of {owner}. If its disk is lost, {rest}"
            )));
        }
    }
    Ok(None)
}

/// The end of a sentence. `empty` has the commands that give the instance a new volume.
fn after_loss(rows: &View, volume: &Volume, spec: &JobSpec, today: WallTime, empty: &str) -> Result<String, Fault> {
    let (owner, status) = (volume.owner(), volume::backups::status(volume));
    // The backups of a job outlive its key `backup`, but only a file with that key finds them.
    let (export, file) = if spec.backup.is_some() {
        (String::new(), "")
    } else if let Some(version) = last_version_with_backups(rows, &volume.job)? {
        (format!("cairn job export {} --version {version} > old.toml; ", volume.job), " --file old.toml")
    } else {
        (String::new(), " --file FILE")
    };
    let stored_ms = status.stored.as_ref().map_or(status.stored_ms, |stored| stored.at_ms);
    if stored_ms > 0 {
        let (since, age) = (utc_text(stored_ms), span_text(today.0.saturating_sub(stored_ms)));
        let hint = if spec.backup.is_none() && export.is_empty() {
            ", with a job file that still has the key backup"
        } else {
            ""
        };
        return Ok(format!(
            "restore the last backup. That loses what was written since {since}, {age} ago: {export}cairn volume restore {owner}{file}{hint}"
        ));
    }
    // A restored volume has no record of the backup that it came from.
    let look = if spec.backup.is_none() && export.is_empty() {
        format!("If an earlier file of the job had the key backup, and `cairn volume backups {owner}{file}`")
    } else {
        format!("If `{export}cairn volume backups {owner}{file}`")
    };
    Ok(format!(
        "its data may be lost, as no backup of it is known. {look} lists one, use `cairn volume restore {owner}{file}`. Otherwise, \
         to start with an empty volume: {empty}"
    ))
}

fn last_version_with_backups(rows: &View, name: &str) -> Result<Option<u64>, Fault> {
    let versions = job::get(rows, name)?.versions;
    Ok(versions.iter().rfind(|it| it.spec.as_ref().is_some_and(|spec| spec.backup.is_some())).map(|it| it.version))
}
