//! A copy of the workers' rows for the leader's control loop, which follows the state's changes.

use crate::error::Fault;
use crate::ids::NodeId;
use crate::proto::v1::{Head, Worker};
use crate::state::feed::Cursor;
use crate::state::table::View;
use crate::state::{member, worker};

#[derive(Default)]
pub(crate) struct Workers {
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

    pub(crate) fn all(&self) -> impl Iterator<Item = &Worker> {
        self.members.iter().chain(&self.removed)
    }
}
