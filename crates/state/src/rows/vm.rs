//! What a virtual machine needs of its worker, and which of its settings cannot change.

use cairn_model::error::Reject;
use cairn_model::limits::VOLUMES_MAX;
use cairn_model::proto::v1::{Guest, Job, JobSpec, RegisterWorker, Task, Worker};
use cairn_model::rules::vm::WORKER_KERNEL;
pub use cairn_model::rules::vm::{FIRECRACKER, WORKER_ROOTFS, files, of, origin};
pub(crate) use cairn_model::rules::vm::{has_disk, of_task};

use crate::rows::{network, task};
use crate::wording::frozen;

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
        let text = frozen::volume::driver_differs(&job.name, old, new);
        return Err(Reject::Conflict(text));
    }
    let image = |spec: &JobSpec| of(spec).and_then(|guest| guest.image.clone()).map(|image| image.hash);
    if job.home == 0 || image(before) == image(spec) {
        return Ok(());
    }
    let text = frozen::volume::image_differs(&job.name);
    Err(Reject::Conflict(text))
}

/// Whether a worker has the disk that a task needs, or may create it.
pub fn is_at_home(task: &Task, worker: &Worker) -> bool {
    if task.more_borrowed.iter().any(|borrowed| !borrowed.waits_for.is_empty() || borrowed.home != worker.id) {
        return false;
    }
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

/// Records the disks that a worker reports.
pub(crate) fn note(worker: &mut Worker, register: &RegisterWorker) {
    worker.volumes = register.volumes.iter().take(VOLUMES_MAX).cloned().collect();
    worker.discard.retain(|volume| register.volumes.contains(volume));
}
