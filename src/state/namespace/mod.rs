//! Namespaces: which jobs, tasks and volumes belong to a team.
//!
//! The namespace is part of a name, as in `team:web`, so no table or index knows of namespaces. A name without a prefix
//! is in `default`, which always exists.
//!
//! | file | owns |
//! |---|---|
//! | this one | names and rows |
//! | [`permit`] | who may deploy what |
//! | [`quota`] | what a namespace uses, and may use |

pub(crate) mod permit;
mod quota;

use std::ops::ControlFlow;

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::quota::{count_all_tasks, count_task};
use super::auth::{self, Auth, Rights};
use super::machine::Apply;
use super::table::{self, ALL, Read, Table};
use super::{job, network, publish, task, vm, volume, workflow};
use crate::error::{Fault, Reject};
use crate::ids::TaskId;
use crate::limits::{AUTH_NAME_BYTES_MAX, NAMESPACE_BYTES_MAX, NAMESPACE_USERS_MAX, NAMESPACES_MAX, PRIORITY_MAX};
use crate::proto::v1::{ListNamespacesReply, Namespace, NamespaceGrant, NamespacePermission, NamespaceStatus, Task};

/// The namespace of names without a prefix.
pub(crate) const DEFAULT: &str = "default";
/// The drivers that a namespace can allow.
pub(crate) const DRIVERS: [&str; 5] =
    [PROCESS, vm::DRIVER, super::package::CONTAINER, super::package::WASM, vm::FIRECRACKER];
const PROCESS: &str = "process";

/// The Unix ids of namespaces. systemd's table of id ranges lists those from 0x7000_0000 to 0x7ffd_ffff as unused.
const FIRST_UID: u32 = 0x7000_0000;
const UIDS: u64 = 0x0800_0000;

fn invalid<T>(field: &str, why: String) -> Result<T, Reject> {
    Err(Reject::Invalid { field: field.into(), why })
}

/// The namespace of a job's or a task's name, and the rest of that name.
pub(crate) fn split(name: &str) -> (&str, &str) {
    name.split_once(':').unwrap_or((DEFAULT, name))
}

/// The namespace of a job's or a task's name.
pub(crate) fn of(name: &str) -> &str {
    split(name).0
}

pub(crate) fn of_task(task: &Task) -> &str {
    of(task::name(task))
}

/// The stored form of a name that was written in `namespace`. A prefix of its own takes precedence.
pub(crate) fn qualify(namespace: &str, name: &str) -> String {
    match name.split_once(':').unwrap_or((namespace, name)) {
        (DEFAULT | "", name) => name.into(),
        (namespace, name) => format!("{namespace}:{name}"),
    }
}

/// A job's name where a colon would be trouble: in file names, and in Traefik's. No job's name has an underscore.
pub(crate) fn flat(job: &str) -> String {
    job.replacen(':', "_", 1)
}

/// The namespace that a volume was created in.
pub(crate) fn of_volume(name: &str) -> &str {
    name.split_once('_').map_or(DEFAULT, |(namespace, _)| namespace)
}

/// The Unix user id and group id that a namespace's tasks run as. It is the same on all workers, and in volumes.
pub(crate) fn uid(namespace: &str) -> u32 {
    FIRST_UID + (xxh3_64(namespace.as_bytes()) % UIDS) as u32
}

pub(crate) fn check_name(name: &str) -> Result<(), Reject> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    let is_label = name.starts_with(|first: char| first.is_ascii_lowercase()) && !name.ends_with('-');
    if is_plain && is_label && name.len() <= NAMESPACE_BYTES_MAX {
        return Ok(());
    }
    let rule = format!("1 to {NAMESPACE_BYTES_MAX} lower-case letters, digits or -, a letter first, and no - last");
    invalid("namespace", format!("{:?}; its name has {rule}", task::cut(name, 2 * NAMESPACE_BYTES_MAX)))
}

