//! The states of jobs, runs and tasks in words.

use cairn_model::problems;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{GetJobReply, Job, JobSpec, RunPhase, RunStep, Task, TaskPhase};
use cairn_model::rules::publish::healthy_places;
use cairn_model::rules::service::wanted;
use cairn_model::rules::task::{is_ended, progress};

use crate::rollout::is_held;

/// The words that people read for an event's kind. Machine-readable output keeps the released `name`.
pub fn label(name: &str) -> &str {
    match name {
        "silent" => "unreachable",
        "put" => "submitted",
        "went back" => "rolled back",
        other => other,
    }
}

/// The state of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It has never had a worker.
    Waiting,
    /// An attempt has ended, and the next has no worker yet.
    Restarting,
    /// It has a worker, and its program has not started.
    Starting,
    /// It runs, and has passed its check.
    Healthy,
    /// It runs, and has not passed its check.
    Unhealthy,
    /// It is retired, and gets no new requests.
    Leaving,
    /// It has been told to stop.
    Stopping,
    /// Its worker does not answer, so it may still run.
    Unreachable,
    /// Its task has ended.
    Ended,
}

impl Health {
    /// The released word, for machine-readable output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Restarting => "restarting",
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Leaving => "leaving",
            Self::Stopping => "stopping",
            Self::Unreachable => "silent",
            Self::Ended => "ended",
        }
    }

    /// The word that people read.
    pub fn label(self) -> &'static str {
        if self == Self::Unreachable { "unreachable" } else { self.name() }
    }
}

/// The state of a service's task.
pub fn health(task: &Task) -> Health {
    let instance = task.instance.clone().unwrap_or_default();
    match task.phase() {
        _ if is_ended(task) => Health::Ended,
        _ if instance.silent => Health::Unreachable,
        _ if cairn_model::rules::task::is_ending(task) => Health::Stopping,
        _ if instance.retired_ms > 0 => Health::Leaving,
        TaskPhase::Pending if task.attempts.is_empty() => Health::Waiting,
        TaskPhase::Pending => Health::Restarting,
        _ if instance.healthy => Health::Healthy,
        TaskPhase::Assigned => Health::Starting,
        _ => Health::Unhealthy,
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
    let good = job.good_version;
    let words = match ServiceState::of(job, spec, reply) {
        ServiceState::Stopped => return stopped_state(job).into(),
        ServiceState::HookFailed(error) => format!("failed: {error}"),
        ServiceState::HookUnplaced => {
            format!("waits for update.before, which has not started; see: cairn task why {}/before", job.name)
        }
        ServiceState::HookRuns => "waits for update.before".into(),
        ServiceState::Halted => "halted".into(),
        ServiceState::NoWorkerMatches => "no worker matches".into(),
        ServiceState::ScaledToZero => "scaled to 0".into(),
        ServiceState::Reverting => "being reverted".into(),
        ServiceState::Starting => "starting".into(),
        ServiceState::AwaitsPromotion => format!("waits for promotion; the last good version is {good}"),
        ServiceState::Updating => format!("an update; the last good version is {good}"),
        ServiceState::Healthy => "healthy".into(),
        ServiceState::Down => "down".into(),
        ServiceState::Degraded => "degraded".into(),
    };
    if job.paused { format!("{words}; paused") } else { words }
}

/// The hook is the task of `update.before`.
enum ServiceState<'a> {
    Stopped,
    HookFailed(&'a str),
    HookUnplaced,
    HookRuns,
    Halted,
    NoWorkerMatches,
    ScaledToZero,
    Reverting,
    Starting,
    AwaitsPromotion,
    Updating,
    Healthy,
    Down,
    Degraded,
}

impl<'a> ServiceState<'a> {
    fn of(job: &'a Job, spec: &JobSpec, reply: &GetJobReply) -> Self {
        let (healthy, wanted) = (healthy_places(&reply.instances), wanted(job, spec));
        let is_updating = job.good_version != job.version;
        let hook = reply.hook.as_ref().filter(|hook| !is_ended(hook) && is_updating);
        let hook_error = job.rollout.as_ref().map_or("", |rollout| &rollout.hook_error);
        let is_revert = job.rollout.as_ref().is_some_and(|rollout| rollout.origin() == Origin::Revert);
        match () {
            () if job.stopped => Self::Stopped,
            () if !hook_error.is_empty() => Self::HookFailed(hook_error),
            () if hook.is_some_and(|hook| hook.attempts.is_empty()) => Self::HookUnplaced,
            () if hook.is_some() => Self::HookRuns,
            () if job.status.as_ref().is_some_and(|it| !it.halted.is_empty()) && is_updating => Self::Halted,
            () if wanted == 0 && spec.service.as_ref().is_some_and(|it| it.on_all_workers) => Self::NoWorkerMatches,
            () if wanted == 0 => Self::ScaledToZero,
            () if is_revert && is_updating => Self::Reverting,
            () if job.good_version == 0 => Self::Starting,
            () if is_held(job, reply) => Self::AwaitsPromotion,
            () if is_updating => Self::Updating,
            () if healthy >= wanted => Self::Healthy,
            () if healthy == 0 => Self::Down,
            () => Self::Degraded,
        }
    }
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
