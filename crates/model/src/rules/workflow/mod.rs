//! Validates commands on workflow runs, and has the names of runs and the predicates on them.

mod bounds;
pub mod object;
pub mod signals;

use std::collections::BTreeSet;

pub use self::bounds::Bounds;
use super::task;
use crate::error::Reject;
use crate::limits::{
    DEPLOYMENT_SERVICES_MAX, DEPLOYMENTS_MAX, HOST_SERVES_MAX, OPERATIONS_MAX, RUN_ID_BYTES_MAX, RUN_KEPT_MAX,
    RUN_KEPT_MIN, RUN_LOSSES_MAX, RUN_RECORDS_MAX, RUN_VALUE_BYTES_MAX, RUNS_LIVE_MAX, WORKFLOW_NAME_BYTES_MAX,
};
use crate::proto::v1::change_run::Change;
use crate::proto::v1::run_record::Kind as Said;
use crate::proto::v1::{
    self, ChangeRun, ConfigureWorkflow, KeepHost, PendingCall, RecordRuns, ResetRun, Run, RunEnd, RunEntry, RunState,
    SignalRun, StepDone, durable_service, run_entry,
};
use crate::rules::invalid;
use crate::wire::Wire as _;

/// The newest protocol between workflow hosts and the cluster. It also names the rules of replay.
pub const PROTOCOL: u32 = 1;
/// The error of a run that was ended without its handler.
pub const FORCED: &str = "cancelled by force";

/// The store key that controls access to a run: write permission allows changing the run, read permission viewing it.
pub fn path(workflow: &str, id: &str) -> Vec<u8> {
    format!("/cairn/workflows/{workflow}/{id}").into_bytes()
}

/// The key range that controls access to all runs of a workflow, or of all workflows if the name is empty.
pub fn paths(workflow: &str) -> (Vec<u8>, Vec<u8>) {
    let prefix = if workflow.is_empty() { "/cairn/workflows".into() } else { format!("/cairn/workflows/{workflow}") };
    // '0' is the byte after '/'.
    (format!("{prefix}/").into_bytes(), format!("{prefix}0").into_bytes())
}

/// Checks the name of a workflow.
pub fn check_workflow(name: &str) -> Result<(), Reject> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=WORKFLOW_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain) {
        return Ok(());
    }
    invalid("workflow", format!("{name:?}; it has 1 to {WORKFLOW_NAME_BYTES_MAX} letters, digits, or any of - _ ."))
}

/// Checks the name of a run.
pub fn check_name(workflow: &str, id: &str) -> Result<(), Reject> {
    check_workflow(workflow)?;
    if (1..=RUN_ID_BYTES_MAX).contains(&id.len()) && !id.chars().any(char::is_control) {
        return Ok(());
    }
    invalid("id", format!("{id:?}; it has 1 to {RUN_ID_BYTES_MAX} bytes, and no control characters"))
}

/// Checks that a value is JSON of at most `most` bytes.
pub fn check_value(field: &str, value: &[u8], most: usize) -> Result<(), Reject> {
    object::check_bytes(field, value.len(), most)?;
    match serde_json::from_slice::<serde::de::IgnoredAny>(value) {
        Ok(_) => Ok(()),
        Err(error) => invalid(field, format!("no JSON: {error}; a text needs quotes, as in '\"text\"'")),
    }
}

/// Whether a run has ended.
pub fn is_ended(run: &Run) -> bool {
    matches!(run.state(), RunState::Succeeded | RunState::Failed | RunState::Cancelled)
}

/// The name of the call that waits for a child run.
pub fn child_call_name(workflow: &str, id: &str) -> String {
    task::cut(&format!("{workflow}/{id}"), WORKFLOW_NAME_BYTES_MAX).into()
}

