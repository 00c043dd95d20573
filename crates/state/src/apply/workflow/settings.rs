//! Each workflow's row: its retention, its counters, and its limit of concurrent runs. Runs beyond the limit queue, and
//! are admitted in the order of their starts.

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::FAILURE_EVENTS_MAX;
use cairn_model::proto::v1::{ConfigureWorkflow, Event, Run, RunState, WorkflowRow};

use super::dispatch;
use super::run::{has_large_runs, is_durable, put, take_listed};
use super::{host, space};
use crate::apply::{Apply, event};
use crate::error::ApplyError;
use crate::rows::workflow::settings::{admissible, find, holds_no_place, room};
use crate::rows::workflow::{is_reported_failure, object};
use crate::schema::{QUEUED_RUNS, WORKFLOWS};
use crate::wording::{EventDetail, frozen};

pub(crate) fn write(apply: &mut Apply<'_>, row: &WorkflowRow) -> Result<(), Fault> {
    WORKFLOWS.put(&mut apply.rows, &row.name, row)
}

/// Gives a workflow its row, so that its metrics exist before its first run.
pub(super) fn ensure(apply: &mut Apply<'_>, workflow: &str) -> Result<(), Fault> {
    let row = find(&apply.rows, workflow)?;
    if is_durable(apply) { write(apply, &row) } else { Ok(()) }
}

pub(crate) fn configure(
    apply: &mut Apply<'_>,
    configure: &ConfigureWorkflow,
    user: &str,
) -> Result<WorkflowRow, ApplyError> {
    let workflow = &configure.workflow;
    host::check_permission(apply, user, workflow)?;
    if host::newest(apply, workflow)?.is_none() && object::service(&apply.rows, workflow)?.is_none() {
        return Err(never_served(workflow).into());
    }
    let mut row = find(&apply.rows, workflow)?;
    row.max_runs = configure.max_runs.unwrap_or(row.max_runs);
    row.retention_ms = configure.retention_ms.unwrap_or(row.retention_ms);
    write(apply, &row)?;
    Ok(row)
}

pub(super) fn never_served(workflow: &str) -> Reject {
    Reject::NotFound(frozen::noun::unserved_workflow(workflow))
}

/// Adds `delta` to the count of stuck runs, if this is one.
pub(crate) fn count_stuck(apply: &mut Apply<'_>, run: &Run, delta: i64) -> Result<(), Fault> {
    if !holds_no_place(run) || !has_large_runs(apply) {
        return Ok(());
    }
    let row = find(&apply.rows, &run.workflow)?;
    write(apply, &WorkflowRow { stuck: row.stuck.saturating_add_signed(delta), ..row })
}

/// Has a host load a live run again, which may be stuck. Unless cancelled, it queues if its place is taken.
pub(super) fn readmit(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    let mut row = find(&apply.rows, &run.workflow)?;
    let is_full = row.max_runs > 0 && row.admitted > row.max_runs + row.stuck;
    if has_large_runs(apply) && holds_no_place(run) && is_full && !run.cancelled {
        (run.is_queued, run.host) = (true, 0);
        row.admitted -= 1;
        row.queued += 1;
        write(apply, &row)?;
    }
    run.set_state(RunState::Running);
    run.is_paused = false;
    space::stop_waiting(apply, run)?;
    if run.host > 0 {
        // The same host learns at once that it must drop the handler.
        host::fence(apply, run);
    } else if !run.is_queued {
        dispatch::place(apply, run)?;
    }
    Ok(())
}

/// Assigns a run that begins, or queues it.
pub(super) fn admit(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if is_durable(apply) {
        let mut row = find(&apply.rows, &run.workflow)?;
        run.is_queued = room(&row) == 0 || row.queued > 0;
        *(if run.is_queued { &mut row.queued } else { &mut row.admitted }) += 1;
        write(apply, &row)?;
    }
    run.host = 0;
    if run.is_queued { Ok(()) } else { dispatch::place(apply, run) }
}

pub(super) fn on_ended(apply: &mut Apply<'_>, run: &mut Run) -> Result<(), Fault> {
    if !is_durable(apply) {
        return Ok(());
    }
    let mut row = find(&apply.rows, &run.workflow)?;
    let is_counted = u64::from(object::is_admitted(run));
    let counter = if std::mem::take(&mut run.is_queued) { &mut row.queued } else { &mut row.admitted };
    apply.found.subtract(counter, is_counted, &*run);
    row.failed += u64::from(run.state() == RunState::Failed);
    if is_reported_failure(run) {
        note_failure(apply, &mut row, run)?;
    }
    write(apply, &row)
}

/// The event has no error text: that may hold users' data, and bug reports include events.
fn note_failure(apply: &mut Apply<'_>, row: &mut WorkflowRow, run: &Run) -> Result<(), Fault> {
    let minute = run.ended_at_ms / 60_000;
    row.failures_in_minute = if row.failure_minute == minute { row.failures_in_minute + 1 } else { 1 };
    row.failure_minute = minute;
    if row.failures_in_minute > FAILURE_EVENTS_MAX {
        return Ok(());
    }
    let is_last_reported = row.failures_in_minute == FAILURE_EVENTS_MAX;
    let subjects = Event { workflow: run.workflow.clone(), run: run.id.clone(), ..Event::default() };
    event::note(
        apply,
        subjects,
        EventDetail::WorkflowRunFailed { workflow: &run.workflow, id: &run.id, is_last_reported },
    )
}

/// Admits up to `most` queued runs, and returns their number.
pub(super) fn admit_queued(apply: &mut Apply<'_>, most: usize) -> Result<usize, Fault> {
    let mut admitted = 0;
    for mut row in admissible(&apply.rows)? {
        let count = room(&row).min((most - admitted) as u64) as usize;
        let newest = host::newest(apply, &row.name)?;
        for listing in QUEUED_RUNS.under(&row.name).take(&apply.rows, count)? {
            let Some(mut run) = take_listed(apply, &listing)? else { continue };
            sometimes!("a queued run was admitted");
            run.is_queued = false;
            // The version that was the newest at its start may be retired by now.
            if run.fence == 0
                && !object::is_deployed(&run)
                && let Some(newest) = newest
            {
                run.version = newest;
            }
            dispatch::place(apply, &mut run)?;
            put(apply, &mut run)?;
            apply.found.subtract(&mut row.queued, 1, &run);
            row.admitted += 1;
            admitted += 1;
        }
        write(apply, &row)?;
    }
    Ok(admitted)
}
