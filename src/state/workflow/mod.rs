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
//! | `query` | reads |
//! | `change`, `signal`, `cancel`, `reset` | user commands |
//! | `settings` | each workflow's row: its limit of concurrent runs, and its retention |
//! | `retention` | deleting ended runs |
//! | `host` | workflow hosts, their leases, and the assignment of runs |
//! | `quarantine` | which run is to blame for lost hosts |
//! | `turn` | the work that becomes due with time |
//! | `record` | the records that workflow hosts report for their runs |
//! | `effect` | the records that change more than the run: keys, tasks and other runs |
//! | `object` | runs that are calls of handlers: durable objects, and deployments |

mod cancel;
mod change;
mod effect;
mod host;
mod index;
pub(crate) mod object;
mod quarantine;
mod query;
mod record;
mod reset;
mod retention;
mod settings;
mod signal;
mod turn;

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;

pub(super) use cancel::cancel_for_job;
pub use change::check_change;
pub(super) use change::{change, check_start, start_for_job};
pub(super) use effect::on_task_ended;
pub use host::check_host;
pub(super) use host::keep_host;
pub(crate) use quarantine::is_on_trial;
pub(crate) use query::{Counts, Indexed, counts, entry, indexed, matches, range_of};
pub use query::{changed, entries, get, has_host, list};
pub use record::check_records;
pub(crate) use record::needs_protocol;
pub(super) use record::record;
pub(super) use settings::{check_settings, configure, migrate};
pub(super) use turn::turn;
pub use turn::{is_due, next_due};

use super::machine::Apply;
use super::table::{self, KeyRange, Read, Table, number_key};
use super::{calendar, format, job, task};
use crate::error::{Fault, Reject};
use crate::limits::{RUN_ERROR_BYTES_MAX, RUN_ID_BYTES_MAX, RUN_VALUE_BYTES_MAX, WORKFLOW_NAME_BYTES_MAX};
use crate::proto::v1::{self, PendingCall, Run, RunEntry, RunState, run_entry};
use crate::time::{ClusterTime, WallTime};

/// The newest protocol between workflow hosts and the cluster. It also names the rules of replay.
pub(crate) const PROTOCOL: u32 = 1;

/// The error of a run that was ended without its handler.
pub(crate) const FORCED: &str = "cancelled by force";

/// The store key that controls access to a run: write permission allows changing the run, read permission viewing it.
pub fn path(workflow: &str, id: &str) -> Vec<u8> {
    format!("/cairn/workflows/{workflow}/{id}").into_bytes()
}

/// The key range that controls access to all runs of a workflow, or of all workflows if the name is empty.
pub fn paths(workflow: &str) -> (Vec<u8>, Vec<u8>) {
    let prefix = if workflow.is_empty() { "/cairn/workflows".into() } else { format!("/cairn/workflows/{workflow}") };
    // '0' is the byte after '/'.
    (format!("{prefix}/").into_bytes(), format!("{prefix}0").into_bytes())
}

/// The table key of a run. The separator is unambiguous: a workflow's name has no zero byte.
fn key(workflow: &str, id: &str) -> Vec<u8> {
    [workflow.as_bytes(), &[0], id.as_bytes()].concat()
}

fn key_of(run: &Run) -> Vec<u8> {
    key(&run.workflow, &run.id)
}

fn entry_key(run: u64, place: u64) -> Vec<u8> {
    [number_key(run), number_key(place)].concat()
}

/// The key prefix of a workflow version, in the tables that are keyed by version. A host is listed under each protocol
/// that it speaks, and a run waits under the one that it needs.
fn version_key(workflow: &str, protocol: u32, version: u32) -> Vec<u8> {
    [workflow.as_bytes(), &[protocol.min(PROTOCOL) as u8], &version.to_be_bytes()].concat()
}

/// The [`version_key`] of the hosts that may have a run.
fn served_by(run: &Run) -> Vec<u8> {
    match object::is_deployed(run) {
        true => version_key(object::DEPLOYED, PROTOCOL, 0),
        false => version_key(&run.workflow, run.protocol, run.version),
    }
}

fn is_durable(apply: &Apply<'_>) -> bool {
    apply.has(format::DURABLE_RUNS)
}

fn missing(workflow: &str, id: &str) -> Reject {
    Reject::NotFound(format!("run {workflow}/{id}"))
}

/// Truncates a text to `RUN_ERROR_BYTES_MAX`.
fn short(text: &str) -> String {
    task::cut(text, RUN_ERROR_BYTES_MAX).into()
}