/// An operation in words.
pub fn operation_text(operation: &v1::Operation) -> String {
    use v1::operation::Kind;
    let target = |target: Option<&v1::HandlerName>| {
        target.map(|it| object::target_text(&it.service, &it.key, &it.handler)).unwrap_or_default()
    };
    let text = match &operation.kind {
        Some(Kind::ReadState(name) | Kind::SawState(v1::operation::State { name, .. })) => format!("get {name}"),
        Some(Kind::ListState(_) | Kind::SawNames(_)) => "list the state".into(),
        Some(Kind::WriteState(it)) => format!("{} {}", if it.value.is_some() { "set" } else { "clear" }, it.name),
        Some(Kind::ClearState(_)) => "clear the state".into(),
        Some(Kind::AwaitPromise(name)) => format!("promise {name}"),
        Some(Kind::PeekPromise(name)) => format!("peek at promise {name}"),
        Some(Kind::CompletePromise(it)) => format!("complete promise {}", it.name),
        Some(Kind::Sleep(_)) => format!("sleep {}", operation.name),
        Some(Kind::Call(it)) => {
            let name = target(it.invoke.as_ref().and_then(|invoke| invoke.target.as_ref()));
            format!("{} {name}", if it.is_send { "send" } else { "call" })
        }
        Some(Kind::Signal(it)) if it.number == object::CANCEL_SIGNAL => format!("cancel {}", it.id),
        Some(Kind::Signal(it)) => format!("signal {}", it.id),
        Some(Kind::Attach(it)) => {
            let name = it.name.clone().unwrap_or_default();
            format!("attach {}{}", name.id, target(name.target.as_ref()).trim_end_matches('/'))
        }
        Some(Kind::Step(_) | Kind::StepResult(_)) => format!("step {}", operation.name),
        Some(Kind::Custom(it)) => format!("custom command {:#x}", it.r#type),
        None => "an operation of a newer version".into(),
    };
    task::cut(text.replace(char::is_control, "?").trim_end(), WORKFLOW_NAME_BYTES_MAX).into()
}

/// The name of a state, as commands and routes show and take it.
pub fn state_name(state: RunState) -> &'static str {
    match state {
        RunState::Running => "running",
        RunState::Stuck => "stuck",
        RunState::Succeeded => "succeeded",
        RunState::Failed => "failed",
        RunState::Cancelled => "cancelled",
        RunState::Unspecified => "unknown",
    }
}

/// The state of that name.
pub fn parse_state(name: &str) -> Result<RunState, String> {
    let all = [RunState::Running, RunState::Stuck, RunState::Succeeded, RunState::Failed, RunState::Cancelled];
    let wrong = || format!("{name:?} is not a state: write one of {}", all.map(state_name).join(", "));
    all.into_iter().find(|state| state_name(*state) == name).ok_or_else(wrong)
}

/// Adds what a replay needs of a run's row to the first entry of its journal, if that is among `entries`.
pub fn add_origin(run: &Run, entries: &mut [RunEntry]) {
    let Some(first) = entries.first_mut().filter(|first| first.kind() == run_entry::Kind::Start) else { return };
    first.origin = Some(v1::RunOrigin {
        name: Some(v1::RunName { workflow: run.workflow.clone(), id: run.id.clone() }),
        key: run.key.clone(),
        generation: run.generation,
        protocol: run.protocol,
        started_at_ms: run.started_at_ms,
        pending: pending_calls(run)
            .map(|it| PendingCall { attempts: 0, retry_at_ms: 0, task: 0, began_ms: 0, ..it })
            .collect(),
        entries: run.entries,
        // A run's first host fixes its limits.
        has_small_limits: run.fence > 0 && !run.has_large_limits,
    });
}

/// All calls of a run that the cluster knows of and that have no entry, sleeps included.
pub fn pending_calls(run: &Run) -> impl Iterator<Item = PendingCall> {
    let kind = run_entry::Kind::Sleep.into();
    let sleeps = run.timers.iter().map(move |timer| PendingCall { call: timer.call, kind, ..PendingCall::default() });
    sleeps.filter(|sleep| sleep.call != object::OWN_TIMER).chain(run.pending.iter().cloned())
}

/// Validates a change without reading the state.
///
/// # Errors
/// Names the field that is missing or out of bounds.
pub fn check_change(change: &ChangeRun) -> Result<(), Reject> {
    check_change_within(change, RUN_VALUE_BYTES_MAX)
}

/// [`check_change`] for values of at most `most` bytes.
pub fn check_change_within(change: &ChangeRun, most: usize) -> Result<(), Reject> {
    check_name(&change.workflow, &change.id)?;
    match &change.change {
        None => invalid("change", "missing, or from a newer version than this member's".into()),
        Some(Change::Start(start)) => check_value("input", &start.input, most),
        Some(Change::Signal(it)) => check_signal(it, most),
        Some(Change::Reset(it)) if it.name.len() > WORKFLOW_NAME_BYTES_MAX => {
            invalid("to", format!("{} bytes; at most {WORKFLOW_NAME_BYTES_MAX}", it.name.len()))
        }
        Some(Change::Reset(it)) if it.name.is_empty() == (it.call == 0) => {
            invalid("to", "give either the name of a step, or the number of a call from 1".into())
        }
        Some(Change::Cancel(_) | Change::Retry(_) | Change::Reset(_) | Change::Delete(_)) => Ok(()),
        Some(Change::Resume(it)) if it.deployment.is_some() && it.version.is_some() => {
            invalid("version", "a run moves either to a version or to a deployment".into())
        }
        Some(Change::Pause(_) | Change::Resume(_)) => Ok(()),
    }
}

