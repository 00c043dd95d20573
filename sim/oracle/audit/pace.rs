//! An update keeps its pace: it replaces at most `update.parallel` sound instances at once, and retires one only when its
//! successor has been healthy for `min_healthy` (promised in docs/reference/services.md).
//!
//! The rules compare each service with the audit before, so they know which instances were sound when the leader decided.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Instance, Job, JobSpec, Task, Update};
use cairn_state::task;

use super::{GAP_MAX, Orders, SOON, Scene, has_volume};

const PARALLEL: &str = "an update replaces few instances at once";
const PROVEN: &str = "an instance stays until its successor is proven";

const MIN_HEALTHY: Duration = Duration::from_secs(10);

/// What the last audit has seen of a service.
pub(super) struct Pace {
    at: Duration,
    job: Job,
    parallel: u32,
    /// The highest id of its tasks.
    last_task: u64,
    /// The instances that were healthy, and whose programs answered.
    sound: Vec<Sound>,
    /// The places whose sound instance the leader has retired, and that have had no healthy one since.
    gaps: BTreeSet<u32>,
    /// The successors that have begun beside a sound instance, and have not been healthy yet, with their places.
    starting: BTreeMap<u64, u32>,
}

struct Sound {
    task: u64,
    token: u64,
    place: u32,
    version: u64,
    /// Whether it owns or borrows a volume.
    has_volume: bool,
}

/// A service now.
struct Service<'a> {
    scene: &'a Scene<'a>,
    job: &'a Job,
    update: Update,
    /// `None` if it runs on all workers.
    count: Option<u32>,
    /// Those that are neither retired nor being stopped.
    instances: Vec<(&'a Task, &'a Instance)>,
}

pub(super) fn audit(scene: &Scene<'_>, paces: &mut BTreeMap<String, Pace>) -> Result<(), Fault> {
    let mut earlier = std::mem::take(paces);
    for (job, spec) in scene.jobs.values().filter(|(job, _)| !job.stopped) {
        let Some(service) = Service::read(scene, job, spec) else { continue };
        let mut pace = service.pace();
        if let Some(before) = earlier.remove(&job.name).filter(|before| service.follows(before)) {
            service.compare(before, &mut pace)?;
        }
        paces.insert(job.name.clone(), pace);
    }
    Ok(())
}

impl<'a> Service<'a> {
    fn read(scene: &'a Scene<'a>, job: &'a Job, spec: &JobSpec) -> Option<Self> {
        let service = spec.service.as_ref()?;
        let mut instances = Vec::new();
        for task in scene.tasks.iter().filter(|task| task.job == job.name && !task.stop_wanted) {
            instances.extend(task.instance.as_ref().filter(|it| it.retired_ms == 0).map(|instance| (task, instance)));
        }
        let count = if service.on_all_workers { None } else { Some(service.count) };
        Some(Self { scene, job, update: service.update.clone().unwrap_or_default(), count, instances })
    }

    fn pace(&self) -> Pace {
        let mut sound = Vec::new();
        for (task, instance) in &self.instances {
            let Some(attempt) = task::current(task) else { continue };
            // A drain has a pace of its own, and a guest may pause while its program would answer.
            let is_exempt = self.is_draining(attempt.worker) || task.options.iter().any(|it| it.guest.is_some());
            if is_serving(task, instance) && !is_exempt && self.has_answered_until_stopped(attempt.token) {
                let (place, version) = (instance.place, instance.version);
                sound.push(Sound { task: task.id, token: attempt.token, place, version, has_volume: has_volume(task) });
            }
        }
        Pace {
            at: self.scene.now,
            job: self.job.clone(),
            parallel: self.update.parallel.max(1),
            last_task: self.scene.head.tasks_submitted,
            sound,
            gaps: BTreeSet::new(),
            starting: BTreeMap::new(),
        }
    }

    /// Whether the audit has seen all that users have asked for. A stop and a start between two audits end all instances.
    fn follows(&self, before: &Pace) -> bool {
        let since = before.at.saturating_sub(GAP_MAX);
        self.scene.now - before.at <= GAP_MAX
            && (before.job.version..=before.job.version + 1).contains(&self.job.version)
            && self.scene.truth.oracles.get::<Orders>().count_since(&self.job.name, since) <= 1
    }

    fn compare(&self, before: Pace, pace: &mut Pace) -> Result<(), Fault> {
        pace.gaps = before.gaps.iter().copied().filter(|place| self.is_gap(*place)).collect();
        for (task, instance) in &self.instances {
            let has_failed = instance.silent || task.attempts.iter().any(|attempt| attempt.exit.is_some());
            if before.starting.contains_key(&task.id) && !has_failed && instance.health_since_ms == 0 {
                pace.starting.insert(task.id, instance.place);
            }
        }

        let mut has_begun = false;
        for old in &before.sound {
            let Some(row) = task::find(self.scene.rows, TaskId(old.task))? else { continue };
            if !self.has_stayed_sound(old, &row) {
                continue;
            }
            if row.instance.as_ref().is_some_and(|instance| instance.retired_ms > 0) {
                has_begun |= self.is_gap(old.place) && pace.gaps.insert(old.place);
                self.check_successor(old, &before.job);
                continue;
            }
            for (task, instance) in &self.instances {
                if instance.place == old.place && task.id > before.last_task && instance.health_since_ms == 0 {
                    pace.starting.insert(task.id, old.place);
                    has_begun = true;
                }
            }
        }

        let starting = pace.starting.values().filter(|place| self.is_wanted(**place));
        let places = BTreeSet::from_iter(pace.gaps.iter().chain(starting));
        let parallel = pace.parallel.max(before.parallel);
        if has_begun && places.len() > parallel as usize {
            let what = format!("{} replaces the places {places:?}, and may replace {parallel}", self.job.name);
            self.scene.violate(PARALLEL, what);
        }
        Ok(())
    }

