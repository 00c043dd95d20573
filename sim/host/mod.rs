//! Simulated hosts. Each seam of [`crate::io`] is a file here, with the faults that can hit it; a [`world::World`] owns the hosts and
//! their network.

pub(crate) mod blobs;
pub mod clock;
pub mod disk;
pub mod launcher;
pub mod network;
pub(crate) mod overlay;
pub(crate) mod shim;
pub mod spawn;
pub mod timer;
mod vm;
pub(crate) mod volumes;
pub mod world;
