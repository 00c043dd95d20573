//! Finds the release that `job revert` returns to.

use cairn_model::error::Reject;
use cairn_model::proto::v1::RevertJob;
use cairn_model::rules::service::release::{self, Target};
use cairn_model::table::Read;

use super::{find, spec};
use crate::error::{ApplyError, conflict, not_found};
use crate::schema::JOB_VERSIONS;
use crate::wording::frozen;

/// What a revert would put.
pub(crate) fn revert_target(rows: &impl Read, request: &RevertJob) -> Result<Target, ApplyError> {
    let name = &request.name;
    let Some(job) = find(rows, name)? else { return not_found(frozen::noun::job(name)) };
    let is_service = spec(rows, &job)?.service.is_some();
    let target = release::revert_target(&job, &JOB_VERSIONS.under(name).values(rows)?, request.version)
        .map_err(Reject::Conflict)?;
    if !is_service || target.spec.service.is_none() {
        return conflict(frozen::job::revert_needs_service(name, target.version));
    }
    Ok(target)
}
