//! Keeps a deploy from losing a route or a backup that its files lack by mistake.

use std::collections::{BTreeMap, BTreeSet};

use cairn_compose::Service;
use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::proto::v1::{JobSpec, Route, RouteClaim, UnconfirmedDrop};
use cairn_model::rules::backup::job_of;
use cairn_model::rules::namespace;
use cairn_model::rules::route::{self, claims};
use cairn_model::rules::volume::sharing;
use serde_json::{Value, json};

use super::Cluster;
use crate::Failure;

/// Refuses a route or a backup that has an unset variable.
pub(super) fn refuse_unset(services: &[Service]) -> Result<(), Failure> {
    for Service { name, omissions, .. } in services {
        for (what, unset) in [("route", &omissions.route), ("backup", &omissions.backup)] {
            if !unset.is_empty() {
                return Err(Failure::Refused(format!(
                    "service {name}: its {what} needs {}; nothing is changed",
                    named(unset)
                )));
            }
        }
    }
    Ok(())
}

/// Says which variable in a route or a backup is empty, if one is.
pub(super) fn describe_empty(services: &[Service]) -> Option<String> {
    let (service, variable) = services.iter().find_map(|it| Some((&it.name, it.omissions.empty.first()?)))?;
    Some(format!(
        "service {service}: ${variable} in its route or its backup is empty; if that is meant, write ${{{variable}:-}}"
    ))
}

fn named(unset: &BTreeSet<String>) -> String {
    let names = Vec::from_iter(unset.iter().map(|name| format!("${name}"))).join(", ");
    format!("{names}, which {} not set", if unset.len() == 1 { "is" } else { "are" })
}

/// Gives a service the routes of its job, if its own have an unset variable. This comes before the job's file is written,
/// because a route adds a port to it.
pub(super) fn keep_routes(progress: &dyn Progress, service: &mut Service, stored: &JobSpec) {
    let routes = route::of(stored);
    if service.omissions.route.is_empty() || routes.is_empty() {
        return;
    }
    warning!(
        progress,
        "{} keeps its stored route, because the file's needs {}",
        service.name,
        named(&service.omissions.route)
    );
    service.set("route", routes.iter().map(as_written).collect());
}

fn as_written(Route { hosts, path, port, is_plain, certificate, has_raw_path }: &Route) -> Value {
    let port = port.strip_prefix("route-").unwrap_or(port);
    json!({
        "hosts": hosts,
        "path": path,
        "port": (!port.is_empty()).then_some(port),
        "tls": is_plain.then_some(false),
        "certificate": certificate,
        "raw_path": has_raw_path,
    })
}

/// Gives a specification the backup of its job, if its service's has an unset variable.
pub(super) fn keep_backup(progress: &dyn Progress, service: &Service, spec: &mut JobSpec, stored: &JobSpec) {
    let unset = &service.omissions.backup;
    if !unset.is_empty() && stored.backup.is_some() {
        warning!(
            progress,
            "{} keeps its stored backup settings, because the file's need {}",
            service.name,
            named(unset)
        );
        spec.backup.clone_from(&stored.backup);
    }
}

/// The project's jobs as they will be, by their names in the namespace.
pub(super) type Planned<'a> = BTreeMap<&'a str, &'a JobSpec>;

/// The routes and the backups that a project has, and will not have.
pub(super) fn drops(cluster: &Cluster<'_>, planned: &Planned<'_>) -> Vec<UnconfirmedDrop> {
    let mut drops = Vec::new();
    for (job, spec) in cluster.own() {
        let routes = claims(spec).iter().map(RouteClaim::name).collect::<Vec<_>>();
        let backup = spec.backup.is_some().then(String::new);
        drops.extend(routes.into_iter().chain(backup).map(|route| UnconfirmedDrop { job: job.clone(), route }));
    }
    drops.retain(|drop| is_missing(drop, planned));
    drops
}

/// A route may pass to another job. A job that is removed needs no backups, unless others still mount its volume.
pub(super) fn is_missing(UnconfirmedDrop { job, route }: &UnconfirmedDrop, planned: &Planned<'_>) -> bool {
    if route.is_empty() {
        let mut owners = planned.values().filter_map(|spec| route::options_of(spec)).flat_map(sharing::owners);
        match planned.get(&**job) {
            Some(spec) => spec.backup.is_none(),
            None => owners.any(|owner| namespace::split(job_of(owner)).1 == job),
        }
    } else {
        planned.values().flat_map(|spec| claims(spec)).all(|claim| claim.name() != *route)
    }
}

pub(super) fn describe(drops: &[UnconfirmedDrop]) -> String {
    let one = |UnconfirmedDrop { job, route }: &UnconfirmedDrop| {
        if route.is_empty() { format!("the backups of {job}") } else { format!("the route {route} of {job}") }
    };
    Vec::from_iter(drops.iter().map(one)).join(" and ")
}

/// Warns of the volumes that have no backup, if others of the project have one.
pub(super) fn warn_of_unprotected(progress: &dyn Progress, services: &[Service], planned: &Planned<'_>) {
    if planned.values().all(|spec| spec.backup.is_none()) {
        return;
    }
    let mut unprotected = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (directory, owner) in services.iter().flat_map(|service| &service.owners) {
        if planned.get(namespace::split(job_of(owner)).1).is_some_and(|spec| spec.backup.is_none()) {
            unprotected.entry(owner).or_default().insert(directory);
        }
    }
    for (owner, directories) in unprotected {
        let names = Vec::from_iter(directories).join(", ");
        warning!(
            progress,
            "the volume of {owner} ({names}) has no backup, although others of the project have; see: x-cairn.backup"
        );
    }
    let policies = Vec::from_iter(planned.iter().filter_map(|(job, spec)| Some((*job, spec.backup.as_ref()?))));
    if policies.len() > 1 && policies.iter().all(|(_, policy)| policy.group.is_empty()) {
        let jobs = Vec::from_iter(policies.iter().map(|(job, _)| *job)).join(" and ");
        warning!(
            progress,
            "{jobs} are backed up at different moments, so their data may not match after a restore; give them the same \
             backup.group, or different ones if that does not matter"
        );
    }
    for (at, (job, policy)) in policies.iter().enumerate().filter(|(_, (_, policy))| !policy.group.is_empty()) {
        if let Some((other, first)) = policies[..at].iter().find(|(_, it)| it.group == policy.group)
            && (&first.schedule, first.keep) != (&policy.schedule, policy.keep)
        {
            warning!(
                progress,
                "{other} and {job} differ in backup.run or backup.keep, but each backup of their group counts for both, so \
                 backups may expire early; make those equal"
            );
        }
    }
}
