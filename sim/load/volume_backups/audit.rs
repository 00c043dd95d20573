//! An operator on call, once the cluster is healed: compares the list of problems with what really restores, and follows
//! the remedies that it names.
//!
//! An error is no verdict. The exercise is repeated after one, for as long as the run's patience lasts.

use std::time::Duration;

use cairn_model::error::Reject;
use cairn_model::io::restic::LOCK_EXPIRY;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{BackupVerb, MaintainRepository, MaintenanceMode, RunBackup, Task, TaskPhase};
use cairn_model::rules::backup::{job_of, work};
use cairn_sdk::client::{Client, ClientError};

use super::{BANK, await_end, finish, policy, request, stop_tasks};
use crate::host::storage::{Mishap, SPEED, hex};
use crate::host::timer::sleep;
use crate::oracle::attempts::Ledger;
use crate::oracle::repositories::KEPT;

const KNOWN: &str = "a backup restores, or a problem says that it does not";
const REMEDY: &str = "the remedies of a repository's problem end it";
/// A repair, a backup and the deletion of what is still damaged; before that, perhaps a file that is deleted by hand.
const REMEDIES_MAX: usize = 6;

pub(super) struct Audit<'a> {
    pub(super) client: &'a Client,
    pub(super) ledger: &'a Ledger,
    pub(super) address: &'a str,
    pub(super) owner: &'a str,
}

/// Audits the repository that the bank has used during the faults, if the bank is still there to name it.
pub(super) async fn of_bank(client: &Client, ledger: &Ledger, address: &str) -> Result<(), BoxError> {
    let Some(mut spec) = client.get_job(BANK).await?.versions.pop().and_then(|version| version.spec) else {
        return Ok(());
    };
    spec.backup = Some(cairn_model::proto::v1::BackupPolicy { precedes_updates: false, ..policy(address) });
    client.put_job(spec, None).await?;
    stop_tasks(client).await?;
    let audit = Audit { client, ledger, address, owner: &format!("{BANK}/0") };
    // The bank may have no volume, or no backup.
    match client.maintain_repository(audit.request(MaintenanceMode::ReadAll)).await {
        Ok(id) => check_exited(&await_end(client, id).await?)?,
        Err(ClientError::Rejected(Reject::Conflict(_) | Reject::NotFound(_))) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    sometimes!("a repository was audited after its mishaps");
    audit.compare().await.map(drop)
}

/// Fails unless a task's program has run to its end.
fn check_exited(task: &Task) -> Result<(), BoxError> {
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.as_ref());
    if exit.is_some_and(|exit| exit.reason() == Reason::Exited) { Ok(()) } else { Err(format!("{task:?}").into()) }
}

