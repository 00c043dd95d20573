//! Root's command for namespaces and tokens, and the checks of a command that need rows.

use super::auth::Principal;
use super::machine::Apply;
use super::namespace::permit::Deployer;
use super::{actor, auth, calendar, credential, namespace};
use crate::error::{AuthReject, Fault, Reject};
use crate::ids::NodeId;
use crate::proto::v1::change_access::Change;
use crate::proto::v1::command::Kind;
use crate::proto::v1::{ChangeAccess, ChangeAccessReply};
use crate::state::kind::traits;

/// Whether a caller may have a command applied.
pub(super) fn admit(apply: &Apply<'_>, user: &str, kind: &Kind) -> Result<Result<(), Reject>, Fault> {
    match Principal::of(user) {
        Some(Principal::Worker { id, .. }) if credential::allows_worker(&apply.rows, id, kind)? => return Ok(Ok(())),
        Some(_) if traits(kind).sender.is_member() => return Ok(Err(AuthReject::Denied.into())),
        None if traits(kind).sender.is_member() => return Ok(Ok(())),
        Some(_) | None => {}
    }
    match auth::check(apply, user, kind).and_then(|()| apply.auth.rights(user)) {
        Ok(rights) if rights.all().is_err() && actor::is_bypassed(apply, kind)? => Ok(Err(AuthReject::Denied.into())),
        Ok(rights) => {
            let now = calendar::now(&apply.head).unwrap_or_default();
            Deployer { rows: &apply.rows, auth: &apply.auth, rights, now }.check(kind)
        }
        Err(reject) => Ok(Err(reject.into())),
    }
}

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

pub(super) fn change(
    apply: &mut Apply<'_>,
    request: &ChangeAccess,
) -> Result<Result<ChangeAccessReply, Reject>, Fault> {
    let Some(change) = &request.change else {
        return Err(Fault::new(
            "the log holds a change of access that this version does not know; upgrade this member",
        ));
    };
    let done = match change {
        Change::CreateToken(create) => {
            let reply = |token| ChangeAccessReply { token: Some(token), secret: String::new() };
            return Ok(credential::create(apply, create)?.map(reply));
        }
        Change::CreateNamespace(row) => namespace::create(apply, row)?,
        Change::UpdateNamespace(row) => namespace::update(apply, row)?,
        Change::DeleteNamespace(name) => namespace::delete(apply, name)?,
        Change::Grant(grant) => namespace::grant(apply, grant, true)?,
        Change::Revoke(grant) => namespace::grant(apply, grant, false)?,
        Change::RevokeToken(id) => credential::revoke(apply, *id)?,
        Change::RevokeWorker(id) => credential::revoke_worker(apply, NodeId(*id))?,
    };
    Ok(done.map(|()| ChangeAccessReply::default()))
}
