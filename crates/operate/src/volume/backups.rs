//! Stores, lists, restores and maintains the backups of a volume. Each starts a task on a worker and follows it, so the
//! caller needs neither restic nor the repository's credentials.

use std::collections::BTreeMap;

use cairn_jobs::progress::{Progress, one_line};
use cairn_jobs::status::newest;
use cairn_jobs::{note, warning};
use cairn_model::error::Reject;
use cairn_model::features::{RESTIC, TASK_USER};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    BackupCause, BackupPolicy, BackupReport, BackupVerb, Job, JobSpec, MaintainRepository, Maintenance, OutputRecord,
    RunBackup, StoredBackup, Task, TaskPhase, Volume, WorkerStatus,
};
use cairn_model::rules::repository::{address, catalog};
use cairn_model::rules::restore::IS_HELD;
use cairn_model::rules::{backup, namespace, task};
use cairn_sdk::client::{Client, ClientError};
use cairn_worker::repository::volume::Listed;

use crate::Failure;
use crate::job::POLL_INTERVAL;
use crate::task::follow::{Follower, follow};
use crate::worker::title;

/// How many backups of others may come before that of [`store_next`].
const WAITS_MAX: u32 = 3;
/// How often a list is asked for while its worker's output cannot be read.
const LISTS_MAX: u32 = 3;

/// Backs a volume up, and returns the backup unless the task's output was lost. `owner` includes its namespace.
pub async fn store(
    client: &Client,
    progress: &dyn Progress,
    owner: &str,
    accepts_repository: bool,
) -> Result<Option<Listed>, Failure> {
    let mut stored = store_group(client, progress, owner, accepts_repository).await?;
    if stored.len() > 1 {
        let volume = client.get_volume(owner).await?.unwrap_or_default().name;
        stored.retain(|backup| backup.volume == volume);
    }
    Ok(stored.pop())
}

/// Returns the backups of the volume and of its companions.
async fn store_group(
    client: &Client,
    progress: &dyn Progress,
    owner: &str,
    accepts_repository: bool,
) -> Result<Vec<Listed>, Failure> {
    let verb = BackupVerb::Store.into();
    let request = RunBackup { owner: owner.into(), verb, accepts_repository, ..RunBackup::default() };
    for _ in 0..WAITS_MAX {
        // The request may join the task of another volume, which leaves this one out if it is moving.
        let Ended { task, backups, .. } = run(client, progress, request.clone()).await?;
        if backup::work(&task).is_none_or(|work| backup::sources(work).iter().any(|it| it.source == owner)) {
            return Ok(backups);
        }
        note!(progress, "that backup has left {owner} out; trying again");
    }
    Err(Failure::Refused(format!("{WAITS_MAX} backups of its group have left {owner} out; see: cairn volume list")))
}

/// The backups that one command has stored, by the names of their volumes.
#[derive(Default)]
pub(crate) struct Stored(pub(crate) BTreeMap<String, Listed>);

impl Stored {
    /// Whether the volume of `owner` was backed up, perhaps as the companion of another.
    pub(crate) async fn has(&self, client: &Client, owner: &str) -> Result<bool, Failure> {
        Ok(!self.0.is_empty() && client.get_volume(owner).await?.is_some_and(|it| self.0.contains_key(&it.name)))
    }

    pub(crate) async fn add(&mut self, client: &Client, progress: &dyn Progress, owner: &str) -> Result<(), Failure> {
        let backups = store_next(client, progress, owner).await?;
        self.0.extend(backups.into_iter().map(|backup| (backup.volume.clone(), backup)));
        Ok(())
    }
}

/// Like [`store`], but first waits for a backup that is under way. That one may have captured the volume long ago.
async fn store_next(client: &Client, progress: &dyn Progress, owner: &str) -> Result<Vec<Listed>, Failure> {
    let mut waits = 0;
    loop {
        let refusal = match store_group(client, progress, owner, false).await {
            Err(refusal @ Failure::Client(ClientError::Rejected(Reject::Conflict(_)))) => refusal,
            result => return result,
        };
        let latest = client.get_volume(owner).await?.and_then(|volume| volume.backup).map_or(0, |status| status.task);
        if latest == 0 || waits == WAITS_MAX {
            return Err(refusal);
        }
        waits += 1;
        let is_live = async || {
            Ok::<_, Failure>(client.get_task(By::Id(latest)).await?.found.is_some_and(|it| !task::is_ended(&it)))
        };
        if is_live().await? {
            note!(progress, "waiting for an earlier backup of {owner}; to end it: cairn task stop {latest}");
        }
        while is_live().await? {
            client.pause(POLL_INTERVAL).await;
        }
    }
}

