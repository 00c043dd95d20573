//! `cairn vm`: jobs that are virtual machines.

pub(super) mod spec;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::spec::{DEFAULT_MEMORY, VmSpec};
use super::job::{self, newest, service};
use super::output;
use super::task::DEFAULT_CPU;
use super::task::follow::show;
use super::units::{Amount, bytes, bytes_text, cpu, memory, time_text, whole};
use super::{Connection, Failure, Output};
use crate::client::{Client, ClientError};
use crate::ids::TaskId;
use crate::limits::GUEST_CPUS_MAX;
use crate::os::terminal::console::Keys;
use crate::proto::v1::{
    File, GetJobReply, GuestPort, JobSpec, JobStep, Port, Resources, Service, Snapshot, SnapshotsRequest, Task,
    TaskOptions, TaskPhase, TaskSpec, TypeRequest, exit::Reason, get_task::By, snapshots_request::Order,
};
use crate::state::task::{current, is_ended};
use crate::state::vm;

/// Interval between polls for a VM to power off.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The commands for virtual machines.
#[derive(Subcommand)]
pub enum VmCommand {
    /// Create a virtual machine, start it and wait until it runs
    Create(Box<Create>),
    /// List virtual machines
    List,
    /// Show a virtual machine: where it runs, its addresses, and why it does not run
    Status {
        /// Name of the virtual machine
        vm: String,
    },
    /// Print the console output of a virtual machine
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
    Console {
        /// Name of the virtual machine
        vm: String,
    },
    /// Power off a virtual machine and wait until it is off; its disk is kept
    Stop {
        /// Name of the virtual machine
        vm: String,
    },
    /// Suspend a virtual machine and wait until its memory is saved to its disk
    Suspend {
        /// Name of the virtual machine
        vm: String,
    },
    /// Start a virtual machine that was stopped or suspended, and wait until it runs
    Start {
        /// Name of the virtual machine
        vm: String,
    },
    /// Save the memory and the disk of a running virtual machine as a named snapshot
    Snapshot {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
    },
    /// List the snapshots of a running virtual machine
    Snapshots {
        /// Name of the virtual machine
        vm: String,
    },
    /// Roll a running virtual machine back to a snapshot; later changes are lost
    Restore {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
    },
    /// Remove a snapshot of a running virtual machine
    Forget {
        /// Name of the virtual machine
        vm: String,
        /// Name of the snapshot
        name: String,
    },
    /// Power a virtual machine off, and remove it with its disk
    Delete {
        /// Name of the virtual machine
        vm: String,
    },
}

/// Options of `cairn vm create`.
#[derive(Args)]
pub struct Create {
    /// Name: at most 63 lower-case letters, digits or -
    name: String,
    /// Disk image to boot from, qcow2 or raw; the file is copied
    #[arg(long, value_name = "FILE")]
    image: Option<PathBuf>,
    /// Kernel to boot instead of the image's boot loader
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Initial ramdisk for the kernel
    #[arg(long, value_name = "FILE", requires = "kernel")]
    initrd: Option<PathBuf>,
    /// Command line for the kernel
    #[arg(long, value_name = "TEXT", requires = "kernel", allow_hyphen_values = true)]
    append: Option<String>,
    /// Number of virtual CPUs
    #[arg(long, default_value = "1", value_parser = whole::<u32>("number of CPUs", 1..=GUEST_CPUS_MAX.into()))]
    cpu: u32,
    /// Memory: 512Mi or 2Gi [default: 512Mi]
    #[arg(long, value_parser = memory)]
    memory: Option<u64>,
    /// Size of the disk [default: that of the image]
    #[arg(long, value_parser = bytes, requires = "image")]
    disk: Option<u64>,
    /// Forward a port of the worker to a port of the VM, such as 2222:22; 0 picks a free worker port; repeatable
    #[arg(long = "port", value_name = "PORT:GUEST PORT", value_parser = port)]
    ports: Vec<(u32, u32)>,
    /// User that cloud-init creates in the VM, with root access [default: the image's own]
    #[arg(long, value_name = "NAME", requires = "image")]
    guest_user: Option<String>,
    /// File with an authorized SSH public key; repeatable
    #[arg(long = "ssh-key", value_name = "FILE", requires = "image")]
    ssh_keys: Vec<String>,
    /// CPUs to reserve on the worker: 2, 0.5 or 500m [default: 100m]
    #[arg(long, value_parser = cpu)]
    reserve_cpu: Option<u64>,
    /// Feature that the worker must have; repeatable
    #[arg(long = "feature")]
    features: Vec<String>,
}

