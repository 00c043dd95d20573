//! Runs: durable executions of handlers that users wrote.
//!
//! ```text
//!   start ──► running: queued ──► unassigned ◄──► assigned ──(handler ends)──► succeeded, failed, cancelled ──► deleted
//!                                      ▲             │                                    │
//!                                      ├─(retry)── stuck ◄──(replay fails, quarantine)    │
//!                                      └─────────────────────(reset)──────────────────────┘
//! ```
//!
//! A run's state is its journal: input, results, signals and timers in log order. The workflow host passes the entries
//! to the handler one by one, so that every replay sees the same order. Each record from a host carries the fencing
//! token of the assignment and a sequence number: records of an earlier host are ignored, and duplicates are detected.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | a run's row and journal, and its end |
//! | `index` | the indexes that follow from a run's row |
//! | `overflow` | the timers and children that a run's row does not list |
//! | `check` | the invariants of these rows |
//! | `query` | reads |
//! | `change`, `signal`, `cancel`, `pause`, `reset` | user commands |
//! | `settings` | each workflow's row: its limit of concurrent runs, and its retention |
//! | `space` | runs that wait for their quota of stored bytes |
//! | `retention` | deleting ended runs |
//! | `host` | workflow hosts, their leases, and the assignment of runs |
//! | `quarantine` | which run is to blame for lost hosts |
//! | `turn` | the work that becomes due with time |
//! | `record` | the records that workflow hosts report for their runs |
//! | `effect` | the records that change more than the run: keys, tasks and other runs |
//! | `object` | runs that are calls of handlers: durable objects, and deployments |

mod cancel;
mod change;
pub(crate) mod check;
mod effect;
mod host;
mod index;
pub mod object;
mod overflow;
mod pause;
mod quarantine;
mod query;
mod record;
mod reset;
mod retention;
mod settings;
mod signal;
mod space;
mod turn;

use std::ops::ControlFlow;

use bytes::Bytes;
use cairn_model::error::{Fault, Reject};
use cairn_model::limits::RUN_ERROR_BYTES_MAX;
use cairn_model::proto::v1::{self, PendingCall, Run, RunEntry, RunState, run_entry};
use cairn_model::rules::auth::{DASHBOARD_ROLE, Rights};
use cairn_model::rules::workflow::{Bounds, child_call_name};
pub use cairn_model::rules::workflow::{
    PROTOCOL, add_origin, check_change, check_host, check_records, is_ended, parse_state, path, paths, state_name,
};
use cairn_model::table::{Read, Table};
use cairn_model::time::{ClusterTime, WallTime};

pub(crate) use self::cancel::cancel_for_job;
pub(crate) use self::change::{change, start_for_job};
pub(crate) use self::effect::on_task_ended;
pub(crate) use self::host::keep_host;
pub use self::query::{Counts, Indexed, changed, counts, entries, entry, get, has_host, indexed, list, runs_of};
pub(crate) use self::record::record;
pub(crate) use self::settings::{configure, count_all_stuck, migrate};
pub(crate) use self::turn::turn;
pub use self::turn::{is_due, next_due};
use crate::damage::Subject;
use crate::machine::Apply;
use crate::namespace::account::{self, Delta};
use crate::schema::{EntryKey, RUN_ENTRIES, RUN_TIMERS, RUNS, RunKey, TimerKey, WorkflowVersion};
use crate::table::{Encoded, Key, OwnedRow, Proto, Range, Slot};
use crate::{calendar, format, job, task};

/// The version that a run's host must serve.
fn served_by(run: &Run) -> WorkflowVersion<'_> {
    if object::is_deployed(run) {
        WorkflowVersion { workflow: object::DEPLOYED, protocol: PROTOCOL, number: 0 }
    } else {
        WorkflowVersion { workflow: &run.workflow, protocol: run.protocol, number: run.version }
    }
}

fn is_durable(apply: &Apply<'_>) -> bool {
    apply.has(format::DURABLE_RUNS)
}

fn has_large_runs(apply: &Apply<'_>) -> bool {
    apply.has(format::LARGE_RUNS)
}

/// The largest value that the format allows, in bytes.
fn value_max(apply: &Apply<'_>) -> usize {
    Bounds::of_format(apply.head.format).value
}

fn missing(workflow: &str, id: &str) -> Reject {
    Reject::NotFound(format!("run {workflow}/{id}"))
}

/// Truncates a text to `RUN_ERROR_BYTES_MAX`.
fn short(text: &str) -> String {
    task::cut(text, RUN_ERROR_BYTES_MAX).into()
}

/// Looks up a run.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, workflow: &str, id: &str) -> Result<Option<Run>, Fault> {
    RUNS.get(rows, &RunKey::new(workflow, id))
}

