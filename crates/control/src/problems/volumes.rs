//! What to do about a service whose volume is on a worker that is down.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::problems::{span_text, utc_text};
use cairn_model::proto::v1::{JobSpec, Volume, WorkerStatus};
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::{member, volume, worker};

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
            let rest = after_loss(volume, spec, today, &empty);
            return Ok(Some(format!("The worker with the volume of {owner} has left the cluster, so {rest}")));
        }
        if worker::find(rows, home)?.as_ref().is_none_or(is_down) {
            let title = worker::title_of(rows, home)?;
            // Only the removal proves that the instance does not run any more.
            let rest = after_loss(volume, spec, today, &format!("cairn cluster remove {home}, and then {empty}"));
            return Ok(Some(format!(
                "Bring worker {title} back if you can, because it has the volume of {owner}. If its disk is lost, {rest}"
            )));
        }
    }
    Ok(None)
}

/// The end of a sentence. `empty` has the commands that give the instance a new volume.
fn after_loss(volume: &Volume, spec: &JobSpec, today: WallTime, empty: &str) -> String {
    let (owner, status) = (volume.owner(), volume::backups::status(volume));
    let stored_ms = status.stored.as_ref().map_or(status.stored_ms, |stored| stored.at_ms);
    if stored_ms > 0 {
        let age = span_text(today.0.saturating_sub(stored_ms));
        let file =
            if spec.backup.is_some() { "" } else { " --file FILE, with a job file that still has the key backup" };
        format!(
            "restore the last backup. That loses what was written since {}, {age} ago: cairn volume restore {owner}{file}",
            utc_text(stored_ms)
        )
    } else if spec.backup.is_some() {
        format!(
            "its data may be lost, as no backup of it is known. If `cairn volume backups {owner}` lists one, use `cairn volume \
             restore {owner}`. Otherwise, to start with an empty volume: {empty}"
        )
    } else {
        format!("its data is lost, as the job has no backups. To start with an empty volume: {empty}")
    }
}
