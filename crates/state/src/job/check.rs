//! The invariants of a job's rows, and the deletion of a job that breaks them.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Job, JobRun, JobSpec, JobStep, JobVersion, Service, StopJob, Task, Volume};

use super::{find, runs, version, write};
use crate::check::Check;
use crate::damage::Subject;
use crate::machine::Apply;
use crate::schema::{ASSIGNED, AssignedKey, INSTANCES, JOB_RUNS, JOB_VERSIONS, JOBS, JobKey, NETWORKS, VOLUME_ROWS};
use crate::table::{Read, Table};
use crate::{format, namespace, service, task, volume, workflow};

/// Checks all jobs. Their tasks were checked before.
pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    let count = check.each(JOBS, |check, stored, job| {
        let has_volumes = check.head.format >= format::VOLUMES;
        if let Some(why) = lost_version(&check.rows, &job)?.or(lost_part(&check.rows, &job, has_volumes)?) {
            check.damaged(Subject::Job(job.name.clone()), why);
        }
        let mut published = 0;
        check.scan(INSTANCES.under(&job.name), |check, row| {
            // A key without a task marks its place as published.
            if row.key()?.task.is_none() {
                published += 1;
                check.allow(&row.slot());
            }
            Ok(())
        })?;
        check.expect(&stored.slot(), &Job { published, ..job })
    })?;
    check.counter("jobs", |head| &mut head.jobs, count);
    check.scan(JOB_VERSIONS.all(), |check, row| exists(check, row.key()?.job.into(), Table::JobVersions))?;
    check.scan(JOB_RUNS.all(), |check, row| exists(check, row.key()?.job.into(), Table::JobRuns))?;
    check.each(VOLUME_ROWS, |check, _, row| {
        if row.is_deleted || row.place.is_some() { Ok(()) } else { exists(check, row.job, Table::Volumes) }
    })?;
    check.each(NETWORKS, |check, stored, mut row| {
        for allocation in std::mem::take(&mut row.allocations) {
            let job = &allocation.job;
            if job.is_empty() || allocation.worker + allocation.lost_on > 0 || JOBS.contains(&check.rows, job)? {
                row.allocations.push(allocation);
            }
        }
        for service in std::mem::take(&mut row.services) {
            if JOBS.contains(&check.rows, &namespace::qualify(row.namespace(), &service.name))? {
                row.services.push(service);
            }
        }
        for endpoint in std::mem::take(&mut row.endpoints) {
            if endpoint.held_until_ms > 0
                || ASSIGNED.contains(
                    &check.rows,
                    AssignedKey { worker: NodeId(endpoint.worker), task: TaskId(endpoint.task_id) },
                )?
            {
                row.endpoints.push(endpoint);
            }
        }
        check.expect(&stored.slot(), &row)
    })?;
    check.no_others(INSTANCES.all())
}

fn exists(check: &mut Check<'_>, job: String, named_in: Table) -> Result<(), Fault> {
    if !JOBS.contains(&check.rows, &job)? {
        check.damaged(Subject::Job(job), format!("the table {:?} has it, but its own row is lost", named_in.name()));
    }
    Ok(())
}

/// The one check that is cheap enough for every command and every pass of a controller.
pub(crate) fn lost_version(rows: &impl Read, job: &Job) -> Result<Option<String>, Fault> {
    let is_lost = !JOB_VERSIONS.contains(rows, JobKey { job: &job.name, number: job.version })?;
    Ok(is_lost.then(|| format!("its version {} is lost", job.version)))
}

/// Names something that a job waits for or relies on, and that does not exist.
fn lost_part(rows: &impl Read, job: &Job, has_volumes: bool) -> Result<Option<String>, Fault> {
    for run in runs::live(rows, &job.name)? {
        if version(rows, &job.name, run.version)?.is_none_or(|spec| spec.steps.len() != run.steps.len()) {
            return Ok(Some(format!("run {} has lost its version", run.run)));
        }
        for step in run.steps.iter().filter(|step| runs::outcome(step).is_none()) {
            let is_live = match step.workflow_run.split_once('/') {
                Some((name, id)) => workflow::find(rows, name, id)?.is_some_and(|it| it.job.is_some()),
                None => step.task == 0 || task::find(rows, TaskId(step.task))?.is_some_and(|it| !task::is_ended(&it)),
            };
            if !is_live {
                return Ok(Some(format!("run {} waits for the step {:?}, which is not running", run.run, step.name)));
            }
        }
    }
    for entry in &job.deployments {
        if workflow::object::deployment(rows, entry.id)?.is_none() {
            return Ok(Some(format!("its deployment {} is lost", entry.id)));
        }
    }
    let is_lost = has_volumes && !job.volume.is_empty() && volume::find(rows, &job.volume)?.is_none();
    Ok(is_lost.then(|| format!("its volume {} is lost", job.volume)))
}

