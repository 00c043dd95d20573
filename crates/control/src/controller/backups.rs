//! Decides which volumes are backed up, on their job's schedule or before its update, and which repositories are maintained.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::limits::{BACKUP_COMMANDS_MAX, MAINTENANCES_AT_ONCE_MAX, UPDATE_PATIENCE};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    BackupCause, BackupWork, Head, Repository, ScheduleBackup, ScheduleMaintenance, StopTask, Task, TaskPhase, Volume,
};
use cairn_model::rules::backup::{policy_hash, work};
use cairn_model::rules::schedule::Schedule;
use cairn_model::time::{ClusterTime, WallTime};
use cairn_state::table::View;
use cairn_state::volume::backups::{awaited, is_covered, live_task, status, task_name};
use cairn_state::volume::repositories::{self, is_same, live_maintenance, live_restores, maintainer, maintenance};
use cairn_state::volume::turns::{self, Turn};
use cairn_state::{calendar, damage, format, job, task, volume};

/// The commands for backups, restores and repositories that are due.
pub(super) fn due(head: &Head, rows: &View, soon: ClusterTime) -> Result<Vec<Kind>, Fault> {
    let Some(now) = calendar::now(head).filter(|_| head.format >= format::BACKUPS) else { return Ok(Vec::new()) };
    let volumes = volume::all(rows)?;
    let mut due = Vec::from_iter(backups(head, rows, &volumes, now)?.into_iter().map(Kind::ScheduleBackup));
    if head.format >= format::REPOSITORIES {
        due.extend(maintenances(head, rows, &volumes, now, soon)?);
    }
    due.extend(stale_restores(rows, &volumes, now)?.into_iter().map(Kind::StopTask));
    Ok(due)
}

/// The backups whose turn it is, and the volumes whose policy has changed.
fn backups(head: &Head, rows: &View, volumes: &[Volume], now: WallTime) -> Result<Vec<ScheduleBackup>, Fault> {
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
                let mut work = BackupWork { repository: policy.repository.clone(), ..BackupWork::default() };
                if head.format >= format::REPOSITORIES {
                    work.expected = Some(repositories::expected(rows, name, &policy.repository, volume.home)?);
                }
                candidates.push((Turn::new(volume, &work, None), command(cause)));
            }
        }
    }
    // Updates go first, and then the volume whose last turn is longest ago.
    candidates.sort_by_key(|(_, command)| (command.cause() != BackupCause::Update, command.seen));
    let mut taken = if candidates.is_empty() { Vec::new() } else { turns::running(rows, volumes)? };
    for (turn, command) in candidates {
        if due.len() < limit!(BACKUP_COMMANDS_MAX) && turn.obstacle(rows, &taken)?.is_none() {
            taken.push(turn);
            due.push(command);
        }
    }
    due.truncate(limit!(BACKUP_COMMANDS_MAX));
    Ok(due)
}

/// Starts the maintenance of each repository that a job names, also if that job is stopped: its backups must still restore.
fn maintenances(
    head: &Head,
    rows: &View,
    volumes: &[Volume],
    now: WallTime,
    soon: ClusterTime,
) -> Result<Vec<Kind>, Fault> {
    let mut commands = Vec::new();
    let mut running = BTreeMap::<u64, u64>::new();
    let mut candidates = Vec::new();
    let mut addresses = BTreeMap::new();
    for volume in volumes.iter().filter(|volume| !volume.is_deleted) {
        if !addresses.contains_key(&volume.job) {
            addresses.insert(&volume.job, address_of(head, rows, &volume.job)?);
        }
        let Some(address) = &addresses[&volume.job] else { continue };
        let Some(row) = repositories::find(rows, &volume.job, address, volume.home)? else { continue };
        match live_maintenance(rows, &row)? {
            // It is bound to a worker that has gone. The next one gets another.
            Some(task) if is_stale(&task, now) => commands.push(Kind::StopTask(StopTask { id: task.id })),
            Some(task) => {
                let scheduling = task.options.and_then(|options| options.scheduling).unwrap_or_default();
                running.insert(task.id, scheduling.worker);
            }
            None if maintenance(&row).is_due(now) && live_restores(rows, &row)?.is_empty() => {
                candidates.push((volume, row));
            }
            None => {}
        }
    }
    // The credentials of the volume that was backed up last are the likeliest to work.
    candidates.sort_by_key(|(volume, row)| (maintenance(row).due_ms, std::cmp::Reverse(status(volume).stored_task)));
    let mut busy = Vec::from_iter(running.into_values());
    let mut chosen = Vec::<Repository>::new();
    for (volume, row) in candidates {
        if commands.len() < limit!(BACKUP_COMMANDS_MAX)
            && !chosen.iter().any(|other| is_same(other, &row))
            && let Some(worker) = maintainer(rows, &row, volume.home, soon)?
            && busy.iter().filter(|other| **other == worker).count() < MAINTENANCES_AT_ONCE_MAX
        {
            let seen = maintenance(&row).task;
            commands.push(Kind::ScheduleMaintenance(ScheduleMaintenance { volume: volume.name.clone(), seen }));
            busy.push(worker);
            chosen.push(row);
        }
    }
    commands.truncate(limit!(BACKUP_COMMANDS_MAX));
    Ok(commands)
}

/// The address in a job's policy, unless the job is damaged.
fn address_of(head: &Head, rows: &View, name: &str) -> Result<Option<String>, Fault> {
    let Some(job) = job::find(rows, name)? else { return Ok(None) };
    let Some(policy) = job::version(rows, name, job.version)?.and_then(|spec| spec.backup) else { return Ok(None) };
    Ok(if damage::of_job(head, rows, &job)?.is_some() { None } else { Some(policy.repository) })
}

/// Stops the restores that their worker has not taken in time. One that began much later would replace a volume by surprise.
fn stale_restores(rows: &View, volumes: &[Volume], now: WallTime) -> Result<Vec<StopTask>, Fault> {
    let mut stale = Vec::new();
    for volume in volumes.iter().filter(|volume| !volume.is_deleted) {
        if let Some(task) = task::find_name(rows, &task_name(&volume.owner(), "restore"))?
            && work(&task).is_some()
            && is_stale(&task, now)
        {
            stale.push(StopTask { id: task.id });
        }
    }
    stale.truncate(limit!(BACKUP_COMMANDS_MAX));
    Ok(stale)
}

fn is_stale(task: &Task, now: WallTime) -> bool {
    let waited = u128::from(now.0.saturating_sub(task.submitted_at_ms));
    task.phase() == TaskPhase::Pending && waited > UPDATE_PATIENCE.as_millis()
}
