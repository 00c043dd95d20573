//! `cairn vm create` and `import`.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use cairn_jobs::file::task::DEFAULT_CPU;
use cairn_jobs::file::vm::{DEFAULT_MEMORY, VmSpec};
use cairn_model::limits::GUEST_CPUS_MAX;
use cairn_model::proto::v1::{
    Guest, GuestPort, JobSpec, JobStep, Port, Resources, Service, Shape, TaskOptions, TaskSpec,
};
use cairn_model::rules::vm::{DRIVER, FIRECRACKER};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};

use super::archive;
use crate::package::Beside;
use crate::task::placement::Placement;
use crate::units::{Amount, bytes, cpu, memory, whole};
use crate::{Connection, Failure, job};

/// Options of `cairn vm create`.
#[derive(Args)]
#[command(group = ArgGroup::new("contents").args(["image", "volume", "driver"]).multiple(true))]
#[command(group = ArgGroup::new("direct").args(["kernel", "driver"]).multiple(true))]
pub struct Create {
    /// Name: at most 63 lower-case letters, digits or -
    name: String,
    /// Hypervisor [default: qemu]
    #[arg(long, value_parser = [DRIVER, FIRECRACKER])]
    driver: Option<String>,
    /// Disk image to boot from, qcow2 or raw (Firecracker: raw); the file is copied
    #[arg(long, value_name = "FILE")]
    image: Option<PathBuf>,
    /// Kernel to boot instead of the image's boot loader
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Initial ramdisk for the kernel
    #[arg(long, value_name = "FILE", requires = "direct")]
    initrd: Option<PathBuf>,
    /// Command line for the kernel
    #[arg(long, value_name = "TEXT", requires = "direct", allow_hyphen_values = true)]
    append: Option<String>,
    /// Number of virtual CPUs
    #[arg(long, default_value = "1", value_parser = whole::<u32>("number of CPUs", 1..=GUEST_CPUS_MAX.into()))]
    cpu: u32,
    /// Memory: 512Mi or 2Gi [default: 512Mi]
    #[arg(long, value_parser = memory)]
    memory: Option<u64>,
    /// Size of the disk [default: that of the image]
    #[arg(long, value_parser = bytes, requires = "contents")]
    disk: Option<u64>,
    /// Private network to join; see `cairn network`
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    network: Option<String>,
    /// Fixed address in that network [default: the first free one]
    #[arg(long, requires = "network")]
    address: Option<Ipv4Addr>,
    /// Forward a port of the worker to a port of the VM, such as 2222:22; 0 picks a free worker port; repeatable
    #[arg(long = "port", value_name = "PORT:GUEST PORT", value_parser = port)]
    ports: Vec<(u32, u32)>,
    /// User that cloud-init creates in the VM, with root access [default: the image's own]
    #[arg(long, value_name = "NAME", requires = "contents")]
    guest_user: Option<String>,
    /// File with an authorized SSH public key; repeatable
    #[arg(long = "ssh-key", value_name = "FILE", requires = "contents")]
    ssh_keys: Vec<String>,
    /// File with user data for cloud-init: a #cloud-config document or a script
    #[arg(long, value_name = "FILE", requires = "contents")]
    user_data: Option<PathBuf>,
    /// Boot with UEFI firmware instead of a BIOS
    #[arg(long)]
    uefi: bool,
    /// Let the guest reach the loopback interface of its worker, as 10.0.2.2
    #[arg(long)]
    loopback: bool,
    /// Use an orphaned volume, as `cairn volume list` shows it, instead of a copy of the image
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    /// CPUs to reserve on the worker: 2, 0.5 or 500m [default: 100m]
    #[arg(long, value_parser = cpu)]
    reserve_cpu: Option<u64>,
    /// Feature that the worker must have; repeatable
    #[arg(long = "feature")]
    features: Vec<String>,
    #[command(flatten)]
    placement: Placement,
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
    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        check_new(connection, &self.name).await?;
        let vm = VmSpec {
            image: self.image.clone(),
            kernel: self.kernel.clone(),
            initrd: self.initrd.clone(),
            append: self.append.clone().unwrap_or_default(),
            cpu: Some(self.cpu),
            disk: self.disk.map(|bytes| Amount::Text(bytes.to_string())),
            user: self.guest_user.clone().unwrap_or_default(),
            ssh_keys: self.ssh_keys.clone(),
            user_data: self.user_data.clone(),
            uefi: self.uefi,
            loopback: self.loopback,
            volume: self.volume.clone().unwrap_or_default(),
            driver: self.driver.clone().unwrap_or_default(),
            network: self.network.clone().unwrap_or_default(),
            address: self.address.map(|address| address.to_string()).unwrap_or_default(),
        };
        let resources = Resources {
            cpu_milli: self.reserve_cpu.unwrap_or(DEFAULT_CPU),
            memory_bytes: self.memory.unwrap_or(DEFAULT_MEMORY),
            disk_bytes: 0,
        };
        let (features, resources) = (self.features.clone(), Some(resources));
        let mut task = TaskSpec { resources, features, ..TaskSpec::default() };
        let ports = self.ports.iter().map(|(outer, inner)| Port { name: port_name(*inner), number: *outer });
        let mut options =
            TaskOptions { ports: ports.collect(), scheduling: self.placement.over(None), ..TaskOptions::default() };
        let forwards = self.ports.iter().map(|(_, inner)| GuestPort { name: port_name(*inner), number: *inner });
        let origin = Beside::default();
        vm.settle((&mut task, &mut options), forwards.collect(), &origin)?;
        let sources = origin.sources.take();
        let step = JobStep { task: Some(task), options: Some(options), ..JobStep::default() };
        let service = Some(Service { count: 1, ..Service::default() });
        let spec = JobSpec { name: self.name.clone(), steps: vec![step], service, ..JobSpec::default() };
        job::change::run(connection, spec, Some(0), crate::upload::blobs(sources)).await
    }
}

