//! The leader's copy of the workers and their attempts. A round changes it as if its decisions were applied; the next
//! round first reads those rows again.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::proto::v1::{Resources, Worker, WorkerStatus};
use cairn_model::time::ClusterTime;
use cairn_state::service::silent_from;
use cairn_state::{room, scheduling, worker};

use crate::scheduler::fit::pinned_to;
use crate::scheduler::rank::{Ranker, Standing, amounts, fullness};
use crate::scheduler::victims::{self, Cost, Preemption, Resident, Serving};

#[derive(Default)]
pub(super) struct Fleet {
    /// The workers that are members.
    workers: BTreeMap<u64, Worker>,
    /// The attempts of each worker.
    residents: BTreeMap<u64, Vec<Resident>>,
    /// The worker of each task that has an attempt.
    homes: BTreeMap<u64, u64>,
    /// The workers that have a preemptible attempt, by the lowest priority of those.
    by_priority: BTreeSet<(i32, u64)>,
    /// The workers that have an attempt which is ending.
    ending: BTreeSet<u64>,
    /// How many instances of each service have an address, or may have one.
    serving: Serving,
    /// What the attempts of each namespace have reserved, and what all online workers have.
    usage: BTreeMap<Box<str>, [u64; 3]>,
    total: [u64; 3],
    /// Each worker under the number of its last change, and the reverse.
    changes: BTreeMap<u64, u64>,
    versions: BTreeMap<u64, u64>,
    news: News,
}

/// What may let a task fit that did not.
#[derive(Default)]
pub(super) struct News {
    /// The workers that may have more room, or more victims.
    pub(super) improved: BTreeSet<u64>,
    /// A worker has come online, or has other features.
    pub(super) has_arrivals: bool,
}

/// The most that some workers could give one task.
pub(super) struct Offer {
    pub(super) unused: Resources,
    pub(super) capacity: Resources,
    /// The lowest priority of their preemptible attempts.
    pub(super) lowest: i32,
}

fn lowest(residents: &[Resident]) -> Option<i32> {
    residents.iter().filter(|it| it.is_preemptible).map(|it| it.priority).min()
}

fn combine(sum: &mut [u64; 3], amounts: [u64; 3], with: fn(u64, u64) -> u64) {
    *sum = std::array::from_fn(|at| with(sum[at], amounts[at]));
}

impl Fleet {
    pub(super) fn worker(&self, id: u64) -> Option<&Worker> {
        self.workers.get(&id)
    }

    pub(super) fn workers(&self) -> impl ExactSizeIterator<Item = &Worker> {
        self.workers.values()
    }

    pub(super) fn residents(&self, id: u64) -> &[Resident] {
        self.residents.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Grows with each change of a worker that an index must follow.
    pub(super) fn version(&self) -> u64 {
        self.changes.last_key_value().map_or(0, |(version, _)| *version)
    }

    pub(super) fn changed_since(&self, version: u64) -> impl Iterator<Item = u64> {
        self.changes.range(version + 1..).map(|(_, id)| *id)
    }

    fn touch(&mut self, id: u64) {
        let version = self.version() + 1;
        self.versions.insert(id, version).map(|before| self.changes.remove(&before));
        self.changes.insert(version, id);
    }

    /// Stores a worker's row, or removes a worker that is no member.
    pub(super) fn set_worker(&mut self, id: u64, new: Option<Worker>, now: ClusterTime) {
        let mut old = self.workers.remove(&id);
        for (row, with) in [(&old, u64::wrapping_sub as fn(_, _) -> _), (&new, u64::wrapping_add)] {
            let online = row.iter().filter(|row| row.status() == WorkerStatus::Online);
            online.for_each(|row| combine(&mut self.total, amounts(row.capacity), with));
        }
        let was_late = old.as_ref().is_some_and(|old| !worker::is_available(old, now) || now >= silent_from(old));
        let offers = |row: &Worker| (row.status, row.understands);
        let is_alike = old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| {
            offers(old) == offers(new)
                && old.features == new.features
                && old.counted == new.counted
                && old.host_paths == new.host_paths
        });
        // Most changes are renewals.
        if let Some((old, new)) = old.as_mut().zip(new.as_ref()) {
            (old.renewed_ms, old.renewal) = (new.renewed_ms, new.renewal);
        }
        self.news.has_arrivals |= !is_alike;
        self.news.improved.extend((was_late || old != new).then_some(id));
        if old != new {
            self.touch(id);
        }
        self.workers.extend(new.map(|row| (id, row)));
    }

    /// Reserves room on a worker.
    pub(super) fn change_worker<T>(&mut self, id: u64, change: impl FnOnce(&mut Worker) -> T) -> Option<T> {
        self.touch(id);
        let worker = self.workers.get_mut(&id)?;
        let holds = worker.holds.len();
        let result = change(worker);
        // A hold cannot be preempted, but the attempt that takes its place can.
        self.news.improved.extend((worker.holds.len() < holds).then_some(id));
        Some(result)
    }

