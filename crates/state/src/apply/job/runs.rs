//! Starts the runs of jobs, and sequences their steps.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::JOB_RUNS_KEPT;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, EnvVar, Job, JobRun, JobSpec, RunPhase, RunStep, Task, TaskPhase, TaskSpec};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::time::ClusterTime;

use super::remove_if_over;
use crate::apply::service::{self, preparation};
use crate::apply::{Apply, event, older, save, task, workflow};
use crate::error::{catch, ignore_refusal};
use crate::rows::event::numbers_of_job;
use crate::rows::job::runs::{live, outcome, run_of};
use crate::rows::job::{all, find, past, spec, version};
use crate::rows::{self, calendar};
use crate::schema::{JOB_RUNS, JobKey};
use crate::wording::{EventDetail, frozen};

/// The variable in which a run of a schedule finds its time, in RFC 3339 and UTC.
const SCHEDULED_TIME: &str = "CAIRN_SCHEDULED_TIME";
/// A task that could have been assigned for this long, and was not, fits on no worker.
const UNPLACEABLE_AFTER: Duration = Duration::from_secs(1);

fn write_run(apply: &mut Apply<'_>, job: &str, run: &JobRun) -> Result<(), Fault> {
    JOB_RUNS.put(&mut apply.rows, JobKey { job, number: run.run }, run)
}

/// Starts a run; `None` if the job has too many live runs.
pub(super) fn begin(
    apply: &mut Apply<'_>,
    job: &mut Job,
    spec: &JobSpec,
    moment_ms: u64,
) -> Result<Option<u64>, Fault> {
    if live(&apply.rows, &job.name)?.len() as u64 >= JOB_RUNS_KEPT {
        return Ok(None);
    }
    job.runs += 1;
    save::job(apply, job)?;
    let began_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let steps = spec.steps.iter().map(|step| RunStep { name: step.name.clone(), ..RunStep::default() }).collect();
    let mut run = JobRun { run: job.runs, version: job.version, moment_ms, began_ms, steps, ..JobRun::default() };
    run.set_phase(RunPhase::Running);
    event::note_job(apply, &job.name, EventDetail::JobRunStarted { run: run.run })?;
    go_on(apply, &job.name, spec, &mut run)?;
    write_run(apply, &job.name, &run)?;
    let numbers = numbers_of_job(&apply.rows, JOB_RUNS, &job.name)?;
    for old in &numbers[..numbers.len().saturating_sub(JOB_RUNS_KEPT as usize)] {
        let ended = run_of(&apply.rows, &job.name, *old)?.filter(|run| run.phase() != RunPhase::Running);
        if let Some(old) = ended {
            forget_run(apply, &job.name, &old)?;
        }
    }
    Ok(Some(job.runs))
}

pub(super) fn forget_run(apply: &mut Apply<'_>, job: &str, run: &JobRun) -> Result<(), Fault> {
    for step in run.steps.iter().filter(|step| step.task > 0) {
        task::forget(apply, TaskId(step.task))?;
    }
    JOB_RUNS.remove(&mut apply.rows, JobKey { job, number: run.run }).map(|_| ())
}

