//! The Firecracker driver: runs a microVM.
//!
//! ```text
//!   shim ──(restart, quit)──► keeper ──► firecracker
//!     └───────────────(HTTP on a socket)──────┘
//! ```
//!
//! Firecracker loads a snapshot only into a new process, and has no command to exit. So the shim's child stays, as the
//! `keeper`. Firecracker runs in the volume's directory: its snapshots contain the paths of its disks, and relative
//! ones are right on every worker.

mod api;
mod control;
mod files;
mod keeper;

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::{Guest, TaskOptions};
use cairn_model::rules::vm::{FIRECRACKER, WORKER_KERNEL, WORKER_ROOTFS};
use cairn_sys::process::child::output_within;
use nix::unistd::Gid;
use serde::{Deserialize, Serialize};

use self::control::Control;
use super::vm::kvm;
use super::{Attempt, Configured, Driver, Hypervisor, Machine, find_program, vm};
use crate::storage::microvm::{self, FirecrackerConfig};

/// The first version whose API takes an interface's MTU.
const VERSION_MIN: (u32, u32) = (1, 16);
const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

impl FirecrackerConfig {
    /// Checks the files, and makes their paths absolute.
    pub(crate) fn checked(self) -> Result<Self, String> {
        let check = |key: &str, path: Option<PathBuf>, check: fn(&Path) -> Result<(), String>| {
            let Some(path) = path else { return Ok(None) };
            let absolute = path.metadata().and_then(|_| std::path::absolute(&path)).map_err(|error| error.to_string());
            absolute
                .and_then(|it| check(&it).map(|()| Some(it)))
                .map_err(|why| format!("firecracker.{key} {path:?}: {why}"))
        };
        Ok(Self {
            binary_path: check("binary_path", self.binary_path, check_version)?,
            kernel_path: check("kernel_path", self.kernel_path, microvm::check_kernel)?,
            rootfs_path: check("rootfs_path", self.rootfs_path, |path| microvm::check_image(path, 0))?,
        })
    }

    fn binary(&self) -> Option<PathBuf> {
        self.binary_path.clone().or_else(|| find_program(FIRECRACKER))
    }
}

fn check_version(program: &Path) -> Result<(), String> {
    let said = output_within(Command::new(program).arg("--version").stdin(Stdio::null()), VERSION_TIMEOUT);
    let said = String::from_utf8_lossy(&said.map_err(|error| error.to_string())?).into_owned();
    let mut numbers =
        said.strip_prefix("Firecracker v").unwrap_or_default().split('.').map(|it| it.parse::<u32>().ok());
    let (major_min, minor_min) = VERSION_MIN;
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(version) if version >= VERSION_MIN => Ok(()),
        Some((major, minor)) => Err(format!("it has version {major}.{minor}; at least {major_min}.{minor_min}")),
        None => Err("its --version does not say that it is Firecracker".into()),
    }
}

/// A microVM in `launch.json`.
#[derive(Serialize, Deserialize)]
struct Settings {
    vm: vm::Settings,
    binary: PathBuf,
    /// The worker's files, if the VM uses them.
    kernel: Option<PathBuf>,
    rootfs: Option<PathBuf>,
}

pub(super) struct Firecracker;

impl Driver for Firecracker {
    fn name(&self) -> &'static str {
        FIRECRACKER
    }

    fn features(&self, Machine { firecracker, .. }: &Machine) -> Vec<&'static str> {
        if firecracker.binary().is_none() || !kvm::is_accessible() {
            return Vec::new();
        }
        let defaults = [(WORKER_KERNEL, &firecracker.kernel_path), (WORKER_ROOTFS, &firecracker.rootfs_path)];
        let defaults = defaults.into_iter().filter(|(_, path)| path.is_some()).map(|(feature, _)| feature);
        [FIRECRACKER].into_iter().chain(defaults).collect()
    }

    fn trial(&self, machine: &Machine) -> io::Result<()> {
        let check = |path: PathBuf| check_version(&path).map_err(|why| format!("{}: {why}", path.display()));
        machine.firecracker.binary().map_or(Ok(()), check).map_err(io::Error::other)
    }

    fn accepts(&self, options: &TaskOptions) -> bool {
        options.guest.as_ref().is_some_and(Guest::is_firecracker)
    }

    fn configure(&self, request: &LaunchRequest, machine: &Machine, _: bool) -> io::Result<Configured> {
        let guest = request.options.guest.clone().unwrap_or_default();
        let config = &machine.firecracker;
        let need = |key: &str, path: Option<PathBuf>| {
            path.ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, format!("this worker has no firecracker.{key}"))
            })
        };
        let settings = Settings {
            vm: vm::Settings::of(request, machine),
            binary: need("binary_path", config.binary())?,
            kernel: guest.kernel.is_none().then(|| need("kernel_path", config.kernel_path.clone())).transpose()?,
            rootfs: guest.uses_worker_rootfs().then(|| need("rootfs_path", config.rootfs_path.clone())).transpose()?,
        };
        Ok(Configured { settings: serde_json::to_value(settings)?, ..Configured::default() })
    }

    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>> {
        let (keeper, child_socket) = UnixStream::pair()?;
        child.stdin(OwnedFd::from(child_socket)).env_remove(keeper::VOLUME);
        Ok(Some(Box::new(Control::new(attempt, keeper)?)))
    }

    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String> {
        let settings = attempt.settings().map_err(|error| format!("read the VM's settings: {error}"))?;
        match std::env::var_os(keeper::VOLUME) {
            Some(volume) => keeper::firecracker(attempt, &settings, command, volume.as_ref()),
            None => std::process::exit(keeper::run(attempt, &settings)?),
        }
    }

    fn volume(&self, attempt: &Attempt) -> Option<PathBuf> {
        attempt.settings::<Settings>().ok().map(|settings| settings.vm.volume_dir())
    }

    fn takes_variables(&self) -> bool {
        false
    }

    fn device_group(&self) -> Option<Gid> {
        kvm::group()
    }
}