/// Whether a task's job exists, and knows of it.
pub(crate) fn owns(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    let Some(job) = find(rows, &task.job)? else { return Ok(false) };
    let has_step = |run: JobRun| run.steps.iter().any(|step| step.task == task.id);
    Ok(task.instance.is_some()
        || job.hook == task.id
        || job.preparations.contains(&task.id)
        || runs::run_of(rows, &job.name, task.run)?.is_some_and(has_step))
}

/// The nearest thing to a lost specification, by which addresses can still be withdrawn.
pub(super) fn substitute_spec(rows: &impl Read, name: &str) -> Result<JobSpec, Fault> {
    if let Some(spec) = JOB_VERSIONS.under(name).values(rows)?.pop().and_then(|newest| newest.spec) {
        return Ok(spec);
    }
    let Task { spec: task, options, instance, .. } = service::instances(rows, name)?.pop().unwrap_or_default();
    let steps = vec![JobStep { task, options, ..JobStep::default() }];
    Ok(JobSpec { name: name.into(), steps, service: instance.map(|_| Service::default()), ..JobSpec::default() })
}

/// Reduces a damaged job to a sound one without runs, and removes that. Its instances stop in order.
pub(crate) fn delete(apply: &mut Apply<'_>, name: &str) -> Result<(), Fault> {
    let found = find(&apply.rows, name)?;
    apply.head.jobs += u64::from(found.is_none());
    // The newest version names the network that the job has to leave.
    let version = JOB_VERSIONS.under(name).values(&apply.rows)?.pop().map_or(1, |it| it.version);
    let mut job = found.unwrap_or_else(|| Job { name: name.into(), version, ..Job::default() });
    let spec = Some(super::spec(&apply.rows, &job)?);
    let row = JobVersion { version: job.version, spec, ..JobVersion::default() };
    JOB_VERSIONS.put(&mut apply.rows, JobKey { job: name, number: job.version }, &row)?;
    let is_disk = |it: &Volume| it.job == name && it.place.is_none() && !it.is_deleted;
    job.volume = volume::all(&apply.rows)?.into_iter().find(is_disk).unwrap_or_default().name;
    workflow::object::jobs::remove_all(apply, name)?;
    write(apply, &Job { hook: 0, preparations: Vec::new(), deployments: Vec::new(), ..job })?;
    for run in JOB_RUNS.under(name).values(&apply.rows)? {
        JOB_RUNS.remove(&mut apply.rows, JobKey { job: name, number: run.run })?;
        for (workflow, id) in run.steps.iter().filter_map(|step| step.workflow_run.split_once('/')) {
            workflow::cancel_for_job(apply, workflow, id)?;
        }
    }
    let mut others = Vec::new();
    task::each_live(&apply.rows, |task| {
        others.extend((task.job == name && task.instance.is_none()).then_some(task.id))
    })?;
    for id in others.into_iter().map(TaskId) {
        // It ends as a task without a job.
        let task = Task { job: String::new(), run: 0, ..task::find(&apply.rows, id)?.unwrap_or_default() };
        namespace::count_task(apply, &task)?;
        task::write(apply, &task)?;
        let _ = task::stop(apply, id)?;
    }
    super::stop(apply, &StopJob { name: name.into(), remove: true, suspend: false }).map(drop)
}

/// Whether a job's run waits for this run of a workflow.
pub(crate) fn awaits(rows: &impl Read, job: &str, run: u64, workflow_run: &str) -> Result<bool, Fault> {
    Ok(runs::run_of(rows, job, run)?.is_some_and(|run| run.steps.iter().any(|step| step.workflow_run == workflow_run)))
}