/// Starts the steps that are ready, and ends the run if none is left.
fn go_on(apply: &mut Apply<'_>, job: &str, spec: &JobSpec, run: &mut JobRun) -> Result<(), Fault> {
    // Skipping a step can make others ready.
    while let Some(at) = run.steps.iter().position(|step| is_ready(step, spec, run)) {
        let step = &spec.steps[at];
        let before = run.steps.iter().filter(|other| step.after.contains(&other.name));
        let (failed, skipped) = before.fold((false, false), |(failed, skipped), other| {
            (failed || outcome(other) == Some(true), skipped || other.skipped)
        });
        let runs = if step.when_failed { failed } else { !failed && !skipped };
        if !runs {
            run.steps[at].skipped = true;
            continue;
        }
        if let Some(started) = &step.workflow {
            start_workflow(apply, job, run, at, started)?;
            continue;
        }
        let name = match &*step.name {
            "" => format!("{job}/{}", run.run),
            step => format!("{job}/{}/{step}", run.run),
        };
        let mut task = TaskSpec { name, ..step.task.clone().unwrap_or_default() };
        if apply.has(format::ROLLOUTS) && !spec.schedule.is_empty() {
            task.env.extend(scheduled_time(run));
        }
        let options = step.options.clone();
        let task = Task { spec: Some(task), options, job: job.into(), run: run.run, ..Task::default() };
        let task = task::create(apply, task)?;
        (run.steps[at].task, run.steps[at].phase) = (task.0, TaskPhase::Pending.into());
    }
    if run.steps.iter().all(|step| outcome(step).is_some()) {
        let any = |phase: TaskPhase| run.steps.iter().any(|step| step.phase() == phase);
        let has_failed = any(TaskPhase::Failed) || any(TaskPhase::Lost);
        let is_cut = run.stop_wanted && run.steps.iter().any(|step| step.skipped);
        let phase = match (any(TaskPhase::Stopped) || is_cut, has_failed) {
            (true, _) => RunPhase::Stopped,
            (false, true) => RunPhase::Failed,
            (false, false) => RunPhase::Succeeded,
        };
        run.set_phase(phase);
        run.ended_ms = calendar::now(&apply.head).unwrap_or_default().0;
        let failed = run.steps.iter().filter(|step| outcome(step) == Some(true) && !step.name.is_empty());
        let steps = failed.map(|step| &*step.name).collect();
        let detail = match phase {
            RunPhase::Succeeded => EventDetail::JobRunSucceeded { run: run.run },
            RunPhase::Stopped => EventDetail::JobRunStopped { run: run.run, steps },
            _ => EventDetail::JobRunFailed { run: run.run, steps },
        };
        event::note_job(apply, job, detail)?;
    }
    Ok(())
}

/// Starts the workflow's run of a step. The step fails if that is refused.
fn start_workflow(
    apply: &mut Apply<'_>,
    job: &str,
    run: &mut JobRun,
    at: usize,
    started: &v1::StepWorkflow,
) -> Result<(), Fault> {
    // The time keeps the ids apart from those of an earlier job of this name.
    let time = scheduled_time(run).unwrap_or_default().value;
    let step = &mut run.steps[at];
    let id = format!("{job}.{}.{}{}{time}", run.run, step.name, if step.name.is_empty() { "" } else { "." });
    match catch(workflow::start_for_job(apply, started, &id, v1::RunJob { name: job.into(), run: run.run }))? {
        Ok(()) => {
            step.workflow_run = format!("{}/{id}", started.name);
            step.set_phase(TaskPhase::Running);
            Ok(())
        }
        Err(reject) => {
            step.set_phase(TaskPhase::Failed);
            event::note_job(apply, job, EventDetail::StepNotStarted { run: run.run, reason: &reject.to_string() })
        }
    }
}

/// The variable with a run's scheduled time. A triggered run uses the time of the trigger.
fn scheduled_time(run: &JobRun) -> Option<EnvVar> {
    let millis = if run.moment_ms > 0 { run.moment_ms } else { run.began_ms };
    let time = jiff::Timestamp::from_millisecond(i64::try_from(millis).ok()?).ok()?;
    Some(EnvVar { name: SCHEDULED_TIME.into(), value: time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string() })
}

/// Stops a run's tasks, and lets no further step begin.
pub(super) fn stop(apply: &mut Apply<'_>, job: &str, run: &JobRun) -> Result<(), Fault> {
    write_run(apply, job, &JobRun { stop_wanted: true, ..run.clone() })?;
    for step in run.steps.iter().filter(|step| step.task > 0) {
        ignore_refusal(task::stop(apply, TaskId(step.task)))?;
    }
    for step in run.steps.iter().filter(|step| outcome(step).is_none()) {
        if let Some((name, id)) = step.workflow_run.split_once('/') {
            workflow::cancel_for_job(apply, name, id)?;
        }
    }
    Ok(())
}

