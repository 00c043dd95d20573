//! Invocation ids, the results that are kept under idempotency keys, and the runs that wait for a result or a promise.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{RESULTS_BYTES_MAX, RUN_CHILDREN_MAX, RUN_COMMAND_BYTES_MAX, WAITERS_MAX};
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{CallOutcome, InvocationRow, PendingCall, Run, RunEntry, RunName, RunState};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::workflow::is_ended;
use cairn_model::rules::workflow::object::{id_of, is_deployed};
use cairn_model::table::Read;
use cairn_model::wire::Wire as _;

use super::{counters_mut, entry_of};
use crate::apply::namespace::account;
use crate::apply::workflow::overflow;
use crate::apply::workflow::run::{append_result, has_large_runs, put, take};
use crate::apply::{Apply, older};
use crate::error::{ApplyError, limit_reached};
use crate::rows::calendar;
use crate::rows::namespace::account::Delta;
use crate::rows::workflow::find;
use crate::rows::workflow::object::results::{INDEX_BYTES, expired, row, row_of};
use crate::rows::workflow::object::{self, counters};
use crate::schema::{
    IDEMPOTENCY_KEYS, INVOCATIONS, KEPT_RESULTS, KeptResultKey, RUNS, RunKey, Topic, TopicRef, UNANSWERED,
    UNANSWERED_OUTCOMES, WAITERS, WaiterKey,
};
use crate::storage::{OwnedRow, Range};
use crate::wording::frozen;

/// Refuses a new idempotency key while the results are at their bound. None is dropped early: its call would repeat.
pub(super) fn check_room(apply: &Apply<'_>) -> Result<(), Reject> {
    if counters(&apply.head).results_bytes >= RESULTS_BYTES_MAX {
        Err(Reject::LimitReached { what: frozen::limit::RESULT_BYTES.into(), limit: RESULTS_BYTES_MAX })
    } else {
        Ok(())
    }
}

/// Makes a new run known by its invocation id and its idempotency key.
pub(super) fn register(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    let (row, once) = row_of(run);
    INVOCATIONS.put(&mut apply.rows, &run.key, &row)?;
    if let Some(once) = once {
        IDEMPOTENCY_KEYS.put(&mut apply.rows, once, &run.key)?;
    }
    Ok(())
}

/// Keeps the result of a run that has an idempotency key.
pub(super) fn keep(apply: &mut Apply<'_>, run: &Run, outcome: &CallOutcome) -> Result<(), Fault> {
    let (row, Some(once)) = row_of(run) else { return Ok(()) };
    let row = InvocationRow { outcome: Some(outcome.clone()), ..row };
    let bytes = row.encoded_len() as u64 + INDEX_BYTES;
    let kept_ms = run.invocation.as_ref().map_or(0, |it| it.idempotency_ms);
    let until_ms = calendar::retention_now(&apply.head).0 + kept_ms;
    // Before format 8 the counter may have wrapped.
    counters_mut(apply).results_bytes = counters(&apply.head).results_bytes.wrapping_add(bytes);
    account::add(apply, &run.workflow, Delta::bytes(bytes))?;
    INVOCATIONS.put(&mut apply.rows, &run.key, &row)?;
    KEPT_RESULTS.put(&mut apply.rows, KeptResultKey { until_ms, once }, &run.key)
}

/// Forgets the invocation id of a run that is deleted, unless its result is kept.
pub(super) fn unregister(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    if row(&apply.rows, &run.key)?.is_some_and(|row| row.outcome.is_none()) {
        INVOCATIONS.remove(&mut apply.rows, &run.key)?;
    }
    Ok(())
}

