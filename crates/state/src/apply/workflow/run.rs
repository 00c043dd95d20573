//! A run's row, journal and timers. A command [takes](take) a run, changes it, and [puts](put) it back.

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::RUN_ERROR_BYTES_MAX;
use cairn_model::proto::v1::{self, PendingCall, Run, RunEntry, run_entry};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::rules::workflow::{Bounds, is_ended, signals};
use cairn_model::time::{ClusterTime, WallTime};

use super::{kept, overflow, settings};
use crate::apply::namespace::account;
use crate::apply::{Apply, older};
use crate::rows::namespace::account::Delta;
use crate::rows::workflow::{index, object};
use crate::rows::{calendar, task};
use crate::schema::{EntryKey, RUN_ENTRIES, RUN_TIMERS, RUNS, RunKey, TimerKey};
use crate::storage::{Encoded, Key, OwnedRow, Slot};
use crate::wording::frozen;

pub(super) fn is_durable(apply: &Apply<'_>) -> bool {
    apply.has(format::DURABLE_RUNS)
}

pub(super) fn has_large_runs(apply: &Apply<'_>) -> bool {
    apply.has(format::LARGE_RUNS)
}

/// The largest value that the format allows, in bytes.
pub(super) fn value_max(apply: &Apply<'_>) -> usize {
    Bounds::of_format(apply.head.format).value
}

pub(super) fn missing(workflow: &str, id: &str) -> Reject {
    Reject::NotFound(frozen::noun::run(workflow, id))
}

/// Truncates a text to `RUN_ERROR_BYTES_MAX`.
pub(crate) fn short(text: &str) -> String {
    task::cut(text, RUN_ERROR_BYTES_MAX).into()
}

/// Loads a run and removes it from its indexes; [`put`] adds it again. Nothing else may load the run meanwhile.
pub(super) fn take(apply: &mut Apply<'_>, key: &RunKey) -> Result<Option<Run>, Fault> {
    let Some(run) = RUNS.get(&apply.rows, key)? else { return Ok(None) };
    for slot in index::of(&run, is_durable(apply)) {
        slot.remove(&mut apply.rows)?;
    }
    settings::count_stuck(apply, &run, -1)?;
    Ok(Some(run))
}

/// [Takes](take) the run that a row of an index names. A row that does not follow from its run is reported and dropped,
/// so that a sweep gets past it.
pub(super) fn take_listed<K: Key>(apply: &mut Apply<'_>, listing: &OwnedRow<K, RunKey>) -> Result<Option<Run>, Fault> {
    if let Some(mut run) = take(apply, &listing.value)? {
        if !apply.has(format::CONTAINMENT) || index::index_slots(&run, true).contains(&listing.slot) {
            return Ok(Some(run));
        }
        put(apply, &mut run)?;
    }
    drop_listing(apply, &listing.slot, &listing.value)?;
    Ok(None)
}

fn drop_listing(apply: &mut Apply<'_>, slot: &Slot<RunKey>, key: &RunKey) -> Result<(), Fault> {
    let table = slot.table;
    let subject = Subject::Run(key.workflow().into(), key.id().into());
    apply.found.report(subject, frozen::damage::listed_wrongly(table.name()));
    if !older::workflow::keeps_wrong_listing(apply, table) {
        slot.remove(&mut apply.rows)?;
    }
    Ok(())
}

/// Writes a run that is new, or was [taken](take).
pub(super) fn put(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    super::space::on_changed(apply, run)?;
    if run.state() != v1::RunState::Running {
        run.due_since_ms = 0;
    }
    apply.head.run_changes += 1;
    run.change = apply.head.run_changes;
    let key = RunKey::of(run);
    for slot in index::of(run, is_durable(apply)) {
        slot.put(&mut apply.rows, &key)?;
    }
    settings::count_stuck(apply, run, 1)?;
    RUNS.put(&mut apply.rows, &key, run)
}

/// Adds an entry to a run's journal, with the current time.
pub(super) fn append(apply: &mut Apply<'_>, run: &mut Run, entry: RunEntry) -> Result<(), Fault> {
    let at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let keeps_pause = has_large_runs(apply)
        && object::is_backing_off(run)
        && !matches!(entry.kind(), run_entry::Kind::Cancel | run_entry::Kind::End);
    let waits_for = if keeps_pause { std::mem::take(&mut run.waits_for) } else { String::new() };
    // The entry makes the handler run. A suspect says by itself when it does.
    run.idle &= !is_durable(apply) || run.losses > 0 || keeps_pause;
    let pending = run.pending.extract_if(.., |pending| pending.call == entry.call).last();
    let took_ms = entry.took_ms.max(since(apply, pending.map_or(0, |pending| pending.began_ms)));
    store(apply, run, &RunEntry { at_ms, took_ms: if is_durable(apply) { took_ms } else { 0 }, ..entry })?;
    run.waits_for = waits_for;
    Ok(())
}

/// The start of a call that begins now; 0 in the formats that do not store it.
pub(super) fn began_ms(apply: &Apply<'_>) -> u64 {
    if is_durable(apply) { calendar::now(&apply.head).unwrap_or_default().0 } else { 0 }
}

/// Milliseconds since the start of a call; 0 if that is not known.
pub(super) fn since(apply: &Apply<'_>, start_ms: u64) -> u64 {
    if start_ms == 0 { 0 } else { began_ms(apply).saturating_sub(start_ms) }
}

