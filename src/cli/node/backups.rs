//! The options of scheduled backups, and their threads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use age::x25519::Recipient;
use cairn_cli::units::{Amount, span};
use cairn_drivers::storage::encrypted;
use cairn_drivers::storage::repository::Repository;
use cairn_drivers::storage::restic::Interrupt;
use cairn_drivers::storage::user_files::free_if_shared;
use cairn_model::error::{Context as _, Fault};
use cairn_model::io::{Spawn, Worker, own};
use cairn_model::rules::repository::address;
use cairn_node::Node;
use cairn_node::backups::Schedule;
use clap::Args;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::config::Config;
use crate::cli::snapshot::{Directory, InRepository, KnownRepository};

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
        let (upkeep_running, upkeep_ended) = oneshot::channel();
        let target = match destination {
            Destination::Directory(dir) => {
                Target::Directory(Directory { dir, recipients, with_blobs, data_dir: data_dir.into(), floor })
            }
            Destination::Repository(repository) => {
                let known = KnownRepository::new(repository, data_dir, schedule.board(), schedule.prefix(), keep);
                let upkeep = Upkeep { interrupt: interrupts[1].clone(), _running: upkeep_running };
                own(spawn, "backup upkeep", upkeep, 1).try_send(known.clone()).ok()?;
                Target::Repository(InRepository {
                    known,
                    interrupt: interrupts[0].clone(),
                    recipients,
                    data_dir: data_dir.into(),
                    floor,
                    listing: Default::default(),
                })
            }
        };
        let (stop, stopping) = oneshot::channel();
        let (_running, ended) = oneshot::channel();
        let thread = own(spawn, "backups", Thread { runtime: Handle::current(), stopping, _running }, 1);
        thread.try_send((schedule, target)).ok()?;
        Some(async move {
            drop(stop);
            // restic removes its lock when it is interrupted.
            interrupts.iter().for_each(Interrupt::stop);
            let _ = futures_util::future::join(ended, upkeep_ended).await;
        })
    }
}

/// The thread that maintains the repository.
struct Upkeep {
    interrupt: Interrupt,
    _running: oneshot::Sender<()>,
}

impl Worker for Upkeep {
    type Job = Arc<KnownRepository>;

    fn run(&mut self, jobs: &mut Vec<Self::Job>) {
        jobs.drain(..).for_each(|known| known.maintain_until_stopped(&self.interrupt));
    }
}

enum Target {
    Directory(Directory),
    Repository(InRepository),
}

struct Thread {
    runtime: Handle,
    stopping: oneshot::Receiver<()>,
    _running: oneshot::Sender<()>,
}

impl Worker for Thread {
    type Job = (Schedule, Target);

    fn run(&mut self, jobs: &mut Vec<Self::Job>) {
        for (schedule, target) in jobs.drain(..) {
            let run = async {
                match target {
                    Target::Directory(directory) => schedule.run(directory).await,
                    Target::Repository(repository) => schedule.run(repository).await,
                }
            };
            self.runtime.block_on(futures_util::future::select(&mut self.stopping, Box::pin(run)));
        }
    }
}
