//! Oracle: the guest of a VM, which keeps writing a counter to its disk and its memory and reads it back, on whichever
//! worker it runs; and its user, who knows what was ordered and what was answered (promised in docs/reference/vms.md).
//!
//! The disk goes back only to a snapshot whose restore was ordered, once for each order, and never for one that failed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Mutex;

use cairn_model::proto::v1::Manifest;
use serde::{Deserialize, Serialize};

use super::Violations;

const DISK: &str = "a guest reads back what it wrote";
const MEMORY: &str = "a suspended VM keeps its memory";
pub(crate) const HAPPENED: &str = "a successful order has happened";
pub(crate) const UNCHANGED: &str = "a failed order changes nothing";

/// The counter, as a guest finds it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Contents {
    pub(crate) disk: u64,
    /// `None` after a boot.
    pub(crate) memory: Option<u64>,
}

/// What all guests and their user remember.
#[derive(Default)]
pub(crate) struct Notes(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    writes: u64,
    guests: BTreeMap<String, Guest>,
    /// The volume and the disk of each snapshot that was ever saved, by tag.
    saved: BTreeMap<String, BTreeSet<(String, u64)>>,
    /// For each VM, the orders that may lose data, until they have failed, or a guest has run after their success.
    orders: BTreeMap<&'static str, BTreeMap<u64, Order>>,
    ordered: u64,
    /// The volume on which each VM has started last.
    current: BTreeMap<String, String>,
}

/// What the guest of one volume expects, across attempts and workers.
#[derive(Default)]
struct Guest {
    written: u64,
    /// It has run in the current attempt.
    has_run: bool,
    /// Its last attempt reported a successful suspend.
    is_suspended: bool,
}

#[derive(Default)]
struct Order {
    /// The snapshot of a restore; `None` for a power cut.
    snapshot: Option<String>,
    has_succeeded: bool,
    /// Since the order, a guest has found the snapshot's disk; and found it instead of what it had written.
    was_seen: bool,
    was_used: bool,
}

/// A volume's name is that of its VM, and a number.
fn vm_of(volume: &str) -> &str {
    volume.rsplit_once('-').map_or(volume, |(vm, _)| vm)
}

/// The notes, and where violations go.
pub(crate) struct Guests<'a> {
    pub(crate) notes: &'a Notes,
    pub(crate) violations: &'a Violations,
}

