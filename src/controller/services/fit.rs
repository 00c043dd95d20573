//! Whether and where a successor can run. Every test of fit is the scheduler's.

use super::view::{Cluster, Seen, ServiceView, Version};
use crate::error::Fault;
use crate::limits::{SERVICE_VOLUMES_MAX, TASKS_LIVE_MAX, WORKER_SILENCE};
use crate::proto::v1::{Head, Job, JobSpec, PlanJobReply, Task, Unplaceable, Worker, WorkerStatus};
use crate::scheduler::{self, Crowds};
use crate::state::kv::Store;
use crate::state::table::View;
use crate::state::{job, secret, service, task, template, volume, worker};
use crate::time::ClusterTime;

/// How an instance can be replaced.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// The successor starts beside it.
    Beside,
    /// It ends first, and this worker keeps room for the successor.
    After(u64),
    /// Room is about to become free.
    Soon,
    /// Why it must stay.
    Blocked(String),
}

/// The workers as they will be once the replacements that were decided so far have begun.
pub(super) struct Room<'a> {
    view: &'a ServiceView<'a>,
    /// Without those that have refused a port of the newest version.
    workers: Vec<Worker>,
    /// The places that were decided, and the workers of their successors.
    decided: Vec<(u32, u64)>,
}

/// A worker as it would be if it were online and empty.
fn emptied(worker: &Worker, now: ClusterTime) -> Worker {
    let Worker { id, capacity, features, understands, volumes, .. } = worker.clone();
    let status = WorkerStatus::Online.into();
    Worker { id, capacity, features, understands, volumes, status, renewed_ms: now.0, ..Worker::default() }
}

pub(super) fn could_ever_take(worker: &Worker, task: &Task, now: ClusterTime) -> bool {
    scheduler::unfit(task, &emptied(worker, now), now).is_none()
}

/// Why none of these workers could take a task even if all were online and empty.
pub(super) fn never_fits(workers: &[Worker], task: &Task, now: ClusterTime) -> Option<String> {
    let mut task = task.clone();
    task.instance.iter_mut().flat_map(|it| &mut it.placement).for_each(|placement| placement.waits_for.clear());
    let workers: Vec<Worker> = workers.iter().map(|worker| emptied(worker, now)).collect();
    Some(scheduler::explain_text(&task, &workers, now)).filter(|why| !why.is_empty())
}

/// Why the cluster's limits allow no such task.
pub(super) fn beyond_limits(cluster: &Cluster<'_>, task: &Task) -> Result<Option<String>, Fault> {
    let has_guest = task.options.as_ref().is_some_and(|options| options.guest.is_some());
    let is_new = task.instance.as_ref().is_some_and(|instance| instance.volume.is_empty());
    Ok(if cluster.head.tasks_live >= TASKS_LIVE_MAX {
        Some(format!("{TASKS_LIVE_MAX} tasks have not ended, which is the limit"))
    } else if service::has_volume(task) && !has_guest && is_new && volume::is_full(cluster.rows)? {
        Some(format!("there are {SERVICE_VOLUMES_MAX} volumes, which is the limit"))
    } else {
        None
    })
}

fn without<'a>(workers: &[Worker], instances: impl IntoIterator<Item = &'a Seen>) -> Vec<Worker> {
    let mut workers = workers.to_vec();
    for seen in instances {
        workers.iter_mut().for_each(|it| it.holds.retain(|hold| hold.task != seen.task.id));
        workers.iter_mut().filter(|it| it.id == seen.worker).for_each(|it| worker::subtract(it, &seen.task));
    }
    workers
}

impl<'a> Room<'a> {
    pub(super) fn new(view: &'a ServiceView<'a>) -> Self {
        let newest = view.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        let refusing: Vec<u64> = newest.flat_map(Seen::refused_by).collect();
        let workers = view.cluster.workers.iter().filter(|worker| !refusing.contains(&worker.id)).cloned().collect();
        Self { view, workers, decided: Vec::new() }
    }

    /// Why no worker could take a task even if all were online and empty.
    pub(super) fn never_fits(&self, task: &Task) -> Option<String> {
        let now = self.view.cluster.now;
        if self.workers.is_empty() {
            return (!self.view.cluster.workers.is_empty())
                .then(|| "another program has its port on every worker".into());
        }
        let is_refused = self.workers.len() < self.view.cluster.workers.len();
        let port = if is_refused { "; another program has its port on the other workers" } else { "" };
        never_fits(&self.workers, task, now).map(|why| why + port)
    }

