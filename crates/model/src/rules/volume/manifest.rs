//! The rules of a volume's manifest. They are pure: workers, shims and the simulator apply them to what they have read.

use crate::limits::SNAPSHOTS_MAX;
use crate::proto::v1::volume_order::Verb;
use crate::proto::v1::{
    CopyRole, Guest, Manifest, OrderResult, Placement, Revert, Shape, Snapshot, VolumeOrder, VolumeSnapshot,
};

/// The prefix of every tag that Cairn creates. qcow2 resolves ids before names, so a tag must never look like a number.
pub const INTERNAL_PREFIX: &str = "cairn-";
/// The prefix of the tags of users' snapshots.
pub const SNAPSHOT_PREFIX: &str = "cairn-snapshot-";

impl Shape {
    /// The part of a shape that a job specifies.
    #[doc(hidden)]
    pub fn of(guest: &Guest) -> Self {
        Self {
            cpu: guest.cpu,
            memory_bytes: guest.memory_bytes,
            uefi: guest.uefi,
            network: guest.network.clone(),
            address: guest.address.clone(),
            ..Self::default()
        }
    }

    /// Why memory that was saved with this shape cannot be loaded into `now`. Parts that `now` leaves empty are ignored.
    #[doc(hidden)]
    pub fn mismatch(&self, now: &Self) -> Option<String> {
        let parts = |shape: &Self| {
            [
                ("memory", format!("{} MiB", shape.memory_bytes >> 20)),
                ("CPU count", shape.cpu.to_string()),
                ("firmware", if shape.uefi { "UEFI" } else { "BIOS" }.to_owned()),
                ("machine type", shape.machine.clone()),
                ("CPU model", shape.processor.clone()),
                ("network", if shape.network.is_empty() { "(none)".into() } else { shape.network.clone() }),
                ("address", shape.address.clone()),
            ]
        };
        let mut pairs = parts(self).into_iter().zip(parts(now));
        let ((what, saved), (_, now)) = pairs.find(|((_, saved), (_, now))| saved != now && !now.is_empty())?;
        Some(format!("was saved with {what} {saved}, and the VM has {now}"))
    }
}

/// Whether an attempt may create its volume, which it has not found.
///
/// # Errors
/// The volume has existed. An empty one would take its place.
pub fn check_create(placement: Option<&Placement>) -> Result<(), String> {
    match placement.is_some_and(|placement| placement.is_made) {
        true => Err("its volume is missing on this worker; see: cairn volume list".into()),
        false => Ok(()),
    }
}

impl Manifest {
    /// The first manifest of a volume. An imported one keeps its snapshots and its saved memory.
    #[doc(hidden)]
    pub fn first(imported: Option<&Self>) -> Self {
        let imported = imported.cloned().unwrap_or_default();
        Self {
            generation: 0,
            revision: 0,
            role: CopyRole::Active.into(),
            last_order: None,
            directory: String::new(),
            first_name: String::new(),
            ..imported
        }
    }

    #[doc(hidden)]
    pub fn drop_suspended(&mut self) {
        self.suspended.clear();
        self.suspended_shape = None;
    }

    /// The tag of the snapshot whose memory the next attempt loads, with its shape if that is known.
    #[doc(hidden)]
    pub fn saved_memory(&self) -> Option<(&str, Option<&Shape>)> {
        match &self.revert {
            Some(Revert { snapshot: Some(snapshot), disk_only: false }) => {
                Some((&snapshot.tag, snapshot.shape.as_ref()))
            }
            Some(_) => None,
            None => (!self.suspended.is_empty()).then_some((&self.suspended, self.suspended_shape.as_ref())),
        }
    }

    /// Why the saved memory cannot be loaded into a shape.
    #[doc(hidden)]
    pub fn check_saved_memory(&self, shape: &Shape) -> Result<(), String> {
        match self.saved_memory().and_then(|(_, saved)| saved?.mismatch(shape)) {
            Some(why) => Err(format!("its memory {why}; undo the change, or drop the memory: cairn vm stop --force")),
            None => Ok(()),
        }
    }

    /// Refuses a copy that is older than the cluster knows the volume to be.
    fn check_generation(&self, least: u64) -> Result<(), String> {
        if self.generation < least {
            return Err(format!(
                "its volume on this worker is a stale copy, of generation {} instead of {least}; see: cairn volume list",
                self.generation
            ));
        }
        Ok(())
    }