fn port(text: &str) -> Result<(u32, u32), String> {
    let number = |text: &str, least: u16| text.parse::<u16>().ok().filter(|number| *number >= least).map(u32::from);
    let pair = text.split_once(':').and_then(|(outer, inner)| Some((number(outer, 0)?, number(inner, 1)?)));
    pair.ok_or_else(|| format!("{text:?}: write a port of the worker and a port of the VM, such as 2222:22"))
}

/// Names a port after its well-known service.
fn port_name(number: u32) -> String {
    match number {
        22 => "ssh".into(),
        80 => "http".into(),
        443 => "https".into(),
        number => format!("port-{number}"),
    }
}

impl Create {
    async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        if client.get_job(&self.name).await?.job.is_some() {
            let text = format!("job {0} already exists; see: cairn job status {0}", self.name);
            return Err(Failure::Refused(text));
        }
        let vm = VmSpec {
            image: self.image.clone(),
            kernel: self.kernel.clone(),
            initrd: self.initrd.clone(),
            append: self.append.clone().unwrap_or_default(),
            cpu: Some(self.cpu),
            disk: self.disk.map(|bytes| Amount::Text(bytes.to_string())),
            user: self.guest_user.clone().unwrap_or_default(),
            ssh_keys: self.ssh_keys.clone(),
        };
        let resources = Resources {
            cpu_milli: self.reserve_cpu.unwrap_or(DEFAULT_CPU),
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY),
            disk_bytes: 0,
        };
        let (features, resources) = (self.features.clone(), Some(resources));
        let mut task = TaskSpec { resources, features, ..TaskSpec::default() };
        let ports = self.ports.iter().map(|(outer, inner)| Port { name: port_name(*inner), number: *outer });
        let mut options = TaskOptions { ports: ports.collect(), ..TaskOptions::default() };
        let forwards = self.ports.iter().map(|(_, inner)| GuestPort { name: port_name(*inner), number: *inner });
        let sources = vm.settle((&mut task, &mut options), forwards.collect(), Path::new(""))?;
        let step = JobStep { task: Some(task), options: Some(options), ..JobStep::default() };
        let service = Some(Service { count: 1, ..Service::default() });
        let spec = JobSpec { name: self.name.clone(), steps: vec![step], service, ..JobSpec::default() };
        job::run(connection, spec, Some(0), &sources).await
    }
}

/// The state of a VM that resumes from saved memory.
const SUSPENDED: &str = "suspended";

/// The observed state of a VM.
struct Seen {
    spec: JobSpec,
    reply: GetJobReply,
}

impl Seen {
    fn task(&self) -> Option<&Task> {
        self.reply.instances.iter().rev().find(|task| !is_ended(task))
    }

    /// Why the last attempt did not end in a suspend; `None` if it did.
    fn not_suspended(&self) -> Option<String> {
        let attempts = self.reply.instances.iter().filter_map(|task| task.attempts.last());
        let exit = attempts.max_by_key(|attempt| attempt.token)?.exit.as_ref()?;
        match (exit.reason(), &*exit.message) {
            (Reason::Suspended, "") => None,
            (Reason::Suspended, why) => Some(why.to_owned()),
            (Reason::Stopped, _) => Some("it was off, or powering off".into()),
            _ => Some(crate::cli::task::exit_text(exit)),
        }
    }

    /// The state as one word.
    fn state(&self) -> &'static str {
        let is_suspended = self.reply.job.as_ref().is_some_and(|job| job.suspended) && self.not_suspended().is_none();
        let Some(task) = self.task() else { return if is_suspended { SUSPENDED } else { "off" } };
        match (service::health(task), task.phase()) {
            ("healthy", _) => "running",
            ("stopping", _) => "powering off",
            ("waiting" | "restarting", TaskPhase::Pending) if !task.attempts.is_empty() => "failed",
            (word, _) => word,
        }
    }
}

