//! Commands that administer a cluster: members, workers, users, namespaces, tokens, alarms and backups.

pub(super) mod alarm;
pub(super) mod audit;
pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod debug;
pub(super) mod namespace;
pub(super) mod snapshot;
mod status;
pub(super) mod token;
pub(super) mod top;
pub(super) mod volume;
pub(super) mod worker;
