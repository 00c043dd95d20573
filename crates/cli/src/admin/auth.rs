//! `cairn auth`.

use bytes::Bytes;
use cairn_model::error::{AuthReject, Context, Fault, Reject};
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::authpb::{Permission, UserAddOptions};
use cairn_model::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use cairn_model::proto::v1::JobSpec;
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::rules::kv::prefix_end;
use cairn_sdk::client::{ClientError, with_prefix};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::output::printable;
use crate::{Connection, Failure, Output, output};

/// The commands for authentication, users and roles.
#[derive(Subcommand)]
pub enum Auth {
    /// Enable authentication; requires a user root with the role root
    #[command(
        after_help = "Example:\n  cairn auth user add root && cairn auth user grant root root && cairn auth enable"
    )]
    Enable,
    /// Disable authentication: every client has all permissions
    Disable,
    /// Show whether authentication is enabled
    Status,
    /// Show your authenticated identity and your roles
    Whoami,
    /// Manage users
    User {
        #[command(subcommand)]
        command: User,
    },
    /// Manage roles and their permissions
    Role {
        #[command(subcommand)]
        command: Role,
    },
}

/// A user or a role.
#[derive(Args)]
pub struct Named {
    /// Name, at most 256 bytes
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

/// A user and a role.
#[derive(Args)]
pub struct Given {
    #[command(flatten)]
    user: Named,
    /// Name of the role
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    role: String,
}

/// The commands for users.
#[derive(Subcommand)]
pub enum User {
    /// Add a user and set its password
    ///
    /// The command prompts for the password or reads a line of standard input. If the password of --user is read there,
    /// too, it comes first.
    #[command(after_help = "Examples:\n  cairn auth user add alice\n  cairn auth user add alice < password-file\n  \
        cairn auth user add web --no-password")]
    Add {
        #[command(flatten)]
        user: Named,
        /// Add the user without a password; it cannot log in until `passwd` sets one
        #[arg(long)]
        no_password: bool,
    },
    /// List users
    List,
    /// List the roles of a user
    #[command(name = "status", visible_alias = "get")]
    #[command(after_help = "Example:\n  cairn auth user status alice")]
    Get(Named),
    /// Delete a user
    #[command(after_help = "Example:\n  cairn auth user delete alice")]
    Delete(Named),
    /// Change a user's password and log out its clients
    ///
    /// The command prompts for the new password or reads a line of standard input.
    #[command(after_help = "Examples:\n  cairn auth user passwd alice\n  cairn auth user passwd alice < password-file")]
    Passwd(Named),
    /// Grant a role to a user; the role root includes all permissions
    #[command(after_help = "Example:\n  cairn auth user grant alice web")]
    Grant(Given),
    /// Revoke a role from a user
    #[command(after_help = "Example:\n  cairn auth user revoke alice web")]
    Revoke(Given),
}

/// The commands for roles.
#[derive(Subcommand)]
pub enum Role {
    /// Add a role without permissions
    #[command(after_help = "Example:\n  cairn auth role add web && cairn auth role grant web readwrite web/ --prefix")]
    Add(Named),
    /// List roles
    List,
    /// List the permissions of a role
    #[command(name = "status", visible_alias = "get")]
    #[command(after_help = "Example:\n  cairn auth role status web")]
    Get(Named),
    /// Delete a role and revoke it from all users
    #[command(after_help = "Example:\n  cairn auth role delete web")]
    Delete(Named),
    /// Grant a role access to a key, a prefix or a range
    ///
    /// It replaces an earlier grant for exactly the same keys. A role has at most 200 permissions.
    #[command(
        after_help = "Examples:\n  cairn auth role grant web readwrite web/ --prefix\n  cairn auth role grant web read config\n  \
        cairn auth role grant web read a --to m\n  cairn auth role grant all read '' --prefix"
    )]
    Grant {
        #[command(flatten)]
        role: Named,
        /// Access to grant
        #[arg(value_enum)]
        access: What,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke the grant for exactly this key, prefix or range
    #[command(after_help = "Example:\n  cairn auth role revoke web web/ --prefix")]
    Revoke {
        #[command(flatten)]
        role: Named,
        #[command(flatten)]
        keys: Keys,
    },
}

/// Access to keys.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum What {
    /// Read and watch keys
    Read,
    /// Put and delete keys
    Write,
    /// Read and write
    Readwrite,
}

/// A key, a prefix or a range.
#[derive(Args)]
pub struct Keys {
    /// Key; with --prefix, the common prefix; with --to, the first key of the range
    key: String,
    /// All keys with this prefix
    #[arg(long, conflicts_with = "to")]
    prefix: bool,
    /// End of the range, exclusive
    #[arg(long)]
    to: Option<String>,
}