/// The backups of one instance or VM.
pub struct Listing {
    /// The oldest first.
    pub backups: Vec<Listed>,
    /// The state of the repository's maintenance, if the cluster knows that repository.
    pub maintenance: Option<Maintenance>,
    /// The newest backup that the cluster knows of is not among them.
    pub lacks_newest: bool,
}

/// Lists the backups in a repository.
pub async fn list(client: &Client, progress: &dyn Progress, request: RunBackup) -> Result<Listing, Failure> {
    let mut tries = 0;
    let (task, backups) = loop {
        let Ended { task, backups, is_whole } = run(client, progress, request.clone()).await?;
        tries += 1;
        if is_whole {
            break (task, backups);
        }
        if tries == LISTS_MAX {
            return Err(Failure::Refused("the list did not arrive whole; try again".into()));
        }
    };
    // The cluster's knowledge is of another repository if the task has not confirmed the id.
    let is_expected = task.backup_report.as_ref().is_some_and(|report| !report.repository_id.is_empty());
    let work = backup::work(&task).cloned().unwrap_or_default();
    // A cluster that was itself restored knows only an earlier backup, which may have expired since.
    let is_outdone = |newest: &StoredBackup| backups.iter().any(|it| it.at_ms >= newest.at_ms);
    let lacks_newest = is_expected && work.newest.as_ref().is_some_and(|newest| !is_outdone(newest));
    let maintenance = if is_expected { work.maintenance } else { None };
    Ok(Listing { backups, maintenance, lacks_newest })
}

/// What a restore has done.
pub struct Restored {
    /// The name of the new volume.
    pub volume: String,
    /// The worker that has it.
    pub home: u64,
    /// The backup, unless the task's output was lost.
    pub backup: Option<Listed>,
    /// The volume that the owner had, which is kept.
    pub replaced: Option<Volume>,
    /// What is left for the user to do.
    pub next: Next,
}

/// What a restored volume waits for.
pub enum Next {
    /// Its VM does not exist.
    CreateVm,
    /// Its job does not exist.
    DeployJob,
    /// Its job is stopped.
    StartJob {
        /// The backup is older than the job's last update.
        predates_update: bool,
    },
    /// Its instance restarts on it.
    Nothing,
}

/// Restores a backup. The names in the request include their namespaces.
pub async fn restore(client: &Client, progress: &dyn Progress, request: RunBackup) -> Result<Restored, Failure> {
    let owner = request.owner.clone();
    // A name without a prefix is in the default namespace.
    let client = &client.in_namespace("");
    let replaced = client.get_volume(&owner).await?.filter(|volume| volume.is_made);
    let Ended { task, mut backups, .. } = run(client, progress, request).await?;
    let backup = backups.pop();
    let next = match (client.get_volume(&owner).await?, client.get_job(backup::job_of(&owner)).await?.job) {
        (None, _) => Next::CreateVm,
        (Some(_), None) => Next::DeployJob,
        (Some(_), Some(Job { stopped: true, version, updated_ms, .. })) => {
            let is_older = backup.as_ref().is_some_and(|it| it.has_cause(BackupCause::Update) || it.at_ms < updated_ms);
            Next::StartJob { predates_update: is_older && version > 1 }
        }
        (Some(new), Some(_)) => {
            super::wait_for_health(client, progress, &new).await?;
            Next::Nothing
        }
    };
    let volume = backup::work(&task).map_or("", |work| &work.new_volume).into();
    let home = task.attempts.last().map_or(0, |attempt| attempt.worker);
    Ok(Restored { volume, home, backup, replaced, next })
}

