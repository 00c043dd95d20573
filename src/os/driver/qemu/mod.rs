//! The QEMU driver: runs a VM.
//!
//! The guest's serial console is QEMU's standard input and output, so it becomes the attempt's output like that of any
//! program. Commands go over QMP, on a socket that QEMU inherits.

mod arguments;
mod kvm;
mod qmp;
mod volume;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::qmp::Qmp;
pub(crate) use self::volume::image_format;
use super::{Attempt, Driver, Hypervisor};
use crate::io::LaunchRequest;
use crate::os::attempt::CONSOLE;
use crate::os::storage::blobs::BlobDir;
use crate::proto::v1;
use crate::scheduler::VM;
use crate::supervisor::vm;

/// The default command of a VM.
pub(crate) const EMULATOR: &str = "qemu-system-x86_64";
/// The program that creates disks from images.
const IMAGE_TOOL: &str = "qemu-img";
/// The variable that gives the child the descriptor of the QMP socket.
const QMP_SOCKET: &str = "CAIRN_ORDERS";
/// The variable that tells the child to start the guest paused, for a resume.
const RESUMES: &str = "CAIRN_RESUMES";
/// The name of the disk's block node.
const DISK_NODE: &str = "disk";

pub(super) struct Qemu;

/// A VM in `launch.json`.
#[derive(Serialize, Deserialize)]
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
}

impl Settings {
    fn volume_dir(&self) -> PathBuf {
        self.volumes.join(&self.volume)
    }
}

impl Driver for Qemu {
    fn name(&self) -> &'static str {
        "qemu"
    }

    fn feature(&self) -> Option<&'static str> {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let is_installed = |program: &str| std::env::split_paths(&paths).any(|dir| dir.join(program).exists());
        (is_installed(EMULATOR) && is_installed(IMAGE_TOOL)).then_some(VM)
    }

    fn configure(&self, request: &LaunchRequest, blobs: &BlobDir) -> Option<serde_json::Result<Value>> {
        let launch = &request.launch;
        let guest = request.options.guest.clone()?;
        let hash = |file: Option<v1::File>| file.map(|file| file.hash);
        let inner = |name: &str| guest.ports.iter().find(|port| port.name == name).map(|port| port.number as u16);
        let forwards = launch.ports.iter().filter_map(|(name, number)| Some((*number, inner(name)?))).collect();
        Some(serde_json::to_value(Settings {
            name: launch.name.split('/').next().unwrap_or_default().to_owned(),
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
        }))
    }

    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>> {
        let volume = attempt.settings::<Settings>()?.volume_dir();
        let marker = volume::read_marker(&volume)?;
        child.env_remove(RESUMES).envs(marker.as_ref().map(|_| (RESUMES, "1")));
        let (socket, child_socket) = UnixStream::pair()?;
        fcntl(&child_socket, FcntlArg::F_SETFD(FdFlag::empty()))?;
        child.env(QMP_SOCKET, child_socket.as_raw_fd().to_string());
        let console = attempt.dir.join(CONSOLE);
        match mkfifo(&console, Mode::S_IRUSR | Mode::S_IWUSR) {
            Ok(()) | Err(nix::Error::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        // Also open for writing, or the console would see end-of-file when its first writer closes.
        child.stdin(File::options().read(true).write(true).open(console)?);
        Ok(Some(Box::new(Control { qmp: Qmp::new(socket), child_socket: Some(child_socket), volume, marker })))
    }

    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String> {
        let vm: Settings = attempt.settings().map_err(|error| format!("read the VM's settings: {error}"))?;
        volume::prepare(&vm)?;
        let arguments = arguments::build(&vm, &attempt.dir, kvm::accelerator(&vm.volumes, &command[0]));
        let mut qemu = Command::new(&command[0]);
        qemu.args(arguments.map_err(|error| format!("prepare the VM: {error}"))?).args(&command[1..]);
        Ok(qemu)
    }
}

/// The shim's handle on QEMU and its volume.
struct Control {
    qmp: Qmp,
    /// Kept open until the child has inherited it.
    child_socket: Option<UnixStream>,
    volume: PathBuf,
    marker: Option<String>,
}

impl Hypervisor for Control {
    fn marker(&self) -> Option<String> {
        self.marker.clone()
    }

    fn connect(&mut self) -> Result<(), String> {
        drop(self.child_socket.take());
        self.qmp.handshake()
    }

    fn execute(&mut self, command: &vm::Command) -> vm::Outcome {
        match command {
            vm::Command::ListSnapshots => return self.qmp.snapshots(),
            vm::Command::Pause => self.qmp.run("stop"),
            vm::Command::Continue => self.qmp.run("cont"),
            vm::Command::PressPowerButton => self.qmp.run("system_powerdown"),
            vm::Command::Quit => self.qmp.run("quit"),
            vm::Command::SaveSnapshot(tag) => self.qmp.snapshot_job("snapshot-save", tag),
            vm::Command::LoadSnapshot(tag) => self.qmp.snapshot_job("snapshot-load", tag),
            vm::Command::DeleteSnapshot(tag) => self.qmp.snapshot_job("snapshot-delete", tag),
            vm::Command::SetMarker(tag) => volume::set_marker(&self.volume, tag).map_err(|error| error.to_string()),
            vm::Command::ClearMarker => volume::clear_marker(&self.volume).map_err(|error| error.to_string()),
        }?;
        Ok(Vec::new())
    }

    fn idle(&mut self) {
        self.qmp.drain_events();
    }
}
