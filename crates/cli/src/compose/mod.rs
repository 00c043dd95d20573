//! `cairn compose`. Each service becomes a job's file. Beside those jobs, the cluster only keeps a row with the project's
//! defaults and images.
//!
//! | step | files |
//! |---|---|
//! | one document | `load`, `document`, `variables` |
//! | its services, with all errors and warnings | `application`, `service`, `network`, `mounts`, `binds`, `labels`, `defaults`, `fields` |
//! | their jobs | `volumes`, `job_file` |
//! | on a cluster | `cluster`, `prepare`, `images`, `secrets` |
//! | the commands | `up`, `import`, `one_off`, `control`, `show`, `convert` |

mod application;
mod binds;
mod cluster;
mod control;
mod convert;
mod defaults;
mod document;
mod fields;
mod images;
mod import;
mod job_file;
mod labels;
mod load;
mod mounts;
mod network;
mod one_off;
mod prepare;
mod secrets;
mod service;
mod show;
#[cfg(test)]
mod tests;
mod up;
mod variables;
mod volumes;

use std::path::{Path, PathBuf};

use cairn_drivers::source::build::{BUILDERS, Builder};
use cairn_model::error::{Context, Fault};
use cairn_model::rules::namespace::DEFAULT;
use clap::{Args, Subcommand};

use self::application::Setting;
use self::cluster::Cluster;
use self::defaults::Defaults;
use self::fields::Notes;
pub(crate) use self::load::Source;
use self::load::{Files, Project, label};
use self::service::Service;
use crate::{Connection, Failure};
use cairn_operate::workstation::LocalJob;

/// The commands for Compose files.
#[derive(Subcommand)]
pub(crate) enum ComposeCommand {
    /// Build and check services, then create or update their jobs, and wait until they are healthy
    ///
    /// A changed service gets a rolling update. If that fails, it is rolled back or halts, the services that depend on it
    /// stay as they are, and the exit status is 1. Ctrl-C leaves the jobs as far as they have come.
    #[command(after_help = "Examples:\n  \
        cairn compose up --defaults docker\n  \
        cairn compose up web --pull always\n  \
        cairn compose up --remove-orphans")]
    Up(up::Up),
    /// Remove the project's jobs and secrets, and keep its volumes; with -p, it needs no file
    #[command(after_help = "Examples:\n  cairn compose down\n  cairn compose down --volumes")]
    Down {
        #[command(flatten)]
        files: Files,
        /// Delete its volumes too, except external ones and those with a mounted directory such as ./data
        #[arg(short, long)]
        volumes: bool,
        /// Forget its defaults, and what its tags meant
        #[arg(long)]
        forget: bool,
        /// Accepted for Docker's sake: this is what the command always does
        #[arg(long)]
        remove_orphans: bool,
        #[command(flatten)]
        timeout: Timeout,
    },
    /// List the instances of services
    #[command(after_help = "Example:\n  cairn compose ps --all")]
    Ps(show::Ps),
    /// Print the output of services
    #[command(after_help = "Example:\n  cairn compose logs -f --tail 20 web")]
    Logs(show::Logs),
    /// Run a command in a service's container, and exit with its status
    #[command(after_help = "Example:\n  cairn compose exec db psql -U postgres")]
    Exec(one_off::Exec),
    /// Run a command in a new container with a service's image, variables and volumes, and exit with its status
    #[command(after_help = "Example:\n  cairn compose run web ./manage.py migrate")]
    Run(one_off::Run),
    /// Replace the instances of services, without reading changes to the file
    #[command(after_help = "Example:\n  cairn compose restart web")]
    Restart(Chosen),
    /// Stop services, each before those that it depends on
    #[command(after_help = "Example:\n  cairn compose stop web")]
    Stop(Chosen),
    /// Start stopped services, and wait until they are healthy
    #[command(after_help = "Example:\n  cairn compose start web")]
    Start(Chosen),
    /// Fetch what the services' tags mean today; the next up runs that
    #[command(after_help = "Example:\n  cairn compose pull web")]
    Pull(control::Pull),
    /// Copy Docker's volumes, or other directories of this machine, into the project's volumes
    ///
    /// Stop the containers that write them first. Owners and modes are kept. This needs the role root.
    #[command(after_help = "Examples:\n  sudo cairn compose import\n  cairn compose import db_data=/mnt/old/postgres")]
    Import(import::Import),
    /// Check the files, and print them as one, with their variables filled in; needs no cluster
    #[command(after_help = "Example:\n  cairn compose config --services")]
    Config(show::Config),
    /// Write a job file for each service, and print the commands that run them; needs no cluster
    #[command(after_help = "Example:\n  cairn compose convert --defaults docker --dir jobs")]
    Convert {
        #[command(flatten)]
        files: Files,
        /// Behaviour where the file says nothing
        #[arg(long, env = "CAIRN_COMPOSE_DEFAULTS", default_value = "cairn")]
        defaults: Defaults,
        /// Directory for the files, which must not exist in it yet
        #[arg(long, default_value = "jobs")]
        dir: PathBuf,
        /// Program that builds images: docker, podman or buildah [default: the first that is installed]
        #[arg(long, value_parser = builder)]
        builder: Option<Builder>,
    },
}

