//! Keeps ended runs for their workflow's retention, and deletes them then, or earlier when space is short.
//!
//! Calls and workflows are kept and counted apart, so that neither displaces the other.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{CALL_KEPT, RUN_KEPT_MIN, RUNS_BYTES_MAX, TURN_ENTRIES_MAX, TURN_RUNS_MAX};
use cairn_model::proto::v1::{ChangeRunReply, Run};
use cairn_model::rules::format;
use cairn_model::rules::workflow::is_ended;

use super::run::{clear, is_durable, missing, put, take, take_listed};
use super::{object, signal};
use crate::apply::Apply;
use crate::apply::namespace::account;
use crate::error::{ApplyError, conflict};
use crate::rows::namespace::account::{Delta, Growth};
use crate::rows::namespace::store;
use crate::rows::workflow::retention::{ENDS, end_key, end_slot, is_crowded, is_old};
use crate::rows::workflow::{self, settings};
use crate::rows::{self, calendar};
use crate::schema::{CHARGED_RUNS, ChargedKey, RUN_ENDS, RUNS, RunKey, RunsByTime};
use crate::wording::frozen;

/// Counts a run as ended, and schedules its deletion.
pub(super) fn keep(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    apply.found.subtract(&mut apply.head.runs_live, 1, &*run);
    apply.head.runs_ended += 1;
    run.ended_shift_ms = apply.head.calendar_shift_ms;
    account::add(apply, &run.workflow, -Delta::run(run))?;
    let namespace = rows::namespace::account::namespace_of(&apply.rows, &run.workflow)?;
    if store::quota_of(&apply.rows, &namespace)?.stored_bytes.is_some() {
        account::add_to_namespace(apply, &namespace, Delta::bytes(run.bytes).ended())?;
        run.charged_to = namespace;
    }
    if rows::workflow::object::is_call(run) {
        object::counters_mut(apply).calls_ended += 1;
    }
    schedule(apply, run)
}

fn schedule(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    // Its callers must have the time to fetch its result.
    let own = run.invocation.as_ref().and_then(|it| it.retention_ms).map(|ms| ms.max(RUN_KEPT_MIN.as_millis() as u64));
    let retention_ms = match settings::find(&apply.rows, &run.workflow)?.retention_ms {
        0 => own.unwrap_or(if rows::workflow::object::is_call(run) { CALL_KEPT.as_millis() as u64 } else { 0 }),
        configured => configured,
    };
    run.forget_at_ms = if retention_ms == 0 { 0 } else { run.ended_at_ms + retention_ms };
    end_slot(run).put(&mut apply.rows, &RunKey::of(run))
}

/// Counts an ended run as live again.
pub(super) fn revive(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    RUN_ENDS.remove(&mut apply.rows, end_key(run))?;
    (run.ended_at_ms, run.forget_at_ms, run.ended_shift_ms) = (0, 0, 0);
    apply.found.subtract(&mut apply.head.runs_ended, 1, &*run);
    apply.head.runs_live += 1;
    account::add(apply, &run.workflow, Delta::run(run))
}

/// Whether a request is checked before [`make_room`] deletes ended runs for it. Earlier formats check it afterwards.
pub(super) fn checks_first(apply: &Apply<'_>) -> bool {
    apply.has(format::CLEAN_REFUSALS)
}

/// Refuses new runs and signals while the journals of live runs take `RUNS_BYTES_MAX`, or the namespace is full.
pub(super) fn make_room(apply: &mut Apply<'_>, workflow: &str, growth: Growth) -> Result<(), ApplyError> {
    make_room_beside(apply, workflow, growth, Delta::default())
}

/// Like [`make_room`], with runs that the namespace's account does not have yet.
pub(super) fn make_room_beside(
    apply: &mut Apply<'_>,
    workflow: &str,
    growth: Growth,
    uncounted: Delta,
) -> Result<(), ApplyError> {
    if is_durable(apply) && apply.head.runs_bytes >= RUNS_BYTES_MAX {
        forget(apply, limit!(TURN_RUNS_MAX))?;
    }
    let full = || Reject::LimitReached { what: frozen::limit::ALL_JOURNALS.into(), limit: RUNS_BYTES_MAX };
    if apply.head.runs_bytes >= RUNS_BYTES_MAX {
        return Err(full().into());
    }
    let namespace = rows::namespace::account::namespace_of(&apply.rows, workflow)?;
    evict(apply, &namespace)?;
    rows::namespace::account::check_beside(&apply.rows, workflow, growth, uncounted)
}

