//! A job that is a deployment: which instance is asked for its services, and which retired ones stay for their runs.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{ChangeInstances, JobDeployment};
use cairn_model::time::ClusterTime;
use cairn_state::workflow::dispatch;
use cairn_state::workflow::object::{self, jobs};
use cairn_state::{format, publish, service, task};

use super::view::{Seen, ServiceView};

/// A burst of due runs takes turns at the instances of old deployments. After this time without a turn, it is no burst.
const WAKE_INTERVAL: Duration = Duration::from_secs(60);

/// An instance that the leader is to ask for its services.
#[derive(Clone, Debug, PartialEq)]
pub struct Discovery {
    /// The instance's base URL, without `/discover`.
    pub url: String,
    /// The instance's name.
    pub name: String,
    /// The program and the attempt for which the result is registered.
    pub asked: JobDeployment,
    /// Why it has failed the last time.
    pub error: String,
}

impl ServiceView<'_> {
    pub(super) fn is_registered(&self, seen: &Seen) -> bool {
        self.job.deployments.iter().any(|it| it.program == seen.instance.program)
    }

    pub(super) fn awaits_registration(&self, seen: &Seen) -> bool {
        seen.instance.program != 0 && !self.is_registered(seen)
    }

    /// Whether an instance will stay for its runs once it is retired, so that its room does not become free.
    pub(super) fn outlasts_update(&self, seen: &Seen) -> bool {
        self.is_registered(seen) && seen.instance.program != self.program && !seen.task.stop_wanted
    }

    /// Drains, restarts and changed templates also replace the instances that are kept for their runs.
    fn needs_successor(&self, seen: &Seen) -> bool {
        seen.must_leave() || !seen.is_wanted() && self.is_outdated(seen)
    }

    /// The instances of a program that will go on.
    fn staying(&self, program: u64) -> impl Iterator<Item = &Seen> {
        let stays = |seen: &&Seen| !seen.task.stop_wanted && !seen.is_silent() && !self.needs_successor(seen);
        self.instances.iter().filter(move |seen| seen.instance.program == program).filter(stays)
    }

    /// Chooses the old deployments that go without instances. Those whose runs are due come first, and then those that
    /// have an instance already. An instance with calls under way is never stopped for another. If all stay busy, one
    /// more deployment gets an instance after each [`WAKE_INTERVAL`].
    pub(super) fn find_dormant(&self) -> Result<BTreeSet<u64>, Fault> {
        let awake_max = jobs::awake_max();
        if self.job.deployments.len() <= awake_max || self.cluster.head.format < format::DORMANT_DEPLOYMENTS {
            return Ok(BTreeSet::new());
        }
        let good = self.good.as_ref().map_or(0, service::program_of);
        let called = dispatch::called_deployments(self.cluster.rows)?;
        let mut ranked = Vec::new();
        let (mut busy, mut last_woken) = (0, ClusterTime(0));
        for old in self.job.deployments.iter().filter(|it| ![self.program, good].contains(&it.program)) {
            let instance = self.instances.iter().find(|it| it.instance.program == old.program && !it.task.stop_wanted);
            let is_called = called.contains(&old.id);
            if is_called && let Some(seen) = instance {
                busy += 1;
                last_woken = last_woken.max(ClusterTime(seen.instance.retired_ms));
            }
            ranked.push((is_called, instance.is_some(), old.id, old.program));
        }
        ranked.sort_unstable();
        let mut awake = busy.max(awake_max - 1);
        let is_any_waiting = ranked.iter().any(|(is_called, has_instance, ..)| *is_called && !has_instance);
        if is_any_waiting && busy == awake && self.cluster.now >= last_woken + WAKE_INTERVAL {
            awake += 1;
        }
        Ok(ranked.into_iter().rev().skip(awake).map(|(.., program)| program).collect())
    }

    /// Whether a retired instance stays, because its deployment has runs or may get some.
    pub(super) fn keeps(&self, seen: &Seen) -> bool {
        let mut healthy = self.staying(seen.instance.program).filter(|other| other.is_healthy());
        let is_needed = match seen.instance.program == self.program {
            // After a rollback it serves until a new instance does, unless that waits for its room.
            true => {
                let is_waiting = |other: &Seen| other.worker == 0 && other.is_wanted();
                // An instance on a draining worker counts too: it stays until its successor is healthy.
                let serves = |it: &Seen| it.instance.program == self.program && it.counts() && it.is_healthy();
                !self.instances.iter().any(serves) && !self.in_place(seen.instance.place).any(is_waiting)
            }
            false => !self.needs_successor(seen) || healthy.next().is_none(),
        };
        let is_dormant = self.dormant.contains(&seen.instance.program);
        is_needed && !is_dormant && self.is_registered(seen) && !seen.is_silent() && !self.wanted.is_empty()
    }

    /// Removes old deployments without runs, and gives those with runs an instance. True if any is left to look at.
    pub(super) fn tend_deployments(&self, change: &mut ChangeInstances) -> Result<bool, Fault> {
        let (good, mut has_old) = (self.good.as_ref().map_or(0, service::program_of), false);
        let may_begin = !self.wanted.is_empty() && task::may_create(self.cluster.head);
        // After a revert the release that was left takes the calls until the good one is registered again.
        let is_good_registered = self.job.deployments.iter().any(|it| it.program == good);
        let has_successor = is_good_registered || self.program == 0 || good == 0 && !self.is_reverting();
        for old in self.job.deployments.iter().filter(|it| it.program != self.program) {
            has_old = true;
            match object::first_run(self.cluster.rows, old.id)? {
                None if old.program != good && has_successor => change.undeploy.push(old.id),
                Some(_) if self.dormant.contains(&old.program) => {}
                Some(_) if may_begin && self.staying(old.program).next().is_none() => change.begin_kept.push(old.id),
                _ => {}
            }
        }
        Ok(has_old)
    }

    /// The newest attempt of the newest version, unless it was asked: a restart may have changed the files that it runs.
    pub(super) fn discovery(&self) -> Result<Option<Discovery>, Fault> {
        let port = self.spec.service.as_ref().map_or("", |service| &service.deployment);
        let known = self.job.deployments.iter().find(|it| it.program == self.program).map_or(0, |it| it.attempt);
        let serving = self.instances.iter().filter(|seen| self.program != 0 && jobs::serves(&seen.task, self.program));
        let attempts = serving
            .filter(|seen| seen.counts() && (known == 0 || !self.is_outdated(seen)))
            .filter_map(|seen| Some((task::current(&seen.task)?.token, seen)));
        let Some((attempt, seen)) = attempts.filter(|(token, _)| *token > known).max_by_key(|(token, _)| *token) else {
            return Ok(None);
        };
        let asked = JobDeployment { program: self.program, attempt, ..JobDeployment::default() };
        let (name, error) = (seen.name().into(), self.deployment_error().unwrap_or_default().into());
        Ok(publish::url(self.cluster.rows, &seen.task, port)?.map(|url| Discovery { url, name, asked, error }))
    }

    /// Why the newest version's services are not registered.
    pub(super) fn deployment_error(&self) -> Option<&str> {
        self.job.rollout.as_ref().map(|rollout| &*rollout.deployment_error).filter(|error| !error.is_empty())
    }
}
