//! Checks runs against their journals and indexes, and hosts against the versions that they serve.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Run, ServedRow, WorkflowRow};
use cairn_model::rules::format;
use cairn_model::rules::workflow::is_ended;
use cairn_model::table::Table;

use super::{Check, jobs, objects};
use crate::rows::task;
use crate::rows::workflow::index::index_slots;
use crate::rows::workflow::{host, object, settings};
use crate::schema::{
    BLOCKED_RUNS, CHARGED_RUNS, CHILD_RESULTS, DROPPED_TASKS, DUE_RUNS, EXTRA_CHILDREN, EXTRA_PROMISES, EXTRA_TIMERS,
    FAILED_RUNS, HOST_ROOMS, QUEUED_RUNS, RETRYING_RUNS, RUN_ENTRIES, RUN_HOSTS, RUNS, RunKey, SERVED_VERSIONS,
    SERVING_HOSTS, SIGNAL_KEYS, SIGNAL_ORDER, STUCK_RUNS, SUSPECT_RUNS, ServedKey, TASK_WAITERS, TaskWaiterKey,
    WORKFLOWS, WorkflowVersion,
};
use crate::wording::frozen;

pub(crate) fn check(check: &mut Check<'_>) -> Result<(), Fault> {
    let is_durable = check.head.format >= format::DURABLE_RUNS;
    let mut numbers = BTreeSet::new();
    let mut workflows = BTreeMap::<String, WorkflowRow>::new();
    let mut ended = 0;
    let mut calls_ended = 0;
    let mut bytes = 0;
    let count = check.each(RUNS, |check, _, run| {
        let key = &RunKey::of(&run);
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
            row.stuck += u64::from(check.head.format >= format::LARGE_RUNS && settings::holds_no_place(&run));
        }
        for slot in index_slots(&run, is_durable) {
            check.expect(&slot, key)?;
        }
        objects::call(check, &run)?;
        one_run(check, key, run)
    })?;
    check.counter("runs_live", |head| &mut head.runs_live, count - ended);
    check.counter("runs_ended", |head| &mut head.runs_ended, ended);
    check.counter("runs_bytes", |head| &mut head.runs_bytes, bytes);
    check.counter("calls_ended", |head| &mut head.objects.get_or_insert_default().calls_ended, calls_ended);
    check.retain(RUN_ENTRIES.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(SIGNAL_KEYS.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(SIGNAL_ORDER.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(EXTRA_TIMERS.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(EXTRA_CHILDREN.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(EXTRA_PROMISES.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(DROPPED_TASKS.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(CHILD_RESULTS.all(), |_, row| Ok(numbers.contains(&row.key()?.run)))?;
    check.retain(TASK_WAITERS.all(), |check, row| is_live_task(check, row.key()?.task.0))?;
    check.retain(HOST_ROOMS.all(), |check, row| RUN_HOSTS.contains(&check.rows, row.key()?.host))?;

    check.no_others(DUE_RUNS.all())?;
    check.no_others(STUCK_RUNS.all())?;
    check.no_others(BLOCKED_RUNS.all())?;
    check.no_others(QUEUED_RUNS.all())?;
    check.no_others(SUSPECT_RUNS.all())?;
    check.no_others(FAILED_RUNS.all())?;
    check.no_others(RETRYING_RUNS.all())?;
    check.no_others(CHARGED_RUNS.all())?;
    for table in [Table::RunTimers, Table::RunEnds, Table::CallEnds, Table::RunsHosted, Table::RunsWaiting] {
        check.no_others_in(table)?;
    }
    settings(check, workflows)?;
    hosts(check)?;
    objects::check(check)
}

fn one_run(check: &mut Check<'_>, key: &RunKey, run: Run) -> Result<(), Fault> {
    check.issued("runs_started", |head| &mut head.runs_started, run.number);
    check.issued("run_changes", |head| &mut head.run_changes, run.change);
    check.issued("run_fences", |head| &mut head.run_fences, run.fence);
    let mut bytes = 0;
    let entries = check.scan(RUN_ENTRIES.under(run.number), |_, entry| {
        bytes += entry.value_bytes().len() as u64;
        Ok(())
    })?;
    let results = check.scan(CHILD_RESULTS.under(run.number), |_, result| {
        bytes += result.value_bytes().len() as u64;
        Ok(())
    })?;
    if (entries, results, bytes) != (run.entries, run.kept_results, run.bytes) {
        check.damaged(&run, frozen::damage::journal_incomplete(entries, run.entries, bytes, run.bytes));
    }
    for pending in run.pending.iter().filter(|it| it.task > 0 && !is_ended(&run)) {
        let waiter = TaskWaiterKey { task: TaskId(pending.task), run: run.number, call: pending.call };
        if is_live_task(check, pending.task)? {
            check.expect(&TASK_WAITERS.at(waiter), key)?
        } else {
            check.damaged(&run, frozen::damage::awaited_task_not_running(pending.task))
        }
    }
    if run.host > 0 && !RUN_HOSTS.contains(&check.rows, run.host)? {
        return check.expect(&RUNS.at(key), &Run { host: 0, ..run });
    }
    match &run.job {
        Some(it) if !jobs::awaits(&check.rows, &it.name, it.run, &format!("{}/{}", run.workflow, run.id))? => {
            check.expect(&RUNS.at(key), &Run { job: None, ..run })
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
    check.each(WORKFLOWS, |check, stored, row| {
        names += u64::from(!row.namespace.is_empty());
        let WorkflowRow { admitted, queued, calls, calls_bytes, stuck, .. } =
            counted.remove(&row.name).unwrap_or_default();
        check.expect(&stored.slot(), &WorkflowRow { admitted, queued, calls, calls_bytes, stuck, ..row })
    })?;
    check.counter("names", |head| &mut head.objects.get_or_insert_default().names, names);
    counted.into_iter().try_for_each(|(name, row)| check.expect(&WORKFLOWS.at(&name), &WorkflowRow { name, ..row }))
}

fn hosts(check: &mut Check<'_>) -> Result<(), Fault> {
    let listed = SERVING_HOSTS.all().take(&check.rows, usize::MAX)?;
    let hosts = RUN_HOSTS.all().values(&check.rows)?;
    let mut versions = BTreeMap::<WorkflowVersion<'_>, ServedRow>::new();
    for row in &listed {
        let key = row.key()?;
        if key.host == 0
            && let Some(row) = SERVED_VERSIONS.get(&check.rows, key)?
        {
            versions.insert(key.version, ServedRow { hosts: 0, ..row });
        }
    }
    for row in &hosts {
        for version in host::versions(row) {
            check.expect(&SERVING_HOSTS.at(ServedKey { version, host: row.id }), &row.protocol)?;
            versions.entry(version).or_default().hosts += 1;
        }
    }
    // A version counts once, under protocol 0.
    let count = versions.keys().filter(|version| version.protocol == 0).count();
    check.counter("workflows", |head| &mut head.workflows, count as u64);
    for (version, row) in versions {
        check.expect(&SERVED_VERSIONS.at(version.key()), &row)?;
    }
    check.no_others_in(Table::Served)
}
