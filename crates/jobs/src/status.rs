//! The states of jobs, runs and tasks in words.

use cairn_model::problems;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{GetJobReply, Job, JobSpec, RunPhase, RunStep, Task, TaskPhase};
use cairn_model::rules::publish::healthy_places;
use cairn_model::rules::service::wanted;
use cairn_model::rules::task::{is_ended, progress};

use crate::rollout::is_held;

/// The words that people read for a state, a result or an event's kind. Machine-readable output keeps the released `name`.
pub fn label(name: &str) -> &str {
    match name {
        "silent" => "unreachable",
        "put" => "submitted",
        "went back" => "rolled back",
        "is healthy, and was in force already" => "is healthy and unchanged",
        other => other,
    }
}

/// An instance's state in one word.
pub fn health(task: &Task) -> &'static str {
    let instance = task.instance.clone().unwrap_or_default();
    match task.phase() {
        _ if is_ended(task) => "ended",
        _ if instance.silent => "silent",
        _ if cairn_model::rules::task::is_ending(task) => "stopping",
        _ if instance.retired_ms > 0 => "leaving",
        TaskPhase::Pending if task.attempts.is_empty() => "waiting",
        TaskPhase::Pending => "restarting",
        _ if instance.healthy => "healthy",
        TaskPhase::Assigned => "starting",
        _ => "unhealthy",
    }
}

/// Why an instance is unhealthy, if known. For a healthy one, its template error.
pub fn trouble(task: &Task) -> String {
    let instance = task.instance.clone().unwrap_or_default();
    let last = task.attempts.iter().rev().find_map(|attempt| attempt.exit.as_ref());
    match task.phase() {
        _ if instance.silent => "its worker is unreachable; it may still run there".into(),
        _ if instance.healthy && instance.is_withheld => {
            "its worker does not answer, so its address is withheld".into()
        }
        _ if instance.healthy => instance.templates.unwrap_or_default().error,
        TaskPhase::Pending => last.map(problems::exit_text).unwrap_or_default(),
        _ => progress(task).map_or(instance.trouble, str::to_owned),
    }
}

/// The state of a whole service in a few words. It says "healthy" only if all instances are.
pub fn state(job: &Job, spec: &JobSpec, reply: &GetJobReply) -> String {
    let (healthy, wanted) = (healthy_places(&reply.instances), wanted(job, spec));
    let is_hook_live = reply.hook.as_ref().is_some_and(|hook| !is_ended(hook)) && job.good_version != job.version;
    let hook_error = job.rollout.as_ref().map_or("", |rollout| &rollout.hook_error);
    let good = job.good_version;
    let is_revert = job.rollout.as_ref().is_some_and(|rollout| rollout.origin() == Origin::Revert);
    let state = match () {
        () if job.stopped => return stopped_state(job).into(),
        () if !hook_error.is_empty() => format!("failed: {hook_error}"),
        () if is_hook_live && reply.hook.as_ref().is_some_and(|hook| hook.attempts.is_empty()) => {
            format!("waits for update.before, which has not started; see: cairn task why {}/before", job.name)
        }
        () if is_hook_live => "waits for update.before".into(),
        () if job.status.as_ref().is_some_and(|it| !it.halted.is_empty()) && good != job.version => "halted".into(),
        () if wanted == 0 && spec.service.as_ref().is_some_and(|it| it.on_all_workers) => "no worker matches".into(),
        () if wanted == 0 => "scaled to 0".into(),
        () if is_revert && good != job.version => "being reverted".into(),
        () if good == 0 => "starting".into(),
        () if is_held(job, reply) => format!("waits for promotion; the last good version is {good}"),
        () if good != job.version => format!("an update; the last good version is {good}"),
        () if healthy >= wanted => "healthy".into(),
        () if healthy == 0 => "down".into(),
        () => "degraded".into(),
    };
    if job.paused { format!("{state}; paused") } else { state }
}

/// The state of a job that is stopped: by a user, or by the exit of its program.
pub fn stopped_state(job: &Job) -> &'static str {
    match &job.finished {
        None => "stopped",
        Some(exit) if exit.code == Some(0) => "finished",
        Some(_) => "failed",
    }
}

/// The job's newest specification.
pub fn newest(reply: &GetJobReply) -> JobSpec {
    reply.versions.last().and_then(|version| version.spec.clone()).unwrap_or_default()
}

/// A task's phase in one word.
pub fn phase_name(phase: TaskPhase) -> &'static str {
    match phase {
        TaskPhase::Pending => "pending",
        TaskPhase::Assigned => "assigned",
        TaskPhase::Running => "running",
        TaskPhase::Succeeded => "succeeded",
        TaskPhase::Failed => "failed",
        TaskPhase::Stopped => "stopped",
        TaskPhase::Lost => "lost",
        TaskPhase::Unspecified => "unknown",
    }
}

/// A run's phase in one word.
pub fn run_phase_name(phase: RunPhase) -> &'static str {
    match phase {
        RunPhase::Running => "running",
        RunPhase::Succeeded => "succeeded",
        RunPhase::Failed => "failed",
        RunPhase::Stopped => "stopped",
        RunPhase::Unspecified => "unknown",
    }
}

/// A step's phase in one word.
pub fn step_text(step: &RunStep) -> &'static str {
    match step.phase() {
        _ if step.skipped => "skipped",
        TaskPhase::Unspecified => "waiting",
        phase => phase_name(phase),
    }
}
