//! A service and its cluster, as the leader sees them at one moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::error_text::Cause;
use cairn_model::ids::NodeId;
use cairn_model::limits::{DEPENDENCY_PATIENCE, INSTANCES_MAX, MIN_HEALTHY, OUTAGE_PATIENCE, OUTAGE_RECONNECT};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{Exit, Head, Instance, Job, JobSpec, Task, Update, Worker};
use cairn_model::rules::scheduling;
use cairn_model::rules::service::rollout::Phase;
use cairn_model::rules::service::{has_old_files, is_alike, release};
use cairn_model::time::ClusterTime;
use cairn_state::service::silent_from;
use cairn_state::table::View;
use cairn_state::volume::drain;
use cairn_state::{format, job, service, task, template, volume, worker};

use super::{Condition, condition, fit, suspects};
use crate::controller::Workers;
use crate::scheduler::{Obstacle, Unfit, obstacle};

/// The time that workers get to render templates again after a service has got an address back.
const RENDERING: Duration = Duration::from_secs(3);

/// What all services share.
pub(super) struct Cluster<'a> {
    pub(super) head: &'a Head,
    pub(super) rows: &'a View,
    pub(super) now: ClusterTime,
    /// The workers that are members, and those that were removed. Both are sorted by id.
    pub(super) workers: &'a [Worker],
    pub(super) removed: &'a [Worker],
    /// Workers are still finding the cluster again after an outage.
    pub(super) is_reconnecting: bool,
}

fn find(workers: &[Worker], id: u64) -> Option<&Worker> {
    workers.binary_search_by_key(&id, |worker| worker.id).ok().map(|at| &workers[at])
}

impl<'a> Cluster<'a> {
    pub(super) fn new(head: &'a Head, rows: &'a View, now: ClusterTime, workers: &'a Workers) -> Self {
        let is_reconnecting = now + (OUTAGE_PATIENCE - OUTAGE_RECONNECT) < ClusterTime(head.patient_until_ms);
        Self { head, rows, now, workers: &workers.members, removed: &workers.removed, is_reconnecting }
    }

    /// Of any worker, a removed one included.
    pub(super) fn condition(&self, id: u64) -> Option<Condition> {
        let member = self.worker(id);
        Some(condition(member.or_else(|| find(self.removed, id))?, member.is_some(), self.now, self.is_reconnecting))
    }

    pub(super) fn has_rollouts(&self) -> bool {
        self.head.format >= format::ROLLOUTS
    }

    pub(super) fn worker(&self, id: u64) -> Option<&'a Worker> {
        find(self.workers, id)
    }

    /// A worker's id and name, for a message.
    pub(super) fn title(&self, id: u64) -> String {
        self.worker(id).or_else(|| find(self.removed, id)).map_or(id.to_string(), scheduling::title)
    }

    /// Whether a member runs instances of services that have a number as their count.
    pub(super) fn has_ordinary_instances(&self, id: u64) -> Result<bool, Fault> {
        let is_ordinary = |task: &Task| task.instance.as_ref().is_some_and(|instance| instance.pinned_to == 0);
        Ok(self.worker(id).is_some() && task::of_worker(self.rows, NodeId(id))?.iter().any(is_ordinary))
    }

    /// Whether workers are still coming back after a time without a leader.
    pub(super) fn awaits_workers(&self) -> bool {
        self.now.0 < self.head.patient_until_ms && self.workers.iter().any(|worker| self.now >= silent_from(worker))
    }
}

/// An instance that has not ended.
pub(super) struct Seen {
    pub(super) task: Task,
    pub(super) instance: Instance,
    /// The instance matches the job's newest version.
    pub(super) is_newest: bool,
    /// The worker of its attempt; 0 if it has none.
    pub(super) worker: u64,
    pub(super) condition: Option<Condition>,
}

impl Seen {
    /// Nothing has asked it to end.
    pub(super) fn is_wanted(&self) -> bool {
        self.instance.retired_ms == 0 && !self.task.stop_wanted
    }

    /// Whether the instance fills its place: it has an address, or is due to get one.
    pub(super) fn counts(&self) -> bool {
        self.is_wanted() && !self.is_silent()
    }

    pub(super) fn is_silent(&self) -> bool {
        self.instance.silent || matches!(self.condition, Some(Condition::Silent | Condition::Over))
    }

    /// It counts again if its worker is heard from.
    pub(super) fn may_return(&self) -> bool {
        self.is_wanted() && self.is_silent() && self.condition != Some(Condition::Over)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.instance.healthy && !self.instance.restart_wanted && self.task.preempted_by == 0
    }

