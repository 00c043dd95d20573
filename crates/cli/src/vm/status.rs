//! The observed state of VMs: `cairn vm list` and `status`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use cairn_jobs::status::{Health, newest};
use cairn_model::problems;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::vm_status::State;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{File, GetJobReply, JobSpec, Manifest, Task, TaskPhase, VmStatus};
use cairn_model::rules::network::pool::mac;
use cairn_model::rules::task::{current, is_ended};
use cairn_model::rules::vm;
use cairn_sdk::client::Client;
use serde::Serialize;

use crate::job::service;
use crate::units::{bytes_text, time_text};
use crate::worker_names::{Titles, titles};
use crate::{Connection, Failure, Output, output};

/// The state of a VM that resumes from saved memory.
pub(super) const SUSPENDED: &str = "suspended";

/// The observed state of a VM.
pub(super) struct Seen {
    pub(super) spec: JobSpec,
    pub(super) reply: GetJobReply,
}

impl Seen {
    pub(super) fn task(&self) -> Option<&Task> {
        // A successor may be waiting for the end of the guest that still runs.
        self.reply.instances.iter().filter(|task| !is_ended(task)).max_by_key(|task| current(task).is_some())
    }

    pub(super) fn manifest(&self) -> Option<&Manifest> {
        self.reply.volume.as_ref()?.manifest.as_ref()
    }

    /// Whether orders go through the log. They do unless the cluster, the worker or the running shim is older.
    pub(super) fn takes_orders(&self) -> bool {
        self.reply.volume.as_ref().is_some_and(|volume| match volume.attempt {
            0 => volume.manifest.is_some() || !volume.orders.is_empty(),
            _ => volume.takes_orders,
        })
    }

    /// What the hypervisor of the current attempt has reported.
    fn hypervisor(&self) -> Option<&VmStatus> {
        self.task()?.instance.as_ref()?.vm.as_ref()
    }

    /// Why the running guest can reach its worker's loopback interface, unless its job allows that.
    fn exposure(&self) -> Option<String> {
        let is_running = self.task().is_some_and(|task| service::health(task) == Health::Healthy);
        let cause = match self.hypervisor() {
            _ if !is_running || vm::of(&self.spec)?.loopback => return None,
            Some(status) if status.is_isolated => return None,
            Some(_) => "its command adds a network",
            None if self.takes_orders() => return None,
            None => "its cluster or worker is older, or was when the VM started",
        };
        Some(format!("the guest may be able to reach its worker's loopback interface: {cause}"))
    }

    /// Why the last attempt did not end in a suspend; `None` if it did.
    pub(super) fn not_suspended(&self) -> Option<String> {
        let attempts = self.reply.instances.iter().filter_map(|task| task.attempts.last());
        let exit = attempts.max_by_key(|attempt| attempt.token)?.exit.as_ref()?;
        match (exit.reason(), &*exit.message) {
            (Reason::Suspended, "") => None,
            (Reason::Suspended, why) => Some(why.to_owned()),
            (Reason::Stopped, _) => Some("it was off, or powering off".into()),
            _ => Some(problems::exit_text(exit)),
        }
    }

    /// The state as one word.
    pub(super) fn state(&self) -> &'static str {
        let is_suspended = match self.manifest() {
            Some(manifest) => manifest.saved_memory().is_some(),
            None => self.reply.job.as_ref().is_some_and(|job| job.suspended) && self.not_suspended().is_none(),
        };
        let volume = self.reply.volume.as_ref().filter(|volume| volume.attempt == 0);
        if volume.and_then(|volume| volume.orders.first()).is_some_and(|order| order.verb() == Verb::Move) {
            return "moving";
        }
        let Some(task) = self.task() else { return if is_suspended { SUSPENDED } else { "off" } };
        let has_failed_a_check = task.instance.as_ref().is_some_and(|instance| !instance.trouble.is_empty());
        let is_starting = !has_failed_a_check || self.hypervisor().is_none_or(|it| it.state() == State::Starting);
        match (service::health(task), task.phase()) {
            (Health::Healthy | Health::Unhealthy, _)
                if self.hypervisor().is_some_and(|it| it.state() == State::Paused) =>
            {
                "paused"
            }
            (Health::Unhealthy, _) if self.takes_orders() && is_starting => "starting",
            (Health::Healthy, _) => "running",
            (Health::Stopping, _) => "powering off",
            (Health::Waiting | Health::Restarting, TaskPhase::Pending) if !task.attempts.is_empty() => "failed",
            (health, _) => health.name(),
        }
    }
}

