//! The span of an attempt. Its ids follow from the task's row, so a node that adopts the attempt ends the same span.

use std::time::Duration;

use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{Exit, Task};
use cairn_model::rules::task::{self, SUBMITTED_IN};
use cairn_model::spans::{Context, Span, VARIABLE};
use cairn_model::time::WallTime;
use xxhash_rust::xxh3::xxh3_128;

/// The trace context of a task's current attempt. Its parent is the context that the user has set, or else the
/// submitting call.
pub(crate) fn context(task: &Task) -> Option<Context> {
    let (spec, attempt) = (task.spec.as_ref()?, task::current(task)?);
    let set = |name| Context::parse(&spec.env.iter().rfind(|variable| variable.name == name)?.value);
    let unique = format!("{} {} {} {}", spec.name, task.submitted_at_ms, attempt.assigned_ms, attempt.token);
    Some(Context::below(set(VARIABLE).or_else(|| set(SUBMITTED_IN)), xxh3_128(unique.as_bytes())))
}

/// The span of the current attempt, which has ended `now`.
pub(crate) fn span(task: &Task, exit: &Exit, now: WallTime) -> Option<Span> {
    let attempt = task::current(task)?;
    let began = if attempt.started_at_ms > 0 { attempt.started_at_ms.min(now.0) } else { now.0 };
    let error = match (exit.reason(), exit.code) {
        (Reason::Exited, Some(0)) | (Reason::Stopped | Reason::Drained | Reason::Suspended, _) => None,
        (Reason::Exited, Some(code)) => Some(format!("exit status {code}")),
        (reason, _) => Some(format!("{reason:?}")),
    };
    Some(Span {
        context: context(task)?,
        name: format!("task {}", task.spec.as_ref()?.name),
        is_call: false,
        began: WallTime(began),
        took: Duration::from_millis(now.0 - began),
        attributes: vec![("cairn.task.id", task.id.to_string()), ("cairn.task.token", attempt.token.to_string())],
        error,
    })
}
