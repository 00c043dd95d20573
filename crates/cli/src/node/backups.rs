//! The options of scheduled backups, and their threads.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_drivers::storage::encrypted::{self, Recipient};
use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::restic::Interrupt;
use cairn_drivers::storage::user_files::free_if_shared;
use cairn_model::error::{Context as _, Fault};
use cairn_model::io::{Spawn, Worker, own};
use cairn_model::rules::repository::address;
use cairn_node::Node;
use cairn_node::backups::Schedule;
use cairn_node::backups::repository::{InRepository, Upkeep};
use clap::Args;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::config::Config;
use crate::snapshot::{Directory, ResticStorage};
use crate::units::{Amount, span};

/// A file's name has whole seconds.
const EVERY: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 24 * 3_600);
const KEEP_MAX: usize = 10_000;

#[derive(Args)]
pub struct Backups {
    /// Write encrypted backups into this directory, which must exist
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Write them to this repository of restic instead, which must exist; it gets each image and artifact once
    #[arg(long, value_name = "REPOSITORY")]
    backup_to: Option<String>,
    /// File with restic's variables, such as RESTIC_PASSWORD=…, one on each line
    #[arg(long, value_name = "FILE")]
    backup_env: Option<PathBuf>,
    /// Public key of age (age1…) that they are encrypted to; repeatable
    #[arg(long, value_name = "PUBLIC KEY")]
    backup_encrypt_to: Vec<String>,
    /// Time between backups, from 1s to 30d [default: 1h]
    #[arg(long, value_parser = span, value_name = "TIME")]
    backup_every: Option<Duration>,
    /// Backups of this member to keep, from 1 to 10000 [default: 24]
    #[arg(long, value_name = "COUNT")]
    backup_keep: Option<usize>,
    /// Include the images and artifacts of jobs and tasks, as `cairn snapshot save --with-blobs` does
    #[arg(long)]
    backup_with_blobs: bool,
}

#[derive(Debug)]
enum Destination {
    Directory(PathBuf),
    Repository(Repository),
}

#[derive(Debug)]
pub struct Plan {
    destination: Destination,
    recipients: Vec<Recipient>,
    every: Duration,
    keep: usize,
    with_blobs: bool,
}

impl Backups {
    /// Merges them with the configuration.
    pub(super) fn resolve(self, config: &Config) -> Result<Option<Plan>, Fault> {
        let keys = if self.backup_encrypt_to.is_empty() { &config.backup_encrypt_to } else { &self.backup_encrypt_to };
        let every = self.backup_every.or(Amount::read("backup_every", config.backup_every.as_ref(), span)?);
        let keep = self.backup_keep.or(config.backup_keep);
        let with_blobs = self.backup_with_blobs || config.backup_with_blobs;
        let env_file = self.backup_env.or(config.backup_env.clone());
        let destination =
            match (self.backup_dir.or(config.backup_dir.clone()), self.backup_to.or(config.backup_to.clone())) {
                (Some(_), Some(_)) => return Err(Fault::new("give backup_dir or backup_to, and not both")),
                (_, None) if env_file.is_some() => return Err(Fault::new("backup_env goes only with backup_to")),
                (Some(dir), None) => Destination::Directory(dir),
                // Tasks may inherit the node's own variables.
                (None, Some(_)) if env_file.is_none() => {
                    return Err(Fault::new("backup_to needs backup_env, a file with RESTIC_PASSWORD=…"));
                }
                (None, Some(address)) => {
                    address::check_filled("backup_to", &address).map_err(|reject| Fault::new(reject.to_string()))?;
                    Destination::Repository(Repository { address, env_file })
                }
                (None, None) if keys.is_empty() && every.is_none() && keep.is_none() && !with_blobs => return Ok(None),
                (None, None) => {
                    return Err(Fault::new(
                        "scheduled backups need a directory or a repository: give backup_dir or backup_to",
                    ));
                }
            };
        if keys.is_empty() {
            return Err(Fault::new("a backup has all secrets: give backup_encrypt_to, a public key from age-keygen"));
        }
        let recipients: Result<_, _> = keys.iter().map(|key| encrypted::recipient(key)).collect();
        let every = every.unwrap_or(Duration::from_secs(3_600));
        if !EVERY.contains(&every) {
            return Err(Fault::new(format!("backup_every: {every:?}; must be from 1s to 30d")));
        }
        let keep = keep.unwrap_or(24);
        if !(1..=KEEP_MAX).contains(&keep) {
            return Err(Fault::new(format!("backup_keep: {keep}; must be from 1 to {KEEP_MAX}")));
        }
        Ok(Some(Plan {
            destination,
            recipients: recipients.context(|| "read backup_encrypt_to".into())?,
            every,
            keep,
            with_blobs,
        }))
    }
}

