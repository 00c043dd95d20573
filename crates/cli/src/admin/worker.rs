//! `cairn worker`.

use std::collections::BTreeMap;

use cairn_jobs::worker::WorkerName;
pub(super) use cairn_jobs::worker::status_name;
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Counted, DeclareDead, FreeCachesReply, Member, Resources, Worker, WorkerStatus, reply};
use cairn_model::rules::member::is_server;
use cairn_model::rules::scheduling::{self, units_of};
use cairn_model::rules::task;
use cairn_sdk::client::Client;
use clap::{Args, Subcommand};
use serde::Serialize;

use super::host_path::{Access, PathOfWorker, PathView};
use crate::progress::Stderr;
use crate::units::bytes_text;
use crate::worker_names::{Listed, all, find, id_of, title};
use crate::{Connection, Failure, Output, output};

const HEAD: [&str; 10] = ["ID", "NAME", "ADDRESS", "STATE", "STATUS", "CPU", "MEMORY", "DISK", "FEATURES", "RESOURCES"];

/// The commands for workers.
#[derive(Subcommand)]
pub enum WorkerCommand {
    /// List workers with their capacity and reservations
    List,
    /// Show a worker and its tasks
    #[command(after_help = "Example:\n  cairn worker status w2")]
    Status {
        /// Name or id of the worker
        worker: WorkerName,
    },
    /// Stop assigning tasks to a worker, move its services away, and power its VMs off
    ///
    /// Its running tasks continue, and so do instances with volumes. With --move-volumes, those and the VMs move to other workers.
    ///
    /// The cluster goes on with a drain, also on a worker that is offline or restarts, until the worker is resumed.
    /// Ctrl-C only stops waiting.
    #[command(after_help = "Examples:\n  \
        cairn worker drain w2 --wait\n  \
        cairn worker drain w2 --move-volumes --wait-tasks")]
    Drain(Drain),
    /// Assign tasks to a drained worker again, and cancel the moves of its drain
    #[command(after_help = "Example:\n  cairn worker resume w2")]
    Resume {
        /// Name or id of the worker, as `list` shows it
        worker: WorkerName,
    },
    /// Declare that an offline worker's machine is off, so that its tasks with `disconnect` can start elsewhere
    ///
    /// If the machine is only cut off from the cluster, those tasks run twice at the same time. Turn it off first.
    #[command(after_help = "Examples:\n  cairn worker declare-dead w2\n  cairn worker declare-dead w2 --yes")]
    DeclareDead {
        /// Name or id of the worker; the id, if it was removed
        worker: WorkerName,
        /// Confirm that the machine is off. Without this, the command only lists the tasks, and exits with 1
        #[arg(long)]
        yes: bool,
    },
    /// Let the containers of a namespace mount a path of a worker, and all below it
    ///
    /// A job that mounts the path runs only on workers that allow it. Cairn neither moves nor backs up those files.
    #[command(after_help = "Example:\n  cairn worker allow-path nas /srv/media --for shop --read-only")]
    AllowPath {
        #[command(flatten)]
        path: PathOfWorker,
        /// Allow only read-only mounts
        #[arg(long)]
        read_only: bool,
    },
    /// Undo allow-path
    #[command(after_help = "Example:\n  cairn worker revoke-path nas /srv/media --for shop")]
    RevokePath(PathOfWorker),
    /// Delete the images and artifacts that nothing uses from a worker's disk
    ///
    /// A worker also does this by itself when it needs the space. What was used in the last five minutes stays.
    #[command(after_help = "Example:\n  cairn worker prune w2")]
    Prune {
        /// Name or id of the worker
        worker: WorkerName,
    },
    /// Print the certificate of the CA that issues workers' certificates, for scrapers of their metrics
    Ca,
    /// Remove a worker permanently; its node exits, and its volumes are not deleted
    #[command(after_help = "Example:\n  cairn worker delete w2")]
    Delete {
        /// Name or id of the worker
        worker: WorkerName,
    },
}

/// The arguments of `drain`.
#[derive(Args)]
pub struct Drain {
    /// Name or id of the worker, as `list` shows it
    worker: WorkerName,
    /// Wait until no service runs on it any more, and name the tasks that do; the exit status is 1 if one cannot be moved
    #[arg(long)]
    wait: bool,
    /// Like --wait, and also wait until its tasks and the steps of jobs have ended
    #[arg(long)]
    wait_tasks: bool,
    /// Move the volumes of its VMs and services to other workers, and wait for that; each runs until its own turn
    #[arg(long)]
    move_volumes: bool,
}

fn list(output: Output, workers: &[Listed]) {
    let columns = HEAD.len() - usize::from(workers.iter().all(|it| it.0.counted.is_empty()));
    match output {
        Output::Json => output::json_list(workers.iter().map(WorkerView::new)),
        Output::Simple => workers.iter().for_each(|it| output::simple(&worker_row(it))),
        Output::Table => output::table(output, &HEAD[..columns], &workers.iter().map(table_row).collect::<Vec<_>>()),
    }
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    worker: WorkerView<'a>,
    tasks: &'a [&'a str],
}

