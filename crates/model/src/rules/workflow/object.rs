//! Validates deployments, invocations and operations of durable objects.

use bytes::Bytes;

use super::check_workflow;
use crate::error::Reject;
use crate::limits::{
    AUTH_NAME_BYTES_MAX, CALL_DELAY_MAX, CALL_HEADERS_BYTES_MAX, DEPLOYMENT_HEADERS_BYTES_MAX, DEPLOYMENT_SERVICES_MAX,
    OBJECT_KEY_BYTES_MAX, RUN_ID_BYTES_MAX, RUN_KEPT_MAX, RUN_VALUE_BYTES_MAX, SERVICE_HANDLERS_MAX,
    STATE_NAME_BYTES_MAX, URL_BYTES_MAX, WORKFLOW_NAME_BYTES_MAX,
};
use crate::proto::v1::change_deployment::Change;
use crate::proto::v1::durable_service::Kind as ServiceKind;
use crate::proto::v1::operation::Kind;
use crate::proto::v1::{
    CallOutcome, ChangeDeployment, Deployment, DurableService, HandlerAccess, HandlerName, Invoke, NamedText,
    Operation, PutDeployment, Run, SignalInvocation,
};
use crate::rules::invalid;
use crate::rules::namespace;

/// The number of the timer that is a run's own: for its delay, its next attempt, or a look for a cycle.
pub const OWN_TIMER: u64 = u64::MAX;
/// The signal that cancels an invocation.
pub const CANCEL_SIGNAL: u32 = 1;

/// Whether a deployment executes the run.
pub fn is_deployed(run: &Run) -> bool {
    run.invocation.as_ref().is_some_and(|it| it.is_deployed)
}

/// Whether a deployment's run waits out the pause before its next attempt.
pub fn is_backing_off(run: &Run) -> bool {
    is_deployed(run) && run.idle && run.timers.iter().any(|timer| timer.call == OWN_TIMER)
}

/// `SERVICE/KEY/HANDLER`, as the ingress has it.
pub fn target_text(service: &str, key: &str, handler: &str) -> String {
    if key.is_empty() { format!("{service}/{handler}") } else { format!("{service}/{key}/{handler}") }
}

/// The outcome of a failed call; `code` must not be 0, which means success.
pub fn failure(code: u32, message: impl ToString) -> CallOutcome {
    CallOutcome { code, message: message.to_string(), ..CallOutcome::default() }
}

/// The service through which handlers change keys and submit tasks.
pub const BUILT_IN: &str = "cairn";
/// The ingress has routes below these names.
const RESERVED: [&str; 3] = [BUILT_IN, "restate", "v3"];

/// Validates a service without reading the state.
pub fn check_service(service: &DurableService) -> Result<(), Reject> {
    let DurableService { name, handlers, .. } = service;
    check_workflow(name)?;
    if RESERVED.contains(&&**name) {
        return invalid("service", format!("{name:?}; the names {RESERVED:?} are reserved"));
    }
    if handlers.len() > SERVICE_HANDLERS_MAX {
        return invalid("service", format!("{name} has {} handlers; at most {SERVICE_HANDLERS_MAX}", handlers.len()));
    }
    for (at, handler) in handlers.iter().enumerate() {
        let wrong = |why: &str| invalid("handler", format!("{name}/{:.100}: {why}", handler.name.escape_debug()));
        let suits = match (ServiceKind::try_from(service.kind), HandlerAccess::try_from(handler.access)) {
            (Ok(ServiceKind::Service), Ok(access)) => access == HandlerAccess::Stateless,
            (Ok(ServiceKind::Object), Ok(access)) => matches!(access, HandlerAccess::Exclusive | HandlerAccess::Shared),
            (Ok(ServiceKind::Workflow), Ok(access)) => matches!(access, HandlerAccess::Main | HandlerAccess::Shared),
            _ => false,
        };
        let is_kept_too_long = |ms: &u64| u128::from(*ms) > RUN_KEPT_MAX.as_millis();
        match () {
            () if check_workflow(&handler.name).is_err() => {
                return wrong(&format!("a name has 1 to {WORKFLOW_NAME_BYTES_MAX} letters, digits, or any of - _ ."));
            }
            () if handlers[..at].iter().any(|other| other.name == handler.name) => return wrong("it is there twice"),
            () if !suits => return wrong("its type does not suit that of its service"),
            () if handler.content_type.len() > 255 => return wrong("its content type has more than 255 bytes"),
            () if handler.retention_ms.iter().chain(&handler.idempotency_ms).any(is_kept_too_long) => {
                return wrong(&format!("a retention is at most {} days", RUN_KEPT_MAX.as_secs() / 86_400));
            }
            () => {}
        }
    }
    let mains = handlers.iter().filter(|handler| handler.access() == HandlerAccess::Main).count();
    if service.kind() == ServiceKind::Workflow && mains != 1 {
        return invalid("workflow", format!("{name} has {mains} main handlers; it needs one"));
    }
    Ok(())
}

