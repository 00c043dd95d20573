//! What happens in each place of a service, and when an update has succeeded or failed.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::limits::{EXIT_MESSAGE_BYTES_MAX, RETIRE_PAUSE, UPDATE_FAILURES, UPDATE_PATIENCE};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{ChangeInstances, Replacement, ServiceStatus, Task, TaskPhase};
use cairn_model::time::ClusterTime;
use cairn_state::{publish, service, task, worker};

use super::fit::{Room, Way};
use super::prepare::{Preparations, Readiness};
use super::view::{Seen, ServiceView, Version, is_port_refusal};
use super::{Condition, fit, prepare, rebalance};

/// How often an unsettled service is reconsidered. Free capacity and missing keys can appear without any change to the
/// job.
const UNSETTLED_PERIOD: Duration = Duration::from_secs(1);

/// How often the published keys are checked. Any user with permission can change them.
const KEYS_PERIOD: Duration = Duration::from_secs(10);
/// How long a place may be without a healthy instance before the replacements that wait for it count as blocked.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Returns the changes to make to a service, and when to reconsider it if there are none.
pub(super) fn decide(view: &ServiceView<'_>) -> Result<(ChangeInstances, ClusterTime), Fault> {
    let change = ChangeInstances { job: view.job.name.clone(), seen: view.job.changes, ..Default::default() };
    let preparations = Preparations::new(view);
    let mut decision = Decision { view, change, preparations, next: ClusterTime(u64::MAX), blocked: None };
    view.instances.iter().for_each(|seen| decision.tend(seen));
    if view.spec.service.is_some() && !view.job.stopped {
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
    if view.cluster.has_rollouts() && view.job.published > 0 {
        let places = view.instances.chunk_by(|one, other| one.instance.place == other.instance.place);
        let places = places.map(|place| place.iter().map(|seen| &seen.task));
        decision.change.republish = !publish::is_intact(view.cluster.head, view.cluster.rows, view.spec, places)?;
        decision.next = decision.next.min(view.cluster.now + KEYS_PERIOD);
    }
    let wanted = if view.is_on_all_workers() { view.wanted.len() as u32 } else { 0 };
    let blocked = task::cut(&decision.blocked.unwrap_or_default(), EXIT_MESSAGE_BYTES_MAX).into();
    let status = ServiceStatus { wanted, blocked };
    if view.cluster.has_rollouts() && status != view.job.status.clone().unwrap_or_default() {
        decision.change.status = Some(status);
    }
    Ok((decision.change, decision.next))
}

struct Decision<'a> {
    view: &'a ServiceView<'a>,
    change: ChangeInstances,
    preparations: Preparations<'a>,
    next: ClusterTime,
    /// Why the first instance that cannot be replaced stays.
    blocked: Option<String>,
}

/// A running instance that is to be replaced.
struct Move<'a> {
    old: &'a Seen,
    version: Version,
    /// A successor that was to start beside it, and has found no worker.
    stuck: Option<&'a Seen>,
}

/// How many places have no instance yet that may be relied on.
#[derive(Default)]
struct Progress {
    /// Their instance is not healthy.
    unhealthy: u32,
    /// Of those, the ones whose predecessor still runs.
    moving: u32,
    /// Their instance is healthy, but not for `min_healthy` yet.
    unproven: u32,
    /// One that has been without a healthy instance for long.
    stalled: Option<u32>,
    /// A successor has found no worker.
    lacks_room: bool,
}

impl<'a> Decision<'a> {
    fn is_due(&mut self, at: ClusterTime) -> bool {
        let is_due = self.view.cluster.now >= at;
        if !is_due {
            self.next = self.next.min(at);
        }
        is_due
    }

