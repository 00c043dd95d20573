//! Waits for the locks of other clients, and removes those of dead ones.
//!
//! `restic unlock` cannot choose a lock. It removes all that have expired, and all that have its own host name and a process
//! that it cannot signal. The second test also matches the live lock of another Unix user, or of another machine with the
//! same name, after which a prune would delete the data of that client's backup. So Cairn runs it only under a
//! host name that no lock has. A look at the locks beforehand would not do: a client may take one just after it.

use std::future::Future;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::io::restic::{Error, LOCK_EXPIRY, Lock, Process, Restic, Result};

use super::{Session, failed, quoted};

/// How long a command waits for a lock. A backup of a large volume holds a shared one for hours.
const PATIENCE: Duration = Duration::from_secs(6 * 3_600);
/// How long a restore does. It can do without a lock, and the holder may be the machine whose loss it is to repair.
const RESTORE_PATIENCE: Duration = Duration::from_secs(30);
/// Each try costs restic half a second of CPU time for its key.
const PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(15));

/// What has become of the locks that were in a command's way.
enum Locks {
    AreRecent,
    /// Only those that had expired.
    WereRemoved,
    CannotBeRemoved,
}

/// How long one command has waited.
pub(super) struct LockWait {
    pauses: Backoff,
    waited: Duration,
}

impl Default for LockWait {
    fn default() -> Self {
        Self { pauses: PAUSES, waited: Duration::ZERO }
    }
}

impl<R: Restic + Process> Session<'_, R> {
    /// Runs a command that adds or deletes, once no other client's lock is in its way.
    ///
    /// # Errors
    /// Those of the command, or the lock has stayed for too long.
    pub async fn with_lock<T, F: Future<Output = Result<T>>>(&mut self, command: impl Fn() -> F) -> Result<T> {
        let mut wait = LockWait::default();
        loop {
            let outcome = command().await;
            if let Some(outcome) = self.settle(outcome, &mut wait).await {
                return outcome;
            }
        }
    }

    /// Takes the outcome of one try of a command. Returns `None`, after a pause, if the command is to be repeated.
    pub(super) async fn settle<T>(&mut self, outcome: Result<T>, wait: &mut LockWait) -> Option<Result<T>> {
        let outcome = match outcome {
            Err(Error::Locked(holder)) => match self.wait_for(quoted(&holder), wait).await {
                Ok(()) => return None,
                Err(error) => Err(error),
            },
            outcome => outcome,
        };
        self.update(|report| report.waits_for.clear());
        Some(outcome)
    }

    async fn wait_for(&mut self, holder: String, wait: &mut LockWait) -> Result<()> {
        if wait.waited >= PATIENCE {
            let hours = wait.waited.as_secs() / 3_600;
            return failed(format!("the repository is still locked by {holder}, after {hours} hours"));
        }
        let outlook = match self.remove_dead_locks().await {
            Ok(Locks::AreRecent) => {
                format!("; if that process is dead, its lock expires within {} minutes", LOCK_EXPIRY.as_secs() / 60)
            }
            Ok(Locks::WereRemoved) => String::new(),
            Ok(Locks::CannotBeRemoved) => {
                sometimes!("a dead client's lock was left to the operator");
                return failed(format!(
                    "the repository is locked by {holder}, and a lock has expired. This node may not change its host name, \
                     so removing that lock could remove live ones too. When no other client is at work, run: restic unlock"
                ));
            }
            // The lock stays, and is named. Its holder may also have replaced it while it was being read.
            Err(Error::Locked(_)) => String::new(),
            Err(error) => format!("; the locks cannot be examined: {error}"),
        };
        if holder != self.report.waits_for {
            sometimes!("a command of restic waited for a lock");
            self.restic.say(&format!("waiting for the repository's lock, which {holder} has{outlook}"));
            self.update(|report| report.waits_for = holder);
        }
        let pause = wait.pauses.fail();
        wait.waited += pause;
        self.restic.pause(pause).await
    }

    /// Removes the locks that have expired.
    async fn remove_dead_locks(&self) -> Result<Locks> {
        let now = self.restic.now();
        let has_expired = |lock: &Lock| u128::from(now.0.saturating_sub(lock.at.0)) > LOCK_EXPIRY.as_millis();
        if !self.restic.locks().await?.iter().any(has_expired) {
            return Ok(Locks::AreRecent);
        }
        if !self.restic.can_hide_host().await {
            return Ok(Locks::CannotBeRemoved);
        }
        sometimes!("a dead client's lock was removed");
        self.restic.unlock().await?;
        self.restic.say("removed the expired locks");
        Ok(Locks::WereRemoved)
    }

    /// Runs a command that reads a backup. Its argument says whether it takes a shared lock, which keeps every prune away.
    ///
    /// # Errors
    /// Those of the command.
    pub async fn read_locked<T, F: Future<Output = Result<T>>>(&mut self, command: impl Fn(bool) -> F) -> Result<T> {
        let mut pauses = PAUSES;
        let mut waited = Duration::ZERO;
        let why = loop {
            match command(true).await {
                Err(Error::Locked(holder)) if waited < RESTORE_PATIENCE => {
                    if waited.is_zero() {
                        self.restic.say(&format!("waiting for the repository's lock, which {holder} has"));
                    }
                    let pause = pauses.fail();
                    self.restic.pause(pause).await?;
                    waited += pause;
                }
                Err(error @ (Error::Locked(_) | Error::LockRefused(_))) => break error,
                outcome => return outcome,
            }
        };
        sometimes!("a backup was read without a lock");
        self.restic.say(&format!("note: reading without a lock, so a prune at this time can make it fail: {why}"));
        command(false).await
    }
}