/// Validates a change without reading the state.
pub fn check_change(change: &ChangeDeployment) -> Result<(), Reject> {
    match &change.change {
        Some(Change::Put(put)) => check_put(put),
        Some(Change::SetState(it)) => {
            check_workflow(&it.service).and(check_key(&it.key))?;
            check_bytes("the name of the value", it.name.len(), STATE_NAME_BYTES_MAX)?;
            check_bytes("the value", it.value().len(), RUN_VALUE_BYTES_MAX)
        }
        Some(Change::DeleteObjects(it)) => check_workflow(&it.service).and(check_key(it.key())),
        // What a job's instance has said is checked when it is applied, so that the job's status can have the reason.
        Some(Change::Remove(_) | Change::Register(_)) => Ok(()),
        None => invalid("change", "missing, or from a newer version than this member's".into()),
    }
}

/// Validates a deployment and its services without reading the state.
pub fn check_put(PutDeployment { deployment, services, .. }: &PutDeployment) -> Result<(), Reject> {
    let Deployment { url, role, sdk, namespace, headers, .. } = deployment.clone().unwrap_or_default();
    for (field, text, most) in [("url", url, URL_BYTES_MAX), ("role", role, AUTH_NAME_BYTES_MAX), ("sdk", sdk, 255)] {
        if text.len() > most {
            return invalid(field, format!("{} bytes; at most {most}", text.len()));
        }
    }
    namespace::check_name(&namespace)?;
    parse_headers(&headers)?;
    if !(1..=DEPLOYMENT_SERVICES_MAX).contains(&services.len()) {
        return invalid("services", format!("{}; a deployment has 1 to {DEPLOYMENT_SERVICES_MAX}", services.len()));
    }
    for (at, service) in services.iter().enumerate() {
        check_service(service)?;
        if services[..at].iter().any(|other| other.name == service.name) {
            return invalid("services", format!("{} is there twice", service.name));
        }
    }
    Ok(())
}

/// Parses the extra headers of a deployment, each `NAME: VALUE`. Errors quote no value, which may be a secret.
pub fn parse_headers(lines: &[String]) -> Result<http::HeaderMap, Reject> {
    const OWN: [&str; 9] = [
        "accept",
        "connection",
        "content-length",
        "content-type",
        "host",
        "keep-alive",
        "te",
        "transfer-encoding",
        "upgrade",
    ];
    check_bytes("headers", lines.iter().map(String::len).sum(), DEPLOYMENT_HEADERS_BYTES_MAX)?;
    let parse = |line: &String| {
        let parts = line
            .split_once(':')
            .and_then(|(name, value)| Some((name.parse::<http::HeaderName>().ok()?, value.trim().parse().ok()?)));
        match parts {
            None => invalid("header", "write NAME: VALUE, without control characters".into()),
            Some((name, _)) if OWN.contains(&name.as_str()) || name.as_str().starts_with("x-restate-") => {
                invalid("header", format!("{name}; the protocol sets it"))
            }
            Some(header) => Ok(header),
        }
    };
    lines.iter().map(parse).collect()
}

/// Validates the key of an object or a workflow.
pub fn check_key(key: &str) -> Result<(), Reject> {
    if key.len() > OBJECT_KEY_BYTES_MAX {
        return invalid("key", format!("{} bytes; at most {OBJECT_KEY_BYTES_MAX}", key.len()));
    }
    if key.contains(char::is_control) { invalid("key", format!("{key:?} has a control character")) } else { Ok(()) }
}

/// Rejects `field` as invalid if `bytes` exceeds `most`.
pub fn check_bytes(field: &str, bytes: usize, most: usize) -> Result<(), Reject> {
    if bytes > most { invalid(field, format!("{bytes} bytes; at most {most}")) } else { Ok(()) }
}

/// Checks that the names and texts, plus 4 bytes for each pair, fit in `CALL_HEADERS_BYTES_MAX`.
pub fn check_texts(field: &str, texts: &[NamedText]) -> Result<(), Reject> {
    check_bytes(field, texts.iter().map(|it| it.name.len() + it.text.len() + 4).sum(), CALL_HEADERS_BYTES_MAX)
}

/// Validates a call without reading the state.
pub fn check_invoke(invoke: &Invoke) -> Result<(), Reject> {
    check_invoke_within(invoke, RUN_VALUE_BYTES_MAX)
}