/// Checks the prefix of a stored name, and returns the rest.
pub(super) fn check_prefix(name: &str) -> Result<&str, Reject> {
    match name.split_once(':') {
        None => Ok(name),
        Some((DEFAULT, rest)) => invalid("name", format!("{name:?}; in the default namespace, write {rest:?}")),
        Some((namespace, rest)) => check_name(namespace).map(|()| rest),
    }
}

impl NamespacePermission {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Exec => "exec",
            Self::Unspecified => "unknown",
        }
    }
}

impl Namespace {
    /// A namespace without a quota, which allows all drivers and no `run_as`.
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.into(), drivers: DRIVERS.map(String::from).into(), ..Self::default() }
    }

    /// Its settings in one line.
    pub(super) fn describe(&self) -> String {
        let limits =
            quota::limits(self).into_iter().filter_map(|(it, max)| Some(format!("{} {}", it.name, (it.text)(max?))));
        let lists = [format!("drivers [{}]", self.drivers.join(",")), format!("users [{}]", self.users.join(","))];
        let priority = (self.priority_max > 0).then(|| format!("priority up to {}", self.priority_max));
        limits.chain(lists).chain(priority).collect::<Vec<_>>().join(", ")
    }
}

pub(crate) fn find(rows: &impl Read, name: &str) -> Result<Option<Namespace>, Fault> {
    let row = table::find(rows, Table::Namespaces, name.as_bytes())?;
    Ok(row.or_else(|| (name == DEFAULT).then(|| Namespace::new(DEFAULT))))
}

pub(crate) fn not_found(name: &str) -> Reject {
    Reject::NotFound(format!("namespace {name}"))
}

/// All namespaces, `default` first.
fn all(rows: &impl Read) -> Result<Vec<Namespace>, Fault> {
    let others = table::collect::<Namespace>(rows, Table::Namespaces, ALL)?.into_iter();
    Ok(find(rows, DEFAULT)?.into_iter().chain(others.filter(|row| row.name != DEFAULT)).collect())
}

/// The namespaces that a caller may view.
pub(crate) fn list(rows: &impl Read, auth: &Auth, rights: Rights<'_>) -> Result<ListNamespacesReply, Fault> {
    let mut usage = quota::usage(rows, None)?;
    let mut status = |row: Namespace| {
        let held = auth.roles().filter(|role| rights.holds(role)).filter_map(|role| {
            let grant = auth.role(role)?.namespaces.iter().find(|grant| grant.namespace == row.name)?;
            Some(NamespaceGrant { role: role.clone(), ..grant.clone() })
        });
        let (grants, usage) = (held.collect(), usage.remove(&row.name).unwrap_or_default());
        NamespaceStatus { grants, usage: Some(usage), namespace: Some(row) }
    };
    let is_visible = |row: &Namespace| rights.in_namespace(Some(&row.name), NamespacePermission::View).is_ok();
    Ok(ListNamespacesReply { namespaces: all(rows)?.into_iter().filter(is_visible).map(&mut status).collect() })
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
        false => invalid("permissions", "name some of view, deploy and exec".into()),
    }
}

pub(super) fn create(apply: &mut Apply<'_>, row: &Namespace) -> Result<Result<(), Reject>, Fault> {
    let (name, others) = (&row.name, all(&apply.rows)?);
    let conflict = |why: String| Ok(Err(Reject::Conflict(format!("namespace {name} {why}"))));
    match others.iter().find(|other| uid(&other.name) == uid(name)) {
        Some(other) if other.name == *name => return conflict(format!("exists; see: cairn namespace update {name}")),
        Some(other) => return conflict(format!("would have the Unix user id of {}; choose another name", other.name)),
        None => {}
    }
    if let Some(job) = job::find(&apply.rows, name)?
        && publish::has_dns(&job::spec(&apply.rows, &job)?)
    {
        return conflict(format!("would share its DNS domain with the service {name}; choose another name"));
    }
    if others.len() >= NAMESPACES_MAX {
        return Ok(Err(Reject::LimitReached { what: "namespaces".into(), limit: NAMESPACES_MAX as u64 }));
    }
    apply.rows.put(Table::Namespaces, name.as_bytes(), &row.encode_to_vec()).map(Ok)
}

