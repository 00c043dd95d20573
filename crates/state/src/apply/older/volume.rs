//! Volumes and backups in older formats.
//!
//! Before format 7 only VMs have volumes, and those have no row. The job and the workers' rows then say where a disk is:
//!
//! ```text
//!   (put) ──► job.volume: the disk's name ──(the VM starts on a worker)──► job.home
//!                 └──(an attempt ends without a home)──► the next disk gets a new name
//!   (removed) ──► worker.discard ──(the worker stops reporting the disk)──► entry deleted
//! ```

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Job, Progress, Repository, Task, Volume, VolumeOrder};
use cairn_model::rules::repository::address;
use cairn_model::rules::{format, namespace};

use crate::apply::volume::repositories::{last_destination, new_row};
use crate::apply::{Apply, save, volume};
use crate::rows::volume::all;
use crate::rows::volume::backups::status;
use crate::rows::volume::repositories::key_for;
use crate::rows::{calendar, job, service, task, worker};
use crate::schema::{REPOSITORIES, RepositoryKey};

/// Records whether a newly assigned attempt creates the disk. After a restore, the worker may already have the disk
/// although the state records no home.
pub(crate) fn on_assigned(apply: &Apply<'_>, instance: &mut v1::Instance, to: NodeId) -> Result<(), Fault> {
    if apply.has(format::UNIQUE_DISKS) {
        if worker::find(&apply.rows, to)?.is_some_and(|worker| worker.volumes.contains(&instance.volume)) {
            instance.home = to.0;
        }
        instance.makes_disk = instance.home == 0;
    }
    Ok(())
}

/// Decides where the disk is after an attempt has ended.
///
/// An attempt that did not start may leave an empty disk behind. The next attempt creates one under a new name, so that
/// a name never refers to two disks.
pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &mut Task, reason: Reason) -> Result<(), Fault> {
    if apply.has(format::VOLUMES) {
        return Ok(());
    }
    let instance = task.instance.as_mut().filter(|instance| !instance.volume.is_empty());
    let (Some(instance), Some(attempt)) = (instance, task.attempts.last()) else { return Ok(()) };
    let worker = worker::find(&apply.rows, NodeId(attempt.worker))?;
    let has_disk = worker.as_ref().is_some_and(|worker| worker.volumes.contains(&instance.volume));
    let renames = apply.has(format::UNIQUE_DISKS);
    match reason {
        Reason::NotStarted if has_disk || renames && !instance.makes_disk => {}
        Reason::NotStarted => instance.home = 0,
        // The VM has run on that worker, however briefly.
        Reason::Exited | Reason::TimedOut => instance.home = attempt.worker,
        _ if has_disk && renames => instance.home = attempt.worker,
        _ => {}
    }
    if instance.home > 0 || !instance.makes_disk {
        return Ok(());
    }
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let left = std::mem::replace(&mut instance.volume, format!("{}-{now}-{}", task.job, attempt.token));
    // A VM that was lost with its worker may have run without a report, so its disk is kept.
    if reason != Reason::Lost
        && let Some(mut worker) = worker
    {
        worker.discard.push(left);
        save::worker(apply, &worker)?;
    }
    Ok(())
}

/// Marks the disk of a removed job for deletion on each worker that has it.
pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if job.volume.is_empty() {
        return Ok(());
    }
    for mut worker in worker::all(&apply.rows)? {
        if NodeId(worker.id) == NodeId(job.home) || worker.volumes.contains(&job.volume) {
            worker.discard.push(job.volume.clone());
            save::worker(apply, &worker)?;
        }
    }
    Ok(())
}

/// Before format 7 a job follows its instance's disk.
pub(crate) fn on_instance_changed(apply: &Apply<'_>, job: &mut Job, instance: &v1::Instance) {
    if !apply.has(format::VOLUMES) && !instance.volume.is_empty() {
        job.home = instance.home;
        job.volume.clone_from(&instance.volume);
    }
}

/// Before format 8 an order shows the most that it has ever copied, and keeps no other figure.
pub(crate) fn on_progress(apply: &Apply<'_>, order: &mut VolumeOrder, reported: &Progress) {
    if !apply.has(format::MOVES) {
        order.progress = Some(Progress { done_bytes: std::mem::take(&mut order.most_bytes), ..reported.clone() });
    }
}

/// Gives the volumes of earlier formats their rows.
pub(super) fn create_rows(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let workers = worker::of_members(&apply.rows)?;
    for job in job::all(&apply.rows)?.into_iter().filter(|job| !job.volume.is_empty()) {
        let instances = service::instances(&apply.rows, &job.name)?;
        // A job keeps its volume when it stops being a VM. The end of an instance without it would not release it.
        let uses_it = |task: &&Task| {
            service::has_volume(task) && task.instance.as_ref().is_some_and(|it| it.volume == job.volume)
        };
        let attempt =
            instances.iter().filter(|task| uses_it(task) || !apply.has(format::CONTAINMENT)).find_map(task::current);
        let holders: Vec<u64> =
            workers.iter().filter(|one| one.volumes.contains(&job.volume)).map(|one| one.id).collect();
        // Earlier formats start a VM on any worker that has its volume.
        let home = match (attempt, &holders[..]) {
            (Some(attempt), _) => attempt.worker,
            (None, [only]) => *only,
            (None, _) => job.home,
        };
        let volume = Volume {
            name: job.volume.clone(),
            job: job.name.clone(),
            home,
            is_made: holders.contains(&home) || job.home > 0 && attempt.is_none(),
            attempt: attempt.map_or(0, |attempt| attempt.token),
            deletes_up_to: job.removed.then_some(apply.head.attempts_assigned),
            ..Volume::default()
        };
        volume::write(apply, &volume)?;
    }
    Ok(())
}

/// Makes each backup that format 9 has recorded count as knowing its repository.
pub(super) fn remember_repositories(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for volume in all(&apply.rows)? {
        let Some((hash, address)) = last_destination(apply, &volume)? else { continue };
        let key = match &address {
            Some(address) => key_for(&volume.job, address, volume.home),
            None => RepositoryKey { namespace: namespace::of(&volume.job), key: hash, worker: 0 },
        };
        if !REPOSITORIES.contains(&apply.rows, key)? {
            let address = address.as_deref().map(address::place).unwrap_or_default();
            let row = Repository { address, last_task: status(&volume).stored_task, ..new_row(apply, key) };
            REPOSITORIES.put(&mut apply.rows, key, &row)?;
        }
    }
    Ok(())
}
