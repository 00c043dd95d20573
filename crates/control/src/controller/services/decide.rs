//! One decision about a service: what each instance needs by itself, how many places get the newest version in the
//! phase of its rollout, and whether that has succeeded.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::{EXIT_MESSAGE_BYTES_MAX, RETIRE_PAUSE, UPDATE_PATIENCE};
use cairn_model::proto::v1::{ChangeInstances, ServiceStatus, Task, TaskPhase};
use cairn_model::rules::publish::is_fit;
use cairn_model::rules::service::rollout::{Event, Phase};
use cairn_model::rules::service::wanted;
use cairn_model::time::ClusterTime;
use cairn_state::{format, job, publish, restore, service, task, volume, worker};

use super::failure::Failure;
use super::fit::Room;
use super::homes::Homes;
use super::place::{Progress, fence};
use super::prepare::Preparations;
use super::view::{Seen, ServiceView, Version};
use super::{Condition, rebalance, suspects};

/// How often an unsettled service is reconsidered. Free capacity and missing keys can appear without any change to the
/// job.
pub(super) const UNSETTLED_PERIOD: Duration = Duration::from_secs(1);

/// How often the published keys are checked. Any user with permission can change them.
const KEYS_PERIOD: Duration = Duration::from_secs(10);

/// Returns the changes to make to a service, and when to reconsider it if there are none.
pub(super) fn decide(view: &ServiceView<'_>) -> Result<(ChangeInstances, ClusterTime), Fault> {
    let change = ChangeInstances { job: view.job.name.clone(), seen: view.job.changes, ..Default::default() };
    let preparations = Preparations::new(view);
    let mut decision = Decision {
        view,
        change,
        preparations,
        homes: Homes::read(view),
        next: ClusterTime(u64::MAX),
        blocked: None,
        halted: None,
    };
    view.instances.iter().for_each(|seen| decision.tend(seen));
    suspects::decide(view, &mut decision.change);
    if view.phase != Phase::Stopped {
        decision.reconcile()?;
    } else {
        decision.change.retire.extend(view.instances.iter().filter(|seen| seen.counts()).map(|seen| seen.task.id));
    }
    decision.preparations.finish(&mut decision.change);
    if view.tend_deployments(&mut decision.change)? {
        decision.next = decision.next.min(view.cluster.now + UNSETTLED_PERIOD);
    }
    if let Some(error) = view.deployment_error().filter(|_| !view.wanted.is_empty()) {
        decision.blocked = Some(error.into());
    }
    if view.instances.iter().any(|seen| seen.counts() && view.awaits_actor_trial(seen))
        && let Some(why) = view.trial_failure()
    {
        decision.blocked = Some(why);
    }
    if view.cluster.has_rollouts() && view.job.published > 0 {
        let places = view.instances.chunk_by(|one, other| one.instance.place == other.instance.place);
        let places = places.map(|place| place.iter().map(|seen| &seen.task));
        decision.change.republish =
            !publish::is_intact(view.cluster.head, view.cluster.rows, (view.job, view.spec), places)?;
        decision.next = decision.next.min(view.cluster.now + KEYS_PERIOD);
    }
    let wanted = if view.is_on_all_workers() { view.wanted.len() as u32 } else { 0 };
    let halted = decision.halted.filter(|_| view.cluster.head.format >= format::RELEASES);
    let [blocked, halted] =
        [decision.blocked, halted].map(|why| task::cut(&why.unwrap_or_default(), EXIT_MESSAGE_BYTES_MAX).into());
    let status =
        ServiceStatus { wanted, blocked, halted, homes: decision.homes.all, returns_to: decision.homes.returns_to };
    if view.cluster.has_rollouts() && status != view.job.status.clone().unwrap_or_default() {
        decision.change.status = Some(status);
    }
    Ok((decision.change, decision.next))
}