impl Plan {
    /// Starts the schedule, and returns a future that stops it. `floor` is the free space that the node needs.
    pub(super) fn start(
        self,
        node: &Node,
        spawn: &dyn Spawn,
        (data_dir, floor): (&Path, u64),
    ) -> Option<impl Future<Output = ()> + use<>> {
        let Self { destination, recipients, every, keep, with_blobs } = self;
        let path = match &destination {
            Destination::Directory(dir) => dir,
            Destination::Repository(repository) => Path::new(repository.address.trim_start_matches("local:")),
        };
        if free_if_shared(path, data_dir).is_some() {
            tracing::warn!(path = %path.display(), "backups go to the disk of the data directory, and are lost with it; is a mount missing?");
        }
        let schedule = Schedule::new(node, every, keep)?;
        let interrupts = [Interrupt::default(), Interrupt::default()];
        let loops = match destination {
            Destination::Directory(dir) => {
                let directory = Directory { dir, recipients, with_blobs, data_dir: data_dir.into(), floor };
                vec![("backups", Loop::Directory(schedule, directory))]
            }
            Destination::Repository(repository) => {
                repository.warnings().iter().for_each(|text| tracing::warn!("{text}"));
                let storage = |interrupt| ResticStorage {
                    repository: repository.clone(),
                    interrupt,
                    recipients: recipients.clone(),
                    data_dir: data_dir.into(),
                    floor,
                };
                let (archive, upkeep) = InRepository::new(&schedule, interrupts.clone().map(storage));
                vec![("backups", Loop::Repository(schedule, archive)), ("backup upkeep", Loop::Upkeep(upkeep))]
            }
        };
        let (mut stops, mut ends) = (Vec::new(), Vec::new());
        for (name, job) in loops {
            let (stop, stopping) = oneshot::channel();
            let (_running, ended) = oneshot::channel();
            own(spawn, name, Thread { runtime: Handle::current(), stopping, _running }, 1).try_send(job).ok()?;
            stops.push(stop);
            ends.push(ended);
        }
        Some(async move {
            drop(stops);
            // restic removes its lock when it is interrupted.
            interrupts.iter().for_each(Interrupt::stop);
            futures_util::future::join_all(ends).await;
        })
    }
}

/// These block, so each has a thread.
enum Loop {
    Directory(Schedule, Directory),
    Repository(Schedule, InRepository<ResticStorage>),
    Upkeep(Upkeep<ResticStorage>),
}

struct Thread {
    runtime: Handle,
    stopping: oneshot::Receiver<()>,
    _running: oneshot::Sender<()>,
}

impl Worker for Thread {
    type Job = Loop;

    fn run(&mut self, jobs: &mut Vec<Self::Job>) {
        for job in jobs.drain(..) {
            let run = async {
                match job {
                    Loop::Directory(schedule, directory) => schedule.run(directory).await,
                    Loop::Repository(schedule, archive) => schedule.run(archive).await,
                    Loop::Upkeep(upkeep) => upkeep.run().await,
                }
            };
            self.runtime.block_on(futures_util::future::select(&mut self.stopping, Box::pin(run)));
        }
    }
}
