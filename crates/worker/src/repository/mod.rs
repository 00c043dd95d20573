//! What Cairn does with a repository of restic, for the backups of volumes and for those of servers.
//!
//! | file | owns |
//! |---|---|
//! | this one | the [`Session`]: which repository may be used or created, and which snapshots it has |
//! | `locks` | waiting for another client's lock, and removing a dead one |
//! | `catalog` | comparing the snapshots with the backups that were reported |
//! | [`maintenance`] | checking, repairing, forgetting and pruning |
//! | [`volume`] | the tasks of a volume: storing, listing and restoring its backups |
//!
//! These procedures make all decisions, and the simulator runs them too. [`Restic`] only runs commands.
//!
//! Two of restic's own remedies destroy backups, so each has one caller: `init` in [`Session::open`], and `unlock` in `locks`.

mod catalog;
mod locks;
pub mod maintenance;
pub mod volume;

use std::collections::BTreeSet;

use cairn_model::io::restic::{Error, Process, Restic, Result, Snapshot};
use cairn_model::limits::REPOSITORY_TEXT_BYTES_MAX;
use cairn_model::proto::v1::{BackupReport, ExpectedRepository, StoredBackup};
use cairn_model::rules::task::cut;

/// How many ids a message names.
const IDS_NAMED_MAX: usize = 5;

/// One procedure's use of a repository.
pub struct Session<'a, R> {
    restic: &'a R,
    report: BackupReport,
    /// The short ids of the backups in the repository's catalog. Only a maintenance knows them.
    cataloged: BTreeSet<String>,
}

/// What a procedure may do about the repository that it finds, or does not find.
#[derive(Clone, Copy)]
pub struct Opening<'a> {
    /// What is known of the address.
    pub expected: &'a ExpectedRepository,
    /// The operator has accepted whatever is there now.
    pub accepts_any: bool,
    /// Only a backup of a volume creates a repository, and `cairn setup`.
    pub may_create: bool,
    /// The command that accepts a new repository, for errors.
    pub accept_command: &'a str,
}

/// The snapshots of a repository.
pub struct Listing {
    /// The oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The ids of those that cannot be read. Nothing is known of their age, or of their owner.
    pub unreadable: Vec<String>,
}

impl Listing {
    /// Says that some snapshots cannot be read, if that is so.
    pub fn doubt(&self) -> Option<String> {
        let ids = Vec::from_iter(self.unreadable.iter().take(IDS_NAMED_MAX).map(|id| format!("{id:.8}"))).join(", ");
        match self.unreadable.len() {
            0 => None,
            1 => Some(format!("the snapshot {ids} in the repository cannot be read")),
            count => Some(format!("{count} snapshots in the repository cannot be read, such as {ids}")),
        }
    }
}

fn failed<T>(why: String) -> Result<T> {
    Err(Error::Failed(why))
}

/// Shortens restic's words for a report.
fn quoted(text: &str) -> String {
    cut(text, REPOSITORY_TEXT_BYTES_MAX).to_owned()
}

impl<'a, R: Restic + Process> Session<'a, R> {
    /// It runs no command yet.
    pub fn new(restic: &'a R) -> Self {
        Self { restic, report: BackupReport::default(), cataloged: BTreeSet::new() }
    }

    /// What the procedure has done so far.
    pub fn report(&self) -> &BackupReport {
        &self.report
    }

    fn update(&mut self, change: impl FnOnce(&mut BackupReport)) {
        let before = self.report.clone();
        change(&mut self.report);
        if self.report != before {
            self.report.number += 1;
            self.restic.publish(&self.report);
        }
    }

    /// Reports a backup that the procedure has stored.
    pub fn note_stored(&mut self, backup: StoredBackup) {
        self.update(|report| report.stored = Some(backup));
    }

    /// Checks that the expected repository is at the address, or creates the first one. Returns whether it has done that.
    ///
    /// # Errors
    /// `Absent` if there is none, and none is known. Otherwise it is gone, is another one, or cannot be opened.
    pub async fn open(&mut self, opening: Opening<'_>) -> Result<bool> {
        let Opening { expected, accepts_any, may_create, accept_command } = opening;
        let (id, is_new) = match self.restic.read_id().await {
            Ok(id) => (id, false),
            Err(Error::Absent(words)) if expected.is_known && !accepts_any => {
                sometimes!("a known repository was gone");
                return failed(format!(
                    "the repository is gone ({words}). Check its address and its mount; to give its backups up and use a \
                     new repository: {accept_command}"
                ));
            }
            Err(Error::Absent(_)) if may_create => {
                self.restic.init().await?;
                (self.restic.read_id().await?, true)
            }
            Err(error) => return Err(error),
        };
        if !accepts_any && let Some(difference) = self.difference(expected, &id).await? {
            sometimes!("another repository was at a known address");
            return failed(format!(
                "{difference}. Check its address and its mount; to give the earlier backups up and use this one: \
                 {accept_command}"
            ));
        }
        self.update(|report| report.repository_id = id);
        Ok(is_new)
    }

    /// Opens a repository to read from it. Any may serve for that: the operator may have put an older copy there.
    ///
    /// # Errors
    /// There is none, or it cannot be opened.
    pub async fn open_to_read(&mut self, expected: &ExpectedRepository) -> Result<()> {
        let id = self.restic.read_id().await?;
        match self.difference(expected, &id).await? {
            Some(difference) => self.restic.say(&format!("warning: {difference}")),
            None => self.update(|report| report.repository_id = id),
        }
        Ok(())
    }

    /// Why the repository with this id is not the expected one.
    async fn difference(&self, expected: &ExpectedRepository, id: &str) -> Result<Option<String>> {
        if let Some(known) = expected.ids.first()
            && !expected.ids.iter().any(|other| other == id)
        {
            return Ok(Some(format!(
                "the repository has the id {id:.10}, and the earlier backups went to {known:.10}"
            )));
        }
        if expected.has_backups && self.restic.snapshot_ids().await?.is_empty() {
            return Ok(Some("the repository is empty, although earlier backups went to its address".into()));
        }
        Ok(None)
    }

    /// Lists the snapshots. restic succeeds without those that it cannot read, so this compares its list with their files.
    ///
    /// # Errors
    /// The repository cannot be listed.
    pub async fn list(&self) -> Result<Listing> {
        let mut unreadable = BTreeSet::from_iter(self.restic.snapshot_ids().await?);
        let mut snapshots = self.restic.snapshots().await?;
        for snapshot in &snapshots {
            unreadable.remove(&snapshot.id);
        }
        if !unreadable.is_empty() {
            // Another client may have forgotten them between the two commands.
            let still_there = self.restic.snapshot_ids().await?;
            unreadable.retain(|id| still_there.contains(id));
        }
        snapshots.sort_by_key(|snapshot| snapshot.at_ms);
        Ok(Listing { snapshots, unreadable: unreadable.into_iter().collect() })
    }
}
