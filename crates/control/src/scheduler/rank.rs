//! The score of a worker for a task. This is the only definition of which worker is the best.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Affinity, Attempt, Candidate, Resources, Task, Worker};
use cairn_model::rules::scheduling::{COST, label, parse_cost};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;
use cairn_state::room;
use cairn_state::scheduling::{Near, expected_on, held_on};
use cairn_state::{job, namespace, scheduling, service, task};

use super::fit::{Obstacle, obstacle};
use super::spread::{Counts, Places};

/// How good a worker is for a task. The fields count in this order, and lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score {
    /// Half of `ended`: one end on a worker is no reason to give up a reservation or the spread.
    pub(super) ended_often: u32,
    /// It holds no room for the task, and has not its predecessor's published port.
    pub(super) is_unreserved: bool,
    /// It may be gone.
    pub(super) is_suspect: bool,
    pub(crate) standing: Standing,
    /// Attempts of the task that have ended there, except by a drain or a preemption. It may be the worker's fault.
    pub(super) ended: u32,
    /// See [`strategy_key`].
    pub(super) strategy: (u64, u64),
    pub(crate) worker: u64,
}

/// The part of a score that depends on labels and on other tasks. A rebalance improves it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Standing {
    /// Instances of the same service on workers with the same value of the label `spread`.
    pub(crate) in_zone: u32,
    /// The weights of the preferences and soft affinities that it satisfies, negated.
    pub(crate) penalty: i32,
    /// Instances of the same service on it; 0 for the strategies that pack.
    pub(crate) on_worker: u32,
}

/// A full worker in the unit of [`fullness`].
const FULL: u64 = 1 << 32;

pub(super) fn amounts(resources: Option<Resources>) -> [u64; 3] {
    let Resources { cpu_milli, memory_bytes, disk_bytes } = resources.unwrap_or_default();
    [cpu_milli, memory_bytes, disk_bytes]
}

/// The share of the fullest dimension once `more` is added. Dimensions without capacity do not count.
pub(super) fn fullness(used: [u64; 3], more: [u64; 3], capacity: [u64; 3]) -> u64 {
    let share = |at: usize| {
        let share = (u128::from(used[at].saturating_add(more[at])) * u128::from(FULL)).checked_div(capacity[at].into());
        share.map_or(0, |share| u64::try_from(share).unwrap_or(u64::MAX))
    };
    share(0).max(share(1)).max(share(2))
}

/// What a strategy compares. Only that of `spread` depends on what the task wants.
pub(super) fn strategy_key(strategy: Strategy, worker: &Worker, wanted: [u64; 3]) -> (u64, u64) {
    let full = |more| fullness(amounts(worker.used), more, amounts(worker.capacity));
    match strategy {
        Strategy::Spread => (full(wanted), 0),
        Strategy::Pack => (0, u64::MAX - full([0; 3])),
        Strategy::RoundRobin => (worker.last_token, 0),
        Strategy::Cheapest => (label(worker, COST).and_then(parse_cost).unwrap_or(u64::MAX), u64::MAX - full([0; 3])),
    }
}

impl Score {
    /// The score as users see it.
    pub(super) fn candidate(&self, task: &Task, worker: &Worker) -> Candidate {
        let percent = |share: u64| share.saturating_mul(100).saturating_add(FULL / 2) / FULL;
        let (first, second) = self.strategy;
        let strategy = match scheduling::of(task).strategy() {
            Strategy::Spread => format!("{}% full with it", percent(first)),
            Strategy::Pack => format!("{}% full", percent(u64::MAX - second)),
            Strategy::RoundRobin if first == 0 => "no attempt yet".into(),
            Strategy::RoundRobin => format!("last attempt {first}"),
            Strategy::Cheapest => {
                let cost = label(worker, COST).filter(|_| first < u64::MAX).unwrap_or("unknown");
                format!("cost {cost}, {}% full", percent(u64::MAX - second))
            }
        };
        let Standing { in_zone, penalty, on_worker } = self.standing;
        let (is_reserved, preference, ended) = (!self.is_unreserved, -penalty, self.ended);
        Candidate { worker: self.worker, is_reserved, in_zone, preference, on_worker, ended, strategy }
    }
}

/// Where the tasks of some jobs are.
#[derive(Clone, Default)]
pub(super) struct Neighbours(BTreeMap<String, JobTasks>);

#[derive(Clone, Default)]
struct JobTasks {
    /// By task: its worker, and whether it has an attempt there or only a hold.
    located: BTreeMap<u64, (u64, bool)>,
    /// Instances that are about to end do not repel their successors.
    places: Places,
}

/// The place of an instance that is meant to stay.
fn staying_place(task: &Task) -> Option<u32> {
    task.instance.as_ref().filter(|instance| instance.retired_ms == 0 && !task.stop_wanted).map(|it| it.place)
}

