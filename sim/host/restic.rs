//! The simulated restic, with the traps of the real one: those of version 0.14 on some hosts, and of 0.18 on the others.
//!
//! - `init` of 0.14 takes a refused read for absence, and overwrites the `config`.
//! - `unlock` removes the live lock of another user or machine, if that has its host name.
//! - `snapshots` leaves out what it cannot read, and succeeds.
//! - `forget` of 0.18 succeeds although the storage has refused.
//! - `backup` relies on the index, whatever has happened to the data.
//!
//! Each command takes time between its steps. A process that is killed leaves its lock.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::io::restic::{self, Error, Findings, LOCK_REFRESH, Process, Reading, Restic, Result, Snapshot};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::{BackupReport, BackupRetention};
use cairn_model::time::WallTime;

use super::network::HostId;
use super::storage::{Backup, COMMON_HOST_NAME, Files, Lock, Pack, Place, SPEED, hex, instant};
use crate::oracle::attempts::Ledger;
use crate::oracle::repositories::{Change, Repositories};
use crate::oracle::volume_backups::Accounts;

/// The repository whose password is wrong.
pub(crate) const WRONG_PASSWORD: &str = "/locked";

/// restic in one attempt.
pub(super) struct SimRestic {
    ledger: Arc<Ledger>,
    address: String,
    host: HostId,
    user: String,
    inner: Mutex<Inner>,
}

struct Inner {
    rng: RngStream,
    /// The lock of the command that runs.
    lock: Option<(u64, Lock)>,
    /// The newest lock when the locks were last listed.
    listed_up_to: u64,
    report: Option<BackupReport>,
    last_line: Option<String>,
}

/// A lock's process.
pub(super) struct Held(#[expect(dead_code, reason = "the lock is live until this is dropped")] Arc<()>);

fn failed<T>(why: &str) -> Result<T> {
    Err(Error::Failed(why.into()))
}

impl SimRestic {
    pub(super) fn new(ledger: Arc<Ledger>, address: String, host: HostId, user: String, rng: RngStream) -> Self {
        let inner = Mutex::new(Inner { rng, lock: None, listed_up_to: 0, report: None, last_line: None });
        Self { ledger, address, host, user, inner }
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

    /// Its caller polls it at each step of the shim, so it needs no waker.
    async fn wait(&self, duration: Duration) {
        let until = instant() + duration;
        let mut refresh_at = instant() + LOCK_REFRESH / SPEED;
        poll_fn(|_| {
            if instant() >= refresh_at {
                refresh_at = instant() + LOCK_REFRESH / SPEED;
                self.refresh();
            }
            if instant() >= until { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    async fn work(&self, millis_max: u64) {
        let millis = self.inner().rng.range(0, millis_max);
        self.wait(Duration::from_millis(millis)).await;
    }

    /// A refresh writes the lock again, also if it was removed.
    fn refresh(&self) {
        let at = self.now();
        if let Some((id, lock)) = self.inner().lock.clone() {
            self.place(|place| place.files.config.map(|_| place.files.locks.insert(id, Lock { at, ..lock })));
        }
    }

    /// Returns the id of the repository too.
    async fn acquire(&self, is_exclusive: bool) -> Result<(Held, u64)> {
        self.work(150).await;
        let key = self.read(|files| Ok(files.config.unwrap_or_default()))?;
        let (process, id) = (Arc::new(()), self.repositories().storage(|storage| storage.next_id()));
        let holder = Arc::downgrade(&process);
        let lock = Lock { host: self.host_name(), user: self.user.clone(), is_exclusive, at: self.now(), holder };
        let conflict = |other: &Lock| Error::Locked(format!("PID 1 on {} by {}", other.host, other.user));
        self.place(|place| place.files.lock(id, lock.clone()).map_err(conflict))?;
        self.inner().lock = Some((id, lock));
        Ok((Held(process), key))
    }

    fn release(&self) {
        if let Some((id, _)) = self.inner().lock.take() {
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
    pub(super) async fn backup(&self, host: &str, tags: &[String], accounts: Accounts) -> Result<String> {
        let (_held, key) = self.acquire(false).await?;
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
        let snapshot = Snapshot { id: hex(id), host: host.into(), at_ms, tags: tags.into() };
        let outcome = self.still_open(key).map(|()| {
            self.place(|place| {
                place.files.index.extend(packs);
                let backup = Backup { snapshot: snapshot.clone(), key, chunks, accounts, is_rotten: false };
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
        self.work(1_000).await;
        let id = self.repositories().storage(|storage| storage.next_id());
        self.change(Change::Init, |place| place.files.config = Some(id));
        Ok(())
    }

    async fn snapshot_ids(&self) -> Result<Vec<String>> {
        self.work(100).await;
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
        self.exclusively(Change::Forget, |place| {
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
        let Files { backups, index, config, .. } = self.read(|files| Ok(files.clone()))?;
        self.work(if reading == Reading::All { 1_000 } else { 200 }).await;
        self.still_open(config.unwrap_or_default())?;
        let packs = self.read(|files| Ok(files.packs.clone()))?;
        let is_read = |pack: u64| match reading {
            Reading::Structure => false,
            Reading::Share(share) => pack % u64::from(DATA_SHARES) == u64::from(share),
            Reading::All => true,
        };
        let is_rotten = |pack: &u64| is_read(*pack) && packs.get(pack).is_some_and(|pack| pack.is_rotten);
        let is_unreadable = |backup: &Backup| backup.is_rotten || config != Some(backup.key);
        let findings = Findings {
            text: String::new(),
            damaged_packs: index.keys().filter(|pack| is_rotten(pack)).map(|pack| hex(*pack)).collect(),
            damaged_snapshots: backups.iter().filter(|(_, it)| is_unreadable(it)).map(|(id, _)| hex(*id)).collect(),
            is_index_wrong: index.keys().any(|pack| !packs.contains_key(pack)),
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
        self.inner().listed_up_to = self.repositories().storage(|storage| storage.next_id());
        let listed = |lock: &Lock| restic::Lock { host: lock.host.clone(), at: lock.refreshed(now) };
        self.read(|files| Ok(files.locks.values().map(listed).collect()))
    }

    /// Every second node is not root.
    fn unlock_host(&self) -> Option<String> {
        let is_root = self.host.is_multiple_of(2);
        if is_root { None } else { Some(self.host_name()) }
    }

    async fn unlock(&self) -> Result<()> {
        self.work(150).await;
        self.read(|_| Ok(()))?;
        let (now, host, listed_up_to) = (self.now(), self.unlock_host(), self.inner().listed_up_to);
        // No two simulated processes can signal each other.
        let is_stale = |lock: &Lock| lock.has_expired(now) || host.as_ref() == Some(&lock.host);
        self.change(Change::Unlock { listed_up_to }, |place| place.files.locks.retain(|_, lock| !is_stale(lock)));
        Ok(())
    }
}

impl Process for SimRestic {
    fn say(&self, line: &str) {
        self.inner().last_line = Some(line.into());
    }

    fn publish(&self, report: &BackupReport) {
        self.inner().report = Some(report.clone());
    }

    fn now(&self) -> WallTime {
        self.repositories().storage(|storage| storage.now())
    }

    async fn pause(&self, duration: Duration) -> Result<()> {
        self.wait(duration / SPEED).await;
        Ok(())
    }
}
