//! Starts the tasks that check a repository and delete its old backups, and records their results.
//!
//! A repository has at most one such task, and none during a restore: a restore that begins stops it. Backups go on
//! meanwhile, and wait only while restic holds its exclusive lock.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::MAINTAINED_VOLUMES_MAX;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    BackupPolicy, BackupReport, BackupVerb, BackupWork, MaintainRepository, MaintainedVolume, Repository,
    RunBackupReply, ScheduleMaintenance, Scheduling, Task, TaskOptions, TaskPhase, TaskSpec, Volume,
};
use cairn_model::rules::repository::check_request;
use cairn_model::rules::repository::maintenance::Outcome;
use cairn_model::rules::{backup, namespace};
use cairn_model::time::{ClusterTime, WallTime};

use super::backups::{failure, timeout_ms};
use super::catalogs;
use super::repositories::{of_namespace, store_maintenance};
use crate::apply::{Apply, event, task};
use crate::error::{ApplyError, catch, ignore_refusal, limit_reached};
use crate::rows::volume::backups::{is_running, live_task, task_name};
use crate::rows::volume::repositories::{self, is_same, live_maintenance, live_restores, maintainer, maintenance};
use crate::rows::volume::{all, find, of_owner};
use crate::rows::{self, calendar, job};
use crate::wording::{EventDetail, RefusalDetail, frozen};

/// Applies a user's request.
pub(crate) fn run(apply: &mut Apply<'_>, request: &MaintainRepository) -> Result<RunBackupReply, ApplyError> {
    check_request(request)?;
    if !rows::task::may_create(&apply.head) {
        let limit = rows::task::live_max(&apply.head);
        return limit_reached(frozen::limit::UNENDED_TASKS, limit);
    }
    let owner = &request.owner;
    let Some(volume) = of_owner(&apply.rows, owner)? else {
        return Err(RefusalDetail::VolumeNotFound { owner }.into());
    };
    Ok(RunBackupReply { task: start(apply, owner, &volume, request)?.0 })
}

/// Applies the leader's decision.
pub(crate) fn schedule(apply: &mut Apply<'_>, request: &ScheduleMaintenance) -> Result<RunBackupReply, Fault> {
    if let Some(volume) = find(&apply.rows, &request.volume)?
        && let Some((_, row)) = destination(apply, &volume)?
        && maintenance(&row).task == request.seen
        && rows::task::may_create(&apply.head)
        && let Ok(id) = catch(start(apply, &volume.owner(), &volume, &MaintainRepository::default()))?
    {
        return Ok(RunBackupReply { task: id.0 });
    }
    Ok(RunBackupReply::default())
}

/// The policy of a volume's job, and the repository that it names.
fn destination(apply: &Apply<'_>, volume: &Volume) -> Result<Option<(BackupPolicy, Repository)>, Fault> {
    let job = job::find(&apply.rows, &volume.job)?.unwrap_or_default();
    let Some(policy) = job::version(&apply.rows, &volume.job, job.version)?.and_then(|spec| spec.backup) else {
        return Ok(None);
    };
    Ok(repositories::find(&apply.rows, &volume.job, &policy.repository, volume.home)?.map(|row| (policy, row)))
}

fn start(
    apply: &mut Apply<'_>,
    owner: &str,
    volume: &Volume,
    request: &MaintainRepository,
) -> Result<TaskId, ApplyError> {
    let Some((policy, row)) = destination(apply, volume)? else {
        return Err(RefusalDetail::NoRepository { owner }.into());
    };
    if rows::restore::is_held(&apply.head) {
        return Err(RefusalDetail::ClusterIsHeld {}.into());
    }
    if let Some(task) = live_maintenance(&apply.rows, &row)? {
        return Err(RefusalDetail::MaintenanceUnderWay { owner, task: task.id }.into());
    }
    if let Some(task) = live_restores(&apply.rows, &row)?.first() {
        return Err(RefusalDetail::RepositoryIsRestoredFrom { owner, task: *task }.into());
    }
    let Some(worker) = maintainer(&apply.rows, &row, volume.home, ClusterTime(apply.head.cluster_time_ms))? else {
        return Err(RefusalDetail::NoMaintainer { owner }.into());
    };

    let mut state = maintenance(&row);
    let volumes = volumes_in(apply, &row)?;
    let sources = Vec::from_iter(volumes.iter().map(|volume| &*volume.source));
    let work = BackupWork {
        verb: BackupVerb::Maintain.into(),
        repository: policy.repository.clone(),
        source: owner.into(),
        expected: Some(repositories::expected(&apply.rows, &volume.job, &policy.repository, worker)?),
        backups: Some(catalogs::of(apply, &row)?.expected(&row.id, &sources, request.forgets_missing)),
        mode: request.mode,
        shares: state.shares(request.mode(), calendar::now(&apply.head).unwrap_or_default()),
        until_ms: before_running_backups(apply, &volumes)?,
        volumes,
        ..BackupWork::default()
    };
    let job = job::find(&apply.rows, &volume.job)?.unwrap_or_default();
    let job = job::version(&apply.rows, &volume.job, job.version)?.unwrap_or_default();
    let (spec, options) = backup::process(&policy, backup::run_as(&job));
    let spec = TaskSpec { name: task_name(owner, "maintenance"), timeout_ms: timeout_ms(&policy), ..spec };
    let scheduling = Some(Scheduling { worker, ..Scheduling::default() });
    let options = TaskOptions { backup: Some(work), scheduling, no_rerun: true, ..options };
    let id = task::create(apply, Task { spec: Some(spec), options: Some(options), ..Task::default() })?;

    state.task = id.0;
    state.count += 1;
    store_maintenance(apply, &row, &state)?;
    Ok(id)
}

