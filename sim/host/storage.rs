//! The simulated storage of restic's repositories, which all hosts share, and what can go wrong with it.
//!
//! A backup consists of two chunks. One is the same in all backups of its volume, so a new backup relies on old data, as a
//! real one does. Each chunk is in a pack of its own, and the index says which packs exist.
//!
//! Time runs [`SPEED`] times as fast here, so that a dead client's lock expires within a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::io::restic::{LOCK_EXPIRY, Snapshot};
use cairn_model::time::WallTime;
use madsim::time::{Instant, TimeHandle};

use crate::oracle::volume_backups::Accounts;

pub(crate) const SPEED: u32 = 100;
/// The host name of several machines, and of the operator's.
pub(crate) const COMMON_HOST_NAME: &str = "localhost";

/// All places.
#[derive(Default)]
pub(crate) struct Storage {
    places: BTreeMap<String, Place>,
    began: Option<Instant>,
    /// The last id of a repository, a snapshot, a pack or a lock.
    ids: u64,
}

/// What is at one address.
#[derive(Default)]
pub(crate) struct Place {
    pub(crate) files: Files,
    /// What a missing mount hides.
    pub(crate) hidden: Option<Files>,
    /// Files can be written and listed, and not read, as at a provider's download cap.
    pub(crate) refuses_reads: bool,
    /// Only locks can be deleted.
    pub(crate) forbids_deletions: bool,
    /// No file can be written, not even a lock.
    pub(crate) is_full: bool,
    /// A lock's file is empty, as after a crash of the storage. restic 0.14 ignores that.
    pub(crate) has_invalid_lock: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Files {
    /// The id in the file `config`.
    pub(crate) config: Option<u64>,
    pub(crate) backups: BTreeMap<u64, Backup>,
    /// The snapshots that the storage has lost, and that an operator may find in a copy.
    pub(crate) lost: BTreeMap<u64, Backup>,
    pub(crate) packs: BTreeMap<u64, Pack>,
    /// The chunk in each pack, also in packs that are lost.
    pub(crate) index: BTreeMap<u64, String>,
    pub(crate) is_index_rotten: bool,
    pub(crate) locks: BTreeMap<u64, Lock>,
}

#[derive(Clone)]
pub(crate) struct Backup {
    pub(crate) snapshot: Snapshot,
    /// The repository whose key has encrypted it.
    pub(crate) key: u64,
    pub(crate) chunks: [String; 2],
    pub(crate) accounts: Accounts,
    /// When those were captured.
    pub(crate) captured: WallTime,
    pub(crate) is_rotten: bool,
}

#[derive(Clone)]
pub(crate) struct Pack {
    pub(crate) chunk: String,
    pub(crate) is_rotten: bool,
}

#[derive(Clone)]
pub(crate) struct Lock {
    pub(crate) host: String,
    pub(crate) user: String,
    pub(crate) is_exclusive: bool,
    /// Its last refresh.
    pub(crate) at: WallTime,
    /// Its process, which lives for as long as it holds this.
    pub(crate) holder: Weak<()>,
}

impl Lock {
    pub(crate) fn is_live(&self) -> bool {
        self.holder.strong_count() > 0
    }

    /// A live client refreshes its lock in time.
    pub(crate) fn refreshed(&self, now: WallTime) -> WallTime {
        if self.is_live() { now } else { self.at }
    }

    pub(crate) fn has_expired(&self, now: WallTime) -> bool {
        u128::from(now.0 - self.refreshed(now).0) > LOCK_EXPIRY.as_millis()
    }
}

/// The world's time, which no host's clock affects.
pub(super) fn instant() -> Instant {
    TimeHandle::current().now_instant()
}

/// An id as restic prints it. Its first eight digits differ from those of any other.
pub(crate) fn hex(id: u64) -> String {
    format!("{id:08x}{:056}", 0)
}

/// What can happen to a repository without Cairn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mishap {
    RefusesReads,
    ForbidsDeletions,
    IsFull,
    InvalidLock,
    /// Its mount is missing, until the repair.
    Vanishes,
    /// Another repository is at its address, until the repair.
    IsReplaced,
    PackRots,
    PackIsLost,
    IndexRots,
    SnapshotRots,
    SnapshotIsLost,
    NewestSnapshotIsLost,
    DeadSharedLock,
    DeadExclusiveLock,
}

impl Mishap {
    /// Those that outlast [`Place::repair`].
    pub(crate) const DAMAGE: &[Self] = &[
        Self::PackRots,
        Self::PackIsLost,
        Self::IndexRots,
        Self::SnapshotRots,
        Self::SnapshotIsLost,
        Self::NewestSnapshotIsLost,
    ];
    pub(crate) const TROUBLE: &[Self] = &[
        Self::RefusesReads,
        Self::ForbidsDeletions,
        Self::IsFull,
        Self::InvalidLock,
        Self::Vanishes,
        Self::IsReplaced,
        Self::DeadSharedLock,
        Self::DeadExclusiveLock,
    ];
}

