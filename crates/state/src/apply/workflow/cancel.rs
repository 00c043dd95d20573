//! Cancels a run, its child runs and the tasks that it waits for.
//!
//! A cancellation is an entry of the journal. From then on, `effect` refuses what the handler asked for before it was
//! told, so no child starts behind the cancellation's back.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::limits::CANCEL_RUNS_MAX;
use cairn_model::proto::v1::{ChangeRunReply, RunEntry, RunState, run_entry};
use cairn_model::rules::workflow::{FORCED, is_ended};

use super::end::end;
use super::run::{append, has_large_runs, is_durable, missing, put, take};
use super::{object, overflow, quarantine, record};
use crate::apply::{Apply, task};
use crate::error::{ApplyError, ignore_refusal};
use crate::rows;
use crate::rows::workflow::find;
use crate::schema::{CANCELLING_RUNS, RunKey};

/// Appends a cancellation to the journals of a run and its descendants; with `force`, ends them at once.
pub(super) fn cancel(
    apply: &mut Apply<'_>,
    workflow: &str,
    id: &str,
    force: bool,
) -> Result<ChangeRunReply, ApplyError> {
    let Some(run) = find(&apply.rows, workflow, id)? else { return Err(missing(workflow, id).into()) };
    let is_repeat =
        is_durable(apply) && (is_ended(&run) || run.cancelled && !force && !rows::workflow::object::is_deployed(&run));
    let mut keys = vec![RunKey::new(workflow, id)];
    for _ in 0..CANCEL_RUNS_MAX {
        let Some(key) = keys.pop() else { break };
        keys.extend(cancel_one(apply, &key, force)?);
    }
    if is_durable(apply) {
        postpone(apply, keys, force)?;
    }
    Ok(ChangeRunReply { number: run.number, started: false, is_repeat })
}

pub(crate) fn cancel_for_job(apply: &mut Apply<'_>, workflow: &str, id: &str) -> Result<(), Fault> {
    ignore_refusal(cancel(apply, workflow, id, false))
}

/// Cancels one run, and returns the keys of the children that are to follow.
fn cancel_one(apply: &mut Apply<'_>, key: &RunKey, force: bool) -> Result<Vec<RunKey>, Fault> {
    let Some(mut run) = take(apply, key)? else { return Ok(Vec::new()) };
    let mut children = overflow::children(&apply.rows, &run, usize::MAX)?;
    let dropped = overflow::tasks(&apply.rows, &run)?;
    let mut tasks: Vec<_> =
        run.pending.iter().chain(&dropped).map(|pending| pending.task).filter(|task| *task > 0).collect();
    if !is_ended(&run) && !force && object::cancel(apply, &mut run)? {
        children.clear();
    } else if is_ended(&run) || run.cancelled && !force {
        // What it waits for now may be its compensation.
        tasks.clear();
        if is_durable(apply) {
            children.clear();
        }
    } else if force || run.is_queued && run.fence == 0 {
        // A run that has never left the queue has nothing to compensate.
        run.cancelled = true;
        end(apply, &mut run, RunState::Cancelled, RunEntry { error: FORCED.into(), ..RunEntry::default() })?;
    } else {
        let can_compensate = run.is_paused || has_large_runs(apply) && record::fullness(apply, &run).is_some();
        run.cancelled = true;
        append(apply, &mut run, RunEntry { kind: run_entry::Kind::Cancel.into(), ..RunEntry::default() })?;
        if can_compensate && run.state() == RunState::Stuck {
            quarantine::resume(apply, &mut run)?;
        }
    }
    put(apply, &mut run)?;
    for id in tasks {
        // A pending task ends at once, which loads the run again.
        ignore_refusal(task::stop(apply, TaskId(id)))?;
    }
    Ok(children)
}

/// Leaves runs to later commands.
fn postpone(apply: &mut Apply<'_>, keys: Vec<RunKey>, force: bool) -> Result<(), Fault> {
    for key in keys {
        CANCELLING_RUNS.put(&mut apply.rows, key, &force)?;
    }
    Ok(())
}

/// Cancels up to `most` runs that an earlier command has left, and returns their number.
pub(super) fn go_on(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let left = CANCELLING_RUNS.all().take(&apply.rows, most)?;
    for row in &left {
        let force = row.value;
        row.slot.remove(&mut apply.rows)?;
        let children = cancel_one(apply, &row.key()?, force)?;
        postpone(apply, children, force)?;
    }
    Ok(left.len())
}
