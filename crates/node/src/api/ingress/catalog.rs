//! Deployments and services as documents of Restate's admin API. The fields are those that its server 1.8.1 was seen to send.

use std::time::Duration;

use cairn_model::limits::{CALL_KEPT, IDEMPOTENCY_KEPT, RUN_KEPT};
use cairn_model::proto::v1::durable_service::Kind;
use cairn_model::proto::v1::{Deployment, DurableHandler, DurableService, HandlerAccess};
use cairn_model::rules::workflow::object::deployment_id;
use cairn_server::invoker::policy;
use serde_json::{Value, json};

/// Unix milliseconds in RFC 3339.
pub(super) fn time(ms: u64) -> String {
    jiff::Timestamp::from_millisecond(ms as i64).unwrap_or_default().to_string()
}

/// Without `services`, the document only names them.
pub(super) fn deployment(it: &Deployment, services: Option<&[DurableService]>) -> Value {
    let services: Value = match services {
        Some(all) => all.iter().map(|one| service(one, it.id)).collect(),
        None => it.services.iter().map(|name| json!({ "name": name, "revision": it.id })).collect(),
    };
    let url = if it.job.is_empty() { it.url.clone() } else { format!("job://cairn/{}", it.job) };
    json!({
        "type": "http",
        "id": deployment_id(it.id),
        "uri": url.parse::<http::Uri>().unwrap_or_default().to_string(),
        "protocol_type": if it.is_streaming { "BidiStream" } else { "RequestResponse" },
        "http_version": if it.is_http1 { "HTTP/1.1" } else { "HTTP/2.0" },
        "created_at": time(it.added_at_ms),
        "min_protocol_version": it.protocol,
        "max_protocol_version": it.protocol,
        "sdk_version": it.sdk,
        "services": services,
    })
}

/// A service's revision is its deployment's id. Settings are stored for each handler, so it shows those that all share.
pub(super) fn service(it: &DurableService, deployment: u32) -> Value {
    let handlers: Vec<Value> = it.handlers.iter().map(handler).collect();
    let mut document = settings(&DurableHandler::default());
    for (name, usual) in document.as_object_mut().into_iter().flatten() {
        if let Some(first) = handlers.first().filter(|first| handlers.iter().all(|other| other[name] == first[name])) {
            *usual = first[name].clone();
        }
    }
    if let Some(main) = it.handlers.iter().find(|one| one.access() == HandlerAccess::Main) {
        document["workflow_completion_retention"] = span(main.retention_ms.map_or(RUN_KEPT, Duration::from_millis));
    }
    document["name"] = json!(it.name);
    document["ty"] = match it.kind() {
        Kind::Service => json!("Service"),
        Kind::Object => json!("VirtualObject"),
        Kind::Workflow => json!("Workflow"),
    };
    document["deployment_id"] = json!(deployment_id(deployment));
    document["revision"] = json!(deployment);
    document["handlers"] = handlers.into();
    document
}

fn handler(it: &DurableHandler) -> Value {
    let mut document = settings(it);
    document["name"] = json!(it.name);
    document["ty"] = match it.access() {
        HandlerAccess::Stateless => Value::Null,
        HandlerAccess::Exclusive => json!("Exclusive"),
        HandlerAccess::Shared => json!("Shared"),
        HandlerAccess::Main => json!("Workflow"),
    };
    document["input_description"] = json!("any");
    document["output_description"] = json!(if it.content_type.is_empty() { "none" } else { &it.content_type });
    document
}

fn span(span: Duration) -> Value {
    json!(format!("{:#}", jiff::SignedDuration::try_from(span).unwrap_or_default()))
}

fn settings(it: &DurableHandler) -> Value {
    let (inactivity, abort) = policy::timeouts(it);
    json!({
        "public": !it.is_private,
        "idempotency_retention": span(it.idempotency_ms.map_or(IDEMPOTENCY_KEPT, Duration::from_millis)),
        "journal_retention": span(it.retention_ms.map_or(CALL_KEPT, Duration::from_millis)),
        "inactivity_timeout": span(inactivity),
        "abort_timeout": span(abort),
        "enable_lazy_state": it.has_lazy_state,
        "retry_policy": {
            "initial_interval": span(Duration::from_millis(it.retry_first_ms.unwrap_or(policy::RETRY_FIRST_MS))),
            "max_interval": span(Duration::from_millis(it.retry_most_ms.unwrap_or(policy::RETRY_MOST_MS))),
            "exponentiation_factor": it.retry_factor.unwrap_or(policy::RETRY_FACTOR) as f64 / 1_000.0,
            "max_attempts": it.attempts.unwrap_or(policy::ATTEMPTS),
            "on_max_attempts": if it.gives_up { "Kill" } else { "Pause" },
        },
    })
}
