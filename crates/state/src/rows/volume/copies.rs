//! Lists the copies of volumes that workers have, and what each worker has to do with them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::COPIES_LISTED_MAX;
use cairn_model::proto::v1::{Head, ListVolumesReply, Manifest, Volume, VolumeCopy, VolumeWork, WorkerCopy};
use cairn_model::rules::format;
use cairn_model::table::Read;

use super::{all, drain, find};
use crate::rows::{member, namespace, task, worker};
use crate::schema::{INVENTORIES, VOLUME_WORK};

pub(crate) fn understands(rows: &impl Read, worker: u64) -> Result<bool, Fault> {
    Ok(worker::find(rows, NodeId(worker))?.is_some_and(|worker| worker.understands >= task::VOLUMES))
}

/// The copies on all workers that are members.
pub(super) fn everywhere(rows: &impl Read) -> Result<Vec<(u64, VolumeCopy)>, Fault> {
    let mut copies = Vec::new();
    INVENTORIES.all().for_each(rows, |row| {
        let worker = row.key()?;
        if member::is_live(rows, worker)? {
            copies.extend(row.value()?.copies.into_iter().map(|copy| (worker.0, copy)));
        }
        Ok(())
    })?;
    Ok(copies)
}

pub(crate) fn of_volume(rows: &impl Read, name: &str) -> Result<Vec<(u64, VolumeCopy)>, Fault> {
    Ok(everywhere(rows)?.into_iter().filter(|(_, copy)| copy.name == name).collect())
}

/// The volumes of the visible namespaces, and their copies. A deleted volume is listed while it has a copy.
pub fn list(rows: &impl Read, is_visible: &dyn Fn(&str) -> bool) -> Result<ListVolumesReply, Fault> {
    let volumes = all(rows)?;
    let jobs: BTreeMap<&String, &String> = volumes.iter().map(|volume| (&volume.name, &volume.job)).collect();
    let is_shown =
        |name: &String| is_visible(jobs.get(name).map_or(namespace::of_volume(name), |job| namespace::of(job)));
    let copies = everywhere(rows)?.into_iter().filter(|(_, copy)| is_shown(&copy.name));
    let copies: Vec<_> = copies.take(COPIES_LISTED_MAX).collect();
    let names: BTreeSet<&String> = copies.iter().map(|(_, copy)| &copy.name).collect();
    let is_listed = |volume: &&Volume| is_shown(&volume.name) && (!volume.is_deleted || names.contains(&volume.name));
    let mut volumes: Vec<Volume> = volumes.iter().filter(is_listed).cloned().collect();
    drain::annotate(rows, &mut volumes)?;
    let volumes = volumes.into_iter().map(outline).collect();
    Ok(ListVolumesReply {
        volumes,
        copies: copies.into_iter().map(|(worker, copy)| WorkerCopy { worker, copy: Some(copy) }).collect(),
    })
}

/// A volume without its long parts.
fn outline(mut volume: Volume) -> Volume {
    volume.orders.truncate(1);
    volume.finished.clear();
    volume.guard = None;
    volume.sharers.clear();
    volume.manifest = volume.manifest.map(|Manifest { generation, role, disk_bytes, used_bytes, imported, .. }| {
        Manifest { imported, generation, role, disk_bytes, used_bytes, ..Manifest::default() }
    });
    volume
}

pub(crate) fn work_row(rows: &impl Read, worker: u64) -> Result<VolumeWork, Fault> {
    Ok(VOLUME_WORK.get(rows, NodeId(worker))?.unwrap_or_default())
}

/// What the cluster wants of a worker's volumes; `None` before format 7.
pub fn work(head: &Head, rows: &impl Read, worker: NodeId) -> Result<Option<VolumeWork>, Fault> {
    if head.format < format::VOLUMES {
        return Ok(None);
    }
    let mut work = work_row(rows, worker.0)?;
    work.awaits_inventory =
        head.format >= format::HELD_RESTORES && work.inventory_hash == 0 && worker::find(rows, worker)?.is_none();
    for name in std::mem::take(&mut work.ordered) {
        let Some(volume) = find(rows, &name)? else { continue };
        // A worker with a credential must not see the cluster's token, and accepts calls from servers alone.
        let home = member::find(rows, NodeId(volume.home))?.filter(|home| home.credential == 0);
        work.homes.push(home.unwrap_or_default().address);
        work.volumes.push(outline(volume));
    }
    Ok(Some(work))
}
