//! Runs and workflows as the command line and the HTTP routes show them.

use cairn_model::limits::RUN_KEPT;
use cairn_model::proto::v1::invocation::Stage;
use cairn_model::proto::v1::{Run, RunState, WorkflowRow};
use cairn_model::rules::workflow::{object, state_name};
use serde_json::{Value, json};

/// What a run waits for, in words.
pub fn waits(run: &Run) -> String {
    let stage = run.invocation.as_ref().map(|it| it.stage()).unwrap_or_default();
    match run.state() {
        RunState::Running if stage == Stage::Delayed => "its time".into(),
        RunState::Running if stage == Stage::Queued && !run.blocked.is_empty() => format!("its turn; {}", run.blocked),
        RunState::Running if stage == Stage::Queued => "its turn: another call has the object".into(),
        RunState::Running if run.is_queued => "its turn: the workflow is at its limit of runs".into(),
        RunState::Running if run.is_paused => "the end of its steps, to be paused".into(),
        RunState::Running if run.host == 0 => "a host".into(),
        RunState::Running if !run.blocked.is_empty() => format!("blocked: {}", run.blocked),
        RunState::Running if object::is_deployed(run) => {
            let what = match (run.children.first(), run.timers.is_empty()) {
                _ if !run.waits_for.is_empty() => run.waits_for.clone(),
                (Some(child), _) => format!("the call {}/{}", child.workflow, child.id),
                (None, false) => "a sleep".into(),
                (None, true) => "its handler, which works or awaits an awakeable or a promise".into(),
            };
            let hint = if run.cancelled { " (it may never see its cancellation; cancel --force ends it)" } else { "" };
            if run.trouble.is_empty() { what } else { format!("{what}{hint}; the last error: {}", run.trouble) }
        }
        RunState::Running => match run.pending.iter().find(|pending| pending.task > 0) {
            Some(task) if !run.waits_for.is_empty() => {
                format!("{} (see: cairn task status {})", run.waits_for, task.task)
            }
            _ => run.waits_for.clone(),
        },
        _ => String::new(),
    }
}

/// Whether the run's last attempt, or that of one of its steps, has failed and will be repeated.
pub fn is_failing(run: &Run) -> bool {
    let has_failed = run.invocation.as_ref().is_some_and(|it| it.failures > 0 && !run.trouble.is_empty());
    run.state() == RunState::Running && (has_failed || run.pending.iter().any(|step| step.attempts > 0))
}

/// Empty unless the run is a call of a handler.
pub fn invocation_id(run: &Run) -> String {
    run.invocation.as_ref().map(|_| object::id_of(&run.key)).unwrap_or_default()
}

pub fn run_json(run: &Run) -> Value {
    let failing = run.pending.iter().filter(|pending| pending.attempts > 0);
    let failing = failing.map(|it| json!({ "step": it.name, "attempts": it.attempts, "retry_at_ms": it.retry_at_ms }));
    let mut document = json!({
        "workflow": run.workflow,
        "id": run.id,
        "version": run.version,
        "state": state_name(run.state()),
        "waits_for": waits(run),
        "waits_since_ms": run.waits_since_ms,
        "trouble": run.trouble,
        "failing": failing.collect::<Vec<_>>(),
        "signals_set_aside": run.signals_set_aside,
        "unread_signals": Value::from_iter(run.unread_signals.iter().map(|it| json!({ "name": it.name, "count": it.count }))),
        "signals_closed": run.are_signals_closed,
        "entries": run.entries,
        "bytes": run.bytes,
        "cancelled": run.cancelled,
        "paused": run.is_paused,
        "started_at_ms": run.started_at_ms,
        "ended_at_ms": run.ended_at_ms,
    });
    if let Some(it) = &run.invocation {
        let deployment = it.is_deployed.then_some(run.version);
        document["invocation"] = json!({ "id": invocation_id(run), "handler": it.handler, "key": it.key, "deployment": deployment, "failures": it.failures });
        document["invocation"]["stack_trace"] = json!(it.stack_trace);
    }
    document
}

pub fn retention_ms(row: &WorkflowRow) -> u64 {
    if row.retention_ms == 0 { RUN_KEPT.as_millis() as u64 } else { row.retention_ms }
}

pub fn workflow_json(row: &WorkflowRow) -> Value {
    json!({
        "workflow": row.name,
        "max_runs": row.max_runs,
        "retention_ms": retention_ms(row),
        "under_way": row.admitted,
        "queued": row.queued,
    })
}