impl Keys {
    /// Key and `range_end` of a request.
    fn range(&self) -> Result<(Bytes, Bytes), Failure> {
        let key = || Bytes::from(self.key.clone().into_bytes());
        match (self.prefix, &self.to) {
            (true, _) => Ok(with_prefix(self.key.as_bytes())),
            (false, Some(to)) if *to <= self.key => Err(Failure::usage(format!(
                "the range from {:?} to {to:?} is empty: --to must sort after the first key",
                self.key
            ))),
            (false, _) if self.key.is_empty() => {
                Err(Failure::usage("the key is empty; to name all keys, use: '' --prefix"))
            }
            (false, Some(to)) => Ok((key(), to.clone().into_bytes().into())),
            (false, None) => Ok((key(), Bytes::new())),
        }
    }
}

fn access(permission: &Permission) -> &'static str {
    match permission.perm_type() {
        Type::Read => "read",
        Type::Write => "write",
        Type::Readwrite => "readwrite",
    }
}

/// The keys of a permission as the table shows them.
fn keys(permission: &Permission) -> String {
    let (key, end) = (&permission.key, &permission.range_end);
    match (&key[..], &end[..]) {
        (_, []) => printable(key),
        ([] | [0], [0]) => "all keys".into(),
        (_, [0]) => format!("{} and all after it", printable(key)),
        _ if *end == prefix_end(key) => format!("{}*", printable(key)),
        _ => format!("{} up to {}", printable(key), printable(end)),
    }
}

#[derive(Serialize)]
struct StatusView {
    enabled: bool,
    revision: u64,
}

#[derive(Serialize)]
struct UserView<'a> {
    user: &'a str,
    roles: &'a [String],
}

#[derive(Serialize)]
struct RoleView<'a> {
    role: &'a str,
    permissions: Vec<PermissionView>,
}

#[derive(Serialize)]
struct PermissionView {
    access: &'static str,
    key: String,
    range_end: String,
}

impl PermissionView {
    fn new(permission: &Permission) -> Self {
        Self {
            access: access(permission),
            key: printable(&permission.key),
            range_end: printable(&permission.range_end),
        }
    }
}

/// Reads a new password from the terminal or standard input.
fn new_password(name: &str) -> Result<String, Failure> {
    let password = cairn_sys::read_secret(&format!("Password of {name}: ")).context(|| "read a password".into())?;
    match password.is_empty() {
        true => Err(Fault::new("the password is empty; for a user without one, use --no-password").into()),
        false => Ok(password),
    }
}

impl Auth {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let change = match self {
            Self::Status => {
                let status = client.auth_status().await?;
                match connection.output {
                    Output::Json => {
                        output::json(&StatusView { enabled: status.enabled, revision: status.auth_revision });
                    }
                    Output::Simple => {
                        output::simple(&[status.enabled.to_string(), status.auth_revision.to_string()]);
                    }
                    Output::Table if status.enabled => say!("enabled: calls need the token of a user"),
                    Output::Table => say!("not enabled: every client that can connect has all permissions"),
                }
                return Ok(());
            }
            Self::Whoami => {
                let caller = client.who_am_i().await?;
                let (user, roles) = (&caller.user, caller.roles.join(","));
                let document = UserView { user, roles: &caller.roles };
                let listed = if roles.is_empty() { "none" } else { &roles };
                output::told(connection.output, &document, &[user, &roles], format_args!("{user}; roles: {listed}"));
                return Ok(());
            }
            Self::User { command: User::List } => return names(connection, "user", &client.users().await?),
            Self::Role { command: Role::List } => return names(connection, "role", &client.roles().await?),
            Self::User { command: User::Get(Named { name }) } => {
                let roles = client.roles_of(name).await.map_err(|error| self.about(error))?;
                match connection.output {
                    Output::Json => output::json(&UserView { user: name, roles: &roles }),
                    _ => return names(connection, "role", &roles),
                }
                return Ok(());
            }
            Self::Role { command: Role::Get(Named { name }) } => {
                let permissions = client.permissions_of(name).await.map_err(|error| self.about(error))?;
                match connection.output {
                    Output::Json => {
                        let permissions = permissions.iter().map(PermissionView::new).collect();
                        output::json(&RoleView { role: name, permissions });
                    }
                    Output::Simple => permissions.iter().for_each(|permission| {
                        output::simple(&[access(permission).as_bytes(), &permission.key, &permission.range_end]);
                    }),
                    Output::Table => {
                        let row = |permission: &Permission| vec![access(permission).into(), keys(permission)];
                        let rows: Vec<_> = permissions.iter().map(row).collect();
                        output::table(connection.output, &["ACCESS", "KEYS"], &rows);
                    }
                }
                return Ok(());
            }
            Self::Enable => Change::Enable(AuthEnableRequest {}),
            Self::Disable => Change::Disable(AuthDisableRequest {}),
            Self::User { command } => command.change()?,
            Self::Role { command } => command.change()?,
        };
        client.change_auth(change).await.map_err(|error| self.about(error))?;
        match connection.output {
            Output::Json => output::json(&output::DONE),
            _ => say!("done"),
        }
        if let Self::Role { command: Role::Delete(Named { name }) } = self {
            let has_role = |spec: &JobSpec| spec.steps.iter().flat_map(|step| &step.options).any(|it| it.role == *name);
            let jobs = cairn_operate::job::all(&client).await.unwrap_or_default();
            for spec in jobs.into_iter().filter_map(|summary| summary.spec).filter(has_role) {
                tell!("warning: the job {} has this role, so its attempts have no permissions any more", spec.name);
            }
        }
        if matches!(self, Self::Enable) && !connection.access.has_token() {
            tell!(
                "No token was given. If the cluster has none, any client that reaches it can still act \
                 as a member; see `cairn credentials`."
            );
        }
        Ok(())
    }

    /// The user and the role that the command names.
    fn named(&self) -> (&str, &str) {
        match self {
            Self::User { command } => match command {
                User::Grant(Given { user, role }) | User::Revoke(Given { user, role }) => (&user.name, role),
                User::Add { user, .. } | User::Get(user) | User::Delete(user) | User::Passwd(user) => (&user.name, ""),
                User::List => ("", ""),
            },
            Self::Role { command } => match command {
                Role::Add(role) | Role::Get(role) | Role::Delete(role) => ("", &role.name),
                Role::Grant { role, .. } | Role::Revoke { role, .. } => ("", &role.name),
                Role::List => ("", ""),
            },
            Self::Enable | Self::Disable | Self::Status | Self::Whoami => ("", ""),
        }
    }

    /// Adds the name of the user or the role to a refusal.
    fn about(&self, error: ClientError) -> Failure {
        let (user, role) = self.named();
        let ClientError::Rejected(Reject::Auth(reject)) = error else { return error.into() };
        let about = match reject {
            AuthReject::UserExists | AuthReject::UserNotFound => format!("user {user:?}"),
            AuthReject::RoleExists | AuthReject::RoleNotFound | AuthReject::PermissionNotGranted => {
                format!("role {role:?}")
            }
            AuthReject::RoleNotGranted => format!("user {user:?}, role {role:?}"),
            _ => return error.into(),
        };
        Failure::Refused(format!("{about}: {reject}"))
    }
}

