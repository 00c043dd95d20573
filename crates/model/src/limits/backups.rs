//! The bounds of backups and restores.

use std::time::Duration;

/// How long a capture may freeze the writers of a volume by default.
pub const FREEZE_LIMIT: Duration = Duration::from_secs(30);
/// The highest such limit that a job may set.
pub const FREEZE_LIMIT_MAX: Duration = Duration::from_secs(600);
/// How often a capture is tried while the writers of its volume start and stop.
pub const CAPTURE_TRIES_MAX: u32 = 20;
/// The pause between those tries.
pub const CAPTURE_PAUSE: Duration = Duration::from_secs(1);
/// How long a backup may take by default.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// Bytes of a repository's address.
pub const REPOSITORY_BYTES_MAX: usize = 1_024;
/// The manual backups of a volume that a retention keeps, and as many from before updates.
pub const UNSCHEDULED_BACKUPS_KEPT: u32 = 10;
/// The newest backups that a list has. They fit into the output that a worker keeps of a task.
pub const BACKUPS_LISTED_MAX: usize = 2_000;
/// The commands for backups that the leader proposes in one pass.
pub const BACKUP_COMMANDS_MAX: usize = 32;
/// The lists and restores of one namespace that may be under way.
pub const BACKUP_READERS_MAX: usize = 64;
/// The backups from one worker to one repository that run at once.
pub const BACKUPS_AT_ONCE_MAX: usize = 4;
/// The volumes of a group that are captured at one moment.
pub const BACKUP_GROUP_MAX: usize = 16;
/// Bytes of a worker's report about a task that runs restic.
pub const BACKUP_REPORT_BYTES_MAX: usize = CATALOG_BYTES_MAX;

/// Bytes of restic's words that are quoted in an error or a row.
pub const REPOSITORY_TEXT_BYTES_MAX: usize = 400;
/// The repositories that a namespace remembers although no volume is backed up to them any more.
pub const UNUSED_REPOSITORIES_KEPT: usize = 64;
/// The time between two maintenances of a repository.
pub const MAINTENANCE_PERIOD: Duration = Duration::from_secs(24 * 3_600);
/// The pause after a maintenance that has failed, or was stopped.
pub const MAINTENANCE_RETRY: Duration = Duration::from_secs(3_600);
/// A repository that has not been checked for this long is a problem.
pub const MAINTENANCE_OVERDUE: Duration = Duration::from_secs(3 * 24 * 3_600);
/// The scheduled maintenances that run on one worker at once.
pub const MAINTENANCES_AT_ONCE_MAX: usize = 2;
/// The volumes whose retention one maintenance applies. If a repository has more, they take turns.
pub const MAINTAINED_VOLUMES_MAX: usize = 500;
/// Bytes of a repository's catalog, which are about 5,000 backups. Beyond that, it forgets the oldest.
pub const CATALOG_BYTES_MAX: usize = 128 * 1024;
/// The backups that one maintenance adds to a catalog. With the ids of all the others, they fit into its report.
pub const CATALOG_FOUND_MAX: usize = 200;
/// A routine maintenance reads one of this many shares of the stored data.
pub const DATA_SHARES: u32 = 28;

/// Bytes of what a returning worker reports of its former work.
pub const FORMER_WORK_BYTES_MAX: usize = 256 * 1024;
/// How long a released cluster waits for its workers to stop their old instances, and to register.
pub const RELEASE_PATIENCE: Duration = Duration::from_secs(super::POWER_OFF_GRACE.as_secs() + 30);
/// The findings in one answer about a restore.
pub const RESTORE_FINDINGS_MAX: usize = 1_000;
/// How long a new worker waits for the report of its volumes before it registers.
pub const INVENTORY_PATIENCE: Duration = Duration::from_secs(10);