/// Waits for a restore that is under way, such as that of a command which was interrupted.
pub(crate) async fn await_restore(client: &Client, progress: &dyn Progress, owner: &str) -> Result<(), Failure> {
    let name = backup::task_name(owner, "restore");
    let mut is_noted = false;
    while let Some(found) = client.get_task(By::Name(name.clone())).await?.found.filter(|it| !task::is_ended(it)) {
        if !std::mem::replace(&mut is_noted, true) {
            note!(progress, "waiting for an earlier restore of {owner}; to end it: cairn task stop {}", found.id);
        }
        client.pause(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Maintains the repository of a volume's backups. It fails if that has lost one of them.
pub async fn maintain(
    client: &Client,
    progress: &dyn Progress,
    request: MaintainRepository,
) -> Result<BackupReport, Failure> {
    let owner = &request.owner.clone();
    let policy = newest(&client.get_job(backup::job_of(owner)).await?).backup.unwrap_or_default();
    if let Some(why) = missing_secret(client, owner, &policy).await {
        return Err(Failure::Refused(why));
    }
    let id = client.maintain_repository(request).await?;
    note!(progress, "this is task {id}; it goes on after Ctrl-C, until: cairn task stop {id}");
    let task = follow(client, progress, id, &mut Collector::new(progress)).await?;
    if task.stop_wanted {
        return Err(Failure::Refused(format!("{} was stopped, by a user or by a restore", task::name(&task))));
    }
    check_success(client, &task).await?;
    let report = task.backup_report.unwrap_or_default();
    if !report.missing.is_empty() && report.damage.is_none() {
        let (count, remedy) = (report.missing.len(), catalog::remedy(&format!("cairn volume maintain {owner}")));
        return Err(Failure::Refused(format!("the repository of {owner} has lost {count} of its backups. {remedy}")));
    }
    Ok(report)
}

/// A task that has succeeded, and the backups that it has named.
struct Ended {
    task: Task,
    backups: Vec<Listed>,
    is_whole: bool,
}

async fn run(client: &Client, progress: &dyn Progress, request: RunBackup) -> Result<Ended, Failure> {
    let source = backup::source(&request);
    let mut policy = request.policy.clone();
    if policy.is_none() {
        let stored = client.get_job(backup::job_of(source)).await?;
        if stored.is_held && request.verb() == BackupVerb::Store {
            return Err(Failure::Refused(format!("no backup is taken, because {IS_HELD}")));
        }
        policy = newest(&stored).backup;
    }
    // The task would wait for it, and a restore must not begin by surprise later.
    if let Some(why) = missing_secret(client, source, &policy.unwrap_or_default()).await {
        return Err(Failure::Refused(why));
    }
    let (mut task, mut output) = start_and_follow(client, progress, request.clone()).await?;
    // A worker that has just died still counts as online, and may have got the task. Only a backup depends on that one.
    if let Some(worker) = lost_on(&task)
        && request.verb() != BackupVerb::Store
        && request.worker == 0
    {
        note!(progress, "worker {} does not answer; trying again", title(client, worker).await);
        (task, output) = start_and_follow(client, progress, request).await?;
    }
    check_success(client, &task).await?;
    let lines = output.stdout.split(|byte| *byte == b'\n');
    let backups = lines.filter_map(|line| serde_json::from_slice(line).ok()).collect();
    Ok(Ended { task, backups, is_whole: !output.has_gaps })
}

async fn check_success(client: &Client, task: &Task) -> Result<(), Failure> {
    if let Some(worker) = lost_on(task) {
        let (name, worker) = (task::name(task), title(client, worker).await);
        return Err(Failure::Refused(format!("{name} was lost with worker {worker}; see: cairn worker list")));
    }
    if task.phase() != TaskPhase::Succeeded || task.stop_wanted {
        let why = match task.attempts.last().and_then(|attempt| attempt.exit.as_ref()) {
            Some(exit) if !task.stop_wanted => cairn_model::problems::exit_text(exit),
            Some(_) | None => "was stopped".into(),
        };
        return Err(Failure::Refused(format!("{} {why}", task::name(task))));
    }
    Ok(())
}

async fn start_and_follow<'a>(
    client: &Client,
    progress: &'a dyn Progress,
    request: RunBackup,
) -> Result<(Task, Collector<'a>), Failure> {
    let is_list = request.verb() == BackupVerb::List;
    let id = client.run_backup(request).await?;
    if !is_list {
        note!(progress, "this is task {id}; it goes on after Ctrl-C, until: cairn task stop {id}");
    }
    let mut output = Collector::new(progress);
    Ok((follow(client, progress, id, &mut output).await?, output))
}

/// The worker with which a task was lost, unless a user has stopped the task.
fn lost_on(task: &Task) -> Option<u64> {
    let attempt = task.attempts.last()?;
    (attempt.exit.as_ref()?.reason() == Reason::Lost && !task.stop_wanted).then_some(attempt.worker)
}

/// Passes a task's progress on, and keeps its result.
struct Collector<'a> {
    progress: &'a dyn Progress,
    stdout: Vec<u8>,
    has_gaps: bool,
}

impl<'a> Collector<'a> {
    fn new(progress: &'a dyn Progress) -> Self {
        Self { progress, stdout: Vec::new(), has_gaps: false }
    }
}

impl Follower for Collector<'_> {
    fn begin(&mut self, _: u64) {
        *self = Self::new(self.progress);
    }

    fn write(&mut self, record: &OutputRecord) {
        if record.stderr {
            String::from_utf8_lossy(&record.data).lines().for_each(|line| note!(self.progress, "{}", one_line(line)));
        } else {
            self.stdout.extend_from_slice(&record.data);
        }
    }

    fn miss(&mut self, what: String) {
        self.has_gaps = true;
        warning!(self.progress, "{what}");
    }

    fn has_gone(&self) -> bool {
        false
    }

    fn holds(&self) -> bool {
        false
    }
}

