//! Routes and backups that a deploy of a Compose project has ended without a confirmation.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::problems::{Kind, Problem, Scope, Subject};
use cairn_model::proto::v1::{RouteClaim, UnconfirmedDrop};
use cairn_model::rules::namespace;
use cairn_model::rules::task::cut;
use cairn_state::table::View;
use cairn_state::{job, route, volume};

use super::Findings;

/// The drops that one problem names.
const NAMED_MAX: usize = 3;
/// A deployer writes the project's row, so its names may be of any length.
const NAME_BYTES_MAX: usize = 200;

pub(super) fn examine(rows: &View, findings: &mut Findings) -> Result<(), Fault> {
    let mut projects = cairn_state::namespace::projects(rows)?;
    projects.retain(|project| !project.unconfirmed_drops.is_empty());
    if projects.is_empty() {
        return Ok(());
    }
    let routed = BTreeSet::from_iter(route::claims(rows)?.iter().map(RouteClaim::name));
    for project in projects {
        let (within, name) = namespace::split(&project.name);
        let mut missing = Vec::new();
        for UnconfirmedDrop { job, route } in &project.unconfirmed_drops {
            let job = namespace::qualify(within, cut(namespace::split(job).1, NAME_BYTES_MAX));
            if route.is_empty() && lacks_backups(rows, &job)? {
                missing.push((format!("the backups of {job}"), job));
            } else if !route.is_empty() && !routed.contains(route) {
                missing.push((format!("the route {} of {job}", cut(route, NAME_BYTES_MAX)), job));
            }
        }
        let Some((_, job)) = missing.first() else { continue };
        let named = Vec::from_iter(missing.iter().take(NAMED_MAX).map(|(what, _)| &**what)).join(" and ");
        let more = if missing.len() > NAMED_MAX { ", and more" } else { "" };
        let cause = format!("A deploy of project {name} has ended {named}{more}.");
        let remedy = "If that was a mistake, deploy the complete files. To confirm it: cairn compose up --yes";
        let problem = Problem::new(Kind::DropUnconfirmed, Subject::Job, job, cause).with_remedy(remedy);
        findings.problems.push(problem.within(Scope::Namespace(within.into()), ""));
    }
    Ok(())
}

/// A job that is gone lacks them only if others still use its volumes.
fn lacks_backups(rows: &View, name: &str) -> Result<bool, Fault> {
    match job::find(rows, name)? {
        Some(job) => Ok(job::spec(rows, &job)?.backup.is_none()),
        None => Ok(volume::all(rows)?.iter().any(|it| it.job == name && !it.is_deleted && !it.sharers.is_empty())),
    }
}
