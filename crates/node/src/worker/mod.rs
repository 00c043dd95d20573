//! The worker's side of a node: how it reaches the servers, and proves who it is. `cairn-worker` runs the tasks.

pub(crate) mod certificate;
mod metrics_access;
pub(crate) mod relay;
pub mod remote;
