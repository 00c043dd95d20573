//! Writes backups on a schedule, and deletes the oldest.
//!
//! The schedule follows the names of the backups: each has the cluster, the member and the time. So a restart keeps the
//! schedule, members can share a directory, and a restored cluster deletes nothing of the old one.
//!
//! | file | owns |
//! |---|---|
//! | this one | the schedule, and the retention |
//! | [`repository`] | a repository of restic as the schedule's [`Archive`] |
//! | `known` | what the server remembers of that repository |
//! | `upkeep` | its maintenance |
//! | `gaps` | the losses that the snapshots themselves show |
//! | [`choice`] | which backup `cairn snapshot download` takes |

pub mod choice;
mod gaps;
mod known;
pub mod repository;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::Fault;
use cairn_model::proto::v1::BackupSchedule;
use cairn_sdk::client::Client;
use cairn_server::Server;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::api::grpc::backups::lock;
use crate::{Life, Node};

/// The end of a file's name.
const NAME: &str = "%Y%m%dT%H%M%SZ.backup.age";
/// How often the files are listed, so that a deleted backup or a change of the clock is noticed.
const POLL: Duration = Duration::from_secs(60);
const RETRIES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
const QUORUM_RETRY: Duration = Duration::from_secs(5);
/// How long a quorum may take to confirm the state, and a chunk to arrive.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Where backups are kept. Its calls may block.
pub trait Archive {
    /// The names of the whole backups that begin with `prefix`.
    fn list(&self, prefix: &str) -> impl Future<Output = Result<Vec<String>, Fault>>;

    /// Writes a backup. It gets its name only once it is verified and durable.
    fn save(&self, client: &Client, name: &str) -> impl Future<Output = Result<(), Fault>>;

    /// Takes the backups that the retention does not keep. A directory deletes them, and a repository's maintenance does later.
    fn expire(&self, names: &[String]);
}

/// Reads or changes what a member's status says of its backups.
fn with_status<T>(server: &Server, body: impl FnOnce(&mut BackupSchedule) -> T) -> T {
    body(lock(server).get_or_insert_default())
}

/// One member's schedule.
pub struct Schedule {
    server: Arc<Server>,
    client: Client,
    prefix: String,
    every: Duration,
    keep: usize,
}

impl Schedule {
    /// `None` for a worker-only node.
    pub fn new(node: &Node, every: Duration, keep: usize) -> Option<Self> {
        let Life::Member { server, .. } = &node.life else { return None };
        *lock(server) = Some(BackupSchedule {
            due_ms: node.io.clock.wall().0,
            every_ms: every.as_millis() as u64,
            ..BackupSchedule::default()
        });
        let prefix = format!("cairn-{}-{}-", node.identity.cluster.hex(), node.identity.id);
        Some(Self { server: server.clone(), client: node.client(TIMEOUT), prefix, every, keep })
    }

    /// Runs until it is dropped.
    pub async fn run(self, archive: impl Archive) {
        let mut retries = RETRIES;
        loop {
            let began = self.server.io.clock.now();
            let outcome = self.turn(&archive).await;
            self.note(|it| it.failure = outcome.as_ref().err().map(Fault::to_string).unwrap_or_default());
            let pause = match outcome {
                Ok(pause) => {
                    retries.reset();
                    pause.min(POLL)
                }
                Err(fault) => {
                    tracing::error!(why = fault.to_string(), "a scheduled backup has failed");
                    retries.fail().min(self.every)
                }
            };
            // Backups take at most half of the member's time.
            self.server.io.clock.sleep(pause.max(self.server.io.clock.now().since(began))).await;
        }
    }

    fn note(&self, change: impl FnOnce(&mut BackupSchedule)) {
        with_status(&self.server, change);
    }

    /// Writes a backup if one is due, and returns the pause before the next turn.
    async fn turn(&self, archive: &impl Archive) -> Result<Duration, Fault> {
        let now = self.server.io.clock.wall().0;
        let mut found = dated(archive.list(&self.prefix).await?, &self.prefix, now);
        // A lower retention frees a full disk.
        prune(archive, &mut found, self.keep);
        self.note(|it| it.newest_ms = found.last().map_or(0, |(at, _)| *at));
        if let Some((newest, _)) = found.last() {
            let due = newest + self.every.as_millis() as u64;
            self.note(|it| it.due_ms = due);
            if now < due {
                return Ok(Duration::from_millis(due - now));
            }
        }
        let at = Timestamp::from_millisecond(now.cast_signed()).map_err(|why| Fault::because("read the clock", why))?;
        let name = format!("{}{}", self.prefix, at.strftime(NAME));
        if self.server.read_barrier(self.server.deadline_in(None)).await.is_err() {
            // This is no failure of the backup: the member may still be joining, and a lost quorum is a problem of its own.
            tracing::warn!("a scheduled backup waits until a quorum confirms that this member's state is current");
            return Ok(QUORUM_RETRY);
        }
        if cairn_state::restore::is_held(&self.server.reader.shared_view()?.0) {
            // The operator may still give this restore up, and its old state must not pass for the newest backup.
            self.note(|it| it.due_ms = now);
            return Ok(QUORUM_RETRY);
        }
        archive.save(&self.client, &name).await?;
        tracing::info!(name, "wrote a backup");
        self.note(|it| (it.newest_ms, it.due_ms) = (now, now + it.every_ms));
        prune(archive, &mut found, self.keep.saturating_sub(1));
        Ok(Duration::ZERO)
    }
}

/// Gives up all but the newest `keep`.
fn prune(archive: &impl Archive, found: &mut Vec<(u64, String)>, keep: usize) {
    let expired = found.drain(..found.len().saturating_sub(keep));
    archive.expire(&Vec::from_iter(expired.map(|(_, name)| name)));
}

/// The names of a member's backups that a retention of `keep` does not keep at the time `now`, in milliseconds.
fn expired(names: Vec<String>, prefix: &str, keep: usize, now: u64) -> Vec<String> {
    let mut found = dated(names, prefix, now);
    found.truncate(found.len().saturating_sub(keep));
    found.into_iter().map(|(_, name)| name).collect()
}

/// This member's backups with their times, the oldest first. One from the future is left out: it would delay the next, or
/// displace newer ones.
fn dated(names: Vec<String>, prefix: &str, now: u64) -> Vec<(u64, String)> {
    let time = |name: &str| {
        let at = Offset::UTC.to_timestamp(DateTime::strptime(NAME, name.strip_prefix(prefix)?).ok()?).ok()?;
        u64::try_from(at.as_millisecond()).ok().filter(|at| *at <= now)
    };
    let mut found: Vec<_> = names.into_iter().filter_map(|name| Some((time(&name)?, name))).collect();
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_past_backups_of_this_member_count() {
        let names = [
            "1-19700101T000002Z.backup.age",
            "1-19700101T000001Z.backup.age",
            "1-19700101T000009Z.backup.age",
            "2-19700101T000003Z.backup.age",
            "1-19700101T000004Z.backup.age.keep",
        ];
        assert_eq!(
            super::dated(names.map(String::from).into(), "1-", 5_000),
            [(1_000, names[1].into()), (2_000, names[0].into())]
        );
    }
}
