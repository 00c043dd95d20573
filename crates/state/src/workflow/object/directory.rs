//! Deployments, and the handlers of each service.
//!
//! `DurableServices` has a row for each deployment of a service, and under version 0 a copy of the one that gets new
//! calls. A service of Rust hosts has only that row.

use std::ops::{Bound, ControlFlow};

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{COUNTED_MAX, DEPLOYMENTS_MAX, RUNS_PAGE_MAX};
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{
    ChangeDeployment, ChangeDeploymentReply, Deployment, DurableHandler, DurableService, KeepHost,
    ListDeploymentsReply, PutDeployment, RemoveDeployment, Run,
};
use cairn_model::rules::workflow::invalid;
pub(crate) use cairn_model::rules::workflow::object::check_put;
use cairn_model::table::{Read, Table, prefix_range};
use prost::Message as _;

use super::{Refusable, attempt, counters, counters_mut, edit, jobs, names};
use crate::machine::Apply;
use crate::table::{ALL, number_key};
use crate::workflow::{first_key, first_rows, has_large_runs, host, take_listed};
use crate::{calendar, namespace, table};

/// The tag of a deployment that was removed or registered again, and whose runs have not all been told.
const UNTOLD: u8 = b'r';
/// Follows the id in such a key if another deployment has taken the new calls, which concerns only unpinned runs.
const SUPERSEDED: &[u8] = b"s";

fn service_key(name: &str, version: u32) -> Vec<u8> {
    [name.as_bytes(), &[0], &version.to_be_bytes()].concat()
}

pub(super) fn pin_prefix(deployment: u32) -> Vec<u8> {
    [&b"d"[..], &deployment.to_be_bytes()].concat()
}

/// The service of this name that gets new calls.
pub fn service(rows: &impl Read, name: &str) -> Result<Option<DurableService>, Fault> {
    service_at(rows, name, 0)
}

/// A service as one deployment has it.
pub fn service_at(rows: &impl Read, name: &str, deployment: u32) -> Result<Option<DurableService>, Fault> {
    table::find(rows, Table::DurableServices, &service_key(name, deployment))
}

/// Finds a service's handler by name, or fails with `Reject::NotFound`.
pub fn handler_of<'a>(service: &'a DurableService, name: &str) -> Result<&'a DurableHandler, Reject> {
    let missing = || Reject::NotFound(format!("the handler {name:?} of {}", service.name));
    service.handlers.iter().find(|handler| handler.name == name).ok_or_else(missing)
}

/// Reads a deployment's row; `None` if no deployment has this id.
pub fn deployment(rows: &impl Read, id: u32) -> Result<Option<Deployment>, Fault> {
    table::find(rows, Table::Deployments, &id.to_be_bytes())
}

/// Reads every deployment, in the order of their ids.
pub fn all(rows: &impl Read) -> Result<Vec<Deployment>, Fault> {
    table::collect(rows, Table::Deployments, ALL)
}

pub(crate) fn change_deployment(apply: &mut Apply<'_>, change: &ChangeDeployment) -> Refusable<ChangeDeploymentReply> {
    match &change.change {
        Some(Change::Put(it)) => put_url(apply, it),
        Some(Change::Remove(it)) => remove_asked(apply, it),
        Some(Change::DeleteObjects(it)) => edit::delete(apply, it),
        Some(Change::SetState(it)) => edit::set(apply, it),
        Some(Change::Register(it)) => jobs::register(apply, it).map(|()| Ok(ChangeDeploymentReply::default())),
        None => Err(Fault::new("the log holds a change of a deployment that this version does not know")),
    }
}

/// Adds the deployment of a URL, or replaces it.
fn put_url(apply: &mut Apply<'_>, asked: &PutDeployment) -> Refusable<ChangeDeploymentReply> {
    let new = Deployment { job: String::new(), is_standby: false, ..asked.deployment.clone().unwrap_or_default() };
    let old = all(&apply.rows)?.into_iter().find(|old| old.job.is_empty() && old.url == new.url);
    let is_new = old.is_none();
    let known = old.as_ref().filter(|_| !asked.force).map(|old| old.services.clone()).unwrap_or_default();
    let written = put(apply, (old, new), &asked.services)?;
    written.iter().try_for_each(|it| activate(apply, it.id, &known))?;
    Ok(written.map(|it| ChangeDeploymentReply { deployment: Some(shown(it)), is_new, ..Default::default() }))
}

