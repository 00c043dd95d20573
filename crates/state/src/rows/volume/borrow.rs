//! Steps and instances that use the volume of another instance, beside that one. While one runs, the volume is
//! neither copied nor deleted; while the volume has an order, none starts.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Borrowed, Task, Volume};
use cairn_model::table::Read;

use super::group::Group;
use super::target::At;
use super::{obstacle, of_owner};
use crate::rows::{namespace, task};
use crate::wording::frozen;

/// Gives a pending task the present state of the volume that it borrows.
pub(super) fn attach(rows: &impl Read, task: &mut Task) -> Result<(), Fault> {
    if cairn_model::rules::backup::storing(task).is_some() {
        return super::backups::attach(rows, task);
    }
    let Some(options) = &task.options else { return Ok(()) };
    let within = namespace::of_task(task);
    let first = if options.volumes_of.is_empty() { None } else { Some(state(rows, within, &options.volumes_of)?) };
    let mut more = Vec::new();
    let mut home = first.as_ref().map_or(0, |first| first.home);
    if first.is_none() && !options.more_volumes.is_empty() {
        home = super::of_task(rows, task)?.map_or(0, |own| own.home);
    }
    for shared in &options.more_volumes {
        let mut borrowed = state(rows, within, &shared.owner)?;
        if home == 0 {
            home = borrowed.home;
        } else if borrowed.home != home && borrowed.waits_for.is_empty() {
            let owner = namespace::qualify(within, &shared.owner);
            borrowed.waits_for = format!(
                "its volumes are on the workers {home} and {}; to join them: cairn volume move {owner} --to {home}",
                borrowed.home
            );
        }
        more.push(borrowed);
    }
    task.borrowed = first;
    task.more_borrowed = more;
    Ok(())
}

fn state(rows: &impl Read, within: &str, owner: &str) -> Result<Borrowed, Fault> {
    let owner = namespace::qualify(within, owner);
    Ok(match of_owner(rows, &owner)?.filter(|volume| volume.is_made) {
        Some(volume) => {
            let waits_for = super::guards::obstacle(rows, &volume, None)?.unwrap_or(obstacle(rows, &volume)?);
            Borrowed { waits_for, volume: volume.name, home: volume.home }
        }
        None => Borrowed { waits_for: frozen::volume::owner_has_none(&owner), ..Borrowed::default() },
    })
}

/// The tasks whose attempts borrow a volume.
pub(crate) fn borrowers(rows: &impl Read, volume: &Volume) -> Result<Vec<Task>, Fault> {
    let tasks = volume.borrowers.iter().map(|id| task::find(rows, TaskId(*id))).collect::<Result<Vec<_>, _>>()?;
    Ok(tasks.into_iter().flatten().filter(|it| task::current(it).is_some()).collect())
}

/// A task that uses a volume; an instance, if there is one.
fn borrower(rows: &impl Read, volume: &Volume) -> Result<Option<Task>, Fault> {
    Ok(borrowers(rows, volume)?.into_iter().min_by_key(|it| it.instance.is_none()))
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

/// Why a move cannot begin. It stops the instances that share its volumes, and interrupts no other task.
pub(super) fn blocks_move(at: &At<'_, impl Read>, volume: &Volume) -> Result<Option<String>, Fault> {
    if !at.moves_sharers {
        return in_use(at.rows, volume);
    }
    for volume in Group::of(at.rows, volume)?.volumes {
        if let Some(task) = borrowers(at.rows, &volume)?.iter().find(|task| task.instance.is_none()) {
            return Ok(Some(frozen::volume::used_by_task(task::name(task))));
        }
    }
    Ok(None)
}