    pub(super) fn must_leave(&self) -> bool {
        self.condition == Some(Condition::Leaves)
    }

    pub(super) fn name(&self) -> &str {
        self.task.spec.as_ref().map_or("", |spec| &spec.name)
    }

    /// How its attempts have ended, and on which workers.
    pub(super) fn exits(&self) -> impl Iterator<Item = (u64, &Exit)> {
        self.task.attempts.iter().filter_map(|attempt| Some((attempt.worker, attempt.exit.as_ref()?)))
    }

    /// The workers on which its last attempt there found a fixed port taken.
    pub(super) fn refused_by(&self) -> impl Iterator<Item = u64> {
        let last: BTreeMap<u64, _> = self.task.attempts.iter().map(|it| (it.worker, it.exit.as_ref())).collect();
        last.into_iter().filter(|(_, exit)| exit.is_some_and(is_port_refusal)).map(|(worker, _)| worker)
    }

    /// How often it has failed by itself.
    pub(super) fn failures(&self) -> u32 {
        let by_itself = |reason| matches!(reason, Reason::Exited | Reason::TimedOut | Reason::Unhealthy);
        self.exits().filter(|(_, exit)| by_itself(exit.reason())).count() as u32
    }

    pub(super) fn start_period(&self) -> Duration {
        let check = self.task.options.as_ref().and_then(|options| options.health.as_ref());
        Duration::from_millis(check.map_or(0, |check| check.start_period_ms))
    }
}

/// Whether an attempt found a fixed port taken by a program that the cluster does not know.
pub(super) fn is_port_refusal(exit: &Exit) -> bool {
    exit.reason() == Reason::NotStarted && Cause::of_exit(exit) == Some(Cause::PortTaken)
}

/// Which version a new instance has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Newest,
    /// While an update is held, lost instances are replaced by what ran before it.
    Good,
}

/// One job.
pub(super) struct ServiceView<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    pub(super) job: &'a Job,
    pub(super) spec: &'a JobSpec,
    pub(super) phase: Phase,
    pub(super) update: Update,
    /// The last good version.
    pub(super) good: Option<JobSpec>,
    /// The newest version runs something else than the last good one.
    pub(super) may_roll_back: bool,
    /// In the order of their places, and then of their ids.
    pub(super) instances: Vec<Seen>,
    pub(super) preparations: Vec<Task>,
    /// The places that are to have an instance.
    pub(super) wanted: BTreeSet<u32>,
    /// Of the newest version, if that is a deployment; otherwise 0.
    pub(super) program: u64,
    /// The programs of the old deployments that are to have no instance, although they have runs.
    pub(super) dormant: BTreeSet<u64>,
    /// Some instances have changed templates, and wait for a service that those read.
    pub(super) awaits_dependency: bool,
    /// With `update.halts`: the places whose data a later version than the good one may have changed.
    pub(super) touched: BTreeSet<u32>,
    /// A restart, a changed template or the update of a version that was never good has instances left to replace.
    is_restarting: bool,
    /// The lowest id of the instances that [await a successor](Self::awaits_successor).
    pub(super) first_replaced: Option<u64>,
}