/// Validates the workflow and the input of a job's step.
pub fn check_start(workflow: &str, input: &[u8]) -> Result<(), Reject> {
    check_workflow(workflow)?;
    check_value("input", input, Bounds::SMALL.value)
}

/// Validates a workflow host's request without reading the state.
///
/// # Errors
/// Names the field that is out of bounds.
pub fn check_host(keep: &KeepHost) -> Result<(), Reject> {
    if keep.id == 0 {
        return invalid("id", "0; a host draws a number".into());
    }
    if keep.serves.len() > HOST_SERVES_MAX {
        return invalid("serves", format!("{} versions of workflows; at most {HOST_SERVES_MAX}", keep.serves.len()));
    }
    if keep.label.len() > 255 {
        return invalid("label", format!("{} bytes; at most 255", keep.label.len()));
    }
    if keep.called.len() > DEPLOYMENTS_MAX as usize {
        return invalid("called", format!("{} deployments; at most {DEPLOYMENTS_MAX}", keep.called.len()));
    }
    if keep.objects.len() > DEPLOYMENT_SERVICES_MAX {
        return invalid("objects", format!("{}; at most {DEPLOYMENT_SERVICES_MAX}", keep.objects.len()));
    }
    for object in &keep.objects {
        object::check_service(object)?;
        let is_served = keep.serves.iter().any(|it| (&it.workflow, it.version) == (&object.name, object.version));
        if object.kind() != durable_service::Kind::Object || !is_served {
            return invalid("objects", format!("{} is no object that the host serves", object.name));
        }
    }
    keep.serves.iter().try_for_each(|served| check_workflow(&served.workflow))
}

/// A run is quarantined when it has this many strikes.
pub const STRIKES_MAX: u32 = 2;

/// How many processes have died while they executed a run: workflow hosts, or instances of its deployment.
pub fn losses_of(run: &Run) -> u32 {
    run.losses + run.invocation.as_ref().map_or(0, |it| it.crashes)
}

/// Whether the next loss can give the run a strike.
pub fn is_on_trial(run: &Run) -> bool {
    losses_of(run) + 1 >= RUN_LOSSES_MAX
}

/// Whether a run passes the filters of a listing.
pub fn matches(asked: &v1::ListRuns, run: &Run) -> bool {
    (asked.state() == RunState::Unspecified || run.state() == asked.state())
        && asked.version.is_none_or(|version| version == run.version)
        && run.started_at_ms >= asked.since_ms
        && (asked.until_ms == 0 || run.started_at_ms < asked.until_ms)
}

/// Validates records without reading the state: every member must be able to apply what enters the log.
///
/// # Errors
/// Names the field that is missing or out of bounds.
pub fn check_records(request: &RecordRuns) -> Result<(), Reject> {
    if request.records.len() > RUN_RECORDS_MAX {
        return invalid("records", format!("{}; at most {RUN_RECORDS_MAX}", request.records.len()));
    }
    if request.rooms.len() > HOST_SERVES_MAX {
        return invalid("rooms", format!("{}; at most {HOST_SERVES_MAX}", request.rooms.len()));
    }
    request.rooms.iter().try_for_each(|room| check_workflow(&room.workflow))?;
    request.records.iter().try_for_each(|record| {
        if record.call > u32::MAX.into() {
            return invalid("call", format!("{}; at most {}", record.call, u32::MAX));
        }
        if record.name.len() > WORKFLOW_NAME_BYTES_MAX {
            return invalid("name", format!("{} bytes; at most {WORKFLOW_NAME_BYTES_MAX}", record.name.len()));
        }
        match &record.kind {
            None => invalid("record", "of no kind, or from a newer version than this member's".into()),
            // A restart copies the entry at each of these positions.
            Some(Said::End(end)) if BTreeSet::from_iter(&end.unused).len() < end.unused.len() => {
                invalid("unused", "a position of the journal is listed twice".into())
            }
            Some(Said::Step(StepDone { value, error, .. }) | Said::End(RunEnd { value, error, .. })) => {
                if error.is_empty() { check_value("value", value, RUN_VALUE_BYTES_MAX) } else { Ok(()) }
            }
            Some(Said::Change(command) | Said::Task(command)) => match v1::Command::decode(command.clone()) {
                Ok(command) if command.kind.is_some() => Ok(()),
                _ => invalid("change", "no command, or from a newer version than this member's".into()),
            },
            Some(Said::Sleep(_) | Said::Child(_) | Said::Stuck(_) | Said::Waits(_) | Said::Woken(_)) => Ok(()),
            Some(Said::StepFailed(_) | Said::SetAside(_) | Said::Release(_)) => Ok(()),
            Some(Said::Operation(operation)) => object::check_operation(operation, RUN_VALUE_BYTES_MAX),
            Some(Said::Progress(it)) if it.operations.len() > OPERATIONS_MAX => {
                invalid("operations", format!("{}; at most {OPERATIONS_MAX}", it.operations.len()))
            }
            Some(Said::Progress(_)) => Ok(()),
        }
    })
}

