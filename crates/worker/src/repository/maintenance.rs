//! Checks a repository, repairs it on request, and deletes the backups that their retention does not keep.
//!
//! 1. Check the structure, and read the shares of the data that are due. This takes no lock, so backups go on.
//! 2. Compare the snapshots with the repository's catalog.
//! 3. If there is damage, stop: backups that may not restore must not displace older ones that do. Also stop if one is
//!    gone: a prune would delete its data, and the operator may still bring its snapshot back.
//! 4. Forget the expired backups, confirm that they are gone, and only then prune.
//!
//! A repair is never automatic. [`MaintenanceMode::Repair`] deletes no backup, and [`MaintenanceMode::DeleteDamaged`] only
//! one that has failed to restore because of wrong or missing data.

use std::collections::BTreeSet;

use cairn_model::io::restic::{Error, Findings, Process, Reading, Restic, Result, Snapshot};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::repository_damage::Remedy;
use cairn_model::proto::v1::{ExpectedBackups, MaintenanceMode, RepositoryDamage, StoredBackup};
use cairn_model::rules::repository::maintenance::describe_damage;

use super::locks::LockWait;
use super::{Listing, Session, failed, quoted};

/// How many files a remedy names. Their paths have up to 74 bytes.
const FILES_NAMED_MAX: usize = 4;
/// Each id takes 65 bytes of the command line.
const IDS_AT_ONCE_MAX: usize = 1_000;

/// What one maintenance is to check.
pub struct Check<'a> {
    /// Whether it also repairs.
    pub mode: MaintenanceMode,
    /// The shares of the data that it reads.
    pub shares: &'a [u32],
    /// Selects the backups that it may delete if they are damaged. The repository may also have those of other clients.
    pub is_own: &'a (dyn Fn(&Snapshot) -> bool + Sync),
    /// What the catalog has.
    pub backups: &'a ExpectedBackups,
    /// The catalog's entry for a snapshot, if it belongs there.
    pub describe: &'a (dyn Fn(&Snapshot) -> Option<StoredBackup> + Sync),
    /// The command that starts this maintenance, for remedies.
    pub command: &'a str,
}

