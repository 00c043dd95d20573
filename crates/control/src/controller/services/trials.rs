//! A service that runs actor nodes: which instance must show that the new version starts its actors.
//!
//! A standby runs no code of its singleton, and a kind runs none without an activation. So such an instance can be healthy
//! until its predecessor has stopped, when it is too late for a rollback.

use cairn_state::task;

use super::view::{Seen, ServiceView};

/// An attempt whose actor nodes the leader is to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trial {
    /// The id of the instance's task.
    pub task: u64,
    /// The attempt's fencing token.
    pub token: u64,
    /// The names of its actor nodes.
    pub nodes: Vec<String>,
}

impl ServiceView<'_> {
    /// Whether an instance has actor nodes, and its release has neither been good nor passed a trial.
    pub(super) fn awaits_actor_trial(&self, seen: &Seen) -> bool {
        let Some(rollout) = &self.job.rollout else { return false };
        let has_passed = rollout.trial.is_some() && rollout.trial_failure().is_none();
        let is_new = seen.is_newest && (self.may_roll_back || self.good.is_none());
        is_new && !has_passed && !seen.instance.actor_nodes.is_empty()
    }

    /// The trial comes last, so that a version that fails by itself never gets a singleton.
    pub(super) fn due_trial(&self) -> Option<Trial> {
        let rollout = self.job.rollout.as_ref().filter(|_| !self.job.paused && !self.job.stopped)?;
        let is_ready = |seen: &&Seen| seen.counts() && seen.is_healthy() && self.cluster.now >= self.proven_at(seen);
        let candidates = self.instances.iter().filter(|seen| self.awaits_actor_trial(seen)).filter(is_ready);
        let attempts = candidates.filter_map(|seen| Some((task::current(&seen.task)?.token, seen)));
        let (token, seen) = attempts.max_by_key(|(token, _)| *token)?;
        let nodes = seen.instance.actor_nodes.clone();
        rollout.awaits_trial_of(token).then_some(Trial { task: seen.task.id, token, nodes })
    }

    pub(super) fn trial_failure(&self) -> Option<String> {
        Some(format!("its actors do not start: {}", self.job.rollout.as_ref()?.trial_failure()?))
    }
}