async fn find(client: &Client, name: &str) -> Result<Seen, Failure> {
    let reply = client.get_job(name).await?;
    let spec = newest(&reply);
    if vm::of(&spec).is_none() {
        return Err(Failure::Refused(format!("there is no virtual machine {name}; see: cairn vm list")));
    }
    Ok(Seen { spec, reply })
}

impl VmCommand {
    /// Runs the command and returns the exit status.
    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        match self {
            Self::Create(create) => return create.run(connection).await,
            Self::List => {
                let mut all = Vec::new();
                for summary in job::all(&client).await? {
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
                show(&client, TaskId(task.id), None, (*follow, *tail)).await?;
            }
            Self::Console { vm } => console(&client, vm).await?,
            Self::Stop { vm } => {
                if find(&client, vm).await?.state() == SUSPENDED {
                    return Err(Failure::Refused(format!("{vm} is suspended; start it first, or delete it")));
                }
                client.stop_job(vm, false).await?;
                let (state, words) = match wait_until_off(&client, vm).await? {
                    true => ("off", format!("{vm} is off")),
                    false => ("silent", format!("{vm} will be powered off when its worker is back")),
                };
                let document = json!({ "name": vm, "state": state });
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{words}"));
            }
            Self::Suspend { vm } => {
                find(&client, vm).await?;
                client.suspend_job(vm).await?;
                wait_until_off(&client, vm).await?;
                let seen = find(&client, vm).await?;
                if let Some(why) = seen.not_suspended() {
                    return Err(Failure::Refused(format!("{vm} was not suspended: {why}")));
                }
                let document = json!({ "name": vm, "state": "suspended" });
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{vm} is suspended"));
            }
            Self::Snapshots { vm } => {
                let all = snapshots(&client, vm, None).await?;
                let row = |one: &Snapshot| vec![one.name.clone(), time_text(one.at_ms), bytes_text(one.bytes)];
                match connection.output {
                    Output::Json => {
                        let one = |one: &Snapshot| json!({ "name": one.name, "at_ms": one.at_ms, "bytes": one.bytes });
                        output::json(&all.iter().map(one).collect());
                    }
                    output => {
                        output::table(output, &["NAME", "TAKEN", "MEMORY"], &all.iter().map(row).collect::<Vec<_>>())
                    }
                }
            }
            Self::Snapshot { vm, name } | Self::Restore { vm, name } | Self::Forget { vm, name } => {
                let (order, what) = match self {
                    Self::Snapshot { .. } => (Order::Save(name.clone()), "saved snapshot"),
                    Self::Restore { .. } => (Order::Load(name.clone()), "restored snapshot"),
                    _ => (Order::Delete(name.clone()), "removed snapshot"),
                };
                snapshots(&client, vm, Some(order)).await?;
                let words = format_args!("{vm}: {what} {name}");
                output::told(
                    connection.output,
                    &json!({ "name": vm, "snapshot": name }),
                    &[vm.clone(), name.clone()],
                    words,
                );
            }
            Self::Start { vm } => {
                let seen = find(&client, vm).await?;
                let version = seen.reply.job.as_ref().map_or(0, |job| job.version);
                return job::run(connection, seen.spec, Some(version), &Vec::new()).await;
            }
            Self::Delete { vm } => {
                find(&client, vm).await?;
                client.stop_job(vm, true).await?;
                let words = match wait_until_off(&client, vm).await? {
                    true => format!("{vm} is removed, with its disk"),
                    false => format!("{vm} will be removed, with its disk, when its worker is back"),
                };
                let document = json!({ "name": vm, "removed": true });
                output::told(connection.output, &document, std::slice::from_ref(vm), format_args!("{words}"));
            }
        }
        Ok(0)
    }
}

/// Runs a snapshot operation on a running VM.
async fn snapshots(client: &Client, vm: &str, order: Option<Order>) -> Result<Vec<Snapshot>, Failure> {
    let seen = find(client, vm).await?;
    let running = seen.task().and_then(|task| Some((task.id, current(task)?.token)));
    let off = || Failure::Refused(format!("{vm} is not running; start it first to access its snapshots"));
    let (task, token) = running.ok_or_else(off)?;
    Ok(client.snapshots(SnapshotsRequest { task, token, order }).await?)
}

