//! Reads deployments, and the handlers of each service.

use std::ops::ControlFlow;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{COUNTED_MAX, RUNS_PAGE_MAX};
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{Deployment, DurableHandler, DurableService, ListDeploymentsReply};
pub(crate) use cairn_model::rules::workflow::object::check_put;
use cairn_model::table::Read;

use super::jobs;
use crate::schema::{DEPLOYMENTS, DURABLE_SERVICES, NOTICES, PINNED_RUNS, ServiceKey};
use crate::wording::frozen;

/// The service of this name that gets new calls.
pub fn service(rows: &impl Read, name: &str) -> Result<Option<DurableService>, Fault> {
    service_at(rows, name, 0)
}

/// A service as one deployment has it.
pub fn service_at(rows: &impl Read, name: &str, deployment: u32) -> Result<Option<DurableService>, Fault> {
    DURABLE_SERVICES.get(rows, ServiceKey { name, deployment })
}

/// Finds a service's handler by name, or fails with `Reject::NotFound`.
pub fn handler_of<'a>(service: &'a DurableService, name: &str) -> Result<&'a DurableHandler, Reject> {
    let missing = || Reject::NotFound(frozen::noun::handler(name, &service.name));
    service.handlers.iter().find(|handler| handler.name == name).ok_or_else(missing)
}

/// Reads a deployment's row; `None` if no deployment has this id.
pub fn deployment(rows: &impl Read, id: u32) -> Result<Option<Deployment>, Fault> {
    DEPLOYMENTS.get(rows, id)
}

/// Reads every deployment, in the order of their ids.
pub fn all(rows: &impl Read) -> Result<Vec<Deployment>, Fault> {
    DEPLOYMENTS.all().values(rows)
}

/// Without the values of its headers, which may be secrets.
pub(crate) fn shown(mut deployment: Deployment) -> Deployment {
    for line in &mut deployment.headers {
        line.truncate(line.find(':').unwrap_or(0));
    }
    deployment
}

pub(crate) fn is_current(rows: &impl Read, name: &str, id: u32) -> Result<bool, Fault> {
    Ok(service(rows, name)?.is_some_and(|current| current.is_deployed && current.version == id))
}

/// The name of a run of this deployment that has not ended.
pub fn first_run(rows: &impl Read, id: u32) -> Result<Option<String>, Fault> {
    let first = PINNED_RUNS.under(id).first(rows)?;
    Ok(first.map(|row| format!("{}/{}", row.value.workflow(), row.value.id())))
}

pub(crate) fn has_pending_notices(rows: &impl Read) -> Result<bool, Fault> {
    NOTICES.all().has_rows(rows)
}

/// A page of the deployments in the namespaces that `is_visible`.
pub fn list_deployments(
    rows: &impl Read,
    after: u32,
    is_visible: impl Fn(&str) -> bool,
) -> Result<ListDeploymentsReply, Fault> {
    let mut reply = ListDeploymentsReply::default();
    let mut found = Vec::new();
    DEPLOYMENTS.all().after(after).each(rows, |deployment| {
        if is_visible(&deployment.namespace) {
            found.push(deployment);
        }
        reply.has_more = found.len() >= RUNS_PAGE_MAX / 4;
        Ok(if reply.has_more { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    for deployment in found {
        let runs = PINNED_RUNS.under(deployment.id).count(rows, COUNTED_MAX)? as u64;
        let mut current = Vec::new();
        for name in &deployment.services {
            if is_current(rows, name, deployment.id)? {
                current.push(name.clone());
            }
        }
        let instances = jobs::urls(rows, &deployment)?.len() as u32;
        let version = jobs::entry(rows, &deployment)?.map_or(0, |(_, entry)| entry.version);
        reply.deployments.push(Listed { deployment: Some(shown(deployment)), runs, current, version, instances });
    }
    Ok(reply)
}
