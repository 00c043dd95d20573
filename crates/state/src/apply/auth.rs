//! Commands that add, change and delete [users and roles](crate::rows::auth).

use cairn_model::error::{AuthReject, Fault};
use cairn_model::ids::LeaseId;
use cairn_model::limits::{PERMISSIONS_BYTES_MAX, PERMISSIONS_MAX, ROLES_MAX, ROLES_OF_USER_MAX, USERS_MAX};
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeAuth, ChangeAuthReply, NamespaceGrant, RoleRow, UserRow};
use cairn_model::rules::auth::{BUILT_IN, ROOT};
use cairn_model::rules::format;
use cairn_model::wire::Wire as _;

use crate::apply::{Apply, credential};
use crate::error::{ApplyError, conflict, invalid, limit_reached, not_found};
use crate::rows::auth::Auth;
use crate::schema::{ROLES, USERS};
use crate::wording::frozen;

/// Authorizes a command during apply, including the keys attached to its leases.
pub(crate) fn check(apply: &Apply<'_>, user: &str, kind: &Kind) -> Result<(), AuthReject> {
    let rights = apply.auth.rights(user)?;
    let leased = |lease: i64| {
        let index = apply.index.read().expect("no code panics while it holds the index");
        rights.write_all(index.leased(LeaseId(lease)))
    };
    rights.command(kind, &leased)
}

/// Changes users or roles, or enables or disables authentication.
pub(crate) fn change(apply: &mut Apply<'_>, change: &ChangeAuth) -> Result<ChangeAuthReply, ApplyError> {
    let auth = apply.auth.clone();
    let Some(what) = &change.change else {
        return Err(Fault::new("the log holds an unknown change of users; upgrade this member").into());
    };
    let done = match what {
        Change::Enable(_) => {
            if auth.is_enabled() {
                return Ok(reply(apply));
            }
            match auth.user(ROOT) {
                None => Err(AuthReject::RootUserMissing.into()),
                Some(root) if !root.roles.iter().any(|role| role == ROOT) => Err(AuthReject::RootRoleMissing.into()),
                Some(root) if root.password.is_empty() => Err(AuthReject::RootPasswordMissing.into()),
                Some(_) => {
                    (apply.head.auth_enabled, apply.head.auth_key) = (true, change.key.to_vec().into());
                    // Invalidates all earlier login tokens, which a lagging member would still accept.
                    if apply.has(format::BOUNDED) {
                        for (name, user) in &auth.users {
                            put_user(apply, name, &UserRow { since: auth.revision() + 1, ..user.row.clone() })?;
                        }
                    }
                    Ok(())
                }
            }
        }
        Change::Disable(_) => {
            if !auth.is_enabled() {
                return Ok(reply(apply));
            }
            (apply.head.auth_enabled, apply.head.auth_key) = Default::default();
            Ok(())
        }
        Change::AddUser(add) if auth.user(&add.name).is_some() => Err(AuthReject::UserExists.into()),
        Change::AddUser(_) if auth.users.len() >= USERS_MAX => limit("users", USERS_MAX),
        Change::AddUser(add) => {
            let can_log_in = !add.options.as_ref().is_some_and(|options| options.no_password);
            let password = if can_log_in { add.hashed_password.clone() } else { String::new() };
            put_user(apply, &add.name, &UserRow { password, since: auth.revision() + 1, roles: Vec::new() })?;
            Ok(())
        }
        Change::DeleteUser(delete) if auth.is_enabled() && delete.name == ROOT => Err(AuthReject::RootNeeded.into()),
        Change::DeleteUser(delete) => {
            if USERS.remove(&mut apply.rows, &delete.name)? {
                Ok(())
            } else {
                Err(AuthReject::UserNotFound.into())
            }
        }
        Change::ChangePassword(change) => with_user(apply, &auth, &change.name, |row| {
            (row.password, row.since) = (change.hashed_password.clone(), auth.revision() + 1);
            Ok(())
        }),
        Change::GrantRole(grant) if !can_be_granted(apply, &grant.role) => match auth.user(&grant.user) {
            Some(_) => Err(AuthReject::RoleNotFound.into()),
            None => Err(AuthReject::UserNotFound.into()),
        },
        Change::GrantRole(grant) => {
            with_user(apply, &auth, &grant.user, |row| match row.roles.binary_search(&grant.role) {
                Ok(_) => Ok(()),
                Err(_) if row.roles.len() >= ROLES_OF_USER_MAX => {
                    limit(frozen::limit::ROLES_OF_USER, ROLES_OF_USER_MAX)
                }
                Err(place) => {
                    row.roles.insert(place, grant.role.clone());
                    Ok(())
                }
            })
        }
        Change::RevokeRole(revoke) if auth.is_enabled() && revoke.name == ROOT && revoke.role == ROOT => {
            Err(AuthReject::RootNeeded.into())
        }
        Change::RevokeRole(revoke) => {
            with_user(apply, &auth, &revoke.name, |row| match row.roles.binary_search(&revoke.role) {
                Ok(place) => {
                    row.roles.remove(place);
                    Ok(())
                }
                Err(_) => Err(AuthReject::RoleNotGranted.into()),
            })
        }
        Change::AddRole(add) if auth.role(&add.name).is_some() => Err(AuthReject::RoleExists.into()),
        Change::AddRole(_) if auth.roles.len() >= ROLES_MAX => limit("roles", ROLES_MAX),
        Change::AddRole(add) => {
            put_role(apply, &add.name, &RoleRow::default())?;
            Ok(())
        }
        Change::DeleteRole(delete) if auth.is_enabled() && delete.role == ROOT => Err(AuthReject::RootNeeded.into()),
        Change::DeleteRole(delete) if auth.role(&delete.role).is_none() => Err(AuthReject::RoleNotFound.into()),
        Change::DeleteRole(delete) => {
            ROLES.remove(&mut apply.rows, &delete.role)?;
            credential::revoke_role(apply, &delete.role)?;
            for (name, user) in &auth.users {
                let mut row = user.row.clone();
                row.roles.retain(|role| *role != delete.role);
                if row != user.row {
                    put_user(apply, name, &row)?;
                }
            }
            Ok(())
        }
        Change::GrantPermission(grant) => with_role(apply, &auth, &grant.name, |row| {
            let permission = grant.perm.clone().unwrap_or_default();
            let range = |other: &Permission| (other.key.clone(), other.range_end.clone());
            match row.permissions.binary_search_by_key(&range(&permission), range) {
                Ok(place) => row.permissions[place] = permission,
                Err(_) if row.permissions.len() >= PERMISSIONS_MAX => {
                    return limit(frozen::limit::PERMISSIONS_OF_ROLE, PERMISSIONS_MAX);
                }
                Err(place) => row.permissions.insert(place, permission),
            }
            match row.encoded_len() {
                0..=PERMISSIONS_BYTES_MAX => Ok(()),
                _ => limit(frozen::limit::PERMISSION_BYTES, PERMISSIONS_BYTES_MAX),
            }
        }),
        Change::RevokePermission(revoke) => with_role(apply, &auth, &revoke.role, |row| {
            let before = row.permissions.len();
            row.permissions.retain(|other| (&other.key, &other.range_end) != (&revoke.key, &revoke.range_end));
            if row.permissions.len() < before { Ok(()) } else { Err(AuthReject::PermissionNotGranted.into()) }
        }),
    };
    done?;
    reload(apply)?;
    Ok(reply(apply))
}

