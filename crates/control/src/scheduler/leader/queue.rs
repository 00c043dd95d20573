//! The order of the pending tasks, and which of them are worth another try.
//!
//! Tasks that fit on the same workers stand in one line, so that one failure speaks for all of them. A line that has
//! failed is parked until something happens that could help it. Parking only saves work: a scheduler that has just
//! started makes the same plan.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_model::proto::v1::{Resources, Task};
use cairn_model::rules::{backup, secret};
use cairn_model::time::ClusterTime;
use cairn_model::wire::Wire as _;
use cairn_state::{namespace, scheduling, service, task, worker};
use xxhash_rust::xxh3::Xxh3;

use super::fleet::{Fleet, Offer};
use super::index::hash_part;
use crate::scheduler::fit::pinned_to;

/// The hash of what a line's tasks have in common.
pub(super) type LineId = u128;

#[derive(Default)]
pub(super) struct Queue {
    /// The line of each task.
    tasks: BTreeMap<u64, LineId>,
    /// The tasks whose backoff has not ended: by its end, and the reverse.
    delayed: BTreeSet<(ClusterTime, u64)>,
    delays: BTreeMap<u64, ClusterTime>,
    lines: BTreeMap<LineId, Line>,
    /// The first tasks of the lines that are not parked, by priority and namespace.
    ready: BTreeMap<(Reverse<i32>, Box<str>), BTreeSet<u64>>,
    /// The other lines.
    parked: BTreeMap<(Until, LineId), Resources>,
}

struct Line {
    priority: i32,
    namespace: Box<str>,
    is_group: bool,
    tasks: BTreeSet<u64>,
    parked: Option<Until>,
}

/// What a parked line waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Until {
    /// Any change of a task or a worker.
    Change,
    /// A change of the keys.
    Key,
    /// A worker with other features or labels.
    Arrival,
    /// A change of this worker.
    Worker(u64),
    /// A worker with enough room for a task of this priority, its victims included.
    Room(i32),
}

/// What tasks of one group have in common; `None` for a task that is placed alone.
pub(in crate::scheduler) fn group_key(task: &Task) -> Option<LineId> {
    let (group, mut hash) = (scheduling::group(task)?, Xxh3::new());
    hash.update(&scheduling::priority(task).to_le_bytes());
    hash.update(&task.run.to_le_bytes());
    hash_part(&mut hash, group.encode_to_vec());
    [namespace::of_task(task), &task.job].iter().for_each(|text| hash_part(&mut hash, text));
    Some(hash.digest128())
}

/// Whether a task's fit depends on more than its specification: on a volume that it has or borrows, or on room that is held
/// for it.
pub(super) fn is_singular(task: &Task) -> bool {
    let shares_volumes = task.options.as_ref().is_some_and(|options| !options.more_volumes.is_empty());
    let borrows = shares_volumes || backup::storing(task).is_some();
    service::has_volume(task) || borrows || scheduling::expected_on(task) > 0
}

fn line_of(task: &Task) -> LineId {
    group_key(task).unwrap_or_else(|| {
        let mut hash = Xxh3::new();
        let own = if is_singular(task) { task.id } else { 0 };
        let kind = [task.instance.is_some().into(), task.is_batch().into(), pinned_to(task).unwrap_or(0), own];
        let level = task::understanding(task.options.as_ref());
        let numbers = kind.into_iter().chain([level].into_iter().chain(task::fixed_ports(task)).map(u64::from));
        hash_part(&mut hash, numbers.flat_map(u64::to_le_bytes).collect::<Vec<_>>());
        hash_part(&mut hash, task::wanted(task).encode_to_vec());
        hash_part(&mut hash, scheduling::of(task).encode_to_vec());
        cairn_model::rules::host_path::needed(task).for_each(|path| hash_part(&mut hash, path.encode_to_vec()));
        hash_part(&mut hash, task::features(task).collect::<Vec<_>>().join(" "));
        task.options
            .iter()
            .flat_map(secret::required)
            .for_each(|name| hash_part(&mut hash, format!("{{secret:{name}}}")));
        let keys = task.options.iter().flat_map(secret::required_keys).map(String::as_str);
        [namespace::of_task(task), &task.job].into_iter().chain(keys).for_each(|text| hash_part(&mut hash, text));
        hash.digest128()
    })
}

impl Queue {
    /// Adds a pending task that is not in the queue.
    pub(super) fn insert(&mut self, task: &Task, now: ClusterTime) {
        let not_before = ClusterTime(task.not_before_ms);
        if not_before > now {
            self.delayed.insert((not_before, task.id));
            self.delays.insert(task.id, not_before);
            return;
        }
        let id = line_of(task);
        self.tasks.insert(task.id, id);
        self.lines.entry(id).or_insert_with(|| Line {
            priority: scheduling::priority(task),
            namespace: namespace::of_task(task).into(),
            is_group: scheduling::group(task).is_some(),
            tasks: BTreeSet::new(),
            parked: None,
        });
        self.change_tasks(id, |tasks| tasks.insert(task.id));
    }