pub(super) fn store(apply: &mut Apply<'_>, run: &mut Run, entry: &RunEntry) -> Result<(), Fault> {
    let row = Encoded::new(entry);
    RUN_ENTRIES.at(EntryKey { run: run.number, position: run.entries }).put_encoded(&mut apply.rows, &row)?;
    run.entries += 1;
    run.waits_for.clear();
    // A reset and a restart store the journal anew, from its start.
    run.are_signals_closed = run.are_signals_closed && run.entries > 1 || signals::closes(entry);
    add_bytes(apply, run, row.len() as u64)
}

pub(super) fn add_bytes(apply: &mut Apply<'_>, run: &mut Run, bytes: u64) -> Result<(), Fault> {
    run.bytes += bytes;
    apply.head.runs_bytes += bytes;
    count_journal(apply, run, Delta::bytes(bytes))
}

pub(super) fn subtract_bytes(apply: &mut Apply<'_>, run: &mut Run, bytes: u64) -> Result<(), Fault> {
    apply.found.subtract(&mut apply.head.runs_bytes, bytes, &*run);
    count_journal(apply, run, -Delta::bytes(bytes))?;
    run.bytes = run.bytes.saturating_sub(bytes);
    Ok(())
}

fn count_journal(apply: &mut Apply<'_>, run: &Run, delta: Delta) -> Result<(), Fault> {
    match &*run.charged_to {
        _ if !is_ended(run) => account::add(apply, &run.workflow, delta),
        "" => Ok(()),
        namespace => account::add_to_namespace(apply, namespace, delta.ended()),
    }
}

/// Adds a result that comes from another run. It cannot wait, and a run may await a thousand, so one without space
/// becomes an error.
pub(super) fn append_result(apply: &mut Apply<'_>, run: &mut Run, mut entry: RunEntry) -> Result<(), Fault> {
    let ceiling = Bounds::of(run, apply.head.format).ceiling();
    let bytes = entry.value.len() + entry.error.len();
    if run.bytes >= ceiling && bytes > 0 && apply.has(format::CONTAINMENT) {
        entry.value.clear();
        entry.error = frozen::run::result_dropped(bytes, ceiling);
    }
    append(apply, run, entry)
}

/// Stores a pending call, in place of an earlier state of it.
pub(super) fn set_pending(run: &mut Run, pending: PendingCall) {
    match run.pending.binary_search_by_key(&pending.call, |other| other.call) {
        Ok(at) => run.pending[at] = PendingCall { began_ms: run.pending[at].began_ms, ..pending },
        Err(at) => run.pending.insert(at, pending),
    }
}

pub(super) fn count_pending(run: &Run, kind: run_entry::Kind) -> usize {
    run.pending.iter().filter(|pending| pending.kind() == kind).count()
}

/// Removes a run's journal.
pub(super) fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    overflow::clear_tasks(apply, run)?;
    for place in 0..run.entries {
        RUN_ENTRIES.remove(&mut apply.rows, EntryKey { run: run.number, position: place })?;
    }
    kept::clear(apply, run)?;
    run.unread_signals.clear();
    subtract_bytes(apply, run, run.bytes)?;
    run.charged_to.clear();
    run.entries = 0;
    Ok(())
}

/// The current steady calendar time, which timers use.
pub(super) fn steady(apply: &Apply<'_>) -> WallTime {
    calendar::steady_at(&apply.head, ClusterTime(apply.head.cluster_time_ms)).unwrap_or_default()
}

/// Starts the timer of a call.
pub(super) fn set_timer(apply: &mut Apply<'_>, run: &mut Run, call: u64, span_ms: u64) -> Result<(), Fault> {
    if run.timers.iter().any(|timer| timer.call == call) {
        return Ok(());
    }
    let due_ms = steady(apply).0.saturating_add(span_ms);
    add_timer(apply, run, v1::RunTimer { call, due_ms, began_ms: began_ms(apply) })
}

pub(super) fn add_timer(apply: &mut Apply<'_>, run: &mut Run, timer: v1::RunTimer) -> Result<(), Fault> {
    run.timers.push(timer);
    RUN_TIMERS.put(&mut apply.rows, TimerKey::of(run.number, &timer), &RunKey::of(run))
}

/// Removes the pending timers of a run's calls from number `first` on.
pub(super) fn clear_timers(apply: &mut Apply<'_>, run: &mut Run, first: u64) -> Result<(), Fault> {
    for timer in run.timers.extract_if(.., |timer| timer.call >= first) {
        RUN_TIMERS.remove(&mut apply.rows, TimerKey::of(run.number, &timer))?;
    }
    Ok(())
}

/// Derives the key of a run that `run` starts from its own key, its generation and the call, so it differs for each
/// call.
pub(super) fn derived_key(run: &Run, call: u64) -> Bytes {
    if run.salt == 0 { key_with(run, call, b"") } else { key_with(run, call, &run.salt.to_be_bytes()) }
}

/// A key that follows from a run's own, its generation, a call and `more`.
pub(super) fn key_with(run: &Run, call: u64, more: &[u8]) -> Bytes {
    let seed = [&run.key[..], &run.generation.to_be_bytes(), &call.to_be_bytes(), more].concat();
    xxhash_rust::xxh3::xxh3_128(&seed).to_be_bytes().to_vec().into()
}
