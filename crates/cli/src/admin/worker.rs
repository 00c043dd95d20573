//! `cairn worker`.

use std::time::Duration;

use cairn_model::ids::NodeId;
use cairn_model::limits::{KILL_GRACE_MAX, UPDATE_PATIENCE};
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    Counted, JobSummary, Member, MemberRole, Task, TaskPhase, Unplaceable, Worker, WorkerStatus,
};
use cairn_model::rules::member::is_server;
use cairn_model::rules::scheduling::units_of;
use cairn_model::rules::task::current;
use cairn_sdk::client::Client;
use clap::Subcommand;
use serde_json::json;

use crate::units::bytes_text;
use crate::{Connection, Failure, Output, job, output, task, units, vm};

/// Interval between polls of the instances left on a worker.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long all remaining instances must be unplaceable before `drain --wait` gives up.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// The commands for workers.
#[derive(Subcommand)]
pub enum WorkerCommand {
    /// List workers with their capacity and reservations
    List,
    /// Stop assigning tasks to a worker; its running tasks continue, and its services are moved
    Drain {
        /// Id of the worker, as `list` shows it
        #[arg(value_parser = units::member)]
        id: NodeId,
        /// Wait until no service runs on it any more; the exit status is 1 if one cannot be moved
        #[arg(long)]
        wait: bool,
        /// Move the volumes of its VMs to other workers, one after the other; the VMs start again there
        #[arg(long)]
        move_volumes: bool,
    },
    /// Assign tasks to a drained worker again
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
                        if connection.output == Output::Table && workers.clone().any(|it| !it.0.counted.is_empty()) {
                            head.push("RESOURCES");
                            rows.iter_mut().zip(workers).for_each(|(row, (worker, _))| row.push(counted_text(worker)));
                        }
                        output::table(connection.output, &head, &rows);
                    }
                }
                return Ok(());
            }
            Self::Drain { id, .. } => (*id, WorkerStatus::Draining),
            Self::Resume { id } => (*id, WorkerStatus::Online),
        };
        client.set_worker_status(set.0, set.1).await?;
        if let Self::Drain { id, move_volumes: true, .. } = self
            && let Err(failure) = move_volumes(&client, *id).await
        {
            remaining(&client, *id).await?.stuck.iter().for_each(|line| tell!("warning: {line}"));
            return Err(failure);
        }
        match self {
            Self::Drain { id, wait: true, .. } => wait_moved(&client, *id).await?,
            Self::Drain { id, .. } => {
                remaining(&client, *id).await?.stuck.iter().for_each(|line| tell!("warning: {line}"))
            }
            Self::List | Self::Resume { .. } => {}
        }
        let (id, status) = (set.0, status_name(set.1));
        let document = json!({ "id": id.0, "status": status });
        output::told(connection.output, &document, &[&id.to_string(), status], format_args!("worker {id} is {status}"));
        Ok(())
    }
}

/// Moves every volume off a worker. One that cannot be moved does not keep the others there.
async fn move_volumes(client: &Client, id: NodeId) -> Result<(), Failure> {
    let mut left = Vec::new();
    for (name, _) in super::volume::on_worker(client, id).await? {
        match vm::orders::move_volume(client, &name, 0, false).await {
            Ok(home) => tell!("the volume of {name} is on worker {home}"),
            Err(failure) => {
                tell!("{failure}");
                left.push(name);
            }
        }
    }
    match left.is_empty() {
        true => Ok(()),
        false => Err(Failure::Refused(format!(
            "worker {id} is draining, and keeps the volumes of {}; its VMs are powered off until they are moved, \
             or until: cairn worker resume {id}",
            left.join(", ")
        ))),
    }
}

/// The instances that are still on a draining worker.
#[derive(Default)]
struct Remaining {
    names: Vec<String>,
    /// The reason for each instance that cannot be moved.
    stuck: Vec<String>,
    /// How many belong to services on all workers, and leave after the others.
    last: usize,
}

