//! Load: in some runs with services, an operator that backs up, restores and maintains a bank's volume in the middle of updates,
//! moves, the runs of other jobs on that volume, and the mishaps of its repository. `oracle/volume_backups` and
//! `oracle/repositories` judge the backups.

mod audit;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::TaskId;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    BackupPolicy, BackupRetention, BackupVerb, Capture, DecideCopy, EnvVar, JobSpec, JobStep, MaintainRepository,
    MaintenanceMode, RunBackup, Service, Task, TaskOptions, TaskPhase, TaskSpec, Update, VolumeOrder, volume_order,
};
use cairn_model::rules::{backup, format, task};
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::containers::remove;
use crate::cluster::{CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT};
use crate::host::restic::WRONG_PASSWORD;
use crate::host::storage::Mishap;
use crate::host::timer::timeout;
use crate::oracle::attempts::Ledger;
use crate::oracle::jobs::Patience;
use crate::oracle::repositories::KEPT;
use crate::oracle::served::LABEL;
use crate::oracle::volume_backups::{FREEZE_LIMIT, Start};
use crate::plan::draws::Extra;
use crate::run::{Run, Verdict};

const BANK: &str = "bank";
/// Jobs that write to the bank's volume, and that read a capture of it.
const CLERK: &str = "clerk";
const AUDITOR: &str = "auditor";
/// A second service that has its backups in the bank's repository. Its name begins like that of the bank.
const VAULT: &str = "bank-vault";
/// The address of a run's repository is one of these. The last needs format 10.
const ADDRESSES: [&str; 3] =
    ["/backups", "rest:http://bank:sesame@backups/", "rest:http://bank:{key:/bank/password}@backups/"];
const COMMAND_MAX: Duration = Duration::from_secs(10);
const SETTLED_MAX: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put,
    Stop,
    Store,
    List,
    Restore,
    Rehearse,
    GoBack,
    Move,
    Book,
    Audit,
    PutVault,
    StoreVault,
    Maintain,
    Accept,
    Prune,
    /// Looks whether a backup has been stored.
    Look,
    /// The operator's own restic uses the repository for a while.
    OwnRestic,
    Trouble,
    Damage,
    EndTrouble,
}

const VERBS: &[Verb] = {
    use self::Verb::*;
    &[
        Put, Put, Put, Stop, Store, Store, Store, Store, Store, Store, List, Restore, Restore, Rehearse, GoBack, Move,
        Book, Book, Book, Audit, PutVault, StoreVault, StoreVault, Maintain, Maintain, Maintain, Accept, Prune, Look,
        Look, OwnRestic, Trouble, Trouble, Damage, EndTrouble, EndTrouble,
    ]
};

pub(super) const MODES: &[MaintenanceMode] = {
    use MaintenanceMode::*;
    &[Routine, Routine, Routine, ReadAll, Repair, DeleteDamaged]
};

pub(crate) struct VolumeBackups;

fn is_active(run: &Run) -> bool {
    run.cluster.runs_services() && run.has(Extra::VolumeBackups)
}

fn address_of(run: &Run) -> &'static str {
    run.rng("address of backups").pick::<&str>(&ADDRESSES)
}

