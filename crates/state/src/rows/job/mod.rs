//! Reads jobs with their versions and runs, and decides whether a job may take a new specification.

pub mod past;
pub(crate) mod revert;
pub(crate) mod runs;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::JOBS_PAGE_MAX;
use cairn_model::proto::v1::{self, Job, JobSpec, JobStep, JobVersion, Service, Task};
use cairn_model::rules::format;
pub(crate) use cairn_model::rules::job::check_name;
pub use cairn_model::rules::job::check_put;
use cairn_model::rules::schedule::Schedule;
use cairn_model::rules::service::release;
use cairn_model::table::Read;

pub(crate) use self::revert::revert_target;
pub(crate) use self::runs::live as live_runs;
use self::runs::{as_now, live, run_of};
use crate::error::ApplyError;
use crate::rows::network::allocation;
use crate::rows::service::{self, preparation};
use crate::rows::workflow::object::jobs;
use crate::rows::{namespace, publish, task, template, vm, volume};
use crate::schema::{JOB_RUNS, JOB_VERSIONS, JOBS, JobKey};
use crate::wording::frozen;

/// A job, if it exists.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, name: &str) -> Result<Option<Job>, Fault> {
    JOBS.get(rows, name)
}

/// A job's current specification. A [damaged](crate::damage::of_job) job gets a substitute, so that it fails no listing
/// and no command on another job.
///
/// # Errors
/// The database failed.
pub fn spec(rows: &impl Read, job: &Job) -> Result<JobSpec, Fault> {
    match version(rows, &job.name, job.version)? {
        Some(spec) => Ok(spec),
        None => substitute_spec(rows, &job.name),
    }
}

/// The specification of one version of a job; `None` if that version is not stored.
///
/// # Errors
/// The database failed.
pub fn version(rows: &impl Read, name: &str, number: u64) -> Result<Option<JobSpec>, Fault> {
    let version = JOB_VERSIONS.get(rows, JobKey { job: name, number })?;
    Ok(version.and_then(|version| version.spec))
}

/// How many of the versions that a job keeps for its deployments [`get`] returns.
const KEPT_VERSIONS_SHOWN: usize = 32;

/// A job with its versions and runs.
///
/// # Errors
/// The database failed.
pub fn get(rows: &impl Read, name: &str) -> Result<v1::GetJobReply, Fault> {
    let Some(job) = find(rows, name)? else { return Ok(v1::GetJobReply::default()) };
    let mut versions = JOB_VERSIONS.under(name).values(rows)?;
    let instances = service::outline(rows, name)?;
    // A deployment may keep hundreds of versions for its sleeping runs.
    for old in job.deployments.iter().rev().skip(KEPT_VERSIONS_SHOWN) {
        let is_running = instances.iter().flat_map(|task| &task.instance).any(|it| it.version == old.version);
        versions.retain(|it| {
            it.version != old.version || is_running || [job.good_version, job.version].contains(&it.version)
        });
    }
    let in_force = versions.last().and_then(|version| version.spec.as_ref());
    let interface = in_force.map(|spec| allocation::of_job(rows, spec)).transpose()?.flatten();
    let runs = JOB_RUNS.under(name).values(rows)?.into_iter().map(|run| as_now(rows, run));
    let volume = volume::find(rows, &job.volume)?;
    let hook = service::hook(rows, &job)?;
    let mut preparations = preparation::all(rows, &job)?;
    for task in &mut preparations {
        task.options = None;
    }
    let runs = runs.collect::<Result<_, Fault>>()?;
    let schedule = in_force.and_then(|spec| Schedule::read(&spec.schedule, &spec.timezone).ok());
    let next_ms = schedule.and_then(|it| it.upcoming(&job).next()).map_or(0, |next| next.0);
    Ok(v1::GetJobReply {
        job: Some(job),
        versions,
        runs,
        instances,
        volume,
        hook,
        preparations,
        interface,
        next_ms,
        ..v1::GetJobReply::default()
    })
}

/// The versions that may start again without being put from a file: the newest, those that runs and deployments use,
/// the last two good ones, and the one that `job revert` would return to.
pub fn current_specs(rows: &impl Read, job: &Job) -> Result<Vec<JobSpec>, Fault> {
    let versions = JOB_VERSIONS.under(&job.name).values(rows)?;
    let good = versions.iter().find(|it| it.version == job.good_version).and_then(|it| it.spec.clone());
    let is_other =
        |it: &&JobVersion| it.spec.as_ref().zip(good.as_ref()).is_some_and(|(a, b)| !service::is_alike(a, b));
    let earlier = versions.iter().rev().filter(|it| it.was_good).find(is_other);
    let mut numbers = active_versions(rows, job)?;
    numbers.push(earlier.map_or(job.version - 1, |it| it.version));
    numbers.extend(release::previous(job, &versions, &spec(rows, job)?));
    Ok(versions.into_iter().filter(|it| numbers.contains(&it.version)).filter_map(|it| it.spec).collect())
}

