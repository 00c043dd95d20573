//! Reads the hook of a service's update, and finds the version that it would roll back to.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Job, JobSpec, Task};
use cairn_model::rules::service::release;
use cairn_model::table::Read;

use crate::rows::{job, task};

/// The latest task that ran a job's `update.before`.
pub fn hook(rows: &impl Read, job: &Job) -> Result<Option<Task>, Fault> {
    if job.hook == 0 { Ok(None) } else { task::find(rows, TaskId(job.hook)) }
}

/// Whether a task is the hook of a version that was replaced or rolled back. Such a task does not start again.
pub(crate) fn is_obsolete_hook(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    if task.job.is_empty() || task.run > 0 || task.instance.is_some() || task.prepares_on > 0 {
        return Ok(false);
    }
    Ok(job::find(rows, &task.job)?.and_then(|job| job.rollout).is_none_or(|rollout| rollout.hook != task.id))
}

/// The last good version. A count that was changed during the update to `from` stays.
pub(crate) fn rollback_target(rows: &impl Read, job: &Job, from: &JobSpec) -> Result<Option<JobSpec>, Fault> {
    let Some(mut spec) = job::version(rows, &job.name, job.good_version)? else { return Ok(None) };
    let count = release::rollback_count(job, from, &spec);
    if let Some(service) = &mut spec.service {
        service.count = count;
    }
    Ok(Some(JobSpec { folder: from.folder.clone(), ..spec }))
}

/// Whether putting `spec` only rolls back the update under way, or lowers the count of a running service.
///
/// # Errors
/// The database failed.
pub fn is_retreat(rows: &impl Read, spec: &JobSpec) -> Result<bool, Fault> {
    let Some(job) = job::find(rows, &spec.name)?.filter(|job| !job.stopped) else { return Ok(false) };
    let mut current = job::spec(rows, &job)?;
    if job.good_version != job.version && rollback_target(rows, &job, &current)?.as_ref() == Some(spec) {
        return Ok(true);
    }
    let Some((has, wanted)) = current.service.as_mut().zip(spec.service.as_ref()) else { return Ok(false) };
    Ok(std::mem::replace(&mut has.count, wanted.count) > wanted.count && current == *spec)
}
