//! Validates changes of namespaces, grants and tokens.

use super::{credential, namespace};
use crate::error::Reject;
use crate::proto::v1::ChangeAccess;
use crate::proto::v1::change_access::Change;

/// Validates a change without reading the state.
pub(super) fn check(request: &ChangeAccess) -> Result<(), Reject> {
    match &request.change {
        Some(Change::CreateNamespace(row) | Change::UpdateNamespace(row)) => namespace::check(row),
        Some(Change::DeleteNamespace(name)) => namespace::check_name(name),
        Some(Change::Grant(grant) | Change::Revoke(grant)) => namespace::check_grant(grant),
        Some(Change::CreateToken(create)) => credential::check_create(create),
        Some(Change::RevokeToken(_) | Change::RevokeWorker(_)) => Ok(()),
        None => Err(Reject::Invalid { field: "change".into(), why: "missing, or from a newer version".into() }),
    }
}
