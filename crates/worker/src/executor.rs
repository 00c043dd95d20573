//! The executor owns the worker's processes. Each round compares the attempts that the state assigns with those that run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::ids::Token;
use cairn_model::io::{Clock, Found, Launch, LaunchRequest, Launcher, LogPiece, Readiness, SnapshotOrder, Worker};
use cairn_model::limits::{
    EXIT_MESSAGE_BYTES_MAX, LAUNCH_PATIENCE, LEASE_KILL_GRACE, LOG_GAPS_MAX, OUTPUT_PIECE_BYTES, SERVICE_LASTS,
};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{BackupReport, Exit, File, Snapshot, TemplateStatus};
use cairn_model::rules::task;
use cairn_model::time::Monotonic;
use tokio::sync::oneshot;

use crate::quotes::{Origin, Quotes};
use crate::retention::{self, Ended};
use crate::template::Follower;

/// The time budget for launches in one round. However slow the disk is, running attempts must be extended again well
/// before their deadlines.
const LAUNCHING_MAX: Duration = Duration::from_millis(500);

/// The number of attempts that are launched in parallel.
const LAUNCHES_AT_ONCE: usize = 8;

/// An attempt that the state assigns to this worker.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) request: LaunchRequest,
    /// Why the attempt cannot start: an input is missing. An empty text means that the input is not known yet, and will
    /// be in the next view.
    pub(crate) lacks: Option<String>,
    /// The state has recorded the attempt's start.
    pub(crate) begun: bool,
    /// The reason to stop the attempt, if it must stop.
    pub(crate) stop: Option<Reason>,
    /// Kill the attempt without its grace period.
    pub(crate) kills: bool,
    /// It succeeds once its files are ready, and is not started.
    pub(crate) only_prepares: bool,
    /// The number of the attempt's last backup report that the state has.
    pub(crate) recorded_report: u64,
}

/// The state that a round has observed.
#[derive(Default)]
pub(crate) struct Observed {
    pub(crate) attempts: Vec<Found>,
    pub(crate) templates: BTreeMap<Token, TemplateStatus>,
    /// Of the attempts that run restic.
    pub(crate) backups: BTreeMap<Token, BackupReport>,
    /// An instance's program has exited, and its attempt [waits for a confirmation](crate::supervisor::restart).
    pub(crate) has_crash: bool,
    /// The blobs that attempts wait for.
    pub(crate) lacking: BTreeMap<Token, Vec<File>>,
    /// The preparation progress of attempts that have all their blobs.
    pub(crate) progress: BTreeMap<Token, String>,
}

/// The desired state for one round.
pub(crate) struct Goal {
    pub(crate) wanted: Vec<Wanted>,
    /// The end of the worker's lease. Without one, no attempt is started or extended.
    pub(crate) deadline: Option<Monotonic>,
    pub(crate) may_begin: bool,
    /// The cluster was reachable at this time, or later.
    pub(crate) reached_at: Monotonic,
    /// Why blobs could not be downloaded, by hash.
    pub(crate) unfetched: BTreeMap<String, String>,
}

/// The result of a snapshot order; `None` while it is pending.
type Answer = Option<Result<Vec<Snapshot>, String>>;

pub(crate) enum Job {
    /// Reconciles the attempts with `goal`, and replies with the observed state.
    Round { goal: Goal, reply: oneshot::Sender<Observed> },
    /// Shortens the deadlines of all running attempts to at most `deadline` plus their `disconnect`, and replies
    /// whether that succeeded.
    Hasten { deadline: Monotonic, disconnects: BTreeMap<Token, Duration>, reply: oneshot::Sender<bool> },
    /// Reads a piece of output; `None` if there is no such attempt here. With `holds`, the reader applies backpressure.
    Read { token: Token, offset: u64, holds: bool, reply: oneshot::Sender<Option<TimedPiece>> },
    /// Sends keystrokes to a VM's console, and replies whether that succeeded.
    Type { token: Token, keys: Bytes, reply: oneshot::Sender<bool> },
    /// Sends a snapshot order to a VM. Replies with the order's number, or `None` if the VM does not run here.
    Order { token: Token, order: SnapshotOrder, reply: oneshot::Sender<Option<u64>> },
    /// Polls for the result of that order; `None` if the VM has ended.
    Answer { token: Token, number: u64, reply: oneshot::Sender<Option<Answer>> },
    /// Lists the attempts that have output, and those that were deleted since the last such job.
    List { reply: oneshot::Sender<Listing> },
    /// A reader that applied backpressure has disconnected.
    Release { token: Token },
}

