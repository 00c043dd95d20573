//! Captures one moment of a volume into an attempt's staging directory. It runs in the shim's child, which may be killed at
//! any point. [`cairn_worker::capture`] has the order of the steps.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairn_model::ids::Token;
use cairn_model::limits::CAPTURE_PAUSE;
use cairn_worker::capture::{Action, Capture, Outcome, Writers};

use crate::attempt::capture::{Answer, Request, connect, receive, send};
use crate::attempt::{Staging, read_exit, read_launch};
use crate::driver::Attempt;
use crate::storage::tree::Layout;
use crate::storage::tree::mirror::Mirror;
use crate::storage::volumes::{DATA, optional};

/// Gives a program with `capture` its copy of the volume.
pub(super) fn take_for_program(attempt: &Attempt) -> Result<(), String> {
    let (Some(staging), Some(volume)) = (&attempt.launch.staging, &attempt.launch.volume) else { return Ok(()) };
    if let Some(name) = volume.names.iter().find(|name| !staging.volume.join(DATA).join(name).is_dir()) {
        return Err(format!("the volume that it uses has no directory {name:?}"));
    }
    Source { attempt, staging }.capture_directories().map(drop).map_err(|error| format!("capture the volume: {error}"))
}

/// The volumes that an attempt captures.
pub(crate) struct Source<'a> {
    pub(crate) attempt: &'a Attempt,
    pub(crate) staging: &'a Staging,
}

impl Source<'_> {
    /// Copies the directories of each volume to [`DATA`] in [its directory](Staging::dir_of). Returns them, and how long
    /// they were frozen.
    pub(crate) fn capture_directories(&self) -> io::Result<(Vec<Layout>, Duration)> {
        let mut mirrors = Vec::new();
        for (index, volume) in self.staging.volumes().enumerate() {
            mirrors.push(Mirror::new(&volume.join(DATA), &self.staging.dir_of(index).join("files"))?);
        }
        let frozen = self.capture(&mut |deadline| {
            mirrors.iter_mut().try_for_each(|mirror| match deadline {
                Some(deadline) => mirror.complete(deadline),
                None => mirror.precopy(),
            })
        })?;
        let mut layouts = Vec::new();
        for (index, mirror) in mirrors.into_iter().enumerate() {
            layouts.push(mirror.assemble(&self.staging.dir_of(index).join(DATA))?);
        }
        Ok((layouts, frozen))
    }

    /// Calls `copy` without a deadline while the writers run, and with one while they are frozen. Returns for how long
    /// they were.
    pub(crate) fn capture(&self, copy: &mut dyn FnMut(Option<Instant>) -> io::Result<()>) -> io::Result<Duration> {
        /// Without writers, a copy may take as long as it needs.
        const UNLIMITED: Duration = cairn_model::limits::TASK_TIMEOUT_MAX;
        let limit = self.staging.freeze_limit;
        let mut capture = Capture::default();
        let mut action = Action::Precopy;
        // Closing these connections thaws the writers.
        let mut frozen = Vec::new();
        let mut frozen_at = Instant::now();
        let mut pause = Duration::ZERO;
        // An error of the copy counts only if the volume has stood still meanwhile.
        let mut copied = Ok(());
        loop {
            let outcome = match &action {
                Action::Precopy => copy(None).map(|()| Outcome::Done)?,
                Action::List => Outcome::Listed(self.writers()?),
                Action::Freeze(tokens) => self.freeze(tokens, &mut frozen, &mut frozen_at)?,
                Action::Copy => {
                    let deadline = frozen_at + if frozen.is_empty() { UNLIMITED } else { limit };
                    copied = copy(Some(deadline));
                    if Instant::now() >= deadline {
                        return Err(io::Error::other(format!(
                            "its changing files were not copied within the freeze limit of {limit:?}; raise that, or keep \
                             the data directory on XFS or Btrfs"
                        )));
                    }
                    Outcome::Done
                }
                Action::Thaw => {
                    let was_held = frozen.iter().all(|shim| matches!(ask(shim, &Request::Thaw), Answer::Done));
                    pause = if frozen.is_empty() { Duration::ZERO } else { frozen_at.elapsed() };
                    frozen.clear();
                    if was_held { Outcome::Done } else { Outcome::Disturbed }
                }
                Action::Pause => {
                    std::thread::sleep(CAPTURE_PAUSE);
                    Outcome::Done
                }
                Action::Finish(result) => return result.clone().map_err(io::Error::other).and(copied).map(|()| pause),
            };
            action = capture.next(&action, outcome);
        }
    }

    /// All captures take the writers in the same order, so two never wait for each other.
    fn freeze(&self, tokens: &BTreeSet<Token>, frozen: &mut Vec<UnixStream>, at: &mut Instant) -> io::Result<Outcome> {
        let request = Request::Freeze { limit_ms: self.staging.freeze_limit.as_millis() as u64 };
        for token in tokens {
            let Some(shim) = self.request(*token, &request)? else { return Ok(Outcome::Disturbed) };
            if frozen.is_empty() {
                *at = Instant::now();
            }
            frozen.push(shim);
        }
        Ok(Outcome::Done)
    }

    /// Has a writer's shim fulfil a request. `None` if that attempt is starting or ending.
    pub(crate) fn request(&self, token: Token, request: &Request) -> io::Result<Option<UnixStream>> {
        let dir = self.dir_of(token);
        let Some(launch) = optional(read_launch(&dir))? else { return Ok(None) };
        let name = cairn_model::io::lookup(&launch.env, "CAIRN_TASK_NAME").unwrap_or_default();
        if !launch.serves_captures {
            return Err(io::Error::other(format!(
                "{name} was started by an older version of Cairn; restart its job once"
            )));
        }
        let Ok(shim) = connect(&dir) else { return Ok(None) };
        match ask(&shim, request) {
            Answer::Done => Ok(Some(shim)),
            Answer::Disturbed => Ok(None),
            Answer::Failed(why) => Err(io::Error::other(format!("{name}: {why}"))),
        }
    }

    pub(crate) fn writers(&self) -> io::Result<Writers> {
        let mut writers = Writers::default();
        for entry in fs::read_dir(self.attempt.dir.join(".."))? {
            let Some(token) = entry?.file_name().to_str().and_then(|name| name.parse().ok()).map(Token) else {
                continue;
            };
            let dir = self.dir_of(token);
            let has_ended = read_exit(&dir)?.is_some();
            let other = match Attempt::open(&dir) {
                Ok(other) => other,
                // An attempt has this file before it starts, so the next listing finds it.
                Err(error) if has_ended || error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let more = other.launch.volume.iter().flat_map(|volume| &volume.more).map(|(_, dir)| dir.clone());
            let is_captured = |dir: PathBuf| self.staging.volumes().any(|it| it.file_name() == dir.file_name());
            if more.chain(other.driver.volume(&other)).any(is_captured) {
                writers.all.insert(token);
                if !has_ended {
                    writers.running.insert(token);
                }
            }
        }
        Ok(writers)
    }

    fn dir_of(&self, token: Token) -> PathBuf {
        self.attempt.dir.with_file_name(token.to_string())
    }
}

/// A shim closes its connections when its attempt ends.
fn ask(shim: &UnixStream, request: &Request) -> Answer {
    send(shim, request).and_then(|()| receive(shim)).unwrap_or(Answer::Disturbed)
}