/// Whether a record may be sent only with protocol 1.
pub fn needs_protocol(said: &Said) -> bool {
    match said {
        Said::StepFailed(_) | Said::Task(_) | Said::SetAside(_) | Said::Release(_) => true,
        Said::Operation(_) | Said::Progress(_) => true,
        Said::Step(_) | Said::Sleep(_) | Said::Change(_) | Said::Child(_) | Said::End(_) => false,
        Said::Stuck(_) | Said::Waits(_) | Said::Woken(_) => false,
    }
}

/// Validates a workflow's name, `max_runs` and retention without reading the state.
pub fn check_settings(configure: &ConfigureWorkflow) -> Result<(), Reject> {
    check_workflow(&configure.workflow)?;
    if let Some(runs) = configure.max_runs.filter(|runs| *runs > RUNS_LIVE_MAX) {
        return invalid("max_runs", format!("{runs}; at most {RUNS_LIVE_MAX}"));
    }
    let is_wrong = |ms: &u64| *ms > 0 && !(RUN_KEPT_MIN.as_millis()..=RUN_KEPT_MAX.as_millis()).contains(&(*ms).into());
    let Some(ms) = configure.retention_ms.filter(is_wrong) else { return Ok(()) };
    let (least, days) = (RUN_KEPT_MIN.as_secs(), RUN_KEPT_MAX.as_secs() / 86_400);
    invalid("retention", format!("{} s; from {least} s to {days} days", ms as f64 / 1000.0))
}

fn check_signal(signal: &SignalRun, most: usize) -> Result<(), Reject> {
    let name = &signal.name;
    if !(1..=WORKFLOW_NAME_BYTES_MAX).contains(&name.len()) || name.chars().any(char::is_control) {
        let rule = format!("1 to {WORKFLOW_NAME_BYTES_MAX} bytes, and no control characters");
        return invalid("signal", format!("{name:?}; its name has {rule}"));
    }
    if signal.idempotency_key.len() > RUN_ID_BYTES_MAX {
        let bytes = signal.idempotency_key.len();
        return invalid("idempotency key", format!("{bytes} bytes; at most {RUN_ID_BYTES_MAX}"));
    }
    check_value("value", &signal.value, most)?;
    signal.start.as_ref().map_or(Ok(()), |input| check_value("input", input, most))
}

impl ResetRun {
    /// Resets to the step of this name, or to the call of this number.
    pub fn to(step: &str) -> Self {
        step.parse().map_or_else(|_| Self { name: step.into(), call: 0 }, |call| Self { name: String::new(), call })
    }
}

/// About how many bytes a record adds to its run's journal; 0 for one that only reports.
pub fn growth(record: &v1::RunRecord) -> u64 {
    let has_result = |it: &v1::AttemptProgress| matches!(it.end, Some(v1::attempt_progress::End::Result(_)));
    match &record.kind {
        Some(Said::Progress(it)) if it.operations.is_empty() && !has_result(it) => 0,
        Some(Said::Waits(_) | Said::Woken(_) | Said::Release(_) | Said::Stuck(_) | Said::StepFailed(_)) | None => 0,
        // The journal gets only the reply.
        Some(Said::Change(_) | Said::Task(_) | Said::Child(_) | Said::Sleep(_)) => record.name.len() as u64 + 32,
        Some(said @ (Said::Step(_) | Said::End(_) | Said::SetAside(_) | Said::Operation(_) | Said::Progress(_))) => {
            said.encoded_len() as u64
        }
    }
}
