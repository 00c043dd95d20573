//! The QEMU driver: runs a VM.
//!
//! The guest's serial console is QEMU's standard input and output, so it becomes the attempt's output like that of any
//! program. Commands go over QMP, on a socket that QEMU inherits.

mod arguments;
mod firewall;
pub(crate) mod image;
mod kvm;
mod machine;
mod qmp;
mod volume;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, mkfifo};
use serde::{Deserialize, Serialize};

use self::qmp::Qmp;
use super::{Attempt, Configured, Driver, Hypervisor, Machine, find_program};
use crate::io::LaunchRequest;
use crate::os::attempt::CONSOLE;
use crate::os::storage::volumes::{DISK, create_parent, read_manifest, store_manifest};
use crate::proto::v1::{self, Manifest, Placement, Shape, TaskOptions, VmStatus};
use crate::scheduler::{UEFI, VM};
use crate::state::namespace;
use crate::state::vm::{DRIVER, EMULATOR};
use crate::supervisor::vm;

/// The variable that gives the child the descriptor of the QMP socket.
const QMP_SOCKET: &str = "CAIRN_ORDERS";
/// The variables with the descriptors on which frames go to the firewall, and come back.
const FIREWALL_SOCKETS: [&str; 2] = ["CAIRN_FROM_GUEST", "CAIRN_TO_NETWORK"];
/// The name of the disk's block node.
const DISK_NODE: &str = "disk";

pub(super) struct Qemu;

/// A VM in `launch.json`. The files of released versions lack the last fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Settings {
    name: String,
    /// The directory of blobs.
    files: PathBuf,
    volumes: PathBuf,
    volume: String,
    cpu: u32,
    memory_bytes: u64,
    disk_bytes: u64,
    image: Option<String>,
    kernel: Option<String>,
    initrd: Option<String>,
    append: String,
    user: String,
    ssh_keys: Vec<String>,
    /// Pairs of a worker's port and the guest's port behind it.
    forwards: Vec<(u16, u16)>,
    uefi: bool,
    user_data: String,
    loopback: bool,
    imported_disk: Option<String>,
    imported: Option<Manifest>,
    placement: Option<Placement>,
}

impl Settings {
    fn volume_dir(&self) -> PathBuf {
        self.volumes.join(&self.volume)
    }
}

