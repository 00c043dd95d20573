//! `cairn volume backup`, `backups`, `restore` and `maintain`. Each starts a task on a worker and follows it, so this machine needs
//! neither restic nor the repository's credentials.

use std::path::PathBuf;

use cairn_jobs::worker::WorkerName;
use cairn_model::features::{RESTIC, TASK_USER};
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{
    BackupPolicy, BackupVerb, JobSpec, MaintainRepository, OutputRecord, RunBackup, Task, TaskPhase, WorkerStatus,
};
use cairn_model::rules::repository::{address, catalog};
use cairn_model::rules::{backup, namespace, task};
use cairn_sdk::client::Client;
use cairn_worker::repository::volume::Listed;
use clap::Args;
use serde_json::json;

use crate::admin::maintenance::{Depth, verification_text};
use crate::admin::worker::{optional_id, title};
use crate::job::file::{Local, Vars};
use crate::task::follow::{Follower, follow};
use crate::units::{bytes_text, past_time, time_text};
use crate::{Connection, Failure, Output, output};

/// Which backups to read, and where.
#[derive(Args)]
pub struct Selection {
    /// Name of the instance such as db/0, or of the VM
    name: String,
    /// Only backups up to this time, such as "2027-01-02 15:04", or at least this old, such as 2h
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    at: Option<u64>,
    /// Name or id of the worker that reads the repository [default: the volume's, or one that fits]
    #[arg(long)]
    worker: Option<WorkerName>,
    /// Take the key `backup` from this job's file, as in a new cluster that does not have the job yet
    #[arg(long)]
    file: Option<PathBuf>,
    #[command(flatten)]
    vars: Vars,
}

#[derive(Args)]
pub struct Restore {
    #[command(flatten)]
    selection: Selection,
    /// Id of the backup, as `backups` shows it [default: the newest]
    #[arg(long, value_name = "ID", conflicts_with = "at", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// Give the volume to this instance or VM instead, as for a rehearsal; its job need not exist yet
    #[arg(long = "as", value_name = "NAME")]
    other: Option<String>,
}

pub(super) async fn maintain(
    connection: &Connection,
    client: &Client,
    owner: &str,
    depth: &Depth,
) -> Result<(), Failure> {
    let policy = crate::job::newest(&client.get_job(backup::job_of(owner)).await?).backup.unwrap_or_default();
    if let Some(why) = missing_secret(client, owner, &policy).await {
        return Err(Failure::Refused(why));
    }
    let request =
        MaintainRepository { owner: owner.into(), mode: depth.mode().into(), forgets_missing: depth.forget_missing };
    let id = client.maintain_repository(request).await?;
    tell!("this is task {id}; it goes on after Ctrl-C, until: cairn task stop {id}");
    let task = follow(client, id, &mut Collector::default()).await?;
    if task.stop_wanted {
        return Err(Failure::Refused(format!("{} was stopped, by a user or by a restore", task::name(&task))));
    }
    check_success(client, &task).await?;
    let report = task.backup_report.unwrap_or_default();
    if !report.missing.is_empty() && report.damage.is_none() {
        let (count, remedy) = (report.missing.len(), catalog::remedy(&format!("cairn volume maintain {owner}")));
        return Err(Failure::Refused(format!("the repository of {owner} has lost {count} of its backups. {remedy}")));
    }
    let (shares, is_damaged) = (report.read_shares.len(), report.damage.is_some());
    let words = if is_damaged {
        format!("the repository of {owner} is repaired; now take a backup: cairn volume backup {owner}")
    } else if shares >= DATA_SHARES as usize {
        format!("the repository of {owner} is whole; all its data was read")
    } else {
        format!("the repository of {owner} is maintained; {shares} of {DATA_SHARES} shares of its data were read")
    };
    let document = json!({ "name": owner, "shares_read": shares, "shares": DATA_SHARES, "is_damaged": is_damaged });
    output::told(connection.output, &document, &[owner, &shares.to_string()], format_args!("{words}"));
    Ok(())
}

pub(super) async fn store(
    connection: &Connection,
    client: &Client,
    owner: &str,
    accepts_repository: bool,
) -> Result<(), Failure> {
    let verb = BackupVerb::Store.into();
    let request = RunBackup { owner: owner.into(), verb, accepts_repository, ..RunBackup::default() };
    let Ended { mut backups, .. } = run(client, request).await?;
    let stored = backups.pop();
    let id = stored.as_ref().map_or("-", |it| &it.id);
    let document = json!({ "name": owner, "backup": stored });
    output::told(connection.output, &document, &[owner, id], format_args!("{owner} is backed up as {id}"));
    Ok(())
}

