//! `cairn vm`: jobs that are virtual machines.

pub(crate) mod archive;
mod create;
pub(crate) mod network;
pub(crate) mod orders;
pub(crate) mod status;

use std::path::PathBuf;
use std::time::Duration;

use cairn_jobs::status::Health;
use cairn_jobs::worker::WorkerName;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Snapshot, Task, TypeRequest, VolumeOrder, Worker, WorkerStatus};
use cairn_model::rules::task::{current, is_ended};
use cairn_model::rules::vm;
use cairn_operate::job::verbs;
use cairn_operate::volume::orders::{execute, order};
use cairn_sdk::client::{Client, ClientError};
use cairn_sys::terminal::console::Keys;
use clap::Subcommand;
use serde::Serialize;

use self::create::{Create, Import};
use self::status::{SUSPENDED, find, list, status};
use crate::admin::volume::Exported;
use crate::job::service;
use crate::progress::Stderr;
use crate::task::printer::Selection;
use crate::task::show::show;
use crate::units::{bytes_text, time_text, whole};
use crate::{Connection, Failure, Output, job, output};

/// Interval between polls for a VM to power off.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The commands for virtual machines.
#[derive(Subcommand)]
pub enum VmCommand {
    /// Create a virtual machine, start it and wait until it runs
    #[command(after_help = "Examples:\n  \
        cairn vm create web --image debian-12.qcow2 --cpu 2 --memory 2Gi --disk 20Gi\n  \
        cairn vm create dev --image debian-12.qcow2 --ssh-key ann.pub --port 2222:22 --network lan")]
    Create(Box<Create>),
    /// List virtual machines
    List,
    /// Show a virtual machine: where it runs, its addresses, and why it does not run
    #[command(after_help = "Example:\n  cairn vm status web")]
    Status {
        /// Name of the virtual machine
        vm: String,
    },
    /// Print the console output of a virtual machine
    #[command(after_help = "Example:\n  cairn vm logs -f web")]
    Logs {
        /// Name of the virtual machine
        vm: String,
        /// Follow the console until the VM is off
        #[arg(short, long)]
        follow: bool,
        /// Start with this many lines from the end
        #[arg(long, value_name = "LINES", value_parser = whole::<usize>("number of lines", 0..=1_000_000))]
        tail: Option<usize>,
    },
    /// Attach to the console of a virtual machine; Ctrl-] detaches
    #[command(after_help = "Example:\n  cairn vm console web")]
    Console {
        /// Name of the virtual machine
        vm: String,
    },
    /// Power off a virtual machine and wait until it is off; its disk is kept
    #[command(after_help = "Example:\n  cairn vm stop web")]
    Stop {
        /// Name of the virtual machine
        vm: String,
        /// Cut the power at once; a suspended VM loses its saved memory
        #[arg(long)]
        force: bool,
    },
    /// Suspend a virtual machine and wait until its memory is saved to its disk
    #[command(after_help = "Example:\n  cairn vm suspend web")]
    Suspend {
        /// Name of the virtual machine
        vm: String,
    },
    /// Start a virtual machine that was stopped or suspended, and wait until it runs
    #[command(after_help = "Example:\n  cairn vm start web")]
    Start {
        /// Name of the virtual machine
        vm: String,
    },
    /// Save the memory and the disk of a running virtual machine as a named snapshot
    #[command(after_help = "Example:\n  cairn vm snapshot web before-upgrade")]
    Snapshot {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
    },
    /// List the snapshots of a virtual machine
    #[command(after_help = "Example:\n  cairn vm snapshots web")]
    Snapshots {
        /// Name of the virtual machine
        vm: String,
    },
    /// Roll a virtual machine back to a snapshot; later changes are lost
    ///
    /// A stopped VM stays stopped, and resumes from the snapshot when it is started.
    #[command(after_help = "Example:\n  cairn vm restore web before-upgrade")]
    Restore {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
        /// Restore only the disk of a stopped VM, which then boots
        #[arg(long)]
        disk_only: bool,
    },
    /// Remove a snapshot of a virtual machine
    #[command(after_help = "Example:\n  cairn vm forget web before-upgrade")]
    Forget {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
    },
    /// Move the volume of a virtual machine, with its snapshots, to another worker
    ///
    /// A running VM is powered off first, and starts again afterwards. If the move fails, it starts where it was.
    #[command(after_help = "Examples:\n  cairn vm move web --to w3\n  cairn vm move web --cancel")]
    Move {
        /// Name of the virtual machine
        vm: String,
        /// Name or id of the worker, as `cairn worker list` shows it [default: any that fits]
        #[arg(long, value_name = "WORKER")]
        to: Option<WorkerName>,
        /// Suspend a running VM instead of powering it off; both workers need the same CPU model
        #[arg(long)]
        suspend: bool,
        /// Cancel the move that is under way; the VM starts where it was
        #[arg(long, conflicts_with_all = ["to", "suspend"])]
        cancel: bool,
    },
    /// Write a stopped or suspended virtual machine to a file, with its disk and snapshots
    #[command(after_help = "Example:\n  cairn vm export web web.tar")]
    Export {
        /// Name of the virtual machine
        vm: String,
        /// File to create; it must not exist
        file: PathBuf,
    },
    /// Create a virtual machine from an exported one, start it and wait until it runs
    #[command(after_help = "Example:\n  cairn vm import web2 web.tar --port 2223:22")]
    Import(Import),
    /// Power a virtual machine off, and remove it with its disk
    #[command(after_help = "Example:\n  cairn vm delete web")]
    Delete {
        /// Name of the virtual machine
        vm: String,
    },
}

