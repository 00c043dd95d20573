//! Validates the row of a project.

use super::{job, namespace};
use crate::error::Reject;
use crate::limits::PROJECT_BYTES_MAX;
use crate::proto::v1::PutProject;
use crate::wire::Wire as _;

pub(super) fn check_put(put: &PutProject) -> Result<(), Reject> {
    let bytes = put.encoded_len();
    if bytes > PROJECT_BYTES_MAX {
        return super::invalid("project", format!("{bytes} bytes; at most {PROJECT_BYTES_MAX}"));
    }
    let name = put.project.as_ref().map_or("", |project| &project.name);
    job::check_name("project", namespace::check_prefix(name)?)
}