    /// Why a task cannot start, whatever the workers have.
    pub(super) fn lacks(&self, task: &Task) -> Result<Option<String>, Fault> {
        let Cluster { head, rows, .. } = self.view.cluster;
        Ok(match secret::missing(&Store::of(head, rows), task)? {
            Some(key) => Some(format!("the key {key} does not exist")),
            None => beyond_limits(self.view.cluster, task)?.or(volume::waits_for(task).map(str::to_owned)),
        })
    }

    fn crowds(&self, place: u32) -> Crowds {
        let replaced: Vec<u32> = self.decided.iter().map(|(place, _)| *place).chain([place]).collect();
        let mut occupied = scheduler::occupied(self.view.instances.iter().map(|seen| &seen.task), &replaced);
        occupied.extend(self.decided.iter().map(|(_, worker)| worker));
        Crowds::from([(self.view.job.name.clone(), occupied)])
    }

    fn take(&mut self, place: u32, id: u64, task: &Task) {
        self.workers.iter_mut().filter(|worker| worker.id == id).for_each(|worker| worker::add(worker, task));
        self.decided.push((place, id));
    }

    /// Finds out how `new` can replace `old`, and counts its room as taken if it can.
    pub(super) fn replace(&mut self, old: &Seen, new: &Task) -> Result<Way, Fault> {
        if let Some(why) = self.lacks(new)? {
            return Ok(Way::Blocked(why));
        }
        let (view, place) = (self.view, old.instance.place);
        let (now, crowds) = (view.cluster.now, self.crowds(place));
        let choose = |workers: &[Worker]| scheduler::choose(new, workers, now, &crowds).map(|worker| worker.id);
        let crowd =
            |id: u64| view.cluster.worker(id).map(|it| scheduler::crowd(new, it, &view.cluster.workers, &crowds));
        let outlasts =
            view.outlasts_update(old) && new.instance.as_ref().is_some_and(|it| it.program != old.instance.program);
        let afterwards = without(&self.workers, Some(old).filter(|_| !outlasts));
        // Data that a program keeps outside a volume is on the worker where it runs.
        let stays = afterwards.iter().any(|it| it.id == old.worker && scheduler::unfit(new, it, now).is_none());
        let after = if stays { Some(old.worker) } else { choose(&afterwards) }.filter(|_| !outlasts);
        let is_single = service::is_single(new) || service::is_single(&old.task);
        let beside = choose(&self.workers).filter(|_| !is_single);

        let has_successor =
            |seen: &Seen| view.in_place(seen.instance.place).any(|it| it.task.id > seen.task.id && it.worker > 0);
        let is_ending = |seen: &&Seen| !seen.is_silent() && (!seen.is_wanted() || has_successor(seen));
        let ending = view
            .instances
            .iter()
            .filter(is_ending)
            .filter(|seen| seen.task.id != old.task.id && !view.outlasts_update(seen));
        let later = choose(&without(&self.workers, ending)).filter(|_| !is_single || after.is_none());
        let is_better = |one: u64, other: Option<u64>| other.is_none_or(|other| crowd(one) < crowd(other));
        // Where the zone has no room for both, the spread counts for more than one instance of several.
        let has_zones = new.instance.as_ref().is_some_and(|instance| !instance.spread.is_empty());
        let zone = |id: u64| crowd(id).map(|(in_zone, on_worker)| if has_zones { in_zone } else { on_worker });
        let keeps_spread = |id: u64| after.is_none_or(|after| zone(id) <= zone(after));
        // A node that is restarting cannot stop the old instance, which would only lose its address.
        let is_away =
            view.cluster.worker(old.worker).is_some_and(|it| now >= ClusterTime(it.renewed_ms) + WORKER_SILENCE);
        let way = match (beside, after) {
            _ if later.is_some_and(|later| is_better(later, beside)) => Way::Soon,
            (Some(id), _) if keeps_spread(id) => {
                self.take(place, id, new);
                Way::Beside
            }
            (_, Some(_)) if is_away || !is_single && view.cluster.awaits_workers() => Way::Soon,
            (_, Some(id)) => {
                self.workers = afterwards;
                self.take(place, id, new);
                Way::After(id)
            }
            (_, None) if outlasts => {
                Way::Blocked(format!("a deployment's versions run side by side: {}", self.explain(new, &afterwards)))
            }
            (_, None) => Way::Blocked(self.explain(new, &afterwards)),
        };
        Ok(way)
    }

