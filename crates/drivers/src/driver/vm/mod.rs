//! What the drivers of VMs share.

pub(super) mod boot;
pub(super) mod kvm;
pub(super) mod relay;
pub(super) mod volume;

use std::fs::File;
use std::io;
use std::os::fd::{IntoRawFd, OwnedFd, RawFd};
use std::path::PathBuf;

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::{self, Interface, Manifest, Placement, Shape};
use cairn_model::rules::namespace;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rustix::thread::{CapabilitySet, configure_capability_in_ambient_set};
use serde::{Deserialize, Serialize};

use super::{Attempt, Machine};
use crate::attempt::CONSOLE;

/// A VM in `launch.json`. The files of released versions lack the last fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    pub(super) name: String,
    /// The directory of blobs.
    pub(super) files: PathBuf,
    pub(super) volumes: PathBuf,
    pub(super) volume: String,
    pub(super) cpu: u32,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) image: Option<String>,
    pub(super) kernel: Option<String>,
    pub(super) initrd: Option<String>,
    pub(super) append: String,
    pub(super) user: String,
    pub(super) ssh_keys: Vec<String>,
    /// Pairs of a worker's port and the guest's port behind it.
    pub(super) forwards: Vec<(u16, u16)>,
    pub(super) uefi: bool,
    pub(super) user_data: String,
    pub(super) loopback: bool,
    pub(super) imported_disk: Option<String>,
    pub(super) imported: Option<Manifest>,
    pub(super) placement: Option<Placement>,
    pub(super) interface: Option<Interface>,
}

impl Settings {
    pub(super) fn of(request: &LaunchRequest, machine: &Machine) -> Self {
        let (launch, blobs) = (&request.launch, &machine.blobs);
        let guest = request.options.guest.clone().unwrap_or_default();
        let hash = |file: Option<v1::File>| file.map(|file| file.hash);
        let forwards = launch.ports.iter().filter_map(|(name, number)| Some((*number, guest.port(name)?))).collect();
        Self {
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
            interface: request.interface.clone(),
        }
    }

    pub(super) fn shape(&self, machine: String, processor: String) -> Shape {
        let interface = self.interface.as_ref();
        Shape {
            machine,
            cpu: self.cpu,
            memory_bytes: self.memory_bytes,
            uefi: self.uefi,
            processor,
            network: interface.map(|it| it.network.clone()).unwrap_or_default(),
            address: interface.map(|it| it.ip().to_string()).unwrap_or_default(),
        }
    }

    pub(super) fn volume_dir(&self) -> PathBuf {
        self.volumes.join(&self.volume)
    }
}

/// Opens the pipe that is the input of the guest's serial console.
pub(super) fn open_console(attempt: &Attempt) -> io::Result<File> {
    let console = attempt.dir.join(CONSOLE);
    match mkfifo(&console, Mode::S_IRUSR | Mode::S_IWUSR) {
        // Also open for writing, or the console would see end-of-file when its first writer closes.
        Ok(()) | Err(nix::Error::EEXIST) => File::options().read(true).write(true).open(console),
        Err(error) => Err(error.into()),
    }
}

/// Leaves a descriptor open for the hypervisor.
pub(super) fn inherit_descriptor(descriptor: OwnedFd) -> io::Result<RawFd> {
    fcntl(&descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(descriptor.into_raw_fd())
}

/// Leaves a file open for the hypervisor, and returns the path under which that finds it.
pub(super) fn inherit(file: File) -> io::Result<PathBuf> {
    Ok(format!("/proc/self/fd/{}", inherit_descriptor(file.into())?).into())
}

/// At SIGTERM a hypervisor would exit at once, as if its guest had lost power. The shim sees the pending signal.
pub(super) fn block_termination() -> io::Result<()> {
    Ok(SigSet::from(Signal::SIGTERM).thread_block()?)
}

/// Keeps the capability of a node that is not root from a hypervisor, whose tap is ready.
pub(super) fn drop_network_capability() -> io::Result<()> {
    Ok(configure_capability_in_ambient_set(CapabilitySet::NET_ADMIN, false)?)
}