impl<R: Restic + Process> Session<'_, R> {
    /// Checks the repository, and reports its damage. Returns its snapshots, unless it is damaged or has lost one.
    ///
    /// # Errors
    /// It is damaged, unless a repair has done all that it can. Or a command has failed, and nothing is known.
    pub async fn check(&mut self, check: &Check<'_>) -> Result<Option<Listing>> {
        if check.backups.repository_id == self.report.repository_id {
            self.cataloged = check.backups.ids.iter().cloned().collect();
        }
        let findings = match check.mode {
            MaintenanceMode::Routine | MaintenanceMode::ReadAll => self.examine(check.shares).await?,
            MaintenanceMode::Repair => self.repair().await?,
            MaintenanceMode::DeleteDamaged => self.delete_damaged(check).await?,
        };
        let damage = match findings {
            Some(findings) => Some(self.diagnose(findings, check.mode).await?),
            None => None,
        };
        self.update(|report| {
            report.is_checked = true;
            report.damage.clone_from(&damage);
        });
        let listing = self.list().await?;
        self.compare(&listing, check).await?;

        let Some(damage) = damage else { return Ok(self.report.missing.is_empty().then_some(listing)) };
        sometimes!("a maintenance found damage");
        let text = describe_damage(&damage, check.command);
        if check.mode == MaintenanceMode::Repair && damage.remedy() == Remedy::BackUp {
            self.restic.say(&format!("warning: the damaged data is out, but the repository still {text}"));
            return Ok(None);
        }
        failed(format!("the repository {text}"))
    }

    /// The structure comes first, because restic 0.14 asks for each missing file for most of a minute.
    async fn examine(&mut self, shares: &[u32]) -> Result<Option<Findings>> {
        self.restic.say("checking the repository's structure");
        if let Some(findings) = self.confirmed(Reading::Structure).await? {
            return Ok(Some(findings));
        }
        if shares.len() >= DATA_SHARES as usize {
            return self.read(Reading::All).await;
        }
        for share in shares {
            if let Some(findings) = self.read(Reading::Share(*share)).await? {
                return Ok(Some(findings));
            }
        }
        Ok(None)
    }

    async fn read(&mut self, reading: Reading) -> Result<Option<Findings>> {
        let shares = match reading {
            Reading::Share(share) => {
                self.restic.say(&format!("reading share {} of {DATA_SHARES} of the stored data", share + 1));
                share..share + 1
            }
            Reading::All | Reading::Structure => {
                self.restic.say("reading all stored data");
                0..DATA_SHARES
            }
        };
        let findings = self.confirmed(reading).await?;
        if findings.as_ref().is_none_or(|it| it.damaged_packs.is_empty() && !it.is_index_wrong) {
            self.update(|report| {
                report.read_shares.retain(|share| !shares.contains(share));
                report.read_shares.extend(shares);
            });
        }
        Ok(findings)
    }

    /// A check takes no lock, so a file that another client has just pruned looks missing. Wrong bytes need no second look.
    async fn confirmed(&mut self, reading: Reading) -> Result<Option<Findings>> {
        let mut findings = self.restic.check(reading).await?;
        if findings.as_ref().is_some_and(|it| it.is_index_wrong && it.damaged_packs.is_empty()) {
            findings = self.restic.check(reading).await?;
        }
        // The maintenance may be stopped before it has chosen a remedy.
        if let Some(findings) = &findings {
            self.note_damage(&findings.text);
        }
        Ok(findings)
    }

    fn note_damage(&mut self, finding: &str) -> RepositoryDamage {
        let damage = RepositoryDamage { finding: quoted(finding), remedy: Remedy::Repair.into(), ..Default::default() };
        self.update(|report| report.damage = Some(damage.clone()));
        damage
    }

    /// Reports the damage that a backup or a restore has failed of, and adds the remedy. Other errors stay as they are.
    pub fn explain_damage(&mut self, error: Error, command: &str) -> Error {
        let (Error::Damaged(finding) | Error::DamagedIndex(finding)) = &error else { return error };
        sometimes!("a restore met damage");
        Error::Failed(format!("the repository {}", describe_damage(&self.note_damage(finding), command)))
    }

    /// Takes missing and damaged data out of the index, so that the next backup stores it again. Returns what is left.
    async fn repair(&mut self) -> Result<Option<Findings>> {
        let restic = self.restic;
        restic.say("checking the repository's structure");
        if self.confirmed(Reading::Structure).await?.is_some_and(|findings| findings.is_index_wrong) {
            restic.say("rebuilding the index");
            self.with_lock(|| restic.rebuild_index()).await?;
        }
        let Some(findings) = self.read(Reading::All).await? else { return Ok(None) };
        if findings.damaged_packs.is_empty() || !restic.can_salvage().await? {
            return Ok(Some(findings));
        }
        restic.say(&format!("saving what is whole of {} damaged files", findings.damaged_packs.len()));
        self.with_lock(|| restic.salvage(&findings.damaged_packs)).await?;
        self.read(Reading::All).await
    }

    async fn delete_damaged(&mut self, check: &Check<'_>) -> Result<Option<Findings>> {
        let restic = self.restic;
        let Some(findings) = self.repair().await? else { return Ok(None) };
        // restic prunes nothing while a snapshot cannot be read.
        if !findings.damaged_snapshots.is_empty() {
            return Ok(Some(findings));
        }
        let mut own = self.list().await?.snapshots;
        let seen = own.iter().map(|snapshot| snapshot.id.clone()).collect();
        own.retain(|snapshot| (check.is_own)(snapshot));
        restic.say(&format!("reading each of {} backups", own.len()));
        let damaged = self.unrestorable(own).await?;
        sometimes!(!damaged.is_empty(), "damaged backups were deleted");
        self.forget_damaged(damaged, seen).await?;
        // restic refuses to prune while a snapshot lacks data.
        if let Some(findings) = self.confirmed(Reading::Structure).await? {
            return Ok(Some(findings));
        }
        restic.say("pruning");
        self.with_lock(|| restic.prune(true)).await?;
        self.read(Reading::All).await
    }

    /// Reads backups, and returns those that lack data.
    async fn unrestorable(&self, snapshots: Vec<Snapshot>) -> Result<Vec<Snapshot>> {
        let mut damaged = Vec::new();
        for snapshot in snapshots {
            match self.restic.read_through(&snapshot).await {
                Ok(()) => {}
                Err(Error::Damaged(why)) => {
                    let (id, host) = (snapshot.short_id(), &snapshot.host);
                    self.restic.say(&format!("backup {id} of {host} cannot be restored: {why}"));
                    damaged.push(snapshot);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(damaged)
    }

    /// The deletion waits for the backups that run, and those may heal the damaged ones. So it reads these again whenever the
    /// repository has a snapshot that is not in `seen`.
    async fn forget_damaged(&mut self, mut damaged: Vec<Snapshot>, mut seen: BTreeSet<String>) -> Result<()> {
        let ids_of = |snapshots: &[Snapshot]| Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.id.clone()));
        self.give_up(&ids_of(&damaged)).await?;
        let (mut wait, mut deleted) = (LockWait::default(), Vec::new());
        while !damaged.is_empty() {
            let present = BTreeSet::from_iter(self.restic.snapshot_ids().await?);
            damaged.retain(|snapshot| present.contains(&snapshot.id));
            if !present.is_subset(&seen) {
                self.restic.say("reading the damaged backups again, because a new one may have healed them");
                damaged = self.unrestorable(damaged).await?;
                seen = present;
            }
            let some = ids_of(&damaged[..damaged.len().min(IDS_AT_ONCE_MAX)]);
            let outcome = if some.is_empty() { Ok(()) } else { self.restic.forget(&some).await };
            if let Some(outcome) = self.settle(outcome, &mut wait).await {
                outcome.map_err(cannot_delete)?;
                damaged.drain(..some.len());
                deleted.extend(some);
            }
        }
        self.confirm_deleted(&deleted).await
    }

    async fn diagnose(&self, findings: Findings, mode: MaintenanceMode) -> Result<RepositoryDamage> {
        let has_tried_all = mode == MaintenanceMode::DeleteDamaged;
        let mut files = Vec::new();
        let remedy = if findings.is_index_wrong {
            Remedy::Repair
        } else if !findings.damaged_packs.is_empty() && !has_tried_all {
            if self.restic.can_salvage().await? { Remedy::Repair } else { Remedy::DeleteDamaged }
        } else if !findings.damaged_snapshots.is_empty() {
            let mut ids = self.restic.snapshot_ids().await?;
            ids.retain(|id| findings.damaged_snapshots.iter().any(|start| id.starts_with(start)));
            files.extend(ids.iter().map(|id| format!("snapshots/{id}")));
            Remedy::ByHand
        } else if has_tried_all {
            files.extend(findings.damaged_packs.iter().map(|id| format!("data/{id:.2}/{id}")));
            Remedy::ByHand
        } else {
            Remedy::BackUp
        };
        files.truncate(FILES_NAMED_MAX);
        Ok(RepositoryDamage { finding: quoted(&findings.text), remedy: remedy.into(), files, shares: Vec::new() })
    }

    /// Deletes the snapshots of backups.
    ///
    /// # Errors
    /// A command has failed, or the storage forbids deletions.
    pub async fn forget(&mut self, ids: &[String]) -> Result<()> {
        let restic = self.restic;
        self.give_up(ids).await?;
        for some in ids.chunks(IDS_AT_ONCE_MAX) {
            self.with_lock(|| restic.forget(some)).await.map_err(cannot_delete)?;
        }
        self.confirm_deleted(ids).await
    }

    /// Deletes the data that no snapshot has. An earlier maintenance may have been stopped before this step, so each does it.
    ///
    /// # Errors
    /// A command has failed.
    pub async fn prune(&mut self) -> Result<()> {
        let restic = self.restic;
        restic.say("pruning");
        self.with_lock(|| restic.prune(false)).await
    }

    /// `forget --prune` of restic 0.18 would delete the data of a snapshot that the storage has refused to delete.
    async fn confirm_deleted(&self, ids: &[String]) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        if let Some(id) = self.restic.snapshot_ids().await?.iter().find(|id| ids.contains(id)) {
            return Err(cannot_delete(Error::DeletionRefused(format!("{id:.8} is still there"))));
        }
        self.restic.say(&format!("deleted {} {}", ids.len(), if ids.len() == 1 { "backup" } else { "backups" }));
        Ok(())
    }
}

fn cannot_delete(error: Error) -> Error {
    const HINT: &str = "If the storage forbids deletions, keep all backups, and let another client delete the old ones";
    match error {
        Error::DeletionRefused(why) => Error::Failed(format!("cannot delete old backups: {why}. {HINT}")),
        error => Error::Failed(format!("cannot delete old backups: {error}")),
    }
}
