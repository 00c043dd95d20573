//! Oracle: Cairn destroys no backup, removes no live lock, and knows when a backup does not restore
//! (promised in docs/reference/repositories.md).
//!
//! It watches each change that Cairn's restic makes in the [storage](crate::host::storage), and compares what restores
//! before and after. `load/volume_backups` asks it which backups a problem must be about.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use super::Violations;
use crate::host::storage::{Backup, Place, Storage};

/// How many backups of each cause every retention in a run keeps.
pub(crate) const KEPT: u32 = 2;

const DESTROYS: &str = "Cairn destroys no backup";

#[derive(Default)]
pub(crate) struct Notes(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    storage: Storage,
    /// Every backup that was ever stored, by its id.
    stored: BTreeMap<u64, Backup>,
    /// The addresses to which a user has seen a backup go, in format 10 or later.
    known: BTreeSet<String>,
    /// The addresses at which a user has accepted a new repository.
    accepted: BTreeSet<String>,
    /// The backups that are being downloaded, and could have had a lock: once for each download.
    downloads: Vec<String>,
}

/// What a command of restic does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Init,
    Forget,
    Prune,
    Repair,
    /// The process has seen the locks with lower ids.
    Unlock {
        listed_up_to: u64,
    },
}

pub(crate) struct Repositories<'a> {
    pub(super) notes: &'a Notes,
    pub(super) violations: &'a Violations,
}

impl Repositories<'_> {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.notes.0.lock().unwrap()
    }

    pub(crate) fn storage<T>(&self, body: impl FnOnce(&mut Storage) -> T) -> T {
        body(&mut self.lock().storage)
    }

    pub(crate) fn stored(&self, address: &str, id: u64) {
        let inner = &mut *self.lock();
        inner.stored.insert(id, inner.storage.place(address).files.backups[&id].clone());
    }

    /// The backups of an instance that were ever stored, the oldest first.
    pub(crate) fn backups_of(&self, owner: &str) -> Vec<Backup> {
        self.lock().stored.values().filter(|backup| backup.snapshot.host == owner).cloned().collect()
    }

    pub(crate) fn note_known(&self, address: &str) {
        self.lock().known.insert(address.into());
    }

    pub(crate) fn note_accepted(&self, address: &str) {
        self.lock().accepted.insert(address.into());
    }

    /// Notes the start or the end of a download that nothing has kept from taking a lock.
    pub(crate) fn note_download(&self, id: &str, is_running: bool) {
        let downloads = &mut self.lock().downloads;
        if is_running {
            downloads.push(id.into());
        } else if let Some(at) = downloads.iter().position(|other| other == id) {
            downloads.remove(at);
        }
    }

    /// The backups in a repository that do not restore.
    pub(crate) fn broken(&self, address: &str) -> Vec<Backup> {
        self.storage(|storage| {
            let files = &storage.place(address).files;
            let whole = files.whole();
            files.backups.iter().filter(|(id, _)| !whole.contains(id)).map(|(_, backup)| backup.clone()).collect()
        })
    }

    /// Whether the backup with this short id restores.
    pub(crate) fn restores(&self, address: &str, id: &str) -> bool {
        self.storage(|storage| {
            let files = &storage.place(address).files;
            files.whole().iter().any(|whole| files.backups[whole].snapshot.short_id() == id)
        })
    }

    /// Lets a command of Cairn change a repository, and judges the difference.
    pub(crate) fn change<T>(&self, address: &str, what: Change, body: impl FnOnce(&mut Place) -> T) -> T {
        let Inner { storage, stored, known, accepted, downloads } = &mut *self.lock();
        let place = storage.place(address);
        let before = place.files.clone();
        let outcome = body(place);
        let after = &place.files;

        let is_same_place = |other: &String| other.rsplit('@').next() == address.rsplit('@').next();
        if matches!(what, Change::Init) && known.iter().any(is_same_place) && !accepted.iter().any(is_same_place) {
            self.violations.add("a known repository is not created anew", format!("restic init ran at {address}"));
        }
        if before.config.is_some() && after.config != before.config {
            self.violations.add(DESTROYS, format!("{what:?} has overwritten the config of {address}"));
        }
        for id in before.whole().difference(&after.whole()) {
            let snapshot = &before.backups[id].snapshot;
            let is_of_series =
                |it: &&Backup| ["volume", "cause"].iter().all(|tag| it.snapshot.tag(tag) == snapshot.tag(tag));
            let newer = stored.range(id + 1..).map(|(_, backup)| backup).filter(is_of_series).count();
            if !matches!(what, Change::Forget) || newer < KEPT as usize {
                self.violations
                    .add(DESTROYS, format!("{what:?} has destroyed {snapshot:?}, which has {newer} newer ones"));
            } else if downloads.contains(&snapshot.id) {
                self.violations.add(DESTROYS, format!("{snapshot:?} was forgotten during its restore"));
            }
        }
        for (id, lock) in before.locks.iter().filter(|(id, lock)| lock.is_live() && !after.locks.contains_key(id)) {
            // A node that is not root cannot rule out a lock that is taken between its look and its `unlock`.
            if matches!(what, Change::Unlock { listed_up_to } if *id > listed_up_to) {
                continue;
            }
            self.violations
                .add("no live lock is removed", format!("{what:?} removed that of {} on {}", lock.user, lock.host));
        }
        outcome
    }
}
