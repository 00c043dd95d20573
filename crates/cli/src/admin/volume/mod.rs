//! `cairn volume`: the volumes of VMs and services, and their copies on the workers.

pub(crate) mod archive;
pub(crate) mod backups;

use std::path::PathBuf;
use std::time::Duration;

use cairn_jobs::volume::{Row, rows};
use cairn_jobs::worker::WorkerName;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{DecideCopy, ListVolumesReply, MemberRole, Volume};
use cairn_model::rules::namespace;
use cairn_operate::volume::wait_for_health;
use cairn_sdk::client::{Client, ClientError};
use clap::Subcommand;
use serde::Serialize;

use crate::progress::Stderr;
use crate::units::bytes_text;
use crate::vm::orders;
use crate::worker_names::{Titles, id_of, optional_id, titles};
use crate::{Connection, Failure, Output, output};

const LOSS_POLL_INTERVAL: Duration = Duration::from_millis(250);
const LOSS_POLLS_MAX: usize = 40;

/// The commands for volumes.
#[derive(Subcommand)]
pub enum VolumeCommand {
    /// List every copy of a volume, with its worker and the VM or instance that it belongs to
    List,
    /// List the copies of one volume
    #[command(after_help = "Example:\n  cairn volume status db/0")]
    Status {
        /// Name of the volume, of its instance such as db/0, or of its VM
        name: String,
    },
    /// Move the volume of a service's instance, or of a VM, to another worker
    ///
    /// A running instance is stopped for the copy, and starts again afterwards. If the move fails or is cancelled, it
    /// starts where it was. Ctrl-C stops waiting, and the move goes on.
    #[command(after_help = "Examples:\n  cairn volume move db/0 --to w3\n  cairn volume move db/0 --cancel")]
    Move {
        /// Name of the volume, of its instance such as db/0, or of its VM
        name: String,
        /// Name or id of the worker, as `cairn worker list` shows it [default: the best that fits]
        #[arg(long, value_name = "WORKER")]
        to: Option<WorkerName>,
        /// Cancel the move that is under way
        #[arg(long, conflicts_with = "to")]
        cancel: bool,
    },
    /// Back a volume up now, to the repository in its job's key `backup`
    #[command(after_help = "Example:\n  cairn volume backup db/0")]
    Backup {
        /// Name of the volume, of its instance such as db/0, or of its VM
        name: String,
        /// Accept the repository that is at the address now, or create one, in place of that with the earlier backups
        #[arg(long)]
        new_repository: bool,
    },
    /// Check the repository of a volume's backups, and delete the expired ones
    ///
    /// The cluster does this daily by itself, and reads a share of the stored data. It covers all volumes of the namespace
    /// that share the repository.
    #[command(after_help = "Examples:\n  cairn volume maintain db/0\n  cairn volume maintain db/0 --read-all")]
    Maintain {
        /// Name of the volume, of its instance such as db/0, or of its VM
        name: String,
        #[command(flatten)]
        depth: super::maintenance::Depth,
    },
    /// List the backups of an instance or a VM in its repository
    #[command(after_help = "Examples:\n  cairn volume backups db/0\n  cairn volume backups db/0 --file db.toml")]
    Backups(backups::Selection),
    /// Replace the volume of an instance or a VM by a backup, and keep the old one
    ///
    /// The instance runs on until the backup is downloaded and verified, and then restarts on it. If its worker is dead,
    /// another gets the volume.
    #[command(after_help = "Examples:\n  cairn volume restore db/0\n  cairn volume restore db/0 --at 2h\n  \
        cairn volume restore db/0 --as rehearsal/0\n  cairn volume restore db/0 --file db.toml")]
    Restore(backups::Restore),
    /// Write the volume of a service's instance to a tar archive; the instance must have ended
    #[command(after_help = "Example:\n  cairn volume export db/0 db.tar")]
    Export {
        /// Name of the volume or of its instance, such as db/0
        name: String,
        /// File to create; it must not exist
        file: PathBuf,
    },
    /// Give a service's instance a volume from a tar archive; the instance must not run, and its job need not exist
    #[command(after_help = "Example:\n  cairn volume import db/0 db.tar --worker w3")]
    Import {
        /// Name of the instance, such as db/0
        name: String,
        /// An export, or any tar archive with a directory at its top for each name in the job's `volumes`
        file: PathBuf,
        /// Name or id of the worker that gets it [default: that of the old volume, or the only one]
        #[arg(long)]
        worker: Option<WorkerName>,
        /// Delete the volume that the instance has, once the new one is whole
        #[arg(long)]
        replace: bool,
    },
    /// Delete the volume of a service's instance, with all its data
    #[command(after_help = "Example:\n  cairn volume delete db/2")]
    Delete {
        /// Name of the volume or of its instance, such as db/0, as `list` shows them
        name: String,
        /// Delete it although it is being moved, or its instance waits to start, which then gets an empty volume
        #[arg(long)]
        force: bool,
    },
    /// Let a VM or an instance go on with a copy that the cluster does not trust, because the current one is lost
    ///
    /// Whatever was written after this copy was made is lost.
    #[command(after_help = "Example:\n  cairn volume adopt web-1767225600000 --worker w3")]
    Adopt {
        /// Name of the volume, as `list` shows it
        name: String,
        /// Name or id of the worker that has the copy
        #[arg(long)]
        worker: WorkerName,
    },
    /// Delete a copy that nothing uses
    #[command(after_help = "Example:\n  cairn volume discard web-1767225600000 --worker w3")]
    Discard {
        /// Name of the volume, as `list` shows it
        name: String,
        /// Name or id of the worker that has the copy
        #[arg(long)]
        worker: WorkerName,
    },
}

