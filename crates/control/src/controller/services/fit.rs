//! Whether and where a successor can run. Every test of fit is the scheduler's.

use cairn_model::error::Fault;
use cairn_model::limits::{SERVICE_VOLUMES_MAX, WORKER_SILENCE};
use cairn_model::proto::v1::{Choice, Head, Job, JobSpec, PlanJobReply, PlannedTask, Task, Unplaceable, Worker};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{job, scheduling, secret, service, task, template, volume};

use super::place::fence;
use super::suspects;
use super::view::{Cluster, Seen, ServiceView, Version};
use crate::controller::Workers;
use crate::scheduler::{self, Scene, Score};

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
    /// Without the workers that have refused a port of the newest version.
    scene: Scene<'a>,
    is_refused: bool,
    /// For a plan: where the last successor goes.
    choice: Option<Choice>,
}

pub(super) fn could_ever_take(worker: &Worker, task: &Task) -> bool {
    scheduler::permanent_obstacle(task, worker).is_none()
}

/// Why none of these workers could take a task even if all were online and empty.
pub(super) fn never_fits<'a>(workers: impl IntoIterator<Item = &'a Worker>, task: &Task) -> Option<String> {
    let mut task = task.clone();
    task.instance.iter_mut().flat_map(|it| &mut it.placement).for_each(|placement| placement.waits_for.clear());
    task.borrowed = task.borrowed.filter(|borrowed| borrowed.waits_for.is_empty());
    task.more_borrowed.retain(|borrowed| borrowed.waits_for.is_empty());
    let obstacles = workers.into_iter().map(|worker| scheduler::permanent_obstacle(&task, worker));
    Some(scheduler::summary(obstacles)).filter(|why| !why.is_empty())
}

/// Why the cluster's limits allow no such task.
pub(super) fn beyond_limits(cluster: &Cluster<'_>, task: &Task) -> Result<Option<String>, Fault> {
    let has_guest = task.options.as_ref().is_some_and(|options| options.guest.is_some());
    let is_new = task.borrowed.is_none() && task.instance.as_ref().is_some_and(|instance| instance.volume.is_empty());
    Ok(if !task::may_create(cluster.head) {
        Some(format!("{} tasks have not ended, which is the limit", task::live_max(cluster.head)))
    } else if service::has_volume(task) && !has_guest && is_new && volume::is_full(cluster.rows)? {
        Some(format!("there are {SERVICE_VOLUMES_MAX} volumes, which is the limit"))
    } else {
        None
    })
}

fn without<'a, 's>(scene: &Scene<'a>, instances: impl IntoIterator<Item = &'s Seen>) -> Scene<'a> {
    let mut scene = scene.clone();
    instances.into_iter().for_each(|seen| scene.remove(&seen.task));
    scene
}

impl<'a> Room<'a> {
    pub(super) fn new(view: &'a ServiceView<'a>) -> Self {
        let mut room =
            Self { view, scene: Scene::new(view.cluster.workers, view.cluster.now), is_refused: false, choice: None };
        let newest = view.instances.iter().filter(|seen| seen.is_newest && seen.is_wanted());
        for id in newest.flat_map(Seen::refused_by).filter(|id| view.cluster.worker(*id).is_some()) {
            room.scene.exclude(id);
            room.is_refused = true;
        }
        room
    }

    /// Why no worker could take a task even if all were online and empty.
    pub(super) fn never_fits(&self, task: &Task) -> Option<String> {
        if self.scene.workers().next().is_none() {
            return self.is_refused.then(|| "another program has its port on every worker".into());
        }
        never_fits(self.scene.workers(), task).map(|why| self.with_refusals(why))
    }

    /// Adds the reason for the workers that the scene leaves out.
    fn with_refusals(&self, why: String) -> String {
        if self.is_refused && !why.is_empty() {
            why + "; another program has its port on the other workers"
        } else {
            why
        }
    }

    /// Why a task cannot start, whatever the workers have.
    pub(super) fn lacks(&self, task: &Task) -> Result<Option<String>, Fault> {
        let Cluster { head, rows, .. } = self.view.cluster;
        Ok(match secret::awaited(head, rows, task)? {
            Some(why) => Some(why),
            None => beyond_limits(self.view.cluster, task)?.or(volume::waits_for(task).map(str::to_owned)),
        })
    }

    /// A task that does not exist yet, with an id that no other has.
    fn successor(&mut self, new: &Task) -> Result<Task, Fault> {
        let place = new.instance.as_ref().map_or(0, |instance| instance.place);
        let new = Task { id: u64::MAX - u64::from(place), ..new.clone() };
        self.scene.load(self.view.cluster.rows, &new)?;
        Ok(new)
    }

    fn take(&mut self, new: &Task, id: u64) {
        if let Some(choice) = &mut self.choice {
            *choice = self.scene.choice(new, Some(id));
        }
        self.scene.add(new, id);
    }

