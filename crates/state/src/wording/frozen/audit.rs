//! The details of audit records.

use std::fmt::Display;

pub(crate) const FOR_WORKERS: &str = "for workers";
pub(crate) const MOVES_VOLUMES: &str = ", and moves its volumes";
pub(crate) const TO_ANY_WORKER: &str = "to any worker";
pub(crate) const WITH_CERTIFICATES: &str = ", with certificates";

pub(crate) fn count(count: impl Display) -> String {
    format!(", count {count}")
}

pub(crate) fn grant(permissions: impl Display, role: impl Display) -> String {
    format!("{permissions} for role {role}")
}

pub(crate) fn key_range(start: impl Display, end: impl Display) -> String {
    format!("{start} up to {end}")
}

pub(crate) fn member(role: impl Display, address: impl Display) -> String {
    format!("{role} at {address}")
}

pub(crate) fn object_key(key: impl Display) -> String {
    format!("key {key}")
}

pub(crate) fn object_value(key: impl Display, name: impl Display) -> String {
    format!("key {key}, value {name:.100}")
}

pub(crate) fn on_worker(worker: impl Display) -> String {
    format!("on worker {worker}")
}

pub(crate) fn role(role: impl Display) -> String {
    format!("role {role}")
}

pub(crate) fn to_worker(to: impl Display) -> String {
    format!("to worker {to}")
}

pub(crate) fn version(version: impl Display) -> String {
    format!("version {version}")
}

pub(crate) fn version_with_count(version: impl Display, count: impl Display) -> String {
    format!("version {version}{count}")
}

pub(crate) fn with_role(role: impl Display) -> String {
    format!(", role {role}")
}
