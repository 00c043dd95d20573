//! Which attempts must end so that a task fits on a worker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::limits::VICTIMS_MAX;
use cairn_model::proto::v1::{Task, Worker};
use cairn_state::room::Share;
use cairn_state::{namespace, publish, room, scheduling, task};

use super::rank::{Ranker, Standing, amounts};

/// How many instances serve, by the name of their job.
pub(super) type Serving = BTreeMap<Box<str>, u64>;

/// An attempt, as far as it concerns other tasks.
#[derive(Clone, Debug)]
pub(super) struct Resident {
    pub(super) share: Share,
    pub(super) token: u64,
    pub(super) priority: i32,
    pub(super) namespace: Box<str>,
    pub(super) assigned_ms: u64,
    pub(super) is_preemptible: bool,
    /// It was asked to end, so its room is about to be free.
    pub(super) is_ending: bool,
    pub(super) is_batch: bool,
    pub(super) has_timeout: bool,
    /// The job of a healthy instance.
    pub(super) service: Option<Box<str>>,
}

impl Resident {
    pub(super) fn new(task: &Task, share: Share, token: u64, assigned_ms: u64) -> Self {
        Self {
            share,
            token,
            priority: scheduling::priority(task),
            namespace: namespace::of_task(task).into(),
            assigned_ms,
            is_preemptible: scheduling::is_preemptible(task),
            is_ending: task::is_ending(task),
            is_batch: task.is_batch(),
            has_timeout: task.spec.as_ref().is_some_and(|spec| spec.timeout_ms > 0),
            service: publish::is_fit(task).then(|| task.job.as_str().into()),
        }
    }

    /// The service that loses a healthy instance if this attempt is stopped.
    pub(super) fn serves(&self) -> Option<&str> {
        self.service.as_deref().filter(|_| !self.is_ending)
    }

    /// The attempt that a task has under way, with its worker.
    pub(super) fn of(task: &Task) -> Option<(u64, Self)> {
        let attempt = task::current(task)?;
        Some((attempt.worker, Self::new(task, Share::of(task), attempt.token, attempt.assigned_ms)))
    }
}

/// A worker once some of its attempts have ended.
pub(super) fn without<'a>(worker: &Worker, gone: impl IntoIterator<Item = &'a Resident>) -> Worker {
    let mut row = Worker {
        capacity: worker.capacity,
        used: worker.used,
        ports: worker.ports.clone(),
        shared_ports: worker.shared_ports.clone(),
        holds: worker.holds.clone(),
        rollback_reserves: worker.rollback_reserves.clone(),
        proxy_reserve: worker.proxy_reserve.clone(),
        counted: worker.counted.clone(),
        taken: worker.taken.clone(),
        ..Worker::default()
    };
    gone.into_iter().for_each(|resident| room::subtract(&mut row, &resident.share));
    row
}

/// What a preemption costs. The fields count in this order, and lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// The highest priority among the victims; `None` without any.
    pub(super) highest: Option<i32>,
    /// The services that lose their last healthy instance.
    pub(super) emptied: usize,
    pub(super) victims: usize,
    pub(super) priorities: i32,
    pub(super) standing: Standing,
    pub(super) worker: u64,
}

/// A worker that has room for a task once these attempts have ended, and those that are ending anyway.
pub(super) struct Preemption {
    pub(super) cost: Cost,
    pub(super) victims: Vec<Resident>,
}

