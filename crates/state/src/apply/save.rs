//! Stores the rows that the commands of many domains change, and tells the feed where that is needed.

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Job, Task, Worker};
use cairn_model::rules::route::PROXY_JOB;

use crate::apply::Apply;
use crate::rows::feed::Change;
use crate::schema::{JOBS, TASKS, WORKERS};

/// Stores a job's row.
pub(crate) fn job(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    let before = if job.name == PROXY_JOB { Some(JOBS.get(&apply.rows, &job.name)?.unwrap_or_default()) } else { None };
    JOBS.put(&mut apply.rows, &job.name, job)?;
    let versions = |job: &Job| (job.version, job.good_version, job.stopped);
    if before.is_some_and(|before| versions(&before) != versions(job)) {
        super::route::reserve_for_proxy(apply)?;
    }
    Ok(())
}

/// Stores a task's row.
pub(crate) fn task(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let worker = task.attempts.last().map(|attempt| NodeId(attempt.worker));
    apply.changes.push(Change::Task(TaskId(task.id), worker));
    TASKS.put(&mut apply.rows, TaskId(task.id), task)
}

/// Stores a worker's row.
pub(crate) fn worker(apply: &mut Apply<'_>, worker: &Worker) -> Result<(), Fault> {
    apply.changes.push(Change::Worker(NodeId(worker.id)));
    WORKERS.put(&mut apply.rows, NodeId(worker.id), worker)
}
