//! What a server knows of the repository that has its backups, and the maintenance of that.
//!
//! The server keeps the repository's id and the state of its maintenance in `backup.repository`, in its data directory. The
//! log is not needed for either, so both work in every format. Servers that share a repository each check it, and each deletes
//! only its own old backups.
//!
//! The maintenance has its own thread, so that neither a long check nor the wait for a lock delays a backup.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_drivers::FreshDir;
use cairn_drivers::storage::atomic;
use cairn_drivers::storage::repository::{Repository, TAG};
use cairn_drivers::storage::restic::{self, Interrupt, Program, failure};
use cairn_model::io::restic::{Error, Result, Snapshot};
use cairn_model::proto::v1::{self, ExpectedRepository, MaintainBackups, Maintenance};
use cairn_model::rules::repository::address;
use cairn_model::rules::repository::maintenance::Outcome;
use cairn_model::time::WallTime;
use cairn_node::backups::{Board, MAINTAIN_COMMAND, expired};
use cairn_worker::repository::maintenance::Check;
use cairn_worker::repository::{Opening, Session};

use super::restic::INCOMPLETE;

/// In the data directory: what is known, restic's cache, and the copies that a repair makes of damaged files.
const KNOWN: &str = "backup.repository";
const CACHE: &str = "backup.cache";
const SALVAGE: &str = "backup.salvage";
/// How often the thread looks for a request.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The lines of a maintenance that wait for its operator's next poll.
const LINES_KEPT: usize = 32;
/// The expired backups that may pile up, if `backup_keep` is lower. Each has a whole state, which restic cannot share.
const EXPIRED_MAX: usize = 24;

pub(crate) struct KnownRepository {
    repository: Repository,
    data_dir: PathBuf,
    /// How the names of this member's backups begin, and how many of them are kept.
    pub(super) prefix: String,
    keep: usize,
    pub(super) board: Board,
    /// Or why its file cannot be read. Without an id, no repository has been opened at this address.
    known: Mutex<std::result::Result<v1::Repository, String>>,
    /// The expired backups that the schedule has last counted.
    expired: AtomicUsize,
}

fn now() -> WallTime {
    WallTime(cairn_sys::wall_ms())
}

/// What is known of this address. That of an earlier one says nothing about it.
fn read_known(path: &Path, place: &str) -> std::result::Result<v1::Repository, String> {
    let unknown = v1::Repository { address: place.into(), ..v1::Repository::default() };
    let stored: v1::Repository = match cairn_sys::read_text(path) {
        Ok(text) => serde_json::from_str(&text).map_err(|error| error.to_string())?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(unknown),
        Err(error) => return Err(error.to_string()),
    };
    Ok(if stored.address == place { stored } else { unknown })
}

impl KnownRepository {
    pub(crate) fn new(repository: Repository, data_dir: &Path, board: Board, prefix: &str, keep: usize) -> Arc<Self> {
        let known = read_known(&data_dir.join(KNOWN), &address::place(&repository.address));
        let state = known.as_ref().ok().and_then(|known| known.maintenance.clone());
        board.with(|it| it.maintenance = Some(state.unwrap_or_default()));
        let (data_dir, prefix, known) = (data_dir.into(), prefix.into(), Mutex::new(known));
        Arc::new(Self { repository, data_dir, prefix, keep, board, known, expired: AtomicUsize::new(0) })
    }

