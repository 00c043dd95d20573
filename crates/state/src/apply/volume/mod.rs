//! Volumes: which worker has each, which generation may boot, and the orders that wait for it.
//!
//! ```text
//!   (put) ──► no home ──(assigned)──► home ──(reported)──► made ──(job removed)──► deleted
//!                ▲                     │                    │ ▲
//!                └──(ended, and the ───┘                    └─┘ a move, or the adoption of a stranded copy
//!                    worker has none)
//! ```
//!
//! | file | owns |
//! |---|---|
//! | this one | the row, and how it follows its job and its attempts |
//! | `orders` | the queue of orders, and moves |
//! | `reserves` | the room that is kept for the instance of a volume that moves |
//! | [`drain`] | the start and the cancellation of a drain's moves |
//! | `borrow` | the other tasks that use a service's volume |
//! | [`backups`] | the tasks that back a volume up |
//! | [`repositories`] | which repository is at each address |
//! | [`catalogs`] | which backups each repository must have |
//! | [`maintenance`] | the tasks that check a repository, and delete its old backups |
//! | `restore` | the tasks that read backups, and the replacement of a volume |
//! | [`guards`] | what keeps an instance from starting on the wrong data |
//! | `copies` | what workers report, which copies they discard, and which one a stranded volume adopts |
//! | `places` | the volumes of services, which outlive their job |
//! | [`manifest`](cairn_model::rules::volume::manifest) | what a copy says about itself |
//!
//! Generations and order tokens come from the counter of fencing tokens, which a restore raises.

pub(crate) mod backups;
mod borrow;
pub(crate) mod catalogs;
mod copies;
pub(crate) mod drain;
pub(crate) mod guards;
pub(crate) mod maintenance;
mod orders;
mod places;
pub(crate) mod repositories;
mod reserves;
mod restore;

use cairn_model::error::Fault;
use cairn_model::limits::{VOLUME_DIRECTORIES_KEPT, VOLUMES_DELETED_KEPT};
use cairn_model::proto::v1::{Job, JobSpec, Task, TaskOptions, Volume};
use cairn_model::rules::format;

pub(crate) use self::copies::{decide, on_heard, on_member_removed, report};
pub(crate) use self::orders::order;
pub(crate) use self::places::{delete, ensure};
pub(crate) use self::reserves::update as update_reserves;
use crate::apply::{Apply, save};
use crate::error::ignore_refusal;
use crate::rows::feed::Change;
use crate::rows::volume::{all, find, find_any, is_stranded, of_task};
use crate::rows::{self, job, vm};
use crate::schema::VOLUME_ROWS;
use crate::storage::Rows;
use crate::wording::frozen;

/// Stores a row, and updates the job and the workers' work by it.
pub(crate) fn write(apply: &mut Apply<'_>, volume: &Volume) -> Result<(), Fault> {
    let before = find_any(&apply.rows, &volume.name)?.unwrap_or_default();
    let reserves_on = reserves::keep(apply, volume, &before.reserves_on)?;
    let volume = &Volume { reserves_on, ..volume.clone() };
    VOLUME_ROWS.put(&mut apply.rows, &volume.name, volume)?;
    apply.changes.push(Change::Volume);
    let job = job::find(&apply.rows, &volume.job)?.filter(|job| job.volume == volume.name && job.home != volume.home);
    if let Some(job) = job {
        save::job(apply, &Job { home: volume.home, ..job })?;
    }
    copies::note_ordered(apply, &before, volume)
}

/// Does everything that a change of a volume has made possible, and stores it.
fn settle(apply: &mut Apply<'_>, mut volume: Volume) -> Result<(), Fault> {
    if is_stranded(&apply.rows, &volume)? {
        orders::abandon_all(apply, &mut volume, frozen::volume::WORKER_LEFT)?;
    }
    copies::adopt_if_stranded(apply, &mut volume)?;
    orders::advance(apply, &mut volume)?;
    write(apply, &volume)?;
    copies::discard_obsolete(apply, &volume)
}

fn draw_token(apply: &mut Apply<'_>) -> u64 {
    apply.head.attempts_assigned += 1;
    apply.head.attempts_assigned
}

/// Strands the volumes that had no home yet when a backup was made. Any worker may have created them since.
pub(crate) fn on_restored(rows: &mut Rows<'_>) -> Result<(), Fault> {
    for volume in all(rows)?.into_iter().filter(|volume| volume.home == 0 && !volume.is_deleted) {
        let volume = Volume { is_made: true, ..volume };
        VOLUME_ROWS.put(rows, &volume.name, &volume)?;
    }
    Ok(())
}

