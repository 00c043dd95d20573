//! Workflows and durable objects in older formats.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{RUN_TIMERS_MAX, WAITERS_MAX};
use cairn_model::proto::v1::run_entry::Kind;
use cairn_model::proto::v1::{InvocationRow, Run, RunEnd, RunEntry, RunState, WorkflowRow};
use cairn_model::rules::format;
use cairn_model::rules::workflow::is_ended;
use cairn_model::table::Table;
use cairn_model::wire::Wire as _;

use crate::apply::Apply;
use crate::apply::workflow::object::is_waiting;
use crate::apply::workflow::run::short;
use crate::apply::workflow::{count_stuck, dispatch, write_settings};
use crate::error::{ApplyError, limit_reached};
use crate::rows::workflow::object::results::{INDEX_BYTES, row};
use crate::rows::workflow::{index, object};
use crate::schema::{
    EntryKey, IDEMPOTENCY_KEYS, INVOCATIONS, KEPT_RESULTS, RUN_ENTRIES, RUNS, RunKey, STUCK_RUNS, Topic, TopicRef,
    UNANSWERED, WAITERS, WaiterKey,
};
use crate::wording::frozen;

/// Before format 9 a run's key derives from the digest in the middle of the entry, which depends on the order of all writes.
pub(crate) fn digest_for_key(apply: &Apply<'_>) -> Option<u64> {
    (!apply.has(format::STABLE_RUN_KEYS)).then(|| apply.rows.digest())
}

/// Before format 8 each waiting call counts against a limit, also those of one run.
pub(crate) fn wait(apply: &mut Apply<'_>, topic: &Topic, run: &Run, call: u64) -> Result<(), ApplyError> {
    let mut live = 0;
    let mut rest = WAITERS.under(TopicRef(topic));
    while live < WAITERS_MAX
        && let Some(waiter) = rest.first(&apply.rows)?
    {
        let key = waiter.key()?;
        if is_waiting(&apply.rows, key, &waiter.value)? {
            live += 1;
        } else {
            waiter.slot.remove(&mut apply.rows)?;
        }
        rest = WAITERS.under(TopicRef(topic)).after(key);
    }
    if UNANSWERED.contains(&apply.rows, topic)? || live >= WAITERS_MAX {
        return limit_reached(frozen::limit::WAITERS, WAITERS_MAX as u64);
    }
    let key = WaiterKey { topic: TopicRef(topic), run: run.number, call };
    Ok(WAITERS.put(&mut apply.rows, key, &RunKey::of(run))?)
}

/// Before format 8 a journal has only the start of a failure's text, and does not say that there was none.
pub(crate) fn failure(apply: &Apply<'_>, entry: RunEntry) -> RunEntry {
    if apply.has(format::LARGE_RUNS) { entry } else { RunEntry { error: short(&entry.error), is_void: false, ..entry } }
}

/// Before format 8 a stuck run keeps its place under its workflow's limit, so it goes on at once.
pub(crate) fn resume(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    run.set_state(RunState::Running);
    dispatch::place(apply, run)
}

/// The entries that a restarting run's host lists as unused. Before format 8 a position may be listed twice, or be one
/// that the handler has not seen. Before format 7 a cancellation that it has seen is dropped.
pub(crate) fn unused_entries(apply: &Apply<'_>, run: &Run, end: &RunEnd) -> Result<Vec<RunEntry>, Fault> {
    let is_kept = |entry: &RunEntry| {
        entry.kind() == Kind::Signal || entry.kind() == Kind::Cancel && apply.has(format::DURABLE_RUNS)
    };
    let mut entries = Vec::new();
    for position in end.unused.iter().copied() {
        entries.extend(RUN_ENTRIES.get(&apply.rows, EntryKey { run: run.number, position })?.filter(is_kept));
    }
    Ok(entries)
}

/// Before format 10 a restart upgrades a run to the `newest` version that was ever served, if no host is live.
pub(crate) fn version_without_host(apply: &Apply<'_>, newest: Option<u32>) -> Option<u32> {
    if apply.has(format::VERSION_GATE) { None } else { newest }
}

/// Before format 8 a deployment's run has a limit on its sleeps.
pub(crate) fn refusal_of_sleep(apply: &Apply<'_>, run: &Run) -> Option<Reject> {
    if apply.has(format::LARGE_RUNS) || run.timers.len() < RUN_TIMERS_MAX {
        return None;
    }
    Some(Reject::LimitReached { what: frozen::limit::SLEEPS.into(), limit: RUN_TIMERS_MAX as u64 })
}

/// Before format 8 a wrong row stays in most indexes. Released members stop at such a row of the other three.
pub(crate) fn keeps_wrong_listing(apply: &Apply<'_>, table: Table) -> bool {
    !apply.has(format::CONTAINMENT) && !matches!(table, Table::RunEnds | Table::CallEnds | Table::Objects)
}

/// Builds the counters and indexes of format 7 for the runs of earlier formats.
pub(super) fn index_runs(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut live = BTreeMap::<String, u64>::new();
    let mut listings = Vec::new();
    RUNS.all().each(&apply.rows, |run| {
        for slot in index::of(&run, true) {
            // The earlier formats have the other tables already.
            if slot.table == Table::RunIndexes {
                listings.push((slot, RunKey::of(&run)));
            }
        }
        *live.entry(run.workflow.clone()).or_default() += u64::from(!is_ended(&run));
        Ok(ControlFlow::Continue(()))
    })?;
    for (slot, key) in listings {
        slot.put(&mut apply.rows, &key)?;
    }
    for (name, admitted) in live {
        write_settings(apply, &WorkflowRow { name, admitted, ..WorkflowRow::default() })?;
    }
    Ok(())
}

/// Counts the runs that became stuck before format 8.
pub(super) fn count_stuck_runs(apply: &mut Apply<'_>) -> Result<(), Fault> {
    for key in STUCK_RUNS.all().values(&apply.rows)? {
        let run = RUNS.get(&apply.rows, &key)?;
        count_stuck(apply, &run.unwrap_or_default(), 1)?;
    }
    Ok(())
}

/// Before format 8, a child that a run started after a reset could take the id of an earlier call, and so overwrite its
/// result. This gives each such idempotency key a failure as its result, so that its call is still not repeated.
pub(super) fn fail_overwritten_results(apply: &mut Apply<'_>) -> Result<(), Fault> {
    let mut lost = Vec::new();
    let mut bytes = 0;
    KEPT_RESULTS.all().for_each(&apply.rows, |listing| {
        match row(&apply.rows, &listing.value()?)? {
            Some(row) if row.outcome.is_some() => bytes += row.encoded_len() as u64 + INDEX_BYTES,
            _ => lost.push(listing.key()?),
        }
        Ok(())
    })?;
    let outcome = Some(object::failure(410, frozen::object::RESULT_OVERWRITTEN));
    let row = InvocationRow { outcome, ..InvocationRow::default() };
    for key in lost {
        // The hash of the key serves as a new id.
        let id = &key.once;
        KEPT_RESULTS.put(&mut apply.rows, key, id)?;
        IDEMPOTENCY_KEYS.put(&mut apply.rows, key.once, id)?;
        INVOCATIONS.put(&mut apply.rows, id, &row)?;
        bytes += row.encoded_len() as u64 + INDEX_BYTES;
    }
    if let Some(counters) = &mut apply.head.objects {
        counters.results_bytes = bytes;
    }
    Ok(())
}