/// Writes a deployment and its services. It gets no new calls until it is [activated](activate).
pub(super) fn put(
    apply: &mut Apply<'_>,
    (old, mut new): (Option<Deployment>, Deployment),
    services: &[DurableService],
) -> Refusable<Deployment> {
    if namespace::find(&apply.rows, &new.namespace)?.is_none() {
        return Ok(Err(Reject::NotFound(format!("namespace {}", new.namespace))));
    }
    if !new.role.is_empty() && !apply.auth.has_role(&new.role) {
        return Ok(Err(Reject::NotFound(format!("role {:?}", new.role))));
    }
    for service in services {
        if let Err(reject) = names::check(apply, service, &new)? {
            return Ok(Err(reject));
        }
    }
    let used = || Ok(all(&apply.rows)?.iter().filter(|it| it.namespace == new.namespace).count() as u64);
    let within_share = crate::namespace::store::check_share(
        &apply.rows,
        &new.namespace,
        ("deployments", DEPLOYMENTS_MAX.into()),
        old.is_none().into(),
        used,
    )?;
    if let Err(reject) = within_share.and(names::check_share(&apply.rows, &new.namespace, services)?) {
        return Ok(Err(reject));
    }
    (new.id, new.added_at_ms) = match &old {
        Some(old) => (old.id, old.added_at_ms),
        None if counters(&apply.head).deployments >= DEPLOYMENTS_MAX => {
            return Ok(Err(Reject::LimitReached { what: "deployments".into(), limit: DEPLOYMENTS_MAX.into() }));
        }
        None => {
            let now = calendar::now(&apply.head).unwrap_or_default().0;
            let counters = counters_mut(apply);
            counters.deployments += 1;
            counters.deployments_added += 1;
            (counters.deployments_added, now)
        }
    };
    // Requests are signed with it, and no backup has it.
    apply.head.needs_credential_key = true;
    new.services = services.iter().map(|service| service.name.clone()).collect();
    for name in old.iter().flat_map(|old| &old.services).filter(|name| !new.services.contains(name)) {
        remove_service(apply, name, new.id)?;
    }
    for new_service in services {
        let (name, namespace) = (&new_service.name, new.namespace.clone());
        let row = DurableService { version: new.id, is_deployed: true, namespace, ..new_service.clone() };
        let versions = [Some(new.id), is_current(&apply.rows, name, new.id)?.then_some(0)];
        for version in versions.into_iter().flatten() {
            apply.rows.put(Table::DurableServices, &service_key(name, version), &row.encode_to_vec())?;
        }
        names::take(apply, name, &new.namespace)?;
    }
    apply.rows.put(Table::Deployments, &new.id.to_be_bytes(), &new.encode_to_vec())?;
    if has_large_runs(apply) {
        announce(apply, new.id, &[])?;
    }
    Ok(Ok(new))
}

/// Without the values of its headers, which may be secrets.
fn shown(mut deployment: Deployment) -> Deployment {
    deployment.headers.iter_mut().for_each(|line| line.truncate(line.find(':').unwrap_or(0)));
    deployment
}

/// Sends the new calls of its services to a deployment, except those of `kept` that go elsewhere.
pub(super) fn activate(apply: &mut Apply<'_>, id: u32, kept: &[String]) -> Result<(), Fault> {
    let Some(found) = deployment(&apply.rows, id)? else { return Ok(()) };
    for name in &found.services {
        if let Some(other) =
            service(&apply.rows, name)?.filter(|it| it.is_deployed && it.version != id && has_large_runs(apply))
        {
            if kept.contains(name) {
                continue;
            }
            announce(apply, other.version, SUPERSEDED)?;
        }

        // A host may have taken the name while this deployment stood by.
        if let Some(row) = service_at(&apply.rows, name, id)?
            && names::check(apply, &row, &found)?.is_ok()
        {
            apply.rows.put(Table::DurableServices, &service_key(name, 0), &row.encode_to_vec())?;
        }
    }
    apply.rows.put(Table::Deployments, &id.to_be_bytes(), &Deployment { is_standby: false, ..found }.encode_to_vec())
}

