//! Plans the copies of directories into new volumes.
//!
//! An import makes a whole volume. If a service has one already, the new one gets a place beyond the service's count,
//! such as `shop-web/1`, where that job's backups cover it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cairn_jobs::progress::Progress;
use cairn_jobs::warning;
use cairn_model::ids::NodeId;
use cairn_model::rules::backup::job_of;

use crate::Checkout;
use crate::application::Setting;
use crate::mounts::Origin;
use crate::service::Service;
use crate::volumes::{self, EXTERNAL, Held, Stored};

/// Where Docker keeps its volumes by default.
pub const DOCKER_VOLUMES: &str = "/var/lib/docker/volumes";

/// Paths by the names of their directories in a volume.
pub type Directories = BTreeMap<String, PathBuf>;

/// Warns of the volumes that would start empty, although Docker has data of them on this machine.
pub fn warn_of_forgotten(progress: &dyn Progress, checkout: &dyn Checkout, services: &[Service], stored: &Stored) {
    for (directory, origin) in BTreeMap::from_iter(services.iter().flat_map(Service::origins)) {
        if let Origin::Named { key, docker_name } = origin
            && stored.holders(directory).next().is_none()
            && let path = Path::new(DOCKER_VOLUMES).join(docker_name).join("_data")
            && checkout.is_dir(&path)
            && checkout.has_contents(&path)
        {
            warning!(
                progress,
                "the volume {key} starts empty, although Docker has data of it; to use that: cairn compose stop, \
                 cairn compose import --replace {key}, cairn compose up"
            );
        }
    }
}

/// The filled directories that are volumes of these services, and that the cluster lacks.
pub fn filled(checkout: &dyn Checkout, services: &[Service], stored: &Stored) -> Directories {
    let mut filled = Directories::new();
    for (name, origin) in services.iter().flat_map(Service::origins) {
        if let Origin::Directory(path) = origin
            && checkout.has_contents(path)
            && stored.holders(name).next().is_none()
        {
            filled.insert(name.clone(), path.clone());
        }
    }
    filled
}

/// Chooses the owner of each directory, and assigns the services' volumes as if the imports were done.
pub fn plan(
    wanted: Directories,
    services: &mut [Service],
    setting: &mut Setting,
) -> Result<BTreeMap<String, Directories>, String> {
    let stored = &setting.stored;
    volumes::assign(services, stored)?;
    let mut imports = BTreeMap::<String, Directories>::new();
    for (name, path) in &wanted {
        let users = services.iter().filter(|service| service.owners.contains_key(name));
        let Some(user) = users.min_by_key(|user| user.runs_once) else { continue };
        let assigned = &user.owners[name];
        let is_external = name.starts_with(EXTERNAL);
        // An instance refuses an imported volume that has none of its own directories.
        let can_own = |it: &Service| {
            let gets_data = it.volumes().any(|own| wanted.contains_key(own) && !own.starts_with(EXTERNAL));
            it.first_instance() == *assigned && gets_data && !setting.jobs.contains_key(&it.job)
        };
        let owner = if let Some(held) = stored.holders(name).next() {
            let lost = held.directories().filter(|other| !wanted.contains_key(*other)).map(String::as_str);
            let lost = Vec::from_iter(BTreeSet::from_iter(lost)).join(", ");
            if !held.is_own {
                return Err(format!("{name} is in the volume of {assigned}, which is not of this project"));
            } else if services.iter().all(|it| it.job != job_of(assigned)) {
                // Only its job's name would tie the new volume to the project.
                return Err(format!(
                    "{name} is in the volume of {assigned}, which has no service here; first: cairn volume delete {assigned}"
                ));
            } else if !lost.is_empty() {
                return Err(format!(
                    "the volume of {assigned} is replaced as a whole, and also has {lost}; import those too, or first: cairn \
                     volume delete {assigned}"
                ));
            }
            assigned.clone()
        } else if !is_external && stored.find(assigned).is_none() && services.iter().any(can_own) {
            assigned.clone()
        } else {
            let running = setting.jobs.get(&user.job).and_then(|it| it.service.as_ref()).map_or(0, |it| it.count);
            let first = user.key("count").as_u64().unwrap_or(1).max(running.into()).max(1);
            let fits = |owner: &String| {
                let mut others = imports.get(owner).into_iter().flat_map(Directories::keys);
                stored.find(owner).is_none() && others.all(|other| other.starts_with(EXTERNAL) == is_external)
            };
            (first..).map(|place| format!("{}/{place}", user.job)).find(fits).unwrap_or_default()
        };
        imports.entry(owner).or_default().insert(name.clone(), path.clone());
    }
    for (owner, directories) in &imports {
        if setting.stored.find(owner).is_none() {
            let imported = directories.keys().cloned().collect();
            setting.stored.volumes.push(Held { owner: owner.clone(), imported, is_own: true, ..Held::default() });
        }
    }
    volumes::assign(services, &setting.stored)?;
    Ok(imports)
}

/// The worker of a volume that must be beside these directories.
pub fn linked_home(directories: &Directories, services: &[Service], stored: &Stored) -> Option<NodeId> {
    let group = volumes::groups(services).into_iter().find(|group| directories.keys().any(|it| group.contains(it)))?;
    let owners = services.iter().flat_map(|service| &service.owners).filter(|(name, _)| group.contains(*name));
    owners.filter_map(|(_, owner)| stored.find(owner)).map(|held| NodeId(held.home)).find(|home| home.0 > 0)
}