/// A key and its value.
type KeyedRow = (Vec<u8>, Vec<u8>);

/// The first rows of a range.
fn first_rows(rows: &impl Read, table: Table, range: KeyRange, most: usize) -> Result<Vec<KeyedRow>, Fault> {
    let mut found = Vec::new();
    if most == 0 {
        return Ok(found);
    }
    rows.scan(table, range, &mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(if found.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(found)
}

/// The first key of a range.
fn first_key(rows: &impl Read, table: Table, range: KeyRange) -> Result<Option<Vec<u8>>, Fault> {
    Ok(first_rows(rows, table, range, 1)?.pop().map(|(key, _)| key))
}

fn invalid<T>(field: &str, why: String) -> Result<T, Reject> {
    Err(Reject::Invalid { field: field.into(), why })
}

/// Checks the name of a workflow.
fn check_workflow(name: &str) -> Result<(), Reject> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=WORKFLOW_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain) {
        return Ok(());
    }
    invalid("workflow", format!("{name:?}; it has 1 to {WORKFLOW_NAME_BYTES_MAX} letters, digits, or any of - _ ."))
}

/// Checks the name of a run.
pub(crate) fn check_name(workflow: &str, id: &str) -> Result<(), Reject> {
    check_workflow(workflow)?;
    if (1..=RUN_ID_BYTES_MAX).contains(&id.len()) && !id.chars().any(char::is_control) {
        return Ok(());
    }
    invalid("id", format!("{id:?}; it has 1 to {RUN_ID_BYTES_MAX} bytes, and no control characters"))
}

fn check_value(field: &str, value: &[u8]) -> Result<(), Reject> {
    if value.len() > RUN_VALUE_BYTES_MAX {
        return invalid(field, format!("{} bytes; at most {RUN_VALUE_BYTES_MAX}", value.len()));
    }
    match serde_json::from_slice::<serde::de::IgnoredAny>(value) {
        Ok(_) => Ok(()),
        Err(error) => invalid(field, format!("no JSON: {error}; a text needs quotes, as in '\"text\"'")),
    }
}

/// Whether a run has ended.
pub fn is_ended(run: &Run) -> bool {
    matches!(run.state(), RunState::Succeeded | RunState::Failed | RunState::Cancelled)
}

/// Looks up a run.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, workflow: &str, id: &str) -> Result<Option<Run>, Fault> {
    table::find(rows, Table::Runs, &key(workflow, id))
}

/// Whether a run has failed, and operators are told. A call's error is an answer to its caller, as "not found" is.
fn is_reported_failure(run: &Run) -> bool {
    run.state() == RunState::Failed && !object::is_call(run)
}

/// Whether the caller may see a run.
pub(crate) fn may_view(rights: super::auth::Rights<'_>, workflow: &str, id: &str) -> bool {
    rights.holds(super::auth::DASHBOARD_ROLE) || rights.read(&path(workflow, id), b"").is_ok()
}

/// Loads a run and removes it from its indexes; [`put`] adds it again. Nothing else may load the run meanwhile.
fn take(apply: &mut Apply<'_>, key: &[u8]) -> Result<Option<Run>, Fault> {
    let Some(run) = table::find::<Run>(&apply.rows, Table::Runs, key)? else { return Ok(None) };
    for (table, place) in index::of(&run, is_durable(apply)) {
        apply.rows.remove(table, &place)?;
    }
    Ok(Some(run))
}

/// Writes a run that is new, or was [taken](take).
fn put(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    apply.head.run_changes += 1;
    run.change = apply.head.run_changes;
    let key = key_of(run);
    for (table, place) in index::of(run, is_durable(apply)) {
        apply.rows.put(table, &place, &key)?;
    }
    apply.rows.put(Table::Runs, &key, &run.encode_to_vec())
}

/// Adds an entry to a run's journal, with the current time.
fn append(apply: &mut Apply<'_>, run: &mut Run, entry: RunEntry) -> Result<(), Fault> {
    let at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    // The entry makes the handler run. A suspect says by itself when it does.
    run.idle &= !is_durable(apply) || run.losses > 0;
    let pending = run.pending.extract_if(.., |pending| pending.call == entry.call).last();
    let took_ms = entry.took_ms.max(since(apply, pending.map_or(0, |pending| pending.began_ms)));
    store(apply, run, &RunEntry { at_ms, took_ms: if is_durable(apply) { took_ms } else { 0 }, ..entry })
}

