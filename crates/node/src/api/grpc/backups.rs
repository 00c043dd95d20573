//! The status of a member's scheduled backups, and an operator's request to maintain their repository.

use std::sync::MutexGuard;

use cairn_model::proto::v1::{BackupSchedule, MaintainBackups, MaintainBackupsReply};
use cairn_model::rules::repository::check_mode;
use cairn_server::Server;
use tonic::Status;

/// What an operator types to maintain the servers' repository, for remedies.
pub(crate) const MAINTAIN_COMMAND: &str = "cairn snapshot maintain";
/// A backup may be this late, however short its interval is.
const LATE_MIN_MS: u64 = 60_000;

pub(crate) fn lock(server: &Server) -> MutexGuard<'_, Option<BackupSchedule>> {
    server.backups.lock().expect("no code panics while it holds the schedule")
}

/// Staleness is computed here, because the schedule's own thread may hang in a file system.
pub(crate) fn status(server: &Server) -> Option<BackupSchedule> {
    let mut schedule = lock(server).clone()?;
    let now = server.io.clock.wall();
    let is_late = now.0.saturating_sub(schedule.due_ms) > schedule.every_ms.max(LATE_MIN_MS);
    schedule.is_stale = is_late || !schedule.failure.is_empty();
    if let Some(maintenance) = schedule.maintenance.as_ref().filter(|state| state.since_ms > 0) {
        schedule.repository_problem = maintenance.problem(MAINTAIN_COMMAND, now).unwrap_or_default();
    }
    schedule.lines.clear();
    Some(schedule)
}

/// Leaves a request for the thread of the maintenance, unless that has it already.
pub(crate) fn request_maintenance(server: &Server, request: MaintainBackups) -> Result<MaintainBackupsReply, Status> {
    check_mode(request.mode).map_err(|reject| Status::invalid_argument(reject.to_string()))?;
    if request.id == 0 {
        return Err(Status::invalid_argument("id: 0; choose a random one"));
    }
    let mut schedule = lock(server);
    let Some(schedule) = schedule.as_mut().filter(|schedule| schedule.maintenance.is_some()) else {
        return Ok(MaintainBackupsReply::default());
    };
    match &schedule.requested {
        _ if schedule.finished == request.id => {}
        None => {
            schedule.requested = Some(request);
            schedule.lines.clear();
        }
        Some(other) if other.id == request.id => {}
        Some(_) => return Err(Status::already_exists("it is maintaining its repository for an earlier command")),
    }
    Ok(MaintainBackupsReply { schedule: Some(schedule.clone()) })
}