async fn status(client: &Client, name: &WorkerName, output: Output) -> Result<(), Failure> {
    let found = find(client, name).await?;
    let tasks = crate::task::list(&client.in_namespace("")).await?;
    let tasks: Vec<&str> =
        tasks.iter().filter(|it| task::current(it).is_some_and(|it| it.worker == found.0.id)).map(task::name).collect();
    let document = StatusView { worker: WorkerView::new(&found), tasks: &tasks };
    output::one(
        output,
        &document,
        &[&HEAD[..], &["TASKS"]].concat(),
        &[table_row(&found), vec![tasks.join(" ")]].concat(),
    );
    for it in found.0.host_paths.iter().filter(|_| output == Output::Table) {
        say!("path {} is allowed for {}{}", it.path, it.namespace, if it.is_read_only { ", read-only" } else { "" });
    }
    Ok(())
}

#[derive(Serialize)]
struct DeclaredDead {
    id: u64,
    ended_attempts: u64,
}

async fn declare_dead(client: &Client, id: NodeId, is_confirmed: bool, output: Output) -> Result<(), Failure> {
    let worker = title(client, id.0).await;
    if !is_confirmed {
        let tasks = super::cluster::held_tasks(client, id).await?;
        if tasks.is_empty() {
            return Err(Failure::Refused(format!(
                "no task that you may view has `disconnect` and is on worker {worker}"
            )));
        }
        return Err(Failure::Refused(format!(
            "these tasks may still run on worker {worker}: {}. If its machine is only cut off from the cluster, they will run \
             twice at the same time. Make sure that the machine is off, and repeat the command with --yes",
            tasks.join(", ")
        )));
    }
    let request = DeclareDead { worker: id.0, ..DeclareDead::default() };
    let reply::Kind::DeclareDead(reply) = client.execute(Kind::DeclareDead(request)).await? else {
        return Err(Failure::Refused("the member has sent a reply of another kind".into()));
    };
    let ended = reply.ended;
    output::told(
        output,
        &DeclaredDead { id: id.0, ended_attempts: ended },
        &[id.to_string(), ended.to_string()],
        format_args!("worker {worker} is declared dead; attempts ended: {ended}"),
    );
    Ok(())
}

#[derive(Serialize)]
struct Pruned {
    id: u64,
    freed_bytes: u64,
    recent_bytes: u64,
}

async fn prune(client: &Client, worker: Worker, output: Output) -> Result<(), Failure> {
    let (id, title) = (worker.id, scheduling::title(&worker));
    if worker.understands < task::REPOSITORIES {
        return Err(Failure::Refused(format!("worker {title} has a version before 0.6; upgrade it first")));
    }
    let FreeCachesReply { freed_bytes, recent_bytes } = client.free_caches(id).await?;
    let mut words = format!("freed {} on worker {title}", bytes_text(freed_bytes));
    if recent_bytes > 0 {
        words += &format!("; {} were used in the last five minutes, and stay", bytes_text(recent_bytes));
    }
    let document = Pruned { id, freed_bytes, recent_bytes };
    output::told(output, &document, &[id.to_string(), freed_bytes.to_string()], format_args!("{words}"));
    Ok(())
}

/// The row for scripts, with what only people read.
fn table_row(listed @ (worker, _): &Listed) -> Vec<String> {
    let mut row = worker_row(listed);
    let is_offline = worker.status() == WorkerStatus::Offline;
    row[3] = shown_status(worker).into();
    row[3] += if is_offline && worker.drain_wanted { ", drained" } else { "" };
    row[3] += if !is_offline && worker.is_disk_full { ", disk full" } else { "" };
    row[3] += if is_suspect(worker) { ", not answering" } else { "" };
    row.insert(1, cairn_jobs::worker::name(worker).unwrap_or("-").into());
    row.push(counted_text(worker));
    row
}

/// The status in a table. A worker also drains by itself while its node shuts down. With `--keep-tasks` it then takes
/// a longer lease, and stops.
pub(super) fn shown_status(worker: &Worker) -> &'static str {
    match worker.status() {
        WorkerStatus::Draining if worker.lease_ms > 0 => "stopped",
        WorkerStatus::Draining if !worker.drain_wanted => "stopping",
        status => status_name(status),
    }
}

fn is_suspect(worker: &Worker) -> bool {
    worker.is_suspect && worker.status() != WorkerStatus::Offline
}

#[derive(Serialize)]
struct AuthorityView<'a> {
    certificate: &'a str,
}

#[derive(Serialize)]
struct StatusChanged {
    id: u64,
    status: &'static str,
}