/// Whether an instance is on a silent worker, and another may take its place. It then attracts and repels nothing.
fn is_replaceable(task: &Task) -> bool {
    task.instance.as_ref().is_some_and(|instance| instance.silent) && !service::is_single(task)
}

fn job_of(task: &Task, rule: &Affinity) -> String {
    namespace::qualify(namespace::of_task(task), &rule.job)
}

impl JobTasks {
    fn add(&mut self, task: &Task, worker: u64, is_assigned: bool) {
        self.located.insert(task.id, (worker, is_assigned));
        self.set_place(task, Some(worker));
    }

    fn set_place(&mut self, task: &Task, worker: Option<u64>) {
        if let Some(place) = staying_place(task) {
            self.places.set(place, worker);
        }
    }
}

impl Neighbours {
    pub(super) fn of_crowds(crowds: super::Crowds) -> Self {
        let tasks = |workers| JobTasks { places: Places::unnumbered(workers), ..JobTasks::default() };
        Self(crowds.into_iter().map(|(job, workers)| (job, tasks(workers))).collect())
    }

    /// Reads the jobs that a task's score depends on, and its own, unless they were read before.
    pub(super) fn load(&mut self, rows: &impl Read, task: &Task) -> Result<(), Fault> {
        let others = scheduling::of(task).affinities.iter().map(|rule| job_of(task, rule));
        for name in others.chain((!task.job.is_empty()).then(|| task.job.clone())) {
            if self.0.contains_key(&name) {
                continue;
            }
            let mut job = JobTasks::default();
            for task in job::live_tasks(rows, &name)? {
                match (task::current(&task), held_on(&task)) {
                    (Some(_), _) if is_replaceable(&task) => {}
                    (Some(attempt), _) => job.add(&task, attempt.worker, true),
                    (None, 0) => job.set_place(&task, None),
                    (None, worker) => job.add(&task, worker, false),
                }
            }
            self.0.insert(name, job);
        }
        Ok(())
    }

    /// Notes a task's worker. Hooks and preparations count for no affinity.
    pub(super) fn add(&mut self, task: &Task, worker: u64, is_assigned: bool) {
        if task.instance.is_some() || task.run > 0 {
            self.0.entry(task.job.clone()).or_default().add(task, worker, is_assigned);
        }
    }

    /// Forgets a task. Its place keeps its worker until a successor is added.
    pub(super) fn remove(&mut self, task: &Task) {
        self.0.get_mut(&task.job).map(|job| job.located.remove(&task.id));
    }

    /// Whether a task that has an attempt was removed.
    pub(super) fn has_forgotten(&self, task: &Task) -> bool {
        let is_listed = task.instance.is_some() || task.run > 0;
        is_listed && self.0.get(&task.job).is_some_and(|job| !job.located.contains_key(&task.id))
    }

    /// The tasks of the jobs that a task must be near.
    pub(super) fn required_by(&self, task: &Task) -> impl Iterator<Item = u64> {
        let rules = scheduling::of(task).affinities.iter().filter(|rule| rule.is_required() && !rule.is_anti);
        rules.filter_map(|rule| self.0.get(&job_of(task, rule))).flat_map(|job| job.located.keys().copied())
    }

    /// Whether a task of this job has an attempt.
    pub(super) fn has_attempts(&self, job: &str) -> bool {
        self.0.get(job).is_some_and(|job| job.located.values().any(|(_, is_assigned)| *is_assigned))
    }
}

/// Scores workers for one task.
pub(super) struct Ranker<'a> {
    pub(super) task: &'a Task,
    now: ClusterTime,
    /// The other instances of the task's service.
    siblings: Counts,
    rules: Vec<Near<'a>>,
    /// The tasks that a required affinity depends on. Their end would take the claimant's place away.
    pub(super) spared: BTreeSet<u64>,
}

/// The label over whose values a task's service is spread; empty if there is none.
pub(super) fn spread_label(task: &Task) -> &str {
    task.instance.as_ref().map_or("", |instance| &instance.spread)
}

