//! Validates changes of users and roles.

use super::{principal, span};
use crate::error::{AuthReject, Reject};
use crate::limits::AUTH_NAME_BYTES_MAX;
use crate::proto::authpb::permission::Type;
use crate::proto::v1::ChangeAuth;
use crate::proto::v1::change_auth::Change;
use crate::rules::invalid;

/// Length of the key that signs login tokens, in bytes.
const KEY_BYTES: usize = 32;

/// Validates a change without reading the state.
///
/// # Errors
/// A field is missing or invalid.
pub fn check_change(change: &ChangeAuth) -> Result<(), Reject> {
    let named = |name: &str, missing: AuthReject| match name.len() {
        0 => Err(missing.into()),
        1..=AUTH_NAME_BYTES_MAX => Ok(()),
        bytes => invalid("name", format!("{bytes} bytes; at most {AUTH_NAME_BYTES_MAX}")),
    };
    let user = |name: &str| named(name, AuthReject::UserMissing);
    let role = |name: &str| named(name, AuthReject::RoleMissing);
    let known = |hashed: &str, needed: bool| match hashed.is_empty() {
        true if needed => Err(AuthReject::PasswordMissing.into()),
        true => Ok(()),
        false if super::Password::read(hashed).is_some() => Ok(()),
        false => invalid("hashedPassword", "none that this version knows".into()),
    };
    match change.change.as_ref() {
        None => invalid("change", "missing, or from a newer version than this member's".into()),
        Some(Change::Enable(_)) if change.key.len() != KEY_BYTES => {
            invalid("key", format!("{} bytes; it has {KEY_BYTES}", change.key.len()))
        }
        Some(Change::Enable(_) | Change::Disable(_)) => Ok(()),
        Some(Change::AddUser(add)) if principal::is_reserved(&add.name) => {
            invalid("name", "it begins with a zero byte".into())
        }
        Some(Change::AddUser(add)) => {
            let can_log_in = !add.options.as_ref().is_some_and(|options| options.no_password);
            user(&add.name).and_then(|()| known(&add.hashed_password, can_log_in))
        }
        Some(Change::DeleteUser(delete)) => user(&delete.name),
        Some(Change::ChangePassword(change)) => user(&change.name).and_then(|()| known(&change.hashed_password, true)),
        Some(Change::GrantRole(grant)) => user(&grant.user).and_then(|()| role(&grant.role)),
        Some(Change::RevokeRole(revoke)) => user(&revoke.name).and_then(|()| role(&revoke.role)),
        Some(Change::AddRole(add)) => role(&add.name),
        Some(Change::DeleteRole(delete)) => role(&delete.role),
        Some(Change::GrantPermission(grant)) => {
            role(&grant.name)?;
            let Some(permission) = &grant.perm else { return Err(AuthReject::PermissionMissing.into()) };
            if permission.key.is_empty() && permission.range_end.is_empty() {
                return Err(AuthReject::PermissionMissing.into());
            }
            if Type::try_from(permission.perm_type).is_err() {
                return invalid("permType", "none that this version knows".into());
            }
            if span(permission).is_none() {
                return invalid("range_end", "no key lies between the key and this end".into());
            }
            Ok(())
        }
        Some(Change::RevokePermission(revoke)) => role(&revoke.role),
    }
}
