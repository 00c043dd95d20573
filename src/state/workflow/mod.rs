//! Runs: durable executions of handlers that users wrote.
//!
//! ```text
//!   start ──► running: unassigned ◄──► assigned ──(handler ends)──► succeeded, failed, cancelled ──(a day)──► deleted
//!                       ▲                 │
//!                       └───(retry)─── stuck ◄──(replay diverges, or three workflow hosts were lost running it)
//! ```
//!
//! A run's state is its journal: input, results, signals and timers in log order. The workflow host passes the entries
//! to the handler one by one, so that every replay sees the same order. Each record from a host carries the fencing
//! token of the assignment and a sequence number: records of an earlier host are ignored, and duplicates are detected.
//!
//! | file | owns |
//! |---|---|
//! | `mod` | the tables and queries |
//! | `change` | user commands: start, signal, cancel, retry |
//! | `host` | workflow hosts, their leases, and the assignment of runs |
//! | `record` | the records that workflow hosts report for their runs |

mod change;
mod host;
mod record;

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use prost::Message;

pub(super) use change::change;
pub use change::check_change;
pub use host::{check_host, is_due, next_due};
pub(super) use host::{keep_host, turn};
pub use record::check_records;
pub(super) use record::record;

use super::machine::Apply;
use super::table::{self, Read, Table, number_key};
use super::{calendar, task};
use crate::error::{Fault, Reject};
use crate::limits::{RUN_ID_BYTES_MAX, RUN_PAGE_BYTES, RUN_VALUE_BYTES_MAX, RUNS_PAGE_MAX, WORKFLOW_NAME_BYTES_MAX};
use crate::proto::v1::{self, Run, RunEntry, RunHost, RunName, RunState, run_entry};
use crate::time::{ClusterTime, WallTime};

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

