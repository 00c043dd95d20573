//! The copies of volumes, and their states.

use cairn_model::proto::v1::{CopyRole, ListVolumesReply, Volume, VolumeCopy};

/// A volume on one worker.
pub struct Row<'a> {
    /// Of the volume.
    pub name: &'a str,
    /// 0 before it has one.
    pub worker: u64,
    /// The cluster's record, unless the copy belongs to nothing.
    pub volume: Option<&'a Volume>,
    /// What the worker reports, unless it has no copy.
    pub copy: Option<&'a VolumeCopy>,
}

impl Row<'_> {
    /// In one word.
    pub fn state(&self) -> &'static str {
        let (volume, copy) = match (self.volume, self.copy) {
            (Some(volume), Some(copy)) => (volume, copy),
            (Some(volume), None) => return if volume.is_made { "missing" } else { "new" },
            (None, Some(copy)) if copy.role() == CopyRole::Partial => return "partial",
            (None, _) => return "orphaned",
        };
        match copy.role() {
            _ if volume.is_replaced => "replaced",
            _ if Some(copy.generation) <= volume.deletes_up_to => "deleting",
            CopyRole::Outgoing => "outgoing",
            CopyRole::Incoming => "incoming",
            CopyRole::Partial => "partial",
            _ if self.worker != volume.home && copy.generation >= volume.generation => "untrusted",
            // The inventory may lag behind the manifest for a moment, but not while an attempt uses the copy.
            _ if self.worker == volume.home && (copy.generation >= volume.generation || volume.attempt > 0) => {
                "current"
            }
            _ => "stale",
        }
    }

    /// The calendar time of the volume's last backup.
    pub fn backed_up_ms(&self) -> Option<u64> {
        Some(self.volume?.backup.as_ref()?.stored_ms).filter(|time| *time > 0)
    }

    /// The space that the volume takes at its home. `None` for a service's volume that was not measured yet.
    pub fn used_bytes(&self) -> Option<u64> {
        let volume = self.volume.filter(|volume| volume.home == self.worker)?;
        let bytes = volume.manifest.as_ref()?.used_bytes;
        (bytes > 0 || volume.place.is_none()).then_some(bytes)
    }
}

/// All copies, and the volumes that lack one at their home, by name and worker.
pub fn rows(all: &ListVolumesReply) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for (worker, copy) in all.copies.iter().filter_map(|one| Some((one.worker, one.copy.as_ref()?))) {
        let is_spared =
            |volume: &Volume| volume.is_deleted && !volume.is_replaced && Some(copy.generation) > volume.deletes_up_to;
        let volume = all.volumes.iter().find(|volume| volume.name == copy.name && !is_spared(volume));
        rows.push(Row { name: &copy.name, worker, volume, copy: Some(copy) });
    }
    for volume in all.volumes.iter().filter(|volume| !volume.is_deleted) {
        if !rows.iter().any(|row| row.name == volume.name && row.worker == volume.home) {
            rows.push(Row { name: &volume.name, worker: volume.home, volume: Some(volume), copy: None });
        }
    }
    rows.sort_by_key(|row| (row.name, row.worker));
    rows
}
