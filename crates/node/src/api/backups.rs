//! The status of a member's scheduled backups.

use std::sync::MutexGuard;

use cairn_model::proto::v1::BackupSchedule;
use cairn_server::Server;

/// A backup may be this late, however short its interval is.
const LATE_MIN_MS: u64 = 60_000;

pub(crate) fn lock(server: &Server) -> MutexGuard<'_, Option<BackupSchedule>> {
    server.backups.lock().expect("no code panics while it holds the schedule")
}

/// Staleness is computed here, because the schedule's own thread may hang in a file system.
pub(super) fn status(server: &Server) -> Option<BackupSchedule> {
    let it = lock(server).clone()?;
    let is_late = server.io.clock.wall().0.saturating_sub(it.due_ms) > it.every_ms.max(LATE_MIN_MS);
    Some(BackupSchedule { is_stale: is_late || !it.failure.is_empty(), ..it })
}