    /// Stores a task's attempt with its worker, or that it has none.
    pub(super) fn set_attempt(&mut self, task: u64, attempt: Option<(u64, Resident)>) {
        let old = self.homes.remove(&task).and_then(|id| {
            let is_it = |resident: &Resident| resident.share.task == task;
            Some((id, self.change_residents(id, |all| all.iter().position(is_it).map(|at| all.swap_remove(at)))?))
        });
        let state = |it: &Option<(u64, Resident)>| it.as_ref().map(|(id, resident)| (*id, resident.is_ending));
        let is_news = state(&old) != state(&attempt);
        if let Some((id, resident)) = old {
            self.count(&resident, u64::wrapping_sub);
            self.news.improved.extend(is_news.then_some(id));
        }
        if let Some((id, resident)) = attempt {
            self.count(&resident, u64::wrapping_add);
            self.homes.insert(task, id);
            self.change_residents(id, |all| all.push(resident));
            // A possible victim lets a task claim the room of the attempts that are ending.
            self.news.improved.extend((is_news && self.ending.contains(&id)).then_some(id));
        }
    }

    fn count(&mut self, resident: &Resident, with: fn(u64, u64) -> u64) {
        if let Some(job) = resident.serves() {
            let count = self.serving.entry(job.into()).or_default();
            *count = with(*count, 1);
            if *count == 0 {
                self.serving.remove(job);
            }
        }
        let usage = self.usage.entry(resident.namespace.clone()).or_default();
        combine(usage, amounts(Some(resident.share.resources)), with);
        if *usage == [0; 3] {
            self.usage.remove(&resident.namespace);
        }
    }

    fn change_residents<T>(&mut self, id: u64, change: impl FnOnce(&mut Vec<Resident>) -> T) -> T {
        let residents = self.residents.entry(id).or_default();
        let before = lowest(residents);
        let result = change(residents);
        if before != lowest(residents) {
            before.map(|priority| self.by_priority.remove(&(priority, id)));
            self.by_priority.extend(lowest(residents).map(|priority| (priority, id)));
        }
        match residents.iter().any(|resident| resident.is_ending) {
            true => self.ending.insert(id),
            false => self.ending.remove(&id),
        };
        result
    }

    pub(super) fn take_news(&mut self) -> News {
        std::mem::take(&mut self.news)
    }

    pub(super) fn offer(&self, ids: impl IntoIterator<Item = u64>) -> Option<Offer> {
        let max = |one: Resources, other: Resources| Resources {
            cpu_milli: one.cpu_milli.max(other.cpu_milli),
            memory_bytes: one.memory_bytes.max(other.memory_bytes),
            disk_bytes: one.disk_bytes.max(other.disk_bytes),
        };
        let each = ids.into_iter().filter_map(|id| self.worker(id)).map(|row| Offer {
            unused: room::unused(row),
            capacity: row.capacity.unwrap_or_default(),
            lowest: lowest(self.residents(row.id)).unwrap_or(i32::MAX),
        });
        each.reduce(|one, other| Offer {
            unused: max(one.unused, other.unused),
            capacity: max(one.capacity, other.capacity),
            lowest: one.lowest.min(other.lowest),
        })
    }

    /// A namespace's dominant share: the largest part that it has of any resource (Ghodsi et al., "Dominant Resource
    /// Fairness", 2011).
    pub(super) fn share(&self, namespace: &str) -> u64 {
        self.usage.get(namespace).map_or(0, |usage| fullness(*usage, [0; 3], self.total))
    }

    /// The cheapest preemption on any worker.
    pub(super) fn preemption(&self, ranker: &Ranker<'_>) -> Option<Preemption> {
        let on = |id: u64| victims::on_worker(ranker, self.worker(id)?, self.residents(id), &self.serving);
        if let Some(id) = pinned_to(ranker.task) {
            return on(id);
        }
        let mut lower = self.by_priority.range(..(scheduling::priority(ranker.task), 0)).peekable();
        lower.peek()?;
        // Only these can do without a victim.
        let mut best = self.ending.iter().filter_map(|id| on(*id)).min_by_key(|found| found.cost);
        for (priority, id) in lower.copied().filter(|(_, id)| !self.ending.contains(id)) {
            let least = |standing| Cost {
                highest: Some(priority),
                emptied: 0,
                victims: 1,
                priorities: priority,
                standing,
                worker: id,
            };
            let is_beaten = |standing| best.as_ref().is_some_and(|best| best.cost < least(standing));
            let penalty = if ranker.has_no_preferences() { 0 } else { i32::MIN };
            if is_beaten(Standing { penalty, ..Standing::default() }) {
                break;
            }
            if self.worker(id).is_some_and(|row| !is_beaten(ranker.standing(row))) {
                best = on(id).into_iter().chain(best).min_by_key(|found| found.cost);
            }
        }
        best
    }
}