impl<'a> ServiceView<'a> {
    pub(super) fn read(cluster: &'a Cluster<'a>, job: &'a Job, spec: &'a JobSpec) -> Result<Self, Fault> {
        let version = |number| job::version(cluster.rows, &job.name, number);
        let mut alike = BTreeMap::from([(job.version, true)]);
        let tasks = service::instances(cluster.rows, &job.name)?;
        let halts = spec.service.iter().flat_map(|service| &service.update).any(|update| update.halts);
        let started = tasks.iter().filter(|task| halts && !task.attempts.is_empty()).flat_map(|task| &task.instance);
        let touched = started.filter(|it| it.version > job.good_version).map(|it| it.place).collect();
        let mut instances = Vec::with_capacity(tasks.len());
        for task in tasks.into_iter().filter(|task| !task::is_ended(task)) {
            let Some(instance) = task.instance.clone() else { continue };
            let is_newest = match alike.get(&instance.version) {
                Some(is_alike) => *is_alike,
                None => {
                    let is_alike = version(instance.version)?.is_some_and(|old| is_alike(&old, spec));
                    *alike.entry(instance.version).or_insert(is_alike)
                }
            };
            let worker = task::current(&task).map_or(0, |attempt| attempt.worker);
            let condition = match cluster.condition(worker) {
                // Not even the removal of its worker shortens the wait.
                Some(Condition::Over) if task::is_disconnected(&task) => Some(Condition::Silent),
                // It is stopped when it is the turn of its volume.
                Some(Condition::Leaves) if cluster.worker(worker).is_some_and(|it| drain::holds(it, &task)) => {
                    Some(Condition::Stays)
                }
                condition => condition,
            };
            instances.push(Seen { task, instance, is_newest, worker, condition });
        }
        let good = version(job.good_version)?.filter(|good| good.service.is_some());
        let service = spec.service.as_ref().filter(|_| !job.stopped);
        let mut view = Self {
            cluster,
            job,
            spec,
            phase: Phase::of(job, spec),
            dormant: BTreeSet::new(),
            awaits_dependency: false,
            is_restarting: false,
            first_replaced: None,
            touched,
            update: service.and_then(|service| service.update.clone()).unwrap_or_default(),
            may_roll_back: service.is_some() && good.as_ref().is_some_and(|good| !is_alike(good, spec)),
            good,
            instances,
            preparations: service::preparation::all(cluster.rows, job)?,
            program: service::program_of(spec),
            wanted: (0..service.map_or(0, |service| service.count)).collect(),
        };
        if view.is_on_all_workers() {
            view.wanted = view.matching_workers()?;
        }
        let counted = || view.instances.iter().filter(|seen| seen.counts());
        let has_old_files = counted().any(|seen| has_old_files(&seen.task));
        let is_replaced = |seen: &Seen| {
            seen.task.id <= job.restart_up_to || view.good.is_none() && !seen.is_newest && seen.is_healthy()
        };
        view.is_restarting = has_old_files || counted().any(is_replaced);
        view.first_replaced = counted().filter(|seen| view.awaits_successor(seen)).map(|seen| seen.task.id).min();
        view.awaits_dependency = has_old_files && view.is_dependency_away()?;
        view.dormant = view.find_dormant()?;
        Ok(view)
    }

