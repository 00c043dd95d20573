//! Namespaces: which jobs, tasks and volumes belong to a team.
//!
//! The namespace is part of a name, as in `team:web`, so no table or index knows of namespaces. A name without a prefix
//! is in `default`, which always exists.
//!
//! | file | owns |
//! |---|---|
//! | this one | reading and listing namespaces |
//! | [`permit`] | who may deploy what |
//! | `quota` | what a namespace reserves on workers, and may reserve |
//! | `store` | its bounds on what it keeps on the servers |
//! | `account`, [`blobs`] | its runs and stored bytes; its blobs |

pub(crate) mod account;
pub mod blobs;
pub mod permit;
pub(crate) mod quota;
pub(crate) mod store;

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{
    Head, ListNamespacesReply, Namespace, NamespaceGrant, NamespacePermission, NamespaceStatus, Project,
};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::format;
pub use cairn_model::rules::namespace::{DEFAULT, of, of_task, qualify};
pub(crate) use cairn_model::rules::namespace::{check_prefix, flat, split};
use cairn_model::table::Read;

use crate::rows::auth::Auth;
use crate::schema::{NAMESPACE_ROWS, PROJECTS, ProjectKey};
use crate::wording::frozen;

/// The namespace that a volume was created in.
pub fn of_volume(name: &str) -> &str {
    name.split_once('_').map_or(DEFAULT, |(namespace, _)| namespace)
}

/// Reads a namespace; `default` exists even without a stored row.
pub fn find(rows: &impl Read, name: &str) -> Result<Option<Namespace>, Fault> {
    let row = NAMESPACE_ROWS.get(rows, name)?;
    Ok(row.or_else(|| (name == DEFAULT).then(|| Namespace::new(DEFAULT))))
}

/// What a project remembers. Its name includes its namespace.
pub fn project(rows: &impl Read, name: &str) -> Result<Option<Project>, Fault> {
    let (namespace, name) = split(name);
    PROJECTS.get(rows, ProjectKey { namespace, name })
}

/// The projects of all namespaces.
pub fn projects(rows: &impl Read) -> Result<Vec<Project>, Fault> {
    PROJECTS.all().values(rows)
}

/// The `Reject::NotFound` for a namespace that does not exist.
pub fn not_found(name: &str) -> Reject {
    Reject::NotFound(frozen::noun::namespace(name))
}

/// All namespaces, `default` first.
pub(crate) fn all(rows: &impl Read) -> Result<Vec<Namespace>, Fault> {
    let others = NAMESPACE_ROWS.all().values(rows)?.into_iter();
    Ok(find(rows, DEFAULT)?.into_iter().chain(others.filter(|row| row.name != DEFAULT)).collect())
}

/// A namespace's quota that fills without a deployer's command.
pub struct Fill {
    /// The namespace's name.
    pub namespace: String,
    /// The option of `cairn namespace update` that sets it.
    pub option: &'static str,
    /// The usage, in the quota's unit.
    pub used: u64,
    /// The quota.
    pub max: u64,
}

/// The quotas on live runs and on stored bytes. Ended runs do not count, because they are evicted.
pub fn fills(rows: &impl Read) -> Result<Vec<Fill>, Fault> {
    let mut fills = Vec::new();
    for row in all(rows)? {
        let quota = row.store_quota.unwrap_or_default();
        let account = account::of_namespace(rows, &row.name)?;
        for (option, used, max) in
            [("runs", account.runs, quota.runs), ("stored", account.stored_bytes, quota.stored_bytes)]
        {
            fills.extend(max.map(|max| Fill { namespace: row.name.clone(), option, used, max }));
        }
    }
    Ok(fills)
}

/// The namespaces that a caller may view.
pub fn list(head: &Head, rows: &impl Read, auth: &Auth, rights: Rights<'_>) -> Result<ListNamespacesReply, Fault> {
    let mut usage = quota::usage(head, rows, None)?;
    let mut status = |row: Namespace| {
        let held = auth.roles().filter(|role| rights.holds(role)).filter_map(|role| {
            let grant = auth.role(role)?.namespaces.iter().find(|grant| grant.namespace == row.name)?;
            Some(NamespaceGrant { role: role.clone(), ..grant.clone() })
        });
        let grants = held.collect();
        let usage = usage.remove(&row.name).unwrap_or_default();
        let store_usage =
            (head.format >= format::CONTAINMENT).then(|| store::usage(head, rows, &row.name)).transpose()?;
        Ok(NamespaceStatus { grants, usage: Some(usage), store_usage, namespace: Some(row) })
    };
    let is_visible = |row: &Namespace| rights.in_namespace(Some(&row.name), NamespacePermission::View).is_ok();
    Ok(ListNamespacesReply {
        namespaces: all(rows)?.into_iter().filter(is_visible).map(&mut status).collect::<Result<_, Fault>>()?,
    })
}

#[cfg(test)]
mod tests {
    use cairn_model::rules::namespace::uid;

    use super::*;

    #[test]
    fn a_name_has_one_stored_form() {
        let written =
            [("team", "web"), ("team", "other:web"), ("team", "default:web"), ("default", "web"), ("", "web")];
        assert_eq!(written.map(|(within, name)| qualify(within, name)), ["team:web", "other:web", "web", "web", "web"]);
        assert_eq!(["team:web/1", "web/1", "a.b"].map(of), ["team", DEFAULT, DEFAULT]);
        assert_eq!(
            [flat("team:db") + "-0-1", flat("db") + "-0-1"].each_ref().map(|it| of_volume(it)),
            ["team", DEFAULT]
        );
        assert!(["default:web", ":web", "Team:web", "a_b:web"].iter().all(|name| check_prefix(name).is_err()));
    }

    /// Files in volumes belong to these ids.
    #[test]
    fn unix_ids_never_change() {
        assert_eq!(uid("team"), 1_931_850_448);
    }
}
