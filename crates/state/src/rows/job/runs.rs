//! Reads the runs of jobs, and the outcomes of their steps.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Job, JobRun, RunPhase, RunStep, TaskPhase};
use cairn_model::table::Read;

use crate::rows::event::numbers_of_job;
use crate::rows::task;
use crate::schema::{JOB_RUNS, JobKey};

pub(crate) fn run_of(rows: &impl Read, job: &str, run: u64) -> Result<Option<JobRun>, Fault> {
    JOB_RUNS.get(rows, JobKey { job, number: run })
}

/// Fills in the current phases of a run's tasks. The run's row is only updated when a task is created or ends.
pub(super) fn as_now(rows: &impl Read, mut run: JobRun) -> Result<JobRun, Fault> {
    if run.phase() == RunPhase::Running {
        for step in run.steps.iter_mut().filter(|step| step.task > 0 && outcome(step).is_none()) {
            step.phase = task::find(rows, TaskId(step.task))?.map_or(step.phase, |task| task.phase);
        }
    }
    Ok(run)
}

/// The runs of a job that have not ended.
pub(crate) fn live(rows: &impl Read, job: &str) -> Result<Vec<JobRun>, Fault> {
    let mut runs = JOB_RUNS.under(job).values(rows)?;
    runs.retain(|run| run.phase() == RunPhase::Running);
    Ok(runs)
}

/// Whether a step counts as failed; `None` if it has not ended.
pub(crate) fn outcome(step: &RunStep) -> Option<bool> {
    match step.phase() {
        TaskPhase::Succeeded => Some(false),
        TaskPhase::Failed | TaskPhase::Lost | TaskPhase::Stopped => Some(true),
        _ if step.skipped => Some(false),
        _ => None,
    }
}

/// The phase of the newest run that has succeeded or failed.
pub(super) fn last_result(rows: &impl Read, job: &Job) -> Result<RunPhase, Fault> {
    for number in numbers_of_job(rows, JOB_RUNS, &job.name)?.into_iter().rev() {
        let phase = run_of(rows, &job.name, number)?.map(|run| run.phase());
        if let Some(phase @ (RunPhase::Succeeded | RunPhase::Failed)) = phase {
            return Ok(phase);
        }
    }
    Ok(RunPhase::Unspecified)
}
