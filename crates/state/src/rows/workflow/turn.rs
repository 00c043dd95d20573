//! Finds the work on runs that has become due, for which the leader proposes `TurnRuns`.

use cairn_model::error::Fault;
use cairn_model::limits::HOST_LEASE;
use cairn_model::proto::v1::{Head, RunHost};
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};

use super::{dispatch, host, object, retention, settings};
use crate::rows::calendar;
use crate::schema::{CANCELLING_RUNS, RUN_HOSTS, RUN_TIMERS, RUNS_WAITING, RunKey, UNANSWERED, WaitingKey};
use crate::storage::Range;

/// Whether the command `TurnRuns` has work at `now`, which must not be before the time of the last entry.
///
/// # Errors
/// The database failed.
pub fn is_due(head: &Head, rows: &impl Read, now: ClusterTime) -> Result<bool, Fault> {
    if head.workflows == 0 && head.objects.is_none() {
        return Ok(false);
    }
    let sleepers = calendar::steady_at(head, now).unwrap_or_default();
    Ok(next_due(rows)?.is_some_and(|due| due <= sleepers)
        || retention::is_due(head, rows, calendar::retention_at(head, now))?
        || object::has_old_results(rows, calendar::retention_at(head, now))?
        || object::has_pending_notices(rows)?
        || UNANSWERED.all().has_rows(rows)?
        || hosts(rows)?.iter().any(|host| host.gone || is_lost(head, host, now))
        || !placeable(rows)?.is_empty()
        || dispatch::is_due(head, rows)?
        || !settings::admissible(rows)?.is_empty()
        || CANCELLING_RUNS.all().has_rows(rows)?)
}

/// When the first timer fires, in steady calendar time.
///
/// # Errors
/// The database failed.
pub fn next_due(rows: &impl Read) -> Result<Option<WallTime>, Fault> {
    let Some(first) = RUN_TIMERS.all().first(rows)? else { return Ok(None) };
    Ok(Some(WallTime(first.key()?.due_ms)))
}

pub(crate) fn hosts(rows: &impl Read) -> Result<Vec<RunHost>, Fault> {
    RUN_HOSTS.all().values(rows)
}

/// Whether a workflow host's lease has expired. A new term restarts the lease: the host must find the new leader first.
pub(crate) fn is_lost(head: &Head, host: &RunHost, now: ClusterTime) -> bool {
    !host.gone && now.since(ClusterTime(host.renewed_ms.max(head.term_began_ms))) >= HOST_LEASE
}

/// The waiting runs of each version that has a live workflow host.
pub(crate) fn placeable(rows: &impl Read) -> Result<Vec<Range<WaitingKey<'static>, RunKey>>, Fault> {
    let mut found = Vec::new();
    let mut rest = RUNS_WAITING.all();
    while let Some(waiting) = rest.first(rows)? {
        let version = waiting.key()?.version;
        if host::served_row(rows, version)?.is_some_and(|row| row.hosts > 0) {
            found.push(RUNS_WAITING.under(version));
        }
        rest = RUNS_WAITING.all().after(WaitingKey { version, run: u64::MAX });
    }
    Ok(found)
}
