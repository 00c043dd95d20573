//! Tracks the tasks that [borrow](crate::rows::volume::borrow) a volume.

use cairn_model::error::Fault;
use cairn_model::proto::v1::Task;

use super::{used_by, write};
use crate::apply::Apply;
use crate::rows::volume::find;

/// Lists a task in its volume's row for as long as its last attempt has not ended.
pub(super) fn note(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let name = task.borrowed.as_ref().map_or("", |borrowed| &borrowed.volume);
    let Some(mut volume) = find(&apply.rows, name)? else { return Ok(()) };
    volume.borrowers.retain(|id| *id != task.id);
    volume.borrowers.extend(task.attempts.last().filter(|attempt| attempt.exit.is_none()).map(|_| task.id));
    // A borrower does not make a volume its project's, whose removal could then delete it.
    write(apply, &if volume.project.is_empty() { volume } else { used_by(volume, task) })
}