/// Backs a volume up, and leaves standard output alone. `owner` includes its namespace.
pub(crate) async fn store_quietly(client: &Client, owner: String) -> Result<(), Failure> {
    run(client, RunBackup { verb: BackupVerb::Store.into(), owner, ..RunBackup::default() }).await.map(drop)
}

impl Selection {
    pub(super) async fn list(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, request) = self.request(connection, BackupVerb::List).await?;
        let Ended { task, backups, is_whole } = run(&client, request).await?;
        if !is_whole {
            return Err(Failure::Refused("the list did not arrive whole; try again".into()));
        }
        // The cluster's knowledge is of another repository if the task has not confirmed the id.
        let is_expected = task.backup_report.as_ref().is_some_and(|report| !report.repository_id.is_empty());
        let state = if is_expected { backup::work(&task).and_then(|work| work.maintenance.clone()) } else { None };
        let verified_ms = |backup: &Listed| state.as_ref()?.verified_ms().filter(|time| *time >= backup.at_ms);
        if connection.output == Output::Json {
            let document = |backup: &Listed| {
                let mut document = json!(backup);
                document["verified_ms"] = json!(verified_ms(backup));
                document
            };
            output::json(&backups.iter().map(document).collect());
            return Ok(());
        }
        // Scripts count on the columns of `-o simple`.
        let columns = if connection.output == Output::Table { 6 } else { 5 };
        let row = |it: Listed| {
            let verified = verified_ms(&it).map_or("-".into(), time_text);
            [it.id, time_text(it.at_ms), it.cause, bytes_text(it.bytes), it.volume, verified][..columns].to_vec()
        };
        let rows: Vec<_> = backups.into_iter().map(row).collect();
        output::table(connection.output, &["ID", "TIME", "CAUSE", "SIZE", "VOLUME", "VERIFIED"][..columns], &rows);
        if connection.output == Output::Table
            && let Some(state) = state
        {
            say!("{}", verification_text(&state));
        }
        Ok(())
    }

    /// Returns a client in the namespace of the backups, and the request for them.
    async fn request(&self, connection: &Connection, verb: BackupVerb) -> Result<(Client, RunBackup), Failure> {
        let mut client = connection.client()?;
        let worker = optional_id(&client, &self.worker).await?.map_or(0, |id| id.0);
        let mut request =
            RunBackup { verb: verb.into(), until_ms: self.at.unwrap_or(0), worker, ..RunBackup::default() };
        if let Some(path) = &self.file {
            let draft = Local::read(path, &self.vars, connection)?.draft;
            if draft.packages.iter().all(|(_, package)| package.image.is_none()) {
                request.run_as = backup::run_as(&draft.spec).into();
            }
            client = client.in_namespace(namespace::of(&draft.spec.name));
            let missing = || Failure::Refused(format!("{} has no key `backup`", path.display()));
            request.policy = Some(draft.spec.backup.ok_or_else(missing)?);
        }
        request.owner = client.qualified(&self.name);
        Ok((client.in_namespace(namespace::of(&request.owner)), request))
    }
}

impl Restore {
    pub(super) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, mut request) = self.selection.request(connection, BackupVerb::Restore).await?;
        request.id = self.backup.clone().unwrap_or_default();
        if let Some(other) = &self.other {
            request.source = std::mem::replace(&mut request.owner, client.qualified(other));
        }
        let owner = request.owner.clone();
        // Both names are complete, and one without a prefix is in the default namespace.
        let client = client.in_namespace("");
        let old = client.get_volume(&owner).await?.filter(|volume| volume.is_made);
        let Ended { task, mut backups, .. } = run(&client, request).await?;

        let volume = backup::work(&task).map_or("", |work| &work.new_volume);
        let home = task.attempts.last().map_or(0, |attempt| attempt.worker);
        let restored = backups.pop();
        let from = restored.as_ref().map(|it| format!(" from backup {} of {}", it.id, time_text(it.at_ms)));
        let mut words =
            format!("{owner} is restored{}, on worker {}", from.unwrap_or_default(), title(&client, home).await);
        let job = backup::job_of(&owner);
        match (client.get_volume(&owner).await?, client.get_job(job).await?.job) {
            (None, _) => {
                words +=
                    &format!("\nthere is no such VM yet; create it with: cairn vm create {owner} --volume {volume}")
            }
            (Some(_), None) => {
                words += &format!("\nthere is no job {job} yet; deploy it, and it starts on this volume")
            }
            (Some(_), Some(row)) if row.stopped => {
                words += &format!("\nto start it: cairn job start {job}");
                if restored.as_ref().is_some_and(|it| it.cause == "update" || it.at_ms < row.updated_ms)
                    && row.version > 1
                {
                    words += &format!("\nor, to undo its last update too: cairn job revert {job}");
                }
            }
            (Some(new), Some(_)) => super::wait_for_health(&client, &new).await?,
        }
        if let Some(old) = &old {
            let copy = format!("{} --worker {}", old.name, old.home);
            words += &format!(
                "\nthe volume that it had is kept, until a user with the role root decides\n  to go back:   cairn volume adopt {copy}\n  to delete it: cairn volume discard {copy}"
            );
        }
        let replaced = old.map(|old| old.name);
        let document =
            json!({ "name": owner, "volume": volume, "home": home, "backup": restored, "replaced": replaced });
        output::told(connection.output, &document, &[&owner, volume, &home.to_string()], format_args!("{words}"));
        Ok(())
    }
}