pub(super) struct Decision<'a> {
    pub(super) view: &'a ServiceView<'a>,
    pub(super) change: ChangeInstances,
    pub(super) preparations: Preparations<'a>,
    homes: Homes,
    next: ClusterTime,
    /// Why the first instance that cannot be replaced stays.
    pub(super) blocked: Option<String>,
    halted: Option<String>,
}

impl<'a> Decision<'a> {
    pub(super) fn is_due(&mut self, at: ClusterTime) -> bool {
        let is_due = self.view.cluster.now >= at;
        if !is_due {
            self.next = self.next.min(at);
        }
        is_due
    }

    pub(super) fn retire(&mut self, seen: &Seen) {
        self.change.retire.push(seen.task.id);
    }

    /// Does what depends on one instance alone.
    fn tend(&mut self, seen: &Seen) {
        let (cluster, id) = (self.view.cluster, seen.task.id);
        let is_awaited = self.view.in_place(seen.instance.place).any(|other| other.worker == 0 && other.is_wanted());
        // An exclusive instance ends with its worker's lease, unless it has `disconnect` or its node restarts.
        let lasts = service::lasts(&seen.task)
            || !task::disconnect(&seen.task).is_zero()
            || cluster.worker(seen.worker).is_some_and(|it| it.lease_ms > 0);
        // A deployment's retired instance has no address, but may have calls. A client waits for the end of a stopped job.
        let is_in_use = seen.is_wanted() || is_awaited || seen.instance.program != 0 || self.view.job.stopped;
        match seen.condition {
            Some(Condition::Over) => self.change.lose.push(id),
            Some(Condition::Silent) if !seen.instance.silent && lasts && is_in_use => {
                self.change.silence.push(id);
            }
            _ => {}
        }
        if seen.instance.retired_ms > 0 && !seen.task.stop_wanted && !self.view.keeps(seen) {
            let has_name = seen.task.interface.is_some();
            let is_reachable = seen.task.phase() == TaskPhase::Running && (has_name || !seen.instance.ports.is_empty());
            let has_others =
                self.view.job.published > 0 || has_name && self.view.instances.iter().any(|it| is_fit(&it.task));
            // The pause lets clients move to another instance. Without one it would only lengthen the gap.
            let is_last = is_awaited && !has_others;
            if !is_reachable || is_last || self.is_due(ClusterTime(seen.instance.retired_ms) + RETIRE_PAUSE) {
                self.change.stop.push(id);
            }
        }
        if self.restart_at(seen).is_some_and(|at| self.is_due(at)) {
            self.change.restart.push(id);
        }
    }

    /// When an attempt that has been healthy and is not is to be restarted.
    fn restart_at(&self, seen: &Seen) -> Option<ClusterTime> {
        let (cluster, instance) = (self.view.cluster, &seen.instance);
        let is_unhealthy = !instance.healthy && instance.health_since_ms > 0 && !instance.restart_wanted;
        // A worker that is draining or away would not start it again.
        let is_used = seen.counts() || !seen.task.stop_wanted && self.view.keeps(seen);
        let may_restart = is_used && worker::is_available(cluster.worker(seen.worker)?, cluster.now);
        let after = service::restart_after(seen.task.options.as_ref()?).filter(|_| is_unhealthy && may_restart)?;
        let started = ClusterTime(task::current(&seen.task)?.started_ms);
        Some((ClusterTime(instance.health_since_ms) + after).max(started + seen.start_period()))
    }

