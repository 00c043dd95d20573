//! The timers, children, promises and tasks that a run's row does not list, from format 8 on.
//!
//! Each record rewrites the row, so its lists must stay short. An SDK never says that it has abandoned a wait, and a loop
//! with timeouts leaves thousands. So the row of a deployment's run has its earliest timers and its first children and
//! promises, and `RunIndexes` has the rest. A Rust handler's children and tasks move there when it stops waiting for them.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{PendingCall, Run, RunName};
use cairn_model::rules::workflow::object::OWN_TIMER;
use cairn_model::table::Read;

use super::object;
use super::run::{add_timer, has_large_runs};
use crate::apply::Apply;
use crate::rows::workflow::{self, find};
use crate::schema::{
    ChildKey, DROPPED_TASKS, DroppedTaskKey, EXTRA_CHILDREN, EXTRA_PROMISES, EXTRA_TIMERS, ExtraPromiseKey,
    ExtraTimerKey, RUN_TIMERS, RUNS, RunKey, TimerKey,
};

/// The timers, the children and the promises in the row of a deployment's run.
const LISTED_MAX: usize = 64;

/// Moves the latest timer, child and promise out of the row of a deployment's run, if it has too many.
pub(super) fn trim(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if !has_large_runs(apply) {
        return Ok(());
    }
    let sleeps = || run.timers.iter().filter(|timer| timer.call != OWN_TIMER);
    if sleeps().count() > LISTED_MAX
        && let Some(&last) = sleeps().max_by_key(|timer| (timer.due_ms, timer.call))
    {
        run.timers.retain(|timer| timer.call != last.call);
        run.has_overflow = true;
        RUN_TIMERS.remove(&mut apply.rows, TimerKey::of(run.number, &last))?;
        let key = ExtraTimerKey { run: run.number, due_ms: last.due_ms, call: last.call };
        EXTRA_TIMERS.put(&mut apply.rows, key, &last)?;
    }
    if run.promises.len() > LISTED_MAX
        && let Some(topic) = run.promises.pop()
    {
        run.has_overflow = true;
        EXTRA_PROMISES.put(&mut apply.rows, ExtraPromiseKey { run: run.number, topic: &topic }, &())?;
    }
    match run.children.get(LISTED_MAX).cloned() {
        Some(child) => unlist_child(apply, run, &child),
        None => Ok(()),
    }
}

/// Replaces a timer that has fired with the earliest one outside the row.
pub(super) fn refill(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if run.has_overflow
        && let Some(earliest) = EXTRA_TIMERS.under(run.number).first(&apply.rows)?
    {
        earliest.slot.remove(&mut apply.rows)?;
        add_timer(apply, run, earliest.value)?;
    }
    Ok(())
}

/// Moves a child out of the row. A cancellation still reaches it.
pub(super) fn unlist_child(apply: &mut Apply<'_>, run: &mut Run, name: &RunName) -> Result<(), Fault> {
    run.children.retain(|child| child != name);
    let Some(child) = find(&apply.rows, &name.workflow, &name.id)?.filter(|it| !workflow::is_ended(it)) else {
        return Ok(());
    };
    run.has_overflow = true;
    EXTRA_CHILDREN.put(&mut apply.rows, ChildKey { run: run.number, child: child.number }, &RunKey::of(&child))
}

/// Keeps the call of a task that the handler has dropped. The task's end still answers it, and a cancellation still stops it.
pub(super) fn unlist_task(apply: &mut Apply<'_>, run: &Run, dropped: &PendingCall) -> Result<(), Fault> {
    let key = DroppedTaskKey { run: run.number, call: dropped.call, task: TaskId(dropped.task) };
    DROPPED_TASKS.put(&mut apply.rows, key, dropped)
}

/// Moves a dropped task's call back into the row, if there is one.
pub(super) fn relist_task(apply: &mut Apply<'_>, run: &mut Run, call: u64, task: u64) -> Result<(), Fault> {
    let slot = DROPPED_TASKS.at(DroppedTaskKey { run: run.number, call, task: TaskId(task) });
    run.pending.extend(slot.get(&apply.rows)?);
    slot.remove(&mut apply.rows).map(drop)
}

/// The calls of the tasks that a run has dropped.
pub(super) fn tasks(rows: &impl Read, run: &Run) -> Result<Vec<PendingCall>, Fault> {
    DROPPED_TASKS.under(run.number).values(rows)
}

/// Removes them with the run's journal. They outlast its end, because a reset may await them again.
pub(super) fn clear_tasks(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    DROPPED_TASKS.under(run.number).clear(&mut apply.rows).map(drop)
}

/// A child of the run with this number has ended.
pub(super) fn forget_child(apply: &mut Apply<'_>, parent: u64, child: &Run) -> Result<(), Fault> {
    if has_large_runs(apply) {
        EXTRA_CHILDREN.remove(&mut apply.rows, ChildKey { run: parent, child: child.number })?;
    }
    Ok(())
}

/// A promise that the run has waited for is completed.
pub(super) fn forget_promise(apply: &mut Apply<'_>, run: &mut Run, topic: &[u8]) -> Result<(), Fault> {
    run.promises.retain(|other| other != topic);
    if run.has_overflow {
        EXTRA_PROMISES.remove(&mut apply.rows, ExtraPromiseKey { run: run.number, topic })?;
    }
    Ok(())
}

/// The keys of the children in a run's row, and of up to `most` others.
pub(super) fn children(rows: &impl Read, run: &Run, most: usize) -> Result<Vec<RunKey>, Fault> {
    let mut keys: Vec<_> = run.children.iter().map(|child| RunKey::new(&child.workflow, &child.id)).collect();
    if !run.has_overflow {
        return Ok(keys);
    }
    for row in EXTRA_CHILDREN.under(run.number).take(rows, most)? {
        // Another run may have the id by now.
        let number = row.key()?.child;
        if RUNS.get(rows, &row.value)?.is_some_and(|child| child.number == number) {
            keys.push(row.value);
        }
    }
    Ok(keys)
}

/// Removes the rows of a run that ends.
pub(super) fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if !std::mem::take(&mut run.has_overflow) {
        return Ok(());
    }
    for promise in EXTRA_PROMISES.under(run.number).take(&apply.rows, usize::MAX)? {
        object::stop_waiting(apply, promise.key()?.topic, run)?;
        promise.slot.remove(&mut apply.rows)?;
    }
    EXTRA_TIMERS.under(run.number).clear(&mut apply.rows)?;
    EXTRA_CHILDREN.under(run.number).clear(&mut apply.rows)?;
    Ok(())
}