/// The key prefix of a workflow version, in the tables that are keyed by version.
fn version_key(workflow: &str, version: u32) -> Vec<u8> {
    [workflow.as_bytes(), &[0], &version.to_be_bytes()].concat()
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

fn check_name(workflow: &str, id: &str) -> Result<(), Reject> {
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

/// Loads a run and removes it from its assignment index; [`put`] adds it again.
fn take(apply: &mut Apply<'_>, key: &[u8]) -> Result<Option<Run>, Fault> {
    let Some(run) = table::find::<Run>(&apply.rows, Table::Runs, key)? else { return Ok(None) };
    if let Some((table, key)) = listed(&run) {
        apply.rows.remove(table, &key)?;
    }
    Ok(Some(run))
}

/// The table and key of a run's entry in an assignment index, if it has one.
fn listed(run: &Run) -> Option<(Table, Vec<u8>)> {
    match (run.state(), run.host) {
        (RunState::Running, 0) => {
            let key = [version_key(&run.workflow, run.version), number_key(run.number).to_vec()].concat();
            Some((Table::RunsWaiting, key))
        }
        // A stuck or externally ended run stays indexed under its workflow host, if any, so that the host is notified.
        (_, host) if host > 0 => Some((Table::RunsHosted, [number_key(host), number_key(run.change)].concat())),
        _ => None,
    }
}

/// Writes a run that is new, or was [taken](take).
fn put(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    apply.head.run_changes += 1;
    run.change = apply.head.run_changes;
    let key = key_of(run);
    if let Some((table, place)) = listed(run) {
        apply.rows.put(table, &place, &key)?;
    }
    apply.rows.put(Table::Runs, &key, &run.encode_to_vec())
}

/// Adds an entry to a run's journal.
fn append(apply: &mut Apply<'_>, run: &mut Run, entry: RunEntry) -> Result<(), Fault> {
    let at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let row = RunEntry { at_ms, ..entry }.encode_to_vec();
    apply.rows.put(Table::RunEntries, &entry_key(run.number, run.entries), &row)?;
    run.entries += 1;
    run.waits_for.clear();
    run.bytes += row.len() as u64;
    apply.head.runs_bytes += row.len() as u64;
    Ok(())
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

/// Converts a run's timers from steady time to calendar time, for display.
fn as_shown(head: &v1::Head, mut run: Run) -> Run {
    for timer in &mut run.timers {
        timer.due_ms = timer.due_ms.saturating_sub(head.calendar_back_ms);
    }
    run
}

fn timer_key(due_ms: u64, run: u64, call: u64) -> Vec<u8> {
    [number_key(due_ms), number_key(run), number_key(call)].concat()
}

fn end_key(run: &Run) -> Vec<u8> {
    [number_key(run.ended_at_ms), number_key(run.number)].concat()
}

/// Removes a run's pending timers.
fn clear_timers(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    for timer in std::mem::take(&mut run.timers) {
        apply.rows.remove(Table::RunTimers, &timer_key(timer.due_ms, run.number, timer.call))?;
    }
    Ok(())
}

/// Ends a run, and appends its result to the journal of a waiting parent.
fn end(apply: &mut Apply<'_>, run: &mut Run, state: RunState, entry: RunEntry) -> Result<(), Fault> {
    let (value, error) = (entry.value.clone(), entry.error.clone());
    append(apply, run, RunEntry { kind: run_entry::Kind::End.into(), ..entry })?;
    clear_timers(apply, run)?;
    run.set_state(state);
    run.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    (run.waits_for, run.trouble) = Default::default();
    run.children.clear();
    apply.rows.put(Table::RunEnds, &end_key(run), &key_of(run))?;
    apply.head.runs_live -= 1;
    apply.head.runs_ended += 1;
    let Some(parent) = run.parent.take() else { return Ok(()) };
    let name = parent.name.unwrap_or_default();
    let Some(mut waiting) = take(apply, &key(&name.workflow, &name.id))? else { return Ok(()) };
    if waiting.number == parent.number && waiting.generation == parent.generation && !is_ended(&waiting) {
        waiting.children.retain(|child| (&child.workflow, &child.id) != (&run.workflow, &run.id));
        let kind = run_entry::Kind::Child.into();
        // The name must match the one that the parent's workflow host gave the call.
        let name = task::cut(&format!("{}/{}", run.workflow, run.id), WORKFLOW_NAME_BYTES_MAX).into();
        append(apply, &mut waiting, RunEntry { kind, call: parent.call, name, value, error, ..RunEntry::default() })?;
    }
    put(apply, &mut waiting)
}

/// The entries of a run's journal from position `from`: as many as fit into a page, and at least one if there is one.
///
/// # Errors
/// The database failed.
pub fn entries(rows: &impl Read, run: &Run, from: u64) -> Result<Vec<RunEntry>, Fault> {
    let range = (Bound::Included(entry_key(run.number, from)), Bound::Excluded(entry_key(run.number, u64::MAX)));
    let (mut found, mut bytes) = (Vec::new(), 0);
    table::each(rows, Table::RunEntries, range, |entry: RunEntry| {
        bytes += entry.encoded_len();
        if !found.is_empty() && bytes > RUN_PAGE_BYTES {
            return Ok(ControlFlow::Break(()));
        }
        found.push(entry);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// A run, a page of its journal, and the label of its workflow host.
///
/// # Errors
/// The database failed.
pub fn get(head: &v1::Head, rows: &impl Read, asked: &v1::GetRun) -> Result<v1::GetRunReply, Fault> {
    let Some(run) = find(rows, &asked.workflow, &asked.id)? else { return Ok(v1::GetRunReply::default()) };
    let host: Option<RunHost> = table::find(rows, Table::RunHosts, &number_key(run.host))?;
    let host = match host {
        Some(host) => host.label,
        None if run.state() != RunState::Running => String::new(),
        None => format!("no host serves version {} of {}", run.version, run.workflow),
    };
    Ok(v1::GetRunReply { entries: entries(rows, &run, asked.from)?, host, run: Some(as_shown(head, run)) })
}

/// Limit on the runs scanned for one page.
const SCANNED_MAX: usize = 10_000;

/// A page of runs, ordered by workflow and id. An empty page need not be the last.
///
/// # Errors
/// The database failed.
pub fn list(head: &v1::Head, rows: &impl Read, asked: &v1::ListRuns) -> Result<v1::ListRunsReply, Fault> {
    let (start, end) = match &*asked.workflow {
        "" => table::ALL,
        workflow => table::prefix_range(&key(workflow, "")),
    };
    let start = asked.after.as_ref().map_or(start, |after| Bound::Excluded(key(&after.workflow, &after.id)));
    let (mut runs, mut scanned, mut next) = (Vec::new(), 0, None);
    table::each(rows, Table::Runs, (start, end), |run: Run| {
        scanned += 1;
        let name = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
        if asked.state() == RunState::Unspecified || run.state() == asked.state() {
            runs.push(as_shown(head, run));
        }
        if runs.len() >= RUNS_PAGE_MAX || scanned >= SCANNED_MAX {
            next = Some(name);
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(v1::ListRunsReply { runs, next })
}

/// Up to `most` runs of a workflow host that changed after change number `after`, ordered by their last change, and the
/// number of the last change returned.
///
/// # Errors
/// The database failed.
pub fn changed(rows: &impl Read, host: u64, after: u64, most: usize) -> Result<(Vec<Run>, u64), Fault> {
    let place = |change: u64| [number_key(host), number_key(change)].concat();
    let (mut keys, mut last) = (Vec::new(), after);
    rows.scan(
        Table::RunsHosted,
        (Bound::Excluded(place(after)), Bound::Included(place(u64::MAX))),
        &mut |place, key| {
            last = table::key_number(&place[8..])?;
            keys.push(key.to_vec());
            Ok(if keys.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        },
    )?;
    let runs = keys.iter().filter_map(|key| table::find(rows, Table::Runs, key).transpose());
    Ok((runs.collect::<Result<_, _>>()?, last))
}

/// Whether a workflow host is registered, belongs to this user, and has not lost its lease.
///
/// # Errors
/// The database failed.
pub fn has_host(rows: &impl Read, host: u64, user: &str) -> Result<bool, Fault> {
    let row: Option<RunHost> = table::find(rows, Table::RunHosts, &number_key(host))?;
    Ok(row.is_some_and(|row| !row.gone && row.user == user))
}

/// Derives the key of a run that `run` starts from its own key, its generation and the call, so it differs for each
/// call.
fn derived_key(run: &Run, call: u64) -> Bytes {
    let seed = [&run.key[..], &run.generation.to_be_bytes(), &call.to_be_bytes()].concat();
    xxhash_rust::xxh3::xxh3_128(&seed).to_be_bytes().to_vec().into()
}
