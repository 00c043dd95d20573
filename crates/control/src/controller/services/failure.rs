//! When a rollout has failed. A version is rolled back only if the last good one would do better: a lost worker or a
//! drain is not its fault.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::{UPDATE_FAILURES, UPDATE_PATIENCE};
use cairn_model::problems::exit_text;
use cairn_model::proto::v1::Task;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::time::ClusterTime;
use cairn_state::volume::backups;
use cairn_state::{service, task};

use super::decide::Decision;
use super::fit::{self, Room};
use super::place::fence;
use super::prepare;
use super::view::{Seen, ServiceView, Version, is_port_refusal};

/// Why a rollout has failed, and what follows from that.
pub(super) enum Failure {
    RollsBack(String),
    /// There is nothing better to go back to. The rollout says so, and goes on when it can.
    Halts(String),
}

impl Decision<'_> {
    pub(super) fn failure(&mut self, room: &mut Room<'_>) -> Result<Option<Failure>, Fault> {
        let view = self.view;
        if view.may_roll_back
            && let Some(why) = view.defect(room)?
        {
            return Ok(Some(if view.update.halts { Failure::Halts(why) } else { Failure::RollsBack(why) }));
        }
        let Some(why) = self.overdue(room)? else { return Ok(None) };
        let was_halted = view.job.status.as_ref().is_some_and(|status| !status.halted.is_empty());
        Ok(match view.may_roll_back && !view.update.halts {
            false => Some(Failure::Halts(why)),
            true if let Some(why) = view.hindrance(room)? => Some(Failure::Halts(why)),
            // The end of a halt starts a new deadline.
            true => (!was_halted).then_some(Failure::RollsBack(why)),
        })
    }

    /// Why the rollout is past its deadline, if it is.
    fn overdue(&mut self, room: &mut Room<'_>) -> Result<Option<String>, Fault> {
        let view = self.view;
        let newest = || view.instances.iter().filter(|seen| seen.is_newest && seen.counts());
        let Some(progress) = view.last_progress()? else { return Ok(None) };
        let deadline = Some(Duration::from_millis(view.update.deadline_ms)).filter(|deadline| !deadline.is_zero());
        let patience = deadline.unwrap_or(UPDATE_PATIENCE) + newest().map(Seen::start_period).max().unwrap_or_default();
        // The time that an instance needs to prove itself does not count.
        let is_proving = newest().any(|seen| seen.is_healthy() && view.is_on_trial(seen));
        if !self.is_due(progress + patience + if is_proving { view.min_healthy() } else { Duration::ZERO }) {
            return Ok(None);
        }
        let seconds = patience.as_secs();
        let hook_error = view.job.rollout.as_ref().map(|rollout| &rollout.hook_error);
        let blocked =
            hook_error.into_iter().chain(view.job.status.as_ref().map(|it| &it.blocked)).find(|it| !it.is_empty());
        if let (None, Some(volume)) = (blocked, backups::awaited(view.cluster.rows, view.job, view.spec)?.first()) {
            let owner = volume.owner();
            return Ok(Some(format!("the backup of {owner} has not started within {seconds} s; see: cairn task list")));
        }
        Ok(Some(match (newest().find(|seen| !view.is_proven(seen)), blocked) {
            (_, Some(blocked)) => format!("no progress within {seconds} s: {blocked}"),
            (Some(seen), None) if seen.is_healthy() && view.awaits_actor_trial(seen) => {
                format!("the actors of {} have not started within {seconds} s; see: cairn actor nodes", seen.name())
            }
            (Some(seen), None) => {
                let place = seen.instance.place;
                let trouble = match seen.task.attempts.is_empty() {
                    true => room.obstacle(place, &view.prototype(Version::Newest, place)?)?.unwrap_or_default(),
                    false => seen.instance.trouble.clone(),
                };
                let colon = if trouble.is_empty() { "" } else { ": " };
                format!("{} was not healthy within {seconds} s{colon}{trouble}", seen.name())
            }
            (None, None) if view.wanted.is_empty() => format!("no worker has matched within {seconds} s"),
            (None, None) => format!("no progress within {seconds} s"),
        }))
    }
}

