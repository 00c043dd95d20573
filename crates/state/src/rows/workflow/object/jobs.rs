//! Finds the instances that serve a job's deployments.

use cairn_model::error::Fault;
use cairn_model::limits::JOB_DEPLOYMENTS_MAX;
use cairn_model::proto::v1::{Deployment, Job, JobDeployment, JobSpec, Task, TaskPhase};
use cairn_model::rules::format::DORMANT_DEPLOYMENTS;
use cairn_model::rules::service::program_of;
use cairn_model::rules::task;
use cairn_model::table::Read;

use crate::error::{ApplyError, conflict};
use crate::rows::{job, publish, service};
use crate::wording::frozen;

/// The program of one of a job's versions; 0 if that is no deployment.
pub(crate) fn program_at(rows: &impl Read, job: &Job, version: u64) -> Result<u64, Fault> {
    Ok(job::version(rows, &job.name, version)?.as_ref().map_or(0, program_of))
}

/// A deployment's job, and what that has of it.
pub(crate) fn entry(rows: &impl Read, of: &Deployment) -> Result<Option<(Job, JobDeployment)>, Fault> {
    let job = job::find(rows, &of.job)?.unwrap_or_default();
    Ok(job.deployments.iter().find(|it| it.id == of.id).copied().map(|entry| (job, entry)))
}

/// How many of a job's deployments have instances.
pub fn awake_max() -> usize {
    limit!(JOB_DEPLOYMENTS_MAX).max(2)
}

/// Whether a deployment is an old one, of a job that has too many for all to have instances.
pub fn may_become_dormant(rows: &impl Read, job: &Job, id: u32) -> Result<bool, Fault> {
    if job.deployments.len() <= awake_max() {
        return Ok(false);
    }
    let current = [program_at(rows, job, job.version)?, program_at(rows, job, job.good_version)?];
    Ok(job.deployments.iter().any(|it| it.id == id && !current.contains(&it.program)))
}

/// Whether an instance can take calls of this program.
pub fn serves(task: &Task, program: u64) -> bool {
    let instance = task.instance.as_ref().filter(|it| it.program == program);
    let is_healthy = instance.is_some_and(|it| it.healthy && !it.silent);
    is_healthy && task.phase() == TaskPhase::Running && !task::is_ending(task)
}

/// Where attempts at a job's deployment go: to retired instances only if it has no others.
pub fn urls(rows: &impl Read, of: &Deployment) -> Result<Vec<String>, Fault> {
    let Some((job, entry)) = entry(rows, of)? else { return Ok(Vec::new()) };
    let is_retired = |task: &Task| task.instance.as_ref().is_some_and(|it| it.retired_ms > 0);
    let serving = service::outline(rows, &job.name)?.into_iter().filter(|task| serves(task, entry.program));
    let (retired, mut chosen): (Vec<_>, Vec<_>) = serving.partition(is_retired);
    // During an update, all instances of the old program share its calls.
    if chosen.is_empty() || program_at(rows, &job, job.version)? != entry.program {
        chosen.extend(retired);
    }
    if !chosen.iter().all(publish::is_withheld) {
        chosen.retain(|task| !publish::is_withheld(task));
    }
    chosen.iter().filter_map(|task| publish::url(rows, task, &of.port).transpose()).collect()
}

/// The instances of a deployment's job at which calls may go on. One that is stopping may fail its health check while it
/// finishes them.
pub fn running_urls(rows: &impl Read, of: &Deployment) -> Result<Vec<String>, Fault> {
    let may_go_on =
        |task: &Task| task.instance.as_ref().is_some_and(|it| !it.silent && (it.healthy || task.stop_wanted));
    urls_of(rows, of, may_go_on)
}

/// The instances of a deployment's job that leave their calls to others, because their workers are suspects.
pub fn withheld_urls(rows: &impl Read, of: &Deployment) -> Result<Vec<String>, Fault> {
    urls_of(rows, of, publish::is_withheld)
}

/// The instances of a deployment's job that fail their health checks on a worker that answers.
pub fn unhealthy_urls(rows: &impl Read, of: &Deployment) -> Result<Vec<String>, Fault> {
    urls_of(rows, of, |task| task.instance.as_ref().is_some_and(|it| !it.silent && !it.healthy))
}

fn urls_of(rows: &impl Read, of: &Deployment, is_wanted: fn(&Task) -> bool) -> Result<Vec<String>, Fault> {
    let mut instances = service::outline(rows, &of.job)?;
    instances.retain(is_wanted);
    instances.iter().filter_map(|task| publish::url(rows, task, &of.port).transpose()).collect()
}

/// Refuses a version that would end a job's deployments, or in earlier formats keep too many.
pub(crate) fn check_version(format: u32, rows: &impl Read, job: &Job, spec: &JobSpec) -> Result<(), ApplyError> {
    let name = &job.name;
    let program = program_of(spec);
    let why = match job.deployments.first() {
        Some(_) if program == 0 && program_at(rows, job, job.good_version)? != 0 => {
            frozen::job::must_stay_deployment(name)
        }
        Some(oldest)
            if format < DORMANT_DEPLOYMENTS
                && job.deployments.len() >= JOB_DEPLOYMENTS_MAX
                && job.deployments.iter().all(|it| it.program != program) =>
        {
            frozen::job::too_many_deployments(name, JOB_DEPLOYMENTS_MAX, oldest.id)
        }
        _ => return Ok(()),
    };
    conflict(why)
}
