//! The backup driver: stores, lists and restores the backups of a volume with restic.
//!
//! The shim's child stays, as the node's user, and handles the volume's files. It starts restic beside itself, as the job's
//! user and with the job's variables, which can name commands. The two exchange a [tar archive](crate::storage::tree::archive)
//! through a pipe, so restic needs no access to the volume, and the archive keeps the files' owners.
//!
//! A snapshot has one file, `volume.tar`, which is a stored format. [`cairn_worker::repository::volume`] has the procedures,
//! and this driver does their steps.
//!
//! Standard output has one [`Listed`] for each backup that was stored, listed or restored. Progress goes to standard error, and
//! the report for the cluster into the attempt's directory.

mod disk;
mod restore;
mod store;

use std::cell::OnceCell;
use std::io::{self, Write};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_model::features::RESTIC;
use cairn_model::io::LaunchRequest;
use cairn_model::io::restic::{Result, Snapshot};
use cairn_model::proto::v1::{BackupWork, TaskOptions};
use cairn_model::rules::backup::{SSH_HOSTS_VARIABLE, SSH_KEY_VARIABLE};
use cairn_model::rules::repository::address;
use cairn_worker::repository::volume::{self, Files, Listed, mebibytes};
use nix::sys::signal::{SigSet, Signal};

use self::store::Captured;
use super::{Attempt, Configured, Driver, Machine, find_program};
use crate::attempt::{Staging, WORK, recorded_backup_report, write_backup_report};
use crate::shim::child;
use crate::storage::restic::{self, Interrupt, Program, failure, ssh};

const ARCHIVE: &str = "volume.tar";
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct Backup;

impl Driver for Backup {
    fn name(&self) -> &'static str {
        "backup"
    }

    fn features(&self, _: &Machine) -> Vec<&'static str> {
        Vec::from_iter(find_program(RESTIC).map(|_| RESTIC))
    }

    fn accepts(&self, options: &TaskOptions) -> bool {
        options.backup.is_some()
    }

    fn configure(&self, request: &LaunchRequest, _: &Machine, _: bool) -> io::Result<Configured> {
        Ok(Configured { settings: serde_json::to_value(&request.options.backup)?, ..Configured::default() })
    }

    fn prepare(&self, attempt: &Attempt, _: &[String]) -> std::result::Result<Command, String> {
        find_program(RESTIC).ok_or("restic is not installed on its worker")?;
        let work: BackupWork = attempt.settings().map_err(|error| format!("read the backup's settings: {error}"))?;
        let staging = attempt.launch.staging.as_ref().ok_or("the attempt has no staging directory")?;
        let run = Run { attempt, staging, restic: program(attempt, &work)?, work, captured: OnceCell::new() };
        stop_at_signal(run.restic.interrupt.clone());
        std::process::exit(restic::run(volume::run(&run.restic, &run, &run.work)))
    }
}

/// restic as the job's user, with the job's variables.
fn program<'a>(attempt: &'a Attempt, work: &BackupWork) -> std::result::Result<Program<'a>, String> {
    let variable = |name: &str| attempt.launch.variable(name);
    let mut location = work.repository.clone();
    if address::has_placeholders(&location) {
        location = variable(address::VARIABLE).unwrap_or_default().trim().to_owned();
        // The refusal would quote the secret.
        if address::check_filled("", &location).is_err() {
            return Err(format!("once its secrets are filled in, {} is no address of a repository", work.repository));
        }
    }
    let options = ssh::prepare(&attempt.dir.join(WORK), &location, &variable);
    let options = options.map_err(|error| format!("prepare ssh: {error}"))?;
    let lacks_ssh_files = location.starts_with("sftp:") && options.is_empty();
    Ok(Program {
        address: location,
        // In the working directory, which belongs to restic's user.
        cache: "cache".into(),
        options,
        scratch: None,
        launch: Box::new(|words, address| child::restic(attempt, words, address)),
        say: Arc::new(move |line| {
            if lacks_ssh_files && line.contains("; ssh: ") {
                let (key, hosts) = (SSH_KEY_VARIABLE, SSH_HOSTS_VARIABLE);
                report(format!("{line} (to give ssh its key and the host's, set {key} and {hosts} in backup.env)"));
            } else {
                report(line);
            }
        }),
        publish: Box::new(|it| {
            if let Err(error) = write_backup_report(&attempt.dir, it) {
                report(format!("warning: cannot write the report for the cluster: {error}"));
            }
        }),
        is_recorded: Box::new(|number| recorded_backup_report(&attempt.dir) >= number),
        interrupt: Interrupt::default(),
    })
}

/// Lets restic remove its lock when the task is stopped. This must come before any other thread is started.
fn stop_at_signal(interrupt: Interrupt) {
    let signals = SigSet::from(Signal::SIGTERM);
    if signals.thread_block().is_ok() {
        std::thread::spawn(move || {
            if signals.wait().is_ok() {
                interrupt.stop();
                interrupt.await_end();
                std::process::exit(128 + Signal::SIGTERM as i32);
            }
        });
    }
}

/// One attempt of this driver.
struct Run<'a> {
    attempt: &'a Attempt,
    staging: &'a Staging,
    work: BackupWork,
    restic: Program<'a>,
    captured: OnceCell<Vec<Captured>>,
}

impl Files for Run<'_> {
    async fn capture(&self) -> Result<Vec<u64>> {
        let captured = self.capture_volumes().map_err(|error| failure(format!("capture the volume: {error}")))?;
        Ok(self.captured.get_or_init(|| captured).iter().map(Captured::bytes).collect())
    }

    async fn upload(&self, index: usize, host: &str, tags: &[String]) -> Result<String> {
        let captured = self.captured.get().and_then(|all| all.get(index));
        self.upload_capture(captured.ok_or_else(|| failure("nothing is captured"))?, host, tags)
    }

    async fn download(&self, snapshot: &Snapshot, locks: bool) -> Result<()> {
        self.restore(snapshot, locks)
    }

    fn print(&self, backup: &Listed) -> Result<()> {
        writeln!(io::stdout(), "{}", serde_json::to_string(backup).map_err(failure)?).map_err(failure)
    }
}

fn report(line: impl std::fmt::Display) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

/// Reports how far a long step is.
struct Progress {
    verb: &'static str,
    total: u64,
    reported: Instant,
}

impl Progress {
    fn new(verb: &'static str, total: u64) -> Self {
        Self { verb, total, reported: Instant::now() }
    }

    fn note(&mut self, done: u64) {
        if self.reported.elapsed() >= PROGRESS_PERIOD {
            self.reported = Instant::now();
            report(format!("{} {} of {}", self.verb, mebibytes(done.min(self.total)), mebibytes(self.total)));
        }
    }
}