impl Audit<'_> {
    fn request(&self, mode: MaintenanceMode) -> MaintainRepository {
        MaintainRepository { owner: self.owner.into(), mode: mode.into() }
    }

    async fn maintain(&self, mode: MaintenanceMode) -> Result<Task, BoxError> {
        let task = await_end(self.client, self.client.maintain_repository(self.request(mode)).await?).await?;
        check_exited(&task).map(|()| task)
    }

    /// Runs a task to its end, and returns whether it has succeeded.
    async fn run(&self, request: RunBackup) -> Result<bool, BoxError> {
        let task = await_end(self.client, self.client.run_backup(request).await?).await?;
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
        let problems = self.client.overview(false).await?.problems;
        if problems.iter().any(|it| ["no_leader", "member_behind"].contains(&&*it.kind)) {
            return Err("the member's state may be old".into());
        }
        let is_meant = |kind: &str| ["backup_repository", "volume_backup"].contains(&kind);
        Ok(problems
            .into_iter()
            .filter(|it| is_meant(&it.kind) && it.name == job_of(self.owner))
            .map(|it| it.text)
            .collect())
    }

    /// After a cycle of verification: each backup in the repository restores, or a problem says otherwise. Returns the problems.
    async fn compare(&self) -> Result<Vec<String>, BoxError> {
        let broken = self.ledger.repositories().broken(self.address);
        let problems = self.problems().await?;
        if !broken.is_empty() && !problems.iter().any(|text| text.contains("has its backups in a repository that")) {
            let ids = Vec::from_iter(broken.iter().map(|backup| backup.snapshot.short_id()));
            self.ledger
                .violations
                .add(KNOWN, format!("{ids:?} at {} do not; the problems are {problems:?}", self.address));
        }
        Ok(problems)
    }

    /// Lets one thing happen to the repository of an instance that has some backups.
    pub(super) async fn with_mishap(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        for _ in 0..=rng.range(0, KEPT.into()) {
            finish(self.client, request(self.owner, BackupVerb::Store)).await?;
        }
        repositories.note_known(self.address);
        let mishap = *rng.pick(&[Mishap::DAMAGE, Mishap::TROUBLE].concat());
        repositories.storage(|storage| storage.befall(self.address, mishap, rng));
        match mishap {
            Mishap::Vanishes | Mishap::IsReplaced | Mishap::RefusesReads => self.expect_refusal(mishap).await?,
            Mishap::ForbidsDeletions | Mishap::DeadSharedLock | Mishap::DeadExclusiveLock => {
                // The operator's own restic is at work meanwhile, perhaps for longer than a dead lock lasts.
                let own = repositories.storage(|storage| storage.lock_as_operator(self.address));
                let lasts = Duration::from_millis(rng.range(0, (LOCK_EXPIRY * 3 / SPEED).as_millis() as u64));
                madsim::task::spawn(async move {
                    sleep(lasts).await;
                    drop(own);
                });
                if !self.back_up().await? {
                    self.ledger
                        .violations
                        .add("a lock or a ban on deletions fails no backup", format!("after {mishap:?}"));
                }
            }
            Mishap::PackRots | Mishap::PackIsLost | Mishap::SnapshotRots | Mishap::NewestSnapshotIsLost => {
                self.expect_no_older_restore().await?;
            }
        }

        if rng.chance(500) {
            self.interrupt_maintenance(rng).await?;
        }
        self.verify(rng).await?;
        let problems = self.compare().await?;
        if problems.is_empty() && !repositories.restores(self.address, &self.newest()) {
            self.ledger.violations.add(KNOWN, format!("the newest of {} does not, after {mishap:?}", self.owner));
        }
        repositories.storage(|storage| storage.place(self.address).repair());
        self.follow_remedies(mishap).await
    }

    /// Stops a maintenance at any point. What it has verified by then must restore.
    async fn interrupt_maintenance(&self, rng: &mut RngStream) -> Result<(), BoxError> {
        let mode = *rng.pick(&[MaintenanceMode::ReadAll, MaintenanceMode::Repair, MaintenanceMode::DeleteDamaged]);
        let id = self.client.maintain_repository(self.request(mode)).await?;
        self.client.pause(Duration::from_millis(rng.range(0, 5_000))).await;
        self.client.stop_task(id).await?;
        let began = await_end(self.client, id).await?.submitted_at_ms;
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
        }
        Ok(())
    }

    /// The instance has had only one volume with backups, so a restore that succeeds must have taken the newest.
    async fn expect_no_older_restore(&self) -> Result<(), BoxError> {
        let rehearsal = format!("{}/1", job_of(self.owner));
        let newest = self.newest();
        let has_restored =
            self.run(RunBackup { source: self.owner.into(), ..request(&rehearsal, BackupVerb::Restore) }).await?;
        if has_restored && !self.ledger.repositories().restores(self.address, &newest) {
            self.ledger
                .violations
                .add("a restore takes no older backup in silence", format!("{newest} does not restore"));
        }
        Ok(())
    }

    /// Does what the problems say, until there are none. The next backup must be whole then.
    async fn follow_remedies(&self, mishap: Mishap) -> Result<(), BoxError> {
        let repositories = self.ledger.repositories();
        let mut problems = self.problems().await?;
        for _ in 0..REMEDIES_MAX {
            let Some(text) = problems.last() else { break };
            repositories.storage(|storage| {
                let files = &mut storage.place(self.address).files;
                files.backups.retain(|id, _| !text.contains(&format!("snapshots/{}", hex(*id))));
                files.packs.retain(|id, _| !text.contains(&format!("/{}", hex(*id))));
            });
            if text.contains("cairn volume backup") || text.contains("Take one") {
                self.back_up().await?;
            }
            if text.contains("--delete-damaged") {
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
