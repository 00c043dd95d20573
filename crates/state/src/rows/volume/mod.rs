//! Reads volumes, and decides whether an attempt may use one.

pub mod backups;
pub(crate) mod borrow;
pub mod companions;
pub(crate) mod copies;
pub mod drain;
pub(crate) mod group;
pub mod guards;
pub(crate) mod orders;
pub(crate) mod places;
pub mod repositories;
pub(crate) mod reserves;
pub(crate) mod target;
pub mod turns;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Job, JobSpec, Placement, Shape, Task, Volume};
pub use cairn_model::rules::volume::orders::check_snapshot_name;
use cairn_model::table::Read;

pub use self::copies::{list, work};
pub use self::places::is_full;
pub(crate) use self::places::of_place;
use crate::error::{ApplyError, conflict};
use crate::rows::{job, member, service, vm};
use crate::schema::VOLUME_ROWS;
use crate::wording::frozen;

/// A volume, unless it is deleted or the state is older than format 7.
pub fn find(rows: &impl Read, name: &str) -> Result<Option<Volume>, Fault> {
    Ok(find_any(rows, name)?.filter(|volume| !volume.is_deleted))
}

/// The volume of a VM, or of an instance such as `db/0`.
pub fn of_owner(rows: &impl Read, owner: &str) -> Result<Option<Volume>, Fault> {
    match service::instance_of(owner) {
        Some((job, place)) => of_place(rows, job, place),
        None => find(rows, &job::find(rows, owner)?.unwrap_or_default().volume),
    }
}

/// The volume of a VM, or those of all places of a service.
pub fn of_job(rows: &impl Read, job: &Job) -> Result<Vec<Volume>, Fault> {
    let mut volumes = places::of_job(rows, &job.name)?;
    volumes.retain(|volume| volume.place.is_some());
    volumes.extend(find(rows, &job.volume)?);
    Ok(volumes)
}

pub(crate) fn find_any(rows: &impl Read, name: &str) -> Result<Option<Volume>, Fault> {
    if name.is_empty() { Ok(None) } else { VOLUME_ROWS.get(rows, name) }
}

/// All rows, those of deleted volumes included.
pub fn all(rows: &impl Read) -> Result<Vec<Volume>, Fault> {
    VOLUME_ROWS.all().values(rows)
}

pub(crate) fn of_task(rows: &impl Read, task: &Task) -> Result<Option<Volume>, Fault> {
    match &task.instance {
        Some(instance) if service::has_volume(task) => find(rows, &instance.volume),
        _ => Ok(None),
    }
}

/// Whether the volume exists, or may, and its home has left the cluster.
pub(crate) fn is_stranded(rows: &impl Read, volume: &Volume) -> Result<bool, Fault> {
    Ok((volume.home > 0 || volume.is_made) && !member::is_live(rows, NodeId(volume.home))?)
}

/// Whether the home of a task's volume has left the cluster.
pub fn has_lost_home(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    of_task(rows, task)?.map_or(Ok(false), |volume| is_stranded(rows, &volume))
}

/// Gives a pending task the present state of its volume, by which it is placed.
pub fn attach(rows: &impl Read, task: &mut Task) -> Result<(), Fault> {
    borrow::attach(rows, task)?;
    let Some(volume) = of_task(rows, task)? else { return Ok(()) };
    let waits_for = guards::obstacle(rows, &volume, Some(task))?.unwrap_or(obstacle(rows, &volume)?);
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    instance.home = volume.home;
    instance.placement = Some(Placement {
        generation: volume.generation,
        is_made: volume.is_made,
        waits_for,
        release: instance.release,
        has_former_secrets: false,
    });
    Ok(())
}

/// Why no attempt can use a volume now; empty if one can.
fn obstacle(rows: &impl Read, volume: &Volume) -> Result<String, Fault> {
    Ok(match volume.orders.first() {
        _ if is_stranded(rows, volume)? => frozen::volume::stranded(&volume.name),
        Some(order) if order.verb() == Verb::Move => frozen::volume::moving_to(order.to),
        Some(order) => frozen::volume::order_pending(volume.home, order.describe()),
        None => String::new(),
    })
}

/// Why the volume of an [attached](attach) task lets no attempt start.
pub fn waits_for(task: &Task) -> Option<&str> {
    let own = || Some(&*task.instance.as_ref()?.placement.as_ref()?.waits_for);
    let first = task.borrowed.as_ref().map(|borrowed| &*borrowed.waits_for).or_else(own);
    first.into_iter().chain(task.more_borrowed.iter().map(|it| &*it.waits_for)).find(|cause| !cause.is_empty())
}

/// Refuses a specification that would lose data of the job's volume.
pub(crate) fn check_put(rows: &impl Read, job: Option<&Job>, spec: &JobSpec) -> Result<(), ApplyError> {
    let Some(guest) = vm::of(spec) else { return Ok(()) };
    let refuse = |why: String| conflict(format!("{}: {why}", spec.name));
    let own = job.map_or("", |job| &job.volume);
    let wanted = &guest.volume;
    // A VM's file goes on naming the volume that it has adopted, also after a restore has replaced that.
    let is_replaced =
        find_any(rows, wanted)?.is_some_and(|it| it.is_replaced && it.job == spec.name && !own.is_empty());
    if !wanted.is_empty() && wanted != own && !is_replaced {
        if !own.is_empty() {
            return refuse(frozen::volume::cannot_be_replaced(own, wanted));
        }
        if let Some(other) = find(rows, wanted)? {
            return refuse(frozen::volume::belongs_to(wanted, &other.job));
        }
        if copies::of_volume(rows, wanted)?.iter().all(|(_, copy)| copy.is_directory) {
            return refuse(frozen::volume::no_copy_with_disk(wanted));
        }
    }
    let Some(Volume { manifest: Some(manifest), attempt, .. }) = find(rows, own)? else { return Ok(()) };
    // After a rollback the specification in force may name a smaller size than the disk has.
    let in_force = job.map(|job| job::spec(rows, job)).transpose()?;
    let is_resized = in_force.as_ref().and_then(vm::of).is_none_or(|before| before.disk_bytes != guest.disk_bytes);
    // Sizes are rounded up to whole sectors.
    if is_resized && guest.disk_bytes > 0 && guest.disk_bytes.next_multiple_of(512) < manifest.disk_bytes {
        let [wanted, has] = [guest.disk_bytes, manifest.disk_bytes].map(|bytes| bytes >> 20);
        return refuse(frozen::volume::cannot_shrink(has, wanted));
    }
    match manifest.check_saved_memory(&Shape::of(guest)) {
        Err(why) if attempt == 0 => refuse(why),
        _ => Ok(()),
    }
}
