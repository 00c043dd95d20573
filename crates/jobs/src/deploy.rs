//! The result of a job's change, as a deploy records it.

use cairn_model::proto::v1::job_change;
use cairn_model::proto::v1::{Deploy, DeployState, GetJobReply, JobChange, PutJobReply, RunPhase};

use crate::rollout::{self, End, Goal};
use crate::status::run_phase_name;

/// Describes a change that was stored. `before` is the job as it was, and `goal` is what a service must reach.
pub fn change(job: &str, before: &GetJobReply, done: PutJobReply, goal: Option<Goal>) -> JobChange {
    let PutJobReply { version, changed, run } = done;
    let stored = match goal {
        None => job_change::Goal::None,
        Some(Goal::Update) => job_change::Goal::Update,
        Some(Goal::Unchanged) => job_change::Goal::Unchanged,
        Some(Goal::Start) => job_change::Goal::Start,
        Some(Goal::Restart | Goal::NewFiles) => job_change::Goal::Restart,
        Some(Goal::Rebalance) => job_change::Goal::Rebalance,
    };
    let last_attempt = if goal == Some(Goal::Update) { 0 } else { rollout::last_attempt(&before.instances) };
    JobChange { job: job.into(), version, changed, run, goal: stored.into(), last_attempt }
}

/// Whether there is a run or a rollout to wait for.
pub fn is_awaited(change: &JobChange) -> bool {
    change.run > 0 || change.goal() != job_change::Goal::None
}

/// How a change has ended, and the same in words. `None` while it goes on.
pub fn result(change: &JobChange, now: &GetJobReply) -> Option<(DeployState, String)> {
    let JobChange { version, run, .. } = *change;
    let state = |is_success| if is_success { DeployState::Succeeded } else { DeployState::Failed };
    if !is_awaited(change) {
        return Some((DeployState::Succeeded, format!("version {version} is stored")));
    }
    let Some(job) = &now.job else { return Some((DeployState::Failed, "the job was deleted".into())) };
    let goal = match change.goal() {
        job_change::Goal::None => {
            let phase = now.runs.iter().find(|it| it.run == run).map(|it| it.phase()).unwrap_or_default();
            let text = format!("run {run} {}", run_phase_name(phase));
            return (phase != RunPhase::Running).then(|| (state(phase == RunPhase::Succeeded), text));
        }
        job_change::Goal::Update => Goal::Update,
        job_change::Goal::Unchanged => Goal::Unchanged,
        job_change::Goal::Start => Goal::Start,
        job_change::Goal::Restart => Goal::Restart,
        job_change::Goal::Rebalance => Goal::Rebalance,
    };
    let outcome = rollout::outcome(job, now, (version, goal), change.last_attempt)?;
    let state =
        if outcome.result == End::Replaced { DeployState::Superseded } else { state(outcome.result.is_success()) };
    Some((state, format!("version {version} {outcome}")))
}

/// A deploy's result in words; empty until it has ended.
pub fn result_text(deploy: &Deploy) -> String {
    match &*deploy.superseded_by {
        "" => deploy.result.clone(),
        newer => format!("superseded by deploy {newer}"),
    }
}
