//! What the instance of a moving volume needs of a worker.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Job, JobSpec, Task, Volume};
use cairn_model::table::Read;

use crate::rows::{job, service, task};

/// Whether a job's specification has an instance for this volume.
pub(crate) fn is_wanted(volume: &Volume, spec: &JobSpec) -> bool {
    spec.service.as_ref().is_some_and(|service| volume.place.unwrap_or(0) < service.count)
}

/// A job's instance as a move must provide for it: with the resources of a rollback, too, where those are larger.
pub(crate) fn instance(rows: &impl Read, job: &Job, spec: &JobSpec) -> Result<Task, Fault> {
    let mut task = service::unplaced(spec);
    let good = job::version(rows, &job.name, job.good_version)?.map(|good| task::wanted(&service::unplaced(&good)));
    if let Some((own, good)) = task.spec.as_mut().map(|it| it.resources.get_or_insert_default()).zip(good) {
        own.cpu_milli = own.cpu_milli.max(good.cpu_milli);
        own.memory_bytes = own.memory_bytes.max(good.memory_bytes);
        own.disk_bytes = own.disk_bytes.max(good.disk_bytes);
    }
    Ok(task)
}
