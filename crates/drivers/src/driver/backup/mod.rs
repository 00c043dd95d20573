//! The backup driver: stores, lists and restores the backups of a volume with restic.
//!
//! The shim's child stays, as the node's user, and handles the volume's files. It starts restic beside itself, as the job's
//! user and with the job's variables, which can name commands. The two exchange a [tar archive](crate::storage::tree::archive)
//! through a pipe, so restic needs no access to the volume, and the archive keeps the files' owners.
//!
//! A snapshot has one file, `volume.tar`. Its host is the instance or the VM, and its tags are `cairn-volume`, `volume=NAME`,
//! `cause=CAUSE` and `bytes=SIZE`. That is a stored format.
//!
//! Standard output has one [`Listed`] for each backup that was stored, listed or restored. Progress goes to standard error.

mod disk;
mod restore;
mod store;

use std::io::{self, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use cairn_model::features::RESTIC;
use cairn_model::io::LaunchRequest;
use cairn_model::limits::BACKUPS_LISTED_MAX;
use cairn_model::proto::v1::{BackupVerb, BackupWork, TaskOptions};

use super::{Attempt, Configured, Driver, Machine, find_program};
use crate::attempt::Staging;
use crate::shim::child;
use crate::storage::restic::{Listed, Restic, Snapshot};

const ARCHIVE: &str = "volume.tar";
const TAG: &str = "cairn-volume";
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);

impl Listed {
    fn of(snapshot: &Snapshot) -> Self {
        Self {
            id: format!("{:.8}", snapshot.id),
            at_ms: snapshot.at_ms(),
            volume: snapshot.tag("volume").into(),
            cause: snapshot.tag("cause").into(),
            bytes: snapshot.tag("bytes").parse().unwrap_or(0),
        }
    }

    fn print(&self) -> io::Result<()> {
        writeln!(io::stdout(), "{}", serde_json::to_string(self)?)
    }
}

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

    fn prepare(&self, attempt: &Attempt, _: &[String]) -> Result<Command, String> {
        find_program(RESTIC).ok_or("restic is not installed on its worker")?;
        let work: BackupWork = attempt.settings().map_err(|error| format!("read the backup's settings: {error}"))?;
        let restic = Restic {
            repository: work.repository.clone(),
            // In the working directory, which belongs to restic's user.
            cache: "cache".into(),
            launch: Box::new(|words| child::beside(attempt, None, words, false)),
        };
        let staging = attempt.launch.staging.as_ref().ok_or("the attempt has no staging directory")?;
        let run = Run { attempt, staging, work, restic };
        let status = match run.work.verb() {
            BackupVerb::Store => run.store(),
            BackupVerb::Restore => run.restore().map(|()| 0),
            BackupVerb::List => run.list().map(|()| 0),
            BackupVerb::Unspecified => Err(io::Error::other("this worker does not know the verb")),
        };
        // The last line becomes the message of the exit.
        std::process::exit(status.inspect_err(|error| report(error)).unwrap_or(1))
    }
}

/// One attempt of this driver.
struct Run<'a> {
    attempt: &'a Attempt,
    staging: &'a Staging,
    work: BackupWork,
    restic: Restic<'a>,
}

impl Run<'_> {
    fn list(&self) -> io::Result<()> {
        let all = self.backups()?;
        let omitted = all.len().saturating_sub(BACKUPS_LISTED_MAX);
        if omitted > 0 {
            report(format!("{omitted} older backups are left out; --at lists them"));
        }
        all[omitted..].iter().try_for_each(|snapshot| Listed::of(snapshot).print())
    }

    /// The source's backups that match the id and the time, the oldest first.
    fn backups(&self) -> io::Result<Vec<Snapshot>> {
        let BackupWork { source, id, until_ms, .. } = &self.work;
        self.restic.open()?;
        let (mut own, others): (Vec<_>, Vec<_>) =
            self.restic.snapshots(TAG)?.into_iter().partition(|it| it.hostname == *source);
        if own.is_empty() && !others.is_empty() {
            let names = std::collections::BTreeSet::from_iter(others.iter().map(|it| &*it.hostname));
            report(format!("the repository has only backups of: {:.500}", Vec::from_iter(names).join(", ")));
        }
        own.retain(|it| it.id.starts_with(&id.to_ascii_lowercase()) && (*until_ms == 0 || it.at_ms() <= *until_ms));
        Ok(own)
    }
}

fn report(line: impl std::fmt::Display) {
    let _ = io::stderr().write_all(format!("{line}\n").as_bytes());
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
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