/// The cheapest preemption that is found on one worker. There is none on a worker without a possible victim.
pub(super) fn on_worker(
    ranker: &Ranker<'_>,
    worker: &Worker,
    residents: &[Resident],
    serving: &Serving,
) -> Option<Preemption> {
    let task = ranker.task;
    let is_lower = |it: &&Resident| it.is_preemptible && it.priority < scheduling::priority(task);
    if !residents.iter().any(|it| is_lower(&it)) || !may_claim(task, worker) || !ranker.accepts(worker) {
        return None;
    }
    let soon = without(worker, residents.iter().filter(|it| it.is_ending));
    let fits = |gone: &[&Resident]| room::has_room(&without(&soon, gone.iter().copied()), task);
    let mut possible: Vec<&Resident> = residents.iter().filter(|it| !it.is_ending).filter(is_lower).collect();
    possible.retain(|it| !ranker.spared.contains(&it.share.task));
    // The newest attempt loses the least work.
    possible.sort_by_key(|it| (it.priority, Reverse(it.token)));
    // No priority is touched if the lower ones suffice.
    let is_level =
        |count: &usize| *count == 0 || possible.get(*count).is_none_or(|it| it.priority > possible[count - 1].priority);
    let enough = (0..=possible.len()).filter(is_level).find(|count| fits(&possible[..*count]))?;
    possible.truncate(enough);
    // Each service keeps its oldest instance if the others make enough room.
    for job in emptied(&possible, serving) {
        let kept = possible.iter().filter(|it| it.serves() == Some(job)).map(|it| it.token).min();
        let others: Vec<&Resident> = possible.iter().copied().filter(|it| Some(it.token) != kept).collect();
        if fits(&others) {
            possible = others;
        }
    }

    // The fewest victims are a covering problem. The greedy choice finds a single victim whenever one suffices.
    let (mut row, mut victims) = (soon.clone(), Vec::new());
    while !room::has_room(&row, task) {
        let best = (0..possible.len()).min_by_key(|at| still_missing(task, &row, &possible[*at].share))?;
        let victim = possible.remove(best);
        room::subtract(&mut row, &victim.share);
        victims.push(victim);
    }
    for at in (0..victims.len()).rev() {
        let spared = victims.remove(at);
        if !fits(&victims) {
            victims.insert(at, spared);
        }
    }
    let priorities = || victims.iter().map(|it| it.priority);
    let (highest, standing) = (priorities().max(), ranker.standing(worker));
    let emptied = emptied(&victims, serving).len();
    let cost =
        Cost { highest, emptied, victims: victims.len(), priorities: priorities().sum(), standing, worker: worker.id };
    (victims.len() <= VICTIMS_MAX).then(|| Preemption { cost, victims: victims.into_iter().cloned().collect() })
}

/// The services that have no healthy instance besides these attempts.
fn emptied<'a>(gone: &[&'a Resident], serving: &Serving) -> BTreeSet<&'a str> {
    let is_all =
        |job: &&str| Some(&(gone.iter().filter(|it| it.serves() == Some(job)).count() as u64)) >= serving.get(*job);
    gone.iter().filter_map(|it| it.serves()).filter(is_all).collect()
}

/// An instance has at most one hold on a worker.
pub(super) fn may_claim(task: &Task, worker: &Worker) -> bool {
    task.instance.as_ref().is_none_or(|instance| instance.reserved_on != worker.id)
}

/// How much of what a task wants it would still lack without one more attempt: the sum of the shares of each resource.
fn still_missing(task: &Task, worker: &Worker, gone: &Share) -> u128 {
    const WHOLE: u128 = 1 << 32;
    let share = |missing: u64, wanted: u64| (u128::from(missing) * WHOLE).div_ceil(wanted.max(1).into());
    let mut row = without(worker, []);
    room::subtract(&mut row, gone);
    let pairs = amounts(Some(task::wanted(task))).into_iter().zip(amounts(Some(room::remaining_for(&row, task))));
    let resources = pairs.map(|(wanted, left)| share(wanted.saturating_sub(left), wanted));
    let counted = scheduling::counted(task).iter();
    let units = counted.map(|it| share(room::missing_units(&row, task, it).into(), it.count.into()));
    let ports = task::fixed_ports(task).filter(|port| row.ports.contains(port)).map(|_| WHOLE);
    resources.chain(units).chain(ports).sum()
}
