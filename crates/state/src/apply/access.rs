//! Root's command for namespaces and tokens, and the checks of a command that need rows.

use cairn_model::error::{AuthReject, Fault};
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeAccess, ChangeAccessReply};
use cairn_model::rules::auth::Principal;
use cairn_model::rules::kind::traits;

use crate::apply::{Apply, actor, auth, credential, namespace};
use crate::error::ApplyError;
use crate::rows;
use crate::rows::namespace::permit::Deployer;

/// Whether a caller may have a command applied.
pub(crate) fn admit(apply: &Apply<'_>, user: &str, kind: &Kind) -> Result<(), ApplyError> {
    match Principal::of(user) {
        Some(Principal::Worker { id, .. }) if rows::credential::allows_worker(&apply.rows, id, kind)? => {
            return Ok(());
        }
        Some(_) if traits(kind).sender.is_member() => return Err(AuthReject::Denied.into()),
        None if traits(kind).sender.is_member() => return Ok(()),
        Some(_) | None => {}
    }
    auth::check(apply, user, kind)?;
    let rights = apply.auth.rights(user)?;
    if rights.all().is_err() && actor::is_bypassed(apply, kind)? {
        return Err(AuthReject::Denied.into());
    }
    Deployer { rows: &apply.rows, auth: &apply.auth, rights, head: &apply.head }.check(kind)
}

pub(crate) fn change(apply: &mut Apply<'_>, request: &ChangeAccess) -> Result<ChangeAccessReply, ApplyError> {
    let Some(change) = &request.change else {
        return Err(Fault::new("the log holds an unknown change of access; upgrade this member").into());
    };
    match change {
        Change::CreateToken(create) => {
            return Ok(ChangeAccessReply { token: Some(credential::create(apply, create)?), secret: String::new() });
        }
        Change::CreateNamespace(row) => namespace::create(apply, row)?,
        Change::UpdateNamespace(row) => namespace::update(apply, row)?,
        Change::DeleteNamespace(name) => namespace::delete(apply, name)?,
        Change::Grant(grant) => namespace::grant(apply, grant, true)?,
        Change::Revoke(grant) => namespace::grant(apply, grant, false)?,
        Change::RevokeToken(id) => credential::revoke(apply, *id)?,
        Change::RevokeWorker(id) => credential::revoke_worker(apply, NodeId(*id))?,
    }
    Ok(ChangeAccessReply::default())
}
