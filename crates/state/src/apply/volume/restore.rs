//! Restores a volume from a backup.
//!
//! A task downloads the backup into a volume with a new name, while the instance runs on. The entry that records its
//! success gives the instance that volume. The old one is kept, and since the names differ, a worker that was cut off
//! cannot mistake one for the other.

use cairn_model::error::Fault;
use cairn_model::features::{RESTIC, VM};
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{BACKUP_READERS_MAX, SERVICE_VOLUMES_MAX};
use cairn_model::proto::v1::{
    BackupPolicy, BackupVerb, BackupWork, Job, JobSpec, RunBackup, Scheduling, Task, TaskOptions, TaskSpec, Volume,
    Worker, WorkerStatus,
};
use cairn_model::rules::repository::address;
use cairn_model::rules::service::instance_of;
use cairn_model::rules::volume::sharing;
use cairn_model::rules::{backup, format, namespace};
use cairn_model::time::ClusterTime;

use super::backups::{add_knowledge, machine, timeout_ms};
use super::{bury, catalogs, maintenance, places, write};
use crate::apply::{Apply, event, save, task};
use crate::error::{ApplyError, ignore_refusal};
use crate::rows::feed::Change;
use crate::rows::volume::backups::task_name;
use crate::rows::volume::target::{self, At};
use crate::rows::volume::{find_any, is_full, of_owner};
use crate::rows::{self, job, service, vm, worker};
use crate::wording::{EventDetail, RefusalDetail, frozen};

/// Starts a task that lists backups, or downloads one.
pub(super) fn start(
    apply: &mut Apply<'_>,
    request: &RunBackup,
    policy: &BackupPolicy,
    run_as: &str,
) -> Result<TaskId, ApplyError> {
    let owner = &request.owner;
    let source = backup::source(request);
    let is_restore = request.verb() == BackupVerb::Restore;
    let job = job::find(&apply.rows, backup::job_of(owner))?.unwrap_or_default();
    let job = job::version(&apply.rows, backup::job_of(owner), job.version)?;
    let source_volume = of_owner(&apply.rows, source)?.unwrap_or_default();
    if let Some(refusal) = refusal(apply, request, job.as_ref())? {
        return Err(refusal.into());
    }
    let worker = choose_worker(apply, request, policy, job.as_ref(), source_volume.home)?;

    let mut work = BackupWork {
        verb: request.verb,
        repository: policy.repository.clone(),
        source: source.into(),
        source_volume: source_volume.name,
        id: request.id.clone(),
        until_ms: request.until_ms,
        ..BackupWork::default()
    };
    let mut repository = None;
    if apply.has(format::REPOSITORIES) {
        repository = add_knowledge(apply, &mut work, worker)?;
    }
    if let Some(repository) = &repository {
        work.newest = catalogs::of(apply, repository)?.newest(source, request.until_ms).cloned();
    }
    if is_restore {
        let Volume { job: name, place, .. } = row_for(owner);
        work.owner.clone_from(owner);
        work.new_volume = places::unused_name(apply, &name, place)?;
        work.directories = job
            .as_ref()
            .zip(instance_of(&request.owner))
            .map(|(spec, (_, place))| sharing::names_in(spec, place))
            .unwrap_or_default();
        work.machine = job.as_ref().and_then(machine);
    }
    let (spec, options) = backup::process(policy, run_as);
    // The task is in the source's namespace, which has the secrets.
    let name = task_name(source, if is_restore { "restore" } else { "backups" });
    let spec = TaskSpec { name, timeout_ms: timeout_ms(policy), ..spec };
    let scheduling = Some(Scheduling { worker, ..Scheduling::default() });
    // A restore that began again after an outage would replace a volume when nobody expects it any more.
    let options = TaskOptions { backup: Some(work), scheduling, no_rerun: true, ..options };
    let id = task::create(apply, Task { spec: Some(spec), options: Some(options), ..Task::default() })?;
    if is_restore && let Some(repository) = &repository {
        maintenance::on_restore_started(apply, repository, id)?;
    }
    Ok(id)
}

/// The row of a new volume, without its name and its home.
fn row_for(owner: &str) -> Volume {
    Volume { job: backup::job_of(owner).into(), place: instance_of(owner).map(|it| it.1), ..Volume::default() }
}

/// `job` is the specification of the owner's job.
fn refusal<'a>(
    apply: &Apply<'_>,
    request: &'a RunBackup,
    job: Option<&JobSpec>,
) -> Result<Option<RefusalDetail<'a>>, Fault> {
    let owner = &request.owner;
    let within = namespace::of(backup::source(request));
    let mut readers = 0;
    let mut rival = None;
    rows::task::each_live(&apply.rows, |task| {
        if let Some(work) = backup::work(&task)
            && matches!(work.verb(), BackupVerb::List | BackupVerb::Restore)
        {
            readers += usize::from(namespace::of(&work.source) == within);
            if work.owner == *owner {
                rival = Some(task.id);
            }
        }
    })?;
    let place = row_for(owner).place;
    let can_use_it =
        |spec: &JobSpec| place.map_or(vm::of(spec).is_some(), |place| !sharing::names_in(spec, place).is_empty());
    Ok(if rows::restore::is_held(&apply.head) {
        Some(RefusalDetail::ClusterIsHeld {})
    } else if readers >= BACKUP_READERS_MAX {
        Some(RefusalDetail::TooManyRestores { limit: BACKUP_READERS_MAX as u64 })
    } else if job.is_some_and(|spec| !can_use_it(spec)) {
        Some(RefusalDetail::NoVolumeOwner { owner })
    } else if request.verb() != BackupVerb::Restore {
        None
    } else if let Some(task) = rival {
        Some(RefusalDetail::RestoreUnderWay { owner, task })
    } else if place.is_some() && of_owner(&apply.rows, owner)?.is_none() && is_full(&apply.rows)? {
        Some(RefusalDetail::TooManyVolumes { limit: SERVICE_VOLUMES_MAX as u64 })
    } else {
        None
    })
}