/// [`check_invoke`] for an input of at most `most` bytes.
pub fn check_invoke_within(invoke: &Invoke, most: usize) -> Result<(), Reject> {
    let HandlerName { service, key, handler } = invoke.target.clone().unwrap_or_default();
    check_bytes("service", service.len(), WORKFLOW_NAME_BYTES_MAX)?;
    check_bytes("handler", handler.len(), WORKFLOW_NAME_BYTES_MAX)?;
    check_key(&key)?;
    check_bytes("input", invoke.input.len(), most)?;
    check_bytes("idempotency key", invoke.idempotency_key.len(), RUN_ID_BYTES_MAX)?;
    check_texts("headers", &invoke.headers)?;
    if u128::from(invoke.delay_ms) > CALL_DELAY_MAX.as_millis() {
        let (days, most) = (invoke.delay_ms / 86_400_000, CALL_DELAY_MAX.as_secs() / 86_400);
        return invalid("delay", format!("{days} days; at most {most}"));
    }
    Ok(())
}

/// Checks the sizes of an outcome's value and failure details, but not of its message.
pub fn check_outcome(field: &str, outcome: &CallOutcome, most: usize) -> Result<(), Reject> {
    check_bytes(field, outcome.value.as_ref().map_or(0, Bytes::len), most)?;
    check_texts("the details of a failure", &outcome.details)
}

/// Validates a signal of at most `most` bytes without reading the state.
pub fn check_signal(signal: &SignalInvocation, most: usize) -> Result<(), Reject> {
    if parse_id(&signal.id).is_none() {
        return invalid("invocation id", format!("{:.100}", signal.id.escape_debug().to_string()));
    }
    check_bytes("signal", signal.name.len(), WORKFLOW_NAME_BYTES_MAX)?;
    signal.outcome.iter().try_for_each(|outcome| check_outcome("value", outcome, most))
}

/// Validates an operation, whose value has at most `most` bytes, without reading the state.
pub fn check_operation(operation: &Operation, most: usize) -> Result<(), Reject> {
    let check_name = |name: &str| check_bytes("the name of a value or a promise", name.len(), STATE_NAME_BYTES_MAX);
    match &operation.kind {
        None => invalid("operation", "of no kind, or from a newer version than this member's".into()),
        Some(Kind::ReadState(name) | Kind::AwaitPromise(name) | Kind::PeekPromise(name)) => check_name(name),
        Some(Kind::WriteState(state) | Kind::SawState(state)) => {
            let bytes = state.value.as_ref().map_or(0, Bytes::len);
            check_name(&state.name).and(check_bytes(&format!("the value {:.100}", state.name), bytes, most))
        }
        Some(Kind::CompletePromise(it)) => check_name(&it.name)
            .and(it.outcome.iter().try_for_each(|it| check_outcome("the value of a promise", it, most))),
        Some(Kind::StepResult(outcome)) => check_outcome("the result of a step", outcome, most),
        // The others are checked where their refusal can be an answer.
        Some(Kind::Call(_) | Kind::Signal(_) | Kind::Attach(_) | Kind::Sleep(_) | Kind::Step(_)) => Ok(()),
        Some(Kind::ListState(_) | Kind::ClearState(_) | Kind::SawNames(_) | Kind::Custom(_)) => Ok(()),
    }
}

const ID_PREFIX: &str = "inv_";
/// The length of an invocation id in binary form.
pub const ID_BYTES: usize = 16;

/// The text of an invocation id.
pub fn id_of(id: &[u8]) -> String {
    id.iter().fold(ID_PREFIX.to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

/// Parses `inv_` followed by 32 hexadecimal digits; `None` for any other text.
pub fn parse_id(text: &str) -> Option<[u8; ID_BYTES]> {
    let digits = text.strip_prefix(ID_PREFIX).filter(|it| it.len() == 2 * ID_BYTES && !it.starts_with('+'))?;
    u128::from_str_radix(digits, 16).ok().map(u128::to_be_bytes)
}

/// A deployment's id in the form that Restate's clients accept.
pub fn deployment_id(id: u32) -> String {
    format!("dp_1{id:022}")
}

/// Parses a deployment's id, as a number or as [`deployment_id`] writes it. `latest` is 0.
pub fn parse_deployment(text: &str) -> Result<u32, String> {
    let id = text.strip_prefix("dp_1").unwrap_or(text).parse().ok().filter(|id| *id > 0);
    id.or((text == "latest").then_some(0)).ok_or_else(|| {
        format!("\"{:.100}\" is neither the id of a deployment nor `latest`", text.escape_debug().to_string())
    })
}
