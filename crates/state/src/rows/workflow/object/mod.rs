//! Reads durable objects, deployments, and the calls of their handlers.

pub(crate) mod directory;
pub mod jobs;
pub(crate) mod names;
pub(crate) mod results;
pub(crate) mod store;

use cairn_model::error::{AuthReject, KvReject, Reject};
use cairn_model::proto::v1::{self, CallOutcome, Head, ObjectCounters, Run, RunEntry};
use cairn_model::rules::workflow;
pub use cairn_model::rules::workflow::object::{
    CANCEL_SIGNAL, check_invoke, check_key, failure, id_of, is_deployed, parse_id,
};
pub(crate) use cairn_model::rules::workflow::object::{OWN_TIMER, is_backing_off};

pub(crate) use self::directory::has_pending_notices;
pub use self::directory::{
    all as deployments, deployment, first_run, handler_of, list_deployments, service, service_at,
};
pub(crate) use self::names::first_of as first_name_of;
pub use self::results::find_invocation;
pub(crate) use self::results::{each_result, has_old_results};
pub use self::store::{each_object, get_object, state_page};
use crate::wording::frozen;

/// The workflow that invokers serve, in place of the services of deployments.
pub(crate) const DEPLOYED: &str = "*";
/// The failure code of a cancelled call, as the SDKs expect it.
pub const CANCELLED: u32 = 409;

/// The failure code of a call that has exceeded a limit: Content Too Large.
pub const OVER_LIMIT: u32 = 413;
/// The failure of a second call of a workflow, as the SDKs' users know it.
pub const ALREADY_INVOKED: &str = frozen::object::ALREADY_INVOKED;

/// The cluster-wide counters of durable objects; zero if none are stored yet.
pub fn counters(head: &Head) -> ObjectCounters {
    head.objects.unwrap_or_default()
}

/// Whether the run counts against its workflow's limit of concurrent runs, or queues for that.
pub fn is_admitted(run: &Run) -> bool {
    run.invocation.as_ref().is_none_or(|it| it.stage() == v1::invocation::Stage::Admitted)
}

/// Whether the run is a call, and not a workflow.
pub(crate) fn is_call(run: &Run) -> bool {
    run.invocation.as_ref().is_some_and(|it| it.access() != v1::HandlerAccess::Main)
}

/// The permission that calls of a handler need, in words.
pub fn permission_to_call(target: &v1::HandlerName, service: Option<&v1::DurableService>) -> String {
    let path = String::from_utf8_lossy(&workflow::path(&target.service, &target.key)).into_owned();
    match service.and_then(|service| handler_of(service, &target.handler).ok()).map(|handler| handler.access()) {
        Some(v1::HandlerAccess::Main) => frozen::object::write_key_permission(&path),
        _ if target.key.is_empty() => frozen::object::write_service_permission(&path),
        _ => frozen::object::write_object_permission(&path),
    }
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
