//! A node's life: how it gets its identity, starts, joins and watches itself, and how its data directory is reset or restored.

mod after_restore;
pub(crate) mod enrol;
pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod peers;
pub(crate) mod reset;
pub(crate) mod restore;
mod self_monitoring;
mod start;
pub mod watchdog;
pub(crate) mod worker_only;
