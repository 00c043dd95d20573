//! `cairn volume backup`, `backups`, `restore` and `maintain`.

use std::path::PathBuf;

use cairn_jobs::worker::WorkerName;
use cairn_model::limits::DATA_SHARES;
use cairn_model::proto::v1::{BackupVerb, MaintainRepository, RunBackup};
use cairn_model::rules::{backup, namespace};
use cairn_operate::volume::backups::{self, Listing, Next, Restored};
use cairn_sdk::client::Client;
use cairn_worker::repository::volume::Listed;
use clap::Args;
use serde::Serialize;

use crate::admin::maintenance::{Depth, verification_text};
use crate::job::file::{self, Vars};
use crate::progress::Stderr;
use crate::units::{bytes_text, past_time, time_text};
use crate::worker_names::{optional_id, title};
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

#[derive(Serialize)]
struct Maintained<'a> {
    name: &'a str,
    shares_read: usize,
    shares: u32,
    is_damaged: bool,
}

pub(super) async fn maintain(
    connection: &Connection,
    client: &Client,
    owner: &str,
    depth: &Depth,
) -> Result<(), Failure> {
    let request =
        MaintainRepository { owner: owner.into(), mode: depth.mode().into(), forgets_missing: depth.forget_missing };
    let report = backups::maintain(client, &Stderr, request).await?;
    let (shares, is_damaged) = (report.read_shares.len(), report.damage.is_some());
    let words = if is_damaged {
        format!("the repository of {owner} is repaired; now take a backup: cairn volume backup {owner}")
    } else if shares >= DATA_SHARES as usize {
        format!("the repository of {owner} is whole; all its data was read")
    } else {
        format!("the repository of {owner} is maintained; {shares} of {DATA_SHARES} shares of its data were read")
    };
    let document = Maintained { name: owner, shares_read: shares, shares: DATA_SHARES, is_damaged };
    output::told(connection.output, &document, &[owner, &shares.to_string()], format_args!("{words}"));
    Ok(())
}

#[derive(Serialize)]
struct Stored<'a> {
    name: &'a str,
    backup: Option<&'a Listed>,
}

pub(super) async fn store(
    connection: &Connection,
    client: &Client,
    owner: &str,
    accepts_repository: bool,
) -> Result<(), Failure> {
    let stored = backups::store(client, &Stderr, owner, accepts_repository).await?;
    let id = stored.as_ref().map_or("-", |it| &it.id);
    let document = Stored { name: owner, backup: stored.as_ref() };
    output::told(connection.output, &document, &[owner, id], format_args!("{owner} is backed up as {id}"));
    Ok(())
}

#[derive(Serialize)]
struct BackupView<'a> {
    #[serde(flatten)]
    backup: &'a Listed,
    verified_ms: Option<u64>,
}

impl Selection {
    pub(super) async fn list(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, request) = self.request(connection, BackupVerb::List).await?;
        let Listing { backups, maintenance: state, .. } = backups::list(&client, &Stderr, request).await?;
        let verified_ms = |backup: &Listed| state.as_ref()?.verified_ms().filter(|time| *time >= backup.at_ms);
        if connection.output == Output::Json {
            output::json_list(backups.iter().map(|backup| BackupView { backup, verified_ms: verified_ms(backup) }));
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
            let draft = file::read(path, &self.vars, connection)?.draft;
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

#[derive(Serialize)]
struct RestoredView<'a> {
    name: &'a str,
    volume: &'a str,
    home: u64,
    backup: Option<Listed>,
    replaced: Option<String>,
}

impl Restore {
    pub(super) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let (client, mut request) = self.selection.request(connection, BackupVerb::Restore).await?;
        request.id = self.backup.clone().unwrap_or_default();
        if let Some(other) = &self.other {
            request.source = std::mem::replace(&mut request.owner, client.qualified(other));
        }
        let owner = request.owner.clone();
        let Restored { volume, home, backup: restored, replaced: old, next } =
            backups::restore(&client, &Stderr, request).await?;
        let from = restored.as_ref().map(|it| format!(" from backup {} of {}", it.id, time_text(it.at_ms)));
        let mut words =
            format!("{owner} is restored{}, on worker {}", from.unwrap_or_default(), title(&client, home).await);
        let job = backup::job_of(&owner);
        match next {
            Next::CreateVm => {
                words +=
                    &format!("\nthere is no such VM yet; create it with: cairn vm create {owner} --volume {volume}")
            }
            Next::DeployJob => {
                words += &format!("\nthere is no job {job} yet; deploy it, and it starts on this volume")
            }
            Next::StartJob { predates_update } => {
                words += &format!("\nto start it: cairn job start {job}");
                if predates_update {
                    words += &format!("\nor, to undo its last update too: cairn job revert {job}");
                }
            }
            Next::Nothing => {}
        }
        if let Some(old) = &old {
            let copy = format!("{} --worker {}", old.name, old.home);
            words += &format!(
                "\nthe volume that it had is kept, until a user with the role root decides\n  to go back:   cairn volume adopt {copy}\n  to delete it: cairn volume discard {copy}"
            );
        }
        let replaced = old.map(|old| old.name);
        let document = RestoredView { name: &owner, volume: &volume, home, backup: restored, replaced };
        output::told(connection.output, &document, &[&owner, &volume, &home.to_string()], format_args!("{words}"));
        Ok(())
    }
}
