//! Tracks the tasks that [borrow](crate::rows::volume::borrow) a volume.

use cairn_model::error::Fault;
use cairn_model::proto::v1::Task;
use cairn_model::rules::format;

use super::{used_by, write};
use crate::apply::Apply;
use crate::rows::volume::{find, group};

/// Lists a task in its volumes' rows for as long as its last attempt has not ended.
pub(super) fn note(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(options) = &task.options else { return Ok(()) };
    if let Some(borrowed) = &task.borrowed {
        note_one(apply, task, &borrowed.volume, &options.volumes)?;
    }
    for (at, borrowed) in task.more_borrowed.iter().enumerate() {
        // The companions of a backup are borrowed whole.
        let directory = options.more_volumes.get(at).map(|shared| shared.name.clone());
        note_one(apply, task, &borrowed.volume, directory.as_slice())?;
    }
    Ok(())
}

fn note_one(apply: &mut Apply<'_>, task: &Task, name: &str, directories: &[String]) -> Result<(), Fault> {
    let Some(mut volume) = find(&apply.rows, name)? else { return Ok(()) };
    volume.borrowers.retain(|id| *id != task.id);
    volume.borrowers.extend(task.attempts.last().filter(|attempt| attempt.exit.is_none()).map(|_| task.id));
    // Another job does not make a volume its project's, whose removal could then delete it.
    let mut is_of_project = !volume.project.is_empty();
    if apply.has(format::SHARED_MOVES) && !task.job.is_empty() {
        is_of_project |= task.job == volume.job;
        if !volume.sharers.contains(&task.job) {
            volume.sharers.push(task.job.clone());
            volume.sharers = group::sharers(&apply.rows, &volume)?.into_iter().map(|(job, _)| job.name).collect();
        }
        // A move counts its time without progress from the last end.
        for order in &mut volume.orders {
            order.progress_ms = apply.head.cluster_time_ms;
        }
    }
    write(apply, &if is_of_project { used_by(volume, task, directories) } else { volume })
}
