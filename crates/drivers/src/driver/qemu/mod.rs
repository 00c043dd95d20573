//! The QEMU driver: runs a VM.
//!
//! The guest's serial console is QEMU's standard input and output, so it becomes the attempt's output like that of any
//! program. Commands go over QMP, on a socket that QEMU inherits.

mod accelerator;
mod arguments;
mod disk;
mod firewall;
mod machine;
mod mirror;
mod qmp;

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use cairn_model::features::{UEFI, VM};
use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::{Manifest, TaskOptions, VmStatus};
use cairn_model::rules::vm::{DRIVER, EMULATOR};
use cairn_worker::supervisor::vm;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::{Gid, Uid};

use self::qmp::Qmp;
use super::vm::relay::Relay;
use super::vm::{
    Settings, block_termination, boot, drop_network_capability, inherit, inherit_descriptor, kvm, open_console, volume,
};
use super::{Attempt, Configured, Driver, Hypervisor, Machine, find_program};
use crate::overlay::tap;
use crate::storage::image;
use crate::storage::volumes::{DISK, create_parent, read_manifest, store_manifest};

/// The variable that gives the child the descriptor of the QMP socket.
const QMP_SOCKET: &str = "CAIRN_ORDERS";
/// The variable with the descriptor of a second QMP socket, which serves captures.
const MIRROR_SOCKET: &str = "CAIRN_CAPTURES";
/// The variables with the descriptors on which frames go to the firewall, and come back.
const FIREWALL_SOCKETS: [&str; 2] = ["CAIRN_FROM_GUEST", "CAIRN_TO_NETWORK"];
/// The name of the disk's block node.
const DISK_NODE: &str = "disk";

pub(super) struct Qemu;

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
        let settings = serde_json::to_value(Settings::of(request, machine))?;
        Ok(Configured { settings, ..Configured::default() })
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
        let mirror = Some(mirror::Mirror {
            qmp: Qmp::new(connect(MIRROR_SOCKET)?),
            is_connected: false,
            volume: vm.volume_dir(),
        });
        let firewall = match arguments::is_filtered(&vm) {
            true => Some((connect(FIREWALL_SOCKETS[0])?, connect(FIREWALL_SOCKETS[1])?)),
            false => None,
        };
        let relay = Relay::bind(&vm)?;
        child.stdin(open_console(attempt)?);
        let is_isolated = !vm.loopback && !arguments::adds_network(&attempt.launch.command);
        Ok(Some(Box::new(Control {
            qmp,
            mirror,
            firewall,
            relay,
            child_sockets,
            volume: vm.volume_dir(),
            is_isolated,
        })))
    }

    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String> {
        let vm: Settings = attempt.settings().map_err(|error| format!("read the VM's settings: {error}"))?;
        let failed = |error: io::Error| format!("prepare the VM: {error}");
        let (emulator, extra) = command.split_first().ok_or("the command is empty")?;
        let other_user = attempt.launch.user()?.filter(|user| user.uid != Uid::effective());
        create_parent(&vm.volumes).map_err(failed)?;
        let accelerator = match other_user.is_none() || kvm::is_open_to_others() {
            true => accelerator::choose(&vm.volumes, emulator),
            false => "tcg",
        };
        let processor = if accelerator == "kvm" { kvm::processor() } else { "emulated".into() };
        let shape = |pinned: &str| vm.shape(machine::choose(&vm.volumes, emulator, pinned), processor);
        let (lock, shape) = volume::open(attempt, &vm, &disk::Qcow2, shape)?;
        let (mut volume, mut seed) = (vm.volume_dir(), attempt.dir.join("seed"));
        // An adopted volume has a disk although its job names no image.
        let has_disk = vm.image.is_some() || image::inspect(&volume.join(DISK))?.bytes != image::EMPTY_BYTES;
        fs::create_dir_all(&seed).map_err(failed)?;
        boot::seed(&vm).into_iter().try_for_each(|(name, text)| fs::write(seed.join(name), text)).map_err(failed)?;
        let locked = inherit(lock).map_err(failed)?;
        if let Some(user) = &other_user {
            let shared = volume::share(&volume, user).and_then(|()| volume::share(&seed, user));
            shared.map_err(|error| format!("run as {}: {error}; the node must run as root", user.name))?;
            volume = locked;
            seed = File::open(&seed).and_then(inherit).map_err(failed)?;
        }
        let tap = vm.interface.as_ref().map(|interface| tap::open(interface).and_then(inherit_descriptor));
        let tap = tap.transpose().map_err(|error| format!("create the VM's tap: {error}"))?;
        if !arguments::adds_network(extra) {
            drop_network_capability().map_err(failed)?;
        }
        let run = arguments::Run { shape: &shape, accelerator, has_disk, volume: &volume, seed: &seed, tap, extra };
        block_termination().map_err(failed)?;
        let mut qemu = Command::new(emulator);
        qemu.args(arguments::build(&vm, &run).map_err(failed)?);
        Ok(qemu)
    }

    fn volume(&self, attempt: &Attempt) -> Option<PathBuf> {
        attempt.settings::<Settings>().ok().map(|vm| vm.volume_dir())
    }

    fn takes_variables(&self) -> bool {
        false
    }

    fn device_group(&self) -> Option<Gid> {
        kvm::group()
    }
}

/// The shim's handle on QEMU and its volume.
struct Control {
    qmp: Qmp,
    mirror: Option<mirror::Mirror>,
    firewall: Option<(UnixStream, UnixStream)>,
    relay: Relay,
    /// Kept open until the child has inherited them.
    child_sockets: Vec<UnixStream>,
    volume: PathBuf,
    is_isolated: bool,
}

impl Hypervisor for Control {
    fn take_disk_copier(&mut self) -> Option<Box<dyn super::DiskCopier>> {
        Some(Box::new(self.mirror.take()?))
    }

    fn connect(&mut self) -> Result<(Manifest, VmStatus), String> {
        self.child_sockets.clear();
        self.qmp.handshake()?;
        self.relay.serve();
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
