//! Namespaces and their quotas.

use std::fmt::Display;

use cairn_model::error_text::RAISE_QUOTA;

pub(crate) const IS_BUILT_IN: &str = "is built in";

pub(crate) fn conflict(name: impl Display, why: impl Display) -> String {
    format!("namespace {name} {why}")
}

pub(crate) fn disk_size_missing(namespace: impl Display) -> String {
    format!("missing; the namespace {namespace} has a quota for it, so give a size: --disk")
}

pub(crate) fn domain_taken(name: impl Display) -> String {
    format!("would share its DNS domain with the service {name}; choose another name")
}

pub(crate) fn exists(name: impl Display) -> String {
    format!("exists; see: cairn namespace update {name}")
}

pub(crate) fn has_deployment(id: impl Display) -> String {
    format!("has the deployment {id}; first: cairn deployment remove {id}")
}

pub(crate) fn has_job(job: impl Display) -> String {
    format!("has the job {job}; first: cairn job stop --remove {job}")
}

pub(crate) fn has_network(network: impl Display) -> String {
    format!("has the network {network}; first: cairn network delete {network}")
}

pub(crate) fn has_runs(name: impl Display) -> String {
    format!(
        "has objects or runs of {name}; first: cairn object delete --all {name}; cairn workflow delete --all {name}"
    )
}

pub(crate) fn has_task(task: impl Display) -> String {
    format!("has the task {task}; first: cairn task stop {task}")
}

pub(crate) fn has_volume(volume: impl Display) -> String {
    format!("has the volume {volume}; first: cairn volume delete {volume}")
}

pub(crate) fn old_versions_count(why: impl Display) -> String {
    format!("{why}. The job's old versions count until their runs end; see: cairn deployment list")
}

pub(crate) fn overlap_under_quota(namespace: impl Display) -> String {
    format!("\"allow\"; runs that pile up would pass the quota of the namespace {namespace}")
}

pub(crate) fn quota_exceeded(
    namespace: impl Display,
    max: impl Display,
    name: impl Display,
    used: impl Display,
    more: impl Display,
) -> String {
    format!(
        "the namespace {namespace} has a quota of {max} for {name}, uses {used}, and this needs {more} more. \
         {RAISE_QUOTA}: cairn namespace update {namespace} --{name}"
    )
}

pub(crate) fn reserves_nothing(namespace: impl Display) -> String {
    format!("0; the namespace {namespace} has a quota for it, so reserve some")
}

pub(crate) fn rollback_counts(why: impl Display) -> String {
    format!("{why}. The last good version counts until the update has ended, because it may roll back")
}

pub(crate) fn uid_taken(other: impl Display) -> String {
    format!("would have the Unix user id of {other}; choose another name")
}
