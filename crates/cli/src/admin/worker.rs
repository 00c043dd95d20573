//! `cairn worker`.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{Counted, Member, MemberRole, Worker, WorkerStatus};
use cairn_model::rules::member::is_server;
use cairn_model::rules::scheduling::units_of;
use clap::Subcommand;
use serde_json::json;

use super::drain::Drain;
use crate::units::bytes_text;
use crate::{Connection, Failure, Output, output, units};

/// The commands for workers.
#[derive(Subcommand)]
pub enum WorkerCommand {
    /// List workers with their capacity and reservations
    List,
    /// Stop assigning tasks to a worker; its running tasks continue, and its services are moved
    ///
    /// The cluster goes on with a drain, also on a worker that is offline or restarts, until the worker is resumed.
    /// Ctrl-C only stops waiting.
    Drain(Drain),
    /// Assign tasks to a drained worker again, and cancel the moves of its drain
    Resume {
        /// Id of the worker, as `list` shows it
        #[arg(value_parser = units::member)]
        id: NodeId,
    },
}

pub(super) fn status_name(status: WorkerStatus) -> &'static str {
    match status {
        WorkerStatus::Online => "online",
        WorkerStatus::Draining => "draining",
        WorkerStatus::Offline => "offline",
        WorkerStatus::Unspecified => "unknown",
    }
}

impl WorkerCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let as_json = connection.output == Output::Json;
        let set = match self {
            Self::List => {
                let (workers, status) = (client.list_workers().await?, client.status().await?);
                let members: Vec<Member> = status.members.into_iter().filter_map(|row| row.member).collect();
                // Hide removed workers that run nothing.
                let is_there = |worker: &&(Worker, Option<&Member>)| {
                    let removed = worker.1.is_some_and(|member| member.role() == MemberRole::Removed);
                    !removed || worker.0.status() != WorkerStatus::Offline
                };
                let with_member = |worker: Worker| {
                    let at = members.binary_search_by_key(&worker.id, |member| member.id);
                    (worker, at.ok().map(|at| &members[at]))
                };
                let workers: Vec<_> = workers.into_iter().map(with_member).collect();
                let workers = workers.iter().filter(is_there);
                match as_json {
                    true => output::json(&workers.map(worker_json).collect()),
                    false => {
                        let mut rows: Vec<_> = workers.clone().map(worker_row).collect();
                        let mut head = vec!["ID", "ADDRESS", "STATE", "STATUS", "CPU", "MEMORY", "DISK", "FEATURES"];
                        for (row, (worker, _)) in
                            rows.iter_mut().zip(workers.clone()).filter(|_| connection.output == Output::Table)
                        {
                            let is_offline = worker.status() == WorkerStatus::Offline;
                            row[3] += if is_offline && worker.drain_wanted { ", drained" } else { "" };
                            row[3] += if !is_offline && worker.is_disk_full { ", disk full" } else { "" };
                        }
                        if connection.output == Output::Table && workers.clone().any(|it| !it.0.counted.is_empty()) {
                            head.push("RESOURCES");
                            rows.iter_mut().zip(workers).for_each(|(row, (worker, _))| row.push(counted_text(worker)));
                        }
                        output::table(connection.output, &head, &rows);
                    }
                }
                return Ok(());
            }
            Self::Drain(drain) => {
                drain.run(&client).await?;
                (drain.id, WorkerStatus::Draining)
            }
            Self::Resume { id } => {
                client.set_worker_status(*id, WorkerStatus::Online).await?;
                (*id, WorkerStatus::Online)
            }
        };
        let (id, status) = (set.0, status_name(set.1));
        if client.list_workers().await?.iter().any(|it| it.id == id.0 && it.status() == WorkerStatus::Offline) {
            tell!("worker {id} is offline now; this takes effect when it is back");
        }
        let document = json!({ "id": id.0, "status": status });
        output::told(connection.output, &document, &[&id.to_string(), status], format_args!("worker {id} is {status}"));
        Ok(())
    }
}

fn keeps_state(member: Option<&Member>) -> bool {
    member.is_some_and(is_server)
}

fn worker_row((worker, member): &(Worker, Option<&Member>)) -> Vec<String> {
    let (has, used) = (worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default());
    let of = |used: u64, has: u64| format!("{} of {}", bytes_text(used), bytes_text(has));
    vec![
        worker.id.to_string(),
        member.map_or("-".into(), |member| member.address.clone()),
        if keeps_state(*member) { "kept".into() } else { "-".into() },
        status_name(worker.status()).into(),
        format!("{}m of {}m", used.cpu_milli, has.cpu_milli),
        of(used.memory_bytes, has.memory_bytes),
        of(used.disk_bytes, has.disk_bytes),
        worker.features.join(","),
    ]
}

fn counted_text(worker: &Worker) -> String {
    let one = |it: &Counted| format!("{} {} of {}", it.name, units_of(&worker.taken, &it.name).len(), it.count);
    if worker.counted.is_empty() { "-".into() } else { worker.counted.iter().map(one).collect::<Vec<_>>().join(", ") }
}

fn worker_json((worker, member): &(Worker, Option<&Member>)) -> serde_json::Value {
    let (has, used) = (worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default());
    let counted =
        |it: &Counted| (it.name.clone(), json!({ "count": it.count, "taken": units_of(&worker.taken, &it.name) }));
    json!({
        "id": worker.id,
        "address": member.map(|member| &member.address),
        "keeps_state": keeps_state(*member),
        "status": status_name(worker.status()),
        "drained": worker.drain_wanted,
        "disk_full": worker.is_disk_full,
        "epoch": worker.epoch,
        "renewed_ms": worker.renewed_ms,
        "features": worker.features,
        "resources": worker.counted.iter().map(counted).collect::<serde_json::Map<_, _>>(),
        "capacity": { "cpu_milli": has.cpu_milli, "memory_bytes": has.memory_bytes, "disk_bytes": has.disk_bytes },
        "used": { "cpu_milli": used.cpu_milli, "memory_bytes": used.memory_bytes, "disk_bytes": used.disk_bytes },
    })
}