pub(super) async fn find(client: &Client, name: &str) -> Result<Seen, Failure> {
    let reply = client.get_job(name).await?;
    let spec = newest(&reply);
    if vm::of(&spec).is_none() {
        return Err(Failure::Refused(format!("there is no virtual machine {name}; see: cairn vm list")));
    }
    Ok(Seen { spec, reply })
}

/// A VM as `list` shows it.
#[derive(Serialize)]
struct VmView<'a> {
    name: &'a str,
    state: &'static str,
    worker: Option<u64>,
    address: String,
    cpu: u32,
    memory_bytes: u64,
    since_ms: u64,
    driver: &'static str,
    network: Option<&'a str>,
    private_address: Option<Ipv4Addr>,
}

impl<'a> VmView<'a> {
    fn new(seen: &'a Seen, hosts: &BTreeMap<u64, String>) -> Self {
        let guest = vm::of(&seen.spec).cloned().unwrap_or_default();
        let attempt = seen.task().and_then(current);
        let interface = seen.reply.interface.as_ref();
        Self {
            name: &seen.spec.name,
            state: seen.state(),
            worker: attempt.map(|attempt| attempt.worker),
            address: seen.task().map_or("-".into(), |task| service::address(task, hosts)),
            cpu: guest.cpu,
            memory_bytes: guest.memory_bytes,
            since_ms: attempt.map_or(0, |attempt| attempt.started_at_ms),
            driver: guest.driver_name(),
            network: interface.map(|it| &*it.network),
            private_address: interface.map(|it| it.ip()),
        }
    }

    fn row(&self, output: Output, title: Titles<'_>) -> Vec<String> {
        let addresses = match self.private_address {
            Some(private) if self.address == "-" => private.to_string(),
            Some(private) => format!("{private} {}", self.address),
            None => self.address.clone(),
        };
        vec![
            self.name.into(),
            output::cell(output, self.state),
            self.worker.map_or("-".into(), title),
            addresses,
            self.cpu.to_string(),
            bytes_text(self.memory_bytes),
            if self.since_ms > 0 { time_text(self.since_ms) } else { "-".into() },
        ]
    }
}

const HEAD: [&str; 7] = ["NAME", "STATE", "WORKER", "ADDRESS", "CPU", "MEMORY", "SINCE"];

pub(super) async fn list(connection: &Connection, client: &Client, all: &[Seen]) -> Result<(), Failure> {
    let hosts = service::hosts(client).await?;
    let title = titles(client, connection.output).await;
    let all = all.iter().map(|seen| VmView::new(seen, &hosts));
    match connection.output {
        Output::Json => output::json_list(all),
        output => output::table(output, &HEAD, &all.map(|one| one.row(output, &title)).collect::<Vec<_>>()),
    }
    Ok(())
}

#[derive(Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    vm: VmView<'a>,
    image: String,
    kernel: String,
    initrd: String,
    version: u64,
    home: u64,
    why: String,
    last_failure: Option<String>,
    kvm: Option<bool>,
    isolated: Option<bool>,
    unreached: Option<String>,
    machine: Option<&'a String>,
    volume: String,
    generation: Option<u64>,
    disk_bytes: Option<u64>,
}