    fn lock(&self) -> MutexGuard<'_, std::result::Result<v1::Repository, String>> {
        self.known.lock().expect("no code panics while it holds what is known")
    }

    /// Empty while none is known.
    pub(super) fn id(&self) -> String {
        self.lock().as_ref().map(|known| known.id.clone()).unwrap_or_default()
    }

    fn maintenance(&self) -> Option<Maintenance> {
        self.lock().as_ref().ok()?.maintenance.clone()
    }

    /// Keeps a change even if its file cannot be written, or a full disk would start one maintenance after the other.
    fn store(&self, known: v1::Repository) {
        let mut guard = self.lock();
        let json = serde_json::to_vec_pretty(&known).expect("a message becomes JSON");
        if let Err(error) = atomic::replace(&self.data_dir, KNOWN, &json, true) {
            tracing::warn!(file = KNOWN, %error, "what is known of the backups' repository will not survive a restart");
        }
        self.board.with(|it| it.maintenance.clone_from(&known.maintenance));
        *guard = Ok(known);
    }

    pub(super) fn note_expired(&self, count: usize) {
        self.expired.store(count, Ordering::Relaxed);
    }

    /// restic, with its warnings in the node's log.
    pub(super) fn program<'a>(&self, interrupt: &Interrupt, dir: Option<&'a Path>) -> Result<Program<'a>> {
        let say = Arc::new(|line: &str| tracing::warn!(line, "the backups' repository"));
        Ok(Program { say, interrupt: interrupt.clone(), ..self.repository.program(&self.data_dir.join(CACHE), dir)? })
    }

    /// Checks that the known repository is at the address, and remembers the first one. A server never creates one: three
    /// would do so at once.
    pub(super) async fn open(&self, session: &mut Session<'_, Program<'_>>, accepts_any: bool) -> Result<()> {
        let accept_command = &format!("{MAINTAIN_COMMAND} --new-repository");
        let known = match self.lock().clone() {
            Ok(known) => known.id,
            Err(_) if accepts_any => String::new(),
            Err(why) => {
                let path = self.data_dir.join(KNOWN);
                return Err(failure(format!("read {}: {why}; to write it anew: {accept_command}", path.display())));
            }
        };
        let ids = if known.is_empty() { Vec::new() } else { vec![known.clone()] };
        let expected = &ExpectedRepository { is_known: !ids.is_empty(), ids, has_backups: false };
        let accept_command = &format!("restic init, if there is none, and then {accept_command}");
        match session.open(Opening { expected, accepts_any, may_create: false, accept_command }).await {
            Err(Error::Absent(words)) => {
                return Err(failure(format!("{words}; if it does not exist yet: restic init")));
            }
            opened => opened?,
        };
        let id = session.report().repository_id.clone();
        if id != known {
            let (address, maintenance) = (address::place(&self.repository.address), Some(Maintenance::first(now())));
            self.store(v1::Repository { address, id, maintenance, ..v1::Repository::default() });
        }
        Ok(())
    }

    /// Maintains the repository when that is due or requested, until `interrupt` is stopped.
    pub(crate) fn maintain_until_stopped(&self, interrupt: &Interrupt) {
        while interrupt.sleep(POLL_INTERVAL).is_ok() {
            let requested = self.board.with(|it| it.requested);
            if requested.is_none() && !self.is_due() {
                continue;
            }
            let outcome = self.maintain(interrupt, requested);
            if let Err(error) = &outcome {
                tracing::error!(%error, "the maintenance of the backups' repository has failed");
            }
            if let Some(request) = requested {
                self.board.with(|it| {
                    it.requested = None;
                    it.finished = request.id;
                    it.finished_error = outcome.err().map(|error| error.to_string()).unwrap_or_default();
                });
            }
        }
    }

    /// Frequent backups bring the maintenance forward, as long as that succeeds.
    fn is_due(&self) -> bool {
        let Some(state) = self.maintenance() else { return false };
        let are_many = self.expired.load(Ordering::Relaxed) > self.keep.max(EXPIRED_MAX);
        state.is_due(now()) || are_many && state.failure.is_empty() && state.damage.is_none()
    }

    fn maintain(&self, interrupt: &Interrupt, requested: Option<MaintainBackups>) -> Result<()> {
        let (began, request) = (now(), requested.unwrap_or_default());
        let (mut shares, mut report) = Default::default();
        let mut work = || {
            let scratch = FreshDir::at(self.data_dir.join(SALVAGE)).map_err(failure)?;
            let board = self.board.clone();
            let say = Arc::new(move |line: &str| {
                tracing::info!(line, "maintaining the backups' repository");
                if requested.is_some() {
                    board.with(|it| {
                        it.lines.push(line.into());
                        it.lines.drain(..it.lines.len().saturating_sub(LINES_KEPT));
                        it.line_count += 1;
                    });
                }
            });
            let program = Program { say, scratch: Some(scratch.path().into()), ..self.program(interrupt, None)? };
            let mut session = Session::new(&program);
            restic::run(self.open(&mut session, request.accepts_repository))?;
            shares = self.maintenance().unwrap_or_default().shares(request.mode(), began);
            let outcome = restic::run(self.check_and_expire(&mut session, request, &shares));
            report = session.report().clone();
            outcome
        };
        let result = work();
        self.note_expired(0);

        let outcome = match &result {
            _ if interrupt.is_stopped() => Outcome::Interrupted,
            Err(error) if !report.is_checked || report.damage.is_none() => Outcome::Failed(error.to_string()),
            Ok(()) | Err(_) => Outcome::Finished,
        };
        let known = self.lock().clone();
        if let Ok(mut known) = known
            && let Some(state) = &mut known.maintenance
        {
            state.record(&shares, &report, outcome, [began, now()]);
            self.store(known);
        }
        result
    }

    async fn check_and_expire(
        &self,
        session: &mut Session<'_, Program<'_>>,
        request: MaintainBackups,
        shares: &[u32],
    ) -> Result<()> {
        // A damaged file may be in the backups of all members, also of former ones and of the cluster before a restore.
        let is_own = |snapshot: &Snapshot| snapshot.has_tag(TAG);
        if !session.check(&Check { mode: request.mode(), shares, is_own: &is_own, command: MAINTAIN_COMMAND }).await? {
            return Ok(());
        }
        let mut snapshots = session.list().await?.snapshots;
        snapshots.retain(|snapshot| snapshot.has_tag(TAG) && snapshot.tag("name").starts_with(&self.prefix));
        let names = snapshots.iter().map(|snapshot| snapshot.tag("name").to_owned()).collect();
        let names = std::collections::BTreeSet::from_iter(expired(names, &self.prefix, self.keep, now().0));
        // An incomplete backup is worth keeping only while it is the newest.
        let newest = snapshots.last().map(|snapshot| snapshot.id.clone());
        let is_outdated = |it: &Snapshot| it.tag("name").ends_with(INCOMPLETE) && Some(&it.id) != newest.as_ref();
        snapshots.retain(|snapshot| names.contains(snapshot.tag("name")) || is_outdated(snapshot));
        session.expire(&Vec::from_iter(snapshots.into_iter().map(|snapshot| snapshot.id))).await
    }
}
