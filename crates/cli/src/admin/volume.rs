//! `cairn volume`: the volumes of VMs and services, and their copies on the workers.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{CopyRole, DecideCopy, ListVolumesReply, Volume, VolumeCopy};
use cairn_sdk::client::{Client, ClientError};
use clap::Subcommand;
use serde_json::json;

use crate::units::bytes_text;
use crate::{Connection, Failure, Output, output, units};

/// The commands for volumes.
#[derive(Subcommand)]
pub enum VolumeCommand {
    /// List every copy of a volume, with its worker and the VM or instance that it belongs to
    List,
    /// Delete the volume of a service's instance, with all its data
    Delete {
        /// Name of the volume or of its instance, such as db/0, as `list` shows them
        name: String,
        /// Delete it although its instance waits to start, which then gets an empty volume
        #[arg(long)]
        force: bool,
    },
    /// Let a VM or an instance go on with a copy that the cluster does not trust, because the current one is lost
    ///
    /// Whatever was written after this copy was made is lost.
    Adopt {
        /// Name of the volume, as `list` shows it
        name: String,
        /// Id of the worker that has the copy
        #[arg(long, value_parser = units::member)]
        worker: NodeId,
    },
    /// Delete a copy that nothing uses
    Discard {
        /// Name of the volume, as `list` shows it
        name: String,
        /// Id of the worker that has the copy
        #[arg(long, value_parser = units::member)]
        worker: NodeId,
    },
}

/// A line of the list.
struct Row<'a> {
    name: &'a str,
    worker: u64,
    volume: Option<&'a Volume>,
    copy: Option<&'a VolumeCopy>,
}

impl Row<'_> {
    fn state(&self) -> &'static str {
        let (volume, copy) = match (self.volume, self.copy) {
            (Some(volume), Some(copy)) => (volume, copy),
            (Some(volume), None) => return if volume.is_made { "missing" } else { "new" },
            (None, _) => return "orphaned",
        };
        match copy.role() {
            _ if Some(copy.generation) <= volume.deletes_up_to => "deleting",
            CopyRole::Outgoing => "outgoing",
            CopyRole::Incoming => "incoming",
            CopyRole::Partial => "partial",
            _ if self.worker != volume.home && copy.generation >= volume.generation => "untrusted",
            // The inventory may lag behind the manifest for a moment, but not while an attempt uses the copy.
            _ if self.worker == volume.home && (copy.generation >= volume.generation || volume.attempt > 0) => {
                "current"
            }
            _ => "stale",
        }
    }

    fn used_bytes(&self) -> Option<u64> {
        // The files of a service are not counted: there may be millions.
        Some(
            self.volume
                .filter(|volume| volume.home == self.worker && volume.place.is_none())?
                .manifest
                .as_ref()?
                .used_bytes,
        )
    }
}

fn rows(all: &ListVolumesReply) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for (worker, copy) in all.copies.iter().filter_map(|one| Some((one.worker, one.copy.as_ref()?))) {
        let is_spared = |volume: &Volume| volume.is_deleted && Some(copy.generation) > volume.deletes_up_to;
        let volume = all.volumes.iter().find(|volume| volume.name == copy.name && !is_spared(volume));
        rows.push(Row { name: &copy.name, worker, volume, copy: Some(copy) });
    }
    for volume in all.volumes.iter().filter(|volume| !volume.is_deleted) {
        if !rows.iter().any(|row| row.name == volume.name && row.worker == volume.home) {
            rows.push(Row { name: &volume.name, worker: volume.home, volume: Some(volume), copy: None });
        }
    }
    rows.sort_by_key(|row| (row.name, row.worker));
    rows
}