    fn retire(&mut self, seen: &Seen) {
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
            let is_reachable = seen.task.phase() == TaskPhase::Running && !seen.instance.ports.is_empty();
            // The pause lets clients move to another instance. Without one it would only lengthen the gap.
            let is_last = is_awaited && self.view.job.published == 0;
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
        let is_done = |place: &u32| view.in_place(*place).any(|it| it.counts() && it.is_newest && view.is_proven(it));
        let is_complete = view.wanted.iter().all(is_done);
        let is_empty = view.wanted.is_empty();
        let mut room = Room::new(view);
        let is_at_stake = !is_complete || view.is_on_all_workers() && is_empty;
        if view.may_roll_back
            && is_at_stake
            && !view.job.paused
            && let Some(why) = self.failure(&room)?
        {
            self.change.go_back = why;
            return Ok(());
        }
        let awaits_promotion = view.may_roll_back && service::awaits_promotion(view.job, view.spec);
        let is_tested = !is_empty || view.good.is_some() && !view.may_roll_back;
        self.change.is_good =
            is_complete && is_tested && !awaits_promotion && view.job.good_version != view.job.version;

        let is_hook_pending = self.run_hook()?;
        let has_newest = |place: &u32| view.in_place(*place).any(|seen| seen.is_newest && seen.is_wanted());
        let mut quota = match () {
            () if is_hook_pending || view.job.paused => 0,
            () if awaits_promotion => {
                view.update.canary.saturating_sub(view.wanted.iter().filter(|it| has_newest(it)).count() as u32)
            }
            () => u32::MAX,
        };
        let (mut progress, mut moves) = (Progress::default(), Vec::new());
        for place in view.wanted.iter().copied() {
            let is_released = has_newest(&place) || quota > 0;
            quota -= u32::from(!has_newest(&place) && is_released);
            let version = if is_released { Version::Newest } else { Version::Good };
            let may_begin = is_released || self.may_begin_good(place, is_hook_pending);
            moves.extend(self.settle(place, version, may_begin, &mut progress)?);
        }
        if !is_complete || !moves.is_empty() {
            self.next = self.next.min(view.cluster.now + UNSETTLED_PERIOD);
        } else if view.job.rebalance_up_to > 0 && quota > 0 && progress.unhealthy == 0 && self.change.retire.is_empty()
        {
            rebalance::choose(view, &mut self.change)?;
        }
        // Those that serve nothing go first.
        moves.sort_by_key(|one| (one.stuck.is_none(), one.old.is_healthy(), !one.old.must_leave()));
        moves.iter().try_for_each(|one| self.replace(one, &mut room, &mut progress))?;
        self.retire_surplus(is_complete && !awaits_promotion, progress.lacks_room)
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

    /// Starts `update.before` if it is due, and returns whether the newest version has to wait for a hook.
    fn run_hook(&mut self) -> Result<bool, Fault> {
        let view = self.view;
        // The hook of a replaced version runs to its end: a migration is not interrupted, and two never overlap.
        let is_free = service::hook(view.cluster.rows, view.job)?.as_ref().is_none_or(task::is_ended);
        let Some(rollout) = view.job.rollout.as_ref().filter(|rollout| !rollout.hook_succeeded) else {
            return Ok(!is_free && (view.may_roll_back || view.good.is_none()));
        };
        self.change.begin_hook = rollout.hook == 0 && is_free && !view.job.paused && !view.wanted.is_empty();
        Ok(true)
    }

    fn may_begin_good(&self, place: u32, is_hook_pending: bool) -> bool {
        let view = self.view;
        let Some(good) = view.good.as_ref().and_then(|good| good.service.as_ref()) else { return false };
        let is_cold = view.may_roll_back && view.job.rollout.as_ref().is_some_and(|rollout| rollout.is_cold);
        let is_new_place = is_hook_pending && !good.on_all_workers && place >= good.count;
        !is_cold && !is_new_place && good.on_all_workers == view.is_on_all_workers()
    }

    fn begin(&mut self, place: u32, version: Version) {
        match version {
            Version::Newest => self.change.begin.push(place),
            Version::Good => self.change.begin_good.push(place),
        }
    }

    /// Does what needs no room in one place, and returns the running instance that is to be replaced, if any.
    fn settle(
        &mut self,
        place: u32,
        version: Version,
        may_begin: bool,
        progress: &mut Progress,
    ) -> Result<Option<Move<'a>>, Fault> {
        let view = self.view;
        let is_right =
            |seen: &Seen| (seen.is_newest || version == Version::Good) && !seen.must_leave() && !view.is_outdated(seen);
        let (right, wrong): (Vec<&Seen>, Vec<&Seen>) =
            view.in_place(place).filter(|seen| seen.counts()).partition(|seen| is_right(seen));
        if let Some(kept) = right.iter().find(|seen| seen.is_healthy()) {
            let is_proven = self.is_due(view.proven_at(kept)) && !view.awaits_registration(kept);
            progress.unproven += u32::from(!is_proven);
            let others = right.iter().filter(|seen| seen.task.id != kept.task.id);
            // The predecessor takes the address back if the successor fails early.
            others.chain(wrong.iter().filter(|it| is_proven || !it.is_healthy())).for_each(|seen| self.retire(seen));
            return Ok(None);
        }
        let old = wrong.iter().copied().filter(|seen| seen.worker > 0).min_by_key(|seen| !seen.is_healthy());
        if may_begin || !right.is_empty() {
            wrong
                .iter()
                .filter(|seen| old.is_none_or(|old| old.task.id != seen.task.id))
                .for_each(|it| self.retire(it));
        }
        if let Some(successor) = right.first() {
            let is_stuck = successor.worker == 0 && successor.exits().all(|(_, exit)| is_port_refusal(exit));
            if let Some(old) = old.filter(|_| is_stuck) {
                return Ok(Some(Move { old, version, stuck: Some(successor) }));
            }
            if old.is_none() && view.awaits_shrinking(successor) {
                return Ok(None);
            }
            progress.unhealthy += 1;
            progress.moving += u32::from(old.is_some());
            let since = ClusterTime(successor.task.submitted_ms.max(successor.instance.health_since_ms));
            if view.cluster.now >= since + STALLED_AFTER + successor.start_period() {
                progress.stalled.get_or_insert(place);
                if let Some(old) = old.filter(|_| !view.may_roll_back) {
                    self.blocked
                        .get_or_insert(format!("{} stays, since its successor does not get healthy", old.name()));
                }
            }
            return Ok(None);
        }
        if let Some(missing) = self.awaited(place).filter(|_| old.is_none()) {
            progress.unhealthy += 1;
            let (name, worker) = (missing.name(), missing.worker);
            self.blocked.get_or_insert(format!(
                "{name} waits for worker {worker}, for at most a minute after the cluster's outage"
            ));
            return Ok(None);
        }
        if !may_begin || old.is_some() {
            return Ok(old.filter(|_| may_begin).map(|old| Move { old, version, stuck: None }));
        }
        // A single instance ends with its lease or stays with its volume, however silent its worker is.
        let new = view.prototype(version, place)?;
        let blocks = |seen: &&Seen| {
            seen.worker > 0 && (service::is_single(&seen.task) || service::is_single(&new) && !seen.is_silent())
        };
        progress.unhealthy += 1;
        match (view.in_place(place).find(blocks), fit::beyond_limits(view.cluster, &new)?) {
            (Some(seen), _) if seen.is_silent() && service::lasts(&seen.task) => {
                progress.stalled.get_or_insert(place);
                let text =
                    format!("{} waits for worker {}, which is silent and has its volume", seen.name(), seen.worker);
                self.blocked.get_or_insert(text);
            }
            (Some(seen), _) if seen.is_silent() && !task::disconnect(&seen.task).is_zero() => {
                progress.stalled.get_or_insert(place);
                self.blocked.get_or_insert(format!(
                    "{} may still run on the silent worker {}, until its `disconnect` has passed",
                    seen.name(),
                    seen.worker
                ));
            }
            (Some(_), _) => {}
            (None, Some(why)) => drop(self.blocked.get_or_insert(format!("{}/{place}: {why}", view.job.name))),
            (None, None) => self.begin(place, version),
        }
        Ok(None)
    }