/// The volumes whose jobs name a repository. If they are too many for one task, each maintenance takes the next ones.
fn volumes_in(apply: &Apply<'_>, row: &Repository) -> Result<Vec<MaintainedVolume>, Fault> {
    let mut volumes = Vec::new();
    for volume in all(&apply.rows)? {
        if !volume.is_deleted
            && namespace::of(&volume.job) == row.namespace
            && let Some((policy, other)) = destination(apply, &volume)?
            && is_same(&other, row)
        {
            volumes.push(MaintainedVolume { source: volume.owner(), volume: volume.name, keep: policy.keep });
        }
    }
    if volumes.len() > MAINTAINED_VOLUMES_MAX {
        let first = maintenance(row).count as usize * MAINTAINED_VOLUMES_MAX % volumes.len();
        volumes.rotate_left(first);
        volumes.truncate(MAINTAINED_VOLUMES_MAX);
    }
    Ok(volumes)
}

/// A check does not read what a running backup has yet to store, so it counts from before that backup. 0 if none runs.
fn before_running_backups(apply: &Apply<'_>, volumes: &[MaintainedVolume]) -> Result<u64, Fault> {
    let mut times = Vec::new();
    for MaintainedVolume { volume, .. } in volumes {
        if let Some(volume) = find(&apply.rows, volume)?.filter(is_running) {
            times.extend(live_task(&apply.rows, &volume)?.map(|task| task.submitted_at_ms.saturating_sub(1)));
        }
    }
    Ok(times.into_iter().min().unwrap_or(0))
}

/// Records the damage that a backup or a restore has met in the known repository.
pub(super) fn note_damage(apply: &mut Apply<'_>, task: &Task, work: &BackupWork) -> Result<(), Fault> {
    let Some(BackupReport { repository_id, damage: Some(damage), .. }) = &task.backup_report else { return Ok(()) };
    let owner = &work.source;
    let rows = of_namespace(apply, namespace::of(owner))?;
    let Some(row) = rows.iter().find(|row| !row.id.is_empty() && row.id == *repository_id) else { return Ok(()) };
    let mut state = maintenance(row);
    state.note_damage(damage);
    store_maintenance(apply, row, &state)
}

/// Keeps maintenance away from a repository until a restore has ended.
pub(super) fn on_restore_started(apply: &mut Apply<'_>, row: &Repository, restore: TaskId) -> Result<(), Fault> {
    let mut state = maintenance(row);
    state.restores = live_restores(&apply.rows, row)?;
    state.restores.push(restore.0);
    store_maintenance(apply, row, &state)?;
    if let Some(running) = live_maintenance(&apply.rows, row)? {
        sometimes!("a restore stopped a maintenance");
        ignore_refusal(task::stop(apply, TaskId(running.id)))?;
    }
    Ok(())
}

pub(super) fn on_ended(apply: &mut Apply<'_>, task: &Task, work: &BackupWork) -> Result<(), Fault> {
    let rows = of_namespace(apply, namespace::of(&work.source))?;
    let Some(row) = rows.iter().find(|row| maintenance(row).task == task.id) else { return Ok(()) };
    let report = task.backup_report.clone().unwrap_or_default();
    let reason = task.attempts.last().and_then(|attempt| attempt.exit.as_ref()).map(|exit| exit.reason());
    let outcome = match reason {
        // The task fails for its user, but the maintenance has done its work.
        _ if task.phase() == TaskPhase::Succeeded || report.is_checked && report.damage.is_some() => Outcome::Finished,
        Some(Reason::Exited | Reason::TimedOut | Reason::NotStarted) => Outcome::Failed(failure(task)),
        Some(_) | None => Outcome::Interrupted,
    };

    let owner = &work.source;
    let detail = match (&report.damage, &outcome) {
        (Some(damage), _) => Some(EventDetail::RepositoryDamaged { owner, task: task.id, finding: &damage.finding }),
        (None, Outcome::Failed(reason)) => Some(EventDetail::MaintenanceFailed { owner, task: task.id, reason }),
        (None, Outcome::Finished | Outcome::Interrupted) => None,
    };
    if let Some(detail) = detail {
        event::note_job(apply, backup::job_of(owner), detail)?;
    }
    let mut state = maintenance(row);
    let now = calendar::now(&apply.head).unwrap_or_default();
    let began = if work.until_ms > 0 { work.until_ms } else { task.submitted_at_ms };
    state.record(&work.shares, &report, outcome, [WallTime(began), now]);
    store_maintenance(apply, row, &state)
}