    /// Whether another worker ranks better for a running instance, whose successor is `new`. Then its room is taken.
    pub(super) fn improves(&mut self, old: &Seen, new: &Task) -> Result<bool, Fault> {
        let new = &mut self.successor(new)?;
        new.instance.iter_mut().for_each(|instance| instance.follows_on = 0);
        let afterwards = without(&self.scene, [old]);
        let here = afterwards.score(new, old.worker);
        let is_better =
            |best: &Score| best.worker != old.worker && here.is_none_or(|here| best.standing < here.standing);
        let Some(best) = afterwards.best(new).filter(is_better) else { return Ok(false) };
        self.scene = afterwards;
        self.take(new, best.worker);
        Ok(true)
    }

    /// Whether `new` would replace `old` on the worker `home`, if it were expected there.
    pub(super) fn would_choose(&mut self, old: &Seen, new: &Task, home: u64) -> Result<bool, Fault> {
        let new = &mut self.successor(new)?;
        new.instance.iter_mut().for_each(|instance| instance.follows_on = home);
        let scene = without(&self.scene, service::is_single(new).then_some(old));
        Ok(self.lacks(new)?.is_none() && scene.best(new).is_some_and(|best| best.worker == home))
    }

    /// Finds out how `new` can replace `old`, and counts its room as taken if it can.
    pub(super) fn replace(&mut self, old: &Seen, new: &Task) -> Result<Way, Fault> {
        if let Some(why) = self.lacks(new)? {
            return Ok(Way::Blocked(why));
        }
        let (view, new) = (self.view, &self.successor(new)?);
        let outlasts =
            view.outlasts_update(old) && new.instance.as_ref().is_some_and(|it| it.program != old.instance.program);
        let afterwards = without(&self.scene, if outlasts { None } else { Some(old) });
        // Data that a program keeps outside a volume is on the worker where it runs.
        let stays = afterwards.score(new, old.worker).filter(|_| !old.instance.is_misplaced);
        let after = stays.or_else(|| afterwards.best(new)).filter(|_| !outlasts);
        let is_single = view.update.stops_first || service::is_single(new) || service::is_single(&old.task);
        // A gap at a published port does less harm than its move to another address.
        let keeps_port =
            |it: &Score| it.worker == old.worker || stays.is_none() || scheduling::expected_on(new) != old.worker;
        let beside = if is_single { None } else { self.scene.best(new).filter(keeps_port) };

        let has_successor =
            |seen: &Seen| view.in_place(seen.instance.place).any(|it| it.task.id > seen.task.id && it.worker > 0);
        let is_ending = |seen: &&Seen| !seen.is_silent() && (!seen.is_wanted() || has_successor(seen));
        let ending = view
            .instances
            .iter()
            .filter(is_ending)
            .filter(|seen| seen.task.id != old.task.id && !view.outlasts_update(seen));
        let later = without(&self.scene, ending).best(new).filter(keeps_port).filter(|_| !is_single || after.is_none());
        // Where the zone has no room for both, the spread counts for more than one instance of several.
        let has_zones = new.instance.as_ref().is_some_and(|instance| !instance.spread.is_empty());
        let zone = |it: Score| if has_zones { (it.standing.in_zone, 0) } else { (0, it.standing.on_worker) };
        // A node that is restarting cannot stop the old instance, which would only lose its address. A suspect also
        // ranks last for the successor, which may fit beside the old instance a moment later.
        let is_away = view.cluster.worker(old.worker).is_some_and(|it| {
            suspects::may_be_gone(it) || view.cluster.now >= ClusterTime(it.renewed_ms) + WORKER_SILENCE
        });
        let way = match (beside, after) {
            _ if later.is_some_and(|later| beside.is_none_or(|beside| later.standing < beside.standing)) => Way::Soon,
            (Some(best), _) if after.is_none_or(|after| zone(best) <= zone(after)) => {
                self.take(new, best.worker);
                Way::Beside
            }
            (_, Some(_)) if is_away || !is_single && view.cluster.awaits_workers() => Way::Soon,
            (_, Some(best)) => {
                self.scene = afterwards;
                self.take(new, best.worker);
                Way::After(best.worker)
            }
            // Looking for victims reads all tasks, and a blocked update is looked at every second.
            (_, None) if !is_single && scheduling::priority(new) > 0 && self.preempt(new)? => Way::Beside,
            (_, None) if outlasts => {
                Way::Blocked(format!("a deployment's versions run side by side: {}", self.explain(new, &afterwards)))
            }
            (_, None) => Way::Blocked(self.explain(new, &afterwards)),
        };
        Ok(way)
    }

    /// Why a task could not start in a place even if the instances there had ended.
    pub(super) fn obstacle(&mut self, place: u32, task: &Task) -> Result<Option<String>, Fault> {
        if let Some(why) = self.lacks(task)? {
            return Ok(Some(why));
        }
        let task = self.successor(task)?;
        let afterwards = without(&self.scene, self.view.in_place(place));
        Ok(afterwards.best(&task).is_none().then(|| self.explain(&task, &afterwards)))
    }