pub(super) fn update(apply: &mut Apply<'_>, row: &Namespace) -> Result<Result<(), Reject>, Fault> {
    if find(&apply.rows, &row.name)?.is_none() {
        return Ok(Err(not_found(&row.name)));
    }
    apply.rows.put(Table::Namespaces, row.name.as_bytes(), &row.encode_to_vec()).map(Ok)
}

/// The name of one of a namespace's tasks that have not ended.
fn live_task(rows: &impl Read, namespace: &str) -> Result<Option<String>, Fault> {
    let mut found = None;
    rows.scan(Table::TaskNames, table::prefix_range(format!("{namespace}:").as_bytes()), &mut |_, id| {
        let task = task::find(rows, TaskId(table::key_number(id)?))?.filter(|task| !task::is_ended(task));
        found = task.map(|task| task::name(&task).to_owned());
        Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

pub(super) fn delete(apply: &mut Apply<'_>, name: &str) -> Result<Result<(), Reject>, Fault> {
    let rows = &apply.rows;
    let why = if name == DEFAULT {
        "is built in".into()
    } else if find(rows, name)?.is_none() {
        return Ok(Err(not_found(name)));
    } else if let Some(job) = job::all(rows)?.iter().find(|job| of(&job.name) == name) {
        format!("has the job {0}; first: cairn job stop --remove {0}", job.name)
    } else if let Some(task) = live_task(rows, name)? {
        format!("has the task {task}; first: cairn task stop {task}")
    } else if let Some(volume) = volume::all(rows)?.iter().find(|volume| !volume.is_deleted && of(&volume.job) == name)
    {
        format!("has the volume {0}; first: cairn volume delete {0}", volume.name)
    } else if let Some(network) = network::all(rows)?.iter().find(|network| network.namespace() == name) {
        format!("has the network {0}; first: cairn network delete {0}", network.name())
    } else if let Some(it) = workflow::object::deployments(rows)?.iter().find(|it| it.namespace == name) {
        format!("has the deployment {0}; first: cairn deployment remove {0}", it.id)
    } else if let Some(it) = workflow::object::first_name_of(rows, name)? {
        // A new namespace of this name would inherit them.
        format!("has objects or runs of {it}; first: cairn object delete --all {it}; cairn workflow delete --all {it}")
    } else {
        apply.rows.remove(Table::Namespaces, name.as_bytes())?;
        return auth::forget_namespace(apply, name).map(Ok);
    };
    Ok(Err(Reject::Conflict(format!("namespace {name} {why}"))))
}

pub(super) fn grant(apply: &mut Apply<'_>, grant: &NamespaceGrant, adds: bool) -> Result<Result<(), Reject>, Fault> {
    match find(&apply.rows, &grant.namespace)? {
        Some(_) => auth::change_grants(apply, grant, adds),
        None => Ok(Err(not_found(&grant.namespace))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_stored_form() {
        let written =
            [("team", "web"), ("team", "other:web"), ("team", "default:web"), ("default", "web"), ("", "web")];
        assert_eq!(written.map(|(within, name)| qualify(within, name)), ["team:web", "other:web", "web", "web", "web"]);
        assert_eq!(["team:web/1", "web/1", "a.b"].map(of), ["team", DEFAULT, DEFAULT]);
        assert_eq!(
            [flat("team:db") + "-0-1", flat("db") + "-0-1"].each_ref().map(|it| of_volume(it)),
            ["team", DEFAULT]
        );
        assert!(["default:web", ":web", "Team:web", "a_b:web"].iter().all(|name| check_prefix(name).is_err()));
    }

    /// Files in volumes belong to these ids.
    #[test]
    fn unix_ids_never_change() {
        assert_eq!(uid("team"), 1_931_850_448);
    }
}
