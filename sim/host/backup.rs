//! The simulated child of an attempt that captures a volume or runs restic. It drives the product's [`Capture`], and runs the
//! product's [procedures](cairn_worker::repository::volume) with a simulated restic.
//!
//! Unlike the real one it never looks at the freeze limit, and thaws nothing when it dies: it behaves as one that hangs.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::restic::{Error, Process as _, Result, Snapshot};
use cairn_model::io::{LaunchRequest, Rng, RngStream, lookup};
use cairn_model::limits::CAPTURE_PAUSE;
use cairn_model::proto::v1::{BackupReport, Exit, Manifest};
use cairn_model::rules::backup::freeze_limit;
use cairn_model::rules::namespace;
use cairn_model::rules::repository::address;
use cairn_model::time::Monotonic;
use cairn_worker::capture::{Action, Capture, Outcome, Writers};
use cairn_worker::repository::volume::{self, Files, Listed};
use cairn_worker::supervisor::Termination;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::blobs::SimBlobs;
use super::network::HostId;
use super::restic::{Captured, SimRestic};
use super::shim::{AttemptDir, SIGTERM};
use super::volumes::{Image, Volume};
use crate::oracle::attempts::Ledger;
use crate::oracle::volume_backups::Accounts;

/// The connection of a capture to a writer's shim.
#[derive(Clone, Copy)]
pub(super) struct FreezeRequest {
    pub(super) by: Token,
    pub(super) limit: Duration,
    /// The shim has given it to its supervisor.
    pub(super) is_taken: bool,
}

pub(super) struct BackupChild {
    request: LaunchRequest,
    ledger: Arc<Ledger>,
    capture: Capture,
    action: Action,
    /// When the action ends, once it has begun.
    busy_until: Option<Monotonic>,
    /// The names of the volumes that it captures, and its copy of each.
    copies: Vec<(String, Accounts)>,
    rng: RngStream,
    /// Absent if the attempt only gives its program a capture.
    procedure: Option<(Arc<SimFiles>, BoxFuture<'static, i32>)>,
}

type Attempts = BTreeMap<Token, AttemptDir>;

/// The steps of a procedure that need the host's volumes. It leaves them here, and the child does them.
struct SimFiles {
    restic: SimRestic,
    ledger: Arc<Ledger>,
    cache: Arc<SimBlobs>,
    token: Token,
    steps: Mutex<Steps>,
}

#[derive(Default)]
struct Steps {
    wants_capture: bool,
    captured: Option<Result<Vec<Captured>>>,
    /// The backup that is being downloaded, unless a lock was in the way.
    downloading: Option<String>,
    has_met_lock: bool,
    downloaded: Option<Accounts>,
}

impl Files for SimFiles {
    async fn capture(&self) -> Result<Vec<u64>> {
        self.make_room()?;
        self.steps.lock().unwrap().wants_capture = true;
        let captured = poll_fn(|_| self.steps.lock().unwrap().captured.clone().map_or(Poll::Pending, Poll::Ready));
        Ok(vec![16; captured.await?.len()])
    }

    async fn upload(&self, index: usize, host: &str, tags: &[String]) -> Result<String> {
        let captured = self.steps.lock().unwrap().captured.clone().expect("it was captured")?;
        self.restic.backup(host, tags, captured[index]).await
    }

    async fn download(&self, snapshot: &Snapshot, locks: bool) -> Result<()> {
        self.make_room()?;
        let held = match self.restic.lock_for_dump(locks).await {
            Err(error @ (Error::Locked(_) | Error::LockRefused(_))) => {
                self.steps.lock().unwrap().has_met_lock = true;
                return Err(error);
            }
            held => held?,
        };
        if !self.steps.lock().unwrap().has_met_lock {
            self.steps.lock().unwrap().downloading = Some(snapshot.id.clone());
            self.ledger.repositories().note_download(&snapshot.id, true);
        }
        let accounts = self.restic.dump(snapshot, held).await;
        self.end_download();
        self.steps.lock().unwrap().downloaded = Some(accounts?);
        Ok(())
    }

