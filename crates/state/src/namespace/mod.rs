//! Namespaces: which jobs, tasks and volumes belong to a team.
//!
//! The namespace is part of a name, as in `team:web`, so no table or index knows of namespaces. A name without a prefix
//! is in `default`, which always exists.
//!
//! | file | owns |
//! |---|---|
//! | this one | rows and grants |
//! | [`permit`] | who may deploy what |
//! | `quota` | what a namespace reserves on workers, and may reserve |
//! | `store` | its bounds on what it keeps on the servers |
//! | `account`, [`blobs`] | its runs and stored bytes; its blobs |

pub(crate) mod account;
pub mod blobs;
pub mod permit;
mod quota;
pub(crate) mod store;

use std::ops::ControlFlow;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::NAMESPACES_MAX;
use cairn_model::proto::v1::{
    Head, ListNamespacesReply, Namespace, NamespaceGrant, NamespacePermission, NamespaceStatus,
};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::namespace::quota::STORE_DEFAULT;
use cairn_model::rules::namespace::uid;
pub use cairn_model::rules::namespace::{DEFAULT, of, of_task, qualify};
pub(crate) use cairn_model::rules::namespace::{check_prefix, flat, split};
use cairn_model::table::Read;

pub(crate) use self::quota::{count_all_tasks, count_task};
use crate::auth::{self, Auth};
use crate::machine::Apply;
use crate::schema::{NAMESPACE_ROWS, TASK_NAMES};
use crate::{format, job, network, publish, task, volume, workflow};

/// The namespace that a volume was created in.
pub fn of_volume(name: &str) -> &str {
    name.split_once('_').map_or(DEFAULT, |(namespace, _)| namespace)
}

/// Reads a namespace; `default` exists even without a stored row.
pub fn find(rows: &impl Read, name: &str) -> Result<Option<Namespace>, Fault> {
    let row = NAMESPACE_ROWS.get(rows, name)?;
    Ok(row.or_else(|| (name == DEFAULT).then(|| Namespace::new(DEFAULT))))
}

/// The `Reject::NotFound` for a namespace that does not exist.
pub fn not_found(name: &str) -> Reject {
    Reject::NotFound(format!("namespace {name}"))
}

/// All namespaces, `default` first.
fn all(rows: &impl Read) -> Result<Vec<Namespace>, Fault> {
    let others = NAMESPACE_ROWS.all().values(rows)?.into_iter();
    Ok(find(rows, DEFAULT)?.into_iter().chain(others.filter(|row| row.name != DEFAULT)).collect())
}

/// A namespace's quota that fills without a deployer's command.
pub struct Fill {
    /// The namespace's name.
    pub namespace: String,
    /// The option of `cairn namespace update` that sets it.
    pub option: &'static str,
    /// The usage, in the quota's unit.
    pub used: u64,
    /// The quota.
    pub max: u64,
}

/// The quotas on live runs and on stored bytes. Ended runs do not count, because they are evicted.
pub fn fills(rows: &impl Read) -> Result<Vec<Fill>, Fault> {
    let mut fills = Vec::new();
    for row in all(rows)? {
        let quota = row.store_quota.unwrap_or_default();
        let account = account::of_namespace(rows, &row.name)?;
        for (option, used, max) in
            [("runs", account.runs, quota.runs), ("stored", account.stored_bytes, quota.stored_bytes)]
        {
            fills.extend(max.map(|max| Fill { namespace: row.name.clone(), option, used, max }));
        }
    }
    Ok(fills)
}

/// The namespaces that a caller may view.
pub fn list(head: &Head, rows: &impl Read, auth: &Auth, rights: Rights<'_>) -> Result<ListNamespacesReply, Fault> {
    let mut usage = quota::usage(head, rows, None)?;
    let mut status = |row: Namespace| {
        let held = auth.roles().filter(|role| rights.holds(role)).filter_map(|role| {
            let grant = auth.role(role)?.namespaces.iter().find(|grant| grant.namespace == row.name)?;
            Some(NamespaceGrant { role: role.clone(), ..grant.clone() })
        });
        let grants = held.collect();
        let usage = usage.remove(&row.name).unwrap_or_default();
        let store_usage =
            (head.format >= format::CONTAINMENT).then(|| store::usage(head, rows, &row.name)).transpose()?;
        Ok(NamespaceStatus { grants, usage: Some(usage), store_usage, namespace: Some(row) })
    };
    let is_visible = |row: &Namespace| rights.in_namespace(Some(&row.name), NamespacePermission::View).is_ok();
    Ok(ListNamespacesReply {
        namespaces: all(rows)?.into_iter().filter(is_visible).map(&mut status).collect::<Result<_, Fault>>()?,
    })
}

pub(crate) fn create(apply: &mut Apply<'_>, row: &Namespace) -> Result<Result<(), Reject>, Fault> {
    let name = &row.name;
    let others = all(&apply.rows)?;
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
    let store_quota = apply.has(format::CONTAINMENT).then(|| row.store_quota.unwrap_or(STORE_DEFAULT));
    let row = Namespace { store_quota, ..row.clone() };
    NAMESPACE_ROWS.put(&mut apply.rows, name, &row).map(Ok)
}

pub(crate) fn update(apply: &mut Apply<'_>, row: &Namespace) -> Result<Result<(), Reject>, Fault> {
    let Some(before) = find(&apply.rows, &row.name)? else { return Ok(Err(not_found(&row.name))) };
    // A released command line drops this field from the row that it has read.
    let store_quota = row.store_quota.or(before.store_quota);
    let row = Namespace { store_quota, ..row.clone() };
    NAMESPACE_ROWS.put(&mut apply.rows, &row.name, &row).map(Ok)
}

/// The name of one of a namespace's tasks that have not ended.
fn live_task(rows: &impl Read, namespace: &str) -> Result<Option<String>, Fault> {
    let mut found = None;
    TASK_NAMES.starting_with(&format!("{namespace}:")).each(rows, |id| {
        let task = task::find(rows, id)?.filter(|task| !task::is_ended(task));
        found = task.map(|task| task::name(&task).to_owned());
        Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

pub(crate) fn delete(apply: &mut Apply<'_>, name: &str) -> Result<Result<(), Reject>, Fault> {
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
    } else if let Some(network) =
        network::all(rows)?.iter().find(|it| it.namespace() == name && !it.is_for_containers())
    {
        format!("has the network {0}; first: cairn network delete {0}", network.name())
    } else if let Some(it) = workflow::object::deployments(rows)?.iter().find(|it| it.namespace == name) {
        format!("has the deployment {0}; first: cairn deployment remove {0}", it.id)
    } else if let Some(it) = workflow::object::first_name_of(rows, name)? {
        // A new namespace of this name would inherit them.
        format!("has objects or runs of {it}; first: cairn object delete --all {it}; cairn workflow delete --all {it}")
    } else {
        NAMESPACE_ROWS.remove(&mut apply.rows, name)?;
        blobs::forget(apply, name)?;
        network::containers::on_namespace_deleted(apply, name)?;
        return auth::forget_namespace(apply, name).map(Ok);
    };
    Ok(Err(Reject::Conflict(format!("namespace {name} {why}"))))
}

pub(crate) fn grant(apply: &mut Apply<'_>, grant: &NamespaceGrant, adds: bool) -> Result<Result<(), Reject>, Fault> {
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
