//! Decides when an ended run is due for deletion.

use cairn_model::error::Fault;
use cairn_model::limits::{RUN_KEPT, RUNS_BYTES_MAX, RUNS_ENDED_KEPT};
use cairn_model::proto::v1::{Head, Run};
use cairn_model::rules::format;
use cairn_model::table::Read;
use cairn_model::time::WallTime;

use super::object;
use crate::schema::{CALL_ENDS, RUN_ENDS, RunKey, RunsByTime, TimedRunKey};
use crate::storage::Slot;

const KEPT_MS: u64 = RUN_KEPT.as_millis() as u64;

/// In the order in which they give way when journals take too many bytes.
pub(crate) const ENDS: [RunsByTime; 2] = [CALL_ENDS, RUN_ENDS];

/// An ended run's row in its table of ends.
pub(crate) fn end_slot(run: &Run) -> Slot<RunKey> {
    let ends = if object::is_call(run) { CALL_ENDS } else { RUN_ENDS };
    ends.at(end_key(run))
}

/// A run's key in its table of ends. Its time is a day before the deletion, which by default is the end.
pub(crate) fn end_key(run: &Run) -> TimedRunKey {
    let at_ms = if run.forget_at_ms == 0 { run.ended_at_ms } else { run.forget_at_ms.saturating_sub(KEPT_MS) };
    TimedRunKey { at_ms: at_ms.saturating_add_signed(run.ended_shift_ms), run: run.number }
}

pub(crate) fn is_old(end: TimedRunKey, now: WallTime) -> bool {
    now.0.saturating_sub(end.at_ms) >= KEPT_MS
}

/// Whether ended runs are to be deleted before their time.
pub(crate) fn is_crowded(head: &Head, ends: RunsByTime) -> bool {
    let needs_bytes = head.format >= format::DURABLE_RUNS && head.runs_bytes > RUNS_BYTES_MAX / 10 * 9;
    let calls = object::counters(head).calls_ended;
    let workflows = if head.format >= format::CONTAINMENT {
        head.runs_ended.saturating_sub(calls)
    } else {
        head.runs_ended.wrapping_sub(calls)
    };
    let are_calls = ends.table == CALL_ENDS.table;
    let count = if are_calls { calls } else { workflows };
    count > RUNS_ENDED_KEPT || needs_bytes && count > 0 && (are_calls || calls == 0)
}

pub(super) fn is_due(head: &Head, rows: &impl Read, now: WallTime) -> Result<bool, Fault> {
    for ends in ENDS {
        if let Some(oldest) = ends.all().first(rows)?
            && (is_crowded(head, ends) || is_old(oldest.key()?, now))
        {
            return Ok(true);
        }
    }
    Ok(false)
}
