//! The worker's side of a node: how it reaches the servers, and what it keeps beside its tasks. `cairn-worker` runs those.

pub(crate) mod certificate;
mod metrics_access;
pub(crate) mod relay;
pub mod remote;
pub mod watchdog;