impl WorkerCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let set = match self {
            Self::List => return all(&client).await.map(|workers| list(connection.output, &workers)),
            Self::Status { worker } => return status(&client, worker, connection.output).await,
            Self::DeclareDead { worker, yes } => {
                return declare_dead(&client, id_of(&client, worker).await?, *yes, connection.output).await;
            }
            Self::AllowPath { path, read_only } => {
                let access = if *read_only { Access::Read } else { Access::Write };
                return path.set(&client, access, connection.output).await;
            }
            Self::RevokePath(path) => return path.set(&client, Access::None, connection.output).await,
            Self::Prune { worker } => return prune(&client, find(&client, worker).await?.0, connection.output).await,
            Self::Ca => {
                let pem = client.authorities().await?.workers;
                match connection.output {
                    Output::Json => output::json(&AuthorityView { certificate: &pem }),
                    Output::Table | Output::Simple => say!("{}", pem.trim_end()),
                }
                return Ok(());
            }
            Self::Delete { worker } => {
                let (Worker { id, .. }, member) = find(&client, worker).await?;
                if keeps_state(member.as_ref()) {
                    return Err(Failure::Refused(format!(
                        "worker {} is a server too; to remove both: cairn cluster remove {id}",
                        title(&client, id).await
                    )));
                }
                return super::cluster::remove(&client, NodeId(id), connection.output).await;
            }
            Self::Drain(drain) => {
                let id = id_of(&client, &drain.worker).await?;
                let drain = cairn_operate::drain::Drain {
                    worker: id,
                    waits: drain.wait,
                    waits_for_tasks: drain.wait_tasks,
                    moves_volumes: drain.move_volumes,
                };
                drain.run(&client, &Stderr).await?;
                (id, WorkerStatus::Draining)
            }
            Self::Resume { worker } => {
                let id = id_of(&client, worker).await?;
                // A node that stops drains its worker, and takes a longer lease to keep its tasks.
                let is_stopped =
                    |it: &Worker| it.status() == WorkerStatus::Draining && it.lease_ms > 0 && !it.drain_wanted;
                if client.list_workers().await?.iter().any(|it| it.id == id.0 && is_stopped(it)) {
                    tell!(
                        "nothing has changed: this worker drains because its node was stopped. Start that, and it takes tasks again"
                    );
                    (id, WorkerStatus::Draining)
                } else {
                    client.set_worker_status(id, WorkerStatus::Online).await?;
                    (id, WorkerStatus::Online)
                }
            }
        };
        let (id, status) = (set.0, status_name(set.1));
        let worker = title(&client, id.0).await;
        if client.list_workers().await?.iter().any(|it| it.id == id.0 && it.status() == WorkerStatus::Offline) {
            tell!("worker {worker} is offline now; this takes effect when it is back");
        }
        let document = StatusChanged { id: id.0, status };
        output::told(
            connection.output,
            &document,
            &[&id.to_string(), status],
            format_args!("worker {worker} is {status}"),
        );
        Ok(())
    }
}

fn keeps_state(member: Option<&Member>) -> bool {
    member.is_some_and(is_server)
}

fn worker_row((worker, member): &Listed) -> Vec<String> {
    let (has, used) = (worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default());
    let of = |used: u64, has: u64| format!("{} of {}", bytes_text(used), bytes_text(has));
    vec![
        worker.id.to_string(),
        member.as_ref().map_or("-".into(), |member| member.address.clone()),
        if keeps_state(member.as_ref()) { "kept".into() } else { "-".into() },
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

#[derive(Serialize)]
struct WorkerView<'a> {
    id: u64,
    name: Option<&'a str>,
    address: Option<&'a str>,
    keeps_state: bool,
    status: &'static str,
    drained: bool,
    disk_full: bool,
    suspect: bool,
    epoch: u64,
    renewed_ms: u64,
    features: &'a [String],
    paths: Vec<PathView<'a>>,
    resources: BTreeMap<&'a str, CountedView<'a>>,
    capacity: ResourcesView,
    used: ResourcesView,
}

#[derive(Serialize)]
struct CountedView<'a> {
    count: u32,
    taken: &'a [u32],
}

#[derive(Serialize)]
struct ResourcesView {
    cpu_milli: u64,
    memory_bytes: u64,
    disk_bytes: u64,
}

impl<'a> WorkerView<'a> {
    fn new((worker, member): &'a Listed) -> Self {
        let resources = |resources: Option<Resources>| {
            let Resources { cpu_milli, memory_bytes, disk_bytes } = resources.unwrap_or_default();
            ResourcesView { cpu_milli, memory_bytes, disk_bytes }
        };
        let counted =
            |it: &'a Counted| (&*it.name, CountedView { count: it.count, taken: units_of(&worker.taken, &it.name) });
        Self {
            id: worker.id,
            name: cairn_jobs::worker::name(worker),
            address: member.as_ref().map(|member| &*member.address),
            keeps_state: keeps_state(member.as_ref()),
            status: status_name(worker.status()),
            drained: worker.drain_wanted,
            disk_full: worker.is_disk_full,
            suspect: is_suspect(worker),
            epoch: worker.epoch,
            renewed_ms: worker.renewed_ms,
            features: &worker.features,
            paths: worker.host_paths.iter().map(PathView::new).collect(),
            resources: worker.counted.iter().map(counted).collect(),
            capacity: resources(worker.capacity),
            used: resources(worker.used),
        }
    }
}
