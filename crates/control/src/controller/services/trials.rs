//! A service that runs actor nodes: which instance must show that it starts its actors, in an update, a revert or a restart.
//!
//! A standby runs no code of its singleton, and a kind runs none without an activation. So such an instance can be healthy
//! until its predecessor has stopped, when it is too late for a rollback.

use cairn_model::rules::service::has_old_files;
use cairn_model::time::ClusterTime;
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
    /// The instance's version.
    pub version: u64,
    /// Without health it is tried only if its actors have failed to start. That may be why its check fails.
    pub is_healthy: bool,
    /// The actor nodes of an instance that it is to replace.
    pub predecessors: Vec<String>,
}

impl ServiceView<'_> {
    /// Whether a revert, a restart or a changed template replaces an instance.
    pub(super) fn awaits_successor(&self, seen: &Seen) -> bool {
        seen.task.id <= self.job.restart_up_to || has_old_files(&seen.task) || !seen.is_newest && self.is_reverting()
    }

    /// Whether an instance has actor nodes, and no trial has passed. A release that has been good needs one only while
    /// it replaces instances, because its data or its configuration may have changed since.
    pub(super) fn awaits_actor_trial(&self, seen: &Seen) -> bool {
        let Some(rollout) = &self.job.rollout else { return false };
        let has_passed = rollout.trial.is_some() && rollout.trial_failure().is_none();
        let is_successor = self.first_replaced.is_some_and(|id| id < seen.task.id) && !self.awaits_successor(seen);
        let is_new = seen.is_newest && (self.may_roll_back || self.good.is_none() || is_successor);
        is_new && !has_passed && !seen.instance.actor_nodes.is_empty()
    }

    /// Whether an instance has actors, and its version was replaced before it was good. Its health says nothing about them.
    pub(super) fn is_untried(&self, seen: &Seen) -> bool {
        !seen.is_newest && !seen.instance.actor_nodes.is_empty() && seen.instance.version > self.job.good_version
    }

    /// Whether an instance has actors, and its version was rolled back. A change of the count may have followed that version.
    pub(super) fn is_rejected(&self, seen: &Seen) -> bool {
        self.is_untried(seen) && seen.instance.version <= self.job.gone_back_from
    }

    /// Whether `old` must stay, because its successor is untried.
    pub(super) fn backs_untried(&self, old: &Seen, successor: &Seen) -> bool {
        let is_older = old.instance.version < successor.instance.version;
        self.is_untried(successor) && is_older && old.is_healthy()
    }

    /// The trial comes last, so that a version that fails by itself never gets a singleton.
    pub(super) fn due_trial(&self) -> Option<Trial> {
        let rollout = self.job.rollout.as_ref().filter(|_| !self.job.paused && !self.job.stopped)?;
        if rollout.trial_failure().is_some() && self.may_roll_back && !self.update.halts {
            return None;
        }
        let candidates = self.instances.iter().filter(|seen| seen.counts() && self.awaits_actor_trial(seen));
        let due = candidates.filter_map(|seen| {
            let attempt = task::current(&seen.task)?;
            let is_due = if seen.is_healthy() {
                self.cluster.now >= self.proven_at(seen)
            } else {
                self.may_roll_back && self.cluster.now >= ClusterTime(attempt.started_ms) + self.min_healthy()
            };
            is_due.then_some((attempt.token, seen))
        });
        let (token, seen) = due.max_by_key(|(token, seen)| (seen.is_healthy(), *token))?;
        // A first version takes its actors from no better one, so it is tried until it passes.
        if !rollout.awaits_trial_of(token) && self.good.is_some() {
            return None;
        }
        let old = self.instances.iter().find(|seen| seen.counts() && !seen.is_newest);
        Some(Trial {
            task: seen.task.id,
            token,
            nodes: seen.instance.actor_nodes.clone(),
            version: seen.instance.version,
            is_healthy: seen.is_healthy(),
            predecessors: old.map(|old| old.instance.actor_nodes.clone()).unwrap_or_default(),
        })
    }

    pub(super) fn trial_failure(&self) -> Option<String> {
        let why = self.job.rollout.as_ref()?.trial_failure()?;
        if self.may_roll_back && self.update.halts {
            return Some(format!(
                "its actors do not start, and are tried again only after a job run or restart: {why}"
            ));
        }
        Some(format!("its actors do not start: {why}"))
    }
}
