//! `cairn compose import`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairn_compose::application::services;
use cairn_compose::imports::{DOCKER_VOLUMES, Directories, linked_home, plan};
use cairn_compose::load::absolute;
use cairn_compose::mounts::Origin;
use cairn_compose::volumes::Stored;
use cairn_compose::{Project, Service};
use cairn_jobs::worker::WorkerName;
use clap::Args;
use serde::Serialize;

use super::source::{installed_builder, read_cluster};
use crate::admin::volume::archive::{self, Input};
use crate::progress::Stderr;
use crate::{Connection, Failure, output};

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

#[derive(Serialize)]
struct Imported<'a> {
    project: &'a str,
    volumes: &'a [&'a str],
}

impl Import {
    pub(super) async fn run(&self, connection: &Connection, project: &Project) -> Result<(), Failure> {
        let mut cluster = read_cluster(connection, &project.name).await?;
        cluster.check_format("an import")?;
        // With these defaults, every directory that can be a volume is one. They are not remembered.
        let mut setting = cluster.setting(project, Some(true)).await?;
        let mut services = services(project, &mut setting, installed_builder(), &Stderr, false)?;
        let wanted = self.directories(project, &services, &setting.stored).map_err(Failure::Refused)?;
        let imports = plan(wanted, &mut services, &mut setting).map_err(Failure::Refused)?;
        let named = crate::worker_names::optional_id(&cluster.client, &self.worker).await?;
        for (owner, directories) in &imports {
            let worker = named.or(linked_home(directories, &services, &setting.stored));
            directories.values().for_each(|path| tell!("copying {} into the volume of {owner}", path.display()));
            let (client, input) = (&cluster.client, Input::Directories(directories));
            let home = archive::import(client, &client.qualified(owner), input, (worker, self.replace)).await?;
            setting.stored.volumes.iter_mut().filter(|held| held.owner == *owner).for_each(|held| held.home = home);
        }
        let owners = Vec::from_iter(imports.keys().map(String::as_str));
        let words = format_args!("the data is in the volumes of {}; next: cairn compose up", owners.join(", "));
        output::told(connection.output, &Imported { project: &project.name, volumes: &owners }, &owners, words);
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
