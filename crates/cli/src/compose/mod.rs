//! `cairn compose`. `cairn-compose` converts the files, and `cairn_operate::compose` changes the cluster.

mod control;
mod convert;
mod data;
mod import;
mod one_off;
mod show;
mod source;
mod up;

use std::path::PathBuf;

use cairn_compose::application::Setting;
use cairn_compose::images::Builder;
use cairn_operate::compose::control::{start, stop};
use clap::{Args, Subcommand};

pub(crate) use self::source::Source;
use self::source::{Defaults, Files, builder, installed_builder};
use crate::{Connection, Failure};

/// The commands for Compose files.
#[derive(Subcommand)]
pub(crate) enum ComposeCommand {
    /// Build and check services, then create or update their jobs, and wait until they are healthy
    ///
    /// A changed service gets a rolling update. If that fails, it is rolled back or halts, the services that depend on it
    /// stay as they are, and the exit status is 1. Ctrl-C leaves the jobs as far as they have come. If a newer up, revert or
    /// down takes over, the exit status is 6.
    #[command(after_help = "Examples:\n  \
        cairn compose up --defaults docker\n  \
        cairn compose up --dry-run\n  \
        cairn compose up web --pull always\n  \
        cairn compose up --remove-orphans")]
    Up(up::Up),
    /// Undo the last up that has changed the project; with -p, it needs no file
    ///
    /// Each service gets the version that it had, and those that were added are removed. Volumes stay as they are, and no
    /// service that runs once is run. A second revert goes one deploy further back.
    #[command(after_help = "Examples:\n  cairn compose revert --dry-run\n  cairn compose revert")]
    Revert(up::Revert),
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
    /// Back up the volumes of all services that have x-cairn.backup; with -p, it needs no file
    ///
    /// The volumes with the same backup.group on one worker are captured at one moment.
    #[command(after_help = "Example:\n  cairn compose backup")]
    Backup,
    /// Stop the project, and restore its volumes from backups of one moment; with -p, it needs no file
    ///
    /// The volumes that it had are kept. The project stays stopped, so that you can choose the release that opens the data.
    #[command(after_help = "Examples:\n  cairn compose restore --dry-run\n  cairn compose restore --at 2h")]
    Restore(data::Restore),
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

impl ComposeCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        let output = connection.output;
        match self {
            Self::Up(up) => return up.run(source, connection).await,
            Self::Revert(revert) => return revert.run(source, connection).await,
            Self::Down { files, volumes, forget, remove_orphans: _, timeout } => {
                timeout.warn();
                let (mut cluster, _) = source.with(files).open(connection).await?;
                let deployed = cluster.down(*volumes, *forget).await?;
                if deployed.is_superseded {
                    return Ok(crate::job::deploys::SUPERSEDED);
                }
                control::print_down(output, &cluster, &deployed.result?, *volumes);
            }
            Self::Ps(ps) => {
                let (cluster, project) = source.open(connection).await?;
                ps.run(&cluster, project.as_ref(), output).await?;
            }
            Self::Logs(logs) => return logs.run(&source.open(connection).await?.0).await,
            Self::Exec(exec) => {
                one_off::refuse_long_user(&exec.command)?;
                return exec.run(&source.open(connection).await?.0).await;
            }
            Self::Run(run) => {
                one_off::refuse_long_user(&run.command)?;
                one_off::refuse_port(source)?;
                return run.run(source, connection).await;
            }
            Self::Stop(chosen) => {
                let (cluster, project) = source.open(connection).await?;
                control::print_jobs(
                    output,
                    &cluster,
                    "stopped",
                    &stop(&cluster, project.as_ref(), chosen.services()).await?,
                );
            }
            Self::Start(chosen) | Self::Restart(chosen) => {
                let (cluster, project) = source.open(connection).await?;
                let restarts = matches!(self, Self::Restart(_));
                let jobs = start(&cluster, project.as_ref(), chosen.services(), restarts).await?;
                control::print_jobs(output, &cluster, if restarts { "restarted" } else { "started" }, &jobs);
            }
            Self::Backup => data::back_up(&source.open(connection).await?.0, output).await?,
            Self::Restore(restore) => return restore.run(source, connection).await,
            Self::Pull(pull) => pull.run(connection, source.load()?).await?,
            Self::Import(import) => import.run(connection, &source.load()?).await?,
            Self::Config(config) => config.run(source.load()?, output)?,
            Self::Convert { files, defaults, dir, builder } => {
                let setting = Setting { has_docker_defaults: defaults.is_docker(), ..Setting::default() };
                let builder = builder.unwrap_or_else(installed_builder);
                convert::convert(connection, &source.with(files).load()?, dir, builder, setting)?;
            }
        }
        Ok(0)
    }
}
