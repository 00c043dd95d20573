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

/// The state of a whole service, with its details. It says "healthy" only if all instances are.
pub fn state(job: &Job, spec: &JobSpec, reply: &GetJobReply) -> String {
    let state = ServiceState::of(job, spec, healthy_places(&reply.instances), reply);
    let (label, good) = (state.label(job), job.good_version);
    let words = match state {
        ServiceState::Steady(Availability::Stopped) => return label.into(),
        ServiceState::HookFailed => format!("{label}: {}", hook_error(job)),
        ServiceState::HookUnplaced => {
            format!("{label}, which has not started; see: cairn task why {}/before", job.name)
        }
        ServiceState::AwaitsPromotion => format!("{label}; the last good version is {good}"),
        ServiceState::Updating => format!("an update; the last good version is {good}"),
        _ => label.into(),
    };
    if job.paused { format!("{words}; paused") } else { words }
}

/// The state of a whole service. The command line, the HTTP API and the dashboard all show this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceState {
    /// The hook, which is the task of `update.before`, has failed.
    HookFailed,
    /// The hook waits for a worker.
    HookUnplaced,
    /// The hook has got a worker, and has not ended.
    HookRuns,
    /// The update is past its deadline.
    Halted,
    /// The instances return to an earlier release.
    Reverting,
    /// No version has been healthy yet.
    Starting,
    /// All canaries are healthy.
    AwaitsPromotion,
    /// The instances are being replaced.
    Updating,
    /// No rollout has work to do.
    Steady(Availability),
}

impl ServiceState {
    /// `healthy` is the number of places with a healthy instance. `rollout` is read only while the job [`is_updating`],
    /// so a list may pass an empty reply for all other jobs.
    pub fn of(job: &Job, spec: &JobSpec, healthy: u32, rollout: &GetJobReply) -> Self {
        let availability = Availability::of(job, spec, healthy);
        let is_updating = is_updating(job);
        let hook = rollout.hook.as_ref().filter(|hook| is_updating && !is_ended(hook));
        let is_revert = job.rollout.as_ref().is_some_and(|rollout| rollout.origin() == Origin::Revert);
        match availability {
            Availability::Stopped => Self::Steady(availability),
            _ if !hook_error(job).is_empty() => Self::HookFailed,
            _ if hook.is_some_and(|hook| hook.attempts.is_empty()) => Self::HookUnplaced,
            _ if hook.is_some() => Self::HookRuns,
            _ if is_updating && job.status.as_ref().is_some_and(|it| !it.halted.is_empty()) => Self::Halted,
            Availability::NoWorkerMatches | Availability::ScaledToZero => Self::Steady(availability),
            _ if is_updating && is_revert => Self::Reverting,
            _ if job.good_version == 0 => Self::Starting,
            _ if is_held(job, rollout) => Self::AwaitsPromotion,
            _ if is_updating => Self::Updating,
            Availability::Healthy | Availability::Degraded | Availability::Down => Self::Steady(availability),
        }
    }

    /// The words without details, by which a list groups its jobs. `ui/widgets.js` colours them.
    pub fn label(self, job: &Job) -> &'static str {
        match self {
            Self::HookFailed => "failed",
            Self::HookUnplaced | Self::HookRuns => "waits for update.before",
            Self::Halted => "halted",
            Self::Reverting => "being reverted",
            Self::Starting => "starting",
            Self::AwaitsPromotion => "waits for promotion",
            Self::Updating => "updating",
            Self::Steady(Availability::Stopped) => stopped_state(job),
            Self::Steady(Availability::NoWorkerMatches) => "no worker matches",
            Self::Steady(Availability::ScaledToZero) => "scaled to 0",
            Self::Steady(Availability::Healthy) => "healthy",
            Self::Steady(Availability::Degraded) => "degraded",
            Self::Steady(Availability::Down) => "down",
        }
    }
}

/// Whether a service has the healthy instances that it should have, of whichever version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// A user has stopped it, or its program has exited.
    Stopped,
    /// It runs on all workers that match, and none does.
    NoWorkerMatches,
    /// Its count is 0.
    ScaledToZero,
    /// It has all of them.
    Healthy,
    /// It has some of them.
    Degraded,
    /// It has none of them.
    Down,
}

impl Availability {
    /// `healthy` is the number of places with a healthy instance.
    pub fn of(job: &Job, spec: &JobSpec, healthy: u32) -> Self {
        match wanted(job, spec) {
            _ if job.stopped => Self::Stopped,
            0 if spec.service.as_ref().is_some_and(|service| service.on_all_workers) => Self::NoWorkerMatches,
            0 => Self::ScaledToZero,
            wanted if healthy >= wanted => Self::Healthy,
            _ if healthy == 0 => Self::Down,
            _ => Self::Degraded,
        }
    }
}

/// Whether a service's newest version has yet to become healthy.
pub fn is_updating(job: &Job) -> bool {
    job.good_version != job.version
}

fn hook_error(job: &Job) -> &str {
    job.rollout.as_ref().map_or("", |rollout| &rollout.hook_error)
}

/// The state of a job that is stopped: by a user, or by the exit of its program.
pub fn stopped_state(job: &Job) -> &'static str {
    match &job.finished {
        None => "stopped",
        Some(exit) if exit.code == Some(0) => "finished",
        Some(_) => "failed",
    }
}

/// Whether a stopped job's program has failed, or the newest run of any other job.
pub fn has_failed(reply: &GetJobReply) -> bool {
    match &reply.job {
        Some(job) if job.stopped => job.finished.as_ref().is_some_and(|exit| exit.code != Some(0)),
        _ => reply.runs.last().is_some_and(|run| run.phase() == RunPhase::Failed),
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

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::{Rollout, Service};

    use super::*;

    #[test]
    fn a_rollout_comes_before_the_count_of_healthy_instances() {
        let label = |job: &Job, count, healthy| {
            let spec = JobSpec { service: Some(Service { count, ..Service::default() }), ..JobSpec::default() };
            ServiceState::of(job, &spec, healthy, &GetJobReply::default()).label(job)
        };
        let steady = Job { version: 2, good_version: 2, ..Job::default() };
        assert_eq!([0, 1, 2].map(|healthy| label(&steady, 2, healthy)), ["down", "degraded", "healthy"]);

        let updating = Job { version: 3, ..steady.clone() };
        assert_eq!([label(&updating, 2, 0), label(&updating, 0, 0)], ["updating", "scaled to 0"]);
        assert_eq!(label(&Job { good_version: 0, ..steady }, 2, 2), "starting");

        let failed = Job { rollout: Some(Rollout { hook_error: "exit 1".into(), ..Rollout::default() }), ..updating };
        assert_eq!(state(&failed, &JobSpec::default(), &GetJobReply::default()), "failed: exit 1");
        assert_eq!(label(&Job { stopped: true, ..failed }, 2, 2), "stopped");
    }
}
