//! Drivers: how an attempt runs. Each has a folder here, and a line in [`DRIVERS`].
//!
//! A driver turns an attempt into one process tree. Deadlines, stopping, health, output, limits and users are the same
//! for all drivers, and none of their business. `docs/internals/drivers.md` has the steps to add one.

mod process;
pub(crate) mod qemu;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::Gid;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::attempt::{LaunchFile, read_launch};
use super::storage::blobs::BlobDir;
use crate::io::LaunchRequest;
use crate::proto::v1::{Manifest, VmStatus};
use crate::supervisor::vm;

/// The first driver that accepts an attempt runs it. The last accepts all.
const DRIVERS: &[&dyn Driver] = &[&qemu::Qemu, &process::Process];

/// A way to run attempts. Its methods run in three processes, which share only the attempt's directory.
pub(super) trait Driver: Sync {
    /// The name in `launch.json`, which is a stored format.
    fn name(&self) -> &'static str;

    /// In the node: the features that the worker announces, if this machine can use the driver and tasks must ask for it.
    fn features(&self) -> Vec<&'static str>;

    /// In the node: the [settings](Attempt::settings) of an attempt whose ports are allocated, or `None` if the attempt
    /// is for another driver.
    fn configure(&self, request: &LaunchRequest, blobs: &BlobDir) -> Option<serde_json::Result<Value>>;

    /// In the shim: connects standard input and any control channel to the child that is about to start. It must be
    /// quick, and is called again if the start fails. An attempt without a hypervisor is stopped by its kill signal.
    fn attach(&self, attempt: &Attempt, child: &mut Command) -> io::Result<Option<Box<dyn Hypervisor>>>;

    /// In the child: prepares what the task's `command` needs, and returns what to execute. It may take long, and may
    /// be killed at any point. An error fails the attempt as not started.
    fn prepare(&self, attempt: &Attempt, command: &[String]) -> Result<Command, String>;

    /// In the child: whether that process gets the task's variables. A hypervisor must not: they could replace it.
    fn takes_variables(&self) -> bool {
        true
    }

    /// In the child: the group of a device that it needs, if it runs as another user than the node's.
    fn device_group(&self) -> Option<Gid> {
        None
    }

    /// In the child: what to execute for the `command` of a health check or of `task exec`. By default it runs on the worker itself.
    fn probe(&self, _attempt: &Attempt, command: &[String]) -> Command {
        process::command(command)
    }
}

/// The control channel of a VM. It executes single commands; [`vm`] decides their order.
pub(super) trait Hypervisor: Send {
    /// Blocks until the started hypervisor accepts commands. Returns the volume's manifest, and how the VM runs.
    fn connect(&mut self) -> Result<(Manifest, VmStatus), String>;

    /// Blocks until a command has ended.
    fn execute(&mut self, command: &vm::Command) -> Result<vm::Reply, String>;
}

/// An attempt, as its shim and the shim's children see it.
#[derive(Clone)]
pub(super) struct Attempt {
    pub(super) dir: PathBuf,
    pub(super) launch: LaunchFile,
    pub(super) driver: &'static dyn Driver,
}

impl Attempt {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let launch = read_launch(dir)?;
        // Released nodes name no driver, and write settings only for QEMU.
        let implied = if launch.settings.is_null() { process::Process.name() } else { qemu::Qemu.name() };
        let name = launch.driver.as_deref().unwrap_or(implied);
        let driver = DRIVERS.iter().find(|driver| driver.name() == name);
        let driver = *driver.ok_or_else(|| io::Error::other(format!("this version has no driver {name:?}")))?;
        Ok(Self { dir: dir.to_owned(), launch, driver })
    }

    /// The fencing token, which is the directory's name.
    pub(super) fn token(&self) -> String {
        self.dir.file_name().unwrap_or_default().display().to_string()
    }

    /// What [`Driver::configure`] returned.
    fn settings<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        T::deserialize(&self.launch.settings)
    }
}

/// The driver of a new attempt, and its settings.
pub(super) fn select(request: &LaunchRequest, blobs: &BlobDir) -> io::Result<(&'static dyn Driver, Value)> {
    let accepted = DRIVERS.iter().find_map(|driver| Some((*driver, driver.configure(request, blobs)?)));
    let (driver, settings) = accepted.expect("the last driver accepts every attempt");
    Ok((driver, settings?))
}

/// The features of the drivers that this machine can use.
pub(super) fn features() -> impl Iterator<Item = &'static str> {
    DRIVERS.iter().flat_map(|driver| driver.features())
}