/// Deletes a namespace's ended runs while it stores too much: calls before workflows, and the oldest first. Callers get
/// `RUN_KEPT_MIN` to fetch a result, so it refuses if the results of that time alone fill the quota.
fn evict(apply: &mut Apply<'_>, namespace: &str) -> Result<(), ApplyError> {
    let Some(max) = store::quota_of(&apply.rows, namespace)?.stored_bytes else { return Ok(()) };
    let latest = calendar::now(&apply.head).unwrap_or_default().0.saturating_sub(RUN_KEPT_MIN.as_millis() as u64);
    let mut used = rows::namespace::account::of_namespace(&apply.rows, namespace)?;
    let mut rows = 0;
    for is_call in [true, false] {
        let ended_at = |ended_at_ms| ChargedKey { namespace, is_call, ended_at_ms, run: 0 };
        // An ended workflow still has its state, which must go before new state is refused at nine tenths.
        while used.stored_bytes + used.ended_bytes > max / 10 * 8
            && rows < limit!(TURN_ENTRIES_MAX)
            && let Some(row) = CHARGED_RUNS.between(ended_at(0), ended_at(latest)).first(&apply.rows)?
        {
            let Some(mut run) = take_listed(apply, &row)? else { continue };
            rows += run.entries + run.kept_results + run.signal_keys.min(TURN_ENTRIES_MAX);
            remove(apply, &mut run)?;
            used = rows::namespace::account::of_namespace(&apply.rows, namespace)?;
        }
    }
    if used.ended_bytes > max {
        Err(store::exceeded(namespace, frozen::limit::ENDED_BYTES, "stored", used.ended_bytes, max).into())
    } else {
        Ok(())
    }
}

/// Handles up to `most` ended runs whose time has come, and returns their number.
pub(super) fn forget(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let mut handled = 0;
    for ends in ENDS {
        handled += forget_of(apply, ends, most - handled)?;
    }
    Ok(handled)
}

fn forget_of(apply: &mut Apply<'_>, ends: RunsByTime, most: usize) -> Result<usize, Fault> {
    let now = calendar::retention_now(&apply.head);
    let mut handled = 0;
    let mut rows = 0;
    while handled < most
        && let Some(oldest) = ends.all().first(&apply.rows)?
    {
        let is_crowded = is_crowded(&apply.head, ends);
        if !is_old(oldest.key()?, now) && !is_crowded || rows >= limit!(TURN_ENTRIES_MAX) {
            break;
        }
        handled += 1;
        let Some(mut run) = take_listed(apply, &oldest)? else { continue };
        if is_durable(apply) && !is_crowded {
            // The retention may have been raised since the end.
            oldest.slot.remove(&mut apply.rows)?;
            schedule(apply, &mut run)?;
            if !is_old(end_key(&run), now) {
                put(apply, &mut run)?;
                continue;
            }
        }
        rows += run.entries + run.kept_results + run.signal_keys.min(TURN_ENTRIES_MAX);
        remove(apply, &mut run)?;
    }
    Ok(handled)
}

/// Deletes a run that has ended, so that its id is free.
pub(super) fn delete(apply: &mut Apply<'_>, workflow: &str, id: &str) -> Result<ChangeRunReply, ApplyError> {
    match workflow::find(&apply.rows, workflow, id)? {
        None => return Err(missing(workflow, id).into()),
        Some(run) if !is_ended(&run) => {
            return conflict(frozen::run::not_ended(workflow, id));
        }
        Some(_) => {}
    }
    let Some(mut run) = take(apply, &RunKey::new(workflow, id))? else { return Err(missing(workflow, id).into()) };
    remove(apply, &mut run)?;
    Ok(ChangeRunReply { number: run.number, ..ChangeRunReply::default() })
}

fn remove(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    clear(apply, run)?;
    signal::forget_keys(apply, run)?;
    object::on_removed(apply, run)?;
    if rows::workflow::object::is_call(run) {
        apply.found.subtract(&mut apply.head.objects.get_or_insert_default().calls_ended, 1, &*run);
    }
    end_slot(run).remove(&mut apply.rows)?;
    RUNS.remove(&mut apply.rows, &RunKey::of(run))?;
    apply.found.subtract(&mut apply.head.runs_ended, 1, &*run);
    if rows::workflow::object::is_deployed(run) { object::release_name(apply, &run.workflow) } else { Ok(()) }
}
