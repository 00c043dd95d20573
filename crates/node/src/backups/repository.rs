//! A repository of restic as the archive of a server's scheduled backups.
//!
//! A snapshot's host is the cluster and the member. Its tags are [`TAG`], `name=NAME` and, from 0.6 on, `previous=ID-MILLISECONDS`
//! for the member's last complete backup before it. That is a stored format.

#![allow(async_fn_in_trait)] // as in `cairn_model::io::restic`

use std::sync::{Arc, Mutex, MutexGuard};

use cairn_model::error::{Context as _, Fault};
use cairn_model::io::restic::{Process, Restic, Result, Snapshot};
use cairn_model::proto::v1::{BackupReport, StoredBackup};
use cairn_sdk::client::Client;
use cairn_worker::repository::Session;

use super::known::Known;
pub use super::upkeep::Upkeep;
use super::{Archive, Schedule, gaps, with_status};
use crate::api::grpc::backups::MAINTAIN_COMMAND;

/// The tag of all backups of servers.
pub const TAG: &str = "cairn-cluster";
/// The end of the name of a backup that lacks a blob.
pub(super) const INCOMPLETE: &str = "incomplete";
/// How many of the schedule's looks, at most a minute apart, share one listing of the repository.
const LOOKS_PER_LISTING: u32 = 30;

/// Where a procedure's output goes.
pub struct Listener {
    /// Gets its lines, and restic's warnings.
    pub say: Arc<dyn Fn(&str) + Send + Sync>,
    /// Gets each report, which is recorded once this returns.
    pub publish: Box<dyn Fn(&BackupReport) + Send + Sync>,
}

/// One thread's access to the repository. Its calls may block.
pub trait Storage {
    /// Runs the commands of one procedure.
    type Restic: Restic + Process;
    /// The files of one backup, until they are dropped.
    type Files;

    /// As restic's `--repo` takes it.
    fn address(&self) -> &str;

    /// Prepares a procedure.
    ///
    /// # Errors
    /// The credentials cannot be read.
    fn restic(&self, listener: Listener) -> Result<Self::Restic>;

    /// Whether the node is stopping, which fails all commands.
    fn is_stopped(&self) -> bool;

    /// Gathers the state and its blobs. Also returns how many of those no server has.
    async fn collect(&self, client: &Client) -> std::result::Result<(Self::Files, u64), Fault>;

    /// Stores the files with `restic backup`, and returns the snapshot's short id.
    async fn upload(&self, restic: &Self::Restic, files: &Self::Files, host: &str, tags: &[String]) -> Result<String>;
}

/// What the schedule and the maintenance share.
pub(super) struct Shared {
    pub(super) known: Known,
    /// How the names of this member's backups begin, and how many of them are kept.
    pub(super) prefix: String,
    pub(super) keep: usize,
    listing: Mutex<Listing>,
}

/// This member's backups, as the schedule has last listed them.
#[derive(Default)]
pub(super) struct Listing {
    names: Vec<String>,
    /// For how many more looks it serves.
    looks: u32,
    /// How many of them the retention does not keep.
    pub(super) expired: usize,
}

impl Shared {
    pub(super) fn listing(&self) -> MutexGuard<'_, Listing> {
        self.listing.lock().expect("no code panics while it holds the listing")
    }

    /// The catalog's entry for a snapshot, if this member has stored it.
    pub(super) fn describe(&self, snapshot: &Snapshot) -> Option<StoredBackup> {
        let is_own = snapshot.has_tag(TAG) && snapshot.tag("name").starts_with(&self.prefix);
        is_own.then(|| entry(snapshot.short_id(), snapshot.at_ms, snapshot.tag("name")))
    }
}

/// A backup's entry in the catalog.
fn entry(id: String, at_ms: u64, name: &str) -> StoredBackup {
    let source = if name.ends_with(INCOMPLETE) { INCOMPLETE } else { "" };
    StoredBackup { id, at_ms, source: source.into(), ..StoredBackup::default() }
}

/// The schedule's side of a repository.
pub struct InRepository<S> {
    shared: Arc<Shared>,
    storage: S,
}