fn is_current(rows: &impl Read, name: &str, id: u32) -> Result<bool, Fault> {
    Ok(service(rows, name)?.is_some_and(|current| current.is_deployed && current.version == id))
}

/// The name of a run of this deployment that has not ended.
pub fn first_run(rows: &impl Read, id: u32) -> Result<Option<String>, Fault> {
    let first = first_rows(rows, Table::Invocations, prefix_range(&pin_prefix(id)), 1)?.pop();
    Ok(first.map(|(_, run)| String::from_utf8_lossy(&run).replacen('\0', "/", 1)))
}

fn remove_asked(
    apply: &mut Apply<'_>,
    &RemoveDeployment { id, force }: &RemoveDeployment,
) -> Refusable<ChangeDeploymentReply> {
    let Some(old) = deployment(&apply.rows, id)? else { return Ok(Err(Reject::NotFound(format!("deployment {id}")))) };
    if let Err(reject) = jobs::check_removal(apply, &old)? {
        return Ok(Err(reject));
    }
    if let Some(run) = first_run(&apply.rows, id)?.filter(|_| !force) {
        return Ok(Err(Reject::Conflict(format!("deployment {id} has runs that have not ended, such as {run}"))));
    }
    jobs::forget(apply, &old)?;
    remove(apply, id).map(|()| Ok(ChangeDeploymentReply { deployment: Some(shown(old)), ..Default::default() }))
}

pub(super) fn remove(apply: &mut Apply<'_>, id: u32) -> Result<(), Fault> {
    let Some(old) = deployment(&apply.rows, id)? else { return Ok(()) };
    apply.rows.remove(Table::Deployments, &id.to_be_bytes())?;
    counters_mut(apply).deployments -= 1;
    announce(apply, id, &[])?;
    old.services.iter().try_for_each(|name| remove_service(apply, name, id))
}

/// Has [`tell_runs`] visit the runs of a deployment.
fn announce(apply: &mut Apply<'_>, id: u32, suffix: &[u8]) -> Result<(), Fault> {
    if first_run(&apply.rows, id)?.is_some() {
        apply.rows.put(Table::Invocations, &[&[UNTOLD][..], &id.to_be_bytes(), suffix].concat(), &pin_prefix(id))?;
    }
    Ok(())
}

pub(in crate::workflow) fn has_untold(rows: &impl Read) -> Result<bool, Fault> {
    Ok(first_key(rows, Table::Invocations, prefix_range(&[UNTOLD]))?.is_some())
}

/// Tells up to `most` runs that their deployment is removed, or that a registration ends their pause. Returns their number.
pub(in crate::workflow) fn tell_runs(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let first = first_rows(&apply.rows, Table::Invocations, prefix_range(&[UNTOLD]), 1)?.pop();
    let Some((place, last)) = first.filter(|_| most > 0) else { return Ok(0) };
    let rest = (Bound::Excluded(last), prefix_range(&[b"d", &place[1..5]].concat()).1);
    let runs = first_rows(&apply.rows, Table::Invocations, rest, most)?;
    let is_removed = apply.rows.get(Table::Deployments, &place[1..5])?.is_none();
    for row in &runs {
        let Some(mut run) = take_listed(apply, Table::Invocations, row)? else { continue };
        if is_removed {
            attempt::on_orphaned(apply, &mut run)?;
        } else if super::is_backing_off(&run) && !(place[5..] == *SUPERSEDED && super::invocation(&mut run).is_pinned) {
            attempt::wake(apply, &mut run)?;
        }
        crate::workflow::put(apply, &mut run)?;
    }
    match runs.last().filter(|_| runs.len() == most) {
        Some((last, _)) => apply.rows.put(Table::Invocations, &place, last)?,
        None => drop(apply.rows.remove(Table::Invocations, &place)?),
    }
    Ok(runs.len())
}

