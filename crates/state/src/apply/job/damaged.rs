//! Deletes a job whose rows break their invariants.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Job, JobVersion, StopJob, Task, Volume};

use crate::apply::workflow::object::jobs;
use crate::apply::{Apply, namespace, save, task, workflow};
use crate::error::ignore_refusal;
use crate::rows::job::{self, find};
use crate::rows::{self, volume};
use crate::schema::{JOB_RUNS, JOB_VERSIONS, JobKey};

/// Reduces a damaged job to a sound one without runs, and removes that. Its instances stop in order.
pub(crate) fn delete(apply: &mut Apply<'_>, name: &str) -> Result<(), Fault> {
    let found = find(&apply.rows, name)?;
    apply.head.jobs += u64::from(found.is_none());
    // The newest version names the network that the job has to leave.
    let version = JOB_VERSIONS.under(name).values(&apply.rows)?.pop().map_or(1, |it| it.version);
    let mut job = found.unwrap_or_else(|| Job { name: name.into(), version, ..Job::default() });
    let spec = Some(job::spec(&apply.rows, &job)?);
    let row = JobVersion { version: job.version, spec, ..JobVersion::default() };
    JOB_VERSIONS.put(&mut apply.rows, JobKey { job: name, number: job.version }, &row)?;
    let is_disk = |it: &Volume| it.job == name && it.place.is_none() && !it.is_deleted;
    job.volume = volume::all(&apply.rows)?.into_iter().find(is_disk).unwrap_or_default().name;
    jobs::remove_all(apply, name)?;
    save::job(apply, &Job { hook: 0, preparations: Vec::new(), deployments: Vec::new(), ..job })?;
    for run in JOB_RUNS.under(name).values(&apply.rows)? {
        JOB_RUNS.remove(&mut apply.rows, JobKey { job: name, number: run.run })?;
        for (workflow, id) in run.steps.iter().filter_map(|step| step.workflow_run.split_once('/')) {
            workflow::cancel_for_job(apply, workflow, id)?;
        }
    }
    let mut others = Vec::new();
    rows::task::each_live(&apply.rows, |task| {
        others.extend((task.job == name && task.instance.is_none()).then_some(task.id))
    })?;
    for id in others.into_iter().map(TaskId) {
        // It ends as a task without a job.
        let task = Task { job: String::new(), run: 0, ..rows::task::find(&apply.rows, id)?.unwrap_or_default() };
        namespace::count_task(apply, &task)?;
        save::task(apply, &task)?;
        ignore_refusal(task::stop(apply, id))?;
    }
    ignore_refusal(super::stop(
        apply,
        &StopJob { name: name.into(), remove: true, suspend: false, deploy: String::new() },
    ))
}
