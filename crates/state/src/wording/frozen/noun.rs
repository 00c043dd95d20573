//! The names of things, most of which precede "does not exist".

use std::fmt::{Debug, Display};

pub(crate) const AN_OBJECT: &str = "an object";
pub(crate) const A_DURABLE_OBJECT: &str = "a durable object";
pub(crate) const A_SERVICE: &str = "a service";
pub(crate) const A_WORKFLOW: &str = "a workflow";
pub(crate) const LATEST_DEPLOYMENT: &str = "the latest deployment";
pub(crate) const NEXT_ATTEMPT: &str = "its next attempt";
pub(crate) const RESULT: &str = "the result";
pub(crate) const STATE_NAMES: &str = "the names of the state";
pub(crate) const VM: &str = "virtual machine";
pub(crate) const VOLUME_OF: &str = "volume of";

pub(crate) fn actor_incarnation(name: impl Display) -> String {
    format!("this incarnation of the actor node {name}")
}

pub(crate) fn actor_node(node: impl Display) -> String {
    format!("the actor node {node}")
}

pub(crate) fn deployment(id: impl Display) -> String {
    format!("deployment {id}")
}

pub(crate) fn handler(name: impl Debug, service: impl Display) -> String {
    format!("the handler {name:?} of {service}")
}

pub(crate) fn held_address(address: impl Display, name: impl Display) -> String {
    format!("held address {address} in the network {name}")
}

pub(crate) fn host(id: u64) -> String {
    format!("host {id:016x}")
}

pub(crate) fn in_namespace(network: impl Display, namespace: impl Display) -> String {
    format!("{network} in the namespace {namespace}")
}

pub(crate) fn job(name: impl Display) -> String {
    format!("job {name}")
}

pub(crate) fn member(member: impl Display) -> String {
    format!("member {member}")
}

pub(crate) fn namespace(namespace: impl Display) -> String {
    format!("namespace {namespace}")
}

pub(crate) fn network(name: impl Display) -> String {
    format!("network {name}")
}

pub(crate) fn object(service: impl Debug) -> String {
    format!("the object {service:?}")
}

pub(crate) fn role(role: impl Debug) -> String {
    format!("role {role:?}")
}

pub(crate) fn run(workflow: impl Display, id: impl Display) -> String {
    format!("run {workflow}/{id}")
}

pub(crate) fn service(name: impl Debug) -> String {
    format!("the service {name:?}")
}

pub(crate) fn task(id: impl Display) -> String {
    format!("task {id}")
}

pub(crate) fn unserved_workflow(workflow: impl Display) -> String {
    format!("workflow {workflow} (no host has ever served it)")
}

pub(crate) fn valid_token(id: impl Display) -> String {
    format!("valid token {id}")
}

pub(crate) fn volume(name: impl Display) -> String {
    format!("volume {name}")
}

pub(crate) fn worker(id: impl Display) -> String {
    format!("worker {id}")
}