/// Waits until a VM is off. Returns false if its worker is unreachable; the worker powers it off when it reconnects.
async fn wait_until_off(client: &Client, vm: &str) -> Result<bool, Failure> {
    service::tell_silent(client, vm).await?;
    loop {
        let reply = client.get_job(vm).await?;
        let is_on = |task: &Task| !is_ended(task) && service::health(task) != "silent";
        if !reply.instances.iter().any(is_on) {
            return Ok(reply.instances.iter().all(is_ended));
        }
        client.pause(POLL_INTERVAL).await;
    }
}

/// A VM's status, as text and as JSON.
struct Shown {
    row: Vec<String>,
    document: Value,
}

fn shown(seen: &Seen, hosts: &BTreeMap<u64, String>) -> Shown {
    let guest = vm::of(&seen.spec).cloned().unwrap_or_default();
    let attempt = seen.task().and_then(current);
    let worker = attempt.map(|attempt| attempt.worker);
    let address = seen.task().map_or("-".into(), |task| service::address(task, hosts));
    let since = attempt.map_or(0, |attempt| attempt.started_at_ms);
    let row = vec![
        seen.spec.name.clone(),
        seen.state().into(),
        worker.map_or("-".into(), |worker| worker.to_string()),
        address.clone(),
        guest.cpu.to_string(),
        bytes_text(guest.memory_bytes),
        if since > 0 { time_text(since) } else { "-".into() },
    ];
    let document = json!({
        "name": seen.spec.name,
        "state": seen.state(),
        "worker": worker,
        "address": address,
        "cpu": guest.cpu,
        "memory_bytes": guest.memory_bytes,
        "since_ms": since,
    });
    Shown { row, document }
}

const HEAD: [&str; 7] = ["NAME", "STATE", "WORKER", "ADDRESS", "CPU", "MEMORY", "SINCE"];

async fn list(connection: &Connection, client: &Client, all: &[Seen]) -> Result<(), Failure> {
    let hosts = service::hosts(client).await?;
    let all = all.iter().map(|seen| shown(seen, &hosts));
    match connection.output {
        Output::Json => output::json(&all.map(|one| one.document).collect()),
        output => output::table(output, &HEAD, &all.map(|one| one.row).collect::<Vec<_>>()),
    }
    Ok(())
}

async fn status(connection: &Connection, client: &Client, seen: &Seen) -> Result<(), Failure> {
    let Shown { row, mut document } = shown(seen, &service::hosts(client).await?);
    let guest = vm::of(&seen.spec).cloned().unwrap_or_default();
    let job = seen.reply.job.clone().unwrap_or_default();
    let mut why = String::new();
    if let Some(task) = seen.task() {
        why = client.get_task(By::Id(task.id)).await?.waiting_for;
        let cause = service::trouble(task);
        let separator = if why.is_empty() || cause.is_empty() { "" } else { "; last attempt: " };
        why = format!("{why}{separator}{cause}");
    }
    let name = |file: Option<&File>| file.map(|file| file.name.clone()).unwrap_or_default();
    let files = [("image", &guest.image), ("kernel", &guest.kernel), ("initrd", &guest.initrd)];
    let files = files.map(|(what, file)| (what, name(file.as_ref())));
    if connection.output == Output::Json {
        files.iter().for_each(|(what, name)| document[*what] = json!(name));
        (document["version"], document["home"], document["why"]) = (json!(job.version), json!(job.home), json!(why));
        output::json(&document);
        return Ok(());
    }
    output::table(connection.output, &HEAD, &[row]);
    if connection.output == Output::Table {
        let made = files.iter().filter(|(_, name)| !name.is_empty()).map(|(what, name)| format!("{what} {name}"));
        let home = if job.home > 0 { format!("; its disk is on worker {}", job.home) } else { String::new() };
        say!("\nmade from {}{home}", made.collect::<Vec<_>>().join(", "));
        if !why.is_empty() {
            say!("{why}");
        }
    }
    Ok(())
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
    tokio::select! {
        biased;
        typed = typed => typed,
        shown = show(client, TaskId(task), None, (true, Some(20))) => shown,
    }
}