fn can_be_granted(apply: &Apply<'_>, role: &str) -> bool {
    let auth = &apply.auth;
    role == ROOT || auth.role(role).is_some() || apply.has(format::ACCESS) && auth.has_role(role)
}

fn reload(apply: &mut Apply<'_>) -> Result<(), Fault> {
    apply.head.auth_revision += 1;
    apply.auth = Auth::load(&apply.rows, &apply.head)?.into();
    Ok(())
}

/// Adds permissions in a namespace to a role, or takes them away.
pub(crate) fn change_grants(
    apply: &mut Apply<'_>,
    NamespaceGrant { namespace, role, permissions }: &NamespaceGrant,
    adds: bool,
) -> Result<(), ApplyError> {
    let mut row = match apply.auth.role(role) {
        _ if BUILT_IN.contains(&&**role) => {
            return invalid("role", frozen::access::role_is_built_in(role));
        }
        Some(row) => row.clone(),
        None => return not_found(frozen::noun::role(role)),
    };
    let at = row.namespaces.binary_search_by(|grant| grant.namespace.cmp(namespace)).unwrap_or_else(|at| {
        row.namespaces.insert(at, NamespaceGrant { namespace: namespace.clone(), ..NamespaceGrant::default() });
        at
    });
    let held = &mut row.namespaces[at].permissions;
    if !adds && !permissions.iter().any(|permission| held.contains(permission)) {
        let text = frozen::access::permission_not_granted(role, namespace);
        return conflict(text);
    }
    held.retain(|permission| !permissions.contains(permission));
    if adds {
        held.extend(permissions);
    }
    held.sort_unstable();
    held.dedup();
    row.namespaces.retain(|grant| !grant.permissions.is_empty());
    put_role(apply, role, &row)?;
    Ok(reload(apply)?)
}

/// Takes a deleted namespace out of all roles, so that a later one of its name starts without permissions.
pub(crate) fn forget_namespace(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    for (name, role) in &apply.auth.clone().roles {
        let mut row = role.row.clone();
        row.namespaces.retain(|grant| grant.namespace != namespace);
        if row != role.row {
            put_role(apply, name, &row)?;
        }
    }
    reload(apply)
}

fn reply(apply: &Apply<'_>) -> ChangeAuthReply {
    ChangeAuthReply { revision: apply.head.revision }
}

fn limit(what: &str, limit: usize) -> Result<(), ApplyError> {
    limit_reached(what, limit as u64)
}

fn put_user(apply: &mut Apply<'_>, name: &str, row: &UserRow) -> Result<(), Fault> {
    USERS.put(&mut apply.rows, name, row)
}

fn put_role(apply: &mut Apply<'_>, name: &str, row: &RoleRow) -> Result<(), Fault> {
    ROLES.put(&mut apply.rows, name, row)
}

/// Applies `change` to a user's row. Rejects if the user does not exist or `change` fails.
fn with_user(
    apply: &mut Apply<'_>,
    auth: &Auth,
    name: &str,
    change: impl FnOnce(&mut UserRow) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    let Some(mut row) = auth.user(name).cloned() else { return Err(AuthReject::UserNotFound.into()) };
    change(&mut row)?;
    Ok(put_user(apply, name, &row)?)
}

/// Applies `change` to a role's row. Rejects if the role does not exist or `change` fails.
fn with_role(
    apply: &mut Apply<'_>,
    auth: &Auth,
    name: &str,
    change: impl FnOnce(&mut RoleRow) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    let Some(mut row) = auth.role(name).cloned() else { return Err(AuthReject::RoleNotFound.into()) };
    change(&mut row)?;
    Ok(put_role(apply, name, &row)?)
}
