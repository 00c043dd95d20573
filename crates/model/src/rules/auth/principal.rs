//! Callers that are not users: the holders of tokens, attempts and workers.
//!
//! Commands, sessions and workflow hosts name their caller by one string. A principal's begins with a zero byte, which
//! no new user's name may, and holds all that its permissions depend on.

use super::ROOT;

const PREFIX: char = '\0';

/// The holder of a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Principal<'a> {
    /// Of a role's token.
    Token {
        /// The token's id, which is not its secret.
        id: u64,
        /// The role whose permissions the token grants.
        role: &'a str,
    },
    /// An attempt of a task with a role.
    Attempt {
        /// The id of the task that the attempt belongs to.
        task: u64,
        /// The attempt's fencing token.
        token: u64,
        /// The role whose permissions the attempt has.
        role: &'a str,
    },
    /// A deployment's handlers. They have no credential: apply acts for them.
    Deployment {
        /// The id of the deployment that serves the handlers.
        id: u64,
        /// The role whose permissions the handlers have.
        role: &'a str,
    },
    /// Of a join token.
    Joining {
        /// The id of the join token, not of a node.
        id: u64,
    },
    /// A worker, with the join token that its credential was issued for.
    Worker {
        /// The worker's node id.
        id: u64,
        /// The id of the join token.
        credential: u64,
    },
}

/// Whether a name is reserved for principals.
pub fn is_reserved(name: &str) -> bool {
    name.starts_with(PREFIX)
}

impl<'a> Principal<'a> {
    /// Its name in commands. This is a stored format.
    pub fn name(self) -> String {
        match self {
            Self::Token { id, role } => format!("{PREFIX}token {id} 0 {role}"),
            Self::Attempt { task, token, role } => format!("{PREFIX}attempt {task} {token} {role}"),
            Self::Deployment { id, role } => format!("{PREFIX}deployment {id} 0 {role}"),
            Self::Joining { id } => format!("{PREFIX}joining {id} 0 "),
            Self::Worker { id, credential } => format!("{PREFIX}worker {id} {credential} "),
        }
    }

    /// The principal of a [name](Self::name); `None` for a user's.
    pub fn of(name: &'a str) -> Option<Self> {
        let mut words = name.strip_prefix(PREFIX)?.splitn(4, ' ');
        let (kind, id, second, role) = (words.next()?, words.next()?, words.next()?, words.next()?);
        let (id, second) = (id.parse().ok()?, second.parse().ok()?);
        match kind {
            "token" => Some(Self::Token { id, role }),
            "attempt" => Some(Self::Attempt { task: id, token: second, role }),
            "deployment" => Some(Self::Deployment { id, role }),
            "joining" => Some(Self::Joining { id }),
            "worker" => Some(Self::Worker { id, credential: second }),
            _ => None,
        }
    }

    /// The role that it acts with. Workers have none.
    pub fn role(self) -> Option<&'a str> {
        match self {
            Self::Token { role, .. } | Self::Attempt { role, .. } | Self::Deployment { role, .. } => Some(role),
            Self::Joining { .. } | Self::Worker { .. } => None,
        }
    }
}

/// A caller's name for people. `since` is present if it has logged in.
pub fn label(user: &str, since: Option<u64>) -> String {
    match Principal::of(user) {
        Some(Principal::Token { id, role }) => format!("token {id} (role {role})"),
        Some(Principal::Attempt { task, token, role }) => format!("task {task} (attempt {token}, role {role})"),
        Some(Principal::Deployment { id, role }) => format!("deployment {id} (role {role})"),
        Some(Principal::Joining { id }) => format!("join token {id}"),
        Some(Principal::Worker { id, .. }) => format!("worker {id}"),
        None if user.is_empty() => "(anonymous)".into(),
        None if user == ROOT && since.is_none() => "root (no login)".into(),
        None => user.into(),
    }
}

/// The number under which a caller's rows are counted, so that it displaces only its own. This is a stored format.
pub fn account(user: &str) -> u64 {
    account_of_label(&label(user, None))
}

/// The [`account`] of a caller with this [`label`]. A deployer can start any number of attempts, so all with one role
/// share an account.
pub fn account_of_label(label: &str) -> u64 {
    let role = label.strip_prefix("task ").and_then(|rest| rest.split_once(", role ")).map(|(_, role)| role);
    xxhash_rust::xxh3::xxh3_64(role.unwrap_or(label).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_gives_its_principal_back() {
        for principal in [
            Principal::Token { id: 3, role: "a role\0 with spaces" },
            Principal::Attempt { task: 1, token: u64::MAX, role: "web" },
            Principal::Joining { id: 7 },
            Principal::Worker { id: 4, credential: 7 },
        ] {
            assert_eq!(Principal::of(&principal.name()), Some(principal));
        }
        assert_eq!(["token 3 0 root", "root", "", "\0"].map(Principal::of), [None; 4]);
    }
}
