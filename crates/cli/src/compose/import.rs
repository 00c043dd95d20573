//! Copies directories of this machine into new volumes: `cairn compose import`, and the directories that `up` finds filled.
//!
//! An import makes a whole volume. If a service has one already, the new one gets a place beyond the service's count,
//! such as `shop-web/1`, where that job's backups cover it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cairn_drivers::source::build::Builder;
use cairn_drivers::source::has_contents;
use cairn_jobs::worker::WorkerName;
use cairn_model::ids::NodeId;
use cairn_model::rules::backup::job_of;
use clap::Args;
use serde_json::json;

use super::application::Setting;
use super::cluster::Cluster;
use super::defaults::Defaults;
use super::load::{Project, absolute};
use super::mounts::Origin;
use super::service::Service;
use super::volumes::{self, EXTERNAL, Held, Stored};
use crate::admin::volume::archive::{self, Input};
use crate::{Connection, Failure, output};

const DOCKER_VOLUMES: &str = "/var/lib/docker/volumes";

/// Paths by the names of their directories in a volume.
pub(super) type Directories = BTreeMap<String, PathBuf>;

#[derive(Args)]
pub(crate) struct Import {
    /// A volume of the file or a mounted directory such as ./uploads, and optionally the directory with its data
    /// [default: all named volumes that Docker has and the cluster lacks]
    #[arg(value_name = "VOLUME[=DIR]")]
    volumes: Vec<String>,
    /// Where Docker keeps its volumes
    #[arg(long, value_name = "DIR", default_value = DOCKER_VOLUMES)]
    docker_volumes: PathBuf,
    /// Name or id of the worker that gets them [default: that of the services' other volumes, or the only one]
    #[arg(long)]
    worker: Option<WorkerName>,
    /// Delete the data that the cluster has of these volumes, once the new data is whole; stop their services first
    #[arg(long)]
    replace: bool,
}

impl Import {
    pub(super) async fn run(&self, connection: &Connection, project: &Project) -> Result<(), Failure> {
        let mut cluster = Cluster::read(connection, &project.name).await?;
        cluster.check_format("an import")?;
        // With these defaults, every directory that can be a volume is one. They are not remembered.
        let mut setting = cluster.setting(project, Some(Defaults::Docker)).await?;
        let mut services = super::services(project, &mut setting, Builder::find(), false)?;
        let wanted = self.directories(project, &services, &setting.stored).map_err(Failure::Refused)?;
        let imports = plan(wanted, &mut services, &mut setting).map_err(Failure::Refused)?;
        let named = crate::admin::worker::optional_id(&cluster.client, &self.worker).await?;
        for (owner, directories) in &imports {
            let worker = named.or(linked_home(directories, &services, &setting.stored));
            send(&cluster, owner, directories, (worker, self.replace), &mut setting.stored).await?;
        }
        let owners = Vec::from_iter(imports.keys().map(String::as_str));
        let words = format_args!("the data is in the volumes of {}; next: cairn compose up", owners.join(", "));
        output::told(connection.output, &json!({ "project": project.name, "volumes": owners }), &owners, words);
        Ok(())
    }

