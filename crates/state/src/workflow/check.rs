//! The invariants of runs and their hosts, and the deletion of a run that breaks them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::{Context as _, Fault};
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Run, RunHost, ServedRow, WorkflowRow};
use prost::Message as _;

use super::index::{self, Tag};
use super::{cancel, host, is_ended, object, retention, timer_key, version_key};
use crate::check::{Check, name_in, number_at};
use crate::machine::Apply;
use crate::table::{ALL, Table, number_key, prefix_range};
use crate::{format, job, task};

/// The keys of all rows that follow from a run's row, and have its key as their value.
pub(super) fn index_keys(run: &Run, is_durable: bool) -> Vec<(Table, Vec<u8>)> {
    let mut keys = index::of(run, is_durable);
    keys.extend(run.timers.iter().map(|it| (Table::RunTimers, timer_key(it.due_ms, run.number, it.call))));
    keys.extend(is_ended(run).then(|| (retention::ends_of(run), retention::end_key(run))));
    keys.extend(object::check::index_keys(run));
    keys
}

pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    let is_durable = check.head.format >= format::DURABLE_RUNS;
    let mut numbers = BTreeSet::new();
    let mut workflows = BTreeMap::<String, WorkflowRow>::new();
    let (mut ended, mut calls_ended, mut bytes) = (0, 0, 0);
    let count = check.each(Table::Runs, |check, key, run: Run| {
        numbers.insert(run.number);
        bytes += run.bytes;
        ended += u64::from(is_ended(&run));
        calls_ended += u64::from(is_ended(&run) && object::is_call(&run));
        if is_durable && !is_ended(&run) {
            let row = workflows.entry(run.workflow.clone()).or_default();
            *(if run.is_queued { &mut row.queued } else { &mut row.admitted }) += u64::from(object::is_admitted(&run));
            let counted = run.invocation.as_ref().map_or(0, |it| it.counted_bytes);
            row.calls += u64::from(counted > 0);
            row.calls_bytes += counted;
            row.stuck += u64::from(check.head.format >= format::LARGE_RUNS && super::settings::holds_no_place(&run));
        }
        index_keys(&run, is_durable).iter().try_for_each(|(table, place)| check.expect(*table, place, key))?;
        object::check::call(check, &run)?;
        one_run(check, key, run)
    })?;
    check.counter("runs_live", |head| &mut head.runs_live, count - ended);
    check.counter("runs_ended", |head| &mut head.runs_ended, ended);
    check.counter("runs_bytes", |head| &mut head.runs_bytes, bytes);
    check.counter("calls_ended", |head| &mut head.objects.get_or_insert_default().calls_ended, calls_ended);
    check.retain(Table::RunEntries, ALL, |_, key, _| Ok(numbers.contains(&number_at(key, 0))))?;
    for tag in [Tag::SignalKey, Tag::SignalOrder, Tag::Timer, Tag::Child, Tag::Promise, Tag::Task] {
        check.retain(Table::RunIndexes, tag.range(&[]), |_, key, _| Ok(numbers.contains(&number_at(key, 1))))?;
    }
    check.retain(Table::RunIndexes, Tag::TaskWaiter.range(&[]), |check, key, _| {
        is_live_task(check, number_at(key, 1))
    })?;
    for tag in [Tag::Stuck, Tag::Blocked, Tag::Queued, Tag::Suspect, Tag::Failed, Tag::Retrying, Tag::Charged] {
        check.no_others(Table::RunIndexes, tag.range(&[]))?;
    }
    for table in [Table::RunTimers, Table::RunEnds, Table::CallEnds, Table::RunsHosted, Table::RunsWaiting] {
        check.no_others(table, ALL)?;
    }
    settings(check, workflows)?;
    hosts(check)?;
    object::check::check(check)
}

