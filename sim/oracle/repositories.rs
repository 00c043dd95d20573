//! Oracle: Cairn destroys no backup, removes no live lock, and knows when a backup does not restore
//! (promised in docs/reference/repositories.md).
//!
//! It watches each change that Cairn's restic makes in the [storage](crate::host::storage), and compares what restores
//! before and after. `load/volume_backups` and `load/server_backups` ask it which backups a problem must be about.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use cairn_model::io::restic::Snapshot;

use super::Violations;
use crate::host::network::HostId;
use crate::host::storage::{Backup, Place, Storage};

/// How many backups of each cause every retention in a run keeps.
pub(crate) const KEPT: u32 = 2;

const DESTROYS: &str = "Cairn destroys no backup";
const KNOWN: &str = "a backup restores, or a problem says that it does not";
pub(crate) const REMEDY: &str = "the remedies of a repository's problem end it";

#[derive(Default)]
pub(crate) struct Notes(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    storage: Storage,
    /// Every backup that was ever stored, by its id.
    stored: BTreeMap<u64, Backup>,
    /// The short ids of those that Cairn has reported as stored.
    reported: BTreeSet<String>,
    /// Of those that it has since forgotten, or that an operator has given up.
    forgotten: BTreeSet<String>,
    /// Of those that Cairn has deleted while they were whole.
    expired: BTreeSet<String>,
    /// For each address: the orders to give missing backups up that may still be under way.
    pardons: BTreeMap<String, usize>,
    /// The servers whose disk may have failed to keep what they know of their repository.
    forgetful: BTreeSet<HostId>,
    /// The addresses to which a user has seen a backup go, in format 10 or later.
    known: BTreeSet<String>,
    /// The addresses at which a user has accepted a new repository.
    accepted: BTreeSet<String>,
    /// The backups that are being downloaded, and could have had a lock: once for each download.
    downloads: Vec<String>,
}

/// What a command of restic does.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Init,
    Forget { whole_when_listed: BTreeSet<u64> },
    Prune,
    Repair,
    Unlock,
}

/// The backups that were stored before it have lower ids.
#[derive(Clone, Copy)]
pub(crate) struct Moment(u64);

pub(crate) struct Repositories<'a> {
    pub(super) notes: &'a Notes,
    pub(super) violations: &'a Violations,
}

/// Addresses that differ only in their credentials lead to the same place.
fn place_of(address: &str) -> String {
    address.rsplit('@').next().unwrap_or(address).into()
}

fn id_of(short_id: &str) -> u64 {
    u64::from_str_radix(short_id, 16).unwrap_or_default()
}

/// Whether no retention in a run keeps a backup.
fn is_expired(stored: &BTreeMap<u64, Backup>, id: u64) -> bool {
    let snapshot = &stored[&id].snapshot;
    let name = snapshot.tag("name");
    let is_incomplete = |name: &str| name.ends_with("incomplete");
    let is_of_series = |it: &Snapshot| {
        it.host == snapshot.host && ["volume", "cause"].iter().all(|tag| it.tag(tag) == snapshot.tag(tag))
    };
    let series = stored.iter().filter(|(_, backup)| is_of_series(&backup.snapshot));
    let mut newer = series.map(|(other, backup)| (*other, backup.snapshot.tag("name")));
    if is_incomplete(name) {
        return newer.any(|(other, _)| other > id);
    }
    // A server's backups count by the times in their names, which its clock may have turned around.
    newer.filter(|(other, other_name)| !is_incomplete(other_name) && (*other_name, *other) > (name, id)).count()
        >= KEPT as usize
}

