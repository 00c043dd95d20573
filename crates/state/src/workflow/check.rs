//! The invariants of runs and their hosts, and the deletion of a run that breaks them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Run, ServedRow, WorkflowRow};

use super::{cancel, host, index, is_ended, object, retention};
use crate::check::Check;
use crate::machine::Apply;
use crate::schema::{
    BLOCKED_RUNS, CHARGED_RUNS, DROPPED_TASKS, EXTRA_CHILDREN, EXTRA_PROMISES, EXTRA_TIMERS, FAILED_RUNS,
    OBJECT_QUEUES, Object, PINNED_RUNS, Part, PinKey, QUEUED_RUNS, QueueKey, RETRYING_RUNS, RUN_ENTRIES, RUN_HOSTS,
    RUN_TIMERS, RUNS, RunKey, SERVED_VERSIONS, SERVING_HOSTS, SIGNAL_KEYS, SIGNAL_ORDER, STUCK_RUNS, SUSPECT_RUNS,
    ServedKey, TASK_WAITERS, TaskWaiterKey, TimerKey, WORKFLOWS, WorkflowVersion,
};
use crate::table::{Slot, Table};
use crate::{format, job, task};

/// All rows that follow from a run's row, and have its key as their value.
pub(super) fn index_slots(run: &Run, is_durable: bool) -> Vec<Slot<RunKey>> {
    let mut slots = index::of(run, is_durable);
    slots.extend(run.timers.iter().map(|timer| RUN_TIMERS.at(TimerKey::of(run.number, timer))));
    if is_ended(run) {
        slots.push(retention::end_slot(run));
    }
    if let Some(invocation) = &run.invocation
        && invocation.ticket > 0
    {
        slots.push(OBJECT_QUEUES.at(QueueKey { object: Part(Object::of(run)), ticket: invocation.ticket }));
    }
    if object::is_deployed(run) && !is_ended(run) && run.version > 0 {
        slots.push(PINNED_RUNS.at(PinKey { deployment: run.version, run: Some(run.number) }));
    }
    slots
}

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
            row.stuck += u64::from(check.head.format >= format::LARGE_RUNS && super::settings::holds_no_place(&run));
        }
        for slot in index_slots(&run, is_durable) {
            check.expect(&slot, key)?;
        }
        object::check::call(check, &run)?;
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
    check.retain(TASK_WAITERS.all(), |check, row| is_live_task(check, row.key()?.task.0))?;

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
    object::check::check(check)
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
    if (entries, bytes) != (run.entries, run.bytes) {
        check.damaged(
            &run,
            format!("its journal has {entries} of {} entries, and {bytes} of {} bytes", run.entries, run.bytes),
        );
    }
    for pending in run.pending.iter().filter(|it| it.task > 0 && !is_ended(&run)) {
        let waiter = TaskWaiterKey { task: TaskId(pending.task), run: run.number, call: pending.call };
        if is_live_task(check, pending.task)? {
            check.expect(&TASK_WAITERS.at(waiter), key)?
        } else {
            check.damaged(&run, format!("it waits for task {}, which is not running", pending.task))
        }
    }
    if run.host > 0 && !RUN_HOSTS.contains(&check.rows, run.host)? {
        return check.expect(&RUNS.at(key), &Run { host: 0, ..run });
    }
    match &run.job {
        Some(it) if !job::check::awaits(&check.rows, &it.name, it.run, &format!("{}/{}", run.workflow, run.id))? => {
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

/// Ends a run by force, which tells those that wait for it, and deletes it.
pub(crate) fn delete(apply: &mut Apply<'_>, workflow: &str, id: &str) -> Result<(), Fault> {
    let _ = cancel::cancel(apply, workflow, id, true)?;
    retention::delete(apply, workflow, id).map(drop)
}