impl Driver for Qemu {
    fn name(&self) -> &'static str {
        DRIVER
    }

    fn features(&self, _: &Machine) -> Vec<&'static str> {
        match find_program(EMULATOR).is_some() && find_program(image::TOOL).is_some() {
            true => [VM].into_iter().chain(arguments::firmware().map(|_| UEFI)).collect(),
            false => Vec::new(),
        }
    }

    fn accepts(&self, options: &TaskOptions) -> bool {
        options.guest.is_some()
    }

    fn configure(&self, request: &LaunchRequest, machine: &Machine, _: bool) -> io::Result<Configured> {
        let (launch, blobs) = (&request.launch, &machine.blobs);
        let guest = request.options.guest.clone().unwrap_or_default();
        let hash = |file: Option<v1::File>| file.map(|file| file.hash);
        let inner = |name: &str| guest.ports.iter().find(|port| port.name == name).map(|port| port.number as u16);
        let forwards = launch.ports.iter().filter_map(|(name, number)| Some((*number, inner(name)?))).collect();
        let settings = serde_json::to_value(Settings {
            name: namespace::split(&launch.name).1.split('/').next().unwrap_or_default().to_owned(),
            files: blobs.files.clone(),
            volumes: blobs.volumes.clone(),
            volume: launch.volume.clone(),
            cpu: guest.cpu,
            memory_bytes: guest.memory_bytes,
            disk_bytes: guest.disk_bytes,
            image: hash(guest.image),
            kernel: hash(guest.kernel),
            initrd: hash(guest.initrd),
            append: guest.append,
            user: guest.user,
            ssh_keys: guest.ssh_keys,
            forwards,
            uefi: guest.uefi,
            user_data: guest.user_data,
            loopback: guest.loopback,
            imported_disk: hash(guest.imported_disk),
            imported: guest.imported,
            placement: request.placement.clone(),
        })?;
        Ok(Configured { settings, owner: None })
    }

    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>> {
        let vm: Settings = attempt.settings()?;
        let mut child_sockets = Vec::new();
        let mut connect = |variable: &str| {
            let (socket, child_socket) = UnixStream::pair()?;
            fcntl(&child_socket, FcntlArg::F_SETFD(FdFlag::empty()))?;
            child.env(variable, child_socket.as_raw_fd().to_string());
            child_sockets.push(child_socket);
            Ok::<_, io::Error>(socket)
        };
        let qmp = Qmp::new(connect(QMP_SOCKET)?);
        let firewall =
            if vm.loopback { None } else { Some((connect(FIREWALL_SOCKETS[0])?, connect(FIREWALL_SOCKETS[1])?)) };
        let console = attempt.dir.join(CONSOLE);
        match mkfifo(&console, Mode::S_IRUSR | Mode::S_IWUSR) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        // Also open for writing, or the console would see end-of-file when its first writer closes.
        child.stdin(File::options().read(true).write(true).open(console)?);
        let is_isolated = !vm.loopback && !arguments::adds_network(&attempt.launch.command);
        Ok(Some(Box::new(Control { qmp, firewall, child_sockets, volume: vm.volume_dir(), is_isolated })))
    }

    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String> {
        let vm: Settings = attempt.settings().map_err(|error| format!("read the VM's settings: {error}"))?;
        let failed = |error: io::Error| format!("prepare the VM: {error}");
        let (emulator, extra) = command.split_first().ok_or("the command is empty")?;
        let other_user = attempt.launch.user()?.filter(|user| user.uid != Uid::effective());
        create_parent(&vm.volumes).map_err(failed)?;
        let accelerator = match other_user.is_none() || kvm::is_open_to_others() {
            true => kvm::accelerator(&vm.volumes, emulator),
            false => "tcg",
        };
        let shape = |pinned: &str| Shape {
            machine: machine::choose(&vm.volumes, emulator, pinned),
            cpu: vm.cpu,
            memory_bytes: vm.memory_bytes,
            uefi: vm.uefi,
            processor: kvm::processor(accelerator),
        };
        let (lock, shape) = volume::open(&vm, attempt.token().parse().unwrap_or(0), shape)?;
        let (mut volume, mut seed) = (vm.volume_dir(), attempt.dir.join("seed"));
        // An adopted volume has a disk although its job names no image.
        let has_disk = vm.image.is_some() || image::inspect(&volume.join(DISK))?.bytes != image::EMPTY_BYTES;
        arguments::write_seed(&vm, &seed).map_err(failed)?;
        let locked = inherit(lock).map_err(failed)?;
        if let Some(user) = &other_user {
            let shared = volume::share(&volume, user).and_then(|()| volume::share(&seed, user));
            shared.map_err(|error| format!("run as {}: {error}; the node must run as root", user.name))?;
            volume = locked;
            seed = File::open(&seed).and_then(inherit).map_err(failed)?;
        }
        let run = arguments::Run { shape: &shape, accelerator, has_disk, volume: &volume, seed: &seed, extra };
        // QEMU would exit at once, as if its guest had lost power. The shim sees the pending signal.
        SigSet::from(Signal::SIGTERM).thread_block().map_err(|error| failed(error.into()))?;
        let mut qemu = Command::new(emulator);
        qemu.args(arguments::build(&vm, &run).map_err(failed)?);
        Ok(qemu)
    }

    fn takes_variables(&self) -> bool {
        false
    }

    fn device_group(&self) -> Option<Gid> {
        kvm::group()
    }
}

/// Leaves a file open for QEMU, and returns the path under which QEMU finds it.
fn inherit(file: File) -> io::Result<PathBuf> {
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()).into())
}

/// The shim's handle on QEMU and its volume.
struct Control {
    qmp: Qmp,
    firewall: Option<(UnixStream, UnixStream)>,
    /// Kept open until the child has inherited them.
    child_sockets: Vec<UnixStream>,
    volume: PathBuf,
    is_isolated: bool,
}

impl Hypervisor for Control {
    fn connect(&mut self) -> Result<(Manifest, VmStatus), String> {
        self.child_sockets.clear();
        self.qmp.handshake()?;
        if let Some((from_guest, to_network)) = self.firewall.take() {
            firewall::spawn(from_guest, to_network);
        }
        let manifest = read_manifest(&self.volume).map_err(|error| format!("read the volume's manifest: {error}"))?;
        Ok((
            manifest,
            VmStatus { uses_kvm: self.qmp.uses_kvm()?, is_isolated: self.is_isolated, ..VmStatus::default() },
        ))
    }

    fn execute(&mut self, command: &vm::Command) -> Result<vm::Reply, String> {
        match command {
            vm::Command::ListSnapshots => return self.qmp.snapshots().map(vm::Reply::Snapshots),
            vm::Command::QueryState => return self.qmp.state().map(vm::Reply::State),
            vm::Command::Pause => self.qmp.run("stop"),
            vm::Command::Continue => self.qmp.run("cont"),
            vm::Command::PressPowerButton => self.qmp.run("system_powerdown"),
            vm::Command::Quit => self.qmp.run("quit"),
            vm::Command::SaveSnapshot(tag) => self.qmp.snapshot_job("snapshot-save", tag),
            vm::Command::SaveDisk(tag) => self.qmp.save_disk(tag),
            vm::Command::LoadSnapshot(tag) => self.qmp.snapshot_job("snapshot-load", tag),
            vm::Command::DeleteSnapshot(tag) => self.qmp.snapshot_job("snapshot-delete", tag),
            vm::Command::Store(manifest) => store_manifest(&self.volume, manifest).map_err(|error| error.to_string()),
        }?;
        Ok(vm::Reply::Nothing)
    }
}
