//! Keeps one deployment's flood of calls or commands from stopping all runs. The last twentieth of the bounds on live runs
//! and their journals is for services that have little.

use cairn_model::error::Fault;
use cairn_model::limits::{RUNS_BYTES_MAX, RUNS_LIVE_MAX, SERVICE_SHARE_BYTES, SERVICE_SHARE_CALLS};
use cairn_model::proto::v1::Run;
use cairn_model::rules::workflow::is_ended;
use cairn_model::rules::workflow::object::is_deployed;

use super::invocation;
use crate::apply::Apply;
use crate::apply::workflow::settings;
use crate::error::{ApplyError, limit_reached};
use crate::rows;
use crate::wording::frozen;

/// Brings the counts of a call's service up to date with the call.
pub(super) fn count(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    let new = if is_deployed(run) && !is_ended(run) { run.bytes } else { 0 };
    let old = std::mem::replace(&mut invocation(run).counted_bytes, new);
    if old == new {
        return Ok(());
    }
    let mut row = rows::workflow::settings::find(&apply.rows, &run.workflow)?;
    row.calls += u64::from(new > 0);
    row.calls_bytes += new;
    apply.found.subtract(&mut row.calls, u64::from(old > 0), &*run);
    apply.found.subtract(&mut row.calls_bytes, old, &*run);
    settings::write(apply, &row)
}

/// Checks that a service's journals may grow; if `is_new`, by another call.
pub(super) fn check(apply: &Apply<'_>, service: &str, is_new: bool) -> Result<(), ApplyError> {
    // Ended runs are evicted before the bytes come so far.
    let lacks_bytes = apply.head.runs_bytes >= RUNS_BYTES_MAX / 20 * 19;
    let lacks_runs = is_new && apply.head.runs_live >= RUNS_LIVE_MAX / 20 * 19;
    if !lacks_bytes && !lacks_runs {
        return Ok(());
    }
    let (what, limit) = match rows::workflow::settings::find(&apply.rows, service)? {
        row if lacks_bytes && row.calls_bytes >= SERVICE_SHARE_BYTES => {
            (frozen::limit::JOURNAL_BYTES, SERVICE_SHARE_BYTES)
        }
        row if lacks_runs && row.calls >= SERVICE_SHARE_CALLS => ("calls", SERVICE_SHARE_CALLS),
        _ => return Ok(()),
    };
    limit_reached(frozen::limit::share_of_service(what, service), limit)
}
