//! Decides which volumes are backed up: on their job's schedule, and before its update.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::limits::{BACKUP_COMMANDS_MAX, UPDATE_PATIENCE};
use cairn_model::proto::v1::{BackupCause, Head, ScheduleBackup, StopTask, TaskPhase, Volume};
use cairn_model::rules::backup::{policy_hash, repository_hash, work};
use cairn_model::rules::schedule::Schedule;
use cairn_model::time::WallTime;
use cairn_state::table::View;
use cairn_state::volume::backups::{awaited, busy_repository, is_covered, live_task, status, task_name};
use cairn_state::{calendar, damage, format, job, task, volume};

/// The backups to start, at most one for each repository, and the volumes whose policy has changed.
pub(super) fn due(head: &Head, rows: &View) -> Result<Vec<ScheduleBackup>, Fault> {
    let Some(now) = calendar::now(head).filter(|_| head.format >= format::BACKUPS) else { return Ok(Vec::new()) };
    let volumes = volume::all(rows)?;
    let mut busy: BTreeSet<u64> = volumes.iter().filter_map(busy_repository).collect();
    let mut by_job = BTreeMap::<&str, Vec<&Volume>>::new();
    for volume in volumes.iter().filter(|volume| !volume.is_deleted) {
        by_job.entry(&volume.job).or_default().push(volume);
    }

    let mut due = Vec::new();
    let mut candidates = Vec::new();
    for (name, volumes) in by_job {
        let job = job::find(rows, name)?;
        if let Some(job) = &job
            && damage::of_job(head, rows, job)?.is_some()
        {
            continue;
        }
        let job = job.unwrap_or_default();
        let spec = job::version(rows, name, job.version)?.unwrap_or_default();
        let schedule = spec.backup.as_ref().and_then(|it| Schedule::read(&it.schedule, &it.timezone).ok());
        let is_updating = !job.paused && job.rollout.as_ref().is_some_and(|rollout| rollout.hook_error.is_empty());
        let awaited = if is_updating { awaited(rows, &job, &spec)? } else { Vec::new() };
        for volume in volumes {
            let status = status(volume);
            let command = |cause: BackupCause| ScheduleBackup {
                volume: volume.name.clone(),
                seen: status.task,
                cause: cause.into(),
            };
            let policy = if is_covered(rows, &job, &spec, volume)? { spec.backup.as_ref() } else { None };
            let last = WallTime(status.since_ms.max(status.scheduled_ms));
            if status.policy != policy_hash(policy) || last > now {
                due.push(command(BackupCause::Unspecified));
                continue;
            }
            let Some(policy) = policy else { continue };
            // After an outage, one backup stands for all the times that were missed.
            let cause = if awaited.iter().any(|other| other.name == volume.name) {
                BackupCause::Update
            } else if schedule.as_ref().and_then(|it| it.next(last)).is_some_and(|next| next <= now) {
                BackupCause::Schedule
            } else {
                continue;
            };
            if live_task(rows, volume)?.is_none() {
                candidates.push((repository_hash(name, &policy.repository), command(cause)));
            }
        }
    }
    // Updates go first, and then the volume whose last turn is longest ago.
    candidates.sort_by_key(|(_, command)| (command.cause() != BackupCause::Update, command.seen));
    for (repository, command) in candidates {
        if busy.insert(repository) {
            due.push(command);
        }
    }
    due.truncate(BACKUP_COMMANDS_MAX);
    Ok(due)
}

/// Stops the restores that their worker has not taken in time. One that began much later would replace a volume by surprise.
pub(super) fn stale_restores(head: &Head, rows: &View) -> Result<Vec<StopTask>, Fault> {
    let mut stale = Vec::new();
    let Some(now) = calendar::now(head).filter(|_| head.format >= format::BACKUPS) else { return Ok(stale) };
    for volume in volume::all(rows)?.iter().filter(|volume| !volume.is_deleted) {
        if let Some(task) = task::find_name(rows, &task_name(&volume.owner(), "restore"))?
            && work(&task).is_some()
            && task.phase() == TaskPhase::Pending
            && u128::from(now.0.saturating_sub(task.submitted_at_ms)) > UPDATE_PATIENCE.as_millis()
        {
            stale.push(StopTask { id: task.id });
        }
    }
    stale.truncate(BACKUP_COMMANDS_MAX);
    Ok(stale)
}
