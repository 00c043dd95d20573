//! Commands that administer a cluster: members, workers, users, alarms and backups.

pub(super) mod alarm;
pub(super) mod auth;
pub(super) mod cluster;
pub(super) mod debug;
pub(super) mod snapshot;
pub(super) mod volume;
pub(super) mod worker;
