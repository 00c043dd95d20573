//! The volumes of services: one for each place, with a directory for each name in the specification.
//!
//! Only an operator deletes one. A job of the same name finds it again, also after the job was removed.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{DeleteVolume, DeleteVolumeReply, Task, Volume};
use cairn_model::rules::format;
use cairn_model::rules::volume::owner_prefix;

use super::{bury, draw_token, write};
use crate::apply::{Apply, event, task};
use crate::error::{ApplyError, conflict, ignore_refusal, not_found};
use crate::rows::volume::places::{is_full, of_place};
use crate::rows::volume::{borrow, find};
use crate::rows::{self, calendar, job, namespace, service};
use crate::schema::VOLUME_ROWS;
use crate::wording::{EventDetail, frozen};

/// The job and the place that a volume of this name was made for.
fn owner(name: &str) -> Option<(String, u32)> {
    let (job, place) = name.rsplit_once('-')?.0.rsplit_once('-')?;
    Some((job.replacen('_', ":", 1), place.parse().ok()?))
}

/// Gives a place a volume unless it has one. Returns false if there are too many.
pub(crate) fn ensure(apply: &mut Apply<'_>, job: &str, place: u32, is_on_all_workers: bool) -> Result<bool, Fault> {
    if of_place(&apply.rows, job, place)?.is_some() {
        return Ok(true);
    }
    if is_on_all_workers && apply.has(format::HELD_RESTORES) {
        // A worker gets a new id after a restore or a reset, and its instance with it.
        for volume in rows::volume::places::of_job(&apply.rows, job)? {
            if let Some(former) = volume.place
                && rows::member::is_removed(&apply.rows, cairn_model::ids::NodeId(former.into()))?
                && rows::volume::copies::of_volume(&apply.rows, &volume.name)?
                    .iter()
                    .any(|(id, _)| *id == u64::from(place))
            {
                return write(apply, &Volume { place: Some(place), ..volume }).map(|()| true);
            }
        }
    }
    if is_full(&apply.rows)? {
        return Ok(false);
    }
    let name = unused_name(apply, job, Some(place))?;
    let guard = super::guards::of_new(apply, is_on_all_workers);
    write(apply, &Volume { name, job: job.into(), place: Some(place), guard, ..Volume::default() })?;
    Ok(true)
}

/// The name for a new volume. No name is used twice, so that the data of a deleted volume never comes back.
pub(super) fn unused_name(apply: &Apply<'_>, job: &str, place: Option<u32>) -> Result<String, Fault> {
    let mut number = calendar::now(&apply.head).unwrap_or_default().0;
    let prefix = owner_prefix(job, place);
    while VOLUME_ROWS.contains(&apply.rows, &format!("{prefix}{number}"))? {
        number += 1;
    }
    Ok(format!("{prefix}{number}"))
}

/// The place that gets a copy which is adopted on `worker`. With `count = "all"`, that worker may have had another id.
pub(super) fn place_on(apply: &Apply<'_>, job: &str, former: u32, worker: u64) -> Result<u32, Fault> {
    if apply.has(format::HELD_RESTORES)
        && let Some(row) = job::find(&apply.rows, job)?
        && let Some(spec) = job::version(&apply.rows, job, row.version)?
        && spec.service.is_some_and(|service| service.on_all_workers)
    {
        return Ok(u32::try_from(worker).unwrap_or(former));
    }
    Ok(former)
}

/// The row for a copy that belongs to nothing, if the place that it was made for has no other volume.
pub(super) fn for_orphan(apply: &Apply<'_>, name: &str, worker: u64) -> Result<Result<Volume, String>, Fault> {
    let is_job = |job: &str| namespace::check_prefix(job).and_then(|name| job::check_name("job", name)).is_ok();
    let Some((job, place)) = owner(name).filter(|(job, _)| is_job(job)) else {
        return Ok(Err(frozen::volume::NOT_OF_SERVICE.into()));
    };
    let place = place_on(apply, &job, place, worker)?;
    let guard = super::guards::of_orphan(apply, &job)?;
    // Unless its job is stopped, the instance gets another volume as soon as that one is deleted.
    let stop = if apply.has(format::WORDING) { frozen::volume::stop_job_first(&job) } else { String::new() };
    Ok(match of_place(&apply.rows, &job, place)? {
        Some(other) => Err(frozen::volume::place_has_volume(&job, place, &other.name, &stop)),
        None => Ok(Volume { name: name.into(), job, place: Some(place), guard, ..Volume::default() }),
    })
}

pub(crate) fn delete(apply: &mut Apply<'_>, request: &DeleteVolume) -> Result<DeleteVolumeReply, ApplyError> {
    let name = &request.name;
    let Some(volume) = find(&apply.rows, name)? else {
        return not_found(frozen::noun::volume(name));
    };
    let refuse = |why: String| conflict(frozen::volume::conflict(name, &why));
    let job = volume.job.clone();
    let Some(place) = volume.place else {
        return refuse(frozen::volume::is_disk_of_vm(&job));
    };
    let mut users = service::in_place(&apply.rows, &job, place)?;
    users.retain(|task: &Task| {
        !rows::task::is_ended(task) && task.instance.as_ref().is_some_and(|it| it.volume == *name)
    });
    if volume.attempt > 0 && users.iter().any(|task| task.instance.as_ref().is_some_and(|it| it.silent)) {
        let home = volume.home;
        return refuse(frozen::volume::may_still_run(&job, place, home));
    }
    if volume.attempt > 0 {
        return refuse(frozen::volume::used_by_instance(&job, place));
    }
    if let Some(why) = borrow::in_use(&apply.rows, &volume)? {
        return refuse(why);
    }
    if volume.orders.iter().any(|order| order.verb() == Verb::Move) && !request.force {
        return refuse(frozen::volume::is_being_moved(&job, place));
    }
    if !users.is_empty() && !request.force {
        return refuse(frozen::volume::instance_waits(&job, place));
    }
    sometimes!("the volume of a service was deleted");
    for task in users {
        ignore_refusal(task::stop(apply, TaskId(task.id)))?;
    }
    event::note_job(apply, &job, EventDetail::VolumeDeleted { volume: name, instance: &format!("{job}/{place}") })?;
    let deletes_up_to = Some(draw_token(apply));
    bury(apply, Volume { deletes_up_to, ..volume })?;
    Ok(DeleteVolumeReply {})
}
