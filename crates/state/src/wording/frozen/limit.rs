//! What a bound applies to, which precedes "are limited to".

use std::fmt::{Debug, Display};

pub(crate) const ACTOR_NODES: &str = "actor nodes";
pub(crate) const ALL_JOURNALS: &str = "the journals of all runs, in bytes,";
pub(crate) const AWAITED_RUNS: &str = "runs that a run waits for";
pub(crate) const AWAITED_TASKS: &str = "tasks that a run waits for";
pub(crate) const BLOB_BYTES: &str = "bytes of blobs";
pub(crate) const BYTES_OF_ALL_OBJECTS: &str = "the bytes of all objects";
pub(crate) const BYTES_OF_ALL_TUPLES: &str = "the bytes of all tuples";
pub(crate) const BYTES_OF_OBJECT: &str = "the bytes of one object";
pub(crate) const BYTES_OF_SPACE: &str = "the bytes of one tuple space";
pub(crate) const ENDED_BYTES: &str = "bytes of just ended runs";
pub(crate) const ENTRIES_OF_OBJECT: &str = "the values and promises of one object";
pub(crate) const HOSTS: &str = "hosts of workflows";
pub(crate) const INPUT_BYTES: &str = "bytes of standard input";
pub(crate) const JOURNAL_BYTES: &str = "bytes of the journals";
pub(crate) const LIVE_RUNS: &str = "live runs";
pub(crate) const LIVE_TASKS: &str = "live tasks";
pub(crate) const PERMISSIONS_OF_ROLE: &str = "permissions of a role";
pub(crate) const PERMISSION_BYTES: &str = "bytes of a role's permissions";
pub(crate) const RESULT_BYTES: &str = "the bytes of the results under idempotency keys";
pub(crate) const ROLES_OF_USER: &str = "roles of a user";
pub(crate) const SERVICE_NAMES: &str = "names of services";
pub(crate) const SERVICE_VOLUMES: &str = "volumes of services";
pub(crate) const SESSIONS: &str = "open sessions";
pub(crate) const SLEEPS: &str = "the sleeps of one run";
pub(crate) const STORED_BYTES: &str = "stored bytes";
pub(crate) const TUPLES_OF_SPACE: &str = "the tuples of one space";
pub(crate) const TUPLE_SPACES: &str = "tuple spaces";
pub(crate) const UNENDED_RUNS: &str = "runs that have not ended";
pub(crate) const UNENDED_TASKS: &str = "tasks that have not ended";
pub(crate) const WAITERS: &str = "the calls that wait for one result or promise";
pub(crate) const WORKFLOW_VERSIONS: &str = "versions of workflows";

pub(crate) fn at_most(wanted: impl Display, limit: impl Display) -> String {
    format!("{wanted}; at most {limit}")
}

pub(crate) fn for_write_to(what: impl Display, space: impl Display) -> String {
    format!("{what}, for a write to {space}")
}

pub(crate) fn of_namespace(
    what: impl Display,
    namespace: impl Display,
    wanted: impl Display,
    option: impl Display,
) -> String {
    format!(
        "the {what} of the namespace {namespace} ({wanted} with this; root sets `cairn namespace update {namespace} --{option}`)"
    )
}

pub(crate) fn share_of_service(what: impl Display, service: impl Display) -> String {
    format!("the {what} of {service}, while the cluster is nearly full,")
}

pub(crate) fn stored_bytes_for_new_work(max: impl Display) -> String {
    format!("stored bytes for new work, nine tenths of the quota of {max},")
}

pub(crate) fn uploads(namespace: impl Display, blob_reservation: impl Debug) -> String {
    format!("the uploads of the namespace {namespace} within {blob_reservation:?}")
}
