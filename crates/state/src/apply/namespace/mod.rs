//! Creates, changes and deletes namespaces, and grants permissions in them.

pub(crate) mod account;
pub(crate) mod blobs;
mod quota;

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::NAMESPACES_MAX;
use cairn_model::proto::v1::{Namespace, NamespaceGrant};
use cairn_model::rules::auth::Principal;
use cairn_model::rules::format;
use cairn_model::rules::namespace::quota::STORE_DEFAULT;
use cairn_model::rules::namespace::{DEFAULT, of, uid};
use cairn_model::table::Read;

pub(crate) use self::quota::{count_task, write_usage};
use crate::apply::network::containers;
use crate::apply::{Apply, auth, secret};
use crate::error::{ApplyError, conflict, limit_reached};
use crate::rows::namespace::store::deployed_by;
use crate::rows::namespace::{self, all, find, not_found};
use crate::rows::workflow::object;
use crate::rows::{job, network, publish, task, volume};
use crate::schema::{NAMESPACE_ROWS, TASK_NAMES};
use crate::wording::frozen;

pub(crate) fn create(apply: &mut Apply<'_>, row: &Namespace) -> Result<(), ApplyError> {
    let name = &row.name;
    let others = all(&apply.rows)?;
    let refuse = |why: String| conflict(frozen::namespace::conflict(name, &why));
    match others.iter().find(|other| uid(&other.name) == uid(name)) {
        Some(other) if other.name == *name => return refuse(frozen::namespace::exists(name)),
        Some(other) => return refuse(frozen::namespace::uid_taken(&other.name)),
        None => {}
    }
    if let Some(job) = job::find(&apply.rows, name)?
        && publish::has_dns(&job::spec(&apply.rows, &job)?)
    {
        return refuse(frozen::namespace::domain_taken(name));
    }
    if others.len() >= NAMESPACES_MAX {
        return limit_reached("namespaces", NAMESPACES_MAX as u64);
    }
    let store_quota = apply.has(format::CONTAINMENT).then(|| row.store_quota.unwrap_or(STORE_DEFAULT));
    let row = Namespace { store_quota, ..row.clone() };
    Ok(NAMESPACE_ROWS.put(&mut apply.rows, name, &row)?)
}

pub(crate) fn update(apply: &mut Apply<'_>, row: &Namespace) -> Result<(), ApplyError> {
    let Some(before) = find(&apply.rows, &row.name)? else { return Err(not_found(&row.name).into()) };
    // A released command line drops this field from the row that it has read.
    let store_quota = row.store_quota.or(before.store_quota);
    let row = Namespace { store_quota, ..row.clone() };
    Ok(NAMESPACE_ROWS.put(&mut apply.rows, &row.name, &row)?)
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

pub(crate) fn delete(apply: &mut Apply<'_>, name: &str) -> Result<(), ApplyError> {
    let rows = &apply.rows;
    let why = if name == DEFAULT {
        frozen::namespace::IS_BUILT_IN.into()
    } else if find(rows, name)?.is_none() {
        return Err(not_found(name).into());
    } else if let Some(job) = job::all(rows)?.iter().find(|job| of(&job.name) == name) {
        frozen::namespace::has_job(&job.name)
    } else if let Some(task) = live_task(rows, name)? {
        frozen::namespace::has_task(&task)
    } else if let Some(volume) = volume::all(rows)?.iter().find(|volume| !volume.is_deleted && of(&volume.job) == name)
    {
        frozen::namespace::has_volume(&volume.name)
    } else if let Some(network) =
        network::all(rows)?.iter().find(|it| it.namespace() == name && !it.is_for_containers())
    {
        frozen::namespace::has_network(network.name())
    } else if let Some(it) = object::deployments(rows)?.iter().find(|it| it.namespace == name) {
        frozen::namespace::has_deployment(it.id)
    } else if let Some(it) = object::first_name_of(rows, name)? {
        // A new namespace of this name would inherit them.
        frozen::namespace::has_runs(&it)
    } else {
        NAMESPACE_ROWS.remove(&mut apply.rows, name)?;
        blobs::forget(apply, name)?;
        secret::on_namespace_deleted(apply, name)?;
        super::route::on_namespace_deleted(apply, name)?;
        super::project::on_namespace_deleted(apply, name)?;
        super::deploy::on_namespace_deleted(apply, name)?;
        super::host_path::on_namespace_deleted(apply, name)?;
        super::volume::repositories::on_namespace_deleted(apply, name)?;
        containers::on_namespace_deleted(apply, name)?;
        return Ok(auth::forget_namespace(apply, name)?);
    };
    conflict(frozen::namespace::conflict(name, &why))
}

pub(crate) fn grant(apply: &mut Apply<'_>, grant: &NamespaceGrant, adds: bool) -> Result<(), ApplyError> {
    match find(&apply.rows, &grant.namespace)? {
        Some(_) => auth::change_grants(apply, grant, adds),
        None => Err(not_found(&grant.namespace).into()),
    }
}

/// The namespace that a workflow host counts against: that of its task, or the first in which its user deploys.
pub(crate) fn of_host(apply: &Apply<'_>, user: &str) -> Result<String, Fault> {
    let found = match (Principal::of(user), apply.auth.rights(user)) {
        (Some(Principal::Attempt { task, .. }), _) => {
            task::find(&apply.rows, TaskId(task))?.map(|it| namespace::of_task(&it).into())
        }
        (_, Ok(rights)) => deployed_by(&apply.rows, rights)?.into_iter().next(),
        (_, Err(_)) => None,
    };
    Ok(found.unwrap_or_else(|| DEFAULT.into()))
}