fn one_run(check: &mut Check<'_>, key: &[u8], run: Run) -> Result<(), Fault> {
    check.issued("runs_started", |head| &mut head.runs_started, run.number);
    check.issued("run_changes", |head| &mut head.run_changes, run.change);
    check.issued("run_fences", |head| &mut head.run_fences, run.fence);
    let mut bytes = 0;
    let entries = check.scan(Table::RunEntries, prefix_range(&number_key(run.number)), |_, _, entry| {
        bytes += entry.len() as u64;
        Ok(())
    })?;
    if (entries, bytes) != (run.entries, run.bytes) {
        check.damaged(
            &run,
            format!("its journal has {entries} of {} entries, and {bytes} of {} bytes", run.entries, run.bytes),
        );
    }
    for pending in run.pending.iter().filter(|it| it.task > 0 && !is_ended(&run)) {
        let waiter =
            Tag::TaskWaiter.key(&[&number_key(pending.task), &number_key(run.number), &number_key(pending.call)]);
        match is_live_task(check, pending.task)? {
            true => check.expect(Table::RunIndexes, &waiter, key)?,
            false => check.damaged(&run, format!("it waits for task {}, which is not running", pending.task)),
        }
    }
    if run.host > 0 && !check.has(Table::RunHosts, &number_key(run.host))? {
        return check.expect(Table::Runs, key, &Run { host: 0, ..run }.encode_to_vec());
    }
    match &run.job {
        Some(it) if !job::check::awaits(&check.rows, &it.name, it.run, &format!("{}/{}", run.workflow, run.id))? => {
            check.expect(Table::Runs, key, &Run { job: None, ..run }.encode_to_vec())
        }
        _ => Ok(()),
    }
}

fn is_live_task(check: &Check<'_>, id: u64) -> Result<bool, Fault> {
    Ok(task::find(&check.rows, TaskId(id))?.is_some_and(|task| !task::is_ended(&task)))
}

/// `counted` has the right counters of the workflows with live runs.
fn settings(check: &mut Check<'_>, mut counted: BTreeMap<String, WorkflowRow>) -> Result<(), Fault> {
    let mut names = 0;
    check.each(Table::Workflows, |check, key, row: WorkflowRow| {
        names += u64::from(!row.namespace.is_empty());
        let WorkflowRow { admitted, queued, calls, calls_bytes, stuck, .. } =
            counted.remove(&row.name).unwrap_or_default();
        check.expect(
            Table::Workflows,
            key,
            &WorkflowRow { admitted, queued, calls, calls_bytes, stuck, ..row }.encode_to_vec(),
        )
    })?;
    check.counter("names", |head| &mut head.objects.get_or_insert_default().names, names);
    counted.into_iter().try_for_each(|(name, row)| {
        check.expect(Table::Workflows, name.clone().as_bytes(), &WorkflowRow { name, ..row }.encode_to_vec())
    })
}

fn hosts(check: &mut Check<'_>) -> Result<(), Fault> {
    let mut versions = BTreeMap::<Vec<u8>, ServedRow>::new();
    check.scan(Table::Served, ALL, |_, key, value| {
        if let Some(version) = key.strip_suffix(&number_key(0)) {
            let row = ServedRow::decode(value).context(|| format!("decode a version of {}", name_in(key)))?;
            versions.insert(version.into(), ServedRow { hosts: 0, ..row });
        }
        Ok(())
    })?;
    check.each(Table::RunHosts, |check, _, row: RunHost| {
        let value: &[u8] = if row.protocol == 0 { &[] } else { &[row.protocol as u8] };
        for served in &row.serves {
            for version in (0..=row.protocol).map(|protocol| version_key(&served.workflow, protocol, served.version)) {
                check.expect(Table::Served, &host::served_key(&version, row.id), value)?;
                versions.entry(version).or_default().hosts += 1;
            }
        }
        Ok(())
    })?;
    // A version counts once, under protocol 0.
    let count = versions.keys().filter(|key| matches!(key[..], [.., 0, _, _, _, _])).count();
    check.counter("workflows", |head| &mut head.workflows, count as u64);
    for (version, row) in versions {
        check.expect(Table::Served, &host::served_key(&version, 0), &row.encode_to_vec())?;
    }
    check.no_others(Table::Served, ALL)
}

/// Ends a run by force, which tells those that wait for it, and deletes it.
pub(crate) fn delete(apply: &mut Apply<'_>, workflow: &str, id: &str) -> Result<(), Fault> {
    let _ = cancel::cancel(apply, workflow, id, true)?;
    retention::delete(apply, workflow, id).map(drop)
}
