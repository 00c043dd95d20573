//! One round of the scheduler. It serves the lines of the queue in turn, until each is empty or parked.
//!
//! A *unit* is what is placed at once: one task, or the tasks of a group. A unit that does not fit may *claim* workers,
//! which then hold its room in the replicated state until it fits, or a later round finds that it never will.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::{ASSIGN_TASKS_MAX, ENDLESS_AFTER, ROUND_DECISIONS_MAX, STARVING_AFTER, WORKER_RENEWAL};
use cairn_model::proto::v1::assign_tasks::Claims;
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{AssignTasks, Claim, Head, Task, Worker, claim};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{format, namespace, room, scheduling, secret, service, task, volume};

use super::Scheduler;
use super::queue::{LineId, Until, is_singular};
use crate::scheduler::fit::pinned_to;
use crate::scheduler::rank::{Neighbours, Ranker, amounts, strategy_key};
use crate::scheduler::victims::Resident;
use crate::scheduler::{assignment, victims};

/// The waiting units that one thorough round examines for starvation. Each costs a scan of the workers.
const STARVING_EXAMINED: usize = 8;
/// One in this many workers may reserve capacity for starving tasks, and always at least one.
const STARVING_SHARE: usize = 10;

pub(super) struct Round<'a> {
    scheduler: &'a mut Scheduler,
    head: &'a Head,
    rows: &'a View,
    now: ClusterTime,
    neighbours: Neighbours,
    plan: AssignTasks,
    decisions: usize,
    /// The newest token, with this round's assignments.
    token: u64,
    /// Tasks that found no room and are in no line.
    unplaced: Vec<(Reverse<i32>, u64)>,
}

/// What is needed to take back the decisions for part of a group.
struct Undo {
    workers: BTreeMap<u64, (Option<Worker>, Vec<Resident>)>,
    neighbours: Option<Neighbours>,
    token: u64,
}

/// Sorts a group's tasks in the order in which they are placed: the largest first, as it packs best.
pub(in crate::scheduler) fn sort_group(tasks: &mut [Task]) {
    tasks.sort_by_key(|task| {
        let [cpu, memory, disk] = amounts(Some(task::wanted(task)));
        let units: u32 = scheduling::counted(task).iter().map(|counted| counted.count).sum();
        (pinned_to(task).is_none(), Reverse((units, memory, cpu, disk)), task.id)
    });
}

impl<'a> Round<'a> {
    pub(super) fn new(scheduler: &'a mut Scheduler, head: &'a Head, rows: &'a View) -> Self {
        let (neighbours, plan, decisions, unplaced) = Default::default();
        let (now, token) = (ClusterTime(head.cluster_time_ms), head.attempts_assigned);
        Self { scheduler, head, rows, now, neighbours, plan, decisions, token, unplaced }
    }

    pub(super) fn run(mut self, is_thorough: bool) -> Result<AssignTasks, Fault> {
        let has_claims = self.head.format >= format::SCHEDULING;
        while let Some(line) = self.scheduler.queue.next(&self.scheduler.fleet) {
            if self.decisions >= if has_claims { limit!(ROUND_DECISIONS_MAX) } else { limit!(ASSIGN_TASKS_MAX) } {
                return Ok(self.plan);
            }
            self.serve(line)?;
        }
        if is_thorough && has_claims {
            self.relieve_starving()?;
        }
        Ok(self.plan)
    }

