//! The index rows that follow from a run's row. A command removes them when it takes the run, and adds them again when it
//! puts the run back.

use cairn_model::proto::v1::{Run, RunState};
use cairn_model::rules::workflow::{is_ended, is_on_trial};

use super::{dispatch, object, retention, served_by};
use crate::schema::{
    BLOCKED_RUNS, CHARGED_RUNS, ChargedKey, DUE_RUNS, DueKey, FAILED_RUNS, HostedKey, OBJECT_QUEUES, Object,
    PINNED_RUNS, Part, PinKey, QUEUED_RUNS, QueueKey, RETRYING_RUNS, RUN_TIMERS, RUNS_HOSTED, RUNS_WAITING, RunKey,
    STUCK_RUNS, SUSPECT_RUNS, SuspectKey, TimedRunKey, TimerKey, WaitingKey, WorkflowRunKey,
};
use crate::storage::Slot;

/// The index rows that change with a run's row. `RunIndexes` exists if `is_durable`.
pub(crate) fn of(run: &Run, is_durable: bool) -> Vec<Slot<RunKey>> {
    let is_running = run.state() == RunState::Running;
    let by_workflow = WorkflowRunKey { workflow: &run.workflow, run: run.number };
    let mut slots = Vec::new();
    if run.host > 0 {
        // A run that an operator has ended stays under its host, so that the host is notified.
        slots.push(RUNS_HOSTED.at(HostedKey { host: run.host, change: run.change }));
    } else if is_running && run.is_queued {
        slots.push(QUEUED_RUNS.at(by_workflow));
    } else if is_running && object::is_admitted(run) && run.due_since_ms > 0 {
        slots.push(DUE_RUNS.at(DueKey { queue: dispatch::queue_of(run), since_ms: run.due_since_ms, run: run.number }));
    } else if is_running && object::is_admitted(run) {
        slots.push(RUNS_WAITING.at(WaitingKey { version: served_by(run), run: run.number }));
    }
    if !is_durable {
        return slots;
    }

    if run.state() == RunState::Stuck {
        slots.push(STUCK_RUNS.at(by_workflow));
    }
    if is_running && !run.blocked.is_empty() {
        slots.push(BLOCKED_RUNS.at(by_workflow));
    }
    if is_running && keeps_failing(run) {
        slots.push(RETRYING_RUNS.at(by_workflow));
    }
    if !run.charged_to.is_empty() {
        let is_call = object::is_call(run);
        let key = ChargedKey { namespace: &run.charged_to, is_call, ended_at_ms: run.ended_at_ms, run: run.number };
        slots.push(CHARGED_RUNS.at(key));
    }
    if super::is_reported_failure(run) {
        slots.push(FAILED_RUNS.at(TimedRunKey { at_ms: run.ended_at_ms, run: run.number }));
    }
    if is_running && run.host > 0 && run.losses > 0 && !run.idle {
        let is_on_trial = is_on_trial(run);
        slots.push(SUSPECT_RUNS.at(SuspectKey { host: run.host, is_on_trial, marked: run.marked, run: run.number }));
    } else if is_running && !run.lost_hosts.is_empty() {
        // It executes on no host, and is listed last so that it can be acquitted. Only format 8 has `lost_hosts`.
        slots.push(SUSPECT_RUNS.at(SuspectKey { host: u64::MAX, is_on_trial: false, marked: 0, run: run.number }));
    }
    slots
}

/// Whether a step or a deployment has failed three times in a row. An attempt that found no instance is not counted,
/// and leaves only its error.
fn keeps_failing(run: &Run) -> bool {
    match run.invocation.as_ref().filter(|it| it.is_deployed) {
        Some(invocation) => !run.trouble.is_empty() && !matches!(invocation.failures, 1 | 2),
        None => run.pending.iter().any(|call| call.attempts >= 3),
    }
}

/// All rows that follow from a run's row, and have its key as their value.
pub(crate) fn index_slots(run: &Run, is_durable: bool) -> Vec<Slot<RunKey>> {
    let mut slots = of(run, is_durable);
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
