//! Steps of jobs that use the volume of a service's instance, beside that instance. While one runs, the volume is
//! neither moved nor deleted; while the volume has an order, none starts.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Borrowed, Task, Volume};
use cairn_model::table::Read;

use super::{find, obstacle, of_owner, write};
use crate::machine::Apply;
use crate::{namespace, task};

/// Gives a pending step the present state of the volume that it borrows.
pub(super) fn attach(rows: &impl Read, task: &mut Task) -> Result<(), Fault> {
    let Some(owner) = task.options.as_ref().map(|options| &options.volumes_of).filter(|it| !it.is_empty()) else {
        return Ok(());
    };
    let owner = namespace::qualify(namespace::of_task(task), owner);
    task.borrowed = Some(match of_owner(rows, &owner)?.filter(|volume| volume.is_made) {
        Some(volume) => Borrowed { waits_for: obstacle(rows, &volume)?, volume: volume.name, home: volume.home },
        None => Borrowed { waits_for: format!("{owner} has no volume; see: cairn volume list"), ..Borrowed::default() },
    });
    Ok(())
}

/// Lists a step in its volume's row for as long as its last attempt has not ended.
pub(super) fn note(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let name = task.borrowed.as_ref().map_or("", |borrowed| &borrowed.volume);
    let Some(mut volume) = find(&apply.rows, name)? else { return Ok(()) };
    volume.borrowers.retain(|id| *id != task.id);
    volume.borrowers.extend(task.attempts.last().filter(|attempt| attempt.exit.is_none()).map(|_| task.id));
    write(apply, &volume)
}

/// Why a volume must stay where it is, if a step uses it.
pub(super) fn in_use(rows: &impl Read, volume: &Volume) -> Result<Option<String>, Fault> {
    for id in &volume.borrowers {
        if let Some(task) = task::find(rows, TaskId(*id))?.filter(|task| task::current(task).is_some()) {
            return Ok(Some(format!("the task {} uses its volume; wait for that, or stop it", task::name(&task))));
        }
    }
    Ok(None)
}
