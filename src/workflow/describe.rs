//! Runs and workflows as the command line and the HTTP routes show them.

use serde_json::{Value, json};

use crate::limits::RUN_KEPT;
use crate::proto::v1::{Run, RunState, WorkflowRow};
use crate::state::workflow::state_name;

/// What a run waits for, in words.
pub(crate) fn waits(run: &Run) -> String {
    match run.state() {
        RunState::Running if run.is_queued => "its turn: the workflow is at its limit of runs".into(),
        RunState::Running if run.host == 0 => "a host".into(),
        RunState::Running if !run.blocked.is_empty() => format!("blocked: {}", run.blocked),
        RunState::Running => match run.pending.iter().find(|pending| pending.task > 0) {
            Some(task) if !run.waits_for.is_empty() => {
                format!("{} (see: cairn task status {})", run.waits_for, task.task)
            }
            _ => run.waits_for.clone(),
        },
        _ => String::new(),
    }
}

pub(crate) fn run_json(run: &Run) -> Value {
    let failing = run.pending.iter().filter(|pending| pending.attempts > 0);
    let failing = failing.map(|it| json!({ "step": it.name, "attempts": it.attempts, "retry_at_ms": it.retry_at_ms }));
    json!({
        "workflow": run.workflow,
        "id": run.id,
        "version": run.version,
        "state": state_name(run.state()),
        "waits_for": waits(run),
        "waits_since_ms": run.waits_since_ms,
        "trouble": run.trouble,
        "failing": failing.collect::<Vec<_>>(),
        "signals_set_aside": run.signals_set_aside,
        "entries": run.entries,
        "bytes": run.bytes,
        "cancelled": run.cancelled,
        "started_at_ms": run.started_at_ms,
        "ended_at_ms": run.ended_at_ms,
    })
}

pub(crate) fn retention_ms(row: &WorkflowRow) -> u64 {
    if row.retention_ms == 0 { RUN_KEPT.as_millis() as u64 } else { row.retention_ms }
}

pub(crate) fn workflow_json(row: &WorkflowRow) -> Value {
    json!({
        "workflow": row.name,
        "max_runs": row.max_runs,
        "retention_ms": retention_ms(row),
        "under_way": row.admitted,
        "queued": row.queued,
    })
}