    /// Places a line's next unit, or gets it out of the way.
    fn serve(&mut self, line: LineId) -> Result<(), Fault> {
        let Some(unit) = self.unit(line)? else {
            self.scheduler.queue.park(line, Until::Change, Default::default());
            return Ok(());
        };
        let has_claims = unit.iter().any(|task| task.claimed_on > 0);
        let is_blocked = self.blocked(&unit)?;
        let outcome = match is_blocked {
            Some(until) => Err(until),
            None => match self.assign(&unit) {
                Ok(()) => Ok(()),
                Err(_) if has_claims && self.claims_hold(&unit) => Ok(()),
                Err(_) if has_claims => Err(None),
                Err(_) => self.claim(&unit, false).map_err(|failed| self.until(&unit, failed)),
            },
        };
        if outcome.is_err() && has_claims {
            sometimes!("a claim was given up");
            self.plan.releases.extend(unit.iter().filter(|task| task.claimed_on > 0).map(|task| task.id));
            self.decisions += unit.len();
        }
        match outcome {
            Err(Some(until)) if !has_claims => self.scheduler.queue.park(line, until, task::wanted(&unit[0])),
            _ => {
                let is_unplaced = outcome.is_err() && is_blocked.is_none() && !has_claims && unit.len() == 1;
                self.unplaced.extend(is_unplaced.then(|| (Reverse(scheduling::priority(&unit[0])), unit[0].id)));
                unit.iter().for_each(|task| self.scheduler.set_aside(task.id));
            }
        }
        Ok(())
    }

    /// A line's next unit; `None` if its group is not complete.
    fn unit(&mut self, line: LineId) -> Result<Option<Vec<Task>>, Fault> {
        let Some(first) = self.scheduler.queue.tasks(line).next() else { return Ok(None) };
        let mut unit = vec![self.read(first)?];
        // A service is a group only while none of its instances runs.
        let is_running = |task: &Task| task.instance.is_some() && self.neighbours.has_attempts(&task.job);
        let Some(size) = scheduling::group(&unit[0]).filter(|_| !is_running(&unit[0])).map(|group| group.size as usize)
        else {
            return Ok(Some(unit));
        };
        let ids: Vec<u64> = self.scheduler.queue.tasks(line).take(if size == 0 { usize::MAX } else { size }).collect();
        if ids.len() < size {
            // A task that was stopped has left the others' claims without a purpose.
            for id in ids {
                if self.read(id)?.claimed_on > 0 {
                    self.plan.releases.push(id);
                }
            }
            return Ok(None);
        }
        for id in &ids[1..] {
            unit.push(self.read(*id)?);
        }
        sort_group(&mut unit);
        Ok(Some(unit))
    }

    /// Reads a pending task with the present state of its volume, and the jobs that its score depends on.
    fn read(&mut self, id: u64) -> Result<Task, Fault> {
        let missing = || Fault::new(format!("task {id} is in the scheduler's queue, and has no row"));
        let mut task = task::find(self.rows, TaskId(id))?.ok_or_else(missing)?;
        volume::attach(self.rows, &mut task)?;
        if self.head.format < format::VOLUMES {
            inherit_home(self.rows, &mut task)?;
        }
        self.neighbours.load(self.rows, &task)?;
        Ok(task)
    }

    /// Whether a unit cannot start whatever the workers have, and until when its line may be parked for that.
    fn blocked(&self, unit: &[Task]) -> Result<Option<Option<Until>>, Fault> {
        for task in unit {
            if secret::awaited(self.head, self.rows, task)?.is_some() {
                return Ok(Some(Some(Until::Key)));
            }
            if task::is_held_back(self.rows, task)? || self.awaits_worker(task) {
                return Ok(Some(None));
            }
        }
        Ok(None)
    }

    /// A worker that returns after an outage reports its ended instances, and registers a moment later. They wait for that.
    fn awaits_worker(&self, task: &Task) -> bool {
        let Some(last) = task.attempts.last().filter(|_| task.instance.is_some()) else { return false };
        self.now < ClusterTime(last.ended_ms) + WORKER_RENEWAL
            && self.scheduler.fleet.worker(last.worker).is_some_and(|it| service::is_awaited(self.head, it, self.now))
    }

