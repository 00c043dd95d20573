//! The workers as they would be after some changes. Each question scans all of them.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Choice, Task, Victim, Worker};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;
use cairn_state::room::Share;
use cairn_state::{publish, room, service, task};

use super::fit::{Obstacle, summary};
use super::rank::{Neighbours, Ranker, Score};
use super::victims::{Preemption, Resident, Serving};
use super::{Crowds, victims};

/// The chosen worker and its runners-up.
const CANDIDATES: usize = 5;

#[derive(Clone)]
pub(crate) struct Scene<'a> {
    /// Sorted by id.
    base: &'a [Worker],
    now: ClusterTime,
    /// The rows that differ from `base`; `None` for a worker that is left out.
    changed: BTreeMap<u64, Option<Worker>>,
    neighbours: Neighbours,
    /// The attempts of the workers on which victims were sought.
    residents: BTreeMap<u64, Vec<Resident>>,
    /// The tasks that were chosen as victims.
    preempted: Vec<u64>,
}

impl<'a> Scene<'a> {
    /// `workers` are sorted by id.
    pub(crate) fn new(workers: &'a [Worker], now: ClusterTime) -> Self {
        let (changed, neighbours, residents, preempted) = Default::default();
        Self { base: workers, now, changed, neighbours, residents, preempted }
    }

    pub(super) fn among(self, crowds: Crowds) -> Self {
        Self { neighbours: Neighbours::of_crowds(crowds), ..self }
    }

    /// Reads where the tasks are that this one keeps near or away from. Call it before the first question about a task.
    pub(crate) fn load(&mut self, rows: &impl Read, task: &Task) -> Result<(), Fault> {
        self.neighbours.load(rows, task)
    }

    pub(crate) fn exclude(&mut self, id: u64) {
        self.changed.insert(id, None);
    }