    /// Whether a service whose addresses the templates read has just lost some, or got them back. Restarting for the
    /// loss would mean a second restart for the return, and none may be needed.
    fn is_dependency_away(&self) -> Result<bool, Fault> {
        let Cluster { rows, now, .. } = *self.cluster;
        for name in template::restarted_by(self.spec) {
            let Some(other) = job::find(rows, &name)?.filter(|other| other.published_ms > 0) else { continue };
            let is_short = other.published < service::wanted(&other, &job::spec(rows, &other)?).into()
                || service::outline(rows, &name)?.iter().any(cairn_state::publish::is_withheld);
            if now < ClusterTime(other.published_ms) + if is_short { DEPENDENCY_PATIENCE } else { RENDERING } {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn is_on_all_workers(&self) -> bool {
        !self.job.stopped && self.spec.service.as_ref().is_some_and(|service| service.on_all_workers)
    }

    /// The workers that could run an instance if they were empty, and are online or have one.
    fn matching_workers(&self) -> Result<BTreeSet<u32>, Fault> {
        let (cluster, mut places) = (self.cluster, BTreeSet::new());
        let unpinned = Task { instance: None, ..self.prototype(Version::Newest, 0)? };
        for worker in cluster.workers.iter().filter(|worker| cluster.condition(worker.id) == Some(Condition::Stays)) {
            let Ok(place) = u32::try_from(worker.id) else { continue };
            let is_there = worker::is_available(worker, cluster.now) || self.in_place(place).any(Seen::is_wanted);
            if is_there && fit::could_ever_take(worker, &unpinned) && places.len() < INSTANCES_MAX as usize {
                places.insert(place);
            }
        }
        Ok(places)
    }

    pub(super) fn in_place(&self, place: u32) -> impl Iterator<Item = &Seen> + Clone {
        let first = self.instances.partition_point(|seen| seen.instance.place < place);
        self.instances[first..].iter().take_while(move |seen| seen.instance.place == place)
    }

    /// Whether a place's instance is on a silent worker or a suspect, and a replacement that is not healthy yet has room.
    pub(super) fn is_recovering(&self, place: u32) -> bool {
        let Cluster { workers, now, .. } = self.cluster;
        let lacks_room = |seen: &Seen| {
            let reasons = || workers.iter().map(|worker| obstacle(&seen.task, worker, *now));
            seen.worker == 0
                && reasons().all(|reason| reason.is_some())
                && reasons().any(|reason| reason.is_some_and(|it| it.is_lack_of_room()))
        };
        let is_on_suspect = |seen: &Seen| self.cluster.worker(seen.worker).is_some_and(suspects::may_be_gone);
        let is_away = |seen: &Seen| seen.may_return() || seen.counts() && is_on_suspect(seen);
        let serves = |seen: &Seen| seen.is_healthy() && !is_on_suspect(seen);
        self.in_place(place).any(|seen| is_away(seen) && !service::is_single(&seen.task))
            && !self.in_place(place).any(|seen| seen.counts() && (serves(seen) || lacks_room(seen)))
    }

    /// The task that a new instance would be, with the present state of its volume.
    pub(super) fn prototype(&self, version: Version, place: u32) -> Result<Task, Fault> {
        let (number, spec) = match (version, &self.good) {
            (Version::Good, Some(good)) => (self.job.good_version, good),
            _ => (self.job.version, self.spec),
        };
        let mut task = service::prototype(self.cluster.head, self.cluster.rows, self.job, number, spec, place)?;
        volume::attach(self.cluster.rows, &mut task)?;
        Ok(task)
    }

    /// Whether an instance runs the right program, and is to be replaced all the same.
    pub(super) fn is_outdated(&self, seen: &Seen) -> bool {
        // A replacement that has begun goes on. Otherwise the older instance would stay, and its successor be stopped.
        let has_successor = || self.in_place(seen.instance.place).any(|it| it.counts() && it.task.id > seen.task.id);
        let has_old_files = has_old_files(&seen.task) && (!self.awaits_dependency || has_successor());
        self.phase != Phase::Paused
            && (seen.task.id <= self.job.restart_up_to || has_old_files || seen.instance.is_misplaced)
    }

    /// Whether a place has come with the update, so that a rollback would remove it.
    pub(super) fn is_added(&self, place: u32) -> bool {
        let good = self.good.as_ref().filter(|_| !self.is_on_all_workers());
        good.is_some_and(|good| place >= release::rollback_count(self.job, self.spec, good))
    }

    /// Whether an instance of a place that the update adds fits nowhere yet, and is smaller than those it replaces.
    /// Waiting for it would block the replacements that free its room.
    pub(super) fn awaits_shrinking(&self, seen: &Seen) -> bool {
        let good = self.good.as_ref().and_then(|good| good.service.as_ref());
        let is_added = good.is_some_and(|good| !good.on_all_workers && seen.instance.place >= good.count);
        let is_larger =
            |old: &Seen| !old.is_newest && !worker::fits(&task::wanted(&old.task), &task::wanted(&seen.task));
        let is_short = |worker: &Worker| {
            matches!(obstacle(&seen.task, worker, self.cluster.now), Some(Obstacle::Unfit(Unfit::Short { .. })))
        };
        let fits = |worker: &Worker| obstacle(&seen.task, worker, self.cluster.now).is_none();
        self.may_roll_back
            && is_added
            && seen.task.attempts.is_empty()
            && self.instances.iter().any(is_larger)
            && self.cluster.workers.iter().any(is_short)
            && !self.cluster.workers.iter().any(fits)
    }

    pub(super) fn min_healthy(&self) -> Duration {
        self.update.min_healthy_ms.map_or(MIN_HEALTHY, Duration::from_millis)
    }

    /// Whether an instance must stay healthy for `min_healthy` before it is relied on: in an update, a revert or a
    /// restart. A rollback has nothing to prove, and neither has an instance that only moves.
    pub(super) fn is_on_trial(&self, seen: &Seen) -> bool {
        // An update that was replaced or taken back is no more proven for that.
        let is_abandoned = !seen.is_newest && seen.instance.version > self.job.good_version;
        is_abandoned || seen.is_newest && (self.may_roll_back || self.is_reverting()) || self.is_restarting
    }

    pub(super) fn is_reverting(&self) -> bool {
        self.job.rollout.as_ref().is_some_and(|rollout| rollout.origin() == Origin::Revert)
    }

    /// When a healthy instance will have proved its version and its files.
    pub(super) fn proven_at(&self, seen: &Seen) -> ClusterTime {
        let started = task::current(&seen.task).map_or(0, |attempt| attempt.started_ms);
        match self.is_on_trial(seen) {
            // Formats before 7 do not record when it became healthy.
            true => ClusterTime(seen.instance.health_since_ms.max(started)) + self.min_healthy(),
            false => ClusterTime(0),
        }
    }

    pub(super) fn is_proven(&self, seen: &Seen) -> bool {
        seen.is_healthy()
            && self.cluster.now >= self.proven_at(seen)
            && !self.awaits_registration(seen)
            && !self.awaits_actor_trial(seen)
    }
}
