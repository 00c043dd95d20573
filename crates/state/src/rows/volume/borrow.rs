//! Steps and instances that use the volume of another instance, beside that one. While one runs, the volume is
//! neither moved nor deleted; while the volume has an order, none starts.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Borrowed, Task, Volume};
use cairn_model::table::Read;

use super::{obstacle, of_owner};
use crate::rows::{namespace, task};
use crate::wording::frozen;

/// Gives a pending task the present state of the volume that it borrows.
pub(super) fn attach(rows: &impl Read, task: &mut Task) -> Result<(), Fault> {
    if let Some(work) = cairn_model::rules::backup::storing(task) {
        task.borrowed = Some(super::backups::borrowed(rows, work)?);
        return Ok(());
    }
    let Some(owner) = task.options.as_ref().map(|options| &options.volumes_of).filter(|it| !it.is_empty()) else {
        return Ok(());
    };
    let owner = namespace::qualify(namespace::of_task(task), owner);
    task.borrowed = Some(match of_owner(rows, &owner)?.filter(|volume| volume.is_made) {
        Some(volume) => {
            let waits_for = super::guards::obstacle(rows, &volume, None)?.unwrap_or(obstacle(rows, &volume)?);
            Borrowed { waits_for, volume: volume.name, home: volume.home }
        }
        None => Borrowed { waits_for: frozen::volume::owner_has_none(&owner), ..Borrowed::default() },
    });
    Ok(())
}

/// A task that uses a volume; an instance, if there is one.
fn borrower(rows: &impl Read, volume: &Volume) -> Result<Option<Task>, Fault> {
    let tasks = volume.borrowers.iter().map(|id| task::find(rows, TaskId(*id))).collect::<Result<Vec<_>, _>>()?;
    Ok(tasks.into_iter().flatten().filter(|it| task::current(it).is_some()).min_by_key(|it| it.instance.is_none()))
}

/// Whether a service uses a volume, so that waiting does not free it.
pub(super) fn is_shared(rows: &impl Read, volume: &Volume) -> Result<bool, Fault> {
    Ok(borrower(rows, volume)?.is_some_and(|task| task.instance.is_some()))
}

/// Why a volume must stay where it is, if a task uses it.
pub(crate) fn in_use(rows: &impl Read, volume: &Volume) -> Result<Option<String>, Fault> {
    Ok(borrower(rows, volume)?.map(|task| match task.instance {
        Some(_) => frozen::volume::shared_with(task::name(&task), &task.job),
        None => frozen::volume::used_by_task(task::name(&task)),
    }))
}