pub(super) async fn status(connection: &Connection, client: &Client, seen: &Seen) -> Result<(), Failure> {
    let title = titles(client, connection.output).await;
    let view = VmView::new(seen, &service::hosts(client).await?);
    let guest = vm::of(&seen.spec).cloned().unwrap_or_default();
    let job = seen.reply.job.clone().unwrap_or_default();
    let mut why = String::new();
    if let Some(task) = seen.task() {
        why = client.get_task(By::Id(task.id)).await?.waiting_for;
        let cause = service::trouble(task);
        let separator = if why.is_empty() || cause.is_empty() { "" } else { "; last attempt: " };
        why = format!("{why}{separator}{cause}");
    }
    if let Some(status) = seen.hypervisor().filter(|status| status.state() == State::Paused) {
        why.clone_from(&status.cause);
    }
    why = seen
        .reply
        .volume
        .as_ref()
        .and_then(|volume| cairn_operate::volume::orders::pending(volume, &title))
        .unwrap_or(why);
    let exits = seen.reply.instances.iter().flat_map(|task| &task.attempts).filter(|attempt| attempt.exit.is_some());
    let last_failure = exits.max_by_key(|attempt| attempt.token).and_then(|attempt| {
        let exit = attempt.exit.as_ref().filter(|exit| !exit.message.is_empty() && !why.contains(&exit.message))?;
        Some(format!("{}, {}", time_text(attempt.ended_at_ms), problems::exit_text(exit)))
    });
    let uses_kvm = seen.hypervisor().map(|status| status.uses_kvm);
    let unreached = seen.hypervisor().map(|status| status.unreached.clone()).filter(|why| !why.is_empty());
    let machine = seen.manifest().and_then(|manifest| Some(&manifest.shape.as_ref()?.machine));
    let name = |file: Option<&File>| file.map(|file| file.name.clone()).unwrap_or_default();
    let files = [("image", &guest.image), ("kernel", &guest.kernel), ("initrd", &guest.initrd)];
    let files = files.map(|(what, file)| (what, name(file.as_ref())));
    if connection.output == Output::Json {
        let [image, kernel, initrd] = files.map(|(_, name)| name);
        output::json(&StatusView {
            vm: view,
            image,
            kernel,
            initrd,
            version: job.version,
            home: job.home,
            why,
            last_failure,
            kvm: uses_kvm,
            isolated: seen.hypervisor().map(|status| status.is_isolated),
            unreached,
            machine,
            volume: job.volume,
            generation: seen.manifest().map(|manifest| manifest.generation),
            disk_bytes: seen.manifest().map(|manifest| manifest.disk_bytes),
        });
        return Ok(());
    }
    output::table(connection.output, &HEAD, &[view.row(connection.output, &title)]);
    if connection.output == Output::Table {
        let made = files.iter().filter(|(_, name)| !name.is_empty()).map(|(what, name)| format!("{what} {name}"));
        let home = if job.home > 0 { format!("; its disk is on worker {}", title(job.home)) } else { String::new() };
        let of_worker =
            [("rootfs", guest.uses_worker_rootfs()), ("kernel", guest.is_firecracker() && guest.kernel.is_none())];
        let made = made.chain(of_worker.iter().filter(|it| it.1).map(|(what, _)| format!("its worker's {what}")));
        let network = seen
            .reply
            .interface
            .as_ref()
            .map(|it| format!("network {}: {}/{}, MAC {}", it.network, it.ip(), it.prefix_length, mac(it.ip())));
        say!("\nmade from {}{home}", made.collect::<Vec<_>>().join(", "));
        let disk = seen.manifest().map(|it| format!("volume {}: a disk of {}", job.volume, bytes_text(it.disk_bytes)));
        let cpu = uses_kvm.map(|kvm| if kvm { "runs under KVM" } else { "runs without KVM: its CPU is emulated" });
        let lines = [
            disk,
            network,
            unreached,
            cpu.map(|cpu| machine.map_or(cpu.into(), |machine| format!("{machine}; {cpu}"))),
            guest.loopback.then(|| "the guest may reach its worker's loopback interface".into()),
            seen.exposure(),
            last_failure.map(|failure| format!("last attempt: {failure}")),
            Some(why).filter(|why| !why.is_empty()),
        ];
        lines.into_iter().flatten().for_each(|line| say!("{line}"));
    }
    Ok(())
}

/// Warns if the guest of a running VM can reach its worker's loopback interface, although its job does not ask for that.
pub(crate) async fn warn_if_exposed(client: &Client, name: &str) -> Result<(), Failure> {
    if let Some(why) = find(client, name).await?.exposure() {
        tell!("warning: {why}");
    }
    Ok(())
}
