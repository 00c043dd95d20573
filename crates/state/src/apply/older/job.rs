//! Jobs, services and their schedules in older formats.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Instance, Task, TaskPhase};
use cairn_model::rules::format;

use crate::apply::{Apply, save};
use crate::rows::{job, service};

/// Before format 7 a backward jump of the calendar moves each schedule back by as much.
pub(crate) fn go_back(apply: &mut Apply<'_>, by: Duration) -> Result<(), Fault> {
    for mut job in job::all(&apply.rows)? {
        job.last_ms = job.last_ms.saturating_sub(by.as_millis() as u64);
        save::job(apply, &job)?;
    }
    Ok(())
}

/// Formats 5 to 8 add up the backward jumps of the calendar, and ignore the forward ones.
pub(crate) fn count_jump(apply: &mut Apply<'_>, back: Duration) {
    if apply.has(format::SERVICES) {
        apply.head.calendar_back_ms += back.as_millis() as u64;
    }
}

/// Before format 8 the end of an instance counts as an update's progress only if its successor waits for it already.
pub(crate) fn end_is_no_progress(apply: &Apply<'_>, job: &str, ended: &Instance) -> Result<bool, Fault> {
    if apply.has(format::RELEASES) {
        return Ok(false);
    }
    let is_pending = |other: &Task| other.phase() == TaskPhase::Pending;
    Ok(ended.retired_ms == 0 || !service::in_place(&apply.rows, job, ended.place)?.iter().any(is_pending))
}
