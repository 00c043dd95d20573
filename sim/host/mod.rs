//! Simulated hosts. Each seam of [`cairn_model::io`] is a file here, with the faults that can hit it; a [`world::World`] owns the hosts and
//! their network.
pub use cairn_simdisk as disk;

pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod blobs;
pub mod clock;
pub mod launcher;
pub mod network;
pub(crate) mod overlay;
pub(crate) mod paths;
pub(crate) mod restic;
pub(crate) mod sealing;
pub(crate) mod server_backups;
pub(crate) mod shim;
pub mod spawn;
pub(crate) mod storage;
pub mod timer;
mod vm;
pub(crate) mod volumes;
pub(crate) mod work;
pub(crate) mod workstation;
pub mod world;