    /// Claims the volume for an attempt. The result must be durable before the disk changes.
    ///
    /// # Errors
    /// This copy must not boot, or its saved memory does not fit.
    #[doc(hidden)]
    pub fn open(&mut self, token: u64, placement: Option<&Placement>, shape: Shape) -> Result<(), String> {
        if let Some(placement) = placement {
            self.check_generation(placement.generation)?;
            if self.generation > token {
                return Err(format!("its volume has generation {}, which is later than this attempt", self.generation));
            }
        }
        if self.role() != CopyRole::Active {
            return Err("its volume on this worker is part of a move; see: cairn volume list".into());
        }
        self.check_saved_memory(&shape)?;
        self.shape = Some(shape);
        self.release = placement.map_or(0, |placement| placement.release);
        self.generation = self.generation.max(token);
        self.revision += 1;
        Ok(())
    }

    /// The snapshots as users see them.
    #[doc(hidden)]
    pub fn listed(&self) -> Vec<Snapshot> {
        let listed = |one: &VolumeSnapshot| Snapshot { name: one.name.clone(), at_ms: one.at_ms, bytes: one.bytes };
        self.snapshots.iter().map(listed).collect()
    }

    /// Matches the snapshots to those that the disk image has. Snapshots that a released version has taken are adopted.
    #[doc(hidden)]
    pub fn sync(&mut self, in_image: &[VolumeSnapshot]) {
        let is_there = |tag: &String| in_image.iter().any(|there| there.tag == *tag);
        self.snapshots.retain(|snapshot| is_there(&snapshot.tag));
        self.obsolete.retain(is_there);
        // A volume that has lost its manifest must not lose its snapshots as garbage.
        let is_new = self.revision == 0;
        for there in in_image {
            let name = match there.tag.strip_prefix(SNAPSHOT_PREFIX) {
                Some(name) => is_new.then_some(name),
                None => (!there.tag.starts_with(INTERNAL_PREFIX)).then_some(&*there.tag),
            };
            let is_known = self.obsolete.contains(&there.tag) || self.snapshots.iter().any(|one| one.tag == there.tag);
            if let Some(name) = name.filter(|_| !is_known) {
                self.snapshots.push(VolumeSnapshot { name: name.into(), ..there.clone() });
            }
        }
    }

    /// The tags in the disk image that nothing refers to: what was forgotten, and what interrupted commands have left.
    #[doc(hidden)]
    pub fn garbage(&self, in_image: &[VolumeSnapshot]) -> Vec<String> {
        let reverts_to = self.revert.as_ref().and_then(|revert| revert.snapshot.as_ref());
        let is_used = |tag: &String| {
            self.suspended == *tag || self.snapshots.iter().chain(reverts_to).any(|snapshot| snapshot.tag == *tag)
        };
        let is_ours = |tag: &String| tag.starts_with(INTERNAL_PREFIX) || self.obsolete.contains(tag);
        in_image.iter().map(|there| there.tag.clone()).filter(|tag| is_ours(tag) && !is_used(tag)).collect()
    }

    fn snapshot(&self, name: &str) -> Result<&VolumeSnapshot, String> {
        self.snapshots.iter().find(|one| one.name == name).ok_or_else(|| format!("there is no snapshot {name}"))
    }

