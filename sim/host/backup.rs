//! The simulated child of an attempt that captures a volume or runs restic. It drives the product's [`Capture`].
//!
//! Unlike the real one it never looks at the freeze limit, and thaws nothing when it dies: it behaves as one that hangs.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::{LaunchRequest, RngStream};
use cairn_model::limits::CAPTURE_PAUSE;
use cairn_model::proto::v1::{BackupVerb, BackupWork, Manifest};
use cairn_model::rules::backup::freeze_limit;
use cairn_model::time::Monotonic;
use cairn_worker::capture::{Action, Capture, Outcome, Writers};

use super::shim::AttemptDir;
use super::volumes::{Image, Volume};
use crate::oracle::volume_backups::{Accounts, Bank};

/// The repository whose password is wrong.
pub(crate) const LOCKED_REPOSITORY: &str = "/locked";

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
    capture: Capture,
    action: Action,
    /// When the action ends, once it has begun.
    busy_until: Option<Monotonic>,
    copy: Accounts,
    rng: RngStream,
}

type Attempts = BTreeMap<Token, AttemptDir>;

impl BackupChild {
    pub(super) fn of(request: &LaunchRequest, rng: RngStream) -> Option<Self> {
        let action = match (request.options.capture, &request.options.backup) {
            (Some(_), _) => Action::Precopy,
            (None, Some(_)) => Action::Finish(Ok(())),
            (None, None) => return None,
        };
        Some(Self {
            request: request.clone(),
            capture: Capture::default(),
            action,
            busy_until: None,
            copy: [0; 2],
            rng,
        })
    }

    /// Returns whether it has succeeded, once it has ended.
    pub(super) fn step(
        &mut self,
        now: Monotonic,
        attempts: &mut Attempts,
        volumes: &mut BTreeMap<String, Volume>,
        bank: &Bank<'_>,
    ) -> Option<bool> {
        let accounts = volumes.get(&self.request.launch.volume).map(|volume| volume.image.accounts);
        if self.busy_until.is_none() {
            let takes = match self.action {
                Action::Copy | Action::Finish(_) => Duration::from_millis(self.rng.range(0, 2_500)),
                Action::Pause => CAPTURE_PAUSE,
                Action::Precopy | Action::List | Action::Freeze(_) | Action::Thaw => Duration::ZERO,
            };
            self.busy_until = Some(now + takes);
            if let (Action::Copy, Some([debit, _])) = (&self.action, accounts) {
                self.copy[0] = debit;
            }
        }
        if Some(now) < self.busy_until {
            return None;
        }
        let outcome = match (&self.action, accounts) {
            (Action::Finish(result), _) => return Some(result.is_ok() && self.transfer(volumes, bank)),
            (_, None) => return Some(false),
            (Action::Precopy | Action::Pause, _) => Outcome::Done,
            (Action::List, _) => Outcome::Listed(self.writers(attempts)),
            (Action::Freeze(tokens), _) => self.freeze(tokens.iter(), attempts)?,
            (Action::Copy, Some([_, credit])) => {
                self.copy[1] = credit;
                Outcome::Done
            }
            (Action::Thaw, _) => self.thaw(attempts),
        };
        self.action = self.capture.next(&self.action, outcome);
        self.busy_until = None;
        None
    }

    fn writers(&self, attempts: &Attempts) -> Writers {
        let all = attempts.values().filter(|dir| !dir.has_capture && dir.launch.volume == self.request.launch.volume);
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

    /// Does what restic would. A backup's id is its index.
    fn transfer(&self, volumes: &mut BTreeMap<String, Volume>, bank: &Bank<'_>) -> bool {
        bank.captured(&self.request.launch.name, self.copy);
        let Some(work @ BackupWork { source, new_volume, .. }) = &self.request.options.backup else { return true };
        match work.verb() {
            _ if work.repository == LOCKED_REPOSITORY => return false,
            BackupVerb::Store => bank.store(source, self.copy),
            BackupVerb::Restore => {
                let all = bank.backups(source);
                let Some(&accounts) = work.id.parse().map_or(all.last(), |index: usize| all.get(index)) else {
                    return false;
                };
                let image = Image { is_directory: true, accounts, ..Image::default() };
                let manifest = Manifest { generation: self.request.launch.token.0, ..Manifest::default() };
                volumes.insert(new_volume.clone(), Volume { image, manifest });
                bank.restored(new_volume, accounts);
            }
            BackupVerb::List | BackupVerb::Unspecified => {}
        }
        true
    }
}