    fn in_base(&self, id: u64) -> Option<&'a Worker> {
        self.base.binary_search_by_key(&id, |worker| worker.id).ok().map(|at| &self.base[at])
    }

    pub(crate) fn worker(&self, id: u64) -> Option<&Worker> {
        self.changed.get(&id).map_or_else(|| self.in_base(id), Option::as_ref)
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.base.iter().filter_map(|worker| self.changed.get(&worker.id).map_or(Some(worker), Option::as_ref))
    }

    fn change(&mut self, id: u64, change: impl FnOnce(&mut Worker)) {
        let base = self.in_base(id);
        self.changed.entry(id).or_insert_with(|| base.cloned()).as_mut().map(change);
    }

    /// Gives a task an attempt on a worker.
    pub(crate) fn add(&mut self, task: &Task, id: u64) {
        let newest = self.workers().map(|worker| worker.last_token).max().unwrap_or(0);
        self.change(id, |worker| {
            worker.holds.retain(|hold| hold.task != task.id);
            worker.last_token = newest + 1;
            room::add(worker, task);
        });
        self.neighbours.add(task, id, true);
    }

    /// Ends a task, and frees its attempt's room or its holds.
    pub(crate) fn remove(&mut self, task: &Task) {
        if let Some(attempt) = task::current(task) {
            self.change(attempt.worker, |worker| room::subtract(worker, &Share::of(task)));
            self.residents.entry(attempt.worker).and_modify(|all| all.retain(|it| it.share.task != task.id));
        }
        for id in [task.claimed_on, task.instance.as_ref().map_or(0, |instance| instance.reserved_on)] {
            self.change(id, |worker| worker.holds.retain(|hold| hold.task != task.id));
        }
        self.neighbours.remove(task);
    }

    fn ranker<'t>(&self, task: &'t Task) -> Ranker<'t> {
        Ranker::new(task, self.now, &self.neighbours, |id| self.in_base(id))
    }

    /// The score of the best worker that can take a task.
    pub(crate) fn best(&self, task: &Task) -> Option<Score> {
        let ranker = self.ranker(task);
        self.workers().filter_map(|worker| ranker.score(worker)).min()
    }

    /// A worker's score, if it can take a task.
    pub(crate) fn score(&self, task: &Task, id: u64) -> Option<Score> {
        self.ranker(task).score(self.worker(id)?)
    }

    /// Why a worker cannot take a task.
    pub(super) fn obstacle(&self, task: &Task, id: u64) -> Option<Obstacle> {
        self.ranker(task).obstacle(self.worker(id)?)
    }

    /// Why each worker cannot take a task.
    pub(crate) fn obstacles(&self, task: &Task) -> Vec<(u64, Option<Obstacle>)> {
        let ranker = self.ranker(task);
        self.workers().map(|worker| (worker.id, ranker.obstacle(worker))).collect()
    }

    /// Why no worker can take a task, as one line; empty if one can.
    pub(crate) fn summary(&self, task: &Task) -> String {
        summary(self.obstacles(task).into_iter().map(|(_, obstacle)| obstacle))
    }

    /// The best workers for a task. If it is `chosen`, that worker comes first, whatever its score.
    pub(crate) fn choice(&self, task: &Task, chosen: Option<u64>) -> Choice {
        let ranker = self.ranker(task);
        let others = self.workers().filter(|worker| Some(worker.id) != chosen);
        let mut scores: Vec<Score> = others.filter_map(|worker| ranker.score(worker)).collect();
        if scores.len() > CANDIDATES {
            scores.select_nth_unstable(CANDIDATES);
            scores.truncate(CANDIDATES);
        }
        scores.sort_unstable();
        let chosen = chosen.and_then(|id| self.worker(id)).map(|worker| ranker.score_anyway(worker));
        let shown = |score: Score| Some(score.candidate(task, self.worker(score.worker)?));
        Choice {
            candidates: chosen.into_iter().chain(scores).filter_map(shown).take(CANDIDATES).collect(),
            ..Choice::default()
        }
    }

    /// The attempts on a worker, if victims were sought there.
    pub(super) fn residents(&self, id: u64) -> &[Resident] {
        self.residents.get(&id).map_or(&[], Vec::as_slice)
    }

    pub(super) fn cheapest_preemption(&mut self, rows: &impl Read, task: &Task) -> Result<Option<Preemption>, Fault> {
        let ranker = self.ranker(task);
        let possible: Vec<u64> = self.workers().filter(|worker| ranker.accepts(worker)).map(|it| it.id).collect();
        for id in &possible {
            if !self.residents.contains_key(id) {
                // An attempt that was removed from the scene has no room to give.
                let mut residents = Vec::new();
                for task in task::ids_of_worker(rows, NodeId(*id))? {
                    let task = task::find(rows, task)?.filter(|task| !self.neighbours.has_forgotten(task));
                    residents.extend(task.as_ref().and_then(Resident::of).map(|(_, resident)| resident));
                }
                self.residents.insert(*id, residents);
            }
        }
        let mut serving = Serving::new();
        for job in self.residents.values().flatten().filter_map(Resident::serves) {
            if !serving.contains_key(job) {
                let is_left = |it: &&Task| publish::is_fit(it) && !self.preempted.contains(&it.id);
                serving.insert(job.into(), service::instances(rows, job)?.iter().filter(is_left).count() as u64);
            }
        }
        let each = possible
            .iter()
            .filter_map(|id| victims::on_worker(&ranker, self.worker(*id)?, &self.residents[id], &serving));
        Ok(each.min_by_key(|found| found.cost))
    }

    /// Places a task by preemption if that is possible, as if its victims had ended.
    pub(crate) fn preempt(&mut self, rows: &impl Read, task: &Task) -> Result<Option<Choice>, Fault> {
        let Some(Preemption { cost, victims }) = self.cheapest_preemption(rows, task)? else { return Ok(None) };
        let residents = self.residents.remove(&cost.worker).unwrap_or_default();
        let is_gone = |it: &Resident| it.is_ending || victims.iter().any(|victim| victim.token == it.token);
        let (gone, left): (Vec<_>, Vec<_>) = residents.into_iter().partition(is_gone);
        self.change(cost.worker, |worker| gone.iter().for_each(|it| room::subtract(worker, &it.share)));
        self.residents.insert(cost.worker, left);
        self.add(task, cost.worker);
        let mut choice = Choice { claimed_on: cost.worker, ..Choice::default() };
        for victim in victims {
            self.preempted.push(victim.share.task);
            choice.victims.extend(task::find(rows, TaskId(victim.share.task))?.as_ref().map(Victim::of));
        }
        Ok(Some(choice))
    }

    /// Places a task as the scheduler would, and says where; `None` if it would wait.
    pub(crate) fn place(&mut self, rows: &impl Read, task: &Task) -> Result<Option<Choice>, Fault> {
        self.load(rows, task)?;
        let choice = self.choice(task, None);
        let Some(best) = choice.candidates.first() else { return self.preempt(rows, task) };
        self.add(task, best.worker);
        Ok(Some(choice))
    }
}