    fn directories(&self, project: &Project, services: &[Service], stored: &Stored) -> Result<Directories, String> {
        let origins = BTreeMap::from_iter(services.iter().filter(|it| !it.is_global()).flat_map(Service::origins));
        let of_docker = |name: &str| self.docker_volumes.join(name).join("_data");
        let is_free = |directory: &String| self.replace || stored.holders(directory).next().is_none();
        let mut wanted = Directories::new();
        for argument in &self.volumes {
            let (name, given) = argument.split_once('=').map_or((&**argument, None), |(name, dir)| (name, Some(dir)));
            let found = origins.iter().find_map(|(directory, origin)| match origin {
                Origin::Named { key, docker_name } if key == name => Some((*directory, of_docker(docker_name))),
                Origin::Directory(path) if *path == absolute(&project.dir.join(name)) && name.contains(['/', '.']) => {
                    Some((*directory, path.clone()))
                }
                Origin::Anonymous if *directory == name => Some((*directory, given?.into())),
                Origin::Named { .. } | Origin::Directory(_) | Origin::Anonymous => None,
            });
            let (directory, usual) =
                found.ok_or_else(|| format!("no service has a volume or writes a directory {name}"))?;
            if !is_free(directory) {
                return Err(format!("the cluster has data of {name}; to delete that, add --replace"));
            }
            wanted.insert(directory.clone(), given.map_or(usual, PathBuf::from));
        }
        for (directory, origin) in origins.clone().into_iter().filter(|_| self.volumes.is_empty()) {
            if matches!(origin, Origin::Anonymous) {
                tell!("warning: the anonymous volume {directory} is left out; to import it, write {directory}=DIR");
            }
            let Origin::Named { key, docker_name } = origin else { continue };
            let path = of_docker(docker_name);
            if !path.try_exists().map_err(|error| format!("{}: {error}", path.display()))? {
                tell!("warning: {key} is left out, because there is no {}", path.display());
            } else if !is_free(directory) {
                tell!("warning: {key} is left out, because the cluster has data of it; to delete that, add --replace");
            } else {
                wanted.insert(directory.clone(), path);
            }
        }
        let declared = project.document.get("volumes").and_then(|all| all.as_object()).into_iter().flatten();
        for (key, _) in declared.filter(|_| self.volumes.is_empty()) {
            if !origins.values().any(|origin| matches!(origin, Origin::Named { key: other, .. } if other == key)) {
                tell!(
                    "warning: {key} is left out, because no service mounts it, or only one that is global or needs a --profile"
                );
            }
        }
        match wanted.values().find(|path| !path.is_dir()) {
            Some(path) => Err(format!("{} is no directory that you can read", path.display())),
            None if wanted.is_empty() => {
                Err("nothing is imported; see the warnings above, or name a volume and its directory as VOLUME=DIR"
                    .into())
            }
            None => Ok(wanted),
        }
    }
}

/// Warns of the volumes that would start empty, although Docker has data of them on this machine.
pub(super) fn warn_of_forgotten(services: &[Service], stored: &Stored) {
    for (directory, origin) in BTreeMap::from_iter(services.iter().flat_map(Service::origins)) {
        if let Origin::Named { key, docker_name } = origin
            && stored.holders(directory).next().is_none()
            && let path = Path::new(DOCKER_VOLUMES).join(docker_name).join("_data")
            && path.is_dir()
            && has_contents(&path)
        {
            tell!(
                "warning: the volume {key} starts empty, although Docker has data of it; to use that: cairn compose stop, \
                 cairn compose import --replace {key}, cairn compose up"
            );
        }
    }
}

/// The filled directories that are volumes of these services, and that the cluster lacks.
pub(super) fn filled(services: &[Service], stored: &Stored) -> Directories {
    let mut filled = Directories::new();
    for (name, origin) in services.iter().flat_map(Service::origins) {
        if let Origin::Directory(path) = origin
            && has_contents(path)
            && stored.holders(name).next().is_none()
        {
            filled.insert(name.clone(), path.clone());
        }
    }
    filled
}

/// Chooses the owner of each directory, and assigns the services' volumes as if the imports were done.
pub(super) fn plan(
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
pub(super) fn linked_home(directories: &Directories, services: &[Service], stored: &Stored) -> Option<NodeId> {
    let group = volumes::groups(services).into_iter().find(|group| directories.keys().any(|it| group.contains(it)))?;
    let owners = services.iter().flat_map(|service| &service.owners).filter(|(name, _)| group.contains(*name));
    owners.filter_map(|(_, owner)| stored.find(owner)).map(|held| NodeId(held.home)).find(|home| home.0 > 0)
}

/// Carries out one of the planned imports.
pub(super) async fn send(
    cluster: &Cluster,
    owner: &str,
    directories: &Directories,
    target: (Option<NodeId>, bool),
    stored: &mut Stored,
) -> Result<(), Failure> {
    directories.values().for_each(|path| tell!("copying {} into the volume of {owner}", path.display()));
    let client = &cluster.client;
    let home = archive::import(client, &client.qualified(owner), Input::Directories(directories), target).await?;
    stored.volumes.iter_mut().filter(|held| held.owner == owner).for_each(|held| held.home = home);
    Ok(())
}