/// A task that has succeeded, and the backups that it has named.
struct Ended {
    task: Task,
    backups: Vec<Listed>,
    is_whole: bool,
}

async fn run(client: &Client, request: RunBackup) -> Result<Ended, Failure> {
    let source = backup::source(&request);
    let policy = match request.policy.clone() {
        None => crate::job::newest(&client.get_job(backup::job_of(source)).await?).backup,
        given => given,
    };
    // The task would wait for it, and a restore must not begin by surprise later.
    if let Some(why) = missing_secret(client, source, &policy.unwrap_or_default()).await {
        return Err(Failure::Refused(why));
    }
    let (mut task, mut output) = start_and_follow(client, request.clone()).await?;
    // A worker that has just died still counts as online, and may have got the task. Only a backup depends on that one.
    if let Some(worker) = lost_on(&task)
        && request.verb() != BackupVerb::Store
        && request.worker == 0
    {
        tell!("worker {} does not answer; trying again", title(client, worker).await);
        (task, output) = start_and_follow(client, request).await?;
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
        let exit = task.attempts.last().and_then(|attempt| attempt.exit.as_ref()).filter(|_| !task.stop_wanted);
        let why = exit.map_or("was stopped".into(), cairn_model::problems::exit_text);
        return Err(Failure::Refused(format!("{} {why}", task::name(task))));
    }
    Ok(())
}

async fn start_and_follow(client: &Client, request: RunBackup) -> Result<(Task, Collector), Failure> {
    let is_list = request.verb() == BackupVerb::List;
    let id = client.run_backup(request).await?;
    if !is_list {
        tell!("this is task {id}; it goes on after Ctrl-C, until: cairn task stop {id}");
    }
    let mut output = Collector::default();
    Ok((follow(client, id, &mut output).await?, output))
}

/// The worker with which a task was lost, unless a user has stopped the task.
fn lost_on(task: &Task) -> Option<u64> {
    let attempt = task.attempts.last().filter(|_| !task.stop_wanted)?;
    (attempt.exit.as_ref()?.reason() == Reason::Lost).then_some(attempt.worker)
}

/// Passes a task's progress on, and keeps its result.
#[derive(Default)]
struct Collector {
    stdout: Vec<u8>,
    has_gaps: bool,
}

impl Follower for Collector {
    fn begin(&mut self, _: u64) {
        *self = Self::default();
    }

    fn write(&mut self, record: &OutputRecord) {
        if record.stderr {
            String::from_utf8_lossy(&record.data).lines().for_each(|line| tell!("{}", output::one_line(line)));
        } else {
            self.stdout.extend_from_slice(&record.data);
        }
    }

    fn miss(&mut self, what: String) {
        self.has_gaps = true;
        tell!("warning: {what}");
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
pub(crate) async fn warn(client: &Client, spec: &JobSpec) -> Result<(), Failure> {
    let Some(policy) = &spec.backup else { return Ok(()) };
    if let Some(why) = missing_secret(client, &spec.name, policy).await {
        tell!("warning: {why}");
    }
    let workers = client.list_workers().await?;
    let mut lacking = workers.clone();
    lacking.retain(|it| it.status() != WorkerStatus::Offline && !it.features.iter().any(|feature| feature == RESTIC));
    if let Some((first, others)) = lacking.split_first() {
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        tell!(
            "warning: restic is not installed on worker {}{more}, so backups fail there",
            title(client, first.id).await
        );
    }
    if address::redacted(&policy.repository) != policy.repository {
        tell!(
            "warning: all who may deploy the job can read the password in backup.to; write \"{{secret:NAME}}\" in its place"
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
        tell!("warning: the user of tasks has no files for ssh; set {key} and {hosts} in backup.env");
    }
    if address::is_path(&policy.repository) {
        tell!(
            "warning: backup.to is a path on each worker; unless it is a shared mount, the backups are lost with their volume"
        );
    }
    for name in [backup::PASSWORD_VARIABLES[0], backup::SSH_KEY_VARIABLE] {
        if policy.env.iter().any(|variable| variable.name == name) {
            tell!("warning: all who may view the job can read its {name}; write \"{{secret:NAME}}\"");
        }
    }
    Ok(())
}
