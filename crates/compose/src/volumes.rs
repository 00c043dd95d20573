//! Decides which of the cluster's volumes has each of a project's.
//!
//! A volume of Compose is a *directory* in a volume of Cairn, which is named by its *owner*, such as `shop-db/0`. A
//! directory stays where its data is. New ones that services share go into one volume, so that one backup has them all.

use std::collections::{BTreeMap, BTreeSet};

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::proto::v1::Volume;
use cairn_model::rules::backup::job_of;
use cairn_model::rules::namespace;

use crate::load::RENAMED_FROM;
use crate::service::Service;

/// How the directory of an imported external volume begins. `down --volumes` keeps those.
pub const EXTERNAL: &str = "external--";

/// A volume of the namespace that has data.
#[derive(Clone, Default)]
pub struct Held {
    /// Its instance, without the namespace.
    pub owner: String,
    /// Its worker.
    pub home: u64,
    pub(crate) project: String,
    /// The directories that the project's tasks have mounted.
    pub(crate) used: Vec<String>,
    /// The directories that an import has brought.
    pub imported: Vec<String>,
    /// It is of the project at hand, or was imported for one of its services.
    pub is_own: bool,
}

impl Held {
    /// Describes a volume of the cluster.
    pub fn of(volume: &Volume, is_own: bool) -> Self {
        Self {
            owner: namespace::split(&volume.owner()).1.into(),
            home: volume.home,
            project: volume.project.clone(),
            used: volume.directories.clone(),
            imported: volume.manifest.iter().flat_map(|manifest| manifest.imported.clone()).collect(),
            is_own,
        }
    }

    /// All directories that it is known to have.
    pub fn directories(&self) -> impl Iterator<Item = &String> {
        self.used.iter().chain(&self.imported)
    }
}

/// Where a cluster has data.
#[derive(Default)]
pub struct Stored {
    /// The namespace's volumes.
    pub volumes: Vec<Held>,
    /// The directories of the project's external volumes, each with its owner if it exists.
    pub external: BTreeMap<String, Option<String>>,
}

impl Stored {
    /// The volume of an instance.
    pub fn find(&self, owner: &str) -> Option<&Held> {
        self.volumes.iter().find(|held| held.owner == owner)
    }

    /// Looks for an external volume: one that was imported under this name, or `PROJECT-VOLUME`. Returns its directory.
    pub(crate) fn link_external(&mut self, name: &str) -> String {
        let imported = format!("{EXTERNAL}{name}");
        let found = self.volumes.iter().find_map(|held| {
            let is_meant = |it: &&String| **it == imported || !held.is_own && format!("{}-{it}", held.project) == name;
            Some((held.directories().find(is_meant)?.clone(), Some(held.owner.clone())))
        });
        let (directory, owner) = found.unwrap_or((imported, None));
        self.external.insert(directory.clone(), owner);
        directory
    }

    /// The volumes that have a directory of the project. One in use hides those that were only imported.
    pub fn holders(&self, directory: &String) -> impl Iterator<Item = &Held> {
        let is_used = self.volumes.iter().any(|held| held.is_own && held.used.contains(directory));
        self.volumes.iter().filter(move |held| match self.external.get(directory) {
            Some(Some(owner)) => held.owner == *owner,
            _ => held.is_own && if is_used { &held.used } else { &held.imported }.contains(directory),
        })
    }
}

/// The directories that must be on one worker, because services connect them.
pub fn groups(services: &[Service]) -> Vec<BTreeSet<String>> {
    let mut groups = Vec::<BTreeSet<String>>::new();
    for service in services {
        let own: BTreeSet<String> = service.volumes().cloned().collect();
        let joined = groups.extract_if(.., |group| !group.is_disjoint(&own)).flatten().chain(own.clone()).collect();
        groups.push(joined);
    }
    groups.retain(|group| !group.is_empty());
    groups
}

/// Fills in [`Service::owners`].
pub fn assign(services: &mut [Service], stored: &Stored) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for group in groups(services) {
        for directory in &group {
            let owner = match Vec::from_iter(stored.holders(directory))[..] {
                [] => owner_of_new(directory, &group, services, stored)?,
                [only] => only.owner.clone(),
                [one, other, ..] => return Err(ambiguous(directory, one, other)),
            };
            owners.insert(directory.clone(), owner);
        }
    }
    for service in services {
        service.owners = service.volumes().map(|name| (name.clone(), owners[name].clone())).collect();
    }
    Ok(())
}

fn ambiguous(directory: &str, one: &Held, other: &Held) -> String {
    format!(
        "both {} and {} may have the data of the volume {directory}; join them with cairn volume export, import and delete",
        one.owner, other.owner
    )
}