    /// What a line waits for whose unit has failed at this task; `None` if it is tried in every round.
    fn until(&mut self, unit: &[Task], failed: usize) -> Option<Until> {
        let (task, Scheduler { indexes, fleet, .. }) = (&unit[failed], &mut *self.scheduler);
        // The instances of a group that runs share a line, but not their volumes.
        if unit.iter().any(is_singular)
            || unit.len() == 1 && task.instance.is_some() && scheduling::group(task).is_some()
        {
            return None;
        }
        Some(match pinned_to(task) {
            _ if failed > 0 || scheduling::of(task).affinities.iter().any(|rule| rule.is_required()) => Until::Change,
            Some(id) => Until::Worker(id),
            None if indexes.has_match(task, fleet) => Until::Room(scheduling::priority(task)),
            None => Until::Arrival,
        })
    }

    fn ranker<'t>(&self, task: &'t Task) -> Ranker<'t> {
        Ranker::new(task, self.now, &self.neighbours, |id| self.scheduler.fleet.worker(id))
    }

    fn best(&mut self, ranker: &Ranker<'_>) -> Option<u64> {
        self.scheduler.indexes.best(ranker, &self.scheduler.fleet).map(|score| score.worker)
    }

    /// Decides for each task of a unit, or for none. The error is the task for which `decide` has found nothing.
    fn all_or_none<T>(
        &mut self,
        unit: &[Task],
        decide: impl Fn(&mut Self, &Task, &mut Undo) -> Option<T>,
    ) -> Result<Vec<T>, usize> {
        let neighbours = (unit.len() > 1).then(|| self.neighbours.clone());
        let mut undo = Undo { workers: BTreeMap::new(), neighbours, token: self.token };
        let decided: Result<Vec<T>, usize> =
            unit.iter().enumerate().map(|(at, task)| decide(self, task, &mut undo).ok_or(at)).collect();
        if let Some(neighbours) = undo.neighbours.filter(|_| decided.is_err()) {
            (self.neighbours, self.token) = (neighbours, undo.token);
            let fleet = &mut self.scheduler.fleet;
            unit.iter().for_each(|task| fleet.set_attempt(task.id, None));
            for (id, (row, residents)) in undo.workers {
                fleet.set_worker(id, row, self.now);
                residents.into_iter().for_each(|resident| fleet.set_attempt(resident.share.task, Some((id, resident))));
            }
        }
        decided
    }

    /// Notes that a worker's copy is about to change.
    fn prepare_change(&mut self, id: u64, undo: &mut Undo) {
        let fleet = &self.scheduler.fleet;
        if undo.neighbours.is_some() {
            undo.workers.entry(id).or_insert_with(|| (fleet.worker(id).cloned(), fleet.residents(id).to_vec()));
        }
        self.scheduler.mark_stale(id);
    }

    fn assign(&mut self, unit: &[Task]) -> Result<(), usize> {
        let mut assignments = self.all_or_none(unit, |round, task, undo| {
            let id = round.best(&round.ranker(task))?;
            round.prepare_change(id, undo);
            round.token += 1;
            let (token, has_tokens) = (round.token, round.head.format >= format::SCHEDULING);
            let (share, assignment) = round.scheduler.fleet.change_worker(id, |worker| {
                worker.holds.retain(|hold| hold.task != task.id);
                worker.last_token = if has_tokens { token } else { 0 };
                (room::add(worker, task), assignment(task, worker))
            })?;
            round.scheduler.fleet.set_attempt(task.id, Some((id, Resident::new(task, share, token, round.now.0))));
            round.neighbours.add(task, id, true);
            Some(assignment)
        })?;
        if unit.len() > 1 {
            assignments.iter_mut().for_each(|assignment| assignment.group = self.decisions as u32 + 1);
        }
        if unit.iter().any(|task| !scheduling::of(task).affinities.is_empty()) {
            self.plan.seen = Some(self.head.attempts_assigned);
        }
        self.decisions += unit.len();
        self.plan.assignments.extend(assignments);
        Ok(())
    }

    /// Claims a worker for each task of a unit: by preemption, or if it `is_starving` by waiting for later tasks.
    fn claim(&mut self, unit: &[Task], is_starving: bool) -> Result<(), usize> {
        if self.head.format < format::SCHEDULING {
            return Err(0);
        }
        let spared: BTreeSet<u64> = unit.iter().flat_map(|task| self.neighbours.required_by(task)).collect();
        let claims = self.all_or_none(unit, |round, task, undo| {
            let mut ranker = round.ranker(task);
            ranker.spared.extend(&spared);
            let fitting = if unit.len() > 1 { round.best(&ranker) } else { None };
            // The room that is reserved for an instance needs no claim, and apply would refuse the whole group's.
            if fitting.and_then(|id| round.scheduler.fleet.worker(id)).is_some_and(|it| !victims::may_claim(task, it)) {
                return Some(None);
            }
            let (id, victims) = match fitting {
                Some(id) => (id, Vec::new()),
                None if is_starving => (round.overtaken_on(&ranker, unit)?, Vec::new()),
                None => round.scheduler.fleet.preemption(&ranker).map(|found| (found.cost.worker, found.victims))?,
            };
            round.prepare_change(id, undo);
            let cause = if is_starving { Cause::Starvation } else { Cause::Preemption };
            round.scheduler.fleet.change_worker(id, |worker| room::add_hold(worker, task, cause));
            round.neighbours.add(task, id, false);
            let mut claim = Claim { task: task.id, worker: id, victims: Vec::new(), is_starving };
            for victim in victims {
                let task = victim.share.task;
                claim.victims.push(claim::Victim { task, token: victim.token });
                round.scheduler.stale.tasks.insert(TaskId(task));
                round.scheduler.fleet.set_attempt(task, Some((id, Resident { is_ending: true, ..victim })));
            }
            Some(Some(claim))
        })?;
        let claims: Vec<Claim> = claims.into_iter().flatten().collect();
        if claims.is_empty() {
            return Err(0);
        }
        // What a victim frees beyond the claim may do for another task.
        let freed: BTreeSet<u64> = claims.iter().filter(|it| !it.victims.is_empty()).map(|it| it.worker).collect();
        if let Some(offer) = self.scheduler.fleet.offer(freed.iter().copied()) {
            self.scheduler.wake_for(&freed, offer.lowest.saturating_add(1));
        }
        self.decisions += claims.iter().map(|claim| 1 + claim.victims.len()).sum::<usize>();
        self.plan.seen = Some(self.head.attempts_assigned);
        self.plan.claims.push(Claims { claims });
        Ok(())
    }

    /// Whether each task of a unit has a claim or a reservation on a worker where it is going to fit.
    fn claims_hold(&self, unit: &[Task]) -> bool {
        let fleet = &self.scheduler.fleet;
        unit.iter().all(|task| {
            let Some(worker) = fleet.worker(scheduling::held_on(task)) else { return false };
            let is_starving = worker.holds.iter().any(|hold| hold.task == task.id && hold.cause() == Cause::Starvation);
            let leaves = |it: &&Resident| it.is_ending || is_starving && self.has_overtaken(it, task);
            let later = victims::without(worker, fleet.residents(worker.id).iter().filter(leaves));
            self.ranker(task).accepts(worker) && room::has_room(&later, task)
        })
    }

    /// Whether an attempt belongs to a task that should have come after this one, and can be expected to end.
    fn has_overtaken(&self, resident: &Resident, task: &Task) -> bool {
        resident.share.task > task.id
            && resident.is_batch
            && resident.priority <= scheduling::priority(task)
            && (resident.has_timeout || self.now.since(ClusterTime(resident.assigned_ms)) < ENDLESS_AFTER)
    }

    /// The least full worker on which a task would fit if it had not been overtaken.
    fn overtaken_on(&self, ranker: &Ranker<'_>, unit: &[Task]) -> Option<u64> {
        let (task, fleet) = (ranker.task, &self.scheduler.fleet);
        let own = fleet.share(namespace::of_task(task));
        // A namespace with a smaller share has had its turn, and has overtaken nothing.
        let is_unfair = |it: &Resident| self.has_overtaken(it, task) && fleet.share(&it.namespace) >= own;
        let is_possible = |worker: &&Worker| {
            let residents = fleet.residents(worker.id);
            let is_own = |id: u64| unit.iter().any(|task| task.id == id);
            residents.iter().any(is_unfair)
                && worker.holds.iter().all(|hold| hold.cause() == Cause::Instance || is_own(hold.task))
                && victims::may_claim(task, worker)
                && ranker.accepts(worker)
                && room::has_room(
                    &victims::without(worker, residents.iter().filter(|it| it.is_ending || is_unfair(it))),
                    task,
                )
        };
        let fullness = |worker: &&Worker| strategy_key(Strategy::Spread, worker, amounts(Some(task::wanted(task))));
        fleet.workers().filter(is_possible).min_by_key(fullness).map(|worker| worker.id)
    }

    /// Lets some of the units that have waited long claim workers on which later tasks are in their way.
    fn relieve_starving(&mut self) -> Result<(), Fault> {
        let Scheduler { fleet, queue, .. } = &*self.scheduler;
        if self.head.tasks_pending == 0 {
            return Ok(());
        }
        let Some(largest) = fleet.offer(fleet.workers().map(|worker| worker.id)) else { return Ok(()) };
        let is_kept = |worker: &&Worker| worker.holds.iter().any(|hold| hold.cause() == Cause::Starvation);
        let mut allowed =
            (fleet.workers().len() / STARVING_SHARE).max(1).saturating_sub(fleet.workers().filter(is_kept).count());
        let mut waiting: Vec<_> = queue.short_of_room(&largest.capacity).chain(self.unplaced.drain(..)).collect();
        waiting.sort_unstable();
        if waiting.len() > STARVING_EXAMINED {
            // Those that nothing can help must not hide the others.
            let first = (self.now.0 / 1_000) as usize * STARVING_EXAMINED % waiting.len();
            waiting.rotate_left(first);
            waiting.truncate(STARVING_EXAMINED);
        }
        for (_, id) in waiting {
            let unit = match self.scheduler.queue.line(id) {
                _ if allowed == 0 => break,
                Some(line) => self.complete_unit(line)?,
                None => vec![self.read(id)?],
            };
            let is_starving = |task: &Task| {
                let ended_ms = task.attempts.last().map_or(0, |attempt| attempt.ended_ms);
                self.now.since(ClusterTime(task.submitted_ms.max(task.not_before_ms).max(ended_ms))) >= STARVING_AFTER
            };
            if !unit.is_empty() && unit.iter().all(is_starving) && self.claim(&unit, true).is_ok() {
                allowed = allowed.saturating_sub(unit.len());
                unit.iter().for_each(|task| self.scheduler.set_aside(task.id));
            }
        }
        Ok(())
    }

    /// Like [`Self::unit`], for a line that was served in this round or an earlier one. Empty for an incomplete group.
    fn complete_unit(&mut self, line: LineId) -> Result<Vec<Task>, Fault> {
        let releases = self.plan.releases.len();
        let unit = self.unit(line)?.unwrap_or_default();
        self.plan.releases.truncate(releases);
        Ok(if self.blocked(&unit)?.is_some() { Vec::new() } else { unit })
    }
}

/// Before format 7 an instance copies the home of its disk when it is created. Its predecessor may create the disk later.
fn inherit_home(rows: &View, task: &mut Task) -> Result<(), Fault> {
    let Some(instance) = task.instance.as_mut().filter(|it| it.home == 0 && !it.volume.is_empty()) else {
        return Ok(());
    };
    let others = service::instances(rows, &task.job)?.into_iter().filter_map(|other| other.instance);
    instance.home = others.filter(|other| other.volume == instance.volume).map(|other| other.home).max().unwrap_or(0);
    Ok(())
}