    /// The tag of a new snapshot.
    #[doc(hidden)]
    pub fn check_snapshot(&self, name: &str) -> Result<String, String> {
        if self.snapshot(name).is_ok() {
            return Err(format!("snapshot {name} already exists"));
        }
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            return Err(format!("there are {} snapshots; at most {SNAPSHOTS_MAX}", self.snapshots.len()));
        }
        Ok(format!("{SNAPSHOT_PREFIX}{name}"))
    }

    /// The snapshot that an order restores. QEMU reverts the disk before it reads the memory, so everything that would
    /// fail the load is refused here.
    #[doc(hidden)]
    pub fn check_restore(&self, order: &VolumeOrder, shape: &Shape) -> Result<VolumeSnapshot, String> {
        let name = &order.snapshot;
        let snapshot = self.snapshot(name)?;
        let shadow = self.snapshots.iter().find(|other| other.id == snapshot.tag && other.tag != snapshot.tag);
        let why = match shadow {
            Some(other) => Some(format!("is named like the id of snapshot {}, which QEMU would load", other.name)),
            None if snapshot.bytes == 0 => Some("has no memory".into()),
            None => snapshot.shape.as_ref().and_then(|saved| saved.mismatch(shape)),
        };
        match why.filter(|_| !order.disk_only) {
            Some(why) => {
                Err(format!("snapshot {name} {why}; to restore only its disk, stop the VM and use --disk-only"))
            }
            None => Ok(snapshot.clone()),
        }
    }

    /// Removes a snapshot from the manifest, which makes it [garbage](Self::garbage).
    #[doc(hidden)]
    pub fn forget(&mut self, name: &str) -> Result<(), String> {
        let tag = self.snapshot(name)?.tag.clone();
        self.snapshots.retain(|snapshot| snapshot.tag != tag);
        self.obsolete.extend((!tag.starts_with(INTERNAL_PREFIX)).then_some(tag));
        Ok(())
    }

    /// The recorded result of an order.
    #[doc(hidden)]
    pub fn result_of(&self, token: u64) -> Option<OrderResult> {
        self.last_order.clone().filter(|result| result.token == token)
    }

    /// Executes an order while the VM is off, and returns whether the manifest has changed.
    ///
    /// # Errors
    /// The copy is stale, so nothing may be recorded in it.
    #[doc(hidden)]
    pub fn execute_offline(&mut self, order: &VolumeOrder, least_generation: u64) -> Result<bool, String> {
        if self.result_of(order.token).is_some() || self.generation > order.token {
            return Ok(false);
        }
        self.check_generation(least_generation)?;
        let error = self.apply(order).err().unwrap_or_default();
        self.last_order = Some(OrderResult { token: order.token, error });
        self.generation = order.token;
        self.revision += 1;
        Ok(true)
    }

    fn apply(&mut self, order: &VolumeOrder) -> Result<(), String> {
        match order.verb() {
            Verb::Suspend if self.saved_memory().is_some() => {}
            Verb::Snapshot | Verb::Suspend | Verb::Unspecified => return Err("the VM is not running".into()),
            Verb::Restore => {
                let snapshot = self.check_restore(order, &order.shape.clone().unwrap_or_default())?;
                self.revert = Some(Revert { snapshot: Some(snapshot), disk_only: order.disk_only });
                self.drop_suspended();
            }
            Verb::Forget => self.forget(&order.snapshot)?,
            Verb::PowerOff => {
                self.revert.iter_mut().for_each(|revert| revert.disk_only = true);
                self.drop_suspended();
            }
            Verb::Move => self.set_role(CopyRole::Outgoing),
            Verb::Activate => self.set_role(CopyRole::Active),
            Verb::CancelMove => return Err("the cluster cancels a move itself".into()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(tags: &[&str]) -> Vec<VolumeSnapshot> {
        let snapshot = |(tag, id): (&&str, u32)| VolumeSnapshot {
            tag: (*tag).into(),
            id: id.to_string(),
            bytes: 1,
            ..VolumeSnapshot::default()
        };
        tags.iter().zip(1..).map(snapshot).collect()
    }

    fn restore(name: &str) -> VolumeOrder {
        VolumeOrder { verb: Verb::Restore.into(), snapshot: name.into(), token: 5, ..VolumeOrder::default() }
    }

    #[test]
    fn released_snapshots_are_adopted_and_none_is_taken_for_another() {
        let in_image = image(&["base", "1", "cairn-7", "cairn-8", "cairn-snapshot-new"]);
        let mut manifest = Manifest { suspended: "cairn-8".into(), ..Manifest::default() };
        manifest.sync(&in_image);
        assert_eq!(manifest.listed().iter().map(|one| &*one.name).collect::<Vec<_>>(), ["base", "1", "new"]);
        assert_eq!(manifest.garbage(&in_image), ["cairn-7"]);
        let refused = manifest.check_restore(&restore("1"), &Shape::default()).unwrap_err();
        assert!(refused.contains("the id of snapshot base"), "{refused}");
        let disk_only = VolumeOrder { disk_only: true, ..restore("1") };
        assert_eq!(manifest.check_restore(&disk_only, &Shape::default()).unwrap().id, "2");
        manifest.forget("base").unwrap();
        manifest.sync(&in_image);
        assert_eq!(manifest.garbage(&in_image), ["base", "cairn-7"]);
    }

    #[test]
    fn a_stale_copy_neither_boots_nor_becomes_current_by_an_order() {
        let mut manifest = Manifest { generation: 3, ..Manifest::default() };
        let placement = Placement { generation: 4, ..Placement::default() };
        assert!(manifest.open(5, Some(&placement), Shape::default()).unwrap_err().contains("stale copy"));
        assert!(manifest.execute_offline(&restore("a"), 4).unwrap_err().contains("stale copy"));
        assert_eq!(manifest.generation, 3);
    }
}
