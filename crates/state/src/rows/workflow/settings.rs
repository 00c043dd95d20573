//! Reads each workflow's row, and finds the queued runs that can be admitted.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Run, RunState, WorkflowRow};
use cairn_model::table::Read;

use crate::schema::{QUEUED_RUNS, WORKFLOWS, WorkflowRunKey};

pub(crate) fn find(rows: &impl Read, workflow: &str) -> Result<WorkflowRow, Fault> {
    let found = WORKFLOWS.get(rows, workflow)?;
    Ok(found.unwrap_or_else(|| WorkflowRow { name: workflow.into(), ..WorkflowRow::default() }))
}

/// How many more runs may be admitted.
pub(crate) fn room(row: &WorkflowRow) -> u64 {
    if row.max_runs == 0 { u64::MAX } else { (row.max_runs + row.stuck).saturating_sub(row.admitted) }
}

/// Whether an admitted run does not count against `max_runs`. A pause frees no place, or each would start another run.
pub(crate) fn holds_no_place(run: &Run) -> bool {
    run.state() == RunState::Stuck && (!run.is_paused || run.lacking_bytes > 0) && !run.is_queued
}

/// The workflows that have both queued runs and room.
pub(crate) fn admissible(rows: &impl Read) -> Result<Vec<WorkflowRow>, Fault> {
    let mut found = Vec::new();
    let mut rest = QUEUED_RUNS.all();
    while let Some(queued) = rest.first(rows)? {
        let workflow = queued.key()?.workflow;
        let row = find(rows, workflow)?;
        if room(&row) > 0 {
            found.push(row);
        }
        rest = QUEUED_RUNS.all().after(WorkflowRunKey { workflow, run: u64::MAX });
    }
    Ok(found)
}
