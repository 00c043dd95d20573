//! Virtual machines: services with one instance and a volume.
//!
//! Before format 7 a volume has no row. The job and the workers' rows then say where it is:
//!
//! ```text
//!   (put) ──► job.volume: the disk's name ──(the VM starts on a worker)──► job.home
//!                 └──(an attempt ends without a home)──► the next disk gets a new name
//!   (removed) ──► worker.discard ──(the worker stops reporting the disk)──► entry deleted
//! ```

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Job, Task};
use cairn_model::rules::format;

use crate::apply::{Apply, save};
use crate::rows::{calendar, worker};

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