impl Storage {
    pub(crate) fn now(&mut self) -> WallTime {
        let elapsed = instant() - *self.began.get_or_insert_with(instant);
        WallTime((Duration::from_secs(86_400) + elapsed * SPEED).as_millis() as u64)
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Addresses that differ only in their credentials lead to the same place.
    pub(crate) fn place(&mut self, address: &str) -> &mut Place {
        self.places.entry(address.rsplit('@').next().unwrap_or(address).into()).or_default()
    }

    pub(crate) fn befall(&mut self, address: &str, mishap: Mishap, rng: &mut RngStream) {
        let (id, now) = (self.next_id(), self.now());
        let place = self.place(address);
        let mut any = |ids: Vec<u64>| if ids.is_empty() { 0 } else { *rng.pick(&ids) };
        let pack = any(place.files.packs.keys().copied().collect());
        let backup = any(place.files.backups.keys().copied().collect());
        match mishap {
            Mishap::RefusesReads => place.refuses_reads = true,
            Mishap::ForbidsDeletions => place.forbids_deletions = true,
            Mishap::IsFull => place.is_full = true,
            Mishap::InvalidLock => place.has_invalid_lock = true,
            Mishap::Vanishes | Mishap::IsReplaced if place.hidden.is_some() || place.files.config.is_none() => {}
            Mishap::Vanishes => place.hidden = Some(std::mem::take(&mut place.files)),
            Mishap::IsReplaced => {
                place.hidden =
                    Some(std::mem::replace(&mut place.files, Files { config: Some(id), ..Files::default() }));
            }
            Mishap::PackRots => place.files.packs.get_mut(&pack).into_iter().for_each(|it| it.is_rotten = true),
            Mishap::PackIsLost => drop(place.files.packs.remove(&pack)),
            Mishap::SnapshotRots => place.files.backups.get_mut(&backup).into_iter().for_each(|it| it.is_rotten = true),
            Mishap::IndexRots => place.files.is_index_rotten = !place.files.index.is_empty(),
            Mishap::SnapshotIsLost => place.files.lost.extend(place.files.backups.remove_entry(&backup)),
            Mishap::NewestSnapshotIsLost => place.files.lost.extend(place.files.backups.pop_last()),
            Mishap::DeadSharedLock | Mishap::DeadExclusiveLock => {
                let is_exclusive = mishap == Mishap::DeadExclusiveLock;
                let (host, user) = (COMMON_HOST_NAME.into(), "operator".into());
                let _ = place.files.lock(id, Lock { host, user, is_exclusive, at: now, holder: Weak::new() });
            }
        }
    }

    /// The operator's own restic takes a shared lock, and has it for as long as the result lives.
    pub(crate) fn lock_as_operator(&mut self, address: &str) -> Arc<()> {
        let (id, at, process) = (self.next_id(), self.now(), Arc::new(()));
        let (host, user, holder) = (COMMON_HOST_NAME.into(), "operator".into(), Arc::downgrade(&process));
        let _ = self.place(address).files.lock(id, Lock { host, user, is_exclusive: false, at, holder });
        process
    }

    /// Does by hand what a problem's text asks for.
    pub(crate) fn follow_by_hand(&mut self, address: &str, text: &str) {
        let files = &mut self.place(address).files;
        files.backups.retain(|id, _| !text.contains(&format!("snapshots/{}", hex(*id))));
        files.packs.retain(|id, _| !text.contains(&format!("/{}", hex(*id))));
        self.unlock_if_asked(address, text);
    }

    /// Removes the dead locks if a problem or a command's error asks for that.
    pub(crate) fn unlock_if_asked(&mut self, address: &str, text: &str) {
        if text.contains("restic unlock") {
            self.place(address).files.locks.retain(|_, lock| lock.is_live());
        }
    }

    pub(crate) fn unlock_as_operator(&mut self, address: &str, process: &Arc<()>) {
        self.place(address).files.locks.retain(|_, lock| !lock.holder.ptr_eq(&Arc::downgrade(process)));
    }
}

impl Place {
    /// Ends the trouble. Damage stays, and dead locks.
    pub(crate) fn repair(&mut self) {
        self.refuses_reads = false;
        self.forbids_deletions = false;
        self.is_full = false;
        self.has_invalid_lock = false;
        if let Some(hidden) = self.hidden.take() {
            self.files = hidden;
        }
    }
}

impl Files {
    /// Takes a lock, or returns the one that conflicts with it.
    pub(crate) fn lock(&mut self, id: u64, lock: Lock) -> Result<(), &Lock> {
        if let Some(id) = self.locks.iter().find(|(_, other)| lock.is_exclusive || other.is_exclusive).map(|it| *it.0) {
            return Err(&self.locks[&id]);
        }
        self.locks.insert(id, lock);
        Ok(())
    }

    pub(crate) fn is_readable(&self, backup: &Backup) -> bool {
        !backup.is_rotten && self.config == Some(backup.key)
    }

    /// Whether some pack in the index has this chunk, and is whole.
    pub(crate) fn has_whole(&self, chunk: &str) -> bool {
        let is_whole = |pack: &u64| self.packs.get(pack).is_some_and(|pack| !pack.is_rotten);
        !self.is_index_rotten && self.index.iter().any(|(pack, indexed)| indexed == chunk && is_whole(pack))
    }

    pub(crate) fn unindexed_packs(&self) -> BTreeMap<u64, Pack> {
        self.packs.clone().into_iter().filter(|(id, _)| !self.index.contains_key(id)).collect()
    }

    pub(crate) fn is_indexed(&self, chunk: &str) -> bool {
        self.index.values().any(|indexed| indexed == chunk)
    }

    /// The backups that restore.
    pub(crate) fn whole(&self) -> BTreeSet<u64> {
        let restores = |backup: &Backup| self.is_readable(backup) && backup.chunks.iter().all(|it| self.has_whole(it));
        self.backups.iter().filter(|(_, backup)| restores(backup)).map(|(id, _)| *id).collect()
    }
}
