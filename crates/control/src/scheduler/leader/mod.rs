//! The leader's scheduler: a copy of the workers and the live tasks, with indexes, that follows the state's changes.

mod fleet;
mod index;
mod queue;
mod round;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{AssignTasks, Head, Task, TaskPhase, Worker};
use cairn_model::time::ClusterTime;
use cairn_state::feed::{Changed, Cursor};
use cairn_state::table::View;
use cairn_state::{member, task, worker};

use self::fleet::Fleet;
use self::index::Indexes;
pub(super) use self::queue::group_key;
use self::queue::{Queue, Until};
use self::round::Round;
pub(super) use self::round::sort_group;
use super::victims::Resident;

/// What it remembers only saves work: its plan for a state is that of a new scheduler.
#[derive(Default)]
pub struct Scheduler {
    cursor: Cursor,
    fleet: Fleet,
    indexes: Indexes,
    queue: Queue,
    /// The rows whose copies the last round has changed or dropped. Its command may or may not have been applied.
    stale: Changed,
    revision: u64,
    /// The servers that were suspects in the last round.
    suspect_servers: Vec<u64>,
}

/// Grows with each change of a key or a secret.
fn input_changes(head: &Head) -> u64 {
    head.revision + head.secret_changes
}

/// A server whose log has stalled would not learn of a task, although its worker's row says nothing of that.
fn with_suspicion(head: &Head, row: Worker) -> Worker {
    Worker { is_suspect: row.is_suspect || head.suspect_servers.contains(&row.id), ..row }
}

impl Scheduler {
    /// The next decisions; `None` if there are none. Only a `thorough` round looks for starving tasks.
    pub fn plan(&mut self, head: &Head, rows: &View, is_thorough: bool) -> Result<Option<AssignTasks>, Fault> {
        self.catch_up(head, rows, is_thorough)?;
        if head.workers_live == 0 || cairn_state::restore::is_held(head) {
            return Ok(None);
        }
        let plan = Round::new(self, head, rows).run(is_thorough)?;
        Ok(Some(plan).filter(|plan| *plan != AssignTasks::default()))
    }

    fn catch_up(&mut self, head: &Head, rows: &View, is_thorough: bool) -> Result<(), Fault> {
        let now = ClusterTime(head.cluster_time_ms);
        let Some(mut changed) = self.cursor.advance(head, rows) else {
            *self = Self { cursor: std::mem::take(&mut self.cursor), revision: input_changes(head), ..Self::default() };
            self.suspect_servers.clone_from(&head.suspect_servers);
            for row in worker::of_members(rows)? {
                self.fleet.set_worker(row.id, Some(with_suspicion(head, row)), now);
            }
            task::each_live(rows, |task| self.set_task(task.id, Some(&task), now))?;
            self.fleet.take_news();
            return Ok(());
        };
        let has_changed_tasks = !changed.tasks.is_empty();
        let Changed { tasks, workers } = std::mem::take(&mut self.stale);
        changed.workers.extend(workers);
        if self.suspect_servers != head.suspect_servers {
            let before = std::mem::replace(&mut self.suspect_servers, head.suspect_servers.clone());
            changed.workers.extend(before.iter().chain(&head.suspect_servers).copied().map(NodeId));
        }
        changed.tasks.extend(tasks.into_iter().chain(self.queue.due(now).map(TaskId)));
        for id in changed.workers {
            let row = if member::is_live(rows, id)? { worker::find(rows, id)? } else { None };
            self.fleet.set_worker(id.0, row.map(|row| with_suspicion(head, row)), now);
        }
        for id in changed.tasks {
            self.set_task(id.0, task::find(rows, id)?.as_ref(), now);
        }

        let news = self.fleet.take_news();
        if news.has_arrivals {
            self.queue.wake(Until::Arrival);
        }
        if std::mem::replace(&mut self.revision, input_changes(head)) != input_changes(head) {
            self.queue.wake(Until::Key);
        }
        self.wake_for(&news.improved, i32::MIN);
        if is_thorough || has_changed_tasks || !news.improved.is_empty() || self.queue.has_ready() {
            self.queue.wake(Until::Change);
        }
        Ok(())
    }

    fn set_task(&mut self, id: u64, task: Option<&Task>, now: ClusterTime) {
        self.queue.remove(id);
        self.fleet.set_attempt(id, task.and_then(Resident::of));
        if let Some(task) = task.filter(|task| task.phase() == TaskPhase::Pending) {
            self.queue.insert(task, now);
        }
    }

    /// Wakes the lines that these workers may have room for, from a priority on.
    fn wake_for(&mut self, workers: &BTreeSet<u64>, least: i32) {
        workers.iter().for_each(|id| self.queue.wake(Until::Worker(*id)));
        if let Some(offer) = self.fleet.offer(workers.iter().copied()) {
            self.queue.wake_for(&offer, least);
        }
    }

    /// Takes a task out of the queue until the next round.
    fn set_aside(&mut self, task: u64) {
        self.queue.remove(task);
        self.stale.tasks.insert(TaskId(task));
    }

    fn mark_stale(&mut self, worker: u64) {
        self.stale.workers.insert(NodeId(worker));
    }
}
