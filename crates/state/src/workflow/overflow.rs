//! The timers, children, promises and tasks that a run's row does not list, from format 8 on.
//!
//! Each record rewrites the row, so its lists must stay short. An SDK never says that it has abandoned a wait, and a loop
//! with timeouts leaves thousands. So the row of a deployment's run has its earliest timers and its first children and
//! promises, and `RunIndexes` has the rest. A Rust handler's children and tasks move there when it stops waiting for them.

use cairn_model::error::{Context as _, Fault};
use cairn_model::proto::v1::{PendingCall, Run, RunName, RunTimer};
use cairn_model::table::{Read, Table};
use prost::Message as _;

use super::index::Tag;
use super::object::OWN_TIMER;
use super::{add_timer, find, first_rows, has_large_runs, key, timer_key};
use crate::machine::Apply;
use crate::table::{self, key_number, number_key};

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
        apply.rows.remove(Table::RunTimers, &timer_key(last.due_ms, run.number, last.call))?;
        let place = Tag::Timer.key(&[&number_key(run.number), &number_key(last.due_ms), &number_key(last.call)]);
        apply.rows.put(Table::RunIndexes, &place, &last.encode_to_vec())?;
    }
    if run.promises.len() > LISTED_MAX
        && let Some(topic) = run.promises.pop()
    {
        run.has_overflow = true;
        apply.rows.put(Table::RunIndexes, &promise_key(run, &topic), &[])?;
    }
    match run.children.get(LISTED_MAX).cloned() {
        Some(child) => unlist_child(apply, run, &child),
        None => Ok(()),
    }
}

/// Replaces a timer that has fired with the earliest one outside the row.
pub(super) fn refill(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    for (place, timer) in rows_of(&apply.rows, run, Tag::Timer, 1)? {
        apply.rows.remove(Table::RunIndexes, &place)?;
        add_timer(apply, run, RunTimer::decode(&timer[..]).context(|| "decode a run's timer".into())?)?;
    }
    Ok(())
}

/// Moves a child out of the row. A cancellation still reaches it.
pub(super) fn unlist_child(apply: &mut Apply<'_>, run: &mut Run, name: &RunName) -> Result<(), Fault> {
    run.children.retain(|child| child != name);
    let Some(child) = find(&apply.rows, &name.workflow, &name.id)?.filter(|it| !super::is_ended(it)) else {
        return Ok(());
    };
    run.has_overflow = true;
    apply.rows.put(Table::RunIndexes, &child_key(run.number, &child), &super::key_of(&child))
}

/// Keeps the call of a task that the handler has dropped. The task's end still answers it, and a cancellation still stops it.
pub(super) fn unlist_task(apply: &mut Apply<'_>, run: &Run, dropped: &PendingCall) -> Result<(), Fault> {
    apply.rows.put(Table::RunIndexes, &task_key(run, dropped.call, dropped.task), &dropped.encode_to_vec())
}

/// Moves a dropped task's call back into the row, if there is one.
pub(super) fn relist_task(apply: &mut Apply<'_>, run: &mut Run, call: u64, task: u64) -> Result<(), Fault> {
    let place = task_key(run, call, task);
    run.pending.extend(table::find::<PendingCall>(&apply.rows, Table::RunIndexes, &place)?);
    apply.rows.remove(Table::RunIndexes, &place).map(drop)
}

/// The calls of the tasks that a run has dropped.
pub(super) fn tasks(rows: &impl Read, run: &Run) -> Result<Vec<PendingCall>, Fault> {
    table::collect(rows, Table::RunIndexes, Tag::Task.range(&[&number_key(run.number)]))
}

/// Removes them with the run's journal. They outlast its end, because a reset may await them again.
pub(super) fn clear_tasks(apply: &mut Apply<'_>, run: &Run) -> Result<(), Fault> {
    for dropped in tasks(&apply.rows, run)? {
        apply.rows.remove(Table::RunIndexes, &task_key(run, dropped.call, dropped.task))?;
    }
    Ok(())
}

/// A child of the run with this number has ended.
pub(super) fn forget_child(apply: &mut Apply<'_>, parent: u64, child: &Run) -> Result<(), Fault> {
    if has_large_runs(apply) {
        apply.rows.remove(Table::RunIndexes, &child_key(parent, child))?;
    }
    Ok(())
}

/// A promise that the run has waited for is completed.
pub(super) fn forget_promise(apply: &mut Apply<'_>, run: &mut Run, topic: &[u8]) -> Result<(), Fault> {
    run.promises.retain(|other| other != topic);
    if run.has_overflow {
        apply.rows.remove(Table::RunIndexes, &promise_key(run, topic))?;
    }
    Ok(())
}

/// The keys of the children in a run's row, and of up to `most` others.
pub(super) fn children(rows: &impl Read, run: &Run, most: usize) -> Result<Vec<Vec<u8>>, Fault> {
    let mut keys: Vec<_> = run.children.iter().map(|child| key(&child.workflow, &child.id)).collect();
    for (place, key) in rows_of(rows, run, Tag::Child, most)? {
        // Another run may have the id by now.
        let number = key_number(&place[9..])?;
        if table::find::<Run>(rows, Table::Runs, &key)?.is_some_and(|child| child.number == number) {
            keys.push(key);
        }
    }
    Ok(keys)
}

/// Removes the rows of a run that ends.
pub(super) fn clear(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    for (place, _) in rows_of(&apply.rows, run, Tag::Promise, usize::MAX)? {
        super::object::stop_waiting(apply, &place[9..], run)?;
    }
    for tag in [Tag::Timer, Tag::Child, Tag::Promise] {
        for (place, _) in rows_of(&apply.rows, run, tag, usize::MAX)? {
            apply.rows.remove(Table::RunIndexes, &place)?;
        }
    }
    run.has_overflow = false;
    Ok(())
}

fn task_key(run: &Run, call: u64, task: u64) -> Vec<u8> {
    Tag::Task.key(&[&number_key(run.number), &number_key(call), &number_key(task)])
}

fn promise_key(run: &Run, topic: &[u8]) -> Vec<u8> {
    Tag::Promise.key(&[&number_key(run.number), topic])
}

fn child_key(parent: u64, child: &Run) -> Vec<u8> {
    Tag::Child.key(&[&number_key(parent), &number_key(child.number)])
}

fn rows_of(rows: &impl Read, run: &Run, tag: Tag, most: usize) -> Result<Vec<super::KeyedRow>, Fault> {
    first_rows(rows, Table::RunIndexes, tag.range(&[&number_key(run.number)]), if run.has_overflow { most } else { 0 })
}
