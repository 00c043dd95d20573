//! Checks that each job has the rows that it relies on, and that no row names a lost job.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Job, JobRun, Task};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::table::{Read, Table};

use super::Check;
use crate::rows::job::{find, lost_version, runs, version};
use crate::rows::workflow::{self, object};
use crate::rows::{namespace, task, volume};
use crate::schema::{ASSIGNED, AssignedKey, INSTANCES, JOB_RUNS, JOB_VERSIONS, JOBS, NETWORKS, VOLUME_ROWS};
use crate::wording::frozen;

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
        check.damaged(Subject::Job(job), frozen::damage::job_row_lost(named_in.name()));
    }
    Ok(())
}

/// Names something that a job waits for or relies on, and that does not exist.
fn lost_part(rows: &impl Read, job: &Job, has_volumes: bool) -> Result<Option<String>, Fault> {
    for run in runs::live(rows, &job.name)? {
        if version(rows, &job.name, run.version)?.is_none_or(|spec| spec.steps.len() != run.steps.len()) {
            return Ok(Some(frozen::damage::run_without_version(run.run)));
        }
        for step in run.steps.iter().filter(|step| runs::outcome(step).is_none()) {
            let is_live = match step.workflow_run.split_once('/') {
                Some((name, id)) => workflow::find(rows, name, id)?.is_some_and(|it| it.job.is_some()),
                None => step.task == 0 || task::find(rows, TaskId(step.task))?.is_some_and(|it| !task::is_ended(&it)),
            };
            if !is_live {
                return Ok(Some(frozen::damage::step_not_running(run.run, &step.name)));
            }
        }
    }
    for entry in &job.deployments {
        if object::deployment(rows, entry.id)?.is_none() {
            return Ok(Some(frozen::damage::deployment_lost(entry.id)));
        }
    }
    let is_lost = has_volumes && !job.volume.is_empty() && volume::find(rows, &job.volume)?.is_none();
    Ok(is_lost.then(|| frozen::damage::volume_lost(&job.volume)))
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

/// Whether a job's run waits for this run of a workflow.
pub(crate) fn awaits(rows: &impl Read, job: &str, run: u64, workflow_run: &str) -> Result<bool, Fault> {
    Ok(runs::run_of(rows, job, run)?.is_some_and(|run| run.steps.iter().any(|step| step.workflow_run == workflow_run)))
}
