//! An SDK's commands as [`Operation`]s, and back.
//!
//! On replay an SDK compares each command of the journal with the one that its handler makes. So `encode` must give
//! back every field that `decode` has taken.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use cairn_model::limits::CALL_DELAY_MAX;
use cairn_model::proto::restate as wire;
use cairn_model::proto::restate::{attach, complete, saw_state, send_signal, step_result};
use cairn_model::proto::v1::operation::{Kind, Nothing, State};
use cairn_model::proto::v1::{
    CallOutcome, HandlerName, InvocationName, Invoke, NamedText, Operation, SignalInvocation, operation,
};
use cairn_model::rules::workflow::object::{id_of, parse_id};
use cairn_model::time::WallTime;
use cairn_model::wire::Wire;

use super::frame::{self, Frame, kind};

/// How an awakeable's id begins. An invocation id and the number of a signal follow, in base64url.
const AWAKEABLE: &str = "sign_1";
const NO_SCOPES: &str = "scopes and limit keys are not supported";

/// Why a frame is no operation.
#[derive(Debug)]
pub(super) enum Undecoded {
    /// No SDK sends this, so another attempt may do better.
    Malformed(String),
    Unsupported(String),
}

impl<T: Into<String>> From<T> for Undecoded {
    fn from(why: T) -> Self {
        Self::Unsupported(why.into())
    }
}

pub(super) fn message<M: Wire>(frame: &Frame) -> Result<M, Undecoded> {
    let malformed = |error| Undecoded::Malformed(format!("a frame of type {:#06x} is malformed: {error}", frame.kind));
    M::decode(frame.body.clone()).map_err(malformed)
}

pub(super) fn texts(pairs: Vec<wire::Pair>) -> Vec<NamedText> {
    pairs.into_iter().map(|pair| NamedText { name: pair.key, text: pair.value }).collect()
}

pub(super) fn pairs(texts: &[NamedText]) -> Vec<wire::Pair> {
    texts.iter().map(|it| wire::Pair { key: it.name.clone(), value: it.text.clone() }).collect()
}

pub(super) fn of_value(value: Bytes) -> CallOutcome {
    CallOutcome { value: Some(value), ..CallOutcome::default() }
}

/// A failure without a code is given one, and keeps 0 on replay.
pub(super) fn of_failure(wire::Failure { code, message, metadata }: wire::Failure) -> CallOutcome {
    CallOutcome { value: None, code: if code == 0 { NO_CODE } else { code }, message, details: texts(metadata) }
}

/// Stands for the failure code 0 in a `CallOutcome`, where 0 means success.
pub const NO_CODE: u32 = u32::MAX;

/// One of a message's three results.
pub(super) fn result<T>(
    outcome: &CallOutcome,
    (void, value, failure): (Option<T>, impl Fn(wire::Value) -> T, impl Fn(wire::Failure) -> T),
) -> Option<T> {
    match (outcome.code, outcome.value.clone()) {
        (0, None) => void,
        (0, Some(content)) => Some(value(wire::Value { content })),
        (code, _) => {
            let (code, metadata) = (if code == NO_CODE { 0 } else { code }, pairs(&outcome.details));
            Some(failure(wire::Failure { code, message: outcome.message.clone(), metadata }))
        }
    }
}

/// The signal that completes an awakeable.
pub fn awakeable(id: &str, outcome: CallOutcome) -> Result<SignalInvocation, String> {
    let bytes = id.strip_prefix(AWAKEABLE).and_then(|text| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok());
    let parts = bytes
        .as_deref()
        .and_then(<[u8]>::split_last_chunk)
        .map(|(id, number)| (id_of(id), u32::from_be_bytes(*number)));
    // The first 16 signals are the protocol's own.
    match parts.filter(|(id, number)| parse_id(id).is_some() && *number > 16) {
        Some((id, number)) => {
            Ok(SignalInvocation { id, number, outcome: Some(outcome), ..SignalInvocation::default() })
        }
        None => {
            Err(format!("\"{:.100}\" is not the id of an awakeable of this cluster", id.escape_debug().to_string()))
        }
    }
}

fn of_complete(result: Option<complete::Result>) -> CallOutcome {
    match result {
        Some(complete::Result::Value(value)) => of_value(value.content),
        Some(complete::Result::Failure(failure)) => of_failure(failure),
        None => CallOutcome::default(),
    }
}