    fn preempt(&mut self, new: &Task) -> Result<bool, Fault> {
        let Some(found) = self.scene.preempt(self.view.cluster.rows, new)? else { return Ok(false) };
        self.choice.iter_mut().for_each(|choice| choice.clone_from(&found));
        Ok(true)
    }

    fn explain(&self, task: &Task, scene: &Scene<'_>) -> String {
        let home = task.instance.as_ref().map_or(0, |instance| instance.home);
        match scene.worker(home).and_then(|it| scheduler::obstacle(task, it, self.view.cluster.now)) {
            Some(obstacle) => format!("its volume is on worker {}: {obstacle}", self.view.cluster.title(home)),
            None => self.never_fits(task).unwrap_or_else(|| self.with_refusals(scene.summary(task))),
        }
    }

    /// Finds a worker for an instance without a predecessor. Returns why there is none.
    fn begin(&mut self, new: &Task) -> Result<Option<String>, Fault> {
        if let Some(why) = self.lacks(new)? {
            return Ok(Some(self.never_fits(new).map_or(why.clone(), |never| format!("{why}; {never}"))));
        }
        let new = self.successor(new)?;
        let Some(choice) = self.scene.place(self.view.cluster.rows, &new)? else {
            return Ok(Some(self.explain(&new, &self.scene)));
        };
        self.choice = Some(choice);
        Ok(None)
    }
}

/// What would become of a service's instances, one after the other, if `spec` were in force.
pub fn plan(head: &Head, rows: &View, spec: &JobSpec) -> Result<PlanJobReply, Fault> {
    let mut workers = Workers::default();
    workers.catch_up(head, rows)?;
    let cluster = Cluster::new(head, rows, ClusterTime(head.cluster_time_ms), &workers);
    let found = job::find(rows, &spec.name)?.unwrap_or_default();
    let job = Job { name: spec.name.clone(), version: found.version + 1, stopped: false, ..found };
    let view = ServiceView::read(&cluster, &job, spec)?;
    let mut room = Room::new(&view);
    let first = view.prototype(Version::Newest, 0)?;
    room.scene.load(rows, &first)?;
    let is_surplus =
        |seen: &&Seen| seen.worker == 0 || !seen.is_wanted() || !view.wanted.contains(&seen.instance.place);
    room.scene = without(&room.scene, view.instances.iter().filter(is_surplus).filter(|it| !view.outlasts_update(it)));
    let mut reply = PlanJobReply { wanted: view.wanted.len() as u32, ..PlanJobReply::default() };
    if let Err(error) = template::check_cycles(rows, spec) {
        reply.refusal = error.into_words()?;
    }
    if view.is_on_all_workers() && view.wanted.is_empty() {
        let why = room.never_fits(&Task { instance: None, ..first.clone() });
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
        if let Some(why) = view.in_place(place).find_map(|it| fence(view.cluster, it)).filter(|_| old.is_none()) {
            reply.unplaceable.push(Unplaceable { place, why, ..Unplaceable::default() });
            continue;
        }
        room.choice = Some(Choice::default());
        let why = match old.map(|old| Ok::<_, Fault>((old, room.replace(old, &new)?))).transpose()? {
            None => room.begin(&new)?,
            Some((old, Way::Beside)) => {
                room.scene = without(&room.scene, Some(old).filter(|old| !view.outlasts_update(old)));
                None
            }
            Some((_, Way::After(_))) => {
                reply.stopped_first += 1;
                None
            }
            Some((_, Way::Soon)) => None,
            Some((_, Way::Blocked(why))) => Some(why),
        };
        let choice = room.choice.take().filter(|choice| *choice != Choice::default());
        let name = task::name(&new).into();
        reply.tasks.extend(choice.map(|choice| PlannedTask { name, choice: Some(choice), why: String::new() }));
        let stays_on = old.and_then(|old| task::current(&old.task)).map_or(0, |attempt| attempt.worker);
        reply.unplaceable.extend(why.map(|why| Unplaceable {
            place,
            stays_on,
            why: task::cut(&why, cairn_model::limits::EXIT_MESSAGE_BYTES_MAX).into(),
            is_permanent: room.never_fits(&new).is_some(),
        }));
    }
    if scheduling::group(&first).is_some()
        && !reply.unplaceable.is_empty()
        && view.instances.iter().all(|it| it.worker == 0)
    {
        let why =
            format!("only {} of its group of {} fit: {}", reply.tasks.len(), reply.wanted, reply.unplaceable[0].why);
        reply.tasks.clear();
        let each = |place: &u32| Unplaceable { place: *place, why: why.clone(), ..reply.unplaceable[0] };
        reply.unplaceable = view.wanted.iter().map(each).collect();
    }
    Ok(reply)
}
