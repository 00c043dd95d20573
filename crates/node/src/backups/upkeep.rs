//! The maintenance of the repository that has a server's backups.
//!
//! Servers that share a repository each check it, and each deletes only its own old backups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::restic::{Process as _, Result, Snapshot};
use cairn_model::proto::v1::{BackupReport, MaintainBackups};
use cairn_model::rules::repository::maintenance::Outcome;
use cairn_model::time::WallTime;
use cairn_worker::repository::Session;
use cairn_worker::repository::maintenance::Check;

use super::gaps::Gap;
use super::repository::{INCOMPLETE, Listener, Shared, Storage, TAG};
use super::{expired, gaps, with_status};
use crate::api::grpc::backups::MAINTAIN_COMMAND;

/// How often it looks for a request.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The lines of a maintenance that wait for its operator's next poll.
const LINES_KEPT: usize = 32;
/// The expired backups that may pile up, if `backup_keep` is lower. Each has a whole state, which restic cannot share.
const EXPIRED_MAX: usize = 24;
/// How long another server's lost backup keeps this one from pruning. That server may be gone, and never settle it.
const GAP_PATIENCE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Maintains a server's repository when that is due or requested.
pub struct Upkeep<S> {
    pub(super) shared: Arc<Shared>,
    pub(super) storage: S,
}

/// How far one maintenance has got.
#[derive(Default)]
struct Progress {
    shares: Vec<u32>,
    report: BackupReport,
}

impl<S: Storage> Upkeep<S> {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let server = &self.shared.known.server;
        loop {
            server.io.clock.sleep(POLL_INTERVAL).await;
            let requested = with_status(server, |it| it.requested);
            if requested.is_none() && !self.is_due() {
                continue;
            }
            let outcome = self.maintain(requested).await;
            if let Err(error) = &outcome {
                tracing::error!(%error, "the maintenance of the backups' repository has failed");
            }
            if let Some(request) = requested {
                with_status(server, |it| {
                    it.requested = None;
                    it.finished = request.id;
                    it.finished_error = outcome.err().map(|error| error.to_string()).unwrap_or_default();
                });
            }
        }
    }

    fn now(&self) -> WallTime {
        self.shared.known.server.io.clock.wall()
    }

    /// Frequent backups bring the maintenance forward, as long as that succeeds.
    fn is_due(&self) -> bool {
        let Some(state) = self.shared.known.view(|row| row.maintenance.clone()).flatten() else { return false };
        let are_many = self.shared.listing().expired > self.shared.keep.max(EXPIRED_MAX);
        state.is_due(self.now()) || are_many && state.problem(MAINTAIN_COMMAND, self.now()).is_none()
    }

    /// Runs one maintenance, and records its end.
    async fn maintain(&self, requested: Option<MaintainBackups>) -> Result<()> {
        let began = self.now();
        let mut progress = Progress::default();
        let result = self.attempt(requested, &mut progress).await;
        self.shared.listing().outdate();

        let Progress { shares, report } = progress;
        let outcome = match &result {
            _ if self.storage.is_stopped() => Outcome::Interrupted,
            Err(error) if !report.is_checked || report.damage.is_none() => Outcome::Failed(error.to_string()),
            Ok(()) | Err(_) => Outcome::Finished,
        };
        // Only this thread replaces a known repository.
        let id = self.shared.known.view(|row| row.id.clone()).unwrap_or_default();
        self.shared.known.change(&id, |row| {
            row.maintenance.get_or_insert_default().record(&shares, &report, outcome, [began, self.now()]);
        });
        result
    }

    async fn attempt(&self, requested: Option<MaintainBackups>, progress: &mut Progress) -> Result<()> {
        let request = requested.unwrap_or_default();
        let restic = self.storage.restic(self.listener(requested.is_some()))?;
        let mut session = Session::new(&restic);
        self.shared.known.open(&mut session, request.accepts_repository).await?;
        let state = self.shared.known.view(|row| row.maintenance.clone()).flatten().unwrap_or_default();
        progress.shares = state.shares(request.mode(), self.now());
        let outcome = self.check_and_expire(&restic, &mut session, request, &progress.shares).await;
        progress.report = session.report().clone();
        outcome
    }

    fn listener(&self, is_requested: bool) -> Listener {
        let (shared, server) = (self.shared.clone(), self.shared.known.server.clone());
        let say = move |line: &str| {
            tracing::info!(line, "maintaining the backups' repository");
            if is_requested {
                with_status(&server, |it| {
                    it.lines.push(line.into());
                    it.lines.drain(..it.lines.len().saturating_sub(LINES_KEPT));
                    it.line_count += 1;
                });
            }
        };
        Listener { say: Arc::new(say), publish: Box::new(move |report| shared.known.record(report)) }
    }

    async fn check_and_expire(
        &self,
        restic: &S::Restic,
        session: &mut Session<'_, S::Restic>,
        request: MaintainBackups,
        shares: &[u32],
    ) -> Result<()> {
        let shared = &*self.shared;
        let backups = shared
            .known
            .view(|row| row.catalog.clone().unwrap_or_default().expected(&row.id, &[""], request.forgets_missing));
        let check = Check {
            mode: request.mode(),
            shares,
            // A damaged file may be in the backups of all members, also of former ones and of the cluster before a restore.
            is_own: &|snapshot: &Snapshot| snapshot.has_tag(TAG),
            backups: &backups.unwrap_or_default(),
            describe: &|snapshot: &Snapshot| shared.describe(snapshot),
            command: MAINTAIN_COMMAND,
        };
        let Some(listing) = session.check(&check).await? else { return Ok(()) };
        let mut snapshots = Vec::from_iter(listing.snapshots.iter().filter(|it| shared.describe(it).is_some()));
        let names = snapshots.iter().map(|snapshot| snapshot.tag("name").to_owned()).collect();
        let names = BTreeSet::from_iter(expired(names, &shared.prefix, shared.keep, self.now().0));
        // An incomplete backup is worth keeping only while it is the newest.
        let newest = snapshots.last().map(|snapshot| snapshot.id.clone());
        let is_outdated = |it: &Snapshot| it.tag("name").ends_with(INCOMPLETE) && Some(&it.id) != newest.as_ref();
        snapshots.retain(|snapshot| names.contains(snapshot.tag("name")) || is_outdated(snapshot));
        let ids = Vec::from_iter(snapshots.into_iter().map(|snapshot| snapshot.id.clone()));
        session.forget(&ids).await?;

        // That member reports its loss, and its operator may still bring the snapshot back.
        let is_open = |gap: &&Gap<'_>| {
            let age = Duration::from_millis(restic.now().0.saturating_sub(gap.lost.at_ms));
            shared.describe(gap.before).is_none() && age < GAP_PATIENCE
        };
        if let Some(gap) = gaps::find(&listing).iter().find(is_open) {
            restic.say(&format!("not pruning, because the backup {} of another server is gone", gap.lost.id));
            return Ok(());
        }
        session.prune().await
    }
}
