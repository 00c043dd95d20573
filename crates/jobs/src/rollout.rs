//! When a wait for a service's update or restart ends, and with what result.

use cairn_model::limits::UPDATE_FAILURES;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::volume_order;
use cairn_model::proto::v1::{GetJobReply, Job, Task};
use cairn_model::rules::service::{awaits_promotion, has_old_files, is_alike, wanted};
use cairn_model::rules::task::{self, is_ended};

use crate::status::{Health, health, newest, trouble};

/// What a command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// A version that the command has submitted, or whose update it has continued.
    Update,
    /// A version that was current before.
    Unchanged,
    /// A stopped job that it has started.
    Start,
    /// The replacement of all instances.
    Restart,
    /// The replacement of the instances whose templates have changed.
    NewFiles,
    /// The end of a rebalance.
    Rebalance,
}

impl Goal {
    /// What follows from a verb for a service, if anything.
    pub fn of_verb(verb: Verb, is_updating: bool) -> Option<Self> {
        match verb {
            Verb::Restart => Some(Self::Restart),
            Verb::Rebalance => Some(Self::Rebalance),
            Verb::Promote => Some(Self::Update),
            Verb::Resume => is_updating.then_some(Self::Update),
            Verb::Trigger | Verb::Pause | Verb::Unspecified => None,
        }
    }

    /// What follows from storing a specification.
    pub fn of_put(has_changed: bool, was_stopped: bool) -> Self {
        match (has_changed, was_stopped) {
            (true, _) => Self::Update,
            (false, true) => Self::Start,
            (false, false) => Self::Unchanged,
        }
    }
}

/// How the wait has ended.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// What has become of the version.
    pub result: End,
    /// The cause, or what to do next.
    pub why: String,
}

/// Completes the sentence "version 2 of job web …".
impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.why.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", self.result.label(), self.why)
    }
}

/// What has become of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The cluster has returned to the last good version.
    RolledBack,
    /// Another command has put a newer version.
    Replaced,
    /// Its program has exited with 0, and is not restarted.
    Finished,
    /// Its program has failed, and is not restarted.
    Failed,
    /// Another command has stopped the job.
    Stopped,
    /// The cluster is held, so nothing starts.
    Stored,
    /// Its count is 0, and its instances have ended.
    ScaledToZero,
    /// It is the last good version.
    Healthy,
    /// The command has changed nothing.
    Unchanged,
    /// All instances are new.
    Restarted,
    /// No instance has outdated files.
    Rendered,
    /// No instance has a better worker.
    Rebalanced,
    /// Nothing goes on before a resume.
    Paused,
    /// Its canaries are healthy.
    AwaitsPromotion,
    /// It is good, and has made no progress within its deadline.
    Degraded,
    /// Its update has made no progress within its deadline.
    Halted,
    /// It keeps failing, and there is nothing to roll back to.
    Unhealthy,
    /// Its registration as a deployment was refused.
    NoDeployment,
    /// An instance cannot be replaced.
    RestartBlocked,
    /// An instance cannot be moved.
    RebalanceBlocked,
}

impl End {
    /// Whether the command has succeeded.
    pub fn is_success(self) -> bool {
        match self {
            Self::Finished
            | Self::Stored
            | Self::ScaledToZero
            | Self::Healthy
            | Self::Unchanged
            | Self::Restarted
            | Self::Rendered
            | Self::Rebalanced
            | Self::AwaitsPromotion => true,
            Self::RolledBack
            | Self::Replaced
            | Self::Failed
            | Self::Stopped
            | Self::Paused
            | Self::Degraded
            | Self::Halted
            | Self::Unhealthy
            | Self::NoDeployment
            | Self::RestartBlocked
            | Self::RebalanceBlocked => false,
        }
    }

    /// The released words, for machine-readable output.
    pub fn name(self) -> &'static str {
        match self {
            Self::RolledBack => "went back",
            Self::Replaced => "was replaced",
            Self::Finished => "has finished",
            Self::Failed => "has failed",
            Self::Stopped => "was stopped",
            Self::Stored => "is stored",
            Self::ScaledToZero => "has no instances",
            Self::Healthy => "is healthy",
            Self::Unchanged => "is healthy, and was in force already",
            Self::Restarted => "is restarted",
            Self::Rendered => "is healthy with its current templates",
            Self::Rebalanced => "is rebalanced",
            Self::Paused => "is paused",
            Self::AwaitsPromotion => "waits for promotion",
            Self::Degraded => "has unhealthy instances",
            Self::Halted => "has halted",
            Self::Unhealthy => "does not get healthy",
            Self::NoDeployment => "is no deployment",
            Self::RestartBlocked => "is not restarted yet",
            Self::RebalanceBlocked => "is not rebalanced yet",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::RolledBack => "rolled back",
            Self::Unchanged => "is healthy and unchanged",
            other => other.name(),
        }
    }
}