impl ServiceView<'_> {
    /// What is wrong with the newest version, if that is known before the deadline.
    fn defect(&self, room: &Room<'_>) -> Result<Option<String>, Fault> {
        let rollout = self.job.rollout.clone().unwrap_or_default();
        if !rollout.hook_error.is_empty() {
            return Ok(Some(rollout.hook_error));
        }
        if rollout.is_deployment_refused {
            return Ok(Some(rollout.deployment_error));
        }
        if let Some(why) = self.trial_failure() {
            return Ok(Some(why));
        }
        if let Some(why) = self.newest_preparations().find_map(prepare::failure) {
            return Ok(Some(why));
        }
        let newest = || self.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        for seen in newest().filter(|seen| !seen.is_healthy()) {
            let is_refusal = |(_, exit): &(u64, &_)| is_port_refusal(exit);
            let last = seen.exits().last().filter(|last| !is_refusal(last));
            if let Some((_, exit)) = last.filter(|(_, exit)| exit.reason() == Reason::NotStarted) {
                return Ok(Some(format!("{} cannot start: {}", seen.name(), exit.message)));
            }
            if seen.failures() >= UPDATE_FAILURES {
                let cause = last.map(|(_, exit)| format!(": {}", exit_text(exit))).unwrap_or_default();
                return Ok(Some(format!("{} has failed {} times{cause}", seen.name(), seen.failures())));
            }
        }
        let is_placed = |place: &u32| self.in_place(*place).any(|seen| seen.is_newest && seen.worker > 0);
        let unplaced = self.wanted.iter().copied().find(|place| !is_placed(place));
        if let Some(place) = unplaced.or(self.wanted.is_empty().then_some(0)) {
            let new = self.prototype(Version::Newest, place)?;
            let new = if self.wanted.is_empty() { Task { instance: None, ..new } } else { new };
            // A missing volume, for example, is not the new version's fault.
            let good = self.prototype(Version::Good, place)?;
            let is_no_better = |why: &String| fit::never_fits(self.cluster.workers, &good).as_ref() == Some(why);
            if let Some(why) = room.never_fits(&new).filter(|why| self.wanted.is_empty() || !is_no_better(why)) {
                return Ok(Some(format!("it fits on no worker: {why}")));
            }
        }
        Ok(None)
    }

    /// Why the last good version could have no instance in a place either.
    fn hopeless(&self, place: u32, room: &mut Room<'_>) -> Result<Option<String>, Fault> {
        if let Some(why) = self.in_place(place).find_map(|it| fence(self.cluster, it)) {
            return Ok(Some(why));
        }
        if self.is_added(place) {
            return Ok(None);
        }
        let why = room.obstacle(place, &self.prototype(Version::Good, place)?)?;
        Ok(why.map(|why| format!("{}/{place} cannot be placed: {why}", self.job.name)))
    }

    /// What keeps an update from going on, if that is nothing about its version: all instances that it has placed are
    /// proven, and a place that holds it up could not have an instance of any version.
    fn hindrance(&self, room: &mut Room<'_>) -> Result<Option<String>, Fault> {
        if self.instances.iter().any(|seen| seen.is_newest && seen.counts() && seen.worker > 0 && !self.is_proven(seen))
        {
            return Ok(None);
        }
        let mut first = None;
        for place in self.wanted.iter().copied().filter(|place| !self.is_done(*place)) {
            let is_awaited = self.in_place(place).any(|seen| seen.is_newest && seen.counts());
            match self.hopeless(place, room)? {
                None if is_awaited => return Ok(None),
                why => first = first.or(why),
            }
        }
        Ok(first)
    }

    /// Whether an update has proven instances, and its other places can have none of any version. It is then good, so
    /// that no later failure takes its instances back to a release that they have long left.
    pub(super) fn is_proven_where_possible(&self, room: &mut Room<'_>) -> Result<bool, Fault> {
        let left: Vec<u32> = self.wanted.iter().copied().filter(|place| !self.is_done(*place)).collect();
        let is_empty =
            |place: &u32| !self.in_place(*place).any(|seen| seen.counts() && (seen.worker > 0 || seen.failures() > 0));
        if !self.may_roll_back || left.len() == self.wanted.len() || !left.iter().all(is_empty) {
            return Ok(false);
        }
        for place in left {
            if self.hopeless(place, room)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the update waits for a backup that runs, or has yet to get its turn. A backup that has its turn and cannot
    /// start does not extend the deadline.
    fn awaits_backup(&self) -> Result<bool, Fault> {
        if self.job.rollout.as_ref().is_some_and(|rollout| !rollout.hook_error.is_empty()) {
            return Ok(false);
        }
        for volume in backups::awaited(self.cluster.rows, self.job, self.spec)? {
            if backups::live_task(self.cluster.rows, &volume)?.is_none_or(|it| task::current(&it).is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// When the rollout began, or last created or placed an instance. `None` while it waits for something that has its
    /// own limit, or for an operator.
    fn last_progress(&self) -> Result<Option<ClusterTime>, Fault> {
        let newest = || self.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        let hook = service::hook(self.cluster.rows, self.job)?;
        let is_hook_running = hook.as_ref().is_some_and(|hook| task::current(hook).is_some());
        let is_ending =
            |seen: &Seen| !seen.is_wanted() && !seen.is_silent() && seen.worker > 0 && !self.outlasts_update(seen);
        let is_waiting = |place: &u32| {
            let mut counted = self.in_place(*place).filter(|seen| seen.counts());
            counted.clone().next().is_none() || counted.any(|seen| seen.is_newest && seen.worker == 0)
        };
        let waits_for_end = self.wanted.iter().any(|place| is_waiting(place) && self.in_place(*place).any(is_ending));
        let has_canaries = service::awaits_promotion(self.job, self.spec);
        let canaries = self.wanted.len().min(self.update.canary as usize);
        let is_ready =
            |seen: &&Seen| seen.is_healthy() && !self.awaits_registration(seen) && !self.awaits_actor_trial(seen);
        let awaits_operator = has_canaries && newest().filter(is_ready).count() >= canaries;
        let is_preparing = self.newest_preparations().any(|task| task::current(task).is_some())
            || newest().any(|seen| !seen.is_silent() && task::progress(&seen.task).is_some());
        // The deadline of an old canary has long passed. Its end starts a new one.
        let is_canary_ending = has_canaries && self.instances.iter().any(|seen| seen.is_newest && is_ending(seen));
        if is_hook_running
            || waits_for_end
            || is_canary_ending
            || awaits_operator
            || is_preparing
            || self.awaits_backup()?
        {
            return Ok(None);
        }
        let of_instance = |seen: &Seen| {
            // A canary may be days old, and gets the time of a new instance to recover.
            let ended = seen.task.attempts.iter().map(|attempt| attempt.ended_ms).max().unwrap_or(0);
            let changed = if has_canaries { ended.max(seen.instance.health_since_ms) } else { 0 };
            let prepared = seen.task.attempts.iter().filter(|attempt| !attempt.progress.is_empty());
            let prepared = prepared.map(|attempt| attempt.started_ms).max().unwrap_or(0);
            seen.task.submitted_ms.max(seen.instance.placed_ms).max(changed).max(prepared)
        };
        let began = self.job.rollout.as_ref().map(|rollout| rollout.progress_ms);
        let retried = hook.and_then(|hook| Some(hook.attempts.last()?.ended_ms.max(hook.not_before_ms)));
        let prepared = self.newest_preparations().map(|task| task.ended_ms);
        Ok(newest()
            .map(of_instance)
            .chain(began)
            .chain([self.job.asked_ms])
            .chain(retried)
            .chain(prepared)
            .max()
            .map(ClusterTime))
    }
}