/// Stops the runs of other versions than `version` that only wait for a worker, so that they block no corrected one.
/// `spec` is that version.
pub(super) fn supersede(apply: &mut Apply<'_>, spec: &JobSpec, version: u64) -> Result<(), Fault> {
    if !apply.has(format::ROLLOUTS) {
        return Ok(());
    }
    let now = ClusterTime(apply.head.cluster_time_ms);
    let is_unplaceable = |task: &Task| {
        let ended_ms = task.attempts.last().map_or(0, |attempt| attempt.ended_ms);
        let since = ClusterTime(task.submitted_ms.max(task.not_before_ms).max(ended_ms));
        task.phase() == TaskPhase::Pending && now.since(since) >= UNPLACEABLE_AFTER
    };
    let (job, runs) = (&*spec.name, live(&apply.rows, &spec.name)?);
    let mut waiting = Vec::new();
    for run in runs.iter().filter(|run| run.version != version) {
        let begun = run.steps.iter().filter(|step| step.task > 0 && outcome(step).is_none());
        let tasks: Vec<_> =
            begun.map(|step| rows::task::find(&apply.rows, TaskId(step.task))).collect::<Result<_, _>>()?;
        let has_workflow = run.steps.iter().any(|step| !step.workflow_run.is_empty() && outcome(step).is_none());
        // A step that has run may have had an effect, which the later steps complete or undo.
        let has_run = |step: &RunStep| has_begun(step) && (step.task == 0 || outcome(step).is_some());
        let has_effect = run.steps.iter().any(has_run) || tasks.iter().flatten().any(may_have_started);
        if apply.has(format::RELEASES) && has_effect {
            continue;
        }
        if !has_workflow && tasks.iter().flatten().all(is_unplaceable) {
            waiting.push(run);
        }
    }
    // The new run will be refused for the sake of another, and a refusal must change nothing.
    if apply.has(format::CLEAN_REFUSALS) && !spec.overlap && waiting.len() < runs.len() {
        return Ok(());
    }
    for run in waiting {
        sometimes!("a run that fitted nowhere gave way to a newer version");
        event::note_job(apply, job, EventDetail::JobRunSuperseded { run: run.run, version: run.version })?;
        stop(apply, job, run)?;
    }
    Ok(())
}

fn may_have_started(task: &Task) -> bool {
    task.attempts.iter().any(|attempt| attempt.exit.as_ref().is_none_or(|exit| exit.reason() != Reason::NotStarted))
}

fn is_ready(step: &RunStep, spec: &JobSpec, run: &JobRun) -> bool {
    let after = spec.steps.iter().find(|other| other.name == step.name).map(|step| &step.after);
    let is_over = |name: &String| run.steps.iter().any(|other| other.name == *name && outcome(other).is_some());
    !has_begun(step) && !step.skipped && after.is_some_and(|after| after.iter().all(is_over))
}

fn has_begun(step: &RunStep) -> bool {
    step.phase() != TaskPhase::Unspecified
}

/// Handles the end of a job's task.
pub(crate) fn on_task_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    if task.prepares_on > 0 {
        return preparation::on_ended(apply, task);
    }
    if task.run == 0 {
        return service::on_hook_ended(apply, task);
    }
    on_step_ended(apply, &task.job, task.run, task.phase(), |step| step.task == task.id)
}

/// Handles the end of a workflow run that a job started.
pub(crate) fn on_workflow_ended(apply: &mut Apply<'_>, job: &v1::RunJob, run: &v1::Run) -> Result<(), Fault> {
    let phase = match run.state() {
        v1::RunState::Succeeded => TaskPhase::Succeeded,
        v1::RunState::Cancelled => TaskPhase::Stopped,
        _ => TaskPhase::Failed,
    };
    let name = format!("{}/{}", run.workflow, run.id);
    on_step_ended(apply, &job.name, job.run, phase, |step| step.workflow_run == name)
}