    /// Whether nothing has happened to an instance that would call for its replacement out of turn.
    fn has_stayed_sound(&self, old: &Sound, row: &Task) -> bool {
        let Some(attempt) = row.attempts.last().filter(|attempt| attempt.token == old.token) else { return false };
        let from = self.scene.now.saturating_sub(SOON);
        let Some(place) = self.scene.place(attempt.worker) else { return false };
        let has_lost_network = row.options.as_ref().is_some_and(|options| options.network.is_some())
            && self.scene.truth.machines[place].network_failed_at.is_some_and(|at| at >= from);
        // A stand-in starts for an instance whose worker has been silent, even if that has ended since the last audit.
        self.is_reachable(attempt.worker)
            && !has_lost_network
            && !self.has_had_order(old)
            && !self.scene.truth.oracles.get::<Orders>().stopped.contains(&row.id)
            && row.preempted_by == 0
            && row.instance.as_ref().is_some_and(|instance| !instance.silent && !instance.restart_wanted)
            && !self.is_draining(attempt.worker)
            && self.has_answered_until_stopped(old.token)
    }

    /// A user's order, such as a move, stops all instances that share the volume. It may wait for its turn.
    fn has_had_order(&self, old: &Sound) -> bool {
        let Some(process) = self.scene.process(old.token) else { return false };
        let orders = self.scene.truth.oracles.get::<Orders>();
        old.has_volume && orders.has_ordered_volume_since(process.launched.saturating_sub(SOON))
    }

    /// `old` has just been retired. `job` is its job as of the audit before.
    fn check_successor(&self, old: &Sound, job: &Job) {
        let is_update = job.version == self.job.version && old.version == job.good_version && job.version > old.version;
        let is_abandoned = job.gone_back_from > old.version || job.rollout.as_ref().is_none_or(|it| it.origin != 0);
        if !is_update || is_abandoned {
            return;
        }
        let stop_ordered = self.scene.process(old.token).and_then(|process| process.stop_ordered);
        let min_healthy = self.update.min_healthy_ms.map_or(MIN_HEALTHY, Duration::from_millis);
        let mut answered = Vec::new();
        for (task, instance) in self.instances.iter().filter(|(_, instance)| instance.place == old.place) {
            let Some(process) = task::current(task).and_then(|attempt| self.scene.process(attempt.token)) else {
                return;
            };
            // An instance that cannot run beside its successor stops first. Both may happen between two audits.
            let has_stopped_first = stop_ordered.is_some_and(|at| at <= process.launched);
            if has_stopped_first || instance.version != job.version || !instance.healthy {
                return;
            }
            answered.extend(process.answered.map(|since| self.scene.now - since));
        }
        // The leader's clock may be a fifth fast.
        if answered.iter().max().is_some_and(|longest| *longest < min_healthy.mul_f64(0.8)) {
            let what = format!("task {} is retired after {answered:?} of its successor, not {min_healthy:?}", old.task);
            self.scene.violate(PROVEN, what);
        }
    }

    fn is_wanted(&self, place: u32) -> bool {
        match self.count {
            Some(count) => place < count,
            // The place is a worker's id. An update does not wait for a worker that has failed, or that a user drains.
            None => {
                let has_instance = self.instances.iter().any(|(_, it)| it.place == place);
                has_instance && self.is_reachable(place.into()) && !self.is_draining(place.into())
            }
        }
    }

    fn is_gap(&self, place: u32) -> bool {
        let has_served = |(_, instance): &(&Task, &Instance)| instance.place == place && instance.health_since_ms > 0;
        self.is_wanted(place) && !self.instances.iter().any(has_served)
    }

    /// Whether nothing has disturbed a worker's machine lately.
    fn is_reachable(&self, worker: u64) -> bool {
        let scopes = self.scene.truth.disturbances.since(self.scene.now.saturating_sub(SOON));
        self.scene.place(worker).is_some_and(|place| !scopes.iter().any(|scope| scope.touches(place)))
    }

    fn is_draining(&self, worker: u64) -> bool {
        self.scene.workers.iter().find(|row| row.id == worker).is_none_or(|row| row.drain_wanted)
    }

    fn has_answered_until_stopped(&self, token: u64) -> bool {
        let Some(process) = self.scene.process(token) else { return false };
        let is_after_stop = |at: Duration| process.stop_ordered.is_some_and(|ordered| ordered <= at);
        process.answered.is_some() && process.fell_silent.into_iter().chain(process.ended).all(is_after_stop)
    }
}

fn is_serving(task: &Task, instance: &Instance) -> bool {
    instance.healthy && !instance.silent && !instance.restart_wanted && task.preempted_by == 0
}
