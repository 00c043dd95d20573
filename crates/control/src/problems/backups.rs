//! Backups of volumes that have failed, are overdue, or cannot work; and repositories that are damaged or not maintained.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::features::RESTIC;
use cairn_model::ids::NodeId;
use cairn_model::limits::BACKUP_GROUP_MAX;
use cairn_model::proto::v1::{Job, JobSpec, Volume};
use cairn_model::rules::schedule::Schedule;
use cairn_model::time::WallTime;
use cairn_state::table::View;
use cairn_state::volume::backups::{is_covered, is_running, live_task, status};
use cairn_state::volume::companions::{self, Apart};
use cairn_state::volume::repositories::{self, maintenance};
use cairn_state::{volume, worker};

/// A backup is never overdue sooner after its time: it may wait for others to the same repository.
const LATE_MIN: Duration = Duration::from_secs(300);
/// One that is not running is overdue this long after its time, even if its next time is later.
const LATE_MAX: Duration = Duration::from_secs(3_600);

/// What is wrong with the backups of a job, as the end of a sentence about it.
pub(super) fn of_job(rows: &View, job: &Job, spec: &JobSpec, now: WallTime) -> Result<Option<String>, Fault> {
    let Some(policy) = &spec.backup else { return Ok(None) };
    let schedule = Schedule::read(&policy.schedule, &policy.timezone).ok();
    for volume in volume::of_job(rows, job)? {
        let owner = volume.owner();
        let status = status(&volume);
        if !is_covered(rows, job, spec, &volume)? {
            continue;
        }
        let home = NodeId(volume.home);
        let retry = format!("To try now: cairn volume backup {owner}");
        if worker::find(rows, home)?.is_some_and(|it| !it.features.iter().any(|feature| feature == RESTIC)) {
            return Ok(Some(format!(
                "cannot back up {owner}: install restic on worker {}",
                worker::title_of(rows, home)?
            )));
        }
        if let Some(task) = live_task(rows, &volume)?
            && let Some(holder) = task.backup_report.map(|report| report.waits_for).filter(|it| !it.is_empty())
            && Duration::from_millis(now.0.saturating_sub(task.submitted_at_ms)) >= LATE_MIN
        {
            return Ok(Some(format!(
                "cannot back up {owner}: the repository is locked by {holder}. See: cairn task logs {}",
                task.id
            )));
        }
        if status.failed_task > 0 {
            return Ok(Some(format!("has a failed backup of {owner}: {}. {retry}", status.failure)));
        }
        if let Some(schedule) = &schedule
            && let Some(time) = missed_time(schedule, &volume, now)
        {
            return Ok(Some(format!("lacks the backup of {owner} that was due at {}. {retry}", schedule.text(time))));
        }
    }
    Ok(None)
}

/// The jobs whose volumes are not captured at the moment of their group, each with the end of a sentence about it. All are
/// compared with the group's first volume, so that the remedies do not contradict each other.
pub(super) fn of_groups(rows: &View) -> Result<BTreeMap<String, String>, Fault> {
    let mut found = BTreeMap::new();
    for ((_, group), members) in companions::groups(rows)? {
        let Some((first, first_spec)) = members.first() else { continue };
        for (at, (volume, spec)) in members.iter().enumerate().skip(1) {
            let (owner, home) = (volume.owner(), first.home);
            let why = match companions::why_apart(rows, first, first_spec, volume, spec)? {
                Some(Apart::Workers) => {
                    format!("they are on different workers. To join them: cairn volume move {owner} --to {home}")
                }
                Some(Apart::Access) => "their jobs differ in backup.to, backup.env or run_as. Make those equal".into(),
                Some(Apart::OldWorker) => format!("worker {} needs an upgrade", worker::title_of(rows, NodeId(home))?),
                None if at >= BACKUP_GROUP_MAX => format!("a group has at most {BACKUP_GROUP_MAX} volumes"),
                None => continue,
            };
            let text = format!("backs {owner} up at other moments than {} of its group {group}: {why}", first.owner());
            found.entry(volume.job.clone()).or_insert(text);
        }
    }
    Ok(found)
}

/// What is wrong with the repository of a job's backups, as the end of a sentence about the job.
pub(super) fn of_repository(rows: &View, job: &Job, spec: &JobSpec, now: WallTime) -> Result<Option<String>, Fault> {
    let Some(policy) = &spec.backup else { return Ok(None) };
    for volume in volume::of_job(rows, job)? {
        if let Some(row) = repositories::find(rows, &job.name, &policy.repository, volume.home)?
            && let Some(text) = maintenance(&row).problem(&format!("cairn volume maintain {}", volume.owner()), now)
        {
            return Ok(Some(format!("has its backups in a repository that {text}")));
        }
    }
    Ok(None)
}

/// The first scheduled time without a backup, if that is overdue.
fn missed_time(schedule: &Schedule, volume: &Volume, now: WallTime) -> Option<WallTime> {
    let status = volume.backup.as_ref().filter(|status| status.policy != 0)?;
    let first = schedule.next(WallTime(status.stored_ms.max(status.since_ms)))?;
    let late = Duration::from_millis(now.0.saturating_sub(first.0));
    let has_missed_two = schedule.next(first).is_some_and(|second| second <= now);
    let is_overdue = has_missed_two && late >= LATE_MIN || !is_running(volume) && late >= LATE_MAX;
    is_overdue.then_some(first)
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::BackupStatus;

    use super::*;

    #[test]
    fn a_backup_is_overdue_at_its_next_time_or_after_an_hour_without_a_start() {
        let first_overdue_minute = |line: &str, borrowers: Vec<u64>| {
            let schedule = Schedule::read(line, "").unwrap();
            let backup = Some(BackupStatus { policy: 1, since_ms: 1, task: 7, ..BackupStatus::default() });
            let volume = Volume { backup, borrowers, ..Volume::default() };
            (0..).find(|minute| missed_time(&schedule, &volume, WallTime(minute * 60_000)).is_some())
        };
        assert_eq!(first_overdue_minute("* * * * *", Vec::new()), Some(6));
        assert_eq!(first_overdue_minute("*/20 * * * *", Vec::new()), Some(40));
        assert_eq!(first_overdue_minute("0 3 * * *", Vec::new()), Some(4 * 60));
        assert_eq!(first_overdue_minute("0 3 * * *", vec![7]), Some(27 * 60));
    }
}