/// The worker that was named, else the volume's home, else one on which the owner can run.
fn choose_worker(
    apply: &Apply<'_>,
    request: &RunBackup,
    policy: &BackupPolicy,
    job: Option<&JobSpec>,
    source_home: u64,
) -> Result<u64, ApplyError> {
    let owner = &request.owner;
    let now = ClusterTime(apply.head.cluster_time_ms);
    let has = |worker: &Worker, feature: &str| worker.features.iter().any(|other| other == feature);
    let mut usable = worker::of_members(&apply.rows)?;
    usable.retain(|it| worker::is_available(it, now) && has(it, RESTIC) && [0, it.id].contains(&request.worker));
    if address::has_placeholders(&policy.repository) {
        usable.retain(|worker| worker.understands >= cairn_model::rules::task::REPOSITORIES);
    }
    let is_usable = |id: u64| usable.iter().any(|worker| worker.id == id);
    let unusable = |worker| Err(RefusalDetail::NoResticWorker { worker }.into());

    let volume = of_owner(&apply.rows, owner)?.unwrap_or_else(|| row_for(owner));
    let Some(job) = job.filter(|_| request.verb() == BackupVerb::Restore && !usable.is_empty()) else {
        // A repository that is a path may exist only at the source's home.
        let rank = |it: &&Worker| (it.id == source_home, volume.place.is_some() || has(it, VM), it.volume_room_bytes);
        return usable.iter().max_by_key(rank).map_or(unusable(request.worker), |worker| Ok(worker.id));
    };
    if job.service.as_ref().is_some_and(|service| service.on_all_workers) {
        let own = volume.place.unwrap_or(0).into();
        return if is_usable(own) {
            Ok(own)
        } else {
            Err(RefusalDetail::InstanceOfWorker { owner, worker: own }.into())
        };
    }
    if is_usable(volume.home) {
        return Ok(volume.home);
    }
    let choose = |moves_sharers| {
        target::choose(&At { rows: &apply.rows, now, has_moves: true, moves_sharers }, &volume, request.worker)
    };
    // A sharer that fits nowhere must not keep the owner from its data.
    match choose(true)?.or(choose(false)?) {
        Ok(worker) if is_usable(worker) => Ok(worker),
        Ok(worker) => unusable(worker),
        Err(reason) => Err(RefusalDetail::NoRestoreTarget { owner, reason }.into()),
    }
}

/// Gives the owner the volume that a task has downloaded. Without a VM to take it, a disk stays an orphaned copy.
pub(super) fn on_downloaded(apply: &mut Apply<'_>, task: &Task, work: &BackupWork) -> Result<(), Fault> {
    let attempt = task.attempts.last().cloned().unwrap_or_default();
    let new = Volume {
        name: work.new_volume.clone(),
        home: attempt.worker,
        generation: attempt.token,
        is_made: true,
        ..row_for(&work.owner)
    };
    if !task.stop_wanted && find_any(&apply.rows, &new.name)?.is_none() && can_replace(apply, &new)? {
        sometimes!("a volume was restored");
        replace(apply, new)?;
    }
    Ok(())
}

/// Whether the owner of a new row can take it. A service's volume needs no job.
pub(super) fn can_replace(apply: &Apply<'_>, new: &Volume) -> Result<bool, Fault> {
    Ok(new.place.is_some() || job::find(&apply.rows, &new.job)?.is_some_and(|it| !it.removed && !it.volume.is_empty()))
}

/// Makes `new` its owner's volume, keeps the copies of the old one, and stops the tasks that use that.
pub(super) fn replace(apply: &mut Apply<'_>, mut new: Volume) -> Result<(), Fault> {
    let old = of_owner(&apply.rows, &new.owner())?;
    if let Some(old) = &old {
        new.project.clone_from(&old.project);
        new.directories.clone_from(&old.directories);
        new.sharers.clone_from(&old.sharers);
        bury(apply, Volume { is_replaced: true, deletes_up_to: None, ..old.clone() })?;
    }
    if new.place.is_none()
        && let Some(job) = job::find(&apply.rows, &new.job)?
    {
        save::job(apply, &Job { volume: new.name.clone(), suspended: false, ..job })?;
    }
    write(apply, &new)?;
    let old = old.unwrap_or_default();
    let detail = EventDetail::VolumeReplaced { owner: &new.owner(), volume: &new.name, home: new.home };
    event::note_job(apply, &new.job, detail)?;

    // The controller of services starts a successor for each instance that ends here.
    let instances = service::in_place(&apply.rows, &new.job, new.place.unwrap_or(0))?;
    for id in instances.iter().map(|task| task.id).chain(old.borrowers) {
        end(apply, TaskId(id))?;
    }
    apply.changes.push(Change::Service);
    Ok(())
}

/// Stops a task. An instance on an unreachable worker is given up, because its successor would wait a day for it.
fn end(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let Some(found) = rows::task::find(&apply.rows, id)? else { return Ok(()) };
    if let (Some(instance), Some(attempt)) = (&found.instance, rows::task::current(&found)) {
        let worker = worker::find(&apply.rows, NodeId(attempt.worker))?;
        if instance.silent || worker.is_none_or(|worker| worker.status() == WorkerStatus::Offline) {
            return task::lose(apply, id, frozen::task::lost_with_worker(apply.head.format));
        }
    }
    ignore_refusal(task::stop(apply, id))
}
