//! Commands that administer a cluster: members, workers, users, namespaces, secrets, tokens and alarms.

pub(crate) mod alarm;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod debug;
mod host_path;
pub(crate) mod maintenance;
pub(crate) mod namespace;
mod problems;
pub(crate) mod restore;
pub(crate) mod secret;
mod status;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod volume;
pub(crate) mod webhook;
pub(crate) mod worker;
