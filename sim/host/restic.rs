//! The simulated restic, with the traps of the real one: those of version 0.14 on some hosts, and of 0.18 on the others.
//!
//! - `init` of 0.14 takes a refused read for absence, and overwrites the `config`.
//! - `unlock` removes the live lock of another user or machine, if that has its host name.
//! - `snapshots` leaves out what it cannot read, and succeeds.
//! - `forget` of 0.18 succeeds although the storage has refused.
//! - `backup` relies on the index, whatever has happened to the data.
//!
//! Each command takes time between its steps. A process that is killed leaves its lock.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::io::restic::{self, Error, Findings, Process, Reading, Restic, Result, Snapshot};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::{BackupReport, BackupRetention};
use cairn_model::time::WallTime;
use cairn_node::backups::repository::Listener;

use super::network::HostId;
use super::storage::{Backup, COMMON_HOST_NAME, Files, Lock, Pack, Place, SPEED, hex, instant};
use super::timer::sleep;
use crate::oracle::attempts::Ledger;
use crate::oracle::repositories::{Change, Repositories};
use crate::oracle::volume_backups::Accounts;

/// The repository whose password is wrong.
pub(crate) const WRONG_PASSWORD: &str = "/locked";

/// restic in one procedure.
pub(crate) struct SimRestic {
    ledger: Arc<Ledger>,
    address: String,
    host: HostId,
    user: String,
    /// Absent in an attempt, whose shim fetches the reports.
    listener: Option<Listener>,
    inner: Mutex<Inner>,
}

struct Inner {
    rng: RngStream,
    /// The lock of the command that runs.
    lock: Option<u64>,
    /// The backups that restored when it last listed the snapshots.
    whole_when_listed: BTreeSet<u64>,
    report: Option<BackupReport>,
    /// The number of the last report that the worker has confirmed.
    recorded: u64,
    last_line: Option<String>,
}

