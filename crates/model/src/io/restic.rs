//! The commands of restic, from version 0.14 on. Each method runs one, and decides nothing: `cairn_worker::repository` has
//! the procedures. The real implementation blocks, and the simulated one waits in simulated time.

#![allow(async_fn_in_trait)] // the procedures are generic, so their futures are `Send` where the implementation's are

use std::time::Duration;

use crate::proto::v1::{BackupReport, BackupRetention};
use crate::time::WallTime;

/// restic takes a lock for dead once it is this old (`staleTimeout` in its `lock.go`).
pub const LOCK_EXPIRY: Duration = Duration::from_secs(30 * 60);

/// Why a command has failed. The texts are restic's words, without passwords.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The storage has answered that the repository's `config` does not exist. A refused read is never this.
    #[error("{0}")]
    Absent(String),
    /// Another client's lock conflicts with the command's, or cannot be read. The text names that client.
    #[error("the repository is locked by {0}")]
    Locked(String),
    /// The storage has refused the command's own lock, as it does for read-only credentials. Or another lock is invalid.
    #[error("{0}")]
    LockRefused(String),
    /// Data was read and is wrong, or the index does not have it. A refused read is never this.
    #[error("{0}")]
    Damaged(String),
    /// A file of the index was read and is wrong. That says nothing about any one backup.
    #[error("{0}")]
    DamagedIndex(String),
    /// The storage keeps refusing to delete a file.
    #[error("{0}")]
    DeletionRefused(String),
    /// Any other failure. It says nothing about what the repository has.
    #[error("{0}")]
    Failed(String),
}

/// The result of a command.
pub type Result<T> = std::result::Result<T, Error>;

/// One backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// In hexadecimal.
    pub id: String,
    /// What `--host` was.
    pub host: String,
    /// When it was begun, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its first id, if `restic tag` or `restic copy` has given it another.
    pub original: Option<String>,
}

impl Snapshot {
    /// The id as users see it.
    pub fn short_id(&self) -> String {
        format!("{:.8}", self.id)
    }

    /// Whether it has or once had an id that begins like this.
    pub fn is(&self, short_id: &str) -> bool {
        self.id.starts_with(short_id) || self.original.as_ref().is_some_and(|id| id.starts_with(short_id))
    }

    /// Whether it has a tag.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|other| other == tag)
    }

    /// The value of a tag of the form `NAME=VALUE`; empty if there is none.
    pub fn tag(&self, name: &str) -> &str {
        self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }
}

/// A lock in the repository. Backups and restores take shared ones, and all that deletes takes an exclusive one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// When it was last refreshed, by its holder's clock.
    pub at: WallTime,
}

/// The damage that a check has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// restic's first words about it.
    pub text: String,
    /// The ids of the data files whose content is wrong.
    pub damaged_packs: Vec<String>,
    /// The ids of the snapshots whose own files are wrong, which may be shortened.
    pub damaged_snapshots: Vec<String>,
    /// The index is damaged, or has files that are missing or cut short. New backups would rely on those.
    pub is_index_wrong: bool,
}

/// How much of the stored data a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Only the snapshots, the index and the list of files.
    Structure,
    /// Also one of [`DATA_SHARES`](crate::limits::DATA_SHARES) shares, from 0.
    Share(u32),
    /// All of it.
    All,
}

/// One repository.
pub trait Restic {
    /// The repository's id. It takes no lock.
    async fn read_id(&self) -> Result<String>;

    /// Creates a repository. restic 0.14 takes a refused read for absence, and then overwrites the `config` of an existing
    /// one. Two clients must not do this at once.
    async fn init(&self) -> Result<()>;

    /// The ids of all snapshots, also of those that cannot be read. It takes no lock.
    async fn snapshot_ids(&self) -> Result<Vec<String>>;

    /// The snapshots that can be read. restic leaves the others out, and succeeds. It takes no lock.
    async fn snapshots(&self) -> Result<Vec<Snapshot>>;

    /// The ids of the snapshots with this host and all these tags that a retention does not keep. It takes no lock.
    async fn expired(&self, host: &str, tags: &[String], keep: BackupRetention) -> Result<Vec<String>>;

    /// Deletes snapshots, under an exclusive lock. restic 0.18 also succeeds if the storage refuses.
    async fn forget(&self, ids: &[String]) -> Result<()>;

    /// Deletes data that no snapshot uses, under an exclusive lock. Unless it `is_thorough`, some may stay.
    async fn prune(&self, is_thorough: bool) -> Result<()>;

    /// Checks the repository. It takes no lock, so another client's prune can look like damage.
    async fn check(&self, reading: Reading) -> Result<Option<Findings>>;

    /// Reads a whole snapshot, and drops what it has read. It takes no lock.
    async fn read_through(&self, snapshot: &Snapshot) -> Result<()>;

    /// Makes the index agree with the data files that exist, under an exclusive lock.
    async fn rebuild_index(&self) -> Result<()>;

    /// Whether this version has [`Self::salvage`].
    async fn can_salvage(&self) -> Result<bool>;

    /// Copies what is whole out of damaged data files, and deletes those, under an exclusive lock.
    async fn salvage(&self, packs: &[String]) -> Result<()>;

    /// All locks. It fails if one cannot be read.
    async fn locks(&self) -> Result<Vec<Lock>>;

    /// Whether [`Self::unlock`] runs under a host name that no lock can have.
    async fn can_hide_host(&self) -> bool;

    /// Removes the locks that are older than [`LOCK_EXPIRY`]. It also removes each lock with its own host name whose process
    /// it cannot signal: that of another Unix user, or of another machine with the same name.
    async fn unlock(&self) -> Result<()>;
}

/// The process in which a procedure runs.
pub trait Process {
    /// Shows a line to the user.
    fn say(&self, line: &str);

    /// Replaces the report of what the procedure has done so far.
    fn publish(&self, report: &BackupReport);

    /// Whether the report with this number has reached the repository's catalog.
    fn is_recorded(&self, number: u64) -> bool;

    /// This machine's clock, by which restic judges the age of locks.
    fn now(&self) -> WallTime;

    /// Waits. It fails if the procedure is to stop.
    async fn pause(&self, duration: Duration) -> Result<()>;
}
