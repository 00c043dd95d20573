//! Runs that wait for their namespace's quota of stored bytes. They are stuck meanwhile, because a host that asked again
//! would repeat a step each time. For the same reason a resumed run reserves its bytes, so that no other resumes for them.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::SMALL_RUN_BYTES;
use cairn_model::proto::v1::run_record::Kind;
use cairn_model::proto::v1::{Run, RunRecord, RunState};
use cairn_model::rules::format;
use cairn_model::rules::workflow::growth;
use cairn_model::rules::workflow::object::OWN_TIMER;

use super::run::{began_ms, clear_timers, set_timer, since};
use super::{quarantine, record};
use crate::apply::Apply;
use crate::apply::namespace::account::add;
use crate::error::{ApplyError, catch};
use crate::rows::namespace::account::{self, Delta, Growth};
use crate::rows::workflow::dispatch;
use crate::wording::frozen;

/// The pause between two checks is a quarter of the wait so far, within these bounds.
const RECHECK_MIN_MS: u64 = 5_000;
const RECHECK_MAX_MS: u64 = 60_000;

/// The bytes that a record adds, and the quota's refusal of them, if they do not fit.
pub(super) fn shortage(apply: &Apply<'_>, run: &Run, record: &RunRecord) -> Result<Option<(u64, Reject)>, Fault> {
    let ends = match &record.kind {
        Some(Kind::Progress(it)) => it.operations.is_empty(),
        kind => matches!(kind, Some(Kind::End(_))),
    };
    // The journal of an ended run does not count.
    let more = growth(record).saturating_sub(if ends { run.bytes } else { 0 });
    if more == 0 || run.bytes + more <= SMALL_RUN_BYTES || record.number <= run.recorded {
        return Ok(None);
    }
    Ok(catch(check(apply, run, more, 0))?.err().map(|reject| (more, reject)))
}

/// Whether `more` bytes fit beside those that are `reserved` for other runs.
fn check(apply: &Apply<'_>, run: &Run, more: u64, reserved: u64) -> Result<(), ApplyError> {
    // A compensation may use the reserve that lets a run get its last signal.
    let growth =
        if run.cancelled && more <= SMALL_RUN_BYTES { Growth::Signal(more) } else { Growth::Journal(more + reserved) };
    account::check(&apply.rows, &run.workflow, growth)
}

/// Stops a run until `bytes` fit.
pub(super) fn wait(apply: &mut Apply<'_>, run: &mut Run, bytes: u64, reject: &Reject) -> Result<(), Fault> {
    record::be_stuck(run, &frozen::run::waits_for_space(reject));
    run.lacking_bytes = bytes;
    run.waits_since_ms = began_ms(apply);
    set_timer(apply, run, OWN_TIMER, RECHECK_MIN_MS)
}

/// Resumes a waiting run if its bytes fit.
pub(super) fn on_timer(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    let bytes = run.lacking_bytes;
    let namespace = account::namespace_of(&apply.rows, &run.workflow)?;
    let reserved = account::of_namespace(&apply.rows, &namespace)?.reserved_bytes;
    // A run without a host keeps no reservation.
    let lacks_host = apply.has(format::RESERVED_SPACE) && !dispatch::has_hosts(&apply.rows, run)?;
    if run.is_paused || lacks_host || catch(check(apply, run, bytes, reserved))?.is_err() {
        let pause_ms = (since(apply, run.waits_since_ms) / 4).clamp(RECHECK_MIN_MS, RECHECK_MAX_MS);
        return set_timer(apply, run, OWN_TIMER, pause_ms);
    }
    if apply.has(format::RESERVED_SPACE) {
        run.reserved_bytes += bytes;
        add(apply, &run.workflow, Delta::reserved(bytes))?;
    }
    quarantine::resume(apply, run)
}

/// Ends a run's reservation when it stores its next record.
pub(super) fn on_record(apply: &mut Apply<'_>, run: &mut Run, record: &RunRecord) -> Result<(), Fault> {
    if run.reserved_bytes > 0 && growth(record) > 0 { release(apply, run) } else { Ok(()) }
}

/// Ends the reservation of a run that will not use it soon.
pub(super) fn on_changed(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    let goes_on = run.state() == RunState::Running && run.trouble.is_empty() && (run.host > 0 || run.is_queued);
    if run.reserved_bytes > 0 && !goes_on { release(apply, run) } else { Ok(()) }
}

fn release(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    add(apply, &run.workflow, -Delta::reserved(std::mem::take(&mut run.reserved_bytes)))
}

/// Ends the wait, if there is one.
pub(super) fn stop_waiting(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if std::mem::take(&mut run.lacking_bytes) > 0 { clear_timers(apply, run, OWN_TIMER) } else { Ok(()) }
}