async fn missing_secret(client: &Client, job: &str, policy: &BackupPolicy) -> Option<String> {
    let client = client.in_namespace(namespace::of(job));
    let there = client.list_secrets().await.ok()?;
    let is_missing = |name: &&String| !name.is_empty() && there.iter().all(|it| namespace::split(&it.name).1 != *name);
    let name = client.qualified(backup::secrets(policy).iter().map(|secret| &secret.name).find(is_missing)?);
    Some(format!("the backups of {job} need the secret {name}; set it with: cairn secret set {name}"))
}

/// Warns at a deploy of what would keep its backups from working, or from helping.
pub(crate) async fn warn(client: &Client, progress: &dyn Progress, spec: &JobSpec) -> Result<(), Failure> {
    let Some(policy) = &spec.backup else { return Ok(()) };
    if let Some(why) = missing_secret(client, &spec.name, policy).await {
        warning!(progress, "{why}");
    }
    let workers = client.list_workers().await?;
    let mut lacking = workers.clone();
    lacking.retain(|it| it.status() != WorkerStatus::Offline && !it.features.iter().any(|feature| feature == RESTIC));
    if let Some((first, others)) = lacking.split_first() {
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        warning!(
            progress,
            "restic is not installed on worker {}{more}, so backups fail there",
            title(client, first.id).await
        );
    }
    if address::redacted(&policy.repository) != policy.repository {
        warning!(
            progress,
            "all who may deploy the job can read the password in backup.to; write \"{{secret:NAME}}\" in its place"
        );
    }
    let has_key = policy
        .env
        .iter()
        .map(|it| &it.name)
        .chain(policy.secrets.iter().map(|it| &it.variable))
        .any(|it| it == backup::SSH_KEY_VARIABLE);
    let is_confined = namespace::of(&spec.name) != namespace::DEFAULT
        || workers.iter().any(|worker| worker.features.iter().any(|feature| feature == TASK_USER));
    if policy.repository.starts_with("sftp:") && is_confined && !has_key && backup::run_as(spec).is_empty() {
        let (key, hosts) = (backup::SSH_KEY_VARIABLE, backup::SSH_HOSTS_VARIABLE);
        warning!(progress, "the user of tasks has no files for ssh; set {key} and {hosts} in backup.env");
    }
    if address::is_path(&policy.repository) {
        warning!(
            progress,
            "backup.to is a path on each worker; unless it is a shared mount, the backups are lost with their volume"
        );
    }
    for name in [backup::PASSWORD_VARIABLES[0], backup::SSH_KEY_VARIABLE] {
        if policy.env.iter().any(|variable| variable.name == name) {
            warning!(progress, "all who may view the job can read its {name}; write \"{{secret:NAME}}\"");
        }
    }
    Ok(())
}