fn on_step_ended(
    apply: &mut Apply<'_>,
    name: &str,
    number: u64,
    phase: TaskPhase,
    is_it: impl Fn(&RunStep) -> bool,
) -> Result<(), Fault> {
    let Some(mut run) = run_of(&apply.rows, name, number)? else {
        apply.found.report(Subject::Job(name.into()), frozen::damage::step_without_run(number));
        return Ok(());
    };
    let Some(at) = run.steps.iter().position(is_it) else { return Ok(()) };
    run.steps[at].set_phase(phase);
    // A user may have stopped just this task; that stops the run too.
    run.stop_wanted |= phase == TaskPhase::Stopped;
    if run.stop_wanted {
        for step in run.steps.iter_mut().filter(|step| !has_begun(step)) {
            step.skipped = true;
        }
    }
    match version(&apply.rows, name, run.version)?
        .filter(|spec| spec.steps.len() == run.steps.len() || !apply.has(format::CONTAINMENT))
    {
        Some(spec) => go_on(apply, name, &spec, &mut run)?,
        None => apply.found.report(Subject::Job(name.into()), frozen::damage::run_without_version(number)),
    }
    write_run(apply, name, &run)?;
    let Some(job) = find(&apply.rows, name)? else { return Ok(()) };
    remove_if_over(apply, &job)
}

pub(crate) fn start_run(apply: &mut Apply<'_>, start: &v1::StartJobRun) -> Result<u64, Fault> {
    // The calendar may have jumped back since the leader has decided. The schedule would then wait for the wrong date.
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    if apply.has(format::STEADY_TIME) && start.moment_ms > now + calendar::SLOWED_MAX.as_millis() as u64 / 2 {
        return Ok(0);
    }
    let found = find(&apply.rows, &start.name)?;
    // The leader's view may have been stale, so check again.
    let is_new = |job: &Job| start.moment_ms > job.last_ms && past::covering(&job.past, start.moment_ms).is_none();
    let is_due = |job: &Job| !job.stopped && !job.paused && job.version == start.version && is_new(job);
    let Some(mut job) = found.filter(is_due) else {
        sometimes!("a job had changed before its run began");
        return Ok(0);
    };
    job.last_ms = start.moment_ms;
    if apply.has(format::ROLLOUTS) {
        past::insert(&mut job.past, start.moment_ms);
    }
    save::job(apply, &job)?;
    let spec = spec(&apply.rows, &job)?;
    supersede(apply, &spec, job.version)?;
    if !spec.overlap
        && let Some(run) = live(&apply.rows, &job.name)?.first()
    {
        event::note_job(apply, &job.name, EventDetail::JobRunSkippedForOverlap { live_run: run.run })?;
        return Ok(0);
    }
    match begin(apply, &mut job, &spec, start.moment_ms)? {
        Some(run) => Ok(run),
        None => {
            event::note_job(apply, &job.name, EventDetail::JobRunSkippedAtLimit { live_runs: JOB_RUNS_KEPT })?;
            Ok(0)
        }
    }
}

/// Handles the correction of a backward jump. No time has passed, so the scheduled times within it were not missed.
pub(crate) fn go_forward(apply: &mut Apply<'_>, by_ms: u64) -> Result<(), Fault> {
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    for mut job in all(&apply.rows)? {
        job.last_ms = job.last_ms.saturating_add(by_ms).min(now).max(job.last_ms);
        save::job(apply, &job)?;
    }
    Ok(())
}

/// Handles a backward jump of calendar time. Schedules continue from the new time, and skip times that have already
/// fired.
pub(crate) fn go_back(apply: &mut Apply<'_>, by: Duration) -> Result<(), Fault> {
    if !apply.has(format::ROLLOUTS) {
        return older::job::go_back(apply, by);
    }
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    for mut job in all(&apply.rows)? {
        // A job may have runs from before it kept their times.
        let runs = JOB_RUNS.under(&job.name).values(&apply.rows)?;
        for run in runs.iter().filter(|run| run.moment_ms > 0) {
            past::insert(&mut job.past, run.moment_ms);
        }
        job.last_ms = job.last_ms.min(now);
        save::job(apply, &job)?;
    }
    Ok(())
}
