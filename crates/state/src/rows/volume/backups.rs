//! Which volumes a job's policy covers, and what their backups wait for.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{BackupPolicy, BackupStatus, Borrowed, Job, JobSpec, RunBackup, Task, TaskPhase, Volume};
pub use cairn_model::rules::backup::task_name;
use cairn_model::rules::backup::{job_of, run_as, source, work};
use cairn_model::rules::service::owns_volume;
use cairn_model::table::Read;

use super::turns::{self, Turn};
use super::{all, find, obstacle, of_job, repositories};
use crate::rows::{job, member, task, vm};

/// What is known of a volume's backups.
pub fn status(volume: &Volume) -> BackupStatus {
    volume.backup.clone().unwrap_or_default()
}

/// Whether a job's policy covers a volume. One that no job uses does not change.
pub fn is_covered(rows: &impl Read, job: &Job, spec: &JobSpec, volume: &Volume) -> Result<bool, Fault> {
    let Some(service) = &spec.service else { return Ok(false) };
    if spec.backup.is_none() || !volume.is_made {
        return Ok(false);
    }
    // A service that has ended by itself may have written since its last backup.
    let is_off = |job: &Job| job.stopped && job.finished.is_none();
    let runs = |(job, spec): &(Job, JobSpec)| {
        !is_off(job) && spec.service.as_ref().map_or(!spec.schedule.is_empty(), |it| it.count > 0)
    };
    if super::group::sharers(rows, volume)?.iter().any(runs) {
        return Ok(true);
    }
    Ok(match volume.place {
        _ if is_off(job) => false,
        None => vm::of(spec).is_some(),
        Some(place) if service.on_all_workers => member::is_live(rows, NodeId(place.into()))?,
        Some(place) => place < service.count && owns_volume(spec, place),
    })
}

/// The volumes that must be backed up before a job's update starts.
pub fn awaited(rows: &impl Read, job: &Job, spec: &JobSpec) -> Result<Vec<Volume>, Fault> {
    let mut awaited = Vec::new();
    if let Some(after) = job.rollout.as_ref().and_then(|rollout| rollout.backup_after)
        && spec.backup.as_ref().is_some_and(|policy| policy.precedes_updates)
    {
        for volume in of_job(rows, job)? {
            if status(&volume).stored_task <= after && is_covered(rows, job, spec, &volume)? {
                awaited.push(volume);
            }
        }
    }
    Ok(awaited)
}

/// The task that backs a volume up, unless it has ended.
pub fn live_task(rows: &impl Read, volume: &Volume) -> Result<Option<Task>, Fault> {
    let Some(status) = &volume.backup else { return Ok(None) };
    let Some(task) = task::find(rows, TaskId(status.task))?.filter(|task| !task::is_ended(task)) else {
        return Ok(None);
    };
    let Some(work) = work(&task).filter(|work| work.source_volume != volume.name) else { return Ok(Some(task)) };
    // A companion is free once the task has left it out, or will do so.
    let is_named = work.companions.iter().any(|it| it.volume == volume.name);
    let is_taken = is_named && find(rows, &work.source_volume)?.is_some_and(|own| own.home == volume.home);
    Ok(is_taken.then_some(task))
}

/// Whether a volume's [live task](live_task) can go on without it, because it is a companion and nothing is captured yet.
pub(crate) fn can_leave(volume: &Volume, task: &Task) -> bool {
    task.phase() == TaskPhase::Pending && work(task).is_some_and(|work| work.source_volume != volume.name)
}

/// Whether the task that backs a volume up has a worker.
pub fn is_running(volume: &Volume) -> bool {
    volume.backup.as_ref().is_some_and(|status| volume.borrowers.contains(&status.task))
}

/// Gives a pending backup the present state of its volume and of its repository.
pub(super) fn attach(rows: &impl Read, task: &mut Task) -> Result<(), Fault> {
    let Some(work) = task.options.as_mut().and_then(|options| options.backup.as_mut()) else { return Ok(()) };
    // An earlier attempt has not got far enough for this one to rely on it.
    task.backup_report = None;
    let Some(volume) = find(rows, &work.source_volume)? else {
        task.borrowed = Some(Borrowed { waits_for: "its volume is deleted".into(), ..Borrowed::default() });
        return Ok(());
    };
    if work.expected.is_some() {
        work.expected = Some(repositories::expected(rows, &volume.job, &work.repository, volume.home)?);
    }
    // A companion that has left or is leaving gets a backup of its own afterwards.
    let mut companions = Vec::new();
    for companion in std::mem::take(&mut work.companions) {
        if let Some(other) = find(rows, &companion.volume)?
            && other.home == volume.home
            && status(&other).task == task.id
            && obstacle(rows, &other)?.is_empty()
        {
            work.companions.push(companion);
            companions.push(other);
        }
    }
    let mut waits_for = obstacle(rows, &volume)?;
    if waits_for.is_empty() {
        let running = turns::running(rows, &all(rows)?)?;
        for captured in [&volume].into_iter().chain(&companions) {
            if let Some(why) = Turn::new(captured, work, None).obstacle(rows, &running)? {
                waits_for = why;
                break;
            }
        }
    }
    let borrow = |other: Volume| Borrowed { volume: other.name, home: other.home, waits_for: String::new() };
    task.more_borrowed = companions.into_iter().map(borrow).collect();
    task.borrowed = Some(Borrowed { waits_for, volume: volume.name, home: volume.home });
    Ok(())
}

/// The policy and the user with which a request runs restic.
pub(crate) fn access(rows: &impl Read, request: &RunBackup) -> Result<Option<(BackupPolicy, String)>, Fault> {
    if let Some(policy) = &request.policy {
        return Ok(Some((policy.clone(), request.run_as.clone())));
    }
    let Some(job) = job::find(rows, job_of(source(request)))? else { return Ok(None) };
    let spec = job::spec(rows, &job)?;
    Ok(spec.backup.clone().map(|policy| (policy, run_as(&spec).into())))
}