async fn check_new(connection: &Connection, name: &str) -> Result<(), Failure> {
    match connection.client()?.get_job(name).await?.job.map(|job| job.name) {
        Some(name) => Err(Failure::Refused(format!("job {name} already exists; see: cairn job status {name}"))),
        None => Ok(()),
    }
}

/// Options of `cairn vm import`.
#[derive(Args)]
pub struct Import {
    /// Name of the new virtual machine
    vm: String,
    /// File that `export` has written
    file: PathBuf,
    /// Forward another port of the worker to a forwarded port of the VM, such as 2223:22; repeatable
    #[arg(long = "port", value_name = "PORT:GUEST PORT", value_parser = port)]
    ports: Vec<(u32, u32)>,
    /// Private network to join, at its first free address [default: the exported VM's]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    network: Option<String>,
    /// Fixed address in its network
    #[arg(long)]
    address: Option<Ipv4Addr>,
}

impl Import {
    /// Sets the guest's network. Saved memory runs only at the address that it was saved with.
    fn connect(&self, guest: &mut Guest) -> Result<(), Failure> {
        if let Some(network) = &self.network {
            guest.network.clone_from(network);
            guest.address.clear();
        }
        let saved = guest.imported.as_ref().and_then(|manifest| manifest.saved_memory()?.1.cloned());
        if let Some(address) = self.address.map(|it| it.to_string()).or(saved.as_ref().map(|it| it.address.clone())) {
            guest.address = address;
        }
        match saved.and_then(|saved| saved.mismatch(&Shape::of(guest))) {
            Some(why) => Err(Failure::Refused(format!("the exported memory {why}; export the VM while it is off"))),
            None => Ok(()),
        }
    }

    pub(super) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let Self { vm: name, file, ports, .. } = self;
        check_new(connection, name).await?;
        let (mut spec, sources) = archive::read(file)?;
        spec.name = name.into();
        let options = spec.steps[0].options.get_or_insert_default();
        // An id means another worker in another cluster.
        options.scheduling.iter_mut().for_each(|rules| rules.worker = 0);
        options.guest.iter_mut().try_for_each(|guest| self.connect(guest))?;
        for (outer, inner) in ports {
            let forward = options.guest.iter().flat_map(|guest| &guest.ports).find(|port| port.number == *inner);
            let port = forward.and_then(|forward| options.ports.iter_mut().find(|port| port.name == forward.name));
            let unknown =
                || Failure::Refused(format!("--port {outer}:{inner}: the exported VM forwards no port {inner}"));
            port.ok_or_else(unknown)?.number = *outer;
        }
        job::change::run(connection, spec, Some(0), crate::upload::blobs(sources)).await
    }
}
