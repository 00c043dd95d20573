//! Durable objects, calls and deployments.

use std::fmt::{Debug, Display};

pub(crate) const ALREADY_INVOKED: &str = "the workflow method was already invoked";
pub(crate) const DEPLOYMENT_HAS_NO_ROLE: &str = "; its deployment has no role";
pub(crate) const HAS_NO_DEPLOYMENT: &str = "is served by workflow hosts, and has no deployment";
pub(crate) const INVOCATION_NOT_FOUND: &str = "invocation not found";
pub(crate) const IS_SHARED: &str = "it is shared, and may not change the state";
pub(crate) const IS_STATELESS: &str = "it has no key, so no state and no promises";
pub(crate) const KEY_PERMISSION: &str = "permission for the key in the call's input";
pub(crate) const MOVE_IN_STEP: &str = "cannot move while it may be in a step; pause it first";
pub(crate) const PROMISE_COMPLETED: &str = "promise was already completed";
pub(crate) const RESULT_LOST: &str = "the result was lost";
pub(crate) const RESULT_OVERWRITTEN: &str = "the call has ended, and its result was lost";
pub(crate) const RUN_PERMISSION: &str = "write permission for the other run, below /cairn/workflows/";
pub(crate) const SERVED_BY_HOSTS: &str = "is served by workflow hosts";
pub(crate) const WAITS_FOR_SIGNAL: &str = "signal \"";

pub(crate) fn built_in_needs_role(built_in: impl Display) -> String {
    format!("the service {built_in} needs a deployment with a role")
}

pub(crate) fn cycle(cycle: impl Display) -> String {
    format!("call cycle: {cycle}; the last waits for the object that the first has")
}

pub(crate) fn deploy_permission(namespace: impl Display) -> String {
    format!("deploy in the namespace {namespace}")
}

pub(crate) fn deployment_has_runs(id: impl Display, run: impl Display) -> String {
    format!("deployment {id} has runs that have not ended, such as {run}")
}

pub(crate) fn deployment_removed(version: impl Display) -> String {
    format!("deployment {version} was removed; `cairn workflow retry` moves the run to the newest")
}

pub(crate) fn handler_is_private(name: impl Display) -> String {
    format!("{name}; only other handlers may call it")
}

pub(crate) fn has_calls(name: impl Display, service: impl Display) -> String {
    format!("{name} has calls that have not ended; see: cairn workflow list {service}")
}

pub(crate) fn id_length(id_bytes: impl Display) -> String {
    format!("it needs {id_bytes} bytes")
}

pub(crate) fn id_taken(invocation: impl Display) -> String {
    format!("the invocation id {invocation} is taken")
}

pub(crate) fn is_object(name: impl Display) -> String {
    format!("{name} is a durable object")
}

pub(crate) fn key_missing(name: impl Display, handler: impl Display) -> String {
    format!("missing; a call of {name} is {name}/KEY/{handler}")
}

pub(crate) fn kind_differs(old: impl Display, new: impl Display) -> String {
    format!("is {old}, and cannot become {new}")
}

pub(crate) fn move_lacks_handler(name: impl Display, handler: impl Display) -> String {
    format!("cannot move: {name} does not exist, or has no handler {handler} of the same type")
}

pub(crate) fn move_to_standby(name: impl Display) -> String {
    format!("cannot move: the version of {name} is not good yet")
}

pub(crate) fn name_granted_elsewhere(namespace: impl Display, name: impl Display) -> String {
    format!(
        "is granted to another team; a role that deploys in {namespace} needs write permission for /cairn/workflows/{name}/"
    )
}

pub(crate) fn name_of_namespace(owner: impl Display) -> String {
    format!("belongs to the namespace {owner}")
}

pub(crate) fn not_a_workflow(service: impl Display, what: impl Display) -> String {
    format!("{service} is {what}: call one of its handlers with `cairn object call`")
}

pub(crate) fn possible_cycle(possible: impl Display) -> String {
    format!("possible call cycle: {possible}")
}

pub(crate) fn role_needs(role: impl Display, permission: impl Display) -> String {
    format!("; the role {role} needs {permission}")
}

pub(crate) fn run_exists(name: impl Display, run_id: impl Display) -> String {
    format!("run {name}/{run_id} exists already, and is not a deployment's")
}

pub(crate) fn served_as_workflow(name: impl Display) -> String {
    format!("other hosts serve {name} as a workflow")
}

pub(crate) fn served_by_deployment(name: impl Display, version: impl Display) -> String {
    format!("{name} is served by deployment {version}")
}

pub(crate) fn served_by_job(job: impl Display) -> String {
    format!("is served by the job {job}")
}

pub(crate) fn service_has_no_keys(key: impl Debug, name: impl Display) -> String {
    format!("{key:?}; {name} is a service, and has no keys")
}

pub(crate) fn too_many_promises(name: impl Debug, limit: impl Display) -> String {
    format!("{name:?}; a run waits for at most {limit} promises")
}

pub(crate) fn write_key_permission(path: impl Display) -> String {
    format!("write permission for the key {path}")
}

pub(crate) fn write_object_permission(path: impl Display) -> String {
    format!("write permission for the prefix {path}/")
}

pub(crate) fn write_service_permission(path: impl Display) -> String {
    format!("write permission for the prefix {path}")
}
