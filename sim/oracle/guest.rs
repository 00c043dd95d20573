//! Oracle: the guest of a VM, which keeps writing a counter to its disk and its memory and reads it back, and the user
//! who orders its snapshots (promised in docs/vms.md).
//!
//! The disk goes back only to a snapshot whose restore the user has ordered. That includes a restore that then fails:
//! see "Disks" in docs/vms.md.

use super::Violations;
use crate::io::SnapshotOrder;
use crate::proto::v1::{Exit, Snapshot, exit::Reason};

const DISK: &str = "a guest reads back what it wrote";
const MEMORY: &str = "a suspended VM keeps its memory";

/// The counter, as a guest finds it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contents {
    pub(crate) disk: u64,
    /// `None` after a boot.
    pub(crate) memory: Option<u64>,
}

/// What the guest of one volume expects, across its attempts.
#[derive(Default)]
pub(crate) struct Guest {
    writes: u64,
    disk: u64,
    /// The guest has run in the current attempt.
    has_run: bool,
    /// The last exit reported a successful suspend.
    is_suspended: bool,
    /// The current attempt follows such an exit, and the guest has not run yet.
    expects_memory: bool,
    order: Option<SnapshotOrder>,
    was_reverted: bool,
}

impl Guest {
    pub(crate) fn started(&mut self, resumes: bool, violations: &Violations) {
        if self.is_suspended && !resumes {
            violations.add(MEMORY, "the VM was reported as suspended, and boots".into());
        }
        self.expects_memory = std::mem::take(&mut self.is_suspended) & std::mem::take(&mut self.has_run);
        self.order = None;
    }

    /// Checks what the guest finds, and returns what it writes.
    pub(crate) fn run(&mut self, found: Contents, violations: &Violations) -> Contents {
        if found.disk != self.disk {
            violations.add(DISK, format!("it wrote {}, and finds {found:?}", self.disk));
        }
        if std::mem::take(&mut self.expects_memory) && found.memory != Some(self.writes) {
            violations.add(MEMORY, format!("it wrote {}, and finds {found:?}", self.writes));
        }
        self.has_run = true;
        self.writes += 1;
        self.disk = self.writes;
        Contents { disk: self.writes, memory: Some(self.writes) }
    }

    /// The guest is paused, and the hypervisor has nothing to do.
    pub(crate) fn left_paused(violations: &Violations) {
        violations.add("no guest stays paused", "no command is in flight".into());
    }

    /// The hypervisor quits without a marker, although no command has failed.
    pub(crate) fn cut_off(violations: &Violations) {
        violations.add(MEMORY, "the memory is dropped without a cause".into());
    }

    pub(crate) fn ordered(&mut self, order: &SnapshotOrder) {
        self.order = Some(order.clone());
        self.was_reverted = false;
    }

    /// The hypervisor has reverted the disk to a snapshot.
    pub(crate) fn reverted(&mut self, name: &str, disk: u64) {
        if self.order == Some(SnapshotOrder::Load(name.into())) {
            self.disk = disk;
            self.was_reverted = true;
        }
    }

    pub(crate) fn answered(&mut self, answer: &Result<Vec<Snapshot>, String>, violations: &Violations) {
        let order = self.order.take();
        let Ok(snapshots) = answer else { return };
        let is_listed = |name: &str| snapshots.iter().any(|snapshot| snapshot.name == name);
        let is_done = match &order {
            Some(SnapshotOrder::Save(name)) => is_listed(name),
            Some(SnapshotOrder::Load(name)) => is_listed(name) && self.was_reverted,
            Some(SnapshotOrder::Delete(name)) => !is_listed(name),
            Some(SnapshotOrder::List) => true,
            None => false,
        };
        if !is_done {
            violations.add("a successful order has happened", format!("{order:?} was answered with {snapshots:?}"));
        }
    }

    pub(crate) fn ended(&mut self, exit: &Exit) {
        self.is_suspended |= exit.reason() == Reason::Suspended && exit.message.is_empty();
    }
}
