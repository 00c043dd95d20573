//! Users, roles and permissions, compatible with etcd (etcd's documentation, "Role-based access control").
//!
//! ```text
//!   user ──has──► roles ──each──► permissions: read, write, or both, of the keys of a range
//!                          └─► in namespaces: view, deploy, exec
//!   a user that has the role root may do everything
//!   a token or an attempt has one role; see `principal`
//! ```
//!
//! A command carries its user's name, and the state machine authorizes it during apply. All members therefore decide
//! alike, even if permissions changed while the command was in flight. An unknown user has no permissions.

mod secret;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairn_model::error::{AuthReject, Fault};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, RoleRow, UserRow};
pub use cairn_model::rules::auth::change::check_change;
use cairn_model::rules::auth::principal::Principal;
pub use cairn_model::rules::auth::secret::Password;
use cairn_model::rules::auth::{BUILT_IN, Ranges, Role};
pub use cairn_model::rules::auth::{ROOT, Rights, User, principal};
use cairn_model::rules::kind::traits;
use cairn_model::table::Read;

pub use self::secret::{is_bcrypt, matches_bcrypt, read_token, sign_token};
use crate::schema::{ROLES, USERS};

/// An in-memory copy of the users, roles and permissions.
#[derive(Default)]
pub struct Auth {
    revision: u64,
    enabled: bool,
    key: Bytes,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) roles: BTreeMap<String, Role>,
    /// For each role, a user who has that role alone: what a token or an attempt may do.
    holders: BTreeMap<String, User>,
}

impl Auth {
    /// Loads users and roles. `rows` and `head` must belong to the same state.
    ///
    /// # Errors
    /// The database failed, or a row cannot be decoded.
    pub fn load(rows: &impl Read, head: &v1::Head) -> Result<Self, Fault> {
        let mut roles = BTreeMap::new();
        ROLES.all().for_each(rows, |stored| {
            let row = stored.value()?;
            let ranges = Arc::new(Ranges::of(&row));
            roles.insert(stored.key()?.to_owned(), Role { row, ranges });
            Ok(())
        })?;
        let mut users = BTreeMap::new();
        USERS.all().for_each(rows, |stored| {
            users.insert(stored.key()?.to_owned(), User::new(stored.value()?, &roles));
            Ok(())
        })?;
        let holder =
            |role: String| (role.clone(), User::new(UserRow { roles: vec![role], ..Default::default() }, &roles));
        let holders = roles.keys().cloned().chain(BUILT_IN.map(String::from)).map(holder).collect();
        let revision = head.auth_revision;
        let enabled = head.auth_enabled;
        let key = head.auth_key.clone();
        Ok(Self { revision, enabled, key, users, roles, holders })
    }

    /// Whether a role has a row, or is built in.
    pub(crate) fn has_role(&self, name: &str) -> bool {
        self.holders.contains_key(name)
    }

    /// The permissions of each role and each user, except those of root.
    pub(crate) fn limited(&self) -> impl Iterator<Item = Rights<'_>> {
        self.holders.values().chain(self.users.values()).filter(|user| !user.is_root).map(Rights::Of)
    }

    /// The auth revision, which grows with each change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The key that signs login tokens.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// A user.
    pub fn user(&self, name: &str) -> Option<&UserRow> {
        self.users.get(name).map(|user| &user.row)
    }

    /// A role.
    pub fn role(&self, name: &str) -> Option<&RoleRow> {
        self.roles.get(name).map(|role| &role.row)
    }

    /// The names of all users, in order.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// The names of all roles, in order.
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// Checks that a login token is still valid: the user's password was last set at auth revision `since`. Enabling
    /// authentication counts as setting every password.
    ///
    /// # Errors
    /// The token is outdated, or its user was deleted.
    pub fn check_token(&self, user: &str, since: Option<u64>) -> Result<(), AuthReject> {
        let is_outdated = since.is_some_and(|since| self.user(user).is_none_or(|row| row.since != since));
        if self.enabled && is_outdated { Err(AuthReject::TokenInvalid) } else { Ok(()) }
    }

    /// Returns a user's permissions. An empty name is an anonymous caller.
    ///
    /// # Errors
    /// The caller is anonymous or unknown while authentication is enabled, is a user other than root while it is
    /// disabled, or has a credential without an existing role.
    pub fn rights(&self, user: &str) -> Result<Rights<'_>, AuthReject> {
        match self.users.get(user) {
            // A credential limits its holder even while authentication is disabled.
            None if let Some(principal) = Principal::of(user) => {
                let holder = principal.role().and_then(|role| self.holders.get(role)).ok_or(AuthReject::Denied)?;
                Ok(if holder.is_root { Rights::All } else { Rights::Of(holder) })
            }
            // An anonymous caller here has a member's access. A user who logged in before authentication was disabled
            // must call again.
            _ if !self.enabled && [ROOT, ""].contains(&user) => Ok(Rights::All),
            _ if !self.enabled => Err(AuthReject::Denied),
            Some(user) if user.is_root => Ok(Rights::All),
            Some(user) => Ok(Rights::Of(user)),
            None if user.is_empty() => Err(AuthReject::UserMissing),
            None => Err(AuthReject::Denied),
        }
    }
}

/// Authorizes `kind` for the sender of `asked`, which is that command or a batch containing it. Keys attached to leases
/// are not checked.
///
/// # Errors
/// The login token is invalid, or permission is denied.
pub fn check_command(auth: &Auth, asked: &v1::Command, kind: &Kind) -> Result<(), AuthReject> {
    if traits(kind).sender.is_member() {
        return Ok(());
    }
    auth.check_token(&asked.user, asked.since)?;
    auth.rights(&asked.user)?.command(kind, &|_| Ok(()))
}
