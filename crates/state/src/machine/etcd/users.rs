//! etcd's users and roles. Each is stored under its name; `authEnabled` in the bucket `auth` is one byte.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use bytes::Bytes;
use cairn_model::error::ImportError;
use cairn_model::limits::{
    AUTH_NAME_BYTES_MAX, PERMISSIONS_BYTES_MAX, PERMISSIONS_MAX, ROLES_MAX, ROLES_OF_USER_MAX, USERS_MAX,
};
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::authpb::{Permission, UserAddOptions};
use cairn_model::proto::v1::{RoleRow, UserRow};
use cairn_model::rules::auth::principal;
use cairn_model::table::Table;
use prost::Message;

use super::bolt::Bolt;
use super::{Sink, invalid};
use crate::rows::auth::is_bcrypt;

/// The revision of users and roles in a converted state.
pub(super) const SINCE: u64 = 1;

/// etcd's `authpb.User`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct User {
    /// Hashed with bcrypt.
    #[prost(string, tag = "2")]
    pub(super) password: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<UserAddOptions>,
}

/// etcd's `authpb.Role`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Role {
    #[prost(message, repeated, tag = "2")]
    pub(super) permissions: Vec<Permission>,
}

pub(super) fn is_enabled(db: &mut Bolt<impl Read + Seek>) -> Result<bool, ImportError> {
    let mut is_enabled = false;
    db.each("auth", &mut |key, value| {
        is_enabled |= key == "authEnabled" && value != [0][..];
        Ok(())
    })?;
    Ok(is_enabled)
}

pub(super) fn users(db: &mut Bolt<impl Read + Seek>, sink: Sink<'_>) -> Result<u64, ImportError> {
    let mut count = 0;
    db.each("authUsers", &mut |key, value| {
        count += 1;
        at_most("it has", count, "users", USERS_MAX)?;
        let user = label("user", &key)?;
        let User { mut password, roles, options } =
            User::decode(value).map_err(|_| invalid(format!("{user} is damaged")))?;
        if options.is_some_and(|options| options.no_password) {
            password.clear();
        }
        if !password.is_empty() && !is_bcrypt(&password) {
            return Err(invalid(format!("the password of {user} is not hashed with bcrypt")));
        }
        let roles = Vec::from_iter(BTreeSet::from_iter(roles));
        at_most(&format!("{user} has"), roles.len(), "roles", ROLES_OF_USER_MAX)?;
        for role in &roles {
            label("role", role.as_bytes())?;
        }
        sink(Table::Users, key, UserRow { password, roles, since: SINCE }.encode_to_vec())
    })?;
    Ok(count as u64)
}

pub(super) fn roles(db: &mut Bolt<impl Read + Seek>, sink: Sink<'_>) -> Result<u64, ImportError> {
    let mut count = 0;
    db.each("authRoles", &mut |key, value| {
        count += 1;
        at_most("it has", count, "roles", ROLES_MAX)?;
        let role = label("role", &key)?;
        let damaged = || invalid(format!("{role} is damaged"));
        // etcd can hold one range twice, and then allows what either entry does.
        let mut ranges = BTreeMap::<(Bytes, Bytes), Type>::new();
        for Permission { perm_type, key, range_end } in Role::decode(value).map_err(|_| damaged())?.permissions {
            let kind = Type::try_from(perm_type).map_err(|_| damaged())?;
            // etcd sorts an empty key after all others, so a range that starts there allows nothing.
            if key.is_empty() {
                continue;
            }
            let known = ranges.entry((key, range_end)).or_insert(kind);
            if *known != kind {
                *known = Type::Readwrite;
            }
        }
        let permission = |((key, range_end), kind): (_, Type)| Permission { perm_type: kind.into(), key, range_end };
        let row = RoleRow { permissions: ranges.into_iter().map(permission).collect(), ..RoleRow::default() };
        at_most(&format!("{role} has"), row.permissions.len(), "permissions", PERMISSIONS_MAX)?;
        at_most(&format!("{role} has"), row.encoded_len(), "bytes of permissions", PERMISSIONS_BYTES_MAX)?;
        sink(Table::Roles, key, row.encode_to_vec())
    })?;
    Ok(count as u64)
}

/// Checks the name of a user or a role, and returns how messages call it.
fn label(kind: &str, name: &[u8]) -> Result<String, ImportError> {
    let label = format!("the {kind} {:?}", String::from_utf8_lossy(&name[..name.len().min(AUTH_NAME_BYTES_MAX)]));
    at_most(&format!("the name of {label} has"), name.len(), "bytes", AUTH_NAME_BYTES_MAX)?;
    match str::from_utf8(name) {
        Ok(name) if !principal::is_reserved(name) => Ok(label),
        _ => Err(invalid(format!("the name of {label} is not UTF-8, or begins with a zero byte"))),
    }
}

fn at_most(who_has: &str, count: usize, what: &str, max: usize) -> Result<(), ImportError> {
    if count <= max {
        Ok(())
    } else {
        Err(invalid(format!("{who_has} {count} {what}; at most {max}. Change that in etcd, and save another snapshot")))
    }
}
