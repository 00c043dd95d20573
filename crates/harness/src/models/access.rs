//! A user without permissions changes nothing, and a deployer changes only its own namespace (promised in
//! docs/reference/security.md and namespaces.md).

use std::num::NonZeroU32;

use cairn_model::proto::etcdserverpb::{AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use cairn_model::proto::v1::change_auth::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, Head, NamespacePermission, change_access, change_deploy, change_routes};
use cairn_model::rules::auth::{Password, ROOT};
use cairn_model::rules::kind::traits;
use cairn_model::rules::namespace;

use super::{Broken, Done, demand};

/// The user who may deploy in the namespace team.
pub(crate) const DEPLOYER: &str = "ann";
/// The user without a role.
pub(crate) const STRANGER: &str = "bob";

const PERMITTED: &str = "users do what they may";

/// The commands that create both users, and enable authentication.
pub(crate) fn secure() -> Vec<Kind> {
    let hashed_password = Password::make("secret", [0; 16], NonZeroU32::MIN).to_string();
    let mut changes = Vec::new();
    for (name, role) in [(ROOT, Some(ROOT)), (DEPLOYER, Some("team")), (STRANGER, None)] {
        let hashed_password = hashed_password.clone();
        changes.push(Change::AddUser(AuthUserAddRequest { name: name.into(), hashed_password, ..Default::default() }));
        if let Some(role) = role {
            changes.push(Change::AddRole(AuthRoleAddRequest { name: role.into() }));
            changes.push(Change::GrantRole(AuthUserGrantRoleRequest { user: name.into(), role: role.into() }));
        }
    }
    changes.push(Change::Enable(Default::default()));
    let auth = |change| Kind::ChangeAuth(v1::ChangeAuth { change: Some(change), key: vec![1; 32].into() });
    let permissions = vec![NamespacePermission::Deploy.into()];
    let grant = v1::NamespaceGrant { namespace: "team".into(), role: "team".into(), permissions };
    let access = Kind::ChangeAccess(v1::ChangeAccess { change: Some(change_access::Change::Grant(grant)) });
    changes.into_iter().map(auth).chain([access]).collect()
}

#[derive(Clone, Default)]
pub(super) struct Access {
    /// The deployer has got the role root, or its role a permission on keys or in another namespace.
    has_more: bool,
}

impl Access {
    pub(super) fn check(&mut self, done: &Done<'_>, before: &Head) -> Result<(), Broken> {
        // The API, and not the state, keeps users from sending the commands of members.
        if done.reply.is_none() || traits(done.kind).sender.is_member() {
            return Ok(());
        }
        self.has_more |= match done.kind {
            Kind::ChangeAuth(auth) => match &auth.change {
                Some(Change::GrantRole(grant)) => grant.user != ROOT && grant.role != "team",
                Some(Change::GrantPermission(_)) => true,
                _ => false,
            },
            Kind::ChangeAccess(access) => {
                matches!(&access.change, Some(change_access::Change::Grant(grant)) if grant.namespace != "team")
            }
            _ => false,
        };
        // A session stores its reply even if the command changes nothing, as the deletion of an empty range does.
        let has_changed = match done.kind {
            Kind::DeleteRange(_) => done.head.revision != before.revision,
            _ => done.head.rows_digest != before.rows_digest,
        };
        let is_allowed = match done.user {
            _ if !before.auth_enabled || !has_changed => true,
            STRANGER => needs_no_permission(done.kind),
            DEPLOYER if !self.has_more => subject(done.kind).is_none_or(|name| namespace::of(&name) == "team"),
            _ => true,
        };
        demand(is_allowed, PERMITTED, || format!("{} was not refused", done.user))
    }
}

/// Whether every user may send a command. As in etcd, leases belong to no user. A batch has a reply for each command.
fn needs_no_permission(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::OpenSession(_)
            | Kind::KeepSession(_)
            | Kind::CloseSession(_)
            | Kind::LeaseGrant(_)
            | Kind::LeaseKeepAlive(_)
            | Kind::LeaseRevoke(_)
            | Kind::Batch(_)
    )
}

/// The qualified name of what a command changes, if it says. What only root may change is in no namespace of a user.
fn subject(kind: &Kind) -> Option<String> {
    Some(match kind {
        Kind::PutJob(put) => put.spec.as_ref()?.name.clone(),
        Kind::StopJob(v1::StopJob { name, .. })
        | Kind::RevertJob(v1::RevertJob { name, .. })
        | Kind::ControlJob(v1::ControlJob { name, .. })
        | Kind::ChangeSecret(v1::ChangeSecret { name, .. })
        | Kind::OrderVolume(v1::OrderVolume { job: name, .. })
        | Kind::RunBackup(v1::RunBackup { owner: name, .. })
        | Kind::MaintainRepository(v1::MaintainRepository { owner: name, .. }) => name.clone(),
        Kind::SubmitTask(v1::SubmitTask { spec }) | Kind::SubmitWith(v1::SubmitWith { spec, .. }) => {
            spec.as_ref()?.name.clone()
        }
        Kind::PutProject(put) => put.project.as_ref()?.name.clone(),
        Kind::ChangeDeploy(deploy) => match deploy.change.as_ref()? {
            change_deploy::Change::Begin(begin) => format!("{}:", begin.namespace),
            change_deploy::Change::Proceed(id)
            | change_deploy::Change::End(v1::EndDeploy { id, .. })
            | change_deploy::Change::Needs(v1::JobNeeds { id, .. }) => id.clone(),
        },
        Kind::ChangeRoutes(routes) if !matches!(routes.change, Some(change_routes::Change::Retry(_))) => String::new(),
        Kind::Put(_)
        | Kind::DeleteRange(_)
        | Kind::Compact(_)
        | Kind::Alarm(_)
        | Kind::ChangeAuth(_)
        | Kind::ChangeAccess(_)
        | Kind::SetWorkerStatus(_)
        | Kind::DeclareDead(_)
        | Kind::ChangeNetwork(_)
        | Kind::ChangeDeployment(_)
        | Kind::DecideCopy(_)
        | Kind::AllowPath(_)
        | Kind::SetWebhook(_)
        | Kind::Repair(_) => String::new(),
        _ => return None,
    })
}