impl VolumeCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let all = client.list_volumes().await?;
        if let Self::Delete { name, force } = self {
            return delete(connection, &client, &all, name, *force).await;
        }
        let (Self::Adopt { name, worker } | Self::Discard { name, worker }) = self else {
            list(connection.output, &rows(&all));
            return Ok(());
        };
        let copy =
            rows(&all).into_iter().find(|row| row.name == name && row.worker == worker.0).and_then(|row| row.copy);
        let missing = || Failure::Refused(format!("worker {worker} has no volume {name}; see: cairn volume list"));
        let adopts = matches!(self, Self::Adopt { .. });
        client
            .decide_copy(DecideCopy { worker: worker.0, copy: Some(copy.ok_or_else(missing)?.clone()), adopts })
            .await?;
        let words = match adopts {
            true => format!("the copy of {name} on worker {worker} is the current one"),
            false => format!("worker {worker} will delete its copy of {name}"),
        };
        let document = json!({ "name": name, "worker": worker.0, "adopted": adopts });
        output::told(connection.output, &document, &[name, &worker.to_string()], format_args!("{words}"));
        Ok(())
    }
}

/// The instance that a service's volume belongs to.
fn instance(volume: &Volume) -> Option<String> {
    volume.place.map(|place| format!("{}/{place}", volume.job))
}

async fn delete(
    connection: &Connection,
    client: &Client,
    all: &ListVolumesReply,
    name: &str,
    force: bool,
) -> Result<(), Failure> {
    let owner = Some(client.qualified(name));
    let is_meant = |volume: &&Volume| !volume.is_deleted && (volume.name == name || instance(volume) == owner);
    let Some(Volume { name, .. }) = all.volumes.iter().find(is_meant) else {
        let copy = all.copies.iter().find(|one| one.copy.as_ref().is_some_and(|copy| copy.name == name));
        return Err(Failure::Refused(match copy {
            Some(copy) => {
                format!("{name} belongs to nothing; use: cairn volume discard {name} --worker {}", copy.worker)
            }
            None => format!("there is no volume {name}; see: cairn volume list"),
        }));
    };
    client.delete_volume(name, force).await?;
    let document = json!({ "name": name, "deleted": true });
    output::told(connection.output, &document, &[name], format_args!("volume {name} is deleted"));
    Ok(())
}

fn list(output: Output, rows: &[Row<'_>]) {
    let vm = |row: &Row<'_>| row.volume.filter(|volume| volume.place.is_none()).map(|volume| volume.job.clone());
    let instance = |row: &Row<'_>| row.volume.and_then(instance);
    let generation =
        |row: &Row<'_>| row.copy.map(|copy| copy.generation).or(row.volume.map(|volume| volume.generation));
    if output == Output::Json {
        let one = |row: &Row<'_>| {
            json!({
                "name": row.name,
                "vm": vm(row),
                "instance": instance(row),
                "worker": row.worker,
                "generation": generation(row),
                "state": row.state(),
                "used_bytes": row.used_bytes(),
            })
        };
        return output::json(&rows.iter().map(one).collect());
    }
    let one = |row: &Row<'_>| {
        let cells = [
            Some(row.name.to_owned()),
            vm(row).or(instance(row)),
            (row.worker > 0).then(|| row.worker.to_string()),
            generation(row).map(|generation| generation.to_string()),
            Some(row.state().into()),
            row.used_bytes().map(bytes_text),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into())).to_vec()
    };
    let head = ["VOLUME", "OWNER", "WORKER", "GENERATION", "STATE", "USED"];
    output::table(output, &head, &rows.iter().map(one).collect::<Vec<_>>());
}

/// The VMs whose volumes are on a worker, each with its volume's name.
pub(crate) async fn on_worker(client: &Client, worker: NodeId) -> Result<Vec<(String, String)>, ClientError> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.list_jobs(&after).await?;
        for job in page.jobs.into_iter().filter_map(|summary| summary.job) {
            found.extend((job.home == worker.0).then(|| (job.name.clone(), job.volume)));
            after = job.name;
        }
        if !page.more {
            return Ok(found);
        }
    }
}

/// The instances of services whose volumes are on a worker, each with the volume's name.
pub(super) async fn of_services_on(client: &Client, worker: NodeId) -> Result<Vec<(String, String)>, ClientError> {
    let volumes = client.list_volumes().await?.volumes.into_iter().filter(|it| it.home == worker.0 && !it.is_deleted);
    Ok(volumes.filter_map(|volume| Some((format!("{}/{}", volume.job, volume.place?), volume.name))).collect())
}