impl<'a> Ranker<'a> {
    pub(super) fn new<'w>(
        task: &'a Task,
        now: ClusterTime,
        neighbours: &Neighbours,
        worker: impl Fn(u64) -> Option<&'w Worker>,
    ) -> Self {
        let siblings = match (&task.instance, neighbours.0.get(&task.job)) {
            (Some(instance), Some(job)) => job.places.besides(instance.place, &instance.spread, &worker),
            _ => Counts::default(),
        };
        let near = |rule: &'a Affinity| {
            let job = job_of(task, rule);
            let located = neighbours.0.get(&job).into_iter().flat_map(|job| &job.located);
            let near = Near::new(rule, located.filter(|(id, _)| **id != task.id).map(|(_, place)| *place), &worker);
            // The first task of a job that keeps together may go anywhere.
            (job != task.job || !near.workers.is_empty() || rule.is_anti).then_some(near)
        };
        let rules = scheduling::of(task).affinities.iter().filter_map(near).collect();
        Self { task, now, siblings, rules, spared: neighbours.required_by(task).collect() }
    }

    /// Why a worker cannot take the task.
    pub(super) fn obstacle(&self, worker: &Worker) -> Option<Obstacle> {
        let own = obstacle(self.task, worker, self.now);
        if own.as_ref().is_some_and(|it| !it.is_lack_of_room()) {
            return own;
        }
        let excluded =
            |rule: &Affinity| Obstacle::Affinity { job: rule.job.clone(), by: rule.by.clone(), is_anti: rule.is_anti };
        self.broken_rule(worker).map(excluded).or(own)
    }

    /// Whether a worker may take the task once it has room.
    pub(super) fn accepts(&self, worker: &Worker) -> bool {
        super::fit::refusal(self.task, worker, self.now).is_none() && self.broken_rule(worker).is_none()
    }

    fn broken_rule(&self, worker: &Worker) -> Option<&Affinity> {
        self.rules.iter().find(|near| near.rule.is_required() && !near.is_satisfied(worker)).map(|near| near.rule)
    }

    /// A worker's score, if it can take the task.
    pub(super) fn score(&self, worker: &Worker) -> Option<Score> {
        (room::has_room(worker, self.task) && self.accepts(worker)).then(|| self.score_anyway(worker))
    }

    pub(super) fn score_anyway(&self, worker: &Worker) -> Score {
        let has_ended_there = |attempt: &&Attempt| {
            let is_blameless = |reason| match reason {
                // A crash is no reason to take a published port from the address that clients know.
                Reason::Exited | Reason::Unhealthy => task::shares_ports(self.task),
                other => matches!(other, Reason::Drained | Reason::Preempted),
            };
            attempt.worker == worker.id && attempt.exit.as_ref().is_some_and(|exit| !is_blameless(exit.reason()))
        };
        let ended = self.task.attempts.iter().filter(has_ended_there).count() as u32;
        let wanted = amounts(Some(task::wanted(self.task)));
        Score {
            ended_often: ended / 2,
            is_unreserved: worker.id != expected_on(self.task),
            is_suspect: worker.is_suspect,
            standing: self.standing(worker),
            ended,
            strategy: strategy_key(scheduling::of(self.task).strategy(), worker, wanted),
            worker: worker.id,
        }
    }

    pub(super) fn standing(&self, worker: &Worker) -> Standing {
        let packs = matches!(scheduling::of(self.task).strategy(), Strategy::Pack | Strategy::Cheapest);
        let on_worker = if packs { 0 } else { self.siblings.on_worker(worker.id) };
        Standing { on_worker, ..self.standing_if(worker, |near| near.is_satisfied(worker)) }
    }

    fn standing_if(&self, worker: &Worker, is_satisfied: impl Fn(&Near<'_>) -> bool) -> Standing {
        let preferences = scheduling::of(self.task).preferences.iter();
        let preferred = preferences.filter(|it| it.condition.as_ref().is_some_and(|rule| rule.matches(worker)));
        let near = self.rules.iter().filter(|near| is_satisfied(near)).map(|near| near.rule.weight.cast_signed());
        let in_zone = self.siblings.in_zone_of(worker, spread_label(self.task));
        Standing { in_zone, penalty: -preferred.map(|it| it.weight).chain(near).sum::<i32>(), on_worker: 0 }
    }

    /// The best standing of any worker that has this one's labels and is no [favourite](Self::favourites). `None` if an
    /// affinity excludes them all.
    pub(super) fn best_standing_like(&self, worker: &Worker) -> Option<Standing> {
        let may_be =
            |near: &Near<'_>| if near.rule.by.is_empty() { near.rule.is_anti } else { near.is_satisfied(worker) };
        self.rules.iter().all(|near| !near.rule.is_required() || may_be(near)).then(|| self.standing_if(worker, may_be))
    }

    /// The workers that may score better than others with the same labels and load.
    pub(super) fn favourites(&self) -> impl Iterator<Item = u64> {
        let attracting = self.rules.iter().filter(|near| near.rule.by.is_empty() && !near.rule.is_anti);
        attracting.flat_map(|near| near.workers.iter().copied()).chain([expected_on(self.task)])
    }

    /// Whether every worker's standing is at least the default.
    pub(super) fn has_no_preferences(&self) -> bool {
        self.rules.is_empty() && scheduling::of(self.task).preferences.is_empty()
    }
}
