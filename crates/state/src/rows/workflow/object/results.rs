//! Finds an invocation by its id or its idempotency key, and reads its result.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{
    CallOutcome, GetInvocationReply, HandlerName, InvocationName, InvocationRow, Run, RunEntry, RunState,
};
use cairn_model::rules::workflow::is_ended;
pub(crate) use cairn_model::rules::workflow::object::parse_id;
use cairn_model::rules::workflow::object::{ID_BYTES, id_of};
use cairn_model::table::Read;
use cairn_model::time::WallTime;
use cairn_model::wire::Wire as _;
use ring::digest::{SHA256, digest};

use super::outcome_of;
use crate::rows::workflow::find;
use crate::schema::{EntryKey, IDEMPOTENCY_KEYS, INVOCATIONS, KEPT_RESULTS, KeptResultKey, RUN_ENTRIES, Topic};
use crate::storage::Range;

/// What a result takes beside its row: two keys with their values.
pub(crate) const INDEX_BYTES: u64 = 100;

/// Callers choose these texts, so the hash must resist collisions.
pub(crate) fn hash(parts: &[&str]) -> Topic {
    digest(&SHA256, parts.join("\0").as_bytes()).as_ref()[..ID_BYTES].try_into().expect("SHA-256 is longer")
}

fn idempotent(service: &str, key: &str, handler: &str, idempotency_key: &str) -> Topic {
    hash(&[service, key, handler, idempotency_key])
}

pub(crate) fn row(rows: &impl Read, id: &[u8]) -> Result<Option<InvocationRow>, Fault> {
    INVOCATIONS.get(rows, id)
}

/// The id of the invocation that a name stands for. One that is written out need not exist.
pub(crate) fn resolve(rows: &impl Read, name: &InvocationName) -> Result<Option<Topic>, Fault> {
    let HandlerName { service, key, handler } = name.target.clone().unwrap_or_default();
    let id = match (&*name.id, &*name.idempotency_key) {
        ("", "") => find(rows, &service, &key)?.filter(|run| run.invocation.is_some()).map(|run| run.key.to_vec()),
        ("", once) => IDEMPOTENCY_KEYS.get(rows, idempotent(&service, &key, &handler, once))?,
        (text, _) => return Ok(parse_id(text)),
    };
    Ok(id.and_then(|id| id.try_into().ok()))
}

/// An invocation's row, with its outcome if it has ended.
pub(crate) fn outcome(rows: &impl Read, id: &[u8]) -> Result<Option<InvocationRow>, Fault> {
    let Some(mut found) = row(rows, id)? else { return Ok(None) };
    if found.outcome.is_none()
        && let Some(run) = find(rows, &found.workflow, &found.id)?.filter(is_ended)
    {
        let end = RUN_ENTRIES.get(rows, EntryKey { run: run.number, position: run.entries - 1 })?;
        found.outcome = end.map(|end| ending(&run, &end));
    }
    Ok(Some(found))
}

/// What the callers of an ended run get.
pub(crate) fn ending(run: &Run, end: &RunEntry) -> CallOutcome {
    let outcome = outcome_of(end);
    if run.state() == RunState::Cancelled { CallOutcome { code: super::CANCELLED, ..outcome } } else { outcome }
}

/// Looks up an invocation's id and outcome; the reply is empty if the invocation is unknown.
pub fn find_invocation(rows: &impl Read, name: &InvocationName) -> Result<GetInvocationReply, Fault> {
    let Some(id) = resolve(rows, name)? else { return Ok(GetInvocationReply::default()) };
    let found = outcome(rows, &id)?;
    Ok(GetInvocationReply { id: if found.is_some() { id_of(&id) } else { String::new() }, found })
}

pub(crate) fn row_of(run: &Run) -> (InvocationRow, Option<Topic>) {
    let it = run.invocation.clone().unwrap_or_default();
    let once =
        (!it.idempotency_key.is_empty()).then(|| idempotent(&run.workflow, &it.key, &it.handler, &it.idempotency_key));
    (InvocationRow { workflow: run.workflow.clone(), id: run.id.clone(), handler: it.handler, outcome: None }, once)
}

/// Visits the service and the size of each kept result.
pub(crate) fn each_result(rows: &impl Read, mut visit: impl FnMut(&str, u64)) -> Result<(), Fault> {
    KEPT_RESULTS.all().for_each(rows, |listing| {
        if let Some(kept) = row(rows, &listing.value()?)? {
            visit(&kept.workflow, kept.encoded_len() as u64 + INDEX_BYTES);
        }
        Ok(())
    })
}

/// The kept results whose time is over.
pub(crate) fn expired(now: WallTime) -> Range<KeptResultKey, Vec<u8>> {
    KEPT_RESULTS.all().before(KeptResultKey { until_ms: now.0 + 1, once: Topic::default() })
}

pub(crate) fn has_old_results(rows: &impl Read, now: WallTime) -> Result<bool, Fault> {
    expired(now).has_rows(rows)
}