/// The start of a call that begins now; 0 in the formats that do not store it.
fn began_ms(apply: &Apply<'_>) -> u64 {
    calendar::now(&apply.head).filter(|_| is_durable(apply)).unwrap_or_default().0
}

/// Milliseconds since the start of a call; 0 if that is not known.
fn since(apply: &Apply<'_>, start_ms: u64) -> u64 {
    if start_ms == 0 { 0 } else { began_ms(apply).saturating_sub(start_ms) }
}

fn store(apply: &mut Apply<'_>, run: &mut Run, entry: &RunEntry) -> Result<(), Fault> {
    let row = entry.encode_to_vec();
    apply.rows.put(Table::RunEntries, &entry_key(run.number, run.entries), &row)?;
    run.entries += 1;
    run.waits_for.clear();
    run.bytes += row.len() as u64;
    apply.head.runs_bytes += row.len() as u64;
    Ok(())
}

/// The entries of a run's journal from position `from` on.
fn tail(rows: &impl Read, run: &Run, from: u64) -> Result<Vec<RunEntry>, Fault> {
    use std::ops::Bound::Included;
    let range = (Included(entry_key(run.number, from)), Included(entry_key(run.number, u64::MAX)));
    let mut found = Vec::new();
    table::each(rows, Table::RunEntries, range, |entry| {
        found.push(entry);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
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

/// The name of the call that waits for a child run.
pub(crate) fn child_call_name(workflow: &str, id: &str) -> String {
    task::cut(&format!("{workflow}/{id}"), WORKFLOW_NAME_BYTES_MAX).into()
}

/// An operation in words.
pub(crate) fn operation_text(operation: &v1::Operation) -> String {
    use v1::operation::Kind;
    let target = |target: Option<&v1::HandlerName>| {
        target.map(|it| object::target_text(&it.service, &it.key, &it.handler)).unwrap_or_default()
    };
    let text = match &operation.kind {
        Some(Kind::ReadState(name) | Kind::SawState(v1::operation::State { name, .. })) => format!("get {name}"),
        Some(Kind::ListState(_) | Kind::SawNames(_)) => "list the state".into(),
        Some(Kind::WriteState(it)) => format!("{} {}", if it.value.is_some() { "set" } else { "clear" }, it.name),
        Some(Kind::ClearState(_)) => "clear the state".into(),
        Some(Kind::AwaitPromise(name)) => format!("promise {name}"),
        Some(Kind::PeekPromise(name)) => format!("peek at promise {name}"),
        Some(Kind::CompletePromise(it)) => format!("complete promise {}", it.name),
        Some(Kind::Sleep(_)) => format!("sleep {}", operation.name),
        Some(Kind::Call(it)) => {
            let name = target(it.invoke.as_ref().and_then(|invoke| invoke.target.as_ref()));
            format!("{} {name}", if it.is_send { "send" } else { "call" })
        }
        Some(Kind::Signal(it)) if it.number == object::CANCEL_SIGNAL => format!("cancel {}", it.id),
        Some(Kind::Signal(it)) => format!("signal {}", it.id),
        Some(Kind::Attach(it)) => {
            let name = it.name.clone().unwrap_or_default();
            format!("attach {}{}", name.id, target(name.target.as_ref()).trim_end_matches('/'))
        }
        Some(Kind::Step(_) | Kind::StepResult(_)) => format!("step {}", operation.name),
        Some(Kind::Custom(it)) => format!("custom command {:#x}", it.r#type),
        None => "an operation of a newer version".into(),
    };
    task::cut(text.replace(char::is_control, "?").trim_end(), WORKFLOW_NAME_BYTES_MAX).into()
}

/// The name of a state, as commands and routes show and take it.
pub(crate) fn state_name(state: RunState) -> &'static str {
    match state {
        RunState::Running => "running",
        RunState::Stuck => "stuck",
        RunState::Succeeded => "succeeded",
        RunState::Failed => "failed",
        RunState::Cancelled => "cancelled",
        RunState::Unspecified => "unknown",
    }
}

/// The state of that name.
pub(crate) fn parse_state(name: &str) -> Result<RunState, String> {
    let all = [RunState::Running, RunState::Stuck, RunState::Succeeded, RunState::Failed, RunState::Cancelled];
    let wrong = || format!("{name:?} is not a state: write one of {}", all.map(state_name).join(", "));
    all.into_iter().find(|state| state_name(*state) == name).ok_or_else(wrong)
}

/// Adds what a replay needs of a run's row to the first entry of its journal, if that is among `entries`.
pub(crate) fn add_origin(run: &Run, entries: &mut [RunEntry]) {
    let Some(first) = entries.first_mut().filter(|first| first.kind() == run_entry::Kind::Start) else { return };
    first.origin = Some(v1::RunOrigin {
        name: Some(v1::RunName { workflow: run.workflow.clone(), id: run.id.clone() }),
        key: run.key.clone(),
        generation: run.generation,
        protocol: run.protocol,
        started_at_ms: run.started_at_ms,
        pending: pending_calls(run)
            .map(|it| PendingCall { attempts: 0, retry_at_ms: 0, task: 0, began_ms: 0, ..it })
            .collect(),
        entries: run.entries,
    });
}

/// All calls of a run that the cluster knows of and that have no entry, sleeps included.
pub(crate) fn pending_calls(run: &Run) -> impl Iterator<Item = PendingCall> {
    let kind = run_entry::Kind::Sleep.into();
    let sleeps = run.timers.iter().map(move |timer| PendingCall { call: timer.call, kind, ..PendingCall::default() });
    sleeps.filter(|sleep| sleep.call != object::OWN_TIMER).chain(run.pending.iter().cloned())
}

/// Removes a run's journal.
fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    for place in 0..run.entries {
        apply.rows.remove(Table::RunEntries, &entry_key(run.number, place))?;
    }
    apply.head.runs_bytes -= run.bytes;
    (run.entries, run.bytes) = (0, 0);
    Ok(())
}

/// The current steady calendar time, which timers use.
fn steady(apply: &Apply<'_>) -> WallTime {
    calendar::steady_at(&apply.head, ClusterTime(apply.head.cluster_time_ms)).unwrap_or_default()
}

fn timer_key(due_ms: u64, run: u64, call: u64) -> Vec<u8> {
    [number_key(due_ms), number_key(run), number_key(call)].concat()
}

/// Starts the timer of a call.
fn set_timer(apply: &mut Apply<'_>, run: &mut Run, call: u64, span_ms: u64) -> Result<(), Fault> {
    if run.timers.iter().any(|timer| timer.call == call) {
        return Ok(());
    }
    let due_ms = steady(apply).0.saturating_add(span_ms);
    run.timers.push(v1::RunTimer { call, due_ms, began_ms: began_ms(apply) });
    apply.rows.put(Table::RunTimers, &timer_key(due_ms, run.number, call), &key_of(run))
}

/// Removes the pending timers of a run's calls from number `first` on.
fn clear_timers(apply: &mut Apply<'_>, run: &mut Run, first: u64) -> Result<(), Fault> {
    for timer in run.timers.extract_if(.., |timer| timer.call >= first) {
        apply.rows.remove(Table::RunTimers, &timer_key(timer.due_ms, run.number, timer.call))?;
    }
    Ok(())
}

/// Ends a run, and tells the parent or the job that waits for it.
fn end(apply: &mut Apply<'_>, run: &mut Run, state: RunState, entry: RunEntry) -> Result<(), Fault> {
    let (value, error) = (entry.value.clone(), entry.error.clone());
    append(apply, run, RunEntry { kind: run_entry::Kind::End.into(), ..entry.clone() })?;
    clear_timers(apply, run, 0)?;
    run.set_state(state);
    run.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    (run.waits_for, run.trouble, run.blocked) = Default::default();
    run.children.clear();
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
    let name = parent.name.unwrap_or_default();
    let Some(mut waiting) = take(apply, &key(&name.workflow, &name.id))? else { return Ok(()) };
    if waiting.number == parent.number && !is_ended(&waiting) {
        let listed = waiting.children.len();
        waiting.children.retain(|child| (&child.workflow, &child.id) != (&run.workflow, &run.id));
        // A parent that was reset has to ask again.
        let is_awaited = parent.call > 0 && waiting.children.len() < listed || !is_durable(apply);
        if waiting.generation == parent.generation && is_awaited {
            let (kind, name) = (run_entry::Kind::Child.into(), child_call_name(&run.workflow, &run.id));
            let is_cancelled = waiting.protocol > 0 && waiting.cancelled && state == RunState::Cancelled;
            let entry = RunEntry { kind, call: parent.call, name, value, error, is_cancelled, ..RunEntry::default() };
            append(apply, &mut waiting, entry)?;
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
