//! Virtual machines: services with one instance and a volume.
//!
//! Before format 7 a volume has no row. The job and the workers' rows then say where it is:
//!
//! ```text
//!   (put) ──► job.volume: the disk's name ──(the VM starts on a worker)──► job.home
//!                 └──(an attempt ends without a home)──► the next disk gets a new name
//!   (removed) ──► worker.discard ──(the worker stops reporting the disk)──► entry deleted
//! ```

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::limits::VOLUMES_MAX;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Guest, Job, JobSpec, RegisterWorker, Task, Worker};
use cairn_model::rules::vm::WORKER_KERNEL;
pub use cairn_model::rules::vm::{FIRECRACKER, WORKER_ROOTFS, files, of, origin};
pub(crate) use cairn_model::rules::vm::{has_disk, of_task};

use crate::machine::Apply;
use crate::{calendar, format, network, task, worker};

/// The features that a VM's settings imply.
pub(crate) fn features(guest: &Guest) -> impl Iterator<Item = &str> {
    let needed = [
        (network::FEATURE, !guest.network.is_empty()),
        (FIRECRACKER, guest.is_firecracker()),
        (WORKER_KERNEL, guest.is_firecracker() && guest.kernel.is_none()),
        (WORKER_ROOTFS, guest.uses_worker_rootfs()),
    ];
    needed.into_iter().filter_map(|(feature, is_needed)| is_needed.then_some(feature))
}

/// Refuses a change of driver, and a change of image once the job's disk exists.
pub(crate) fn check_put(job: &Job, before: &JobSpec, spec: &JobSpec) -> Result<(), Reject> {
    if let Some((old, new)) = of(before).zip(of(spec)).filter(|(old, new)| old.driver != new.driver) {
        let [old, new] = [old, new].map(Guest::driver_name);
        let text =
            format!("{} has the driver {old}, whose disk {new} cannot use; give the new VM another name", job.name);
        return Err(Reject::Conflict(text));
    }
    let image = |spec: &JobSpec| of(spec).and_then(|guest| guest.image.clone()).map(|image| image.hash);
    if job.home == 0 || image(before) == image(spec) {
        return Ok(());
    }
    let text = format!(
        "the disk of {0} is made from its first image, and would stay; give the new VM another name, or remove {0} \
         first, which deletes its disk",
        job.name
    );
    Err(Reject::Conflict(text))
}

/// Whether a worker has the disk that a task needs, or may create it.
pub fn is_at_home(task: &Task, worker: &Worker) -> bool {
    if let Some(borrowed) = &task.borrowed {
        return borrowed.waits_for.is_empty() && borrowed.home == worker.id;
    }
    let Some(instance) = &task.instance else { return [0, worker.id].contains(&task.prepares_on) };
    if ![0, worker.id].contains(&instance.pinned_to) {
        return false;
    }
    let has_it = || worker.volumes.contains(&instance.volume);
    match &instance.placement {
        None => instance.home == 0 || has_it(),
        Some(placement) => {
            // An older worker would create a missing volume anew.
            let is_safe = worker.understands >= task::VOLUMES || !placement.is_made || has_it();
            placement.waits_for.is_empty() && [0, worker.id].contains(&instance.home) && is_safe
        }
    }
}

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
        worker::write(apply, &worker)?;
    }
    Ok(())
}

/// Records the disks that a worker reports.
pub(crate) fn note(worker: &mut Worker, register: &RegisterWorker) {
    worker.volumes = register.volumes.iter().take(VOLUMES_MAX).cloned().collect();
    worker.discard.retain(|volume| register.volumes.contains(volume));
}

/// Marks the disk of a removed job for deletion on each worker that has it.
pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if job.volume.is_empty() {
        return Ok(());
    }
    for mut worker in worker::all(&apply.rows)? {
        if NodeId(worker.id) == NodeId(job.home) || worker.volumes.contains(&job.volume) {
            worker.discard.push(job.volume.clone());
            worker::write(apply, &worker)?;
        }
    }
    Ok(())
}
