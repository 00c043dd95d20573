//! A name has one owner: a route belongs to one job, a granted domain to its namespaces, and a task's name to one live
//! task (promised in docs/reference/routes.md and tasks.md).

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{Job, JobSpec};
use cairn_model::rules::{backup, namespace};
use cairn_state::{job, route, task};

use super::{Broken, Done, demand};

const OWNED: &str = "a route belongs to one job";
const GRANTED: &str = "only its namespaces route a granted domain";
const UNIQUE: &str = "a name belongs to one live task";

/// A host and a path.
type Route = (String, String);

#[derive(Clone, Default)]
pub(super) struct Names {
    /// Domains, each with a namespace.
    grants: BTreeSet<(String, String)>,
    /// The job of each route, after the last command that has changed jobs.
    owners: BTreeMap<Route, String>,
}

fn routes_of(spec: &JobSpec) -> BTreeSet<Route> {
    let routes = spec.service.iter().flat_map(|service| &service.routes);
    let paths = routes.flat_map(|route| route.hosts.iter().map(|host| (host, route.path.trim_end_matches('/'))));
    paths.map(|(host, path)| (host.clone(), path.into())).collect()
}

impl Names {
    pub(super) fn check(&mut self, done: &Done<'_>) -> Result<(), Broken> {
        if done.reply.is_none() {
            return Ok(());
        }
        match done.kind {
            Kind::SubmitTask(_) | Kind::SubmitWith(_) => return check_tasks(done),
            Kind::PutJob(put) => return self.check_routes(done, put.spec.as_ref()),
            Kind::RevertJob(_) | Kind::StopJob(_) => return self.check_routes(done, None),
            Kind::ChangeRoutes(routes) => match routes.change.clone() {
                Some(Change::Grant(grant)) => _ = self.grants.insert((grant.domain, grant.namespace)),
                Some(Change::Revoke(grant)) => {
                    demand(self.grants.remove(&(grant.domain, grant.namespace)), GRANTED, || "there was none".into())?;
                }
                Some(Change::Retry(_)) | None => {}
            },
            _ if let Some(deleted) = done.deleted_namespace() => self.grants.retain(|(_, within)| within != deleted),
            _ => return Ok(()),
        }
        let stored = route::grants(done.rows).unwrap();
        let stored = BTreeSet::from_iter(stored.into_iter().map(|grant| (grant.domain, grant.namespace)));
        demand(stored == self.grants, GRANTED, || format!("the grants are {stored:?}, and not {:?}", self.grants))
    }

    /// `put` is the specification that the command has brought.
    fn check_routes(&mut self, done: &Done<'_>, put: Option<&JobSpec>) -> Result<(), Broken> {
        let mut owners = BTreeMap::new();
        for claim in route::claims(done.rows).unwrap() {
            let route = (claim.host, claim.path.trim_end_matches('/').to_owned());
            // A job gives a route up when a version without it is good.
            let has_it = |job: Job| {
                job.good_version != job.version || routes_of(&job::spec(done.rows, &job).unwrap()).contains(&route)
            };
            let is_wanted = job::find(done.rows, &claim.job).unwrap().is_some_and(has_it);
            demand(is_wanted, OWNED, || format!("{} keeps {route:?}", claim.job))?;
            let other = owners.insert(route.clone(), claim.job.clone());
            demand(other.is_none(), OWNED, || format!("{other:?} and {} have {route:?}", claim.job))?;
        }
        let before = std::mem::replace(&mut self.owners, owners);
        let Some(spec) = put else { return Ok(()) };
        for route in routes_of(spec) {
            let owner = self.owners.get(&route);
            demand(owner == Some(&spec.name), OWNED, || format!("{route:?} belongs to {owner:?}"))?;
            // A grant removes no route that exists.
            let is_new = before.get(&route) != Some(&spec.name);
            let is_allowed = !is_new || self.may_route(&route.0, namespace::of(&spec.name));
            demand(is_allowed, GRANTED, || format!("the grants are {:?}", self.grants))?;
        }
        Ok(())
    }

    /// Only the longest domain that covers a host counts.
    fn may_route(&self, host: &str, within: &str) -> bool {
        let covers = |domain: &&String| host == *domain || host.ends_with(&format!(".{domain}"));
        let longest = self.grants.iter().map(|(domain, _)| domain).filter(covers).max_by_key(|domain| domain.len());
        longest.is_none_or(|domain| self.grants.contains(&(domain.clone(), within.into())))
    }
}

fn check_tasks(done: &Done<'_>) -> Result<(), Broken> {
    let mut names = Vec::new();
    // The cluster names the tasks of jobs and of backups, and a name that is only a namespace is none.
    task::each_live(done.rows, |task| {
        if task.job.is_empty() && backup::work(&task).is_none() && !namespace::split(task::name(&task)).1.is_empty() {
            names.push(task::name(&task).to_owned());
        }
    })
    .unwrap();
    names.sort();
    demand(names.windows(2).all(|two| two[0] != two[1]), UNIQUE, || format!("the live tasks are {names:?}"))
}