/// The [times](Launcher::log_times) of the records in a piece of output, and that piece.
pub(crate) type TimedPiece = (Vec<u32>, LogPiece);

pub(crate) struct Listing {
    pub(crate) present: BTreeSet<Token>,
    /// Those that had output, with the names of their tasks.
    pub(crate) deleted: VecDeque<(Token, String)>,
}

/// Starts, extends and stops the worker's attempts.
pub(crate) struct Executor {
    launcher: Arc<dyn Launcher>,
    clock: Arc<dyn Clock>,
    /// Attempts that this incarnation of the node has started.
    started: BTreeMap<Token, Monotonic>,
    /// Attempts whose launch is being retried, with the time of the first failure.
    failing: BTreeMap<Token, Monotonic>,
    /// The exits of attempts that could not be started, kept until the state has recorded them.
    not_started: BTreeMap<Token, Found>,
    /// Running instances that have templates.
    followers: BTreeMap<Token, Follower>,
    quotes: Quotes,
    /// The names of the tasks of ended attempts.
    names: BTreeMap<Token, Option<String>>,
    /// For the next listing: the last `LOG_GAPS_MAX`.
    deleted: VecDeque<(Token, String)>,
}

/// Adds an attempt's `disconnect` to the end of the lease.
///
/// The cluster ends the hold at the reported start plus the timeout. The shim counts that timeout only once the program
/// runs, which may be after the report. So without a lease, the attempt ends by the time since it was `launched`.
fn with_disconnect(request: &LaunchRequest, launched: Option<Monotonic>, lease_end: Monotonic) -> Monotonic {
    let end = lease_end + Duration::from_millis(request.options.disconnect_ms);
    match launched.zip(request.launch.timeout) {
        Some((launched, timeout)) => (launched + timeout + request.launch.kill_grace).clamp(lease_end, end),
        None => end,
    }
}

impl Executor {
    pub(crate) fn new(launcher: Arc<dyn Launcher>, clock: Arc<dyn Clock>) -> Self {
        let (started, failing, not_started, followers, quotes, names) = Default::default();
        Self { launcher, clock, started, failing, not_started, followers, quotes, names, deleted: VecDeque::new() }
    }

