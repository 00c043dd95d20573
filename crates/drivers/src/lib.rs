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
//! | `machine` | the configuration of another machine, over ssh |
//! | `node_io` | a node's `Io` and its launcher, assembled from these parts |
//!
//! The first five need Linux, and are left out on macOS.
//!
//! It knows neither the log nor the state, and `cairn-worker` decides what runs.
//!
//! This crate is internal to Cairn, and its interface may change in any release. Programs use `cairn` or `cairn-sdk`.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // this crate calls the operating system
#![cfg_attr(not(target_os = "linux"), allow(dead_code))] // only a worker uses much of `storage`

pub mod acme;
#[cfg(target_os = "linux")]
mod attempt;
#[cfg(target_os = "linux")]
pub mod driver;
#[cfg(target_os = "linux")]
pub mod inspect;
#[cfg(target_os = "linux")]
mod launcher;
pub mod machine;
pub mod node_io;
#[cfg(target_os = "linux")]
mod overlay;
#[cfg(target_os = "linux")]
mod relay;
pub mod render;
#[cfg(target_os = "linux")]
pub mod shim;
pub mod source;
pub mod storage;

pub use cairn_sys::process::find_program;

#[cfg(target_os = "linux")]
pub use self::launcher::{Shims, shims};
pub use self::storage::microvm::FirecrackerConfig;
pub use self::storage::scratch::{FreshDir, time_syncs};
#[doc(inline)]
pub use cairn_sys::disk::DataDir;