/// The operation of a command, or of a step's result. `now` turns its times into spans.
pub(super) fn decode(frame: &Frame, now: WallTime) -> Result<Operation, Undecoded> {
    let made = |name, answer: u32, kind| Ok(Operation { name, answer: answer.into(), kind: Some(kind) });
    let keyed = |kind: fn(String) -> Kind| {
        let wire::Keyed { key, completion, name } = message(frame)?;
        made(name, completion, kind(key))
    };
    match frame.kind {
        kind::READ_STATE => keyed(Kind::ReadState),
        kind::LIST_STATE => keyed(|_| Kind::ListState(Nothing {})),
        kind::CLEAR_STATE => keyed(|name| Kind::WriteState(State { name, ..State::default() })),
        kind::CLEAR_ALL => keyed(|_| Kind::ClearState(Nothing {})),
        kind::AWAIT_PROMISE => keyed(Kind::AwaitPromise),
        kind::PEEK_PROMISE => keyed(Kind::PeekPromise),
        kind::STEP => keyed(|_| Kind::Step(Nothing {})),
        kind::SET_STATE => {
            let wire::SetState { key, value, name } = message(frame)?;
            let value = Some(value.unwrap_or_default().content);
            made(name, 0, Kind::WriteState(State { name: key, value, is_repeat: false }))
        }
        kind::SAW_STATE => {
            let wire::SawState { key, name, result } = message(frame)?;
            let value = if let Some(saw_state::Result::Value(value)) = result { Some(value.content) } else { None };
            made(name, 0, Kind::SawState(State { name: key, value, is_repeat: false }))
        }
        kind::SAW_KEYS => {
            let wire::SawKeys { name, keys } = message(frame)?;
            made(name, 0, Kind::SawNames(operation::Names { names: keys.unwrap_or_default().keys }))
        }
        kind::COMPLETE_PROMISE => {
            let wire::Complete { key, result, completion, name } = message(frame)?;
            made(
                name,
                completion,
                Kind::CompletePromise(operation::Promise { name: key, outcome: Some(of_complete(result)) }),
            )
        }
        kind::COMPLETE_AWAKEABLE => {
            let wire::Complete { key, result, name, .. } = message(frame)?;
            made(
                name,
                0,
                Kind::Signal(SignalInvocation { awakeable: key.clone(), ..awakeable(&key, of_complete(result))? }),
            )
        }
        kind::SLEEP => {
            let wire::Sleep { until_ms, completion, name } = message(frame)?;
            made(name, completion, Kind::Sleep(operation::Sleep { span_ms: until_ms.saturating_sub(now.0), until_ms }))
        }
        kind::STEP_RESULT => {
            let wire::StepResult { completion, result } = message(frame)?;
            let outcome = match result.ok_or("the result of a step is missing")? {
                step_result::Result::Value(value) => of_value(value),
                step_result::Result::Failure(failure) => of_failure(failure),
            };
            made(String::new(), completion, Kind::StepResult(outcome))
        }
        kind::CALL => {
            let it: wire::Call = message(frame)?;
            let target = HandlerName { service: it.service, key: it.key, handler: it.handler };
            let invoke = invoke(target, (it.input, it.headers), it.idempotency_key, [it.scope, it.limit_key])?;
            let call =
                operation::Call { invoke: Some(invoke), id_answer: it.id_completion.into(), ..Default::default() };
            made(it.name, it.completion, Kind::Call(call))
        }
        kind::SEND => {
            let it: wire::OneWayCall = message(frame)?;
            let target = HandlerName { service: it.service, key: it.key, handler: it.handler };
            let invoke = invoke(target, (it.input, it.headers), it.idempotency_key, [it.scope, it.limit_key])?;
            let delay_ms = it.until_ms.saturating_sub(now.0).min(CALL_DELAY_MAX.as_millis() as u64);
            let (invoke, id_answer) = (Some(Invoke { delay_ms, ..invoke }), it.id_completion.into());
            let call =
                operation::Call { invoke, is_send: true, id_answer, until_ms: it.until_ms, ..Default::default() };
            made(it.name, 0, Kind::Call(call))
        }
        kind::SEND_SIGNAL => {
            let wire::SendSignal { invocation_id, id, result, name } = message(frame)?;
            let outcome = Some(match result {
                Some(send_signal::Result::Value(value)) => of_value(value.content),
                Some(send_signal::Result::Failure(failure)) => of_failure(failure),
                Some(send_signal::Result::Void(_)) | None => CallOutcome::default(),
            });
            let signal = SignalInvocation { id: invocation_id, outcome, ..SignalInvocation::default() };
            let signal = match id.ok_or("a signal has neither a number nor a name")? {
                send_signal::Id::Signal(number) => SignalInvocation { number, ..signal },
                send_signal::Id::SignalName(name) => SignalInvocation { name, ..signal },
            };
            made(name, 0, Kind::Signal(signal))
        }
        kind::ATTACH | kind::PEEK_OUTPUT => {
            let wire::Attach { target, completion, name } = message(frame)?;
            let attach = operation::Attach { name: Some(attached(target)?), is_peek: frame.kind == kind::PEEK_OUTPUT };
            made(name, completion, Kind::Attach(attach))
        }
        kind::CUSTOM.. => made(
            String::new(),
            0,
            Kind::Custom(operation::Custom { r#type: frame.kind.into(), body: frame.body.clone() }),
        ),
        other => Err(format!("frames of type {other:#06x} are not supported").into()),
    }
}

/// A deployment's command as a replay would send it back; `None` if it is no command, or is refused.
pub fn replayed(frame: &Frame) -> Option<Bytes> {
    let (operation, mut out) =
        (decode(frame, WallTime(0)).ok().filter(|_| frame.kind != kind::STEP_RESULT)?, BytesMut::new());
    encode(&mut out, operation);
    Some(out.freeze())
}

/// The most that [`step_id`] reads: a field's key, and a number of 32 bits.
pub(super) const STEP_ID_BYTES: usize = 6;

/// The completion id with which the message of a step's result begins.
pub(super) fn step_id(begun: &[u8]) -> Option<u64> {
    let first_field = (2..=STEP_ID_BYTES).find_map(|bytes| wire::StepResult::decode(begun.get(..bytes)?).ok())?;
    (first_field.completion > 0).then_some(first_field.completion.into())
}

fn no_scope(scope: &Option<String>) -> Result<(), String> {
    if scope.as_ref().is_some_and(|it| !it.is_empty()) { Err(NO_SCOPES.into()) } else { Ok(()) }
}

fn invoke(
    target: HandlerName,
    (input, headers): (Bytes, Vec<wire::Pair>),
    idempotency_key: Option<String>,
    scopes: [Option<String>; 2],
) -> Result<Invoke, String> {
    scopes.iter().try_for_each(no_scope)?;
    let (headers, idempotency_key) = (texts(headers), idempotency_key.unwrap_or_default());
    Ok(Invoke { target: Some(target), input, headers, idempotency_key, ..Invoke::default() })
}

fn attached(target: Option<attach::Target>) -> Result<InvocationName, String> {
    let (target, idempotency_key) = match target.ok_or("an attach has no target")? {
        attach::Target::InvocationId(id) => return Ok(InvocationName { id, ..InvocationName::default() }),
        attach::Target::Idempotent(attach::Idempotent { service, key, handler, idempotency_key, scope }) => {
            no_scope(&scope)?;
            (HandlerName { service, key: key.unwrap_or_default(), handler }, idempotency_key)
        }
        attach::Target::Workflow(attach::Workflow { name, key, scope }) => {
            no_scope(&scope)?;
            (HandlerName { service: name, key, handler: String::new() }, String::new())
        }
    };
    Ok(InvocationName { id: String::new(), target: Some(target), idempotency_key })
}

/// The type of an operation's command.
pub(super) fn kind_of(operation: &Operation) -> u16 {
    match operation.kind.as_ref() {
        Some(Kind::ReadState(_)) => kind::READ_STATE,
        Some(Kind::ListState(_)) => kind::LIST_STATE,
        Some(Kind::WriteState(State { value: None, .. })) => kind::CLEAR_STATE,
        Some(Kind::WriteState(_)) => kind::SET_STATE,
        Some(Kind::ClearState(_)) => kind::CLEAR_ALL,
        Some(Kind::SawState(_)) => kind::SAW_STATE,
        Some(Kind::SawNames(_)) => kind::SAW_KEYS,
        Some(Kind::AwaitPromise(_)) => kind::AWAIT_PROMISE,
        Some(Kind::PeekPromise(_)) => kind::PEEK_PROMISE,
        Some(Kind::CompletePromise(_)) => kind::COMPLETE_PROMISE,
        Some(Kind::Sleep(_)) => kind::SLEEP,
        Some(Kind::Call(call)) if call.is_send => kind::SEND,
        Some(Kind::Call(_)) => kind::CALL,
        Some(Kind::Signal(signal)) if signal.awakeable.is_empty() => kind::SEND_SIGNAL,
        Some(Kind::Signal(_)) => kind::COMPLETE_AWAKEABLE,
        Some(Kind::Attach(attach)) if attach.is_peek => kind::PEEK_OUTPUT,
        Some(Kind::Attach(_)) => kind::ATTACH,
        Some(Kind::Custom(custom)) => custom.r#type as u16,
        Some(Kind::Step(_) | Kind::StepResult(_)) | None => kind::STEP,
    }
}

/// Appends the command of an operation in a journal.
pub(super) fn encode(out: &mut BytesMut, operation: Operation) {
    let (kind, Operation { name, answer, kind: operation }) = (kind_of(&operation), operation);
    let completion = answer as u32;
    let complete = |key, outcome: Option<CallOutcome>, name| {
        let result = result(&outcome.unwrap_or_default(), (None, complete::Result::Value, complete::Result::Failure));
        wire::Complete { key, result, completion, name }
    };
    match operation {
        Some(Kind::ReadState(key) | Kind::AwaitPromise(key) | Kind::PeekPromise(key))
        | Some(Kind::WriteState(State { name: key, value: None, .. })) => {
            frame::put(out, kind, &wire::Keyed { key, completion, name });
        }
        Some(Kind::ListState(_) | Kind::ClearState(_) | Kind::Step(_) | Kind::StepResult(_)) | None => {
            frame::put(out, kind, &wire::Keyed { key: String::new(), completion, name });
        }
        Some(Kind::WriteState(State { name: key, value, .. })) => {
            frame::put(out, kind, &wire::SetState { key, value: value.map(|content| wire::Value { content }), name });
        }
        Some(Kind::SawState(State { name: key, value, .. })) => {
            let value = value.map(|content| saw_state::Result::Value(wire::Value { content }));
            let result = value.or(Some(saw_state::Result::Void(wire::Void {})));
            frame::put(out, kind, &wire::SawState { key, name, result });
        }
        Some(Kind::SawNames(it)) => {
            frame::put(out, kind, &wire::SawKeys { name, keys: Some(wire::Keys { keys: it.names }) })
        }
        Some(Kind::CompletePromise(it)) => frame::put(out, kind, &complete(it.name, it.outcome, name)),
        Some(Kind::Sleep(it)) => frame::put(out, kind, &wire::Sleep { until_ms: it.until_ms, completion, name }),
        Some(Kind::Call(call)) => encode_call(out, call, (name, completion)),
        Some(Kind::Signal(it)) if kind == kind::COMPLETE_AWAKEABLE => {
            frame::put(out, kind, &complete(it.awakeable, it.outcome, name));
        }
        Some(Kind::Signal(it)) => {
            let id =
                if it.number == 0 { send_signal::Id::SignalName(it.name) } else { send_signal::Id::Signal(it.number) };
            let void = Some(send_signal::Result::Void(wire::Void {}));
            let result = result(
                &it.outcome.unwrap_or_default(),
                (void, send_signal::Result::Value, send_signal::Result::Failure),
            );
            frame::put(out, kind, &wire::SendSignal { invocation_id: it.id, id: Some(id), result, name });
        }
        Some(Kind::Attach(it)) => {
            let target = Some(attach_target(it.name.unwrap_or_default()));
            frame::put(out, kind, &wire::Attach { target, completion, name });
        }
        Some(Kind::Custom(it)) => frame::put_raw(out, kind, &it.body),
    }
}

fn encode_call(out: &mut BytesMut, call: operation::Call, (name, completion): (String, u32)) {
    let Invoke { target, input, headers, idempotency_key, .. } = call.invoke.unwrap_or_default();
    let (HandlerName { service, key, handler }, headers) = (target.unwrap_or_default(), pairs(&headers));
    let (idempotency_key, id_completion) = (Some(idempotency_key).filter(|it| !it.is_empty()), call.id_answer as u32);
    let (scope, limit_key, until_ms) = (None, None, call.until_ms);
    if call.is_send {
        let send = wire::OneWayCall {
            service,
            handler,
            input,
            until_ms,
            headers,
            key,
            idempotency_key,
            scope,
            limit_key,
            id_completion,
            name,
        };
        frame::put(out, kind::SEND, &send);
    } else {
        let call = wire::Call {
            service,
            handler,
            input,
            headers,
            key,
            idempotency_key,
            scope,
            limit_key,
            id_completion,
            completion,
            name,
        };
        frame::put(out, kind::CALL, &call);
    }
}

fn attach_target(InvocationName { id, target, idempotency_key }: InvocationName) -> attach::Target {
    match target {
        None => attach::Target::InvocationId(id),
        Some(HandlerName { service, key, .. }) if idempotency_key.is_empty() => {
            attach::Target::Workflow(attach::Workflow { name: service, key, scope: None })
        }
        Some(HandlerName { service, key, handler }) => {
            let key = Some(key).filter(|key| !key.is_empty());
            attach::Target::Idempotent(attach::Idempotent { service, key, handler, idempotency_key, scope: None })
        }
    }
}