async fn remaining(client: &Client, id: NodeId) -> Result<Remaining, Failure> {
    let mut remaining = Remaining::default();
    for JobSummary { job, spec, .. } in job::all(client).await? {
        let Some((job, spec)) = job.zip(spec).filter(|(_, spec)| spec.service.is_some()) else { continue };
        let is_there = |task: &Task| current(task).is_some_and(|attempt| attempt.worker == id.0);
        let (there, others): (Vec<_>, Vec<_>) =
            client.get_job(&job.name).await?.instances.into_iter().partition(is_there);
        remaining.names.extend(there.iter().map(|task| task::name(task).to_owned()));
        if spec.service.as_ref().is_some_and(|service| service.on_all_workers) {
            remaining.last += there.len();
            continue;
        }
        // A VM is powered off instead.
        if there.is_empty() || job.stopped || cairn_model::rules::vm::of(&spec).is_some() {
            continue;
        }
        let unplaceable = job::plan::placement(client, &spec).await?.unwrap_or_default().unplaceable;
        let line =
            |it: &Unplaceable| format!("{}/{} cannot be moved, and keeps running: {}", job.name, it.place, it.why);
        remaining.stuck.extend(unplaceable.iter().filter(|it| it.stays_on == id.0).map(line));
        remaining.stuck.extend(stuck_versions(client, &there, &others).await?);
    }
    Ok(remaining)
}

/// Why instances that are kept for their runs cannot leave. A plan covers only the newest version.
async fn stuck_versions(client: &Client, there: &[Task], others: &[Task]) -> Result<Vec<String>, Failure> {
    let program =
        |task: &Task| task.instance.as_ref().filter(|it| it.retired_ms > 0 && it.program != 0).map(|it| it.program);
    let mut lines = Vec::new();
    for successor in others.iter().filter(|task| task.phase() == TaskPhase::Pending && program(task).is_some()) {
        let why = client.get_task(By::Id(successor.id)).await?.waiting_for;
        let kept = there.iter().filter(|task| program(task) == program(successor) && !task.stop_wanted);
        lines.extend(
            kept.map(|it| format!("{} of an old version has runs, and cannot be moved: {why}", task::name(it))),
        );
    }
    Ok(lines)
}

/// Waits until no service has an instance on a worker, and reports those that remain.
async fn wait_moved(client: &Client, id: NodeId) -> Result<(), Failure> {
    let (mut told, mut unchanged) = (Vec::new(), Duration::ZERO);
    // Other instances may be about to free the room that seems to be missing.
    let mut stuck_for = Duration::ZERO;
    loop {
        let Remaining { names, stuck, last } = remaining(client, id).await?;
        if names.is_empty() {
            return Ok(());
        }
        let is_draining = |worker: &Worker| worker.id == id.0 && worker.drain_wanted;
        if !client.list_workers().await?.iter().any(is_draining) {
            return Err(Failure::Refused(format!("worker {id} was resumed, and keeps {}", names.join(", "))));
        }
        let is_stuck = !stuck.is_empty() && stuck.len() + last >= names.len();
        stuck_for = if is_stuck { stuck_for + POLL_INTERVAL } else { Duration::ZERO };
        unchanged = if names == told { unchanged + POLL_INTERVAL } else { Duration::ZERO };
        if stuck_for >= STUCK_AFTER || unchanged >= UPDATE_PATIENCE + KILL_GRACE_MAX {
            stuck.iter().for_each(|line| tell!("{line}"));
            let text = format!("worker {id} is draining, and still runs {}; see: cairn job status", names.join(", "));
            return Err(Failure::Refused(text));
        }
        if names != told {
            tell!("still on worker {id}: {}", names.join(", "));
            told = names;
        }
        client.pause(POLL_INTERVAL).await;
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
        "epoch": worker.epoch,
        "renewed_ms": worker.renewed_ms,
        "features": worker.features,
        "resources": worker.counted.iter().map(counted).collect::<serde_json::Map<_, _>>(),
        "capacity": { "cpu_milli": has.cpu_milli, "memory_bytes": has.memory_bytes, "disk_bytes": has.disk_bytes },
        "used": { "cpu_milli": used.cpu_milli, "memory_bytes": used.memory_bytes, "disk_bytes": used.disk_bytes },
    })
}
