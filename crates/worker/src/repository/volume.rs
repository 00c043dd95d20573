//! The tasks that store, list and restore the backups of a volume, and that maintain their repository.
//!
//! A snapshot's host is the instance or the VM, and its tags are `cairn-volume`, `volume=NAME`, `cause=CAUSE`, `bytes=SIZE` and,
//! from 0.6 on, `captured=MILLISECONDS`. That is a stored format. The snapshots of one group have the same time.

#![allow(async_fn_in_trait)] // as in `cairn_model::io::restic`

use std::collections::BTreeSet;

use cairn_model::io::restic::{Error, Process, Restic, Result, Snapshot};
use cairn_model::limits::{BACKUPS_LISTED_MAX, UNSCHEDULED_BACKUPS_KEPT};
use cairn_model::proto::v1::{
    BackupCause, BackupRetention, BackupSource, BackupVerb, BackupWork, MaintainedVolume, StoredBackup,
};
use cairn_model::rules::backup::{NOT_PRUNED, sources};
use cairn_model::rules::namespace;
use serde::{Deserialize, Serialize};

use super::maintenance::Check;
use super::{IDS_NAMED_MAX, Listing, Opening, Session, failed};

const TAG: &str = "cairn-volume";

/// One backup, as a line of JSON in the standard output of a task.
#[derive(Clone, Serialize, Deserialize)]
pub struct Listed {
    /// The short id of restic's snapshot.
    pub id: String,
    /// When it was taken, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The volume that it was taken of.
    pub volume: String,
    /// "schedule", "update" or "manual".
    pub cause: String,
    /// The bytes of data in its files.
    pub bytes: u64,
}

impl Listed {
    /// What a snapshot's tags say.
    pub fn of(snapshot: &Snapshot) -> Self {
        Self {
            id: snapshot.short_id(),
            at_ms: snapshot.at_ms,
            volume: snapshot.tag("volume").into(),
            cause: snapshot.tag("cause").into(),
            bytes: snapshot.tag("bytes").parse().unwrap_or(0),
        }
    }

    /// Whether it was taken for this cause. The field is a tag of the snapshot, and so may have any text.
    pub fn has_cause(&self, cause: BackupCause) -> bool {
        self.cause == cause_name(cause)
    }
}

/// The steps of a task that handle the volume's files.
pub trait Files {
    /// Copies one moment of the task's [`sources`], and returns the bytes of the data of each.
    async fn capture(&self) -> Result<Vec<u64>>;

    /// Stores the capture of the source at `index` with `restic backup`, and returns the snapshot's short id.
    async fn upload(&self, index: usize, host: &str, tags: &[String]) -> Result<String>;

    /// Downloads a backup, and makes it the task's new volume. restic takes a shared lock if it `locks`.
    async fn download(&self, snapshot: &Snapshot, locks: bool) -> Result<()>;

    /// Writes a line of the task's standard output.
    ///
    /// # Errors
    /// The output is closed.
    fn print(&self, backup: &Listed) -> Result<()>;
}

/// Does a task's work, and returns its exit status. The last line that it says becomes the message of its exit.
pub async fn run<R: Restic + Process>(restic: &R, files: &impl Files, work: &BackupWork) -> i32 {
    let mut task = Task { session: Session::new(restic), work };
    let outcome = match work.verb() {
        BackupVerb::Store => task.store(files).await,
        BackupVerb::Restore => task.restore(files).await.map(|()| 0),
        BackupVerb::List => task.list(files).await.map(|()| 0),
        BackupVerb::Maintain => task.maintain().await.map(|()| 0),
        BackupVerb::Unspecified => failed("this worker does not know the verb".into()),
    };
    outcome.unwrap_or_else(|error| {
        restic.say(&error.to_string());
        1
    })
}

/// A size as the tasks print it.
pub fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Retention counts within these tags. An empty volume in a new cluster must not displace the backups of the lost one, nor
/// the next scheduled backup that from before an update.
fn series(volume: &str, cause: BackupCause) -> Vec<String> {
    vec![TAG.into(), format!("volume={volume}"), format!("cause={}", cause_name(cause))]
}