/// Forgets up to `most` idempotency keys whose time has come, and returns their number.
pub(crate) fn forget_results(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let due = expired(calendar::retention_now(&apply.head)).take(&apply.rows, most)?;
    for listing @ OwnedRow { value: id, .. } in &due {
        sometimes!("an idempotency key was forgotten");

        listing.slot.remove(&mut apply.rows)?;
        IDEMPOTENCY_KEYS.remove(&mut apply.rows, listing.key()?.once)?;
        let Some(kept) = row(&apply.rows, id)? else {
            apply.found.report(Subject::Indexes, frozen::damage::result_lost(id_of(id)));
            continue;
        };
        let bytes = kept.encoded_len() as u64 + INDEX_BYTES;
        apply.found.subtract(&mut apply.head.objects.get_or_insert_default().results_bytes, bytes, Subject::Indexes);
        account::add(apply, &kept.workflow, -Delta::bytes(bytes))?;
        if find(&apply.rows, &kept.workflow, &kept.id)?.is_some() {
            let row = InvocationRow { outcome: None, ..kept };
            INVOCATIONS.put(&mut apply.rows, id, &row)?;
        } else {
            INVOCATIONS.remove(&mut apply.rows, id)?;
        }
    }
    Ok(due.len())
}

/// Has a run's call answered with the outcome of a topic.
pub(super) fn wait(apply: &mut Apply<'_>, topic: &Topic, run: &Run, call: u64) -> Result<(), ApplyError> {
    if !has_large_runs(apply) {
        return older::workflow::wait(apply, topic, run, call);
    }
    let own = RunKey::of(run);
    // There is no limit, so this only prunes. An SDK's loop may wait thousands of times, and counts once.
    let mut live = 0;
    let mut rest = WAITERS.under(TopicRef(topic));
    while live < WAITERS_MAX
        && let Some(waiter) = rest.first(&apply.rows)?
    {
        let mut key = waiter.key()?;
        if !is_waiting(&apply.rows, key, &waiter.value)? {
            waiter.slot.remove(&mut apply.rows)?;
        } else if waiter.value == own && is_deployed(run) {
            break;
        } else {
            live += 1;
            if waiter.value != own {
                // Skip the other calls of that run.
                key.call = u64::MAX;
            }
        }
        rest = WAITERS.under(TopicRef(topic)).after(key);
    }
    // A promise that was deleted since must not give a new waiter its old value.
    if UNANSWERED.contains(&apply.rows, topic)? {
        return limit_reached(frozen::limit::WAITERS, WAITERS_MAX as u64);
    }
    Ok(WAITERS.put(&mut apply.rows, WaiterKey { topic: TopicRef(topic), run: run.number, call }, &own)?)
}

/// The calls of a run that wait for a topic, up to `RUN_CHILDREN_MAX`.
pub(super) fn calls_for(rows: &impl Read, topic: &[u8], run: &Run) -> Result<Vec<u64>, Fault> {
    let own = waits_of(topic, run).take(rows, RUN_CHILDREN_MAX)?;
    own.iter().map(|waiter| Ok(waiter.key()?.call)).collect()
}

/// The rows by which a run waits for a topic.
fn waits_of(topic: &[u8], run: &Run) -> Range<WaiterKey<'static>, RunKey> {
    let key = |call| WaiterKey { topic: TopicRef(topic), run: run.number, call };
    WAITERS.between(key(0), key(u64::MAX))
}

/// A Rust handler has dropped a call, which is not among the run's pending ones any more. Returns the invocation that it
/// has waited for, unless another call still does.
pub(crate) fn stop_awaiting(
    apply: &mut Apply<'_>,
    run: &mut Run,
    dropped: &PendingCall,
) -> Result<Option<RunName>, Fault> {
    let topic = &dropped.topic;
    let is_last = run.pending.iter().all(|other| other.topic != topic);
    let callee = row(&apply.rows, topic)?
        .map(|it| RunName { workflow: it.workflow, id: it.id })
        .filter(|it| is_last && run.children.contains(it));
    // A child's end finds its caller by this row.
    if callee.is_none() {
        WAITERS.remove(&mut apply.rows, WaiterKey { topic: TopicRef(topic), run: run.number, call: dropped.call })?;
    }
    run.promises.retain(|other| !is_last || other != topic);
    Ok(callee)
}

/// Whether a waiter's row still holds. Its run may have ended, restarted or been reset since.
pub(crate) fn is_waiting(rows: &impl Read, waiter: WaiterKey<'_>, key: &RunKey) -> Result<bool, Fault> {
    let Some(run) = RUNS.get(rows, key)? else { return Ok(false) };
    if run.number != waiter.run || is_ended(&run) {
        return Ok(false);
    }
    // Only the row of a Rust handler's run lists its pending calls.
    Ok(is_deployed(&run) || run.pending.iter().any(|it| it.call == waiter.call && it.topic == waiter.topic.0))
}

