//! Calls of handlers: to durable objects, and to the services and workflows of deployments. Each call is a run.
//!
//! ```text
//!   invoke ──► delayed ──► queued behind its object's exclusive calls ──► admitted, as any run ──► ended
//! ```
//!
//! Nothing here knows Restate's protocol. Rust hosts and members' invokers send the same `Operation`s.
//!
//! | file | owns |
//! |---|---|
//! | `directory` | deployments, and the handlers of each service |
//! | `names` | to whom the name of a service belongs |
//! | `jobs` | deployments that a job's instances serve |
//! | `invoke` | a call's start and its end |
//! | `queue` | the order of an object's exclusive calls |
//! | `cycle` | calls that wait for themselves |
//! | `store` | an object's state and promises |
//! | `edit` | an operator's changes of those |
//! | `results` | invocation ids, idempotency keys, and the runs that wait for a result |
//! | `share` | how much of the cluster's bounds one service may take |
//! | `operate` | what a handler asks for |
//! | `attempt` | the records of attempts at deployments |

mod attempt;
mod cycle;
mod directory;
mod edit;
pub(crate) mod invoke;
pub(crate) mod jobs;
pub(crate) mod names;
mod operate;
pub(crate) mod queue;
mod results;
mod share;
pub(crate) mod store;

use cairn_model::proto::v1::{CallOutcome, Invocation, ObjectCounters, Run, RunEntry, run_entry};

pub(crate) use self::attempt::{fail_at_limit, move_to, on_progress, on_resumed, permission_for, wake};
pub(crate) use self::directory::{change_deployment, check_hosted, notify_runs, put_hosted};
pub(crate) use self::invoke::{as_main, cancel, invoke_from_outside, on_ended, on_removed, on_timer, started};
pub(crate) use self::names::release as release_name;
pub(crate) use self::operate::{Awaited, note_awaited, operate_for_host, signal_from_outside};
pub(crate) use self::results::{answer_more, forget_results, is_waiting, stop_awaiting, stop_waiting};
use crate::apply::{Apply, older};

pub(super) fn counters_mut<'a>(apply: &'a mut Apply<'_>) -> &'a mut ObjectCounters {
    apply.head.objects.get_or_insert_default()
}

fn invocation(run: &mut Run) -> &mut Invocation {
    run.invocation.as_mut().expect("the run is an invocation")
}

fn value(value: impl Into<bytes::Bytes>) -> CallOutcome {
    CallOutcome { value: Some(value.into()), ..CallOutcome::default() }
}

/// An outcome as an entry of a journal.
fn entry_of(apply: &Apply<'_>, kind: run_entry::Kind, call: u64, outcome: &CallOutcome) -> RunEntry {
    let entry = RunEntry { kind: kind.into(), call, ..RunEntry::default() };
    match (outcome.code, &outcome.value) {
        (0, Some(value)) => RunEntry { value: value.clone(), ..entry },
        (0, None) => RunEntry { is_void: true, ..entry },
        (code, _) => {
            // Hosts know a failure by its text.
            let is_void = outcome.message.is_empty();
            let error = if is_void { "failed".into() } else { outcome.message.clone() };
            older::workflow::failure(apply, RunEntry { code, error, is_void, texts: outcome.details.clone(), ..entry })
        }
    }
}
