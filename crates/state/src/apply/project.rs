//! Stores what Compose projects remember. A row outlives its project's jobs, and goes with its namespace.

use cairn_model::error::Fault;
use cairn_model::limits::{NAMESPACE_PROJECTS_BYTES_MAX, NAMESPACE_PROJECTS_MAX};
use cairn_model::proto::v1::{PutProject, PutProjectReply};
use cairn_model::rules::namespace::split;
use cairn_model::wire::Wire;

use crate::apply::Apply;
use crate::error::{ApplyError, limit_reached};
use crate::schema::{PROJECTS, ProjectKey};

pub(crate) fn put(apply: &mut Apply<'_>, put: &PutProject) -> Result<PutProjectReply, ApplyError> {
    let project = put.project.clone().unwrap_or_default();
    let (namespace, name) = split(&project.name);
    let key = ProjectKey { namespace, name };
    if put.deletes {
        PROJECTS.remove(&mut apply.rows, key)?;
        return Ok(PutProjectReply {});
    }
    let mut others = PROJECTS.under(namespace).values(&apply.rows)?;
    others.retain(|other| other.name != project.name);
    let bytes = others.iter().chain([&project]).map(Wire::encoded_len).sum();
    for (what, used, limit) in
        [("projects", others.len() + 1, NAMESPACE_PROJECTS_MAX), ("project bytes", bytes, NAMESPACE_PROJECTS_BYTES_MAX)]
    {
        if used > limit {
            return limit_reached(what, limit as u64);
        }
    }
    PROJECTS.put(&mut apply.rows, key, &project)?;
    Ok(PutProjectReply {})
}

pub(crate) fn on_namespace_deleted(apply: &mut Apply<'_>, namespace: &str) -> Result<(), Fault> {
    PROJECTS.under(namespace).clear(&mut apply.rows).map(drop)
}
