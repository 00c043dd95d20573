//! Drivers: how an attempt runs. Each has a folder here, and a line in `DRIVERS`.
//!
//! A driver turns an attempt into one process tree. Deadlines, stopping, health, output, limits and users are the same
//! for all drivers, and none of their business. `docs/internals/drivers.md` has the steps to add one.

pub mod backup;
pub mod container;
pub mod firecracker;
mod process;
pub mod qemu;
mod vm;
mod wasm;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::{Manifest, TaskOptions, VmStatus};
use cairn_worker::supervisor;
use nix::unistd::Gid;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::attempt::{LaunchFile, MOUNT_POINT, MOUNTED_VOLUMES, WORK, read_launch};
use crate::find_program;
use crate::storage::blobs::BlobDir;
use crate::storage::prepared::{PreparedDir, Recipe};
use crate::storage::volumes::DATA;

/// The first driver that accepts an attempt runs it. The last accepts all.
const DRIVERS: &[&dyn Driver] =
    &[&firecracker::Firecracker, &qemu::Qemu, &container::Container, &wasm::Wasm, &backup::Backup, &process::Process];

/// A way to run attempts. Its methods run in three processes, which share only the attempt's directory.
pub(crate) trait Driver: Sync {
    /// The name in `launch.json`, which is a stored format.
    fn name(&self) -> &'static str;

    /// In the node: the features that the worker announces, if this machine can use the driver and tasks must ask for it.
    fn features(&self, machine: &Machine) -> Vec<&'static str>;

    /// In the node, once and in the background: tries the driver. After an error, its features are not announced.
    fn trial(&self, _machine: &Machine) -> io::Result<()> {
        Ok(())
    }

    /// In the node: whether tasks with these options are for this driver.
    fn accepts(&self, options: &TaskOptions) -> bool;

    /// In the node: whether the program runs inside a runtime. It then sees its directories under [`MOUNT_POINT`], and
    /// the runtime gets its variables as [wrapped ones](crate::attempt::user::WRAPPED_VARIABLE).
    fn is_sandboxed(&self) -> bool {
        false
    }

    /// In the node: what must be unpacked or compiled before an attempt starts. The result is [`LaunchFile::program`].
    /// An untrusted attempt must not get the privileges of the node's user.
    fn recipe(&self, _options: &TaskOptions, _machine: &Machine, _is_untrusted: bool) -> io::Result<Option<Recipe>> {
        Ok(None)
    }

    /// In the node: the settings of a prepared attempt whose ports are allocated. `InvalidData` fails it as not started.
    fn configure(&self, request: &LaunchRequest, machine: &Machine, is_untrusted: bool) -> io::Result<Configured>;

    /// In the shim: hands the directories `names` of a volume over to the attempt.
    fn adopt_volume(&self, data: &Path, names: &[String], owners: Owners) -> io::Result<()> {
        process::adopt_volume(data, names, owners)
    }

    /// In the shim: whether [`Self::prepare`] creates a directory that a borrowed volume lacks.
    fn creates_volume(&self, _attempt: &Attempt, _name: &str) -> bool {
        false
    }

    /// In the shim: connects standard input and any control channel to the child that is about to start. It must be
    /// quick, and is called again if the start fails. An attempt without a hypervisor is stopped by its kill signal.
    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>> {
        process::attach_input(attempt, child).map(|()| None)
    }

    /// In the child: prepares what the task's `command` needs, and returns what to execute. It may take long, and may
    /// be killed at any point. An error fails the attempt as not started. A driver whose child stays as the program's
    /// parent exits instead of returning.
    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String>;

    /// In the child of a capture: the directory of the volume that another attempt writes to.
    fn volume(&self, attempt: &Attempt) -> Option<PathBuf> {
        attempt.launch.volume.as_ref().map(|volume| volume.dir.clone())
    }

    /// In the child: whether that process gets the task's variables. A hypervisor must not: they could replace it.
    fn takes_variables(&self) -> bool {
        true
    }

    /// In the child: the group of a device that it needs, if it runs as another user than the node's.
    fn device_group(&self) -> Option<Gid> {
        None
    }

    /// In the child: what to execute for the `command` of a health check or of `task exec`. By default it runs on the worker itself.
    fn probe(&self, _attempt: &Attempt, command: &[String]) -> Result<Command, String> {
        Ok(process::command(command))
    }
}

/// The users and groups between which a volume is handed over.
#[derive(Clone, Copy)]
pub(crate) struct Owners {
    /// Released versions have not recorded it.
    pub(crate) before: Option<(u32, u32)>,
    pub(crate) next: (u32, u32),
    /// The previous attempt ran on another machine.
    pub(crate) has_moved: bool,
}

/// What drivers use of their worker.
pub(crate) struct Machine {
    /// The `cairn` that runs as the shim.
    pub(crate) binary: PathBuf,
    pub(crate) blobs: Arc<BlobDir>,
    pub(crate) prepared: Arc<PreparedDir>,
    pub(crate) firecracker: crate::FirecrackerConfig,
    /// Has the [directory](crate::overlay::directory) of each network of containers.
    pub(crate) directories: PathBuf,
}

#[derive(Default)]
pub(crate) struct Configured {
    /// See [`Attempt::settings`].
    pub(crate) settings: Value,
    /// The user and the group that own the working directory and the volumes, if the driver chooses them.
    pub(crate) owner: Option<(u32, u32)>,
    /// The templates that belong to others, by name.
    pub(crate) file_owners: Vec<(String, (u32, u32))>,
}

/// The control channel of a VM. It executes single commands; [`supervisor::vm`] decides their order.
pub(crate) trait Hypervisor: Send {
    /// Blocks until the started hypervisor accepts commands. Returns the volume's manifest, and how the VM runs.
    fn connect(&mut self) -> Result<(Manifest, VmStatus), String>;