/// The state after `stop` or `suspend`.
#[derive(Serialize)]
struct StateView<'a> {
    name: &'a str,
    state: &'static str,
}

#[derive(Serialize)]
struct SnapshotView<'a> {
    name: &'a str,
    at_ms: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct SnapshotChanged<'a> {
    name: &'a str,
    snapshot: &'a str,
}

/// The result of `vm delete` and `network delete`.
#[derive(Serialize)]
struct Removed<'a> {
    name: &'a str,
    removed: bool,
}

impl VmCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        match self {
            Self::Create(create) => return create.run(connection).await,
            Self::List => {
                let mut all = Vec::new();
                for summary in cairn_operate::job::all(&client).await? {
                    if summary.spec.as_ref().and_then(vm::of).is_some() {
                        all.push(find(&client, &summary.spec.unwrap_or_default().name).await?);
                    }
                }
                list(connection, &client, &all).await?;
            }
            Self::Status { vm } => status(connection, &client, &find(&client, vm).await?).await?,
            Self::Logs { vm, follow, tail } => {
                let seen = find(&client, vm).await?;
                let latest = seen.reply.instances.iter().rev().find(|task| !task.attempts.is_empty());
                let task = seen.task().or(latest);
                let task = task.ok_or_else(|| Failure::Refused(format!("{vm} has not been started yet")))?;
                show(&client, TaskId(task.id), Selection { follow: *follow, tail: *tail, ..Selection::default() })
                    .await?;
            }
            Self::Console { vm } => console(&client, vm).await?,
            Self::Stop { vm, force } => {
                match (find(&client, vm).await?.state(), force) {
                    (_, true) => execute(&client, &Stderr, vm, order(Verb::PowerOff)).await?,
                    (SUSPENDED, false) => {
                        let text = format!("{vm} is suspended; start it first, or drop its memory with --force");
                        return Err(Failure::Refused(text));
                    }
                    (_, false) => drop(client.stop_job(vm, false).await?),
                }
                let (state, words) = match wait_until_off(&client, vm).await? {
                    true => ("off", format!("{vm} is off")),
                    false => ("silent", format!("{vm} will be powered off when its worker is back")),
                };
                let document = StateView { name: vm, state };
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{words}"));
            }
            Self::Suspend { vm } => {
                suspend(&client, vm).await?;
                let document = StateView { name: vm, state: "suspended" };
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{vm} is suspended"));
            }
            Self::Snapshots { vm } => {
                let all = orders::list_snapshots(&client, &find(&client, vm).await?).await?;
                let row = |one: &Snapshot| vec![one.name.clone(), time_text(one.at_ms), bytes_text(one.bytes)];
                match connection.output {
                    Output::Json => {
                        let views =
                            all.iter().map(|it| SnapshotView { name: &it.name, at_ms: it.at_ms, bytes: it.bytes });
                        output::json_list(views);
                    }
                    output => {
                        output::table(output, &["NAME", "TAKEN", "MEMORY"], &all.iter().map(row).collect::<Vec<_>>())
                    }
                }
            }
            Self::Snapshot { vm, name } | Self::Restore { vm, name, .. } | Self::Forget { vm, name } => {
                let (verb, what) = match self {
                    Self::Snapshot { .. } => (Verb::Snapshot, "saved snapshot"),
                    Self::Restore { .. } => (Verb::Restore, "restored snapshot"),
                    _ => (Verb::Forget, "removed snapshot"),
                };
                let disk_only = matches!(self, Self::Restore { disk_only: true, .. });
                let order = VolumeOrder { snapshot: name.clone(), disk_only, ..order(verb) };
                orders::change_snapshot(&client, &find(&client, vm).await?, order).await?;
                let words = format_args!("{vm}: {what} {name}");
                output::told(
                    connection.output,
                    &SnapshotChanged { name: vm, snapshot: name },
                    &[vm.clone(), name.clone()],
                    words,
                );
            }
            Self::Start { vm } => {
                find(&client, vm).await?;
                return job::change::conclude(connection, &client, &verbs::start(&client, &Stderr, vm).await?).await;
            }
            Self::Move { vm, to, suspend, cancel } => {
                find(&client, vm).await?;
                orders::move_or_cancel(
                    connection,
                    &client,
                    vm,
                    (crate::worker_names::optional_id(&client, to).await?, *suspend),
                    *cancel,
                )
                .await?;
            }
            Self::Export { vm, file } => {
                let bytes = archive::export(&client, vm, file).await?;
                let file = file.display().to_string();
                let document = Exported { name: vm, file: &file, bytes };
                let words = format_args!("{vm} is exported to {file} ({})", bytes_text(bytes));
                output::told(connection.output, &document, &[vm, &file], words);
            }
            Self::Import(import) => return import.run(connection).await,
            Self::Delete { vm } => {
                let home = find(&client, vm).await?.reply.job.map_or(0, |job| job.home);
                let is_offline = |worker: &Worker| worker.id == home && worker.status() == WorkerStatus::Offline;
                let is_offline = client.list_workers().await?.iter().any(is_offline);
                client.stop_job(vm, true).await?;
                let words = match wait_until_off(&client, vm).await? {
                    true if is_offline => {
                        let worker = crate::worker_names::title(&client, home).await;
                        format!("{vm} is removed; worker {worker} deletes its disk when it is back")
                    }
                    true => format!("{vm} is removed; its worker deletes its disk"),
                    false => format!("{vm} will be removed, with its disk, when its worker is back"),
                };
                let document = Removed { name: vm, removed: true };
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{words}"));
            }
        }
        Ok(0)
    }
}

