//! The operating system as a node needs it: the data directory, and the processes, containers and VMs of tasks.
//!
//! | folder | owns |
//! |---|---|
//! | `launcher` | the node's side of attempts: starting shims, and finding them after a restart |
//! | `attempt` | the files in an attempt's directory, through which node and shim communicate |
//! | `shim` | the process that runs an attempt's supervisor |
//! | `driver` | how a program starts: as a process, a container, WebAssembly or a VM |
//! | `overlay` | bridges, tunnels and firewall rules of private networks; forwarded ports and the probes of paths |
//! | `acme` | the client of a certificate authority |
//! | `storage` | the data directory, blobs, volumes and archives |
//! | `source` | downloads and image registries |
//!
//! It knows neither the log nor the state, and `cairn-worker` decides what runs.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // this crate calls the operating system

pub mod acme;
mod attempt;
pub mod driver;
mod launcher;
mod overlay;
mod relay;
pub mod render;
pub mod shim;
pub mod source;
pub mod storage;

use std::path::Path;

use cairn_model::error::{Context, Fault};
use cairn_sys::process::own_binary;

pub use self::driver::find_program;
pub use self::driver::firecracker::FirecrackerConfig;
pub use self::launcher::Shims;
pub use self::storage::data_dir::DataDir;
pub use self::storage::scratch::{FreshDir, time_syncs};

/// The launcher of a node whose data directory is `dir`. It starts the current executable as the shim, so that
/// executable must pass such command lines to `cairn::cli::main`.
///
/// # Errors
/// The directory for tasks cannot be created.
pub fn shims(dir: &Path) -> Result<Shims, Fault> {
    let dir = std::path::absolute(dir).context(|| format!("find {}", dir.display()))?.join("tasks");
    Shims::open(dir, own_binary).context(|| "create the directory for tasks".into())
}