    /// The instance of a place that is not replaced yet after an outage: the first workers to return would get all
    /// instances. An operator's update, restart or lower count ends the wait.
    fn awaited(&self, place: u32) -> Option<&'a Seen> {
        let view = self.view;
        let missing = view.in_place(place).filter(|seen| seen.may_return()).last()?;
        let is_surplus = |seen: &Seen| seen.is_wanted() && !view.wanted.contains(&seen.instance.place);
        let is_awaited = service::is_awaited(view.cluster.head, view.cluster.worker(missing.worker)?, view.cluster.now)
            && !service::is_single(&missing.task)
            && !view.may_roll_back
            && missing.task.id > view.job.restart_up_to
            && (view.is_on_all_workers() || !view.instances.iter().any(is_surplus));
        is_awaited.then_some(missing)
    }

    /// Begins a replacement if it is its turn and its successor has room.
    fn replace(&mut self, one: &Move<'_>, room: &mut Room<'_>, progress: &mut Progress) -> Result<(), Fault> {
        let (view, Move { old, version, stuck }) = (self.view, one);
        if old.must_leave() && old.task.options.as_ref().is_some_and(|options| options.guest.is_some()) {
            // A drain powers a VM off, although it can start nowhere else.
            self.retire(old);
            return Ok(());
        }
        let parallel = view.update.parallel.max(1);
        let busy = progress.unhealthy + progress.unproven;
        let busy_beside = match () {
            () if old.must_leave() => progress.moving,
            // The old instances keep running meanwhile, so the default `min_healthy` need not slow the update down.
            () if view.update.min_healthy_ms.is_none() => progress.unhealthy,
            () => busy,
        };
        // An instance that serves nothing is no loss, and may need the others' new version to become healthy.
        let is_turn = |busy: u32| busy < parallel || !old.is_healthy();
        if stuck.is_none() && !is_turn(busy_beside) {
            self.note_stalled(old, progress);
            return Ok(());
        }
        let new = view.prototype(*version, old.instance.place)?;
        let has_begun = match room.replace(old, &new)? {
            Way::Beside => {
                if stuck.is_none() {
                    self.begin(old.instance.place, *version);
                }
                true
            }
            Way::After(worker) if is_turn(busy) => {
                match self.preparations.require(&new, *version, worker) {
                    Readiness::Ready => {
                        stuck.iter().for_each(|stuck| self.retire(stuck));
                        self.replace_after(old, *version, worker);
                    }
                    Readiness::UnderWay => {}
                    Readiness::Failing(why) => {
                        self.blocked.get_or_insert(format!("{} stays, and has no successor: {why}", old.name()));
                    }
                }
                true
            }
            Way::After(_) => {
                self.note_stalled(old, progress);
                false
            }
            Way::Soon => false,
            Way::Blocked(why) => {
                progress.lacks_room |= room.lacks(&new)?.is_none();
                let verb = if old.must_leave() { "moved" } else { "replaced" };
                let text = format!("{} stays on worker {}, and cannot be {verb}: {why}", old.name(), old.worker);
                self.blocked.get_or_insert(text);
                false
            }
        };
        if has_begun || stuck.is_some() {
            progress.unhealthy += 1;
            progress.moving += 1;
        }
        Ok(())
    }

    /// Says what a replacement waits for, if no deadline will end the wait.
    fn note_stalled(&mut self, old: &Seen, progress: &Progress) {
        if let Some(place) = progress.stalled.filter(|_| !self.view.may_roll_back) {
            let (name, job) = (old.name(), &self.view.job.name);
            let text =
                format!("{name} is replaced only when {job}/{place} is healthy, or with a higher update.parallel");
            self.blocked.get_or_insert(text);
        }
    }

    fn replace_after(&mut self, old: &Seen, version: Version, worker: u64) {
        match self.view.cluster.has_rollouts() {
            true => {
                self.change.replace.push(Replacement { task: old.task.id, worker, is_good: version == Version::Good })
            }
            // Earlier formats have no reservations. The fit was checked, but another task may take the room.
            false => self.retire(old),
        }
    }

    /// Why the update has failed, if it has.
    fn failure(&mut self, room: &Room<'_>) -> Result<Option<String>, Fault> {
        let view = self.view;
        let rollout = view.job.rollout.clone().unwrap_or_default();
        if !rollout.hook_error.is_empty() {
            return Ok(Some(rollout.hook_error));
        }
        if rollout.is_deployment_refused {
            return Ok(Some(rollout.deployment_error));
        }
        if let Some(why) = view.newest_preparations().find_map(prepare::failure) {
            return Ok(Some(why));
        }
        let newest = || view.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        for seen in newest().filter(|seen| !seen.is_healthy()) {
            let is_refusal = |(_, exit): &(u64, &_)| is_port_refusal(exit);
            let last = seen.exits().last().filter(|last| !is_refusal(last));
            if let Some((_, exit)) = last.filter(|(_, exit)| exit.reason() == Reason::NotStarted) {
                return Ok(Some(format!("{} cannot start: {}", seen.name(), exit.message)));
            }
            if seen.failures() >= UPDATE_FAILURES {
                return Ok(Some(format!("{} has failed {} times", seen.name(), seen.failures())));
            }
        }
        let is_placed = |place: &u32| view.in_place(*place).any(|seen| seen.is_newest && seen.worker > 0);
        let unplaced = view.wanted.iter().copied().find(|place| !is_placed(place));
        if let Some(place) = unplaced.or(view.wanted.is_empty().then_some(0)) {
            let new = view.prototype(Version::Newest, place)?;
            let new = if view.wanted.is_empty() { Task { instance: None, ..new } } else { new };
            // A missing volume, for example, is not the new version's fault.
            let good = view.prototype(Version::Good, place)?;
            let is_no_better = |why: &String| fit::never_fits(view.cluster.workers, &good).as_ref() == Some(why);
            if let Some(why) = room.never_fits(&new).filter(|why| view.wanted.is_empty() || !is_no_better(why)) {
                return Ok(Some(format!("it fits on no worker: {why}")));
            }
        }
        self.overdue()
    }

    /// Why the update is past its deadline, if it is.
    fn overdue(&mut self) -> Result<Option<String>, Fault> {
        let view = self.view;
        let newest = || view.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        let Some(progress) = self.last_progress()? else { return Ok(None) };
        let deadline = Some(Duration::from_millis(view.update.deadline_ms)).filter(|deadline| !deadline.is_zero());
        let patience = deadline.unwrap_or(UPDATE_PATIENCE) + newest().map(Seen::start_period).max().unwrap_or_default();
        // The time that an instance needs to prove itself does not count.
        let has_been_healthy = newest().any(|seen| seen.is_healthy());
        if !self.is_due(progress + patience + if has_been_healthy { view.min_healthy() } else { Duration::ZERO }) {
            return Ok(None);
        }
        let seconds = patience.as_secs();
        let blocked = view.job.status.as_ref().map(|status| &status.blocked).filter(|blocked| !blocked.is_empty());
        Ok(Some(match (newest().find(|seen| !view.is_proven(seen)), blocked) {
            (_, Some(blocked)) => format!("no progress within {seconds} s: {blocked}"),
            (Some(seen), None) => match &*seen.instance.trouble {
                "" => format!("{} was not healthy within {seconds} s", seen.name()),
                trouble => format!("{} was not healthy within {seconds} s: {trouble}", seen.name()),
            },
            (None, None) => format!("no progress within {seconds} s"),
        }))
    }

    /// When the update began, or last created or placed an instance. `None` while it waits for something that has its
    /// own limit, or for an operator.
    fn last_progress(&self) -> Result<Option<ClusterTime>, Fault> {
        let view = self.view;
        let newest = || view.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        let hook = service::hook(view.cluster.rows, view.job)?;
        let is_hook_running = hook.as_ref().is_some_and(|hook| task::current(hook).is_some());
        let is_ending =
            |seen: &Seen| !seen.is_wanted() && !seen.is_silent() && seen.worker > 0 && !view.outlasts_update(seen);
        let waits_for_end = newest().any(|new| new.worker == 0 && view.in_place(new.instance.place).any(is_ending));
        let has_canaries = service::awaits_promotion(view.job, view.spec);
        let canaries = view.wanted.len().min(view.update.canary as usize);
        let awaits_operator = has_canaries
            && newest().filter(|seen| seen.is_healthy() && !view.awaits_registration(seen)).count() >= canaries;
        let is_preparing = view.newest_preparations().any(|task| task::current(task).is_some())
            || newest().any(|seen| !seen.is_silent() && task::progress(&seen.task).is_some());
        if is_hook_running || waits_for_end || awaits_operator || is_preparing {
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
        let began = view.job.rollout.as_ref().map(|rollout| rollout.progress_ms);
        let retried = hook.and_then(|hook| Some(hook.attempts.last()?.ended_ms.max(hook.not_before_ms)));
        let prepared = view.newest_preparations().map(|task| task.ended_ms);
        Ok(newest().map(of_instance).chain(began).chain(retried).chain(prepared).max().map(ClusterTime))
    }
}