/// Whether a task runs what the newest version runs.
pub fn is_newest(task: &Task, reply: &GetJobReply) -> bool {
    let spec_of = |number| reply.versions.iter().find(|it| it.version == number)?.spec.as_ref();
    let own = task.instance.as_ref().and_then(|instance| spec_of(instance.version));
    own.zip(reply.versions.last().and_then(|it| it.spec.as_ref())).is_some_and(|(own, newest)| is_alike(own, newest))
}

/// Whether all canaries are healthy, and nothing else happens before the version is promoted.
pub fn is_held(job: &Job, reply: &GetJobReply) -> bool {
    let spec = newest(reply);
    // A server asks this for each query of a job, and the rest compares pairs of instances.
    if job.good_version == job.version || !awaits_promotion(job, &spec) {
        return false;
    }
    let canaries = spec.service.as_ref().and_then(|it| it.update.as_ref()).map_or(0, |update| update.canary);
    let serving = reply.instances.iter().filter(|task| health(task) == Health::Healthy);
    // A canary has proved itself when its predecessor is retired.
    let is_alone = |task: &&Task| {
        let is_other = |other: &&Task| other.id != task.id && task::name(other) == task::name(task);
        !reply.instances.iter().filter(is_other).any(|other| health(other) == Health::Healthy)
    };
    let proven = serving.filter(|task| is_newest(task, reply)).filter(is_alone).count() as u32;
    proven >= canaries.min(wanted(job, &spec)).max(1)
}

/// The version that stands for `version` after the scales that have followed it, so that an autoscaler fails no deploy.
/// One scale does replace another, and a scale to 0 ends an update.
pub fn after_scales(reply: &GetJobReply, (mut version, goal): (u64, Goal)) -> u64 {
    let spec_of = |number: u64| reply.versions.iter().find(|it| it.version == number)?.spec.as_ref();
    let is_scale = |number: u64| {
        let Some((before, after)) = spec_of(number - 1).zip(spec_of(number)) else { return false };
        let Some(count) = after.service.as_ref().map(|service| service.count) else { return false };
        let mut scaled = before.clone();
        if let Some(service) = &mut scaled.service {
            service.count = count;
        }
        count > 0 && scaled == *after
    };
    if goal == Goal::Update && version > 0 && is_scale(version) {
        return version;
    }
    while is_scale(version + 1) {
        version += 1;
    }
    version
}

