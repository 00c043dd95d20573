//! Preparations: tasks that fetch and prepare a package on one worker, and start nothing.
//!
//! A successor that cannot run beside its predecessor gets one first. The predecessor keeps running until it has
//! succeeded, so a missing blob or a bad image costs no instance, and the download does not lengthen the gap.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::TASK_RETRIES_MAX;
use cairn_model::proto::v1::{Job, Preparation, Task, TaskOptions, TaskSpec};
use cairn_model::rules::format;

use crate::apply::{Apply, event, job, save, task};
use crate::error::ignore_refusal;
use crate::rows;
use crate::wording::EventDetail;

/// The caller writes the job's row.
pub(super) fn begin(apply: &mut Apply<'_>, job: &mut Job, wanted: &Preparation) -> Result<(), Fault> {
    if job.stopped || !rows::task::may_create(&apply.head) {
        return Ok(());
    }
    let spec = rows::job::version(&apply.rows, &job.name, if wanted.is_good { job.good_version } else { job.version })?;
    let Some(step) = spec.and_then(|spec| spec.steps.into_iter().next()) else { return Ok(()) };
    let TaskOptions { package, run_as, .. } = step.options.unwrap_or_default();
    let name = format!("{}/prepare-{}", job.name, wanted.worker);
    let spec = TaskSpec {
        name: name.clone(),
        command: vec!["(prepare)".into()],
        retries: TASK_RETRIES_MAX,
        ..TaskSpec::default()
    };
    let task = Task {
        spec: Some(spec),
        options: Some(TaskOptions { package, run_as, ..TaskOptions::default() }),
        job: job.name.clone(),
        prepares_on: wanted.worker,
        ..Task::default()
    };
    sometimes!("a successor was prepared while its predecessor ran");
    job.preparations.push(task::create(apply, task)?.0);
    job.changes += 1;
    event::note_job(apply, &job.name, EventDetail::PreparationStarted { task: &name })
}

/// Stops a preparation, or forgets one that has ended. This changes the job's row.
pub(super) fn discard(apply: &mut Apply<'_>, name: &str, id: TaskId) -> Result<(), Fault> {
    let Some(mut job) = rows::job::find(&apply.rows, name)?.filter(|job| job.preparations.contains(&id.0)) else {
        return Ok(());
    };
    let found = rows::task::find(&apply.rows, id)?;
    let is_ended = found.as_ref().is_none_or(rows::task::is_ended);
    // The update's deadline has rested during the preparation. It would be overdue at once if a worker's fault ended that.
    let has_run = found.is_some_and(|task| !task.attempts.is_empty() && !task.stop_wanted);
    if has_run
        && apply.has(format::DISCARDED_PREPARATIONS)
        && let Some(rollout) = &mut job.rollout
    {
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
    job.preparations.retain(|other| *other != id.0 || !is_ended);
    job.changes += 1;
    save::job(apply, &job)?;
    if is_ended { task::forget(apply, id) } else { ignore_refusal(task::stop(apply, id)) }
}

pub(crate) fn on_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(mut job) = rows::job::find(&apply.rows, &task.job)? else { return Ok(()) };
    job.changes += 1;
    save::job(apply, &job)?;
    job::remove_if_over(apply, &job)
}
