//! Names, permissions and validation of namespaces.

pub mod quota;

use xxhash_rust::xxh3::xxh3_64;

use super::{task, vm};
use crate::error::Reject;
use crate::limits::{AUTH_NAME_BYTES_MAX, NAMESPACE_BYTES_MAX, NAMESPACE_USERS_MAX, PRIORITY_MAX};
use crate::proto::v1::{Namespace, NamespaceGrant, NamespacePermission, Task};
use crate::rules::invalid;

/// The namespace of names without a prefix.
pub const DEFAULT: &str = "default";
/// The drivers that a namespace can allow.
pub(crate) const DRIVERS: [&str; 5] =
    [PROCESS, vm::DRIVER, super::package::CONTAINER, super::package::WASM, vm::FIRECRACKER];
/// The name of the driver that runs a task as a plain process on its worker.
pub const PROCESS: &str = "process";
/// The Unix ids of namespaces. systemd's table of id ranges lists those from 0x7000_0000 to 0x7ffd_ffff as unused.
const FIRST_UID: u32 = 0x7000_0000;
const UIDS: u64 = 0x0800_0000;

/// The namespace of a job's or a task's name, and the rest of that name.
pub fn split(name: &str) -> (&str, &str) {
    name.split_once(':').unwrap_or((DEFAULT, name))
}

/// The namespace of a job's or a task's name.
pub fn of(name: &str) -> &str {
    split(name).0
}

/// The namespace in the prefix of a task's name; `default` if there is no prefix.
pub fn of_task(task: &Task) -> &str {
    of(task::name(task))
}

/// The stored form of a name that was written in `namespace`. A prefix of its own takes precedence.
pub fn qualify(namespace: &str, name: &str) -> String {
    match name.split_once(':').unwrap_or((namespace, name)) {
        (DEFAULT | "", name) => name.into(),
        (namespace, name) => format!("{namespace}:{name}"),
    }
}

/// A job's name where a colon would be trouble: in file names, and in Traefik's. No job's name has an underscore.
#[doc(hidden)]
pub fn flat(job: &str) -> String {
    job.replacen(':', "_", 1)
}

/// The Unix user id and group id that a namespace's tasks run as. It is the same on all workers, and in volumes.
pub fn uid(namespace: &str) -> u32 {
    FIRST_UID + (xxh3_64(namespace.as_bytes()) % UIDS) as u32
}

/// Checks for a lower-case DNS label that begins with a letter, of at most `NAMESPACE_BYTES_MAX` bytes.
pub fn check_name(name: &str) -> Result<(), Reject> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    let is_label = name.starts_with(|first: char| first.is_ascii_lowercase()) && !name.ends_with('-');
    if is_plain && is_label && name.len() <= NAMESPACE_BYTES_MAX {
        return Ok(());
    }
    let rule = format!("1 to {NAMESPACE_BYTES_MAX} lower-case letters, digits or -, a letter first, and no - last");
    invalid("namespace", format!("{:?}; its name has {rule}", task::cut(name, 2 * NAMESPACE_BYTES_MAX)))
}

/// Checks the prefix of a stored name, and returns the rest.
pub fn check_prefix(name: &str) -> Result<&str, Reject> {
    match name.split_once(':') {
        None => Ok(name),
        Some((DEFAULT, rest)) => invalid("name", format!("{name:?}; in the default namespace, write {rest:?}")),
        Some((namespace, rest)) => check_name(namespace).map(|()| rest),
    }
}

impl NamespacePermission {
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Exec => "exec",
            Self::Assignable => "assignable",
            Self::Unspecified => "unknown",
        }
    }
}

impl NamespaceGrant {
    /// Whether the namespace's deployers may give the role to jobs.
    #[doc(hidden)]
    pub fn is_assignable(&self) -> bool {
        self.permissions().any(|permission| permission == NamespacePermission::Assignable)
    }
}

impl Namespace {
    /// A namespace without a quota, which allows all drivers and no `run_as`.
    #[doc(hidden)]
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), drivers: DRIVERS.map(String::from).into(), ..Self::default() }
    }

    /// Its settings in one line. The audit log stores this text, so a change needs a new format.
    #[doc(hidden)]
    pub fn describe(&self) -> String {
        let limits =
            quota::limits(self).into_iter().filter_map(|(it, max)| Some(format!("{} {}", it.name, (it.text)(max?))));
        let lists = [format!("drivers [{}]", self.drivers.join(",")), format!("users [{}]", self.users.join(","))];
        let priority = (self.priority_max > 0).then(|| format!("priority up to {}", self.priority_max));
        limits.chain(quota::store_limits(self)).chain(lists).chain(priority).collect::<Vec<_>>().join(", ")
    }
}

/// Validates a row without reading the state.
pub(super) fn check(row: &Namespace) -> Result<(), Reject> {
    check_name(&row.name)?;
    if let Some(unknown) = row.drivers.iter().find(|driver| !DRIVERS.contains(&&***driver)) {
        return invalid("drivers", format!("{:?}; there are {}", task::cut(unknown, 64), DRIVERS.join(", ")));
    }
    if row.drivers.len() > DRIVERS.len() {
        return invalid("drivers", "one is listed twice".into());
    }
    if let Some(percent @ 101..) = row.store_quota.and_then(|it| it.share_percent) {
        return invalid("share", format!("{percent}; at most 100"));
    }
    if row.priority_max > PRIORITY_MAX {
        return invalid("priority_max", format!("{}; at most {PRIORITY_MAX}", row.priority_max));
    }
    if row.users.len() > NAMESPACE_USERS_MAX {
        return invalid("users", format!("{}; at most {NAMESPACE_USERS_MAX}", row.users.len()));
    }
    let is_bad = |user: &&String| !(1..=AUTH_NAME_BYTES_MAX).contains(&user.len()) || !task::is_user_name(user);
    match row.users.iter().find(is_bad) {
        Some(user) => invalid("users", format!("{:?} is not the name of a Unix user", task::cut(user, 64))),
        None => Ok(()),
    }
}

pub(super) fn check_grant(grant: &NamespaceGrant) -> Result<(), Reject> {
    check_name(&grant.namespace)?;
    let known = grant.permissions().filter(|permission| *permission != NamespacePermission::Unspecified).count();
    match known > 0 && known == grant.permissions.len() {
        true => Ok(()),
        false => invalid("permissions", "name some of view, deploy, exec and assignable".into()),
    }
}
