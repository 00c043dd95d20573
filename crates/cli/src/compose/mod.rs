//! `cairn compose`. The cluster knows nothing of Compose: each service becomes a job's file.
//!
//! | step | files |
//! |---|---|
//! | one document | `load`, `variables` |
//! | its services, with all errors and warnings | `application`, `service`, `network`, `mounts`, `fields` |
//! | their jobs | `job_file` |
//! | on a cluster | `up`, `cluster`, `secrets` |

mod application;
mod cluster;
mod fields;
mod job_file;
mod load;
mod mounts;
mod network;
mod secrets;
mod service;
#[cfg(test)]
mod tests;
mod up;
mod variables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cairn_drivers::source::build::{BUILDERS, Builder};
use cairn_model::error::{Context, Fault};

use cairn_model::rules::namespace::DEFAULT;
use clap::Subcommand;
use serde_json::json;

use self::application::{Stored, assign_volumes};
use self::cluster::Cluster;
use self::fields::Notes;
pub(crate) use self::load::Source;
use self::load::{Project, absolute, label};
use self::service::Service;
use crate::job::file::Local;
use crate::{Connection, Failure, Output, output};

/// The commands for Compose files.
#[derive(Subcommand)]
pub(crate) enum ComposeCommand {
    /// Build and check all services, then create or update their jobs, and wait until they are healthy
    ///
    /// A changed service gets a rolling update. If that fails, it is rolled back, the services that depend on it stay as
    /// they are, and the exit status is 1. Ctrl-C leaves the jobs as far as they have come.
    Up {
        /// Program that builds images: docker, podman or buildah [default: the first that is installed]
        #[arg(long, value_parser = builder)]
        builder: Option<Builder>,
        /// Use the images of the last build
        #[arg(long)]
        no_build: bool,
        /// Remove the project's jobs that have no service in the file; their volumes stay
        #[arg(long)]
        remove_orphans: bool,
        /// Accepted for Docker's sake: this is what the command always does
        #[arg(short, long, aliases = ["build", "wait"], action = clap::ArgAction::Count)]
        detach: u8,
    },
    /// Remove the project's jobs and secrets, and keep its volumes; with -p, it needs no file
    Down {
        /// Delete its volumes, too
        #[arg(short, long)]
        volumes: bool,
    },
    /// Write a job file for each service, and print the commands that run them; needs no cluster
    Convert {
        /// Directory for the files, which must not exist in it yet
        #[arg(long, default_value = "jobs")]
        dir: PathBuf,
        /// Program that builds images: docker, podman or buildah [default: the first that is installed]
        #[arg(long, value_parser = builder)]
        builder: Option<Builder>,
    },
}

fn builder(name: &str) -> Result<Builder, String> {
    BUILDERS.into_iter().find(|it| it.program == name).ok_or_else(|| "write docker, podman or buildah".into())
}

fn namespace(connection: &Connection) -> &str {
    connection.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT)
}

impl ComposeCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        match self {
            Self::Up { builder, no_build, remove_orphans, detach: _ } => {
                let (project, builder) = (source.load()?, builder.unwrap_or_else(Builder::find));
                let services = services(&project, builder)?;
                up::up(connection, &project, services, Some(builder).filter(|_| !no_build), *remove_orphans).await
            }
            Self::Down { volumes } => {
                let name = source
                    .project_name
                    .as_deref()
                    .map_or_else(|| source.load().map(|it| it.name), |it| Ok(label(it)))?;
                Cluster::read(connection, &name).await?.down(*volumes, connection.output).await.map(|()| 0)
            }
            Self::Convert { dir, builder } => {
                convert(connection, &source.load()?, dir, builder.unwrap_or_else(Builder::find)).map(|()| 0)
            }
        }
    }
}

/// Reads a project's services, and prints the warnings. The error lists everything that is wrong.
fn services(project: &Project, builder: Builder) -> Result<Vec<Service>, Fault> {
    let notes = Notes::default();
    let services = application::read(project, builder, &notes);
    for (why, keys) in notes.warnings.take() {
        tell!("warning: {}: {why}", keys.join(", "));
    }
    let errors = notes.errors.take();
    errors.iter().for_each(|error| tell!("error: {error}"));
    if errors.is_empty() {
        Ok(services)
    } else {
        Err(Fault::new(format!("project {} is refused; nothing is changed", project.name)))
    }
}

/// Reads the text of a service's job, as a file in `dir`.
fn parse(service: &Service, text: &str, dir: &Path) -> Result<Local, Fault> {
    Local::parse(text, &dir.join(&service.job), &[]).context(|| format!("convert the service {}", service.name))
}

fn convert(connection: &Connection, project: &Project, dir: &Path, builder: Builder) -> Result<(), Failure> {
    let mut services = services(project, builder)?;
    assign_volumes(&mut services, &Stored::default()).map_err(Failure::Refused)?;
    let used = secrets::Prefixes::new(namespace(connection), &project.name).used(&services);
    let keys: BTreeMap<_, _> = used.into_iter().map(|(name, (start, _))| (name.clone(), format!("{start}1"))).collect();
    let mut files = Vec::new();
    for service in &services {
        let (path, text) =
            (dir.join(format!("{}.toml", service.job)), job_file::text(service, &project.name, &absolute(dir), &keys));
        parse(service, &text, dir)?;
        if path.exists() {
            return Err(Failure::Refused(format!("{} exists; delete it, or choose another --dir", path.display())));
        }
        if service.runs_once && !service.volume_owner.is_empty() {
            tell!(
                "warning: {} waits until {}/0 has a volume, which cairn volume import can create",
                service.job,
                service.volume_owner
            );
        }
        if !["", &service.job].contains(&&*service.volume_owner) {
            let (job, owner) = (&service.job, &service.volume_owner);
            tell!(
                "warning: {job} uses the volume of {owner}/0; if cairn volume list has their data elsewhere, change volumes_of"
            );
        }
        files.push((path.display().to_string(), text));
    }
    cairn_sys::text::make_dir(dir).context(|| format!("create {}", dir.display()))?;
    for (path, text) in &files {
        // Interpolation may have put passwords there.
        cairn_sys::text::write_new(Path::new(path), text, true).context(|| format!("write {path}"))?;
    }
    let builds: Vec<_> = services.iter().flat_map(|it| &it.build).map(|it| builder.command(it)).collect();
    let paths: Vec<&str> = files.iter().map(|(path, _)| &**path).collect();
    match connection.output {
        Output::Json => {
            output::json(&json!({ "project": project.name, "files": paths, "builds": builds, "secrets": keys }))
        }
        Output::Simple => paths.iter().for_each(|path| say!("{path}")),
        Output::Table => {
            for (name, place) in &keys {
                if secrets::is_key(place) {
                    say!("# first put the secret {name:?} into the key {place:?}");
                } else {
                    say!(
                        "# first, for the secret {name:?}: cairn secret set {place} -n {} --file FILE",
                        namespace(connection)
                    );
                }
            }
            let options = ["-n", namespace(connection)].into_iter().filter(|_| namespace(connection) != DEFAULT);
            let runs =
                paths.iter().map(|path| ["cairn", "job", "run", path].into_iter().chain(options.clone()).collect());
            builds.into_iter().chain(runs).for_each(|words| say!("{}", shlex::try_join(words).unwrap_or_default()));
        }
    }
    Ok(())
}
