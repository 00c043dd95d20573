//! Keeps room for a rollback while an update has replaced an instance by a smaller one, or by one on another worker.
//!
//! Otherwise a queued task would take the difference, and a failed update would leave the place without any version.

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{Job, Resources, RollbackReserve, Task};

use crate::apply::{Apply, save};
use crate::rows::service::prototype;
use crate::rows::{job, room, scheduling, task, worker};

/// `old` is stopped for `new`, which has a hold on the worker `next`. This changes the job's row.
pub(super) fn keep(apply: &mut Apply<'_>, old: &Task, new: &Task, next: u64) -> Result<(), Fault> {
    let id = task::current(old).map_or(0, |attempt| attempt.worker);
    let nothing = Task::default();
    set(apply, old, id, if next == id { new } else { &nothing })
}

/// A successor starts elsewhere than on the worker `id`, so the reserve of its place there has to cover its share, too.
pub(crate) fn widen(apply: &mut Apply<'_>, new: &Task, id: u64) -> Result<(), Fault> {
    let place = new.instance.as_ref().map(|instance| instance.place);
    let is_own = |it: &RollbackReserve| it.job == new.job && Some(it.place) == place && it.volume.is_empty();
    if worker::find(&apply.rows, NodeId(id))?.is_some_and(|row| row.rollback_reserves.iter().any(is_own)) {
        set(apply, new, id, &Task::default())
    } else {
        Ok(())
    }
}

/// Reserves on the worker `id` what the last good version needs in an instance's place, beyond what `stays` has there.
fn set(apply: &mut Apply<'_>, instance: &Task, id: u64, stays: &Task) -> Result<(), Fault> {
    let Some(mut job) = job::find(&apply.rows, &instance.job)?.filter(|job| job.good_version != job.version) else {
        return Ok(());
    };
    let good = job::version(&apply.rows, &job.name, job.good_version)?.filter(|good| good.service.is_some());
    let (Some(good), Some(mut row)) = (good, worker::find(&apply.rows, NodeId(id))?) else { return Ok(()) };
    let place = instance.instance.as_ref().map_or(0, |instance| instance.place);
    let good = prototype(&apply.head, &apply.rows, &job, job.good_version, &good, place)?;
    let resources = room::minus(task::wanted(&good), task::wanted(stays));
    let ports: Vec<u32> =
        task::fixed_ports(&good).filter(|port| !task::fixed_ports(stays).any(|kept| kept == *port)).collect();
    let counted = room::counted_minus(scheduling::counted(&good), scheduling::counted(stays));
    let before = row.rollback_reserves.clone();
    row.rollback_reserves.retain(|other| other.job != job.name || other.place != place || !other.volume.is_empty());
    if resources != Resources::default() || !ports.is_empty() || !counted.is_empty() {
        let resources = Some(resources);
        row.rollback_reserves.push(RollbackReserve {
            is_shared: false,
            job: job.name.clone(),
            place,
            resources,
            ports,
            counted,
            volume: String::new(),
        });
        if let Err(at) = job.reserves_on.binary_search(&id) {
            job.reserves_on.insert(at, id);
            save::job(apply, &job)?;
        }
    }
    if row.rollback_reserves == before { Ok(()) } else { save::worker(apply, &row) }
}

/// Frees all reserves of a job whose update has ended. The caller writes the job's row.
pub(crate) fn release(apply: &mut Apply<'_>, job: &mut Job) -> Result<(), Fault> {
    for id in std::mem::take(&mut job.reserves_on) {
        if let Some(mut row) = worker::find(&apply.rows, NodeId(id))? {
            row.rollback_reserves.retain(|reserve| reserve.job != job.name || !reserve.volume.is_empty());
            save::worker(apply, &row)?;
        }
    }
    Ok(())
}
