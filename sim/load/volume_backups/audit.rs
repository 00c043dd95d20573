//! An operator on call, once the cluster is healed: compares the list of problems with what really restores, and follows
//! the remedies that it names.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::io::restic::LOCK_EXPIRY;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    BackupVerb, CopyRole, MaintainRepository, MaintenanceMode, RunBackup, Task, TaskPhase, VolumeCopy,
};
use cairn_model::rules::backup::{job_of, work};
use cairn_sdk::client::{Client, ClientError};

use super::{BANK, await_end, finish, note_reported, policy, request, stop_tasks};
use crate::cluster::{Cluster, Member};
use crate::host::storage::{Mishap, SPEED};
use crate::host::timer::sleep;
use crate::oracle::attempts::Ledger;
use crate::oracle::problems;
use crate::oracle::repositories::{KEPT, Moment, REMEDY};

/// A repair, a backup and the deletion of what is still damaged; perhaps a file or a lock that is deleted by hand.
const REMEDIES_MAX: usize = 8;

pub(super) struct Audit<'a> {
    pub(super) client: &'a Client,
    pub(super) cluster: &'a Cluster,
    pub(super) ledger: &'a Ledger,
    pub(super) address: &'a str,
    pub(super) owner: &'a str,
}

/// Audits the repository that the bank has used during the faults, if the bank is still there to name it.
pub(super) async fn of_bank(client: &Client, cluster: &Cluster, address: &str) -> Result<(), BoxError> {
    let ledger = &*cluster.world.ledger;
    let Some(mut spec) = client.get_job(BANK).await?.versions.pop().and_then(|version| version.spec) else {
        return Ok(());
    };
    spec.backup = Some(cairn_model::proto::v1::BackupPolicy { precedes_updates: false, ..policy(address) });
    client.put_job(spec, None).await?;
    stop_tasks(client, ledger).await?;
    ledger.repositories().end_pardon(address, true);
    let audit = Audit { client, cluster, ledger, address, owner: &format!("{BANK}/0") };
    let began = ledger.repositories().now();
    let volumes = client.list_volumes().await?.volumes;
    let volume = volumes.into_iter().find(|it| it.owner() == audit.owner && !it.is_deleted).map(|it| it.name);
    let has_volume = |member: &Arc<Member>| {
        let is_of_bank = |copy: &VolumeCopy| Some(&copy.name) == volume.as_ref() && copy.role() == CopyRole::Active;
        member.host.launcher.copies().iter().any(is_of_bank)
    };
    let has_backups = ledger.repositories().is_known(address) && cluster.staying().any(has_volume);
    match client.maintain_repository(audit.request(MaintenanceMode::ReadAll)).await {
        Ok(id) => check_exited(&await_end(client, id).await?)?,
        Err(ClientError::Rejected(Reject::Conflict(_) | Reject::NotFound(_))) if !has_backups => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    sometimes!("a repository was audited after its mishaps");
    audit.compare(began).await
}

/// Fails unless a task's program has run to its end.
fn check_exited(task: &Task) -> Result<(), BoxError> {
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.as_ref());
    if exit.is_some_and(|exit| exit.reason() == Reason::Exited) { Ok(()) } else { Err(format!("{task:?}").into()) }
}