/// What an order or a drain is doing with the volume, in the line of its home.
fn pending(row: &Row<'_>, title: Titles<'_>) -> Option<String> {
    let volume = row.volume.filter(|volume| volume.home == row.worker)?;
    cairn_operate::volume::orders::pending(volume, title).or_else(|| cairn_operate::drain::departure(volume))
}

/// The result of `volume export` and `vm export`.
#[derive(Serialize)]
pub(crate) struct Exported<'a> {
    pub(crate) name: &'a str,
    pub(crate) file: &'a str,
    pub(crate) bytes: u64,
}

/// The worker that has an instance's or a VM's volume after an import or a move.
#[derive(Serialize)]
pub(crate) struct HomeView<'a> {
    pub(crate) name: &'a str,
    pub(crate) home: u64,
}

#[derive(Serialize)]
struct Deleted<'a> {
    name: &'a str,
    deleted: bool,
}

impl VolumeCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        // A name's own prefix takes precedence over the selected namespace.
        let client = match self {
            Self::Status { name }
            | Self::Backup { name, .. }
            | Self::Maintain { name, .. }
            | Self::Move { name, .. }
            | Self::Export { name, .. }
            | Self::Delete { name, .. }
                if name.contains(':') =>
            {
                client.in_namespace(namespace::of(name))
            }
            _ => client,
        };
        let all = client.list_volumes().await?;
        match self {
            Self::List => list(&client, connection.output, &rows(&all)).await,
            Self::Status { name } => {
                let name = &find(&client, &all, name)?.name;
                let copies = Vec::from_iter(rows(&all).into_iter().filter(|row| row.name == name));
                list(&client, connection.output, &copies).await;
            }
            Self::Move { name, to, cancel } => {
                let volume = find(&client, &all, name)?;
                orders::move_or_cancel(
                    connection,
                    &client,
                    &volume.owner(),
                    (optional_id(&client, to).await?, false),
                    *cancel,
                )
                .await?;
                if volume.place.is_some() && volume.attempt > 0 {
                    wait_for_health(&client, &Stderr, volume).await?;
                }
            }
            Self::Backup { name, new_repository } => {
                backups::store(connection, &client, &find(&client, &all, name)?.owner(), *new_repository).await?;
            }
            Self::Maintain { name, depth } => {
                backups::maintain(connection, &client, &find(&client, &all, name)?.owner(), depth).await?;
            }
            Self::Backups(selection) => selection.list(connection).await?,
            Self::Restore(restore) => restore.run(connection).await?,
            Self::Export { name, file } => {
                let volume = find(&client, &all, name)?;
                let owner = volume.owner();
                if volume.place.is_none() {
                    return Err(Failure::Refused(format!("{owner} is a VM; use: cairn vm export {owner} FILE")));
                }
                let (bytes, file) = (archive::export(&client, &owner, file).await?, file.display().to_string());
                let document = Exported { name: &owner, file: &file, bytes };
                let words = format_args!("the volume of {owner} is exported to {file}, with {bytes} bytes of data");
                output::told(connection.output, &document, &[&owner, &file], words);
            }
            Self::Import { name, file, worker, replace } => {
                let owner = client.qualified(name);
                let client = client.in_namespace(namespace::of(&owner));
                let home = archive::import(
                    &client,
                    &owner,
                    archive::Input::Archive(file),
                    (optional_id(&client, worker).await?, *replace),
                )
                .await?;
                let worker = crate::worker_names::title(&client, home).await;
                let words = format_args!("{owner} has the imported volume, on worker {worker}");
                output::told(connection.output, &HomeView { name: &owner, home }, &[&owner, &home.to_string()], words);
            }
            Self::Delete { name, force } => {
                let volume = find(&client, &all, name)?;
                await_loss(&client, volume).await?;
                let name = &volume.name;
                client.delete_volume(name, *force).await?;
                let document = Deleted { name, deleted: true };
                output::told(connection.output, &document, &[name], format_args!("volume {name} is deleted"));
            }
            Self::Adopt { name, worker } => {
                decide(connection, &client, &all, (name, id_of(&client, worker).await?), true).await?
            }
            Self::Discard { name, worker } => {
                decide(connection, &client, &all, (name, id_of(&client, worker).await?), false).await?
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Decided<'a> {
    name: &'a str,
    worker: u64,
    adopted: bool,
}

async fn decide(
    connection: &Connection,
    client: &Client,
    all: &ListVolumesReply,
    (name, worker): (&str, NodeId),
    adopts: bool,
) -> Result<(), Failure> {
    let name = find(client, all, name).map_or(name, |volume| &volume.name);
    let copy = rows(all).into_iter().find(|row| row.name == name && row.worker == worker.0).and_then(|row| row.copy);
    let title = crate::worker_names::title(client, worker.0).await;
    let missing = || Failure::Refused(format!("worker {title} has no volume {name}; see: cairn volume list"));
    client.decide_copy(DecideCopy { worker: worker.0, copy: Some(copy.ok_or_else(missing)?.clone()), adopts }).await?;
    let words = match adopts {
        true => format!("the copy of {name} on worker {title} is the current one"),
        false => format!("worker {title} will delete its copy of {name}"),
    };
    let document = Decided { name, worker: worker.0, adopted: adopts };
    output::told(connection.output, &document, &[name, &worker.to_string()], format_args!("{words}"));
    Ok(())
}

/// The instance that a service's volume belongs to.
fn instance(volume: &Volume) -> Option<String> {
    volume.place.map(|place| format!("{}/{place}", volume.job))
}

/// Waits until the leader has given up the instance on a volume whose worker has just been removed.
async fn await_loss(client: &Client, volume: &Volume) -> Result<(), Failure> {
    if volume.attempt == 0 {
        return Ok(());
    }
    let members = client.status().await?.members;
    if !members.iter().flat_map(|row| &row.member).any(|it| it.id == volume.home && it.role() == MemberRole::Removed) {
        return Ok(());
    }
    for _ in 0..LOSS_POLLS_MAX {
        if !client.list_volumes().await?.volumes.iter().any(|it| it.name == volume.name && it.attempt > 0) {
            break;
        }
        client.pause(LOSS_POLL_INTERVAL).await;
    }
    Ok(())
}

/// A volume by its own name, or by that of its instance or VM.
fn find<'a>(client: &Client, all: &'a ListVolumesReply, name: &str) -> Result<&'a Volume, Failure> {
    let (owner, mut live) = (client.qualified(name), all.volumes.iter().filter(|volume| !volume.is_deleted));
    if let Some(volume) =
        live.clone().find(|volume| volume.name == name).or(live.clone().find(|volume| volume.owner() == owner))
    {
        return Ok(volume);
    }
    let copy = all.copies.iter().find(|one| one.copy.as_ref().is_some_and(|copy| copy.name == name));
    Err(Failure::Refused(match (copy, live.find(|volume| volume.job == owner)) {
        (Some(copy), _) => {
            format!("{name} belongs to nothing; use: cairn volume discard {name} --worker {}", copy.worker)
        }
        (None, Some(volume)) => format!("{name} is a service; name one of its instances, such as {}", volume.owner()),
        (None, None) => format!("there is no volume {name}; see: cairn volume list"),
    }))
}