fn names(connection: &Connection, what: &str, names: &[String]) -> Result<(), Failure> {
    match connection.output {
        Output::Json => output::json(&names),
        Output::Table if names.is_empty() => say!("no {what}"),
        _ => names.iter().for_each(|name| say!("{name}")),
    }
    Ok(())
}

impl User {
    fn change(&self) -> Result<Change, Failure> {
        Ok(match self {
            Self::Add { user: Named { name }, no_password } => {
                let password = if *no_password { String::new() } else { new_password(name)? };
                let options = no_password.then_some(UserAddOptions { no_password: true });
                let name = name.clone();
                Change::AddUser(AuthUserAddRequest { name, password, options, ..AuthUserAddRequest::default() })
            }
            Self::Passwd(Named { name }) => {
                let (name, password) = (name.clone(), new_password(name)?);
                let change =
                    AuthUserChangePasswordRequest { name, password, ..AuthUserChangePasswordRequest::default() };
                Change::ChangePassword(change)
            }
            Self::Delete(Named { name }) => Change::DeleteUser(AuthUserDeleteRequest { name: name.clone() }),
            Self::Grant(Given { user: Named { name }, role }) => {
                Change::GrantRole(AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() })
            }
            Self::Revoke(Given { user: Named { name }, role }) => {
                Change::RevokeRole(AuthUserRevokeRoleRequest { name: name.clone(), role: role.clone() })
            }
            Self::List | Self::Get(_) => unreachable!("answered before"),
        })
    }
}

impl Role {
    fn change(&self) -> Result<Change, Failure> {
        Ok(match self {
            Self::Add(Named { name }) => Change::AddRole(AuthRoleAddRequest { name: name.clone() }),
            Self::Delete(Named { name }) => Change::DeleteRole(AuthRoleDeleteRequest { role: name.clone() }),
            Self::Grant { role: Named { name }, access, keys } => {
                let perm_type = match access {
                    What::Read => Type::Read,
                    What::Write => Type::Write,
                    What::Readwrite => Type::Readwrite,
                };
                let (key, range_end) = keys.range()?;
                let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
                Change::GrantPermission(AuthRoleGrantPermissionRequest { name: name.clone(), perm })
            }
            Self::Revoke { role: Named { name }, keys } => {
                let (key, range_end) = keys.range()?;
                Change::RevokePermission(AuthRoleRevokePermissionRequest { role: name.clone(), key, range_end })
            }
            Self::List | Self::Get(_) => unreachable!("answered before"),
        })
    }
}