    fn reconcile(&mut self) -> Result<(), Fault> {
        let view = self.view;
        let mut room = Room::new(view);
        let is_complete = view.wanted.iter().all(|place| view.is_done(*place));
        let is_empty = view.wanted.is_empty();
        let has_restarted = !view.instances.iter().any(|seen| seen.counts() && seen.task.id <= view.job.restart_up_to);
        let is_fulfilled = is_complete && has_restarted && !(is_empty && view.is_on_all_workers());
        let is_at_stake =
            if view.may_roll_back { !is_complete || is_empty && view.is_on_all_workers() } else { !is_fulfilled };
        if is_at_stake && view.phase.takes(Event::Failed) {
            match self.failure(&mut room)? {
                Some(Failure::RollsBack(why)) => {
                    self.change.go_back = why;
                    return Ok(());
                }
                Some(Failure::Halts(why)) => self.halted = Some(why),
                None => {}
            }
        }
        let awaits_promotion = view.may_roll_back && service::awaits_promotion(view.job, view.spec);
        if view.phase.takes(Event::Proven) && !awaits_promotion {
            let is_tested = !is_empty || view.good.is_some() && !view.may_roll_back;
            let is_proven = is_complete && is_tested || view.is_proven_where_possible(&mut room)?;
            self.change.is_good = is_proven && view.job.good_version != view.job.version;
        }
        self.change.is_fulfilled = is_fulfilled && !awaits_promotion && view.job.asked_ms > 0;

        let is_hook_pending = self.run_hook()?;
        let has_newest = |place: &u32| view.in_place(*place).any(|seen| seen.is_newest && seen.is_wanted());
        // How many further places get the newest version.
        let mut quota = match view.phase {
            _ if is_hook_pending => 0,
            Phase::Stopped | Phase::Paused => 0,
            _ if awaits_promotion => {
                let is_canary = |place: &&u32| {
                    has_newest(place) && view.in_place(**place).all(|it| fence(view.cluster, it).is_none())
                };
                view.update.canary.saturating_sub(view.wanted.iter().filter(is_canary).count() as u32)
            }
            Phase::Steady | Phase::Migrating | Phase::Canary | Phase::Rolling => u32::MAX,
        };
        let (mut progress, mut moves) = (Progress::default(), Vec::new());
        for place in view.wanted.iter().copied() {
            // A canary in a place that waits for its worker would never start.
            let is_released =
                has_newest(&place) || quota > 0 && view.in_place(place).all(|it| fence(view.cluster, it).is_none());
            quota -= u32::from(!has_newest(&place) && is_released);
            let version = if is_released { Version::Newest } else { Version::Good };
            let may_begin = is_released || self.may_begin_good(place, is_hook_pending);
            moves.extend(self.settle(place, version, may_begin, &mut progress)?);
        }
        if !is_complete || !moves.is_empty() || view.awaits_dependency {
            self.next = self.next.min(view.cluster.now + UNSETTLED_PERIOD);
        } else if quota > 0 && progress.unhealthy == 0 && self.change.retire.is_empty() {
            self.homes.settle(view, &mut self.change)?;
            if self.homes.is_waiting(view) {
                self.next = self.next.min(view.cluster.now + UNSETTLED_PERIOD);
            }
            if view.job.rebalance_up_to > 0 && self.change.misplaced.is_empty() {
                rebalance::choose(view, &mut self.change)?;
            }
        }
        // Those that serve nothing go first, and then those that may yet fail: the newest untried version, and then
        // the youngest attempt.
        moves.sort_by_key(|one| {
            let is_untried = one.old.is_healthy() && view.is_untried(one.old);
            let is_on_trial = is_untried || one.old.is_healthy() && !view.is_proven(one.old);
            let youth = task::current(&one.old.task).filter(|_| is_on_trial).map(|it| (it.started_ms, it.token));
            let doubt = std::cmp::Reverse((is_untried.then_some(one.old.instance.version), youth));
            (one.old.is_healthy(), one.stuck.is_none(), doubt, !one.old.must_leave())
        });
        moves.iter().try_for_each(|one| self.replace(one, &mut room, &mut progress))?;
        self.retire_surplus(is_complete && !awaits_promotion, progress.lacks_room || view.is_crowded(&mut room)?)
    }