/// A volume that the group has already, or else a new one of its first service that keeps running.
fn owner_of_new(
    directory: &String,
    group: &BTreeSet<String>,
    services: &[Service],
    stored: &Stored,
) -> Result<String, String> {
    let members = Vec::from_iter(services.iter().filter(|it| it.volumes().any(|name| group.contains(name))));
    let users = members.iter().filter(|member| member.volumes().any(|name| name == directory));
    let near = users.flat_map(|user| user.volumes()).chain(group).filter(|name| !stored.external.contains_key(*name));
    if let Some(held) = near.flat_map(|name| stored.holders(name)).next() {
        return Ok(held.owner.clone());
    }
    let existing = Vec::from_iter(members.iter().filter_map(|member| stored.find(&member.first_instance())));
    // Releases before format 9 do not record the directories of an import.
    let unknown = Vec::from_iter(existing.iter().filter(|held| held.directories().next().is_none()));
    if let [one, other, ..] = unknown[..] {
        return Err(ambiguous(directory, one, other));
    }
    if let Some(held) = unknown.into_iter().chain(&existing).next() {
        return Ok(held.owner.clone());
    }
    // The owner's placement decides where the volume is, so a service that is bound to a worker comes first.
    let rank =
        |member: &&Service| (member.runs_once, !is_bound(member, stored), !member.extension.contains_key("backup"));
    Ok(members.into_iter().min_by_key(rank).map(Service::first_instance).unwrap_or_default())
}

/// Whether a service needs something that only some workers have.
pub fn is_bound(service: &Service, stored: &Stored) -> bool {
    service.has_host_path() || service.volumes().any(|name| stored.external.contains_key(name))
}

/// Refuses a service that would wait for ever for its volumes.
pub fn check(service: &Service, stored: &Stored) -> Result<(), String> {
    for (directory, origin) in service.origins() {
        if stored.external.contains_key(directory)
            && stored.holders(directory).next().is_none()
            && let crate::mounts::Origin::Named { key, docker_name } = origin
        {
            return Err(format!(
                "there is no external volume {docker_name}. Name another project's as PROJECT_VOLUME, or create it from a \
                 directory, which may be empty: cairn compose import {key}=DIR"
            ));
        }
    }
    let mut held = service.owners.values().filter_map(|owner| stored.find(owner)).filter(|held| held.home > 0);
    if let Some(one) = held.next()
        && let Some(other) = held.find(|other| other.home != one.home)
    {
        return Err(format!(
            "its volumes must be on one worker, but {} is on worker {}, and {} on worker {}; first: cairn volume move {2} --to {1}",
            one.owner, one.home, other.owner, other.home
        ));
    }
    Ok(())
}

/// Warns of imported data that no service has ever mounted, and none will.
pub fn warn_of_unused(progress: &dyn Progress, project: &str, services: &[Service], stored: &Stored) {
    // A service may have been renamed since its import.
    let may_be_own =
        |held: &&Held| held.is_own || held.project.is_empty() && held.owner.starts_with(&format!("{project}-"));
    for held in stored.volumes.iter().filter(may_be_own) {
        let is_mounted = |name: &String| services.iter().any(|it| it.owners.get(name) == Some(&held.owner));
        let unused = held.imported.iter().filter(|name| !held.used.contains(name) && !is_mounted(name));
        let names = Vec::from_iter(unused.map(String::as_str)).join(", ");
        if !names.is_empty() {
            warning!(
                progress,
                "no service uses the imported {names} in the volume of {}; see: cairn compose import --help",
                held.owner
            );
        }
    }
}

/// Gives a service's `backup` to the owners of its volumes, because a job backs up only its own.
pub fn pass_backups(progress: &dyn Progress, services: &mut [Service]) -> Result<(), String> {
    let policies = Vec::from_iter(services.iter().map(|service| service.extension.get("backup").cloned()));
    for (at, policy) in policies.iter().enumerate() {
        let Some(policy) = policy else { continue };
        let Service { name, job, owners, omissions, .. } = services[at].clone();
        let jobs = BTreeSet::from_iter(owners.values().map(|owner| job_of(owner)));
        let mut is_applied = jobs.is_empty() || jobs.contains(&*job);
        if !is_applied {
            services[at].extension.remove("backup");
            services[at].omissions.backup.clear();
        }
        for other in jobs.into_iter().filter(|other| *other != job) {
            let can_back_up = |it: &&mut Service| {
                it.job == other && !it.runs_once && it.owners.values().any(|owner| job_of(owner) == other)
            };
            let Some(owner) = services.iter_mut().find(can_back_up) else {
                warning!(
                    progress,
                    "the backups of {name} lack what it has in the volume of {other}, which is no running service here"
                );
                continue;
            };
            is_applied = true;
            if !owner.extension.contains_key("backup") {
                owner.omissions.backup.clone_from(&omissions.backup);
            }
            if owner.extension.entry("backup").or_insert(policy.clone()) != policy {
                warning!(progress, "{name} uses a volume of {}, for which that service's backup counts", owner.name);
            }
            let owner = owner.name.clone();
            services[at].backed_up_by.push(owner);
        }
        if !is_applied {
            let owners = Vec::from_iter(BTreeSet::from_iter(owners.values().cloned())).join(" and ");
            return Err(format!(
                "service {name}: its backup would cover nothing, because its data is in the volume of {owners}. If you have \
                 renamed the service, add its former name as {RENAMED_FROM}. Otherwise give it a volume with cairn volume \
                 export and import"
            ));
        }
    }
    Ok(())
}