    fn round(&mut self, goal: &Goal) -> io::Result<Observed> {
        let (wanted, deadline) = (&goal.wanted, goal.deadline);
        let tokens: BTreeSet<Token> = wanted.iter().map(|wanted| wanted.request.launch.token).collect();
        self.not_started.retain(|token, _| tokens.contains(token));
        self.failing.retain(|token, _| tokens.contains(token));
        self.started.retain(|token, _| tokens.contains(token));
        self.followers.retain(|token, _| tokens.contains(token));
        let found: BTreeMap<Token, Found> =
            self.launcher.list()?.into_iter().map(|found| (found.token, found)).collect();
        let origin = |token| match found.get(&token) {
            None => Origin::New,
            Some(_) if self.launcher.masks_all_secrets(token) => Origin::Masked,
            Some(_) => Origin::Unmasked,
        };
        self.quotes.follow(wanted.iter().map(|wanted| &wanted.request), origin);
        // Handle running attempts first, because launches are slow.
        for Wanted { request, stop, kills, .. } in wanted {
            let token = request.launch.token;
            let launched = self.started.get(&token).copied();
            let running = found.get(&token).map(|found| found.exit.is_none());
            match (
                running,
                stop,
                deadline.map(|deadline| self.until(&request.launch, with_disconnect(request, launched, deadline))),
            ) {
                (Some(true), Some(reason), deadline) => {
                    let stopped = self.launcher.stop(token, *reason);
                    // Keep extending a stopping attempt: its grace period may outlast the lease. A past deadline kills
                    // it.
                    let deadline = if *kills { Some(Monotonic::default()) } else { deadline };
                    if let (Ok(()), Some(deadline)) = (&stopped, deadline) {
                        note(token, "extend", self.launcher.extend(token, deadline));
                    }
                    note(token, "stop", stopped);
                }
                (Some(true), None, Some(deadline)) => note(token, "extend", self.launcher.extend(token, deadline)),
                (None | Some(_), _, _) => {}
            }
        }
        let began = self.clock.now();
        // Start nothing just before the lease ends. The attempt would be killed at once, and the task would count a
        // loss each time it is reassigned here.
        let lasts = |deadline: Monotonic| deadline > began + 2 * LEASE_KILL_GRACE;
        let begins_until = deadline.filter(|deadline| goal.may_begin && lasts(*deadline));
        let (mut new, mut observed) = (Vec::new(), Observed::default());
        for Wanted { request, lacks, begun, stop, only_prepares, .. } in
            wanted.iter().filter(|wanted| !found.contains_key(&wanted.request.launch.token))
        {
            let token = request.launch.token;
            match stop {
                _ if self.not_started.contains_key(&token) => {}
                stop if *begun || self.started.contains_key(&token) => {
                    sometimes!("what an attempt ran in was gone");
                    self.launcher.end_unlisted(token);
                    self.note_not_started(token, stop.unwrap_or(Reason::Lost), "its directory was removed");
                }
                Some(reason) => self.note_not_started(token, *reason, "it had not started"),
                // Downloads go on without a lease, so that an election does not cancel them.
                None => match (self.prepare(request, goal, &mut observed), lacks, begins_until) {
                    (_, _, None) => {}
                    (_, Some(lacks), _) if lacks.is_empty() => {}
                    (_, Some(why), _) => self.note_not_started(token, Reason::NotStarted, why),
                    (Err(why), None, _) => self.note_not_started(token, Reason::NotStarted, &why),
                    (Ok(false), None, _) => {}
                    (Ok(true), None, _) if *only_prepares => {
                        let exit = Exit { reason: Reason::Exited.into(), code: Some(0), ..Exit::default() };
                        self.not_started.insert(token, Found::new(token, Some(exit)));
                    }
                    (Ok(true), None, Some(deadline)) => new.push((request, deadline)),
                },
            }
        }
        for some in new.chunks(LAUNCHES_AT_ONCE) {
            if self.clock.now().since(began) >= LAUNCHING_MAX {
                break;
            }
            self.launch(some);
        }
        for Wanted { request, .. } in wanted.iter().filter(|it| it.request.inputs.is_some() && it.stop.is_none()) {
            // Only instances have a health. Other tasks keep the files that they started with.
            let is_instance = found.get(&request.launch.token).is_some_and(|found| found.health.is_some());
            if is_instance && self.clock.now().since(began) < 2 * LAUNCHING_MAX {
                self.followers.entry(request.launch.token).or_default().refresh(&*self.launcher, request);
            }
        }
        for found in found.values().filter(|found| !tokens.contains(&found.token) && found.exit.is_none()) {
            // The attempt is no longer assigned to this worker.
            note(found.token, "stop", self.launcher.stop(found.token, Reason::Lost));
        }
        let over = |found: &&Found| found.exit.is_some() && !tokens.contains(&found.token);
        for token in self.outdated(&found.values().filter(over).collect::<Vec<_>>()) {
            if self.launcher.read_log(token, 0, 1).is_ok_and(|piece| piece.next > 0) {
                self.deleted.push_back((token, self.names[&token].clone().unwrap_or_default()));
                self.deleted.drain(..self.deleted.len().saturating_sub(LOG_GAPS_MAX));
            }
            note(token, "remove", self.launcher.remove(token));
        }
        let mut now = self.launcher.list()?;
        now.retain(|found| tokens.contains(&found.token));
        for found in now.iter_mut().filter(|found| found.health.is_some()) {
            if self.launcher.confirm_crash(found.token, goal.reached_at) {
                // The cluster is about to hear of the exit, so a report of its health would only be noise.
                found.health = None;
                observed.has_crash = true;
            }
        }
        now.extend(self.not_started.values().cloned());
        // This follows the listing, so the report of an attempt that has ended is its last.
        for Wanted { request, recorded_report, .. } in wanted {
            let token = request.launch.token;
            if request.options.backup.as_ref().is_some_and(|work| work.expected.is_some())
                && let Some(report) = self.launcher.backup_report(token)
            {
                // Only a deletion waits for this.
                if !report.forgotten.is_empty() {
                    note(token, "confirm a report", self.launcher.confirm_backup_report(token, *recorded_report));
                }
                observed.backups.insert(token, report);
            }
        }
        observed.lacking.retain(|token, _| !self.not_started.contains_key(token));
        let templates = self.followers.iter().filter_map(|(token, it)| Some((*token, it.status.clone()?))).collect();
        let mut observed = Observed { attempts: now, templates, ..observed };
        self.quotes.mask(&mut observed);
        for exit in observed.attempts.iter_mut().filter_map(|found| found.exit.as_mut()) {
            exit.message = cut(&exit.message);
        }
        Ok(observed)
    }