impl Audit<'_> {
    fn request(&self, mode: MaintenanceMode) -> MaintainRepository {
        MaintainRepository { owner: self.owner.into(), mode: mode.into(), forgets_missing: false }
    }

    async fn maintain(&self, mode: MaintenanceMode) -> Result<Task, BoxError> {
        self.maintain_with(self.request(mode)).await
    }

    async fn maintain_with(&self, request: MaintainRepository) -> Result<Task, BoxError> {
        let gives_up = request.forgets_missing || request.mode() == MaintenanceMode::DeleteDamaged;
        if gives_up {
            self.ledger.repositories().begin_pardon(self.address);
        }
        let task = await_end(self.client, self.client.maintain_repository(request).await?).await?;
        if gives_up {
            self.ledger.repositories().end_pardon(self.address, false);
        }
        for exit in task.attempts.iter().flat_map(|attempt| &attempt.exit) {
            self.ledger.repositories().storage(|storage| storage.unlock_if_asked(self.address, &exit.message));
        }
        check_exited(&task).map(|()| task)
    }

    /// Runs a task to its end, and returns whether it has succeeded.
    async fn run(&self, request: RunBackup) -> Result<bool, BoxError> {
        let task = await_end(self.client, self.client.run_backup(request).await?).await?;
        note_reported(&task, self.ledger);
        check_exited(&task).map(|()| task.phase() == TaskPhase::Succeeded)
    }

    async fn back_up(&self) -> Result<bool, BoxError> {
        self.run(request(self.owner, BackupVerb::Store)).await
    }

    /// The short id of the instance's newest backup, wherever that is now.
    fn newest(&self) -> String {
        self.ledger.repositories().backups_of(self.owner).last().map(|it| it.snapshot.short_id()).unwrap_or_default()
    }

    /// The texts of the job's problems with backups.
    async fn problems(&self) -> Result<Vec<String>, BoxError> {
        // A linearizable read makes the member's state as new as the last reply.
        self.client.get_job(job_of(self.owner)).await?;
        let problems = problems::of_all_servers(self.client, self.cluster).await?;
        let is_meant = |kind: &str| ["backup_repository", "volume_backup"].contains(&kind);
        Ok(problems
            .into_iter()
            .filter(|it| is_meant(&it.kind) && it.name == job_of(self.owner))
            .map(|it| it.text)
            .collect())
    }

    async fn compare(&self, began: Moment) -> Result<(), BoxError> {
        let problems = self.problems().await?;
        self.ledger.repositories().compare(self.address, began, &|_| true, &problems);
        Ok(())
    }

    /// Lets one thing happen to the repository of an instance that has some backups.
    pub(super) async fn with_mishap(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        for _ in 0..=rng.range(0, KEPT.into()) {
            note_reported(&finish(self.client, request(self.owner, BackupVerb::Store)).await?, self.ledger);
        }
        stop_tasks(self.client, self.ledger).await?;
        repositories.note_known(self.address);
        let mishap = *rng.pick(&[Mishap::DAMAGE, Mishap::TROUBLE].concat());
        repositories.storage(|storage| storage.befall(self.address, mishap, rng));
        match mishap {
            Mishap::Vanishes | Mishap::IsReplaced | Mishap::RefusesReads => self.expect_refusal(mishap).await?,
            Mishap::IsFull | Mishap::InvalidLock => {
                if !self.back_up().await? && self.problems().await?.is_empty() {
                    self.ledger.violations.add("a failed backup is a problem", format!("after {mishap:?}"));
                }
                if !self.rehearse(0).await? {
                    self.ledger.violations.add("a restore needs no lock", format!("after {mishap:?}"));
                }
            }
            Mishap::ForbidsDeletions | Mishap::DeadSharedLock | Mishap::DeadExclusiveLock => {
                // The operator's own restic is at work meanwhile, perhaps for longer than a dead lock lasts.
                let own = repositories.storage(|storage| storage.lock_as_operator(self.address));
                let lasts = Duration::from_millis(rng.range(0, (LOCK_EXPIRY * 3 / SPEED).as_millis() as u64));
                madsim::task::spawn(async move {
                    sleep(lasts).await;
                    drop(own);
                });
                // Some workers can only name a dead lock.
                let names_lock = |text: &String| mishap == Mishap::DeadExclusiveLock && text.contains("restic unlock");
                if !self.back_up().await? && !self.problems().await?.iter().any(names_lock) {
                    self.ledger
                        .violations
                        .add("a lock or a ban on deletions fails no backup", format!("after {mishap:?}"));
                }
            }
            Mishap::PackRots
            | Mishap::PackIsLost
            | Mishap::IndexRots
            | Mishap::SnapshotRots
            | Mishap::SnapshotIsLost
            | Mishap::NewestSnapshotIsLost => {
                self.expect_no_older_restore(mishap, rng).await?;
            }
        }

        if rng.chance(500) {
            self.interrupt_maintenance(rng).await?;
        }
        let began = repositories.now();
        self.verify(rng).await?;
        self.compare(began).await?;
        if rng.chance(500) {
            self.bring_back().await?;
        } else if repositories.is_promised(&self.newest()) {
            self.expect_newest_to_stay_missed().await?;
        }
        repositories.storage(|storage| storage.place(self.address).repair());
        self.follow_remedies(mishap).await
    }

    /// A job that accepts another client's deletions must not hide the loss of the newest backup.
    async fn expect_newest_to_stay_missed(&self) -> Result<(), BoxError> {
        self.maintain_with(MaintainRepository { forgets_missing: true, ..self.request(MaintenanceMode::Routine) })
            .await?;
        if !self.ledger.repositories().restores(self.address, &self.newest()) && self.problems().await?.is_empty() {
            self.ledger.violations.add("the loss of the newest backup stays a problem", self.owner.to_owned());
        }
        Ok(())
    }

    /// Puts the lost snapshots back, which must restore unless the operator has given them up.
    async fn bring_back(&self) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        let lost = repositories.storage(|storage| std::mem::take(&mut storage.place(self.address).files.lost));
        for (key, backup) in lost {
            let id = backup.snapshot.short_id();
            if repositories.is_promised(&id) {
                repositories.storage(|storage| storage.place(self.address).files.backups.insert(key, backup));
                if !repositories.restores(self.address, &id) {
                    self.ledger.violations.add(REMEDY, format!("{id} is back, and its data is gone"));
                }
                self.maintain(MaintenanceMode::Routine).await?;
            }
        }
        Ok(())
    }

    /// Stops a maintenance at any point. What it has verified by then must restore.
    async fn interrupt_maintenance(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        let mode = *rng.pick(&[MaintenanceMode::ReadAll, MaintenanceMode::Repair, MaintenanceMode::DeleteDamaged]);
        if mode == MaintenanceMode::DeleteDamaged {
            self.ledger.repositories().begin_pardon(self.address);
        }
        let id = self.client.maintain_repository(self.request(mode)).await?;
        self.client.pause(Duration::from_millis(rng.range(0, 5_000))).await;
        self.client.stop_task(id).await?;
        let began = await_end(self.client, id).await?.submitted_at_ms;
        self.ledger.repositories().end_pardon(self.address, true);
        let list = await_end(self.client, self.client.run_backup(request(self.owner, BackupVerb::List)).await?).await?;
        let state = work(&list).and_then(|work| work.maintenance.clone()).unwrap_or_default();
        let broken = self.ledger.repositories().broken(self.address);
        if state.verified_ms() >= Some(began) && !broken.is_empty() {
            let text = format!("{} at {} do not, after a stopped {mode:?}", broken.len(), self.address);
            self.ledger.violations.add("a verified backup restores", text);
        }
        Ok(())
    }

    /// One cycle: all at once, or a share at a time.
    async fn verify(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        if !rng.chance(100) {
            return self.maintain(MaintenanceMode::ReadAll).await.map(drop);
        }
        sometimes!("a repository was verified share by share");
        for _ in 0..DATA_SHARES {
            self.maintain(MaintenanceMode::Routine).await?;
        }
        Ok(())
    }

    /// A backup must not succeed while the earlier ones are out of reach, unless the operator gives those up.
    async fn expect_refusal(&self, mishap: Mishap) -> Result<(), BoxError> {
        if self.back_up().await? || self.problems().await?.is_empty() {
            self.ledger.violations.add("an error is not taken for absence", format!("no problem after {mishap:?}"));
        }
        if mishap != Mishap::RefusesReads {
            self.ledger.repositories().note_accepted(self.address);
            self.ledger.repositories().storage(|storage| storage.place(self.address).hidden = None);
            if !self.run(RunBackup { accepts_repository: true, ..request(self.owner, BackupVerb::Store) }).await? {
                self.ledger.violations.add(REMEDY, format!("a new repository is not accepted after {mishap:?}"));
            }
            self.ledger.repositories().end_pardon(self.address, true);
        }
        Ok(())
    }

    /// Restores the last backup up to a time as another instance, and returns whether that has succeeded.
    async fn rehearse(&self, until_ms: u64) -> Result<bool, BoxError> {
        let rehearsal = request(&format!("{}/1", job_of(self.owner)), BackupVerb::Restore);
        self.run(RunBackup { source: self.owner.into(), until_ms, ..rehearsal }).await
    }

    /// A restore that succeeds must have taken the backup that was meant. One that meets wrong data or a loss raises a problem.
    async fn expect_no_older_restore(&self, mishap: Mishap, rng: &mut RngStream) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        let mut all = repositories.backups_of(self.owner);
        all.retain(|backup| repositories.is_promised(&backup.snapshot.short_id()));
        let (meant, until_ms) = match rng.pick(&all) {
            any if rng.chance(600) => (any.snapshot.short_id(), any.captured.0),
            _ => (self.newest(), 0),
        };
        let has_restored = self.rehearse(until_ms).await?;
        if repositories.restores(self.address, &meant) {
            return Ok(());
        }
        if has_restored {
            self.ledger
                .violations
                .add("a restore takes no older backup in silence", format!("{meant} does not restore"));
        } else if ![Mishap::PackIsLost, Mishap::SnapshotRots].contains(&mishap) && self.problems().await?.is_empty() {
            self.ledger.violations.add("damage that a restore meets is a problem", format!("after {mishap:?}"));
        }
        Ok(())
    }

    /// Does what the problems say, until there are none. The next backup must be whole then.
    async fn follow_remedies(&self, mishap: Mishap) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        let mut problems = self.problems().await?;
        for _ in 0..REMEDIES_MAX {
            let Some(text) = problems.last() else { break };
            repositories.storage(|storage| storage.follow_by_hand(self.address, text));
            if text.contains("cairn volume backup") || text.contains("Take one") || text.contains("a newer backup") {
                self.back_up().await?;
            }
            if text.contains("--forget-missing") {
                let request = self.request(MaintenanceMode::Routine);
                self.maintain_with(MaintainRepository { forgets_missing: true, ..request }).await?;
            } else if text.contains("--delete-damaged") {
                self.maintain(MaintenanceMode::DeleteDamaged).await?;
            } else if text.contains("--repair") {
                self.maintain(MaintenanceMode::Repair).await?;
            } else if text.contains("cairn volume maintain") {
                self.maintain(MaintenanceMode::Routine).await?;
            }
            problems = self.problems().await?;
        }
        if !problems.is_empty() {
            self.ledger.violations.add(REMEDY, format!("after {mishap:?}, these are left: {problems:?}"));
        }
        if !self.back_up().await? || !repositories.restores(self.address, &self.newest()) {
            self.ledger.violations.add(REMEDY, format!("after {mishap:?}, the next backup is not whole"));
        }
        Ok(())
    }
}