    /// Blocks until a command has ended.
    fn execute(&mut self, command: &supervisor::vm::Command) -> Result<supervisor::vm::Reply, String>;

    /// `None` if the guest must be frozen for a copy of its disk.
    fn take_disk_copier(&mut self) -> Option<Box<dyn DiskCopier>> {
        None
    }
}

/// Copies the disk of a running VM.
pub(crate) trait DiskCopier: Send {
    /// Blocks until the new raw file `to` has one moment of the disk.
    fn copy(&mut self, to: &Path, is_cancelled: &dyn Fn() -> bool) -> Result<(), String>;
}

/// An attempt, as its shim and the shim's children see it.
#[derive(Clone)]
pub(crate) struct Attempt {
    pub(crate) dir: PathBuf,
    pub(crate) launch: LaunchFile,
    pub(crate) driver: &'static dyn Driver,
}

impl Attempt {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let launch = read_launch(dir)?;
        // Released nodes name no driver, and write settings only for QEMU.
        let implied = if launch.settings.is_null() { process::Process.name() } else { qemu::Qemu.name() };
        let name = launch.driver.as_deref().unwrap_or(implied);
        let driver = DRIVERS.iter().find(|driver| driver.name() == name);
        let driver = *driver.ok_or_else(|| io::Error::other(format!("this version has no driver {name:?}")))?;
        Ok(Self { dir: dir.to_owned(), launch, driver })
    }

    /// The fencing token, which is the directory's name.
    pub(crate) fn token(&self) -> String {
        self.dir.file_name().unwrap_or_default().display().to_string()
    }

    /// What [`Driver::configure`] returned.
    fn settings<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        T::deserialize(&self.launch.settings)
    }

    /// The directories that a sandboxed program sees, given its task's mounts. By default its artifacts and templates
    /// are writable only if it `writes_files`.
    fn shares(&self, mounts: &[Mount], writes_files: bool) -> Vec<Share> {
        let (inside, volume) = (Path::new(MOUNT_POINT), self.launch.volume.as_ref());
        let (work, volumes) = match self.launch.has_mounts {
            true => (inside.join(WORK), inside.join(MOUNTED_VOLUMES)),
            false => (self.dir.join(WORK), volume.map(|volume| volume.dir.join(DATA)).unwrap_or_default()),
        };
        let own = volume.iter().flat_map(|volume| &volume.names).map(|name| (name, volumes.join(name)));
        let more = volume.iter().flat_map(|volume| &volume.more).map(|(name, dir)| (name, dir.join(DATA).join(name)));
        let directories = std::collections::BTreeMap::from_iter(own.chain(more));
        let share = |name: &String, to: PathBuf, is_read_only: Option<bool>| {
            let is_host_path = name.starts_with('/');
            let lasting = if is_host_path { Some(name.into()) } else { directories.get(name).cloned() };
            Share {
                is_writable: is_read_only.map_or(lasting.is_some() || writes_files, |it| !it),
                from: lasting.unwrap_or_else(|| work.join(name)),
                to,
                is_host_path,
            }
        };
        // Volumes are shared one by one. With their parent, a program could replace one by a link for its successor.
        let usual = directories.keys().map(|&name| {
            let is_read_only = mounts.iter().filter(|it| it.0 == *name).map(|it| it.2 == Some(true)).min();
            share(name, inside.join(MOUNTED_VOLUMES).join(name), is_read_only)
        });
        let mut all: Vec<Share> = usual
            .chain(mounts.iter().map(|Mount(name, path, is_read_only)| share(name, path.into(), *is_read_only)))
            .collect();
        all.push(Share { from: work, to: inside.join(WORK), is_writable: writes_files, is_host_path: false });
        all.sort_by(|one, other| one.to.cmp(&other.to));
        all
    }
}

/// A file or directory of the worker, and where a sandboxed program sees it.
#[derive(serde::Serialize, serde::Deserialize)]
struct Share {
    from: PathBuf,
    to: PathBuf,
    /// Released WebAssembly runners read it by this name.
    #[serde(rename = "is_volume")]
    is_writable: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_host_path: bool,
}

/// A mount's source and path, and whether it is read-only. Released nodes store a pair.
#[derive(serde::Serialize, serde::Deserialize)]
struct Mount(String, String, #[serde(default, skip_serializing_if = "Option::is_none")] Option<bool>);

fn mounts(options: &TaskOptions) -> Vec<Mount> {
    options
        .package
        .iter()
        .flat_map(|it| &it.mounts)
        .map(|it| Mount(it.source().clone(), it.path.clone(), it.is_read_only))
        .collect()
}

/// The driver of a new attempt.
pub(crate) fn select(options: &TaskOptions) -> &'static dyn Driver {
    *DRIVERS.iter().find(|driver| driver.accepts(options)).expect("the last driver accepts every attempt")
}

/// The names of the drivers that are installed here, and do not work.
pub(crate) fn try_all(machine: &Machine) -> Vec<&'static str> {
    let fails = |driver: &&&dyn Driver| {
        let tried = if driver.features(machine).is_empty() { Ok(()) } else { driver.trial(machine) };
        tried
            .inspect_err(|error| tracing::warn!(driver = driver.name(), %error, "this worker cannot use a driver"))
            .is_err()
    };
    DRIVERS.iter().filter(fails).map(|driver| driver.name()).collect()
}

/// The features of the drivers that this machine can use.
pub(crate) fn features(machine: &Machine, unusable: &[&str]) -> Vec<&'static str> {
    DRIVERS.iter().filter(|it| !unusable.contains(&it.name())).flat_map(|driver| driver.features(machine)).collect()
}