async fn suspend(client: &Client, vm: &str) -> Result<(), Failure> {
    let seen = find(client, vm).await?;
    if seen.takes_orders() {
        execute(client, &Stderr, vm, order(Verb::Suspend)).await?;
        // The memory is saved, and QEMU is about to exit. Another client may start the VM again meanwhile.
        let attempt = |seen: &status::Seen| seen.reply.volume.as_ref().map_or(0, |volume| volume.attempt);
        loop {
            let now = find(client, vm).await?;
            let is_exiting = now.task().is_some_and(|task| service::health(task) == Health::Stopping);
            if !is_exiting || attempt(&now) != attempt(&seen) {
                return Ok(());
            }
            client.pause(POLL_INTERVAL).await;
        }
    }
    client.suspend_job(vm).await?;
    wait_until_off(client, vm).await?;
    match find(client, vm).await?.not_suspended() {
        Some(why) => Err(Failure::Refused(format!("{vm} was not suspended: {why}"))),
        None => Ok(()),
    }
}

/// Waits until a VM is off. Returns false if its worker is unreachable; the worker powers it off when it reconnects.
async fn wait_until_off(client: &Client, vm: &str) -> Result<bool, Failure> {
    verbs::report_unreachable(client, &Stderr, vm).await?;
    loop {
        let reply = client.get_job(vm).await?;
        let is_on = |task: &Task| !is_ended(task) && service::health(task) != Health::Unreachable;
        if !reply.instances.iter().any(is_on) {
            return Ok(reply.instances.iter().all(is_ended));
        }
        if reply.job.is_some_and(|job| !job.stopped) {
            return Err(Failure::Refused(format!("another command has started {vm} again; see: cairn vm status {vm}")));
        }
        client.pause(POLL_INTERVAL).await;
    }
}

/// Prints the console and forwards terminal input to it.
async fn console(client: &Client, vm: &str) -> Result<(), Failure> {
    let seen = find(client, vm).await?;
    let running = seen.task().and_then(|task| Some((task.id, current(task)?.token)));
    let off = || Failure::Refused(format!("{vm} is not running; see: cairn vm status {vm}"));
    let (task, token) = running.ok_or_else(off)?;
    tell!("this is the console of {vm}; Ctrl-] leaves it");
    let mut keys = Keys::take().map_err(|error| Failure::Refused(format!("read the terminal: {error}")))?;
    let typed = async {
        while let Some(keys) = keys.next().await {
            match client.type_keys(TypeRequest { task, token, keys }).await {
                Ok(()) => {}
                Err(ClientError::Invalid(_)) => return Err(off()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    };
    let recent = Selection { follow: true, tail: Some(20), ..Selection::default() };
    tokio::select! {
        biased;
        typed = typed => typed,
        shown = show(client, TaskId(task), recent) => shown,
    }
}