    fn print(&self, backup: &Listed) -> Result<()> {
        self.ledger.repositories().listed(&backup.id, backup.at_ms);
        let line = serde_json::to_string(backup).expect("it has only texts and numbers") + "\n";
        self.ledger.bank().print(self.token, &line);
        Ok(())
    }
}

impl SimFiles {
    fn make_room(&self) -> Result<()> {
        self.cache.make_room(&self.ledger.violations).map_err(|error| Error::Failed(error.to_string()))
    }

    fn end_download(&self) {
        if let Some(id) = self.steps.lock().unwrap().downloading.take() {
            self.ledger.repositories().note_download(&id, false);
        }
    }
}

/// The download also ends when its host loses its power.
impl Drop for SimFiles {
    fn drop(&mut self) {
        self.end_download();
    }
}

impl BackupChild {
    pub(super) fn of(
        request: &LaunchRequest,
        (host, cache): (HostId, &Arc<SimBlobs>),
        ledger: &Arc<Ledger>,
        rng: &Rng,
    ) -> Option<Self> {
        if request.options.capture.is_none() && request.options.backup.is_none() {
            return None;
        }
        let procedure = request.options.backup.clone().map(|work| {
            let location = lookup(&request.launch.secrets, address::VARIABLE).unwrap_or(work.repository.clone());
            let user = namespace::of(&work.source).into();
            let restic = SimRestic::new(ledger.clone(), location, host, user, rng.stream("restic"));
            let files = Arc::new(SimFiles {
                restic,
                ledger: ledger.clone(),
                cache: cache.clone(),
                token: request.launch.token,
                steps: Mutex::default(),
            });
            (files.clone(), async move { volume::run(&files.restic, &*files, &work).await }.boxed())
        });
        let companions = request.options.backup.iter().flat_map(|work| &work.companions).map(|it| &it.volume);
        Some(Self {
            request: request.clone(),
            ledger: ledger.clone(),
            capture: Capture::default(),
            action: Action::Precopy,
            busy_until: None,
            copies: [&request.launch.volume].into_iter().chain(companions).map(|name| (name.clone(), [0; 2])).collect(),
            rng: rng.stream("capture"),
            procedure,
        })
    }

    /// Returns how it has ended, once it has.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        attempts: &mut Attempts,
        volumes: &mut BTreeMap<String, Volume>,
    ) -> Option<Termination> {
        let Some(files) = self.procedure.as_ref().map(|(files, _)| files.clone()) else {
            let has_succeeded = self.continue_capture(now, attempts, volumes)?;
            return Some(Termination { code: Some((!has_succeeded).into()), ..Termination::default() });
        };
        files.restic.confirm(attempts[&self.request.launch.token].recorded_report);
        if files.steps.lock().unwrap().wants_capture
            && let Some(has_succeeded) = self.continue_capture(now, attempts, volumes)
        {
            let mut steps = files.steps.lock().unwrap();
            steps.wants_capture = false;
            let at = files.restic.now();
            let captured = self.copies.iter().map(|(_, accounts)| Captured { accounts: *accounts, at }).collect();
            steps.captured = Some(if has_succeeded { Ok(captured) } else { Err(Error::Failed("no capture".into())) });
        }
        let code = self.procedure.as_mut()?.1.as_mut().now_or_never()?;
        if let Some(accounts) = files.steps.lock().unwrap().downloaded {
            let name = &self.request.options.backup.as_ref()?.new_volume;
            let image = Image { is_directory: true, accounts, ..Image::default() };
            let manifest = Manifest { generation: self.request.launch.token.0, ..Manifest::default() };
            volumes.insert(name.clone(), Volume { image, manifest });
            self.ledger.bank().restored(name, accounts);
        }
        Some(Termination { code: Some(code), last_error_line: files.restic.last_line(), ..Termination::default() })
    }

    pub(super) fn report(&self) -> Option<BackupReport> {
        self.procedure.as_ref()?.0.restic.report()
    }

    /// restic removes its lock if the attempt is stopped in order.
    pub(super) fn end(self, exit: &Exit) {
        if exit.signal == Some(SIGTERM)
            && let Some((files, _)) = self.procedure
        {
            files.restic.interrupt();
        }
    }

