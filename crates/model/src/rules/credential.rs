//! Validates requests for tokens.

use std::time::Duration;

use crate::error::Reject;
use crate::limits::{AUTH_NAME_BYTES_MAX, JOIN_TOKEN_TTL_MAX, ROLE_TOKEN_TTL_MAX};
use crate::proto::v1::{CreateToken, SetCredentialKey, Task};
use crate::rules::invalid;

/// The length of the signing key.
pub const KEY_BYTES: usize = 32;

/// The role that a task runs with; empty if it has none.
pub fn role_of(task: &Task) -> &str {
    task.options.as_ref().map_or("", |options| &options.role)
}

pub(super) fn check_key(set: &SetCredentialKey) -> Result<(), Reject> {
    match set.key.len() {
        KEY_BYTES => Ok(()),
        bytes => invalid("key", format!("{bytes} bytes; it has {KEY_BYTES}")),
    }
}

pub(super) fn check_create(CreateToken { name, role, ttl_ms, certifies }: &CreateToken) -> Result<(), Reject> {
    if *certifies && !role.is_empty() {
        return invalid("certifies", "only a join token gives certificates".into());
    }
    for (field, text) in [("name", name), ("role", role)] {
        if text.len() > AUTH_NAME_BYTES_MAX {
            return invalid(field, format!("{} bytes; at most {AUTH_NAME_BYTES_MAX}", text.len()));
        }
    }
    let (ttl, max) =
        (Duration::from_millis(*ttl_ms), if role.is_empty() { JOIN_TOKEN_TTL_MAX } else { ROLE_TOKEN_TTL_MAX });
    match ttl > max || role.is_empty() && ttl.is_zero() {
        true => invalid("ttl", format!("{ttl:?}; this token lasts at most {} days", max.as_secs() / 86_400)),
        false => Ok(()),
    }
}
