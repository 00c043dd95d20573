//! Deployments, and the handlers of each service.
//!
//! `DurableServices` has a row for each deployment of a service, and under version 0 a copy of the one that gets new
//! calls. A service of Rust hosts has only that row.

use cairn_model::error::Fault;
use cairn_model::limits::DEPLOYMENTS_MAX;
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::{
    ChangeDeployment, ChangeDeploymentReply, Deployment, DurableService, KeepHost, PutDeployment, RemoveDeployment, Run,
};

use cairn_model::table::Read;

use super::{attempt, counters_mut, edit, jobs, names};
use crate::apply::Apply;
use crate::apply::workflow::host;
use crate::apply::workflow::run::{self, has_large_runs, take_listed};
use crate::error::{ApplyError, catch, conflict, invalid, limit_reached, not_found};
use crate::rows::namespace::{self, store};
use crate::rows::workflow::object::directory::{all, deployment, first_run, is_current, service, service_at, shown};
use crate::rows::workflow::object::{self, counters};
use crate::rows::{self, calendar};
use crate::schema::{
    DEPLOYMENTS, DURABLE_SERVICES, NOTICES, Notice, NoticeKey, PINNED_RUNS, PinKey, RunKey, ServiceKey,
};
use crate::wording::frozen;

pub(crate) fn change_deployment(
    apply: &mut Apply<'_>,
    change: &ChangeDeployment,
) -> Result<ChangeDeploymentReply, ApplyError> {
    match &change.change {
        Some(Change::Put(it)) => put_url(apply, it),
        Some(Change::Remove(it)) => remove_asked(apply, it),
        Some(Change::DeleteObjects(it)) => edit::delete(apply, it),
        Some(Change::SetState(it)) => edit::set(apply, it),
        Some(Change::Register(it)) => {
            jobs::register(apply, it)?;
            Ok(ChangeDeploymentReply::default())
        }
        None => Err(Fault::new("the log holds a change of a deployment that this version does not know").into()),
    }
}

/// Adds the deployment of a URL, or replaces it.
fn put_url(apply: &mut Apply<'_>, asked: &PutDeployment) -> Result<ChangeDeploymentReply, ApplyError> {
    let new = Deployment { job: String::new(), is_standby: false, ..asked.deployment.clone().unwrap_or_default() };
    let old = all(&apply.rows)?.into_iter().find(|old| old.job.is_empty() && old.url == new.url);
    let is_new = old.is_none();
    // Only a forced registration takes back the services that a newer deployment has taken over.
    let known = match &old {
        Some(old) if !asked.force => old.services.clone(),
        _ => Vec::new(),
    };
    let written = put(apply, (old, new), &asked.services)?;
    activate(apply, written.id, &known)?;
    Ok(ChangeDeploymentReply { deployment: Some(shown(written)), is_new, ..Default::default() })
}

/// Writes a deployment and its services. It gets no new calls until it is [activated](activate).
pub(super) fn put(
    apply: &mut Apply<'_>,
    (old, mut new): (Option<Deployment>, Deployment),
    services: &[DurableService],
) -> Result<Deployment, ApplyError> {
    if namespace::find(&apply.rows, &new.namespace)?.is_none() {
        return not_found(frozen::noun::namespace(&new.namespace));
    }
    if !new.role.is_empty() && !apply.auth.has_role(&new.role) {
        return not_found(frozen::noun::role(&new.role));
    }
    for service in services {
        names::check(apply, service, &new)?;
    }
    let used = || Ok(all(&apply.rows)?.iter().filter(|it| it.namespace == new.namespace).count() as u64);
    store::check_share(
        &apply.rows,
        &new.namespace,
        ("deployments", DEPLOYMENTS_MAX.into()),
        old.is_none().into(),
        used,
    )?;
    names::check_share(&apply.rows, &new.namespace, services)?;
    (new.id, new.added_at_ms) = match &old {
        Some(old) => (old.id, old.added_at_ms),
        None if counters(&apply.head).deployments >= DEPLOYMENTS_MAX => {
            return limit_reached("deployments", DEPLOYMENTS_MAX.into());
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
        let name = &new_service.name;
        let namespace = new.namespace.clone();
        let row = DurableService { version: new.id, is_deployed: true, namespace, ..new_service.clone() };
        let versions = [Some(new.id), is_current(&apply.rows, name, new.id)?.then_some(0)];
        for version in versions.into_iter().flatten() {
            DURABLE_SERVICES.put(&mut apply.rows, ServiceKey { name, deployment: version }, &row)?;
        }
        names::take(apply, name, &new.namespace)?;
    }
    DEPLOYMENTS.put(&mut apply.rows, new.id, &new)?;
    if has_large_runs(apply) {
        announce(apply, new.id, Notice::Changed)?;
    }
    Ok(new)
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
            announce(apply, other.version, Notice::Superseded)?;
        }

        // A host may have taken the name while this deployment stood by.
        if let Some(row) = service_at(&apply.rows, name, id)?
            && catch(names::check(apply, &row, &found))?.is_ok()
        {
            DURABLE_SERVICES.put(&mut apply.rows, ServiceKey { name, deployment: 0 }, &row)?;
        }
    }
    DEPLOYMENTS.put(&mut apply.rows, id, &Deployment { is_standby: false, ..found })
}