/// Whether a run has failed, and operators are told. A call's error is an answer to its caller, as "not found" is.
fn is_reported_failure(run: &Run) -> bool {
    run.state() == RunState::Failed && !object::is_call(run)
}

/// Whether the caller may see a run.
pub fn may_view(rights: Rights<'_>, workflow: &str, id: &str) -> bool {
    rights.holds(DASHBOARD_ROLE) || rights.read(&path(workflow, id), b"").is_ok()
}

/// Loads a run and removes it from its indexes; [`put`] adds it again. Nothing else may load the run meanwhile.
fn take(apply: &mut Apply<'_>, key: &RunKey) -> Result<Option<Run>, Fault> {
    let Some(run) = RUNS.get(&apply.rows, key)? else { return Ok(None) };
    for slot in index::of(&run, is_durable(apply)) {
        slot.remove(&mut apply.rows)?;
    }
    settings::count_stuck(apply, &run, -1)?;
    Ok(Some(run))
}

/// [Takes](take) the run that a row of an index names. A row that does not follow from its run is reported and dropped,
/// so that a sweep gets past it.
fn take_listed<K: Key>(apply: &mut Apply<'_>, listing: &OwnedRow<K, RunKey>) -> Result<Option<Run>, Fault> {
    if let Some(mut run) = take(apply, &listing.value)? {
        if !apply.has(format::CONTAINMENT) || check::index_slots(&run, true).contains(&listing.slot) {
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
    apply.found.report(subject, format!("the table {:?} lists it wrongly", table.name()));
    // Released members stop at such a row of these tables, and keep one of the others.
    if apply.has(format::CONTAINMENT) || matches!(table, Table::RunEnds | Table::CallEnds | Table::Objects) {
        slot.remove(&mut apply.rows)?;
    }
    Ok(())
}

/// Writes a run that is new, or was [taken](take).
fn put(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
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
fn append(apply: &mut Apply<'_>, run: &mut Run, entry: RunEntry) -> Result<(), Fault> {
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
fn began_ms(apply: &Apply<'_>) -> u64 {
    if is_durable(apply) { calendar::now(&apply.head).unwrap_or_default().0 } else { 0 }
}

/// Milliseconds since the start of a call; 0 if that is not known.
fn since(apply: &Apply<'_>, start_ms: u64) -> u64 {
    if start_ms == 0 { 0 } else { began_ms(apply).saturating_sub(start_ms) }
}

fn store(apply: &mut Apply<'_>, run: &mut Run, entry: &RunEntry) -> Result<(), Fault> {
    let row = Encoded::new(entry);
    RUN_ENTRIES.at(EntryKey { run: run.number, position: run.entries }).put_encoded(&mut apply.rows, &row)?;
    run.entries += 1;
    run.waits_for.clear();
    run.bytes += row.len() as u64;
    apply.head.runs_bytes += row.len() as u64;
    count_journal(apply, run, Delta::bytes(row.len() as u64))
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
fn append_result(apply: &mut Apply<'_>, run: &mut Run, mut entry: RunEntry) -> Result<(), Fault> {
    let ceiling = Bounds::of(run, apply.head.format).ceiling();
    let bytes = entry.value.len() + entry.error.len();
    if run.bytes >= ceiling && bytes > 0 && apply.has(format::CONTAINMENT) {
        entry.value.clear();
        entry.error = format!("a result of {bytes} bytes was dropped: the journal has over {ceiling} bytes");
    }
    append(apply, run, entry)
}

/// Whether a run's journal has such an entry from position `from` on.
fn has_entry(rows: &impl Read, run: &Run, from: u64, is_it: impl Fn(&RunEntry) -> bool) -> Result<bool, Fault> {
    let mut is_found = false;
    journal_from(run, from).each(rows, |entry| {
        is_found = is_it(&entry);
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_found)
}

fn journal_from(run: &Run, position: u64) -> Range<EntryKey, Proto<RunEntry>> {
    RUN_ENTRIES.between(EntryKey { run: run.number, position }, EntryKey { run: run.number, position: u64::MAX })
}

/// The entries of a run's journal from position `from` on.
fn tail(rows: &impl Read, run: &Run, from: u64) -> Result<Vec<RunEntry>, Fault> {
    journal_from(run, from).values(rows)
}

/// Stores a pending call, in place of an earlier state of it.
fn set_pending(run: &mut Run, pending: PendingCall) {
    match run.pending.binary_search_by_key(&pending.call, |other| other.call) {
        Ok(at) => run.pending[at] = PendingCall { began_ms: run.pending[at].began_ms, ..pending },
        Err(at) => run.pending.insert(at, pending),
    }
}

fn count_pending(run: &Run, kind: run_entry::Kind) -> usize {
    run.pending.iter().filter(|pending| pending.kind() == kind).count()
}

/// Removes a run's journal.
fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    overflow::clear_tasks(apply, run)?;
    for place in 0..run.entries {
        RUN_ENTRIES.remove(&mut apply.rows, EntryKey { run: run.number, position: place })?;
    }
    apply.found.subtract(&mut apply.head.runs_bytes, run.bytes, &*run);
    count_journal(apply, run, -Delta::bytes(run.bytes))?;
    run.charged_to.clear();
    (run.entries, run.bytes) = (0, 0);
    Ok(())
}

/// The current steady calendar time, which timers use.
fn steady(apply: &Apply<'_>) -> WallTime {
    calendar::steady_at(&apply.head, ClusterTime(apply.head.cluster_time_ms)).unwrap_or_default()
}

/// Starts the timer of a call.
fn set_timer(apply: &mut Apply<'_>, run: &mut Run, call: u64, span_ms: u64) -> Result<(), Fault> {
    if run.timers.iter().any(|timer| timer.call == call) {
        return Ok(());
    }
    let due_ms = steady(apply).0.saturating_add(span_ms);
    add_timer(apply, run, v1::RunTimer { call, due_ms, began_ms: began_ms(apply) })
}

fn add_timer(apply: &mut Apply<'_>, run: &mut Run, timer: v1::RunTimer) -> Result<(), Fault> {
    run.timers.push(timer);
    RUN_TIMERS.put(&mut apply.rows, TimerKey::of(run.number, &timer), &RunKey::of(run))
}

/// Removes the pending timers of a run's calls from number `first` on.
fn clear_timers(apply: &mut Apply<'_>, run: &mut Run, first: u64) -> Result<(), Fault> {
    for timer in run.timers.extract_if(.., |timer| timer.call >= first) {
        RUN_TIMERS.remove(&mut apply.rows, TimerKey::of(run.number, &timer))?;
    }
    Ok(())
}

/// Ends a run, and tells the parent or the job that waits for it.
fn end(apply: &mut Apply<'_>, run: &mut Run, state: RunState, entry: RunEntry) -> Result<(), Fault> {
    let value = entry.value.clone();
    let error = entry.error.clone();
    append(apply, run, RunEntry { kind: run_entry::Kind::End.into(), ..entry.clone() })?;
    clear_timers(apply, run, 0)?;
    run.set_state(state);
    run.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    (run.waits_for, run.trouble, run.blocked) = Default::default();
    run.children.clear();
    run.is_paused = false;
    run.lacking_bytes = 0;
    overflow::clear(apply, run)?;
    // A reset must not submit these again.
    run.pending.retain(|pending| pending.task > 0);
    settings::on_ended(apply, run)?;
    object::on_ended(apply, run, &entry)?;
    // The job may start a run, which may evict ended ones. This one is taken, and must not be among them yet.
    if let Some(job) = run.job.take() {
        job::on_workflow_ended(apply, &job, run)?;
    }
    retention::keep(apply, run)?;
    let Some(parent) = run.parent.take() else { return Ok(()) };
    overflow::forget_child(apply, parent.number, run)?;
    let name = parent.name.unwrap_or_default();
    let Some(mut waiting) = take(apply, &RunKey::new(&name.workflow, &name.id))? else { return Ok(()) };
    if waiting.number == parent.number && !is_ended(&waiting) {
        let listed = waiting.children.len();
        waiting.children.retain(|child| (&child.workflow, &child.id) != (&run.workflow, &run.id));
        // A parent that was reset has to ask again.
        let is_awaited = parent.call > 0 && waiting.children.len() < listed || !is_durable(apply);
        if waiting.generation == parent.generation && is_awaited {
            let kind = run_entry::Kind::Child.into();
            let name = child_call_name(&run.workflow, &run.id);
            let is_cancelled = waiting.protocol > 0 && waiting.cancelled && state == RunState::Cancelled;
            let entry = RunEntry { kind, call: parent.call, name, value, error, is_cancelled, ..RunEntry::default() };
            append_result(apply, &mut waiting, entry)?;
        }
    }
    put(apply, &mut waiting)
}

/// Derives the key of a run that `run` starts from its own key, its generation and the call, so it differs for each
/// call.
fn derived_key(run: &Run, call: u64) -> Bytes {
    let seed = [&run.key[..], &run.generation.to_be_bytes(), &call.to_be_bytes()].concat();
    xxhash_rust::xxh3::xxh3_128(&seed).to_be_bytes().to_vec().into()
}