/// A lock's process.
pub(super) struct Held(#[expect(dead_code, reason = "the lock is live until this is dropped")] Arc<()>);

fn failed<T>(why: &str) -> Result<T> {
    Err(Error::Failed(why.into()))
}

fn rotten_index() -> Error {
    Error::DamagedIndex("load <index/1>: ciphertext verification failed".into())
}

/// What a backup stores.
#[derive(Clone, Copy)]
pub(crate) struct Captured {
    pub(super) accounts: Accounts,
    pub(super) at: WallTime,
}

impl SimRestic {
    pub(crate) fn new(ledger: Arc<Ledger>, address: String, host: HostId, user: String, rng: RngStream) -> Self {
        let inner = Mutex::new(Inner {
            rng,
            lock: None,
            whole_when_listed: BTreeSet::new(),
            report: None,
            recorded: 0,
            last_line: None,
        });
        Self { ledger, address, host, user, listener: None, inner }
    }

    /// For a procedure that runs as a task of its host.
    pub(crate) fn with_listener(self, listener: Listener) -> Self {
        Self { listener: Some(listener), ..self }
    }

    pub(super) fn confirm(&self, number: u64) {
        self.inner().recorded = number;
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    pub(super) fn report(&self) -> Option<BackupReport> {
        self.inner().report.clone()
    }

    pub(super) fn last_line(&self) -> Option<String> {
        self.inner().last_line.clone()
    }

    /// What restic does at SIGINT.
    pub(super) fn interrupt(&self) {
        self.release();
    }

    fn is_old(&self) -> bool {
        self.host.is_multiple_of(2)
    }

    /// Other hosts are not root, and have no user namespaces.
    fn may_rename(&self) -> bool {
        !self.host.is_multiple_of(3)
    }

    fn host_name(&self) -> String {
        if self.host.is_multiple_of(4) { format!("host-{}", self.host) } else { COMMON_HOST_NAME.into() }
    }

    fn repositories(&self) -> Repositories<'_> {
        self.ledger.repositories()
    }

    fn place<T>(&self, body: impl FnOnce(&mut Place) -> T) -> T {
        self.repositories().storage(|storage| body(storage.place(&self.address)))
    }

    /// Reads an open repository.
    fn read<T>(&self, body: impl FnOnce(&Files) -> Result<T>) -> Result<T> {
        self.place(|place| match place.files.config {
            _ if self.address == WRONG_PASSWORD => failed("wrong password or no key found"),
            _ if place.refuses_reads => failed("unable to open config file: Access Denied"),
            None => Err(Error::Absent("unable to open config file: no such file or directory".into())),
            Some(_) => body(&place.files),
        })
    }

    /// Changes the repository under the eyes of the oracle.
    fn change<T>(&self, what: Change, body: impl FnOnce(&mut Place) -> T) -> T {
        self.repositories().change(&self.address, what, body)
    }

    async fn wait(&self, duration: Duration) {
        if self.listener.is_some() {
            return sleep(duration).await;
        }
        // The shim polls it at each of its steps, so it needs no waker.
        let until = instant() + duration;
        poll_fn(|_| if instant() >= until { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    async fn work(&self, millis_max: u64) {
        let millis = self.inner().rng.range(0, millis_max);
        self.wait(Duration::from_millis(millis)).await;
    }

    /// Returns the id of the repository too.
    async fn acquire(&self, is_exclusive: bool) -> Result<(Held, u64)> {
        self.work(150).await;
        let key = self.read(|files| Ok(files.config.unwrap_or_default()))?;
        if self.place(|place| place.is_full || place.has_invalid_lock && !self.is_old()) {
            return Err(Error::LockRefused("unable to create lock in backend".into()));
        }
        let (process, id) = (Arc::new(()), self.repositories().storage(|storage| storage.next_id()));
        let holder = Arc::downgrade(&process);
        let lock = Lock { host: self.host_name(), user: self.user.clone(), is_exclusive, at: self.now(), holder };
        let conflict = |other: &Lock| Error::Locked(format!("PID 1 on {} by {}", other.host, other.user));
        self.place(|place| place.files.lock(id, lock).map_err(conflict))?;
        self.inner().lock = Some(id);
        Ok((Held(process), key))
    }

    fn release(&self) {
        if let Some(id) = self.inner().lock.take() {
            self.place(|place| place.files.locks.remove(&id));
        }
    }

    /// Runs a command that deletes. A storage that has changed meanwhile fails it.
    async fn exclusively(&self, what: Change, body: impl FnOnce(&mut Place) -> Result<()>) -> Result<()> {
        let (_held, key) = self.acquire(true).await?;
        self.work(600).await;
        let outcome = self.still_open(key).and_then(|()| self.change(what, body));
        self.release();
        outcome
    }

    fn still_open(&self, key: u64) -> Result<()> {
        self.read(|files| if files.config == Some(key) { Ok(()) } else { failed("no such file or directory") })
    }

    /// `restic backup`. It writes the data, later the index and the snapshot.
    pub(super) async fn backup(&self, host: &str, tags: &[String], captured: Captured) -> Result<String> {
        let Captured { accounts, at: captured } = captured;
        let (_held, key) = self.acquire(false).await?;
        if self.place(|place| place.files.is_index_rotten) {
            self.release();
            return Err(rotten_index());
        }
        let at_ms = self.now().0;
        let volume = tags.iter().find(|tag| tag.starts_with("volume=")).cloned().unwrap_or_default();
        let chunks = [volume.clone(), format!("{volume} {accounts:?}")];
        let mut packs = Vec::new();
        for chunk in &chunks {
            let id = self.repositories().storage(|storage| storage.next_id());
            self.place(|place| {
                if !place.files.is_indexed(chunk) {
                    place.files.packs.insert(id, Pack { chunk: chunk.clone(), is_rotten: false });
                    packs.push((id, chunk.clone()));
                }
            });
        }
        let is_large = self.inner().rng.chance(150);
        self.work(if is_large { 8_000 } else { 1_500 }).await;

        let id = self.repositories().storage(|storage| storage.next_id());
        let snapshot = Snapshot { id: hex(id), host: host.into(), at_ms, tags: tags.into(), original: None };
        let outcome = self.still_open(key).map(|()| {
            self.place(|place| {
                place.files.index.extend(packs);
                let backup = Backup { snapshot: snapshot.clone(), key, chunks, accounts, captured, is_rotten: false };
                place.files.backups.insert(id, backup);
            });
            self.repositories().stored(&self.address, id);
            snapshot.short_id()
        });
        self.release();
        outcome
    }

    /// The start of `restic dump`.
    pub(super) async fn lock_for_dump(&self, locks: bool) -> Result<Option<Held>> {
        Ok(if locks { Some(self.acquire(false).await?.0) } else { None })
    }

    pub(super) async fn dump(&self, snapshot: &Snapshot, held: Option<Held>) -> Result<Accounts> {
        self.work(2_000).await;
        let outcome = self.content(snapshot);
        if held.is_some() {
            self.release();
        }
        outcome
    }

    fn content(&self, snapshot: &Snapshot) -> Result<Accounts> {
        self.read(|files| {
            let backup = files.backups.values().find(|it| it.snapshot.id == snapshot.id && files.is_readable(it));
            let Some(backup) = backup else { return failed("no such snapshot") };
            if files.is_index_rotten {
                return Err(rotten_index());
            }
            if let Some(chunk) = backup.chunks.iter().find(|chunk| !files.has_whole(chunk)) {
                if files.index.iter().any(|(pack, indexed)| indexed == chunk && !files.packs.contains_key(pack)) {
                    return failed("no such file or directory");
                }
                return Err(Error::Damaged("cannot dump file".into()));
            }
            Ok(backup.accounts)
        })
    }
}

impl Restic for SimRestic {
    async fn read_id(&self) -> Result<String> {
        self.work(150).await;
        self.read(|files| Ok(hex(files.config.unwrap_or_default())))
    }

    async fn init(&self) -> Result<()> {
        self.work(150).await;
        let is_seen = self.place(|place| place.files.config.is_some() && !(place.refuses_reads && self.is_old()));
        if is_seen {
            return failed("repository master key and config already initialized");
        }
        if self.place(|place| place.is_full) {
            return failed("no space left on device");
        }
        self.work(1_000).await;
        let id = self.repositories().storage(|storage| storage.next_id());
        self.change(Change::Init, |place| place.files.config = Some(id));
        Ok(())
    }

    async fn snapshot_ids(&self) -> Result<Vec<String>> {
        self.work(100).await;
        self.inner().whole_when_listed = self.place(|place| place.files.whole());
        self.read(|files| Ok(files.backups.keys().map(|id| hex(*id)).collect()))
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        self.work(100).await;
        self.read(|files| {
            Ok(files.backups.values().filter(|it| files.is_readable(it)).map(|it| it.snapshot.clone()).collect())
        })
    }

    /// Only `last` counts: no run lasts an hour.
    async fn expired(&self, host: &str, tags: &[String], keep: BackupRetention) -> Result<Vec<String>> {
        let mut all = self.snapshots().await?;
        all.retain(|snapshot| snapshot.host == host && tags.iter().all(|tag| snapshot.has_tag(tag)));
        Ok(all.into_iter().rev().skip(keep.last.max(1) as usize).map(|snapshot| snapshot.id).collect())
    }

    async fn forget(&self, ids: &[String]) -> Result<()> {
        let whole_when_listed = self.inner().whole_when_listed.clone();
        self.exclusively(Change::Forget { whole_when_listed }, |place| {
            if place.forbids_deletions {
                return if self.is_old() { Err(Error::DeletionRefused("Access Denied".into())) } else { Ok(()) };
            }
            place.files.backups.retain(|_, backup| backup.is_rotten || !ids.contains(&backup.snapshot.id));
            Ok(())
        })
        .await
    }

    async fn prune(&self, _: bool) -> Result<()> {
        self.exclusively(Change::Prune, |Place { files, forbids_deletions, .. }| {
            if files.is_index_rotten {
                return Err(rotten_index());
            }
            let used = Vec::from_iter(files.backups.values().flat_map(|backup| backup.chunks.clone()));
            if files.backups.values().any(|it| !files.is_readable(it)) || used.iter().any(|it| !files.is_indexed(it)) {
                return failed("data seems to be missing");
            }
            let is_used = |pack: &u64| files.index.get(pack).is_some_and(|chunk| used.contains(chunk));
            if *forbids_deletions && !files.packs.keys().all(is_used) {
                return failed("Access Denied");
            }
            files.packs.retain(|pack, _| is_used(pack));
            files.index.retain(|_, chunk| used.contains(chunk));
            Ok(())
        })
        .await
    }

    /// It reads the index and the list of packs at different times.
    async fn check(&self, reading: Reading) -> Result<Option<Findings>> {
        let Files { backups, index, is_index_rotten, config, .. } = self.read(|files| Ok(files.clone()))?;
        self.work(if reading == Reading::All { 1_000 } else { 200 }).await;
        self.still_open(config.unwrap_or_default())?;
        let packs = self.read(|files| Ok(files.packs.clone()))?;
        let is_read = |pack: u64| match reading {
            Reading::Structure => false,
            Reading::Share(share) => pack % u64::from(DATA_SHARES) == u64::from(share),
            Reading::All => true,
        };
        let is_rotten =
            |pack: &u64| !is_index_rotten && is_read(*pack) && packs.get(pack).is_some_and(|pack| pack.is_rotten);
        let is_unreadable = |backup: &Backup| backup.is_rotten || config != Some(backup.key);
        let findings = Findings {
            text: String::new(),
            damaged_packs: index.keys().filter(|pack| is_rotten(pack)).map(|pack| hex(*pack)).collect(),
            damaged_snapshots: backups.iter().filter(|(_, it)| is_unreadable(it)).map(|(id, _)| hex(*id)).collect(),
            is_index_wrong: is_index_rotten || index.keys().any(|pack| !packs.contains_key(pack)),
        };
        let lacks_data = backups.values().flat_map(|it| &it.chunks).any(|chunk| !index.values().any(|it| it == chunk));
        let is_damaged = lacks_data || findings != Findings::default();
        Ok(is_damaged.then(|| Findings { text: "repository contains errors".into(), ..findings }))
    }

    async fn read_through(&self, snapshot: &Snapshot) -> Result<()> {
        self.work(200).await;
        self.content(snapshot).map(drop)
    }

    async fn rebuild_index(&self) -> Result<()> {
        self.exclusively(Change::Repair, |Place { files, forbids_deletions, .. }| {
            if *forbids_deletions {
                return failed("Access Denied");
            }
            files.is_index_rotten = false;
            files.index = files.packs.iter().map(|(id, pack)| (*id, pack.chunk.clone())).collect();
            Ok(())
        })
        .await
    }

    async fn can_salvage(&self) -> Result<bool> {
        Ok(!self.is_old())
    }

    async fn salvage(&self, packs: &[String]) -> Result<()> {
        self.exclusively(Change::Repair, |Place { files, forbids_deletions, .. }| {
            if *forbids_deletions || self.is_old() {
                return failed("Access Denied");
            }
            files.packs.retain(|id, _| !packs.contains(&hex(*id)));
            files.index.retain(|id, _| !packs.contains(&hex(*id)));
            Ok(())
        })
        .await
    }

    async fn locks(&self) -> Result<Vec<restic::Lock>> {
        self.work(100).await;
        let now = self.now();
        if self.place(|place| place.has_invalid_lock) {
            return failed("invalid lock file");
        }
        self.read(|files| Ok(files.locks.values().map(|lock| restic::Lock { at: lock.refreshed(now) }).collect()))
    }

    async fn can_hide_host(&self) -> bool {
        self.may_rename()
    }

    async fn unlock(&self) -> Result<()> {
        self.work(150).await;
        self.read(|_| Ok(()))?;
        let now = self.now();
        // No two simulated processes can signal each other.
        let is_stale = |lock: &Lock| lock.has_expired(now) || !self.may_rename() && lock.host == self.host_name();
        self.change(Change::Unlock, |place| place.files.locks.retain(|_, lock| !is_stale(lock)));
        Ok(())
    }
}

impl Process for SimRestic {
    fn say(&self, line: &str) {
        self.inner().last_line = Some(line.into());
        if let Some(listener) = &self.listener {
            (listener.say)(line);
        }
    }

    fn publish(&self, report: &BackupReport) {
        let before = self.inner().report.replace(report.clone()).map_or(0, |before| before.forgotten.len());
        report.forgotten[before..].iter().for_each(|id| self.repositories().forgotten(&self.address, id));
        if let Some(listener) = &self.listener {
            (listener.publish)(report);
        }
    }

    fn is_recorded(&self, number: u64) -> bool {
        self.listener.is_some() || self.inner().recorded >= number
    }

    fn now(&self) -> WallTime {
        self.repositories().storage(|storage| storage.now())
    }

    async fn pause(&self, duration: Duration) -> Result<()> {
        self.wait(duration / SPEED).await;
        Ok(())
    }
}