/// Answers the calls that wait for a topic. `ended` is the run whose result that is; it is taken, and no other is.
///
/// One command answers up to [`WAITERS_MAX`] runs, and leaves the others to [`answer_more`].
pub(super) fn answer_waiters(
    apply: &mut Apply<'_>,
    topic: &[u8],
    outcome: &CallOutcome,
    ended: Option<&Run>,
) -> Result<(), Fault> {
    if UNANSWERED.contains(&apply.rows, topic)? {
        // All waiters are those of an earlier promise with this name.
        return Ok(());
    }
    let mut rest = WAITERS.under(TopicRef(topic));
    let copies_max = (WAITERS_MAX * RUN_COMMAND_BYTES_MAX / outcome.encoded_len().max(1)).clamp(1, WAITERS_MAX);
    // The number of the last deployment's run that got a copy, and that entry's position. A run's waits are adjacent.
    let mut copied = None;
    let mut copies = 0;
    while let Some(waiter) = rest.first(&apply.rows)? {
        let key @ WaiterKey { run: number, call, .. } = waiter.key()?;
        rest = WAITERS.under(TopicRef(topic)).after(key);
        let same_as = copied.filter(|(run, _)| *run == number).map_or(0, |(_, position)| position);
        copies += usize::from(same_as == 0);
        if copies > copies_max && has_large_runs(apply) {
            UNANSWERED.put(&mut apply.rows, topic, ended.unwrap_or(&Run::default()))?;
            return UNANSWERED_OUTCOMES.put(&mut apply.rows, topic, outcome);
        }
        let outcome = if same_as == 0 { outcome } else { &CallOutcome::default() };
        waiter.slot.remove(&mut apply.rows)?;
        if let Some(ended) = ended {
            overflow::forget_child(apply, number, ended)?;
            if RunKey::of(ended) == waiter.value {
                // The run has waited for itself, and is taken already.
                continue;
            }
        }
        if !is_waiting(&apply.rows, key, &waiter.value)? {
            continue;
        }
        let Some(mut run) = take(apply, &waiter.value)? else { continue };
        run.children.retain(|child| ended.is_none_or(|it| (&it.workflow, &it.id) != (&child.workflow, &child.id)));
        if has_large_runs(apply) {
            overflow::forget_promise(apply, &mut run, topic)?;
            if same_as == 0 && is_deployed(&run) {
                copied = Some((number, run.entries));
            }
        }
        let name = run.pending.iter().find(|it| it.call == call).map(|it| it.name.clone()).unwrap_or_default();
        let is_cancelled = run.cancelled && ended.is_some_and(|ended| ended.state() == RunState::Cancelled);
        append_result(
            apply,
            &mut run,
            RunEntry { name, is_cancelled, same_as, ..entry_of(apply, Kind::Answer, call, outcome) },
        )?;
        put(apply, &mut run)?;
    }
    Ok(())
}

/// Answers further waiters of one topic, unless `most` is 0. Returns the number of topics.
pub(crate) fn answer_more(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    if most == 0 {
        return Ok(0);
    }
    let Some(unanswered) = UNANSWERED.all().first(&apply.rows)? else { return Ok(0) };
    let topic = unanswered.key()?;
    let ended = if unanswered.value.number > 0 { Some(&unanswered.value) } else { None };
    let outcome = UNANSWERED_OUTCOMES.get(&apply.rows, topic)?;
    let outcome = outcome.unwrap_or_else(|| object::failure(410, frozen::object::RESULT_LOST));
    unanswered.slot.remove(&mut apply.rows)?;
    UNANSWERED_OUTCOMES.remove(&mut apply.rows, topic)?;
    answer_waiters(apply, topic, &outcome, ended)?;
    Ok(1)
}

/// Removes the rows of waiters whose promise will not be completed.
pub(crate) fn stop_waiting(apply: &mut Apply<'_>, topic: &[u8], run: &Run) -> Result<(), Fault> {
    waits_of(topic, run).clear(&mut apply.rows).map(drop)
}
