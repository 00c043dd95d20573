//! Sessions, actors, tuples and executors.

use std::fmt::Display;

pub(crate) const EXECUTOR_NOT_ENABLED: &str = "not enabled; register it on every member";
pub(crate) const EXECUTOR_OUTDATED: &str = "the members or the version have changed";

pub(crate) fn claim_denied(permission: impl Display) -> String {
    format!("this needs write permission for the key {permission}")
}

pub(crate) fn claim_taken(name: impl Display, holder: impl Display) -> String {
    format!("{name} is held by {holder}")
}

pub(crate) fn claims_full(node: impl Display, limit: impl Display) -> String {
    format!("node {node} has {limit} names, memberships and activations")
}

pub(crate) fn executor_too_large(bytes: impl Display, limit: impl Display) -> String {
    format!("its rows would have {bytes} bytes; at most {limit}")
}

pub(crate) fn executor_version_differs(enabled: impl Display, version: impl Display) -> String {
    format!("the cluster runs version {enabled}, which does not serve callers of version {version}")
}

pub(crate) fn hold_ended(id: impl Display, delivery: impl Display, space: impl Display) -> String {
    format!("the hold {id}.{delivery} in the space {space} has ended")
}

pub(crate) fn sequence_invalid(seq: impl Display, acknowledged: impl Display) -> String {
    format!("{seq} with {acknowledged} acknowledged; requests count from 1 and follow what they acknowledge")
}

pub(crate) fn session_exists(session: impl Display) -> String {
    format!("there is a session {session} already; open another")
}