    fn explain(&self, task: &Task, workers: &[Worker]) -> String {
        let now = self.view.cluster.now;
        let home = task.instance.as_ref().map_or(0, |instance| instance.home);
        let at_home = workers.iter().find(|worker| worker.id == home).and_then(|it| scheduler::unfit(task, it, now));
        match at_home {
            Some(unfit) => format!("its volume is on worker {home}: {unfit}"),
            None => self.never_fits(task).unwrap_or_else(|| scheduler::explain_text(task, workers, now)),
        }
    }

    /// Finds a worker for an instance without a predecessor. Returns why there is none.
    fn begin(&mut self, place: u32, task: &Task) -> Result<Option<String>, Fault> {
        if let Some(why) = self.lacks(task)? {
            return Ok(Some(why));
        }
        let chosen = scheduler::choose(task, &self.workers, self.view.cluster.now, &self.crowds(place));
        let Some(id) = chosen.map(|worker| worker.id) else { return Ok(Some(self.explain(task, &self.workers))) };
        self.take(place, id, task);
        Ok(None)
    }
}

/// What would become of a service's instances, one after the other, if `spec` were in force.
pub(crate) fn plan(head: &Head, rows: &View, spec: &JobSpec) -> Result<PlanJobReply, Fault> {
    let cluster = Cluster::read(head, rows, ClusterTime(head.cluster_time_ms))?;
    let found = job::find(rows, &spec.name)?.unwrap_or_default();
    let job = Job { name: spec.name.clone(), version: found.version + 1, stopped: false, ..found };
    let view = ServiceView::read(&cluster, &job, spec)?;
    let mut room = Room::new(&view);
    let is_surplus =
        |seen: &&Seen| seen.worker == 0 || !seen.is_wanted() || !view.wanted.contains(&seen.instance.place);
    room.workers =
        without(&room.workers, view.instances.iter().filter(is_surplus).filter(|it| !view.outlasts_update(it)));
    let mut reply = PlanJobReply { wanted: view.wanted.len() as u32, ..PlanJobReply::default() };
    reply.refusal = template::check_cycles(rows, spec)?.err().map(|reject| reject.to_string()).unwrap_or_default();
    if view.is_on_all_workers() && view.wanted.is_empty() {
        let why = room.never_fits(&Task { instance: None, ..view.prototype(Version::Newest, 0)? });
        let is_permanent = why.is_some();
        let why = why.unwrap_or_else(|| "no matching worker is online".into());
        reply.unplaceable.push(Unplaceable { why, is_permanent, ..Unplaceable::default() });
    }
    for place in view.wanted.iter().copied() {
        let running = || view.in_place(place).filter(|seen| seen.counts() && seen.worker > 0);
        if running().any(|seen| seen.is_newest && !seen.must_leave()) {
            continue;
        }
        let new = view.prototype(Version::Newest, place)?;
        let old = running().next();
        let why = match old.map(|old| Ok::<_, Fault>((old, room.replace(old, &new)?))).transpose()? {
            None => room.begin(place, &new)?,
            Some((old, Way::Beside)) => {
                room.workers = without(&room.workers, Some(old).filter(|old| !view.outlasts_update(old)));
                None
            }
            Some((_, Way::After(_))) => {
                reply.stopped_first += 1;
                None
            }
            Some((_, Way::Soon)) => None,
            Some((_, Way::Blocked(why))) => Some(why),
        };
        let stays_on = old.and_then(|old| task::current(&old.task)).map_or(0, |attempt| attempt.worker);
        reply.unplaceable.extend(why.map(|why| Unplaceable {
            place,
            stays_on,
            why: task::cut(&why, crate::limits::EXIT_MESSAGE_BYTES_MAX).into(),
            is_permanent: room.never_fits(&new).is_some(),
        }));
    }
    Ok(reply)
}