    /// Whether an attempt's files are ready. If they are not, `observed` gets what it waits for.
    fn prepare(&self, request: &LaunchRequest, goal: &Goal, observed: &mut Observed) -> Result<bool, String> {
        match self.launcher.prepare(request) {
            Readiness::Ready => Ok(true),
            Readiness::Failed(why) => Err(why),
            Readiness::Preparing(text) => {
                observed.progress.insert(request.launch.token, text);
                Ok(false)
            }
            Readiness::Lacks(files) => {
                let failure = files.iter().find_map(|file| goal.unfetched.get(&file.hash));
                observed.lacking.insert(request.launch.token, files);
                failure.cloned().map_or(Ok(false), Err)
            }
            other => Err(format!("the launcher reports an unknown readiness: {other:?}")),
        }
    }

    /// Selects the ended attempts whose output to delete.
    fn outdated(&mut self, over: &[&Found]) -> Vec<Token> {
        let mut names = std::mem::take(&mut self.names);
        let named = |token| (token, names.remove(&token).unwrap_or_else(|| self.launcher.task_name(token)));
        self.names = over.iter().map(|found| found.token).map(named).collect();
        let ended = over.iter().filter_map(|Found { token, exit, .. }| {
            let (name, bytes) = (self.names[token].as_deref(), self.launcher.output_bytes(*token));
            Some(Ended { token: *token, exit: exit.as_ref()?, name, bytes })
        });
        retention::outdated(&ended.collect::<Vec<_>>())
    }

    /// An attempt's deadline, given the end of the worker's lease.
    fn until(&self, launch: &Launch, lease: Monotonic) -> Monotonic {
        const MINUTE: u64 = 60_000_000_000;
        // Round down to a minute, so that the deadline does not change in every round.
        let last = (self.clock.now() + SERVICE_LASTS).as_nanos() / MINUTE * MINUTE;
        if launch.lasts { Monotonic::from_nanos(last) } else { lease }
    }

    /// Starts some attempts, all with the deadline of this worker's lease.
    fn launch(&mut self, some: &[(&LaunchRequest, Monotonic)]) {
        let Some((_, deadline)) = some.first() else { return };
        let now = self.clock.now();
        let requests: Vec<&LaunchRequest> = some.iter().map(|(request, _)| *request).collect();
        for (request, started) in requests.iter().zip(self.launcher.launch_requests(&requests, *deadline)) {
            // The next round may come only after the lease has ended.
            if started.is_ok() && request.options.disconnect_ms > 0 {
                let token = request.launch.token;
                note(token, "extend", self.launcher.extend(token, with_disconnect(request, Some(now), *deadline)));
            }
            self.note_started(request.launch.token, now, started);
        }
    }