/// Creates the row of a job's volume, or calls its deletion off.
pub(crate) fn on_put(apply: &mut Apply<'_>, job: &mut Job, spec: &JobSpec) -> Result<(), Fault> {
    if !apply.has(format::VOLUMES) || job.volume.is_empty() {
        return Ok(());
    }
    let volume = match find(&apply.rows, &job.volume)? {
        Some(volume) => Volume { deletes_up_to: None, ..volume },
        None => {
            let is_made = vm::of(spec).is_some_and(|guest| !guest.volume.is_empty());
            let guard = if is_made { None } else { guards::of_new(apply, false) };
            Volume { name: job.volume.clone(), job: job.name.clone(), is_made, guard, ..Volume::default() }
        }
    };
    settle(apply, volume)?;
    if let Some(settled) = job::find(&apply.rows, &job.name)? {
        *job = settled;
    }
    Ok(())
}

/// Fixes the generations that the removal of a job deletes. If a backup is restored to this point, a copy that was
/// used afterwards is newer, and stays.
pub(crate) fn on_removing(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    let Some(volume) = find(&apply.rows, &job.volume)? else { return Ok(()) };
    let deletes_up_to = Some(draw_token(apply));
    write(apply, &Volume { deletes_up_to, ..volume })
}

/// Deletes the volume of a removed VM.
pub(crate) fn on_removed(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    let Some(volume) = find(&apply.rows, &job.volume)? else { return Ok(()) };
    bury(apply, volume)
}

/// Replaces a row by one that says "deleted".
fn bury(apply: &mut Apply<'_>, volume: Volume) -> Result<(), Fault> {
    let backup = rows::volume::backups::live_task(&apply.rows, &volume)?;
    let backup = backup.filter(|task| !rows::volume::backups::can_leave(&volume, task));
    let Volume { name, job, place, deletes_up_to, is_replaced, .. } = volume;
    settle(apply, Volume { name, job, place, deletes_up_to, is_replaced, is_deleted: true, ..Volume::default() })?;
    if let Some(backup) = backup {
        ignore_refusal(crate::apply::task::stop(apply, cairn_model::ids::TaskId(backup.id)))?;
    }
    let mut deleted = all(&apply.rows)?;
    deleted.retain(|volume| volume.is_deleted);
    // The row of a replaced volume goes last while it has a copy, because that can be adopted again.
    let mut kept = Vec::new();
    for volume in deleted.iter().filter(|volume| volume.is_replaced && deleted.len() > VOLUMES_DELETED_KEPT) {
        if !rows::volume::copies::of_volume(&apply.rows, &volume.name)?.is_empty() {
            kept.push(volume.name.clone());
        }
    }
    deleted.sort_by_key(|volume| (kept.contains(&volume.name), volume.deletes_up_to));
    for oldest in &deleted[..deleted.len().saturating_sub(VOLUMES_DELETED_KEPT)] {
        VOLUME_ROWS.remove(&mut apply.rows, &oldest.name)?;
    }
    Ok(())
}

/// The task's newest attempt uses the volume. Its worker is the home from now on, because the guest may write before
/// any report arrives.
pub(crate) fn on_assigned(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    borrow::note(apply, task)?;
    let (Some(mut volume), Some(attempt)) = (of_task(&apply.rows, task)?, task.attempts.last()) else { return Ok(()) };
    guards::on_assigned(apply, &mut volume, task)?;
    let takes_orders = rows::volume::copies::understands(&apply.rows, attempt.worker)?;
    let volume = used_by(volume, task, task.options.as_ref().map_or(&[], |options| &options.volumes));
    write(apply, &Volume { home: attempt.worker, attempt: attempt.token, takes_orders, ..volume })
}

/// Notes which data of a project a volume has, so that it is found after the project's jobs were removed.
fn used_by(mut volume: Volume, task: &Task, volumes: &[String]) -> Volume {
    let is_own = |it: &&TaskOptions| !it.project.is_empty() && ["", &it.project].contains(&&*volume.project);
    if let Some(TaskOptions { project, .. }) = task.options.as_ref().filter(is_own) {
        volume.project.clone_from(project);
        volume.directories.retain(|name| !volumes.contains(name));
        volume.directories.extend_from_slice(volumes);
        volume.directories.drain(..volume.directories.len().saturating_sub(VOLUME_DIRECTORIES_KEPT));
    }
    volume
}

/// An attempt has ended without creating its volume, so the next may run on any worker.
pub(crate) fn on_not_created(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    match of_task(&apply.rows, task)?.filter(|volume| !volume.is_made) {
        Some(volume) => write(apply, &Volume { home: 0, ..volume }),
        None => Ok(()),
    }
}

pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    borrow::note(apply, task)?;
    let Some(mut volume) = of_task(&apply.rows, task)? else { return Ok(()) };
    volume.attempt = 0;
    // A move counts its time without progress from the power-off.
    for order in &mut volume.orders {
        order.progress_ms = apply.head.cluster_time_ms;
    }
    settle(apply, volume)
}