impl Guests<'_> {
    /// Checks what a guest finds, and returns what it writes.
    pub(crate) fn run(&self, volume: &str, found: Contents, is_memory_garbage: bool) -> Contents {
        let Inner { writes, guests, saved, orders, current, .. } = &mut *self.notes.0.lock().unwrap();
        let guest = guests.entry(volume.into()).or_default();
        let mut none = BTreeMap::new();
        // A guest may run on a removed worker, after its VM was deleted and created again. No order reaches it.
        let is_current = current.get(vm_of(volume)).is_none_or(|current| current == volume);
        let is_its = |vm: &str| is_current && volume.starts_with(&(vm.replace(':', "_") + "-"));
        let orders = orders.iter_mut().find(|(vm, _)| is_its(vm)).map_or(&mut none, |(_, orders)| orders);
        let disks_of = |order: &Order| -> Vec<u64> {
            let tags = saved.iter().filter(|(tag, _)| order.snapshot.as_ref().is_some_and(|name| tag.ends_with(name)));
            tags.flat_map(|(_, all)| all).filter(|(of, _)| of == volume).map(|(_, disk)| *disk).collect()
        };
        let mut is_explained = found.disk == guest.written;
        for order in orders.values_mut().filter(|order| disks_of(order).contains(&found.disk)) {
            order.was_seen = true;
            if !is_explained && !order.was_used {
                order.was_used = true;
                is_explained = true;
            }
        }
        if !is_explained {
            self.violations.add(DISK, format!("{volume}: it wrote {}, and finds {found:?}", guest.written));
        }
        let restores = || orders.values().filter(|order| order.snapshot.is_some());
        if let Some(last) = restores().next_back().filter(|_| restores().all(|order| order.has_succeeded))
            && !last.was_seen
            && !disks_of(last).is_empty()
        {
            self.violations.add(HAPPENED, format!("{:?} was restored, and the guest finds {found:?}", last.snapshot));
        }
        let expects_memory = std::mem::take(&mut guest.is_suspended) && orders.is_empty();
        if is_memory_garbage || expects_memory && found.memory != Some(guest.written) {
            self.violations.add(MEMORY, format!("{volume}: it wrote {}, and finds {found:?}", guest.written));
        }
        orders.retain(|_, order| !order.has_succeeded);
        *writes += 1;
        guest.written = *writes;
        guest.has_run = true;
        Contents { disk: *writes, memory: Some(*writes) }
    }

    pub(crate) fn saved(&self, volume: &str, tag: &str, disk: u64) {
        self.notes.0.lock().unwrap().saved.entry(tag.into()).or_default().insert((volume.into(), disk));
    }

    /// An attempt starts.
    pub(crate) fn started(&self, volume: &str) {
        let inner = &mut *self.notes.0.lock().unwrap();
        inner.guests.entry(volume.into()).or_default().has_run = false;
        inner.current.insert(vm_of(volume).into(), volume.into());
    }

    /// An attempt has ended, and says that the memory is saved.
    pub(crate) fn suspended(&self, volume: &str, manifest: Option<&Manifest>) {
        let mut inner = self.notes.0.lock().unwrap();
        let guest = inner.guests.entry(volume.into()).or_default();
        if guest.has_run && manifest.is_some_and(|manifest| manifest.saved_memory().is_none()) {
            self.violations.add(MEMORY, format!("{volume} counts as suspended, and has no saved memory"));
        }
        guest.is_suspended |= guest.has_run;
    }

    /// The hypervisor has loaded `found`, and the volume gives the saved memory up. From here on a kill loses the memory
    /// like that of any running VM, even before the guest's first instruction.
    pub(crate) fn resumed(&self, volume: &str, found: Contents) {
        let mut inner = self.notes.0.lock().unwrap();
        let guest = inner.guests.entry(volume.into()).or_default();
        guest.is_suspended &= found.memory != Some(guest.written);
    }

    /// The user is about to order a restore of a snapshot, or else a power cut. Returns the order's number.
    pub(crate) fn order(&self, vm: &'static str, snapshot: Option<&str>) -> u64 {
        let inner = &mut *self.notes.0.lock().unwrap();
        inner.ordered += 1;
        inner
            .orders
            .entry(vm)
            .or_default()
            .insert(inner.ordered, Order { snapshot: snapshot.map(Into::into), ..Order::default() });
        inner.ordered
    }

    /// The user has learnt for certain whether that order was done.
    pub(crate) fn answered(&self, vm: &'static str, number: u64, is_done: bool) {
        let mut inner = self.notes.0.lock().unwrap();
        let orders = inner.orders.entry(vm).or_default();
        if is_done {
            orders.entry(number).or_default().has_succeeded = true;
        } else if let Some(Order { snapshot, was_used: true, .. }) = orders.remove(&number) {
            self.violations.add(UNCHANGED, format!("the restore of {snapshot:?} failed, and the guest found its disk"));
        }
    }

    /// The guest does not run, and the hypervisor has nothing to do.
    pub(crate) fn left_paused(&self, state: &impl Debug) {
        self.violations.add("no guest stays paused", format!("it is {state:?}, and gets no command"));
    }

    /// The hypervisor quits without saved memory, although nothing has failed.
    pub(crate) fn cut_off(&self) {
        self.violations.add(MEMORY, "the memory is dropped without a cause".into());
    }

    pub(crate) fn loaded_into_other_shape(&self, tag: &str) {
        self.violations
            .add(UNCHANGED, format!("{tag} is loaded into another memory size, which only reverts the disk"));
    }
}