impl<S: Storage> InRepository<S> {
    /// Also returns the maintenance. That runs apart, so that neither a long check nor the wait for a lock delays a backup.
    pub fn new(schedule: &Schedule, [storage, for_upkeep]: [S; 2]) -> (Self, Upkeep<S>) {
        let shared = Arc::new(Shared {
            known: Known::load(schedule.server.clone(), storage.address()),
            prefix: schedule.prefix.clone(),
            keep: schedule.keep,
            listing: Mutex::default(),
        });
        (Self { shared: shared.clone(), storage }, Upkeep { shared, storage: for_upkeep })
    }

    fn restic(&self) -> Result<S::Restic> {
        let shared = self.shared.clone();
        self.storage.restic(Listener {
            say: Arc::new(|line| tracing::warn!(line, "the backups' repository")),
            publish: Box::new(move |report| {
                shared.known.record(report);
                with_status(&shared.known.server, |it| it.waits_for.clone_from(&report.waits_for));
            }),
        })
    }

    async fn list_names(&self) -> Result<Vec<String>> {
        let restic = self.restic()?;
        let mut session = Session::new(&restic);
        self.shared.known.open(&mut session, false).await?;
        let mut snapshots = session.list().await?.snapshots;
        snapshots.retain(|snapshot| self.shared.describe(snapshot).is_some());
        // The status reports the newest backup, and the server may have died before it could record that.
        let is_complete = |snapshot: &&Snapshot| !snapshot.tag("name").ends_with(INCOMPLETE);
        let newest = snapshots.iter().filter(is_complete).max_by_key(|snapshot| snapshot.tag("name"));
        if let Some(newest) = newest.and_then(|snapshot| self.shared.describe(snapshot)) {
            session.note_stored(newest);
        }
        Ok(snapshots.iter().map(|snapshot| snapshot.tag("name").to_owned()).collect())
    }

    async fn store(&self, files: &S::Files, name: &str) -> Result<()> {
        let restic = self.restic()?;
        let mut session = Session::new(&restic);
        self.shared.known.open(&mut session, false).await?;
        let mut tags = vec![TAG.to_owned(), format!("name={name}")];
        tags.extend(self.shared.known.view(|row| Some(gaps::tag(row.catalog.as_ref()?.newest("", 0)?))).flatten());

        let (host, at_ms) = (self.shared.prefix.trim_end_matches('-'), restic.now().0);
        let stored = session.with_lock(|| self.storage.upload(&restic, files, host, &tags)).await;
        let id = stored.map_err(|error| session.explain_damage(error, MAINTAIN_COMMAND))?;
        session.note_stored(entry(id, at_ms, name));
        Ok(())
    }
}

impl<S: Storage> Archive for InRepository<S> {
    async fn list(&self, _: &str) -> std::result::Result<Vec<String>, Fault> {
        if self.shared.listing().looks == 0 {
            let names = self.list_names().await.context(|| "read backup_to".into())?;
            *self.shared.listing() = Listing { names, looks: LOOKS_PER_LISTING, expired: 0 };
        }
        let mut listing = self.shared.listing();
        listing.looks = listing.looks.saturating_sub(1);
        Ok(listing.names.clone())
    }

    async fn save(&self, client: &Client, name: &str) -> std::result::Result<(), Fault> {
        let (files, missing) = self.storage.collect(client).await?;
        // An incomplete backup is worth keeping, but must not displace those that still have its blobs.
        let incomplete = format!("{}{INCOMPLETE}", self.shared.prefix);
        let stored = self.store(&files, if missing == 0 { name } else { &incomplete }).await;
        self.shared.listing().outdate();
        stored.context(|| "write to backup_to".into())?;
        if missing > 0 {
            return Err(Fault::new(format!(
                "the backup lacks {missing} of its blobs; run their jobs from their files"
            )));
        }
        Ok(())
    }

    fn expire(&self, names: &[String]) {
        let mut listing = self.shared.listing();
        listing.expired = names.len() + listing.names.iter().filter(|name| name.ends_with(INCOMPLETE)).count();
    }
}

impl Listing {
    /// Makes the schedule's next look list the repository.
    pub(super) fn outdate(&mut self) {
        self.looks = 0;
        self.expired = 0;
    }
}
