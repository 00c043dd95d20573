//! Roles, credentials, and what a deployer may not do.

use std::fmt::{Debug, Display};

pub(crate) const EMULATOR_NEEDS_ROOT: &str = "only root may choose a VM's emulator and its arguments";
pub(crate) const NO_SIGNING_KEY: &str = "the cluster cannot sign tokens yet; try again in a moment";
pub(crate) const ZERO_BYTE: &str = "a key with a zero byte";

pub(crate) fn domain_of_namespace(name: impl Display) -> String {
    format!("\"dns\"; the namespace {name} has that domain")
}

pub(crate) fn foreign_volume(volume: impl Debug, namespace: impl Display) -> String {
    format!("{volume:?} is not of the namespace {namespace}")
}

pub(crate) fn may_not_read_addresses(service: impl Display, prefix: impl Display) -> String {
    format!("you may not read the addresses of {service}: {prefix}*")
}

pub(crate) fn may_not_read_key(key: impl Display) -> String {
    format!("you may not read the key {key}")
}

pub(crate) fn may_not_route(prefix: impl Display) -> String {
    format!("\"traefik\" needs permission to write the keys {prefix}*")
}

pub(crate) fn may_not_start(name: impl Debug) -> String {
    format!("{name:?}; you may not start its runs")
}

pub(crate) fn may_not_view_job(job: impl Display) -> String {
    format!("you may not view the job {job}")
}

pub(crate) fn needs_process_driver(process: impl Display) -> String {
    format!("vm.loopback and health.exec need {process}")
}

pub(crate) fn no_own_credential(id: impl Display) -> String {
    format!("node {id} has no credential of its own: it holds the cluster's token, which can only be rotated")
}

pub(crate) fn not_allowed(what: impl Display, namespace: impl Display, allowed: impl Display) -> String {
    format!(
        "{what}; the namespace {namespace} allows {allowed}. Root can change that: cairn namespace update {namespace}"
    )
}

pub(crate) fn permission_not_granted(role: impl Debug, namespace: impl Display) -> String {
    format!("role {role:?} has no such permission in namespace {namespace}")
}

pub(crate) fn priority_too_high(priority: impl Display, namespace: impl Display, priority_max: impl Display) -> String {
    format!(
        "{priority}; the namespace {namespace} allows at most {priority_max}. Root can change that: cairn namespace update {namespace} \
         --priority-max {priority}"
    )
}

pub(crate) fn role_is_built_in(role: impl Debug) -> String {
    format!("{role:?} is built in")
}

pub(crate) fn role_not_held(role: impl Debug) -> String {
    format!("{role:?}; you do not hold this role")
}