    /// Retires the instances of places that are not wanted.
    fn retire_surplus(&mut self, is_proven: bool, lacks_room: bool) -> Result<(), Fault> {
        let view = self.view;
        let count = view.spec.service.as_ref().map_or(0, |service| service.count);
        let is_scaled = view.job.rollout.as_ref().is_none_or(|rollout| rollout.count != count);
        // A place that only the old version has keeps its instance until the new one has proved itself, or needs the room.
        let keeps_old = match view.is_on_all_workers() {
            true => !is_proven || view.wanted.is_empty(),
            false => !is_proven && view.may_roll_back && !is_scaled && !lacks_room && !view.wanted.is_empty(),
        };
        // A lower count must not leave a service with only the places of a lost worker.
        let is_recovering = !view.is_on_all_workers() && view.wanted.iter().any(|place| view.is_recovering(*place));
        for seen in view.instances.iter().filter(|it| it.counts() && !view.wanted.contains(&it.instance.place)) {
            let may_be_needed = keeps_old && !seen.is_newest || is_recovering && seen.is_healthy();
            if view.is_on_all_workers() && seen.must_leave() && view.cluster.has_ordinary_instances(seen.worker)? {
                // It leaves last: the others may depend on it, as on a proxy or a collector of logs.
                self.next = self.next.min(view.cluster.now + UNSETTLED_PERIOD);
            } else if !may_be_needed || seen.must_leave() {
                self.retire(seen);
            }
        }
        Ok(())
    }

    /// Starts `update.before` if it is due, and returns whether the newest version has to wait for a hook or a backup.
    fn run_hook(&mut self) -> Result<bool, Fault> {
        let view = self.view;
        // The hook waits too, because it may migrate the data.
        if !cairn_state::volume::backups::awaited(view.cluster.rows, view.job, view.spec)?.is_empty() {
            return Ok(true);
        }
        // The hook of a replaced version runs to its end: a migration is not interrupted, and two never overlap.
        let is_free = service::hook(view.cluster.rows, view.job)?.as_ref().is_none_or(task::is_ended);
        let Some(rollout) = view.job.rollout.as_ref().filter(|rollout| !rollout.hook_succeeded) else {
            return Ok(!is_free && (view.may_roll_back || view.good.is_none()));
        };
        self.change.begin_hook = rollout.hook == 0
            && is_free
            && !view.job.paused
            && !view.wanted.is_empty()
            && !self.awaits_restored_databases()?;
        Ok(true)
    }

    /// At the release of a restored cluster all jobs start together, and a migration would fail without its database.
    /// So it waits a while for the services that have volumes and no migration of their own.
    fn awaits_restored_databases(&mut self) -> Result<bool, Fault> {
        let rows = self.view.cluster.rows;
        let released_ms = restore::record(rows)?.map_or(0, |record| record.released_ms);
        if released_ms == 0 || self.is_due(ClusterTime(released_ms) + UPDATE_PATIENCE) {
            return Ok(false);
        }
        for other in job::all(rows)? {
            if other.rollout.as_ref().is_some_and(|rollout| rollout.hook_succeeded)
                && wanted(&other, &job::version(rows, &other.name, other.version)?.unwrap_or_default()) > 0
                && !volume::of_job(rows, &other)?.is_empty()
            {
                let is_new = |task: &Task| task::current(task).is_some_and(|attempt| attempt.started_ms > released_ms);
                if !service::instances(rows, &other.name)?.iter().any(|task| is_new(task) && is_fit(task)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn may_begin_good(&self, place: u32, is_hook_pending: bool) -> bool {
        let view = self.view;
        let Some(good) = view.good.as_ref().and_then(|good| good.service.as_ref()) else { return false };
        let is_cold = view.may_roll_back && view.job.rollout.as_ref().is_some_and(|rollout| rollout.is_cold);
        let is_new_place = is_hook_pending && view.is_added(place);
        let is_touched = view.may_roll_back && view.touched.contains(&place);
        !is_cold && !is_new_place && !is_touched && good.on_all_workers == view.is_on_all_workers()
    }
}