#[derive(Serialize)]
struct CopyView<'a> {
    name: &'a str,
    vm: Option<String>,
    instance: Option<String>,
    worker: u64,
    generation: Option<u64>,
    state: &'static str,
    used_bytes: Option<u64>,
    pending: Option<String>,
    backed_up_ms: Option<u64>,
}

async fn list(client: &Client, output: Output, rows: &[Row<'_>]) {
    let vm = |row: &Row<'_>| row.volume.filter(|volume| volume.place.is_none()).map(|volume| volume.job.clone());
    let instance = |row: &Row<'_>| row.volume.and_then(instance);
    let generation =
        |row: &Row<'_>| row.copy.map(|copy| copy.generation).or(row.volume.map(|volume| volume.generation));
    if output == Output::Json {
        return output::json_list(rows.iter().map(|row| CopyView {
            name: row.name,
            vm: vm(row),
            instance: instance(row),
            worker: row.worker,
            generation: generation(row),
            state: row.state(),
            used_bytes: row.used_bytes(),
            pending: pending(row, &|id| id.to_string()),
            backed_up_ms: row.backed_up_ms(),
        }));
    }
    let title = titles(client, output).await;
    let one = |row: &Row<'_>| {
        let cells = [
            Some(row.name.to_owned()),
            vm(row).or(instance(row)),
            (row.worker > 0).then(|| title(row.worker)),
            generation(row).map(|generation| generation.to_string()),
            Some(row.state().into()),
            row.used_bytes().map(bytes_text),
        ];
        let mut cells = cells.map(|cell| cell.unwrap_or_else(|| "-".into())).to_vec();
        // Scripts read the columns of the simple output by their number.
        cells.extend((output == Output::Table).then(|| last_backup(row)));
        cells
    };
    let head = ["VOLUME", "OWNER", "WORKER", "GENERATION", "STATE", "USED", "LAST BACKUP"];
    output::table(output, &head, &rows.iter().map(one).collect::<Vec<_>>());
    for (row, text) in
        rows.iter().filter_map(|row| Some((row, pending(row, &title)?))).filter(|_| output == Output::Table)
    {
        say!("{}", output::printable(format!("{}: {text}", row.name).as_bytes()));
    }
}

fn last_backup(row: &Row<'_>) -> String {
    let Some(volume) = row.volume.filter(|volume| volume.home == row.worker) else { return "-".into() };
    let age = match row.backed_up_ms().map(|time| cairn_sys::wall_ms().saturating_sub(time) / 1_000) {
        None => "none".into(),
        Some(seconds @ ..120) => format!("{seconds}s ago"),
        Some(seconds @ ..7_200) => format!("{}m ago", seconds / 60),
        Some(seconds @ ..172_800) => format!("{}h ago", seconds / 3_600),
        Some(seconds) => format!("{}d ago", seconds / 86_400),
    };
    if volume.backup.as_ref().is_some_and(|it| it.failed_task > 0) { format!("{age}, failing") } else { age }
}

/// The instances of services whose volumes are on a worker, each with the volume's name.
pub(super) async fn of_services_on(client: &Client, worker: NodeId) -> Result<Vec<(String, String)>, ClientError> {
    let volumes = client.list_volumes().await?.volumes.into_iter().filter(|it| it.home == worker.0 && !it.is_deleted);
    Ok(volumes.filter_map(|volume| Some((format!("{}/{}", volume.job, volume.place?), volume.name))).collect())
}