    fn note_started(&mut self, token: Token, now: Monotonic, started: io::Result<()>) {
        match started {
            Ok(()) => drop(self.started.insert(token, now)),
            // The node was paused past its lease. The next round shows whether the attempt is still assigned here.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                sometimes!("the lease had ended before a task was started");
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::InvalidData) => {
                self.note_not_started(token, Reason::NotStarted, &error.to_string());
            }
            Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong => {
                self.note_not_started(
                    token,
                    Reason::NotStarted,
                    "its secrets are too long for variables: Linux allows 128 KiB each, and usually 2 MiB for all together",
                );
            }
            Err(error) if now.since(*self.failing.entry(token).or_insert(now)) < LAUNCH_PATIENCE => {
                tracing::warn!(%token, %error, "an attempt could not be started; it is tried again");
            }
            // The failure is this worker's, not the task's, so report a loss and let another worker try.
            Err(error) => self.note_not_started(token, Reason::Lost, &error.to_string()),
        }
    }

    fn hasten(&self, deadline: Monotonic, disconnects: &BTreeMap<Token, Duration>) -> io::Result<()> {
        let mut running = self.launcher.list()?.into_iter().filter(|found| found.exit.is_none());
        running.try_for_each(|found| {
            self.launcher.hasten(found.token, deadline + disconnects.get(&found.token).copied().unwrap_or_default())
        })
    }

    fn note_not_started(&mut self, token: Token, reason: Reason, message: &str) {
        let exit = Exit { reason: reason.into(), message: cut(message), ..Exit::default() };
        self.not_started.insert(token, Found::new(token, Some(exit)));
    }

    fn read(&self, token: Token, offset: u64, holds: bool) -> io::Result<Option<TimedPiece>> {
        if holds {
            self.launcher.note_reader(token, Some(offset))?;
        }
        match self.launcher.read_log(token, offset, limit!(OUTPUT_PIECE_BYTES)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
            Ok(piece) if piece.records.is_empty() => Ok(Some((Vec::new(), piece))),
            Ok(piece) => Ok(Some((self.launcher.log_times(token, &piece), piece))),
        }
    }
}

/// Truncates an exit message to the limit of the log.
fn cut(message: &str) -> String {
    task::cut(message, EXIT_MESSAGE_BYTES_MAX).into()
}

/// Logs a failed operation, which the next round retries. An attempt that cannot be stopped ends at its deadline.
fn note(token: Token, verb: &str, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::error!(%token, verb, %error, "an operation on an attempt failed");
    }
}

impl Worker for Executor {
    type Job = Job;

    fn run(&mut self, jobs: &mut Vec<Job>) {
        for job in jobs.drain(..) {
            // A dropped reply channel tells the caller that its job failed.
            match job {
                Job::Round { goal, reply } => match self.round(&goal) {
                    Ok(observed) => drop(reply.send(observed)),
                    Err(error) => tracing::error!(%error, "this worker's attempts cannot be listed"),
                },
                Job::Hasten { deadline, disconnects, reply } => {
                    let done = self.hasten(deadline, &disconnects);
                    if let Err(error) = &done {
                        tracing::error!(%error, "cannot shorten the deadlines of running attempts");
                    }
                    let _ = reply.send(done.is_ok());
                }
                Job::Type { token, keys, reply } => {
                    let typed = self.launcher.type_keys(token, &keys);
                    let _ = reply.send(typed.is_ok());
                }
                Job::Order { token, order, reply } => drop(reply.send(self.launcher.order(token, &order).ok())),
                Job::Answer { token, number, reply } => drop(reply.send(self.launcher.answer(token, number).ok())),
                Job::List { reply } => {
                    if let Ok(found) = self.launcher.list() {
                        let present = found.iter().map(|found| found.token).collect();
                        drop(reply.send(Listing { present, deleted: std::mem::take(&mut self.deleted) }));
                    }
                }
                Job::Release { token } => note(token, "release", self.launcher.note_reader(token, None)),
                Job::Read { token, offset, holds, reply } => match self.read(token, offset, holds) {
                    Ok(piece) => drop(reply.send(piece)),
                    Err(error) => tracing::error!(%token, %error, "an attempt's output cannot be read"),
                },
            }
        }
    }
}