/// `None` while the wait goes on. Attempts up to the token `before` predate it, so their failures do not count.
pub fn outcome(job: &Job, reply: &GetJobReply, (version, goal): (u64, Goal), before: u64) -> Option<Outcome> {
    let end = |result, why: &str| Some(Outcome { result, why: why.into() });
    let (name, spec) = (&job.name, newest(reply));
    let version = after_scales(reply, (version, goal));
    if job.version != version {
        let why = reply.versions.last().and_then(|now| now.why.split_once(": ")).map_or("", |(_, why)| why);
        return match job.gone_back_from == version {
            true => end(End::RolledBack, why),
            false => end(End::Replaced, &format!("version {} is current", job.version)),
        };
    }
    match &job.finished {
        Some(exit) if exit.code == Some(0) => return end(End::Finished, ""),
        Some(exit) => return end(End::Failed, &format!("it {}", cairn_model::problems::exit_text(exit))),
        None => {}
    }
    if job.stopped {
        return end(End::Stopped, "");
    }
    if reply.is_held {
        return end(End::Stored, cairn_model::rules::restore::IS_HELD);
    }
    if is_suspending(reply) {
        return None;
    }
    let live = || reply.instances.iter().filter(|task| !is_ended(task));
    if spec.service.as_ref().is_some_and(|service| service.count == 0 && !service.on_all_workers) {
        // An unreachable instance cannot confirm its stop, so do not wait for it.
        if live().any(|task| health(task) != Health::Unreachable) {
            return None;
        }
        return end(End::ScaledToZero, "");
    }
    let is_new = |task: &&Task| match goal {
        Goal::Restart => task.id > job.restart_up_to,
        Goal::NewFiles => !has_old_files(task),
        Goal::Update | Goal::Unchanged | Goal::Start | Goal::Rebalance => true,
    };
    let is_restart = matches!(goal, Goal::Restart | Goal::NewFiles);
    let healthy = live().filter(|task| health(task) == Health::Healthy).filter(is_new).count() as u32;
    let has_old = live().any(|task| !is_new(&task) && health(task) == Health::Healthy);
    let is_complete = healthy >= wanted(job, &spec).max(1) && !has_old;
    let is_complete = is_complete && (goal != Goal::Rebalance || job.rebalance_up_to == 0);
    if job.good_version == version && (is_complete || goal == Goal::Update && healthy > 0 && job.asked_ms == 0) {
        return match goal {
            Goal::Update | Goal::Start => end(End::Healthy, ""),
            Goal::Unchanged => end(End::Unchanged, ""),
            Goal::Restart => end(End::Restarted, ""),
            Goal::NewFiles => end(End::Rendered, ""),
            Goal::Rebalance => end(End::Rebalanced, ""),
        };
    }
    if job.paused && (job.good_version != version || job.asked_ms > 0 || is_restart || goal == Goal::Rebalance) {
        return end(End::Paused, &format!("cairn job resume {name}"));
    }
    if is_held(job, reply) {
        return end(End::AwaitsPromotion, &format!("cairn job promote {name}, or: cairn job revert {name}"));
    }
    if let Some(status) = job.status.as_ref().filter(|status| !status.halted.is_empty()) {
        let result = if job.good_version == version && healthy > 0 { End::Degraded } else { End::Halted };
        return end(result, &format!("{}. It goes on when it can; see: cairn job status {name}", status.halted));
    }
    // With a good version that runs something else, the cluster ends a failing update by itself.
    let good = reply.versions.iter().find(|it| it.version == job.good_version).and_then(|it| it.spec.as_ref());
    if good.is_some_and(|good| good.service.is_some() && !is_alike(good, &spec)) {
        return None;
    }
    if let Some(error) = job.rollout.as_ref().map(|rollout| &rollout.hook_error).filter(|error| !error.is_empty()) {
        return end(End::Unhealthy, &format!("{error}; see: cairn job logs {name}"));
    }
    if let Some(why) = job.rollout.as_ref().and_then(|rollout| rollout.trial_failure()) {
        return end(End::Unhealthy, &format!("its actors do not start: {why}"));
    }
    if let Some(rollout) = job.rollout.as_ref().filter(|rollout| rollout.is_deployment_refused) {
        return end(End::NoDeployment, &rollout.deployment_error);
    }
    if let Some(status) = job.status.as_ref().filter(|it| is_restart && !it.blocked.is_empty()) {
        return end(End::RestartBlocked, &status.blocked);
    }
    if let Some(status) = job.status.as_ref().filter(|it| goal == Goal::Rebalance && !it.blocked.is_empty()) {
        return end(End::RebalanceBlocked, &status.blocked);
    }
    let failing = live().find(|task| is_newest(task, reply) && fails(task, before))?;
    let text = format!("{} keeps failing, and is still being retried: {}", task::name(failing), trouble(failing));
    end(End::Unhealthy, &text)
}

/// Whether a task's attempts after the token `after` have failed often enough to need an operator's attention.
fn fails(task: &Task, after: u64) -> bool {
    let by_itself =
        |reason| matches!(reason, Reason::Exited | Reason::TimedOut | Reason::NotStarted | Reason::Unhealthy);
    let exits = task.attempts.iter().filter(|one| one.token > after).filter_map(|attempt| attempt.exit.as_ref());
    health(task) != Health::Healthy && exits.filter(|exit| by_itself(exit.reason())).count() as u32 >= UPDATE_FAILURES
}

/// Whether a user's order is going to suspend the VM, and so to stop its job.
pub fn is_suspending(reply: &GetJobReply) -> bool {
    reply
        .volume
        .iter()
        .flat_map(|volume| &volume.orders)
        .any(|order| order.verb() == volume_order::Verb::Suspend && order.id > 0)
}

/// The token of the newest attempt of any instance; 0 without one.
pub fn last_attempt(instances: &[Task]) -> u64 {
    instances.iter().flat_map(|task| &task.attempts).map(|attempt| attempt.token).max().unwrap_or(0)
}
