//! Calls of handlers: to durable objects, and to the services and workflows of deployments. Each call is a run.
//!
//! ```text
//!   invoke ──► delayed ──► queued behind its object's exclusive calls ──► admitted, as any run ──► ended
//! ```
//!
//! Nothing here knows Restate's protocol. Rust hosts and members' invokers send the same [`Operation`](v1::Operation)s.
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
//! | `check` | the invariants of these rows |
//! | `attempt` | the records of attempts at deployments |

mod attempt;
pub(crate) mod check;
mod cycle;
mod directory;
mod edit;
mod invoke;
pub mod jobs;
mod names;
mod operate;
mod queue;
mod results;
mod share;
mod store;

use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::proto::v1::{self, CallOutcome, Head, Invocation, ObjectCounters, Run, RunEntry, run_entry};
use cairn_model::rules::workflow;
pub use cairn_model::rules::workflow::object::{
    CANCEL_SIGNAL, check_invoke, check_key, failure, id_of, is_deployed, parse_id,
};
pub(crate) use cairn_model::rules::workflow::object::{OWN_TIMER, is_backing_off};

pub(super) use self::attempt::{fail_at_limit, move_to, on_progress, on_resumed, wake};
pub(crate) use self::directory::change_deployment;
pub use self::directory::{
    all as deployments, deployment, first_run, handler_of, list_deployments, service, service_at,
};
pub(super) use self::directory::{check_hosted, has_pending_notices, notify_runs, put_hosted};
pub(crate) use self::invoke::invoke_from_outside;
pub(super) use self::invoke::{as_main, cancel, on_ended, on_removed, on_timer, started};
pub(crate) use self::names::first_of as first_name_of;
pub(super) use self::names::release as release_name;
pub(crate) use self::operate::signal_from_outside;
pub(super) use self::operate::{Awaited, note_awaited, operate_for_host};
pub use self::results::find_invocation;
pub(super) use self::results::{answer_more, forget_results, has_old_results, stop_awaiting, stop_waiting};
pub(crate) use self::results::{each_result, migrate as migrate_results};
pub use self::store::{each_object, get_object, state_page};
use crate::machine::Apply;

/// The workflow that invokers serve, in place of the services of deployments.
pub(crate) const DEPLOYED: &str = "*";
/// The failure code of a cancelled call, as the SDKs expect it.
pub(crate) const CANCELLED: u32 = 409;

/// The failure code of a call that has exceeded a limit: Content Too Large.
pub const OVER_LIMIT: u32 = 413;
/// The failure of a second call of a workflow, as the SDKs' users know it.
pub const ALREADY_INVOKED: &str = "the workflow method was already invoked";

type Refusable<T> = Result<Result<T, Reject>, Fault>;

/// The cluster-wide counters of durable objects; zero if none are stored yet.
pub fn counters(head: &Head) -> ObjectCounters {
    head.objects.unwrap_or_default()
}

pub(super) fn counters_mut<'a>(apply: &'a mut Apply<'_>) -> &'a mut ObjectCounters {
    apply.head.objects.get_or_insert_default()
}

/// Whether the run counts against its workflow's limit of concurrent runs, or queues for that.
pub fn is_admitted(run: &Run) -> bool {
    run.invocation.as_ref().is_none_or(|it| it.stage() == v1::invocation::Stage::Admitted)
}

/// Whether the run is a call, and not a workflow.
pub(crate) fn is_call(run: &Run) -> bool {
    run.invocation.as_ref().is_some_and(|it| it.access() != v1::HandlerAccess::Main)
}

fn invocation(run: &mut Run) -> &mut Invocation {
    run.invocation.as_mut().expect("the run is an invocation")
}

/// The permission that calls of a handler need, in words.
pub fn permission_to_call(target: &v1::HandlerName, service: Option<&v1::DurableService>) -> String {
    let path = String::from_utf8_lossy(&workflow::path(&target.service, &target.key)).into_owned();
    match service.and_then(|service| handler_of(service, &target.handler).ok()).map(|handler| handler.access()) {
        Some(v1::HandlerAccess::Main) => format!("write permission for the key {path}"),
        _ if target.key.is_empty() => format!("write permission for the prefix {path}"),
        _ => format!("write permission for the prefix {path}/"),
    }
}

fn value(value: impl Into<bytes::Bytes>) -> CallOutcome {
    CallOutcome { value: Some(value.into()), ..CallOutcome::default() }
}

/// The HTTP status of a refusal.
pub fn code_of(reject: &Reject) -> u32 {
    match reject {
        Reject::NotFound(_) => 404,
        Reject::Conflict(_) => 409,
        Reject::Auth(AuthReject::Denied) => 403,
        Reject::Auth(_) => 401,
        Reject::LimitReached { .. } => 429,
        Reject::Kv(KvReject::NoSpace) => 507,
        Reject::Kv(KvReject::Corrupt | KvReject::EntryFull) => 503,
        _ => 400,
    }
}

/// An outcome as an entry of a journal.
fn entry_of(apply: &Apply<'_>, kind: run_entry::Kind, call: u64, outcome: &CallOutcome) -> RunEntry {
    let entry = RunEntry { kind: kind.into(), call, ..RunEntry::default() };
    match (outcome.code, &outcome.value) {
        (0, Some(value)) => RunEntry { value: value.clone(), ..entry },
        (0, None) => RunEntry { is_void: true, ..entry },
        (code, _) => {
            let is_whole = super::has_large_runs(apply);
            let error = match &*outcome.message {
                // Hosts know a failure by its text.
                "" => "failed".into(),
                text if is_whole => text.into(),
                text => super::short(text),
            };
            RunEntry {
                code,
                error,
                is_void: is_whole && outcome.message.is_empty(),
                texts: outcome.details.clone(),
                ..entry
            }
        }
    }
}

/// The outcome that an entry has. Those of Rust handlers have no code.
pub fn outcome_of(entry: &RunEntry) -> CallOutcome {
    match entry.code {
        0 if entry.error.is_empty() => {
            CallOutcome { value: (!entry.is_void).then(|| entry.value.clone()), ..CallOutcome::default() }
        }
        code => {
            let message = if entry.is_void { "" } else { &entry.error };
            CallOutcome { details: entry.texts.clone(), ..failure(if code == 0 { 500 } else { code }, message) }
        }
    }
}