    pub(super) fn remove(&mut self, task: u64) {
        if let Some(not_before) = self.delays.remove(&task) {
            self.delayed.remove(&(not_before, task));
        }
        if let Some(id) = self.tasks.remove(&task) {
            self.change_tasks(id, |tasks| tasks.remove(&task));
        }
    }

    /// The tasks whose backoff has ended. They must be inserted again.
    pub(super) fn due(&self, now: ClusterTime) -> impl Iterator<Item = u64> {
        self.delayed.range(..=(now, u64::MAX)).map(|(_, task)| *task)
    }

    /// A line is tried again if it has another first task, or is a group with other tasks.
    fn change_tasks(&mut self, id: LineId, change: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        let Some(line) = self.lines.get_mut(&id) else { return };
        let first = line.tasks.first().copied();
        change(&mut line.tasks);
        if line.is_group || first != line.tasks.first().copied() {
            self.leave(id, first);
            self.make_ready(id);
        }
    }

    /// Takes a line, whose first task this was, from among the ready or the parked ones.
    fn leave(&mut self, id: LineId, first: Option<u64>) {
        let Some(line) = self.lines.get_mut(&id) else { return };
        if let Some(until) = line.parked.take() {
            self.parked.remove(&(until, id));
        } else if let Some(first) = first {
            let key = (Reverse(line.priority), line.namespace.clone());
            if self.ready.get_mut(&key).is_some_and(|firsts| firsts.remove(&first) && firsts.is_empty()) {
                self.ready.remove(&key);
            }
        }
    }

    fn make_ready(&mut self, id: LineId) {
        let Some(line) = self.lines.get(&id) else { return };
        match line.tasks.first() {
            Some(first) => {
                self.ready.entry((Reverse(line.priority), line.namespace.clone())).or_default().insert(*first);
            }
            None => drop(self.lines.remove(&id)),
        }
    }

    /// The line whose turn it is: that of the highest priority, then the namespace with the least share, then the oldest.
    pub(super) fn next(&self, fleet: &Fleet) -> Option<LineId> {
        let ((top, _), _) = self.ready.first_key_value()?;
        let level = self.ready.iter().take_while(|((priority, _), _)| priority == top);
        let (_, first) = level.map(|((_, namespace), firsts)| (fleet.share(namespace), firsts.first())).min()?;
        self.tasks.get(first?).copied()
    }

    /// A line's tasks, the oldest first.
    pub(super) fn tasks(&self, id: LineId) -> impl Iterator<Item = u64> {
        self.lines.get(&id).into_iter().flat_map(|line| line.tasks.iter().copied())
    }

    /// The priority and the first task of each parked line that a worker of this size could take.
    pub(super) fn short_of_room(&self, size: &Resources) -> impl Iterator<Item = (Reverse<i32>, u64)> {
        let lines = self
            .parked
            .iter()
            .filter(|(_, wanted)| worker::fits(wanted, size))
            .filter_map(|((_, id), _)| self.lines.get(id));
        lines.filter_map(|line| Some((Reverse(line.priority), *line.tasks.first()?)))
    }

    pub(super) fn line(&self, task: u64) -> Option<LineId> {
        self.tasks.get(&task).copied()
    }

    /// Parks a line whose next task wants so much.
    pub(super) fn park(&mut self, id: LineId, until: Until, wanted: Resources) {
        let first = self.tasks(id).next();
        self.leave(id, first);
        if let Some(line) = self.lines.get_mut(&id) {
            line.parked = Some(until);
            self.parked.insert((until, id), wanted);
        }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn wake(&mut self, until: Until) {
        self.wake_within(until, until, |_, _| true);
    }

    /// Wakes the lines with at least this priority that may fit into an offer.
    pub(super) fn wake_for(&mut self, offer: &Offer, least: i32) {
        self.wake_within(Until::Room(least), Until::Room(i32::MAX), |until, wanted| {
            worker::fits(wanted, if until > Until::Room(offer.lowest) { &offer.capacity } else { &offer.unused })
        });
    }

    fn wake_within(&mut self, first: Until, last: Until, may_fit: impl Fn(Until, &Resources) -> bool) {
        let parked = self.parked.range((first, 0)..=(last, LineId::MAX));
        let woken: Vec<LineId> =
            parked.filter(|((until, _), wanted)| may_fit(*until, wanted)).map(|it| it.0.1).collect();
        for id in woken {
            self.leave(id, None);
            self.make_ready(id);
        }
    }
}
