//! A copy of the workers' rows for the leader's control loop, which follows the state's changes.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{LATE_WORKERS_MIN, WORKER_RENEWAL, WORKER_SILENCE};
use cairn_model::proto::v1::{Head, Worker};
use cairn_model::time::ClusterTime;
use cairn_state::feed::Cursor;
use cairn_state::table::View;
use cairn_state::{member, worker};

#[derive(Default)]
pub struct Workers {
    cursor: Cursor,
    /// Those that are members, and those that were removed. Both are sorted by id.
    pub(super) members: Vec<Worker>,
    pub(super) removed: Vec<Worker>,
}

impl Workers {
    /// Reads the rows that have changed.
    pub(crate) fn catch_up(&mut self, head: &Head, rows: &View) -> Result<(), Fault> {
        let changed = match self.cursor.advance(head, rows) {
            Some(changed) => changed.workers.into_iter().filter_map(|id| worker::find(rows, id).transpose()).collect(),
            None => {
                (self.members, self.removed) = Default::default();
                worker::all(rows)
            }
        };
        for row in changed? {
            let position = |list: &[Worker]| list.binary_search_by_key(&row.id, |other| other.id);
            let is_member = member::is_live(rows, NodeId(row.id))?;
            if !is_member && let Ok(at) = position(&self.members) {
                self.members.remove(at);
            }
            let list = if is_member { &mut self.members } else { &mut self.removed };
            match position(list) {
                Ok(at) => list[at] = row,
                Err(at) => list.insert(at, row),
            }
        }
        Ok(())
    }

    /// Whether many workers are late with a renewal, which is the first sign of overloaded servers. Silent workers do
    /// not count, so the loss of a zone looks like this only until its instances are due for replacement.
    pub(super) fn are_late(&self, now: ClusterTime) -> bool {
        let late = WORKER_RENEWAL + WORKER_RENEWAL / 4..WORKER_SILENCE;
        let count = self.members.iter().filter(|it| late.contains(&now.since(ClusterTime(it.renewed_ms)))).count();
        count >= LATE_WORKERS_MIN.max(self.members.len() / 100)
    }

    pub fn all(&self) -> impl Iterator<Item = &Worker> {
        self.members.iter().chain(&self.removed)
    }
}