    /// Returns whether the capture has succeeded, once it has ended.
    fn continue_capture(
        &mut self,
        now: Monotonic,
        attempts: &mut Attempts,
        volumes: &BTreeMap<String, Volume>,
    ) -> Option<bool> {
        let accounts: Option<Vec<Accounts>> =
            self.copies.iter().map(|(name, _)| Some(volumes.get(name)?.image.accounts)).collect();
        if self.busy_until.is_none() {
            let takes = match self.action {
                Action::Copy => Duration::from_millis(self.rng.range(0, 2_500)),
                Action::Pause => CAPTURE_PAUSE,
                Action::Precopy | Action::List | Action::Freeze(_) | Action::Thaw | Action::Finish(_) => Duration::ZERO,
            };
            self.busy_until = Some(now + takes);
            if let (Action::Copy, Some(accounts)) = (&self.action, &accounts) {
                self.copy_file(0, accounts);
            }
        }
        if Some(now) < self.busy_until {
            return None;
        }
        let outcome = match (&self.action, accounts) {
            (Action::Finish(Ok(())), _) => {
                sometimes!(self.copies.len() > 1, "a group of volumes was captured at one moment");
                self.copies.iter().for_each(|(_, copy)| self.ledger.bank().captured(&self.request.launch.name, *copy));
                return Some(true);
            }
            (Action::Finish(Err(_)), _) | (_, None) => return Some(false),
            (Action::Precopy | Action::Pause, _) => Outcome::Done,
            (Action::List, _) => Outcome::Listed(self.writers(attempts)),
            (Action::Freeze(tokens), _) => self.freeze(tokens.iter(), attempts)?,
            (Action::Copy, Some(accounts)) => {
                self.copy_file(1, &accounts);
                Outcome::Done
            }
            (Action::Thaw, _) => self.thaw(attempts),
        };
        self.action = self.capture.next(&self.action, outcome);
        self.busy_until = None;
        None
    }

    /// Copies one of the two files of each volume.
    fn copy_file(&mut self, file: usize, accounts: &[Accounts]) {
        for ((_, copy), found) in self.copies.iter_mut().zip(accounts) {
            copy[file] = found[file];
        }
    }

    fn writers(&self, attempts: &Attempts) -> Writers {
        let is_captured = |volume: &String| self.copies.iter().any(|(name, _)| name == volume);
        let all = attempts.values().filter(|dir| !dir.has_capture && is_captured(&dir.launch.volume));
        let running = all.clone().filter(|dir| dir.exit.is_none()).map(|dir| dir.launch.token).collect();
        Writers { running, all: all.map(|dir| dir.launch.token).collect() }
    }

    /// `None` while a shim has yet to answer.
    fn freeze<'a>(&self, tokens: impl Iterator<Item = &'a Token>, attempts: &mut Attempts) -> Option<Outcome> {
        let by = self.request.launch.token;
        for token in tokens {
            let runs = |token: &Token| attempts.get(token).is_some_and(|dir| dir.exit.is_none());
            if !runs(token) {
                return Some(Outcome::Disturbed);
            }
            let holder = attempts[token].freeze.filter(|request| runs(&request.by));
            let dir = attempts.get_mut(token)?;
            match holder {
                Some(request) if request.by == by && request.is_taken && dir.frozen_at.is_some() => continue,
                Some(request) if request.by == by && request.is_taken => return Some(Outcome::Disturbed),
                None if dir.frozen_at.is_none() => {
                    let limit = freeze_limit(&self.request.options.capture.unwrap_or_default());
                    dir.freeze = Some(FreezeRequest { by, limit, is_taken: false });
                }
                Some(_) | None => {}
            }
            return None;
        }
        Some(Outcome::Done)
    }

    fn thaw(&self, attempts: &mut Attempts) -> Outcome {
        let mut outcome = Outcome::Done;
        for dir in attempts.values_mut() {
            if dir.freeze.take_if(|request| request.by == self.request.launch.token).is_some()
                && dir.frozen_at.is_none()
            {
                outcome = Outcome::Disturbed;
            }
        }
        outcome
    }
}