#[async_trait(?Send)]
impl Load for VolumeBackups {
    fn start(self: Arc<Self>, run: &Run) {
        if !is_active(run) {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let world = run.cluster.world.clone();
        let (mut rng, address) = (run.rng("backups of volumes"), address_of(run));
        let group = *run.rng("group of backups").pick(&["", "banks"]);
        run.background.start(&node, move |goes_on| async move {
            let mut verb = Verb::Put;
            while goes_on() {
                let performed = perform(verb, &client, &world.ledger, address, group, &mut rng);
                let result = timeout(COMMAND_MAX, performed).await;
                world.trace.event(format_args!("bank {verb:?}: {result:?}"));
                client.pause(Duration::from_millis(rng.range(1, 2_000))).await;
                verb = *rng.pick(VERBS);
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_active(run) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let cluster = run.cluster.clone();
        let (mut rng, address) = (run.rng("audit of backups"), address_of(run));
        let settles = async move {
            cluster.world.ledger.repositories().storage(|storage| storage.place(address).repair());
            let outcome = exercise(&client, &cluster, address, &mut rng).await;
            outcome.map_err(|why| format!("a volume is not backed up and restored: {why}"))
        };
        run.ask(node.spawn(settles)).await
    }
}

pub(super) fn job(name: &str, command: &str, label: &str, options: TaskOptions) -> JobSpec {
    let env = vec![EnvVar { name: LABEL.into(), value: label.into() }];
    let task = Some(TaskSpec { command: command.split(' ').map(String::from).collect(), env, ..TaskSpec::default() });
    let options = Some(TaskOptions { volumes: vec!["data".into()], ..options });
    JobSpec { name: name.into(), steps: vec![JobStep { task, options, ..JobStep::default() }], ..JobSpec::default() }
}

/// A service of one teller.
pub(super) fn bank(name: &str, label: &str, backup: Option<BackupPolicy>) -> JobSpec {
    let update = Some(Update { min_healthy_ms: Some(0), ..Update::default() });
    let service = Some(Service { count: 1, update, ..Service::default() });
    JobSpec { service, backup, ..job(name, "sim 1000000000 0 teller", label, TaskOptions::default()) }
}

fn policy(address: &str) -> BackupPolicy {
    BackupPolicy {
        repository: address.into(),
        keep: Some(BackupRetention { last: KEPT, ..BackupRetention::default() }),
        env: vec![EnvVar { name: "RESTIC_PASSWORD".into(), value: "password".into() }],
        precedes_updates: true,
        freeze_limit_ms: FREEZE_LIMIT.as_millis() as u64,
        ..BackupPolicy::default()
    }
}

fn request(owner: &str, verb: BackupVerb) -> RunBackup {
    RunBackup { owner: owner.into(), verb: verb.into(), ..RunBackup::default() }
}

async fn perform(
    verb: Verb,
    client: &Client,
    ledger: &Ledger,
    address: &str,
    group: &str,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    let repositories = ledger.repositories();
    let grouped = async |address: &str| {
        let is_possible = !group.is_empty() && !client.is_before(format::BACKUP_GROUPS).await?;
        Ok::<_, ClientError>(BackupPolicy {
            group: if is_possible { group.into() } else { String::new() },
            ..policy(address)
        })
    };
    let owner = format!("{BANK}/0");
    let borrows = TaskOptions { volumes_of: owner.clone(), ..TaskOptions::default() };
    match verb {
        Verb::Put => {
            let policy = BackupPolicy {
                schedule: (*rng.pick(&["", "* * * * *"])).into(),
                precedes_updates: rng.chance(500),
                timeout_ms: *rng.pick(&[0, 0, 0, 1_000]),
                ..grouped(if rng.chance(150) { WRONG_PASSWORD } else { address }).await?
            };
            client.put("/bank/password", "sesame", None).await?;
            client.put_job(bank(BANK, &rng.range(0, 3).to_string(), Some(policy)), None).await.map(drop)
        }
        Verb::Stop => client.stop_job(BANK, rng.chance(300)).await.map(drop),
        Verb::Store => client.run_backup(request(&owner, BackupVerb::Store)).await.map(drop),
        Verb::List => client.run_backup(request(&owner, BackupVerb::List)).await.map(drop),
        Verb::Restore => {
            let worker = if rng.chance(500) { 0 } else { rng.range(1, 6) };
            let oldest = repositories.backups_of(&owner).first().map(|backup| backup.snapshot.short_id());
            let id = if rng.chance(500) { oldest.unwrap_or_default() } else { String::new() };
            client.run_backup(RunBackup { worker, id, ..request(&owner, BackupVerb::Restore) }).await.map(drop)
        }
        Verb::Rehearse => {
            let other = request(&format!("{BANK}/1"), BackupVerb::Restore);
            client.run_backup(RunBackup { source: owner, policy: Some(policy(address)), ..other }).await.map(drop)
        }
        Verb::GoBack => match client.list_volumes().await?.volumes.iter().find(|volume| volume.is_replaced) {
            Some(replaced) => adopt(client, &replaced.name).await,
            None => Ok(()),
        },
        Verb::Move => {
            let order =
                VolumeOrder { id: rng.bits().max(1), verb: volume_order::Verb::Move.into(), ..Default::default() };
            client.order_volume(&owner, order, |_| {}).await
        }
        Verb::Book => client.put_job(job(CLERK, "sim 300 0 teller", "", borrows), None).await.map(drop),
        Verb::Audit => {
            let capture = Some(Capture { freeze_limit_ms: FREEZE_LIMIT.as_millis() as u64 });
            client.put_job(job(AUDITOR, "sim 60000 0", "", TaskOptions { capture, ..borrows }), None).await.map(drop)
        }
        Verb::PutVault => client.put_job(bank(VAULT, "", Some(grouped(address).await?)), None).await.map(drop),
        Verb::StoreVault => client.run_backup(request(&format!("{VAULT}/0"), BackupVerb::Store)).await.map(drop),
        Verb::Maintain => {
            let (mode, forgets_missing) = (*rng.pick(MODES), rng.chance(150));
            let gives_up = forgets_missing || mode == MaintenanceMode::DeleteDamaged;
            if gives_up {
                repositories.begin_pardon(address);
            }
            let asked =
                client.maintain_repository(MaintainRepository { owner, mode: mode.into(), forgets_missing }).await;
            if gives_up && matches!(asked, Err(ClientError::Rejected(_))) {
                repositories.withdraw_pardon(address);
            }
            let id = asked?;
            if gives_up && await_end(client, id).await.is_ok() {
                repositories.end_pardon(address, false);
            }
            Ok(())
        }
        Verb::Prune => client.free_caches(rng.range(1, 6)).await.map(drop),
        Verb::Accept if rng.chance(700) => Ok(()),
        Verb::Accept => {
            repositories.note_accepted(address);
            client
                .run_backup(RunBackup { accepts_repository: true, ..request(&owner, BackupVerb::Store) })
                .await
                .map(drop)
        }
        Verb::Look => {
            let status = client.get_volume(&owner).await?.and_then(|volume| volume.backup).unwrap_or_default();
            if let Some(stored) = status.stored {
                repositories.note_reported(&stored.id);
                repositories.note_known(address);
            }
            Ok(())
        }
        Verb::OwnRestic => {
            let process = repositories.storage(|storage| storage.lock_as_operator(address));
            let maintained = client.maintain_repository(MaintainRepository { owner, ..Default::default() }).await;
            client.pause(Duration::from_millis(rng.range(0, 6_000))).await;
            repositories.storage(|storage| storage.unlock_as_operator(address, &process));
            maintained.map(drop)
        }
        Verb::Trouble | Verb::Damage => {
            let mishap = *rng.pick(if matches!(verb, Verb::Trouble) { Mishap::TROUBLE } else { Mishap::DAMAGE });
            repositories.storage(|storage| storage.befall(address, mishap, rng));
            Ok(())
        }
        Verb::EndTrouble => {
            repositories.storage(|storage| storage.place(address).repair());
            Ok(())
        }
    }
}

/// Adopts a volume that has just one copy, if that is no part of a move.
pub(super) async fn adopt(client: &Client, volume: &str) -> Result<(), ClientError> {
    let mut copies = client.list_volumes().await?.copies;
    copies.retain(|it| it.copy.as_ref().is_some_and(|copy| copy.name == volume));
    match &copies[..] {
        [only] if !only.copy.iter().any(|copy| copy.is_of_move()) => {
            client.decide_copy(DecideCopy { worker: only.worker, copy: only.copy.clone(), adopts: true }).await
        }
        _ => Err(ClientError::Invalid(format!("{volume} has the copies {copies:?}"))),
    }
}

/// Audits the bank's repository. Then backs a new bank up, updates it, restores it, goes back to the volume that was replaced,
/// and damages its repository.
async fn exercise(client: &Client, cluster: &Cluster, address: &str, rng: &mut RngStream) -> Result<(), BoxError> {
    let ledger = &*cluster.world.ledger;
    if client.is_before(format::BACKUPS).await? {
        return remove(client, &[CLERK]).await;
    }
    let has_maintenance = !client.is_before(format::REPOSITORIES).await?;
    if has_maintenance {
        audit::of_bank(client, cluster, address).await?;
    }
    clean_up(client, ledger).await?;
    let name = format!("{BANK}-new");
    let owner = format!("{name}/0");
    let address = &format!("{}{name}", rng.pick(&["/", "s3:backups/"]));
    let started = async |is_meant: &(dyn Fn(&Start) -> bool + Sync)| {
        let patience = Patience::begin(SETTLED_MAX / 3);
        loop {
            let start = ledger.bank().last_start(&owner).filter(is_meant);
            match (start, client.get_job(&name).await?.job) {
                (Some(start), Some(job)) if job.good_version == job.version => return Ok::<_, BoxError>(start),
                (start, job) => patience.pause(&format!("{owner} does not start: {start:?}, {job:?}")).await?,
            }
        }
    };
    client.put_job(bank(&name, "old", Some(policy(address))), None).await?;
    let first = started(&|_| true).await?;
    finish(client, request(&owner, BackupVerb::Store)).await?;
    let stored = ledger.repositories().backups_of(&owner);

    client.put_job(bank(&name, "new", Some(policy(address))), None).await?;
    if started(&|start| start.label == "new").await?.backups <= stored.len() {
        ledger.violations.add("an update waits for its backup", format!("{owner} was updated without one"));
    }

    let oldest = stored.first().ok_or("a backup has succeeded, and stored nothing")?;
    finish(client, RunBackup { id: oldest.snapshot.short_id(), ..request(&owner, BackupVerb::Restore) }).await?;
    let restored = started(&|start| start.volume != first.volume).await?;
    if restored.accounts != oldest.accounts {
        ledger
            .violations
            .add("a restore gives the backup", format!("{owner} found {restored:?}, of {:?}", oldest.accounts));
    }
    adopt(client, &first.volume).await?;
    started(&|start| start.volume == first.volume).await?;
    sometimes!("an instance went back to the volume that a restore had replaced");
    if has_maintenance {
        audit::Audit { client, cluster, ledger, address, owner: &owner }.with_mishap(rng).await?;
    }
    clean_up(client, ledger).await
}

async fn finish(client: &Client, request: RunBackup) -> Result<Task, BoxError> {
    let task = await_end(client, client.run_backup(request).await?).await?;
    if task.phase() == TaskPhase::Succeeded { Ok(task) } else { Err(format!("{task:?}").into()) }
}

fn note_reported(task: &Task, ledger: &Ledger) {
    for stored in task.backup_report.iter().flat_map(|report| report.stored_backups()) {
        ledger.repositories().note_reported(&stored.id);
    }
}

async fn await_end(client: &Client, id: TaskId) -> Result<Task, BoxError> {
    let patience = Patience::begin(SETTLED_MAX / 3);
    loop {
        let reply = client.get_task(By::Id(id.0)).await?;
        match reply.found.unwrap_or_default() {
            found if task::is_ended(&found) => return Ok(found),
            found => {
                patience
                    .pause(&format!("task {id} does not end: {}, {:?}", reply.waiting_for, found.backup_report))
                    .await?
            }
        }
    }
}

/// Removes the jobs, tasks, volumes and copies of this load.
async fn clean_up(client: &Client, ledger: &Ledger) -> Result<(), BoxError> {
    let jobs = crate::oracle::jobs::list(client).await?.into_iter().filter_map(|summary| summary.job);
    for job in jobs.filter(|job| job.name.starts_with(BANK) || [CLERK, AUDITOR].contains(&&*job.name)) {
        remove(client, &[&job.name]).await?;
    }
    stop_tasks(client, ledger).await?;
    let all = client.list_volumes().await?;
    for volume in all.volumes.iter().filter(|volume| volume.job.starts_with(BANK) && !volume.is_deleted) {
        client.delete_volume(&volume.name, true).await?;
    }
    for it in all.copies.into_iter().filter(|it| it.copy.as_ref().is_some_and(|copy| copy.name.starts_with(BANK))) {
        // The copy of a deleted volume may be gone already.
        let _ = client.decide_copy(DecideCopy { worker: it.worker, copy: it.copy, adopts: false }).await;
    }
    Ok(())
}

/// Stops the tasks that run restic, and waits for their ends. Notes which have reported a backup.
async fn stop_tasks(client: &Client, ledger: &Ledger) -> Result<(), BoxError> {
    let mut after = TaskId(0);
    while let page = client.list_tasks(after).await?.tasks
        && !page.is_empty()
    {
        for found in page {
            after.0 = found.id;
            note_reported(&found, ledger);
            if backup::work(&found).is_some() && !task::is_ended(&found) {
                client.stop_task(after).await?;
                await_end(client, after).await?;
            }
        }
    }
    Ok(())
}