/// New calls of the service go to the newest other deployment that has had them.
fn remove_service(apply: &mut Apply<'_>, name: &str, id: u32) -> Result<(), Fault> {
    apply.rows.remove(Table::DurableServices, &service_key(name, id))?;
    if is_current(&apply.rows, name, id)? {
        apply.rows.remove(Table::DurableServices, &service_key(name, 0))?;
        let others = (Bound::Excluded(service_key(name, 0)), Bound::Included(service_key(name, u32::MAX)));
        for other in table::collect::<DurableService>(&apply.rows, Table::DurableServices, others)?.iter().rev() {
            if deployment(&apply.rows, other.version)?.is_some_and(|it| !it.is_standby) {
                return apply.rows.put(Table::DurableServices, &service_key(name, 0), &other.encode_to_vec());
            }
        }
    }
    names::release(apply, name)
}

/// Checks that a Rust host serves no name that a deployment has, and no object's name as a workflow.
pub(in crate::workflow) fn check_hosted(rows: &impl Read, keep: &KeepHost) -> Refusable<()> {
    for name in keep.serves.iter().map(|served| &served.workflow) {
        let is_object = keep.objects.iter().any(|object| object.name == *name);
        let why = match service(rows, name)? {
            Some(found) if found.is_deployed => format!("{name} is served by deployment {}", found.version),
            Some(_) if !is_object => format!("{name} is a durable object"),
            None if is_object && host::has_live(rows, name)? => format!("other hosts serve {name} as a workflow"),
            _ => continue,
        };
        return Ok(invalid("workflow", why));
    }
    Ok(Ok(()))
}

/// Stores the handlers of a Rust host's objects, unless live hosts serve a newer version.
pub(in crate::workflow) fn put_hosted(apply: &mut Apply<'_>, objects: &[DurableService]) -> Result<(), Fault> {
    for object in objects {
        if host::newest(apply, &object.name)? == Some(object.version) {
            let row = DurableService { is_deployed: false, namespace: namespace::DEFAULT.into(), ..object.clone() };
            apply.rows.put(Table::DurableServices, &service_key(&object.name, 0), &row.encode_to_vec())?;
        }
    }
    Ok(())
}

/// Moves a run to a deployment, or with 0 away from its own.
pub(super) fn pin(apply: &mut Apply<'_>, run: &Run, from: u32, to: u32) -> Result<(), Fault> {
    let key = |deployment| [&pin_prefix(deployment)[..], &number_key(run.number)].concat();
    if from != 0 && from != to {
        apply.rows.remove(Table::Invocations, &key(from))?;
    }
    if to != 0 && from != to {
        apply.rows.put(Table::Invocations, &key(to), &crate::workflow::key_of(run))?;
    }
    Ok(())
}

/// A page of the deployments in the namespaces that `is_visible`.
pub fn list_deployments(
    rows: &impl Read,
    after: u32,
    is_visible: impl Fn(&str) -> bool,
) -> Result<ListDeploymentsReply, Fault> {
    let (mut reply, mut found) = (ListDeploymentsReply::default(), Vec::new());
    let range = (Bound::Excluded(after.to_be_bytes().to_vec()), Bound::Unbounded);
    table::each(rows, Table::Deployments, range, |deployment: Deployment| {
        found.extend(is_visible(&deployment.namespace).then_some(deployment));
        reply.has_more = found.len() >= RUNS_PAGE_MAX / 4;
        Ok(if reply.has_more { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    for deployment in found {
        let pinned = first_rows(rows, Table::Invocations, prefix_range(&pin_prefix(deployment.id)), COUNTED_MAX)?;
        let mut current = Vec::new();
        for name in &deployment.services {
            current.extend(is_current(rows, name, deployment.id)?.then(|| name.clone()));
        }
        let (runs, instances) = (pinned.len() as u64, jobs::urls(rows, &deployment)?.len() as u32);
        let version = jobs::entry(rows, &deployment)?.map_or(0, |(_, entry)| entry.version);
        reply.deployments.push(Listed { deployment: Some(shown(deployment)), runs, current, version, instances });
    }
    Ok(reply)
}