fn cause_name(cause: BackupCause) -> String {
    cause.as_str_name().trim_start_matches("BACKUP_CAUSE_").to_lowercase()
}

/// When a snapshot's volume was captured. Before 0.6, only the time of the upload is known.
fn captured_ms(snapshot: &Snapshot) -> u64 {
    snapshot.tag("captured").parse().unwrap_or(snapshot.at_ms)
}

struct Task<'a, R> {
    session: Session<'a, R>,
    work: &'a BackupWork,
}

impl<R: Restic + Process> Task<'_, R> {
    fn say(&self, line: impl AsRef<str>) {
        self.session.restic.say(line.as_ref());
    }

    async fn open(&mut self, may_create: bool) -> Result<bool> {
        let opening = Opening {
            expected: &self.work.expected.clone().unwrap_or_default(),
            accepts_any: self.work.accepts_repository,
            may_create,
            accept_command: &format!("cairn volume backup {} --new-repository", self.work.source),
        };
        self.session.open(opening).await
    }

    fn maintain_command(&self) -> String {
        format!("cairn volume maintain {}", self.work.source)
    }

    fn explain_damage(&mut self, error: Error) -> Error {
        let command = self.maintain_command();
        self.session.explain_damage(error, &command)
    }

    fn warn_of_loss(&self) {
        if let Some(loss) = self.work.maintenance.as_ref().and_then(|state| state.loss(&self.maintain_command())) {
            self.say(format!("warning: the repository {loss}"));
        }
    }

    async fn store(&mut self, files: &impl Files) -> Result<i32> {
        // A wrong password must not cost the application a freeze.
        if self.open(true).await? {
            self.say("created the repository; keep its password outside the cluster, too");
        } else if !self.work.accepts_repository {
            self.warn_of_loss();
        }
        let sizes = files.capture().await?;
        self.session.update(|report| report.is_captured = true);

        // restic's own time is that of the upload, which may wait for a lock for hours.
        let at_ms = self.session.restic.now().0;
        let cause = self.work.cause();
        // The task's own volume comes last, because released clients take the last line for its backup.
        for (index, (BackupSource { source, volume }, bytes)) in
            sources(self.work).into_iter().zip(sizes).enumerate().rev()
        {
            let tags = [series(&volume, cause), vec![format!("bytes={bytes}"), format!("captured={at_ms}")]].concat();
            let uploaded = self.session.with_lock(|| files.upload(index, &source, &tags)).await;
            let id = uploaded.map_err(|error| self.explain_damage(error))?;
            let stored = StoredBackup { id: id.clone(), at_ms, source, ..StoredBackup::default() };
            if index == 0 {
                self.session.note_stored(stored);
            } else {
                self.session.update(|report| report.stored_companions.push(stored));
            }
            files.print(&Listed { id, at_ms, volume, cause: cause_name(cause), bytes })?;
        }
        Ok(self.expire_in_format_9().await)
    }

    /// A cluster in format 9 has no maintenance, so each backup applies its own retention. It waits for no lock.
    async fn expire_in_format_9(&self) -> i32 {
        let Some(keep) = self.work.keep else { return 0 };
        let restic = self.session.restic;
        let expire = async {
            let ids = self.expired(&self.work.source, &self.work.source_volume, self.work.cause(), keep).await?;
            if ids.is_empty() {
                return Ok(());
            }
            restic.forget(&ids).await?;
            restic.prune(false).await
        };
        match expire.await {
            Ok(()) => 0,
            Err(error @ Error::Locked(_)) => {
                self.say(format!("note: a later backup deletes the old ones, because {error}"));
                0
            }
            Err(error) => {
                self.say(format!("the backup is stored, but old ones were not deleted: {error}"));
                NOT_PRUNED
            }
        }
    }

    async fn expired(
        &self,
        source: &str,
        volume: &str,
        cause: BackupCause,
        keep: BackupRetention,
    ) -> Result<Vec<String>> {
        let keep = match cause {
            BackupCause::Schedule => keep,
            _ if keep.last > 0 => BackupRetention { last: keep.last, ..BackupRetention::default() },
            _ => BackupRetention { last: UNSCHEDULED_BACKUPS_KEPT, ..BackupRetention::default() },
        };
        self.session.restic.expired(source, &series(volume, cause), keep).await
    }

    async fn list(&mut self, files: &impl Files) -> Result<()> {
        let listing = self.backups().await?;
        if let Some(doubt) = listing.doubt() {
            self.say(format!("warning: {doubt}, so the list may lack backups"));
        }
        let all = self.selected(listing.snapshots);
        let omitted = all.len().saturating_sub(BACKUPS_LISTED_MAX);
        if omitted > 0 {
            self.say(format!("{omitted} older backups are left out; --at lists them"));
        }
        all[omitted..].iter().try_for_each(|snapshot| files.print(&Listed::of(snapshot)))
    }

    /// All backups of the source.
    async fn backups(&mut self) -> Result<Listing> {
        self.session.open_to_read(&self.work.expected.clone().unwrap_or_default()).await?;
        self.warn_of_loss();
        let Listing { mut snapshots, unreadable } = self.session.list().await?;
        if let Some(StoredBackup { id, .. }) = &self.work.newest
            && !snapshots.iter().any(|snapshot| snapshot.is(id))
            && !unreadable.iter().any(|other| other.starts_with(id))
        {
            self.say(format!("warning: the backup {id} is gone from the repository"));
            self.session.update(|report| report.missing = vec![id.clone()]);
        }
        snapshots.retain(|snapshot| snapshot.has_tag(TAG));
        for snapshot in &mut snapshots {
            snapshot.at_ms = captured_ms(snapshot);
        }
        snapshots.sort_by_key(|snapshot| snapshot.at_ms);
        let (own, others): (Vec<_>, Vec<_>) = snapshots.into_iter().partition(|it| it.host == self.work.source);
        if own.is_empty() && !others.is_empty() {
            let names = BTreeSet::from_iter(others.iter().map(|snapshot| &*snapshot.host));
            self.say(format!("the repository has only backups of: {:.500}", Vec::from_iter(names).join(", ")));
        }
        Ok(Listing { snapshots: own, unreadable })
    }

    /// The backups that match the id and the time.
    fn selected(&self, mut all: Vec<Snapshot>) -> Vec<Snapshot> {
        let BackupWork { id, until_ms, .. } = self.work;
        all.retain(|it| it.id.starts_with(&id.to_ascii_lowercase()) && (*until_ms == 0 || it.at_ms <= *until_ms));
        all
    }

    async fn restore(&mut self, files: &impl Files) -> Result<()> {
        let snapshot = self.choose().await?;
        let listed = Listed::of(&snapshot);
        self.say(format!("downloading backup {}, with {}", listed.id, mebibytes(listed.bytes)));
        let downloaded = self.session.read_locked(|locks| files.download(&snapshot, locks)).await;
        downloaded.map_err(|error| self.explain_damage(error))?;
        files.print(&listed)
    }

    /// The newest backup that matches.
    async fn choose(&mut self) -> Result<Snapshot> {
        let BackupWork { source, id, until_ms, .. } = self.work;
        let listing = self.backups().await?;
        let all = self.selected(listing.snapshots.clone());
        if all.len() > 1 && !id.is_empty() {
            return failed(format!("{} backups have an id that begins with {id}", all.len()));
        }
        let Some(chosen) = all.last() else {
            let which = match (&**id, until_ms) {
                ("", 0) => String::new(),
                ("", _) => " that is old enough".into(),
                (id, _) => format!(" with the id {id}"),
            };
            let doubt = listing.doubt().map(|doubt| format!(", and {doubt}")).unwrap_or_default();
            return failed(format!("{source} has no backup{which}{doubt}; see: cairn volume backups {source}"));
        };
        if id.is_empty() {
            self.check_none_is_newer(&listing, chosen)?;
            self.check_volume(&all)?;
        }
        Ok(chosen.clone())
    }

    /// Refuses to take an older backup in place of one that is gone or unreadable. Only the operator may choose that.
    fn check_none_is_newer(&self, listing: &Listing, chosen: &Snapshot) -> Result<()> {
        let BackupWork { source, until_ms, newest, .. } = self.work;
        // A cluster that was itself restored knows only an earlier backup, which may have expired since.
        let is_lost = |newest: &StoredBackup| !chosen.is(&newest.id) && chosen.at_ms < newest.at_ms;
        let why = match (newest, listing.doubt()) {
            (Some(newest), _) if is_lost(newest) => {
                let which = if *until_ms == 0 { "" } else { " up to that time" };
                format!("the newest backup of {source}{which}, {}, is gone or cannot be read", newest.id)
            }
            (Some(newest), Some(doubt)) if chosen.is(&newest.id) => {
                self.say(format!("warning: {doubt}"));
                return Ok(());
            }
            (_, Some(doubt)) => format!("{doubt}, and may be a newer backup of {source}"),
            (_, None) => return Ok(()),
        };
        sometimes!("a restore refused to take an older backup");
        failed(format!(
            "{why}. To restore an older one, give --backup {}; see: cairn volume backups {source}",
            chosen.short_id()
        ))
    }

    /// An instance may have had several volumes, in this cluster or in another. Only its operator knows which has the right
    /// data: a restored cluster names an old volume, and a new one may be empty.
    fn check_volume(&self, all: &[Snapshot]) -> Result<()> {
        let BackupWork { source, source_volume, until_ms, .. } = self.work;
        let mut volumes = BTreeSet::new();
        let last_of_each = Vec::from_iter(all.iter().rev().filter(|it| volumes.insert(it.tag("volume"))));
        let [newest, _, ..] = last_of_each[..] else { return Ok(()) };
        let describe = |it: &&Snapshot| format!("{} ({})", it.short_id(), mebibytes(Listed::of(it).bytes));
        let choices = Vec::from_iter(last_of_each.iter().take(IDS_NAMED_MAX).map(describe)).join(", ");
        let text = format!("{source} has had several volumes, whose last backups are {choices}");
        if *until_ms == 0 && newest.tag("volume") != source_volume {
            return failed(format!("{text}; choose one with --backup, and see: cairn volume backups {source}"));
        }
        self.say(format!("note: {text}; this restores the first, and --backup chooses another"));
        Ok(())
    }

    async fn maintain(&mut self) -> Result<()> {
        let work = self.work;
        self.open(false).await?;
        let within = namespace::of(&work.source);
        let is_own = |snapshot: &Snapshot| snapshot.has_tag(TAG) && namespace::of(&snapshot.host) == within;
        let describe = |snapshot: &Snapshot| {
            let is_maintained =
                work.volumes.iter().any(|it| it.volume == snapshot.tag("volume") && it.source == snapshot.host);
            let (id, at_ms, source) = (snapshot.short_id(), captured_ms(snapshot), snapshot.host.clone());
            is_maintained.then_some(StoredBackup { id, at_ms, source, ..StoredBackup::default() })
        };
        let check = Check {
            mode: work.mode(),
            shares: &work.shares,
            is_own: &is_own,
            backups: &work.backups.clone().unwrap_or_default(),
            describe: &describe,
            command: &self.maintain_command(),
        };
        let Some(Listing { snapshots, .. }) = self.session.check(&check).await? else { return Ok(()) };
        if work.volumes.iter().all(|volume| volume.keep.is_none()) {
            return Ok(());
        }

        let mut expired = Vec::new();
        for MaintainedVolume { source, volume, keep } in &work.volumes {
            for cause in [BackupCause::Schedule, BackupCause::Update, BackupCause::Manual] {
                let tags = series(volume, cause);
                let count = snapshots.iter().filter(|snapshot| tags.iter().all(|tag| snapshot.has_tag(tag))).count();
                // Each question to restic takes a second.
                if let Some(keep) = keep.filter(|keep| count > keep.last.max(1) as usize) {
                    expired.extend(self.expired(source, volume, cause, keep).await?);
                }
            }
        }
        self.session.forget(&expired).await?;
        self.session.prune().await
    }
}
