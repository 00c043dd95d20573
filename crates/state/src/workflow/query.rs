//! Reads runs, their journals and their counts.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use cairn_model::error::Fault;
use cairn_model::limits::{RUN_PAGE_BYTES, RUNS_PAGE_MAX};
use cairn_model::proto::v1::{self, Run, RunEntry, RunHost, RunName, RunState};
use cairn_model::rules::workflow;
use cairn_model::rules::workflow::matches;
use cairn_model::rules::workflow::object;
use cairn_model::table::{Read, Table};
use prost::Message;

use super::index::Tag;
use super::{entry_key, find, key};
use crate::table::{self, number_key};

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

/// The entry at a position of a run's journal.
pub fn entry(rows: &impl Read, run: &Run, place: u64) -> Result<Option<RunEntry>, Fault> {
    table::find(rows, Table::RunEntries, &entry_key(run.number, place))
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
        None if !super::object::is_admitted(&run) => String::new(),
        None if run.is_queued => format!("none yet: {} is at its limit of concurrent runs", run.workflow),
        None if object::is_deployed(&run) => "none yet: no member has taken it".into(),
        None if run.protocol > 0 && super::host::is_served(rows, &run.workflow, run.version)? => {
            format!("the hosts of version {} of {} are built with a library older than 0.3", run.version, run.workflow)
        }
        None => format!("no host serves version {} of {}", run.version, run.workflow),
    };
    let mut entries = entries(rows, &run, asked.from)?;
    // A deployment's command is stored without words.
    for entry in entries.iter_mut().filter(|entry| entry.kind() == v1::run_entry::Kind::Command) {
        let operation = v1::Operation::decode(entry.value.clone()).unwrap_or_default();
        entry.name = workflow::operation_text(&operation);
        entry.answer = operation.answer;
    }
    for entry in entries.iter_mut().filter(|entry| entry.same_as > 0) {
        entry.name = format!("the same as entry {}", entry.same_as);
    }
    Ok(v1::GetRunReply { entries, host, run: Some(as_shown(head, run)), may_change: false })
}

/// The keys of a workflow's runs, or for an empty name of all.
pub fn range_of(workflow: &str) -> table::KeyRange {
    if workflow.is_empty() { table::ALL } else { table::prefix_range(&key(workflow, "")) }
}

/// Limit on the runs scanned for one page.
const SCANNED_MAX: usize = 10_000;

/// A page of runs, ordered by workflow and id. An empty page need not be the last.
///
/// # Errors
/// The database failed.
pub fn list(head: &v1::Head, rows: &impl Read, asked: &v1::ListRuns) -> Result<v1::ListRunsReply, Fault> {
    let (start, end) = range_of(&asked.workflow);
    let start = asked.after.as_ref().map_or(start, |after| Bound::Excluded(key(&after.workflow, &after.id)));
    let (mut runs, mut scanned, mut next) = (Vec::new(), 0, None);
    let mut bytes = 0;
    table::each(rows, Table::Runs, (start, end), |run: Run| {
        scanned += 1;
        let name = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
        if matches(asked, &run) {
            bytes += run.encoded_len();
            runs.push(as_shown(head, run));
        }
        if runs.len() >= RUNS_PAGE_MAX || scanned >= SCANNED_MAX || bytes >= RUN_PAGE_BYTES {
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

/// Converts a run's timers from steady time to calendar time, for display.
fn as_shown(head: &v1::Head, mut run: Run) -> Run {
    for timer in &mut run.timers {
        timer.due_ms = timer.due_ms.saturating_sub(head.calendar_back_ms);
    }
    run
}

/// The runs of one workflow, for metrics.
#[derive(Default)]
pub struct Counts {
    /// Runs whose code cannot continue until they are retried.
    pub stuck: u64,
    /// Runs that wait for a host.
    pub hostless: u64,
    /// Running runs whose last requested effect has to wait.
    pub blocked: u64,
    /// Runs that wait for admission under the workflow's limit of concurrent runs.
    pub queued: u64,
    /// The cumulative number of runs that have failed.
    pub failed: u64,
}

/// Counts the runs of each workflow. It scans index keys, and no runs.
pub fn counts(rows: &impl Read) -> Result<BTreeMap<String, Counts>, Fault> {
    let mut all = BTreeMap::new();
    table::each(rows, Table::Workflows, table::ALL, |row: v1::WorkflowRow| {
        all.insert(row.name, Counts { queued: row.queued, failed: row.failed, ..Counts::default() });
        Ok(ControlFlow::Continue(()))
    })?;
    let mut count = |table, prefix: &[u8], of: fn(&mut Counts) -> &mut u64| {
        rows.scan(table, table::prefix_range(prefix), &mut |key, _| {
            let name = key[prefix.len()..].split(|byte| !byte.is_ascii_graphic()).next().unwrap_or_default();
            *of(all.entry(String::from_utf8_lossy(name).into_owned()).or_default()) += 1;
            Ok(ControlFlow::Continue(()))
        })
    };
    count(Table::RunsWaiting, &[], |counts| &mut counts.hostless)?;
    count(Table::RunIndexes, &Tag::Stuck.key(&[]), |counts| &mut counts.stuck)?;
    count(Table::RunIndexes, &Tag::Blocked.key(&[]), |counts| &mut counts.blocked)?;
    Ok(all)
}

/// Runs that an index lists.
#[derive(Clone, Copy)]
pub enum Indexed {
    /// Runs whose code cannot continue until they are retried.
    Stuck,
    /// Runs that wait for a host.
    Hostless,
    /// Running runs whose last requested effect has to wait.
    Blocked,
    /// Running runs whose step or deployment has failed three times in a row, or that found no instance.
    Retrying,
    /// From this calendar time on.
    FailedSince(u64),
}

/// For each workflow with such runs: their number, and the last of them.
pub fn indexed(rows: &impl Read, which: Indexed) -> Result<Vec<(u64, Run)>, Fault> {
    let (table, range) = match which {
        Indexed::Stuck => (Table::RunIndexes, Tag::Stuck.range(&[])),
        Indexed::Hostless => (Table::RunsWaiting, table::ALL),
        Indexed::Blocked => (Table::RunIndexes, Tag::Blocked.range(&[])),
        Indexed::Retrying => (Table::RunIndexes, Tag::Retrying.range(&[])),
        Indexed::FailedSince(ms) => {
            (Table::RunIndexes, (Bound::Included(Tag::Failed.key(&[&number_key(ms)])), Tag::Failed.range(&[]).1))
        }
    };
    let mut found = BTreeMap::<Vec<u8>, (u64, Vec<u8>)>::new();
    rows.scan(table, range, &mut |_, key| {
        let (count, last) = found.entry(key.split(|byte| *byte == 0).next().unwrap_or_default().into()).or_default();
        *count += 1;
        key.clone_into(last);
        Ok(ControlFlow::Continue(()))
    })?;
    let load = |(count, key): (u64, Vec<u8>)| Ok((count, table::find(rows, Table::Runs, &key)?.unwrap_or_default()));
    found.into_values().map(load).collect()
}