impl Repositories<'_> {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.notes.0.lock().unwrap()
    }

    pub(crate) fn storage<T>(&self, body: impl FnOnce(&mut Storage) -> T) -> T {
        body(&mut self.lock().storage)
    }

    pub(crate) fn now(&self) -> Moment {
        Moment(self.storage(Storage::next_id))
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
        self.lock().known.insert(place_of(address));
    }

    pub(crate) fn is_known(&self, address: &str) -> bool {
        self.lock().known.contains(&place_of(address))
    }

    pub(crate) fn note_accepted(&self, address: &str) {
        self.lock().accepted.insert(place_of(address));
        self.begin_pardon(address);
    }

    pub(crate) fn note_reported(&self, id: &str) {
        self.lock().reported.insert(id.into());
    }

    pub(crate) fn note_forgetful(&self, host: HostId) {
        self.lock().forgetful.insert(host);
    }

    pub(crate) fn is_forgetful(&self, host: HostId) -> bool {
        self.lock().forgetful.contains(&host)
    }

    /// An operator orders Cairn to give up the backups that are gone.
    pub(crate) fn begin_pardon(&self, address: &str) {
        *self.lock().pardons.entry(place_of(address)).or_default() += 1;
    }

    /// Such an order was refused.
    pub(crate) fn withdraw_pardon(&self, address: &str) {
        self.lock().pardons.entry(place_of(address)).and_modify(|open| *open = open.saturating_sub(1));
    }

    /// Such an order has ended, or all of them have. It covers what is gone by now.
    pub(crate) fn end_pardon(&self, address: &str, are_all: bool) {
        let Inner { storage, stored, forgotten, pardons, .. } = &mut *self.lock();
        let Some(open) = pardons.get_mut(&place_of(address)).filter(|open| **open > 0) else { return };
        *open = if are_all { 0 } else { *open - 1 };
        let Place { files, hidden, .. } = storage.place(address);
        let is_there = |id: &u64| files.backups.contains_key(id) && hidden.is_none();
        let keys = [files.config, hidden.as_ref().and_then(|files| files.config)];
        let gone = stored.iter().filter(|(id, backup)| keys.contains(&Some(backup.key)) && !is_there(id));
        forgotten.extend(gone.map(|(_, backup)| backup.snapshot.short_id()));
    }

    /// Judges Cairn's decision to forget a backup.
    pub(crate) fn forgotten(&self, address: &str, short_id: &str) {
        let Inner { stored, forgotten, pardons, .. } = &mut *self.lock();
        let is_ordered = pardons.get(&place_of(address)).is_some_and(|open| *open > 0);
        if forgotten.insert(short_id.into()) && !is_ordered && !is_expired(stored, id_of(short_id)) {
            self.violations.add(KNOWN, format!("{short_id} was forgotten without an order, and before its time"));
        }
    }

    /// Judges the time that a user is shown for a backup.
    pub(crate) fn listed(&self, short_id: &str, at_ms: u64) {
        let captured = self.lock().stored[&id_of(short_id)].captured;
        if at_ms != captured.0 {
            self.violations
                .add("a backup has the time of its capture", format!("{short_id}: {at_ms}, not {captured:?}"));
        }
    }

    /// The backups of these owners that were stored in the repository that is at an address, and are not there.
    fn gone(&self, address: &str, is_owner: &dyn Fn(&str) -> bool) -> Vec<String> {
        let Inner { storage, stored, .. } = &mut *self.lock();
        let files = &storage.place(address).files;
        let gone = stored.iter().filter(|(id, it)| files.config == Some(it.key) && !files.backups.contains_key(id));
        gone.filter(|(_, it)| is_owner(&it.snapshot.host)).map(|(_, it)| it.snapshot.short_id()).collect()
    }

    /// Whether Cairn has reported a backup, and not forgotten it.
    pub(crate) fn is_promised(&self, short_id: &str) -> bool {
        let inner = self.lock();
        inner.reported.contains(short_id) && !inner.forgotten.contains(short_id)
    }

    /// After a cycle of verification that began at `began`: each earlier backup restores, or one of these problems says
    /// otherwise. Only the backups of these owners must be missed, and none that Cairn's own retention has deleted.
    pub(crate) fn compare(&self, address: &str, began: Moment, is_owner: &dyn Fn(&str) -> bool, problems: &[String]) {
        let says = |words: &str| problems.iter().any(|text| text.contains(words));
        let mut broken = Vec::from_iter(self.broken(address).iter().map(|backup| backup.snapshot.short_id()));
        broken.retain(|id| id_of(id) < began.0);
        if !broken.is_empty() && !says("is damaged") && !says("failed maintenance") {
            self.violations.add(KNOWN, format!("{broken:?} at {address} do not; the problems are {problems:?}"));
        }
        let gone = self.gone(address, is_owner);
        let lost = Vec::from_iter(gone.iter().filter(|id| self.is_promised(id)));
        sometimes!(!lost.is_empty(), "an audit met a backup that was lost");
        if !lost.is_empty() && !says("has lost") && !says("is damaged") && !says("--new-repository") {
            self.violations.add(KNOWN, format!("{lost:?} at {address} are gone; the problems are {problems:?}"));
        }
        for id in gone.iter().filter(|id| self.lock().expired.contains(*id) && says(&format!("{id} ("))) {
            self.violations.add("a backup that has expired is not called lost", format!("{id}: {problems:?}"));
        }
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
        let Inner { storage, stored, expired, pardons, known, accepted, downloads, .. } = &mut *self.lock();
        let place = storage.place(address);
        let before = place.files.clone();
        let outcome = body(place);
        let after = &place.files;

        if matches!(what, Change::Init) && known.contains(&place_of(address)) && !accepted.contains(&place_of(address))
        {
            self.violations.add("a known repository is not created anew", format!("restic init ran at {address}"));
        }
        if before.config.is_some() && after.config != before.config {
            self.violations.add(DESTROYS, format!("{what:?} has overwritten the config of {address}"));
        }
        for id in before.whole().difference(&after.whole()) {
            let snapshot = &before.backups[id].snapshot;
            // restic cannot read and forget under one lock, so a damaged backup may heal just before an ordered deletion.
            let is_ordered = pardons.get(&place_of(address)).is_some_and(|open| *open > 0);
            if is_ordered && matches!(&what, Change::Forget { whole_when_listed } if !whole_when_listed.contains(id)) {
                continue;
            }
            expired.insert(snapshot.short_id());
            if !matches!(what, Change::Forget { .. }) || !is_expired(stored, *id) {
                self.violations.add(DESTROYS, format!("{what:?} has destroyed {snapshot:?}"));
            } else if downloads.contains(&snapshot.id) {
                self.violations.add(DESTROYS, format!("{snapshot:?} was forgotten during its restore"));
            }
        }
        for (_, lock) in before.locks.iter().filter(|(id, lock)| lock.is_live() && !after.locks.contains_key(id)) {
            self.violations
                .add("no live lock is removed", format!("{what:?} removed that of {} on {}", lock.user, lock.host));
        }
        outcome
    }
}
