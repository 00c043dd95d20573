//! Finds the release that `job revert` returns to.

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::RevertJob;
use cairn_model::rules::service::release::{self, Target};
use cairn_model::table::Read;

use super::{find, spec};
use crate::schema::JOB_VERSIONS;
use crate::wording::frozen;

/// What a revert would put.
pub(crate) fn revert_target(rows: &impl Read, request: &RevertJob) -> Result<Result<Target, Reject>, Fault> {
    let name = &request.name;
    let Some(job) = find(rows, name)? else { return Ok(Err(Reject::NotFound(frozen::noun::job(name)))) };
    let is_service = spec(rows, &job)?.service.is_some();
    let target = release::revert_target(&job, &JOB_VERSIONS.under(name).values(rows)?, request.version);
    Ok(target.map_err(Reject::Conflict).and_then(|target| {
        if is_service && target.spec.service.is_some() {
            Ok(target)
        } else {
            Err(Reject::Conflict(frozen::job::revert_needs_service(name, target.version)))
        }
    }))
}