fn remove_asked(
    apply: &mut Apply<'_>,
    &RemoveDeployment { id, force }: &RemoveDeployment,
) -> Result<ChangeDeploymentReply, ApplyError> {
    let Some(old) = deployment(&apply.rows, id)? else {
        return not_found(frozen::noun::deployment(id));
    };
    jobs::check_removal(apply, &old)?;
    if !force && let Some(run) = first_run(&apply.rows, id)? {
        return conflict(frozen::object::deployment_has_runs(id, &run));
    }
    jobs::forget(apply, &old)?;
    remove(apply, id)?;
    Ok(ChangeDeploymentReply { deployment: Some(shown(old)), ..Default::default() })
}

pub(super) fn remove(apply: &mut Apply<'_>, id: u32) -> Result<(), Fault> {
    let Some(old) = deployment(&apply.rows, id)? else { return Ok(()) };
    DEPLOYMENTS.remove(&mut apply.rows, id)?;
    counters_mut(apply).deployments -= 1;
    announce(apply, id, Notice::Changed)?;
    old.services.iter().try_for_each(|name| remove_service(apply, name, id))
}

/// Has [`notify_runs`] visit the runs of a deployment.
fn announce(apply: &mut Apply<'_>, deployment: u32, notice: Notice) -> Result<(), Fault> {
    if PINNED_RUNS.under(deployment).has_rows(&apply.rows)? {
        NOTICES.put(&mut apply.rows, NoticeKey { deployment, notice }, &PinKey { deployment, run: None })?;
    }
    Ok(())
}

/// Tells up to `most` runs that their deployment is removed, or that a registration ends their pause. Returns their number.
pub(crate) fn notify_runs(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    if most == 0 {
        return Ok(0);
    }
    let Some(pending) = NOTICES.all().first(&apply.rows)? else { return Ok(0) };
    let NoticeKey { deployment, notice } = pending.key()?;
    let runs = PINNED_RUNS.under(deployment).after(pending.value).take(&apply.rows, most)?;
    let is_removed = !DEPLOYMENTS.contains(&apply.rows, deployment)?;
    for row in &runs {
        let Some(mut run) = take_listed(apply, row)? else { continue };
        if is_removed {
            attempt::on_orphaned(apply, &mut run)?;
        } else if object::is_backing_off(&run) && (notice == Notice::Changed || !super::invocation(&mut run).is_pinned)
        {
            attempt::wake(apply, &mut run)?;
        } else if run.host == 0 && run.due_since_ms > 0 {
            // A backlog that has not begun goes to the new version.
            attempt::follow_service(apply, &mut run)?;
        }
        run::put(apply, &mut run)?;
    }
    if runs.len() == most {
        // There may be more, so the next command continues behind the last one.
        pending.slot.put(&mut apply.rows, &runs[most - 1].key()?)?;
    } else {
        pending.slot.remove(&mut apply.rows)?;
    }
    Ok(runs.len())
}

/// New calls of the service go to the newest other deployment that has had them.
fn remove_service(apply: &mut Apply<'_>, name: &str, id: u32) -> Result<(), Fault> {
    DURABLE_SERVICES.remove(&mut apply.rows, ServiceKey { name, deployment: id })?;
    if is_current(&apply.rows, name, id)? {
        DURABLE_SERVICES.remove(&mut apply.rows, ServiceKey { name, deployment: 0 })?;
        for other in DURABLE_SERVICES.under(name).values(&apply.rows)?.iter().rev() {
            if deployment(&apply.rows, other.version)?.is_some_and(|it| !it.is_standby) {
                return DURABLE_SERVICES.put(&mut apply.rows, ServiceKey { name, deployment: 0 }, other);
            }
        }
    }
    names::release(apply, name)
}

/// Checks that a Rust host serves no name that a deployment has, and no object's name as a workflow.
pub(crate) fn check_hosted(rows: &impl Read, keep: &KeepHost) -> Result<(), ApplyError> {
    for name in keep.serves.iter().map(|served| &served.workflow) {
        let is_object = keep.objects.iter().any(|object| object.name == *name);
        let why = match service(rows, name)? {
            Some(found) if found.is_deployed => frozen::object::served_by_deployment(name, found.version),
            Some(_) if !is_object => frozen::object::is_object(name),
            None if is_object && rows::workflow::host::has_live(rows, name)? => {
                frozen::object::served_as_workflow(name)
            }
            _ => continue,
        };
        return invalid("workflow", why);
    }
    Ok(())
}

/// Stores the handlers of a Rust host's objects, unless live hosts serve a newer version.
pub(crate) fn put_hosted(apply: &mut Apply<'_>, objects: &[DurableService]) -> Result<(), Fault> {
    for object in objects {
        // A deployment may have taken the name while the host was a standby.
        let is_taken = service(&apply.rows, &object.name)?.is_some_and(|it| it.is_deployed);
        if !is_taken && host::newest(apply, &object.name)? == Some(object.version) {
            let row = DurableService { is_deployed: false, namespace: namespace::DEFAULT.into(), ..object.clone() };
            DURABLE_SERVICES.put(&mut apply.rows, ServiceKey { name: &object.name, deployment: 0 }, &row)?;
        }
    }
    Ok(())
}

/// Moves a run to a deployment, or with 0 away from its own.
pub(super) fn pin(apply: &mut Apply<'_>, run: &Run, from: u32, to: u32) -> Result<(), Fault> {
    let key = |deployment| PinKey { deployment, run: Some(run.number) };
    if from != 0 && from != to {
        PINNED_RUNS.remove(&mut apply.rows, key(from))?;
    }
    if to != 0 && from != to {
        PINNED_RUNS.put(&mut apply.rows, key(to), &RunKey::of(run))?;
    }
    Ok(())
}