#[derive(Args)]
pub(crate) struct Chosen {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    timeout: Timeout,
    /// Accepted for Docker's sake, as is --wait: this is what the command always does
    #[arg(long, alias = "wait", action = clap::ArgAction::Count)]
    no_deps: u8,
}

impl Chosen {
    fn services(&self) -> &[String] {
        self.timeout.warn();
        &self.services
    }
}

#[derive(Args)]
pub(crate) struct Timeout {
    /// Accepted for Docker's sake, with a warning: stop_grace_period counts
    #[arg(short, long, value_name = "SECONDS")]
    timeout: Option<u32>,
}

impl Timeout {
    fn warn(&self) {
        if self.timeout.is_some() {
            tell!("warning: --timeout is ignored; each service has its stop_grace_period");
        }
    }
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
        let output = connection.output;
        match self {
            Self::Up(up) => up.run(source, connection).await?,
            Self::Down { files, volumes, forget, remove_orphans: _, timeout } => {
                timeout.warn();
                open(&source.with(files), connection).await?.0.down(*volumes, *forget, output).await?;
            }
            Self::Ps(ps) => {
                let (cluster, project) = open(source, connection).await?;
                ps.run(&cluster, project.as_ref(), output).await?;
            }
            Self::Logs(logs) => return logs.run(&open(source, connection).await?.0).await,
            Self::Exec(exec) => {
                one_off::refuse_long_user(&exec.command)?;
                return exec.run(&open(source, connection).await?.0).await;
            }
            Self::Run(run) => {
                one_off::refuse_long_user(&run.command)?;
                one_off::refuse_port(source)?;
                return run.run(source, connection).await;
            }
            Self::Stop(chosen) => {
                let (cluster, project) = open(source, connection).await?;
                control::stop(&cluster, project.as_ref(), chosen.services(), output).await?;
            }
            Self::Start(chosen) | Self::Restart(chosen) => {
                let (cluster, project) = open(source, connection).await?;
                let restarts = matches!(self, Self::Restart(_));
                control::start(&cluster, project.as_ref(), chosen.services(), restarts, output).await?;
            }
            Self::Pull(pull) => pull.run(connection, source.load()?).await?,
            Self::Import(import) => import.run(connection, &source.load()?).await?,
            Self::Config(config) => config.run(source.load()?, output)?,
            Self::Convert { files, defaults, dir, builder } => {
                let setting = Setting { has_docker_defaults: *defaults == Defaults::Docker, ..Setting::default() };
                let builder = builder.unwrap_or_else(Builder::find);
                convert::convert(connection, &source.with(files).load()?, dir, builder, setting)?;
            }
        }
        Ok(0)
    }
}

/// For the commands that need no file if they have the project's name.
async fn open(source: &Source, connection: &Connection) -> Result<(Cluster, Option<Project>), Failure> {
    let (name, project) = match (&source.project_name, source.load()) {
        (_, Ok(project)) => (project.name.clone(), Some(project)),
        (Some(name), Err(_)) => (label(name), None),
        (None, Err(fault)) => return Err(fault.into()),
    };
    let cluster = Cluster::read(connection, &name).await?;
    if let Some(project) = &project {
        cluster.check_name(project).await?;
    }
    Ok((cluster, project))
}

/// Reads a project's services. The error lists everything that is wrong.
fn services(project: &Project, setting: &mut Setting, builder: Builder, warns: bool) -> Result<Vec<Service>, Fault> {
    let notes = Notes::default();
    let services = application::read(project, setting, builder, &notes);
    for (why, keys) in notes.warnings.take().into_iter().filter(|_| warns) {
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
fn parse(service: &Service, text: &str, dir: &Path) -> Result<LocalJob, Fault> {
    crate::workstation::parse_job(text, &dir.join(&service.job), &[])
        .context(|| format!("convert the service {}", service.name))
}