/// The [current specs](current_specs) that may start without an operator's revert.
pub fn active_specs(rows: &impl Read, job: &Job) -> Result<Vec<JobSpec>, Fault> {
    let numbers = active_versions(rows, job)?;
    let versions = JOB_VERSIONS.under(&job.name).values(rows)?;
    Ok(versions.into_iter().filter(|it| numbers.contains(&it.version)).filter_map(|it| it.spec).collect())
}

fn active_versions(rows: &impl Read, job: &Job) -> Result<Vec<u64>, Fault> {
    // A failed rollout returns to the good version by itself.
    let mut numbers = vec![job.version, job.good_version];
    numbers.extend(live(rows, &job.name)?.iter().map(|run| run.version));
    numbers.extend(job.deployments.iter().map(|deployment| deployment.version));
    Ok(numbers)
}

/// A page of jobs, in the order of their names.
///
/// # Errors
/// The database failed.
pub fn list(rows: &impl Read, asked: &v1::ListJobs) -> Result<v1::ListJobsReply, Fault> {
    list_in(rows, asked, &|_| true)
}

/// Like `list`, but only for the visible namespaces.
pub fn list_in(
    rows: &impl Read,
    asked: &v1::ListJobs,
    is_visible: &dyn Fn(&str) -> bool,
) -> Result<v1::ListJobsReply, Fault> {
    let mut found: Vec<Job> = Vec::new();
    JOBS.all().after(&asked.after).each(rows, |job| {
        if is_visible(namespace::of(&job.name)) {
            found.push(job);
        }
        let is_full = found.len() > limit!(JOBS_PAGE_MAX);
        Ok(if is_full { std::ops::ControlFlow::Break(()) } else { std::ops::ControlFlow::Continue(()) })
    })?;
    let more = found.len() > limit!(JOBS_PAGE_MAX);
    found.truncate(limit!(JOBS_PAGE_MAX));
    let summary = |job: Job| {
        let run = run_of(rows, &job.name, job.runs)?;
        let spec = spec(rows, &job)?;
        let run = run.map(|run| as_now(rows, run)).transpose()?;
        let healthy = match spec.service {
            Some(_) => publish::healthy_places(&service::instances(rows, &job.name)?),
            None => 0,
        };
        let last_result = runs::last_result(rows, &job)?.into();
        Ok(v1::JobSummary { job: Some(job), spec: Some(spec), run, healthy, last_result, ..Default::default() })
    };
    Ok(v1::ListJobsReply { jobs: found.into_iter().map(summary).collect::<Result<_, Fault>>()?, more })
}

/// The tasks of a job that have not ended: its instances, and the steps of its runs.
pub fn live_tasks(rows: &impl Read, name: &str) -> Result<Vec<v1::Task>, Fault> {
    let mut tasks = service::instances(rows, name)?;
    for step in live(rows, name)?.iter().flat_map(|run| &run.steps) {
        tasks.extend(task::find(rows, TaskId(step.task))?);
    }
    tasks.retain(|task| !task::is_ended(task));
    Ok(tasks)
}

/// All jobs, in the order of their names.
///
/// # Errors
/// The database failed.
pub fn all(rows: &impl Read) -> Result<Vec<Job>, Fault> {
    JOBS.all().values(rows)
}

/// Whether the job that is stored, if any, may become `spec`.
///
/// # Errors
/// The change is refused, or the database failed.
pub fn check_change(head: &v1::Head, rows: &impl Read, spec: &JobSpec) -> Result<(), ApplyError> {
    let found = find(rows, &spec.name)?;
    let before = found.as_ref().map(|job| self::spec(rows, job)).transpose()?;
    let earlier = found.as_ref().zip(before.as_ref());
    // The order of the checks decides which refusal is stored.
    if let Some((job, before)) = earlier {
        vm::check_put(job, before, spec)?;
    }
    if head.format >= format::VOLUMES {
        volume::check_put(rows, found.as_ref(), spec)?;
    }
    if let Some((job, before)) = earlier {
        if head.format >= format::ROLLOUTS {
            service::check_change(before, spec, service::is_live(rows, &spec.name)?)?;
        }
        jobs::check_version(head.format, rows, job, spec)?;
    }
    template::check_cycles(rows, spec)
}

/// The one check that is cheap enough for every command and every pass of a controller.
pub(crate) fn lost_version(rows: &impl Read, job: &Job) -> Result<Option<String>, Fault> {
    let is_lost = !JOB_VERSIONS.contains(rows, JobKey { job: &job.name, number: job.version })?;
    Ok(is_lost.then(|| frozen::damage::version_lost(job.version)))
}

/// The nearest thing to a lost specification, by which addresses can still be withdrawn.
fn substitute_spec(rows: &impl Read, name: &str) -> Result<JobSpec, Fault> {
    if let Some(spec) = JOB_VERSIONS.under(name).values(rows)?.pop().and_then(|newest| newest.spec) {
        return Ok(spec);
    }
    let Task { spec: task, options, instance, .. } = service::instances(rows, name)?.pop().unwrap_or_default();
    let steps = vec![JobStep { task, options, ..JobStep::default() }];
    Ok(JobSpec { name: name.into(), steps, service: instance.map(|_| Service::default()), ..JobSpec::default() })
}
