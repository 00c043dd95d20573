//! A deployment: scripts on the state machine that Restate's TypeScript, Python and Rust SDKs share.
//!
//! Its first step has its version as its name, so the SDK reports a journal of another version as a mismatch.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::io::{Clock, Handler};
use futures_util::StreamExt as _;
use http::header::{CONTENT_TYPE, DATE};
use http_body_util::{BodyExt as _, Full, StreamBody};
use restate_sdk_shared_core::{
    self as core, AwaitResponse, CoreVM, NonEmptyValue, NotificationHandle, RetryPolicy, RunExitResult,
    TerminalFailure, UnresolvedFuture, VM as _, Value,
};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::body::Body;

use super::drill::{self, Health};
use super::script::{ATTEMPTS, BOX, FLOW, KEYS, LOG, Misdeed, Op, PATIENCE_MS, PLAIN, Script, Target};
use crate::host::timer::sleep;
use crate::oracle::objects::Ledger;

/// What all instances of one version share.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) version: String,
    pub(super) protocol: u32,
    pub(super) is_streaming: bool,
    pub(super) has_lazy_state: bool,
    pub(super) inactivity_ms: u64,
    pub(super) ledger: Arc<Ledger>,
    /// If set, it serves only the drill.
    pub(super) drill: Option<Health>,
}

impl Program {
    fn manifest(&self) -> String {
        let service = |name, ty, handlers, retention_ms: u64| {
            json!({
                "name": name, "ty": ty, "handlers": handlers, "enableLazyState": self.has_lazy_state,
                "inactivityTimeout": self.inactivity_ms, "abortTimeout": 3_000,
                "retryPolicyMaxInterval": 2_000, "retryPolicyMaxAttempts": 1_000_000,
                "journalRetention": retention_ms, "idempotencyRetention": retention_ms,
            })
        };
        let (plain, keyed) =
            (json!([{ "name": "run" }]), json!([{ "name": "run" }, { "name": "look", "ty": "SHARED" }]));
        let week = 7 * 86_400_000;
        let services = [
            service(BOX, "VIRTUAL_OBJECT", &keyed, week),
            service(FLOW, "WORKFLOW", &keyed, week),
            service(PLAIN, "SERVICE", &plain, 1),
        ];
        let services = if self.drill.is_some() { vec![drill::service()] } else { services.into() };
        let mode = if self.is_streaming { "BIDI_STREAM" } else { "REQUEST_RESPONSE" };
        json!({ "protocolMode": mode, "minProtocolVersion": 5, "maxProtocolVersion": self.protocol, "services": services })
            .to_string()
    }

    /// Serves the program on a host with this clock.
    pub(super) fn handler(self, clock: Arc<dyn Clock>) -> Handler {
        Arc::new(move |request: http::Request<Body>| {
            let ((parts, input), response) = (request.into_parts(), http::Response::builder());
            let now = jiff::Timestamp::from_millisecond(clock.wall().0 as i64).expect("it is in this century");
            let date = jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&now);
            let response = response.header(DATE, date.expect("it is in this century"));
            let response = match parts.headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()) {
                None => response.body(Body::new(Full::new(Bytes::from(self.manifest())))),
                Some(kind) => {
                    let vm = CoreVM::new(vec![("content-type".to_owned(), kind.to_owned())], Default::default());
                    let (vm, (output, frames)) = (vm.expect("its protocol was discovered"), mpsc::unbounded_channel());
                    let attempt = Attempt { vm, input, output, clock: clock.clone(), program: self.clone() };
                    // The handler ends when the response is dropped, as with a connection that is closed.
                    let work = futures_util::stream::once(attempt.run()).filter_map(|()| std::future::ready(None));
                    let frames = futures_util::stream::select(UnboundedReceiverStream::new(frames), work);
                    let body = StreamBody::new(frames.map(|bytes| Ok::<_, Infallible>(http_body::Frame::data(bytes))));
                    response.header(CONTENT_TYPE, kind).body(Body::new(body))
                }
            };
            Box::pin(std::future::ready(response.expect("its headers are valid")))
        })
    }
}

struct Attempt {
    vm: CoreVM,
    input: Body,
    output: mpsc::UnboundedSender<Bytes>,
    clock: Arc<dyn Clock>,
    program: Program,
}

/// Why a handler does not go on.
enum Halt {
    /// The state machine has suspended or failed, and has said so in its output.
    Closed(core::Error),
    Broken,
    Cancelled,
}

impl From<core::Error> for Halt {
    fn from(error: core::Error) -> Self {
        Self::Closed(error)
    }
}

/// The code of the errors that scripts raise on purpose.
const THROWN: u16 = 503;

fn target((service, key, handler): (&str, String, &str), idempotency_key: Option<String>) -> core::Target {
    let (service, handler, key) = (service.into(), handler.into(), Some(key).filter(|key| !key.is_empty()));
    core::Target { service, handler, key, idempotency_key, scope: None, limit_key: None, headers: Vec::new() }
}

fn success(value: impl ToString) -> NonEmptyValue {
    NonEmptyValue::Success(value.to_string().into())
}

/// A value's text, or a failure's code.
fn text(value: Value) -> Result<String, u32> {
    match value {
        Value::Success(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
        Value::Failure(failure) => Err(failure.code.into()),
        _ => Ok(String::new()),
    }
}

impl Attempt {
    async fn run(mut self) {
        match self.handle().await {
            Err(Halt::Broken) => return,
            Err(Halt::Closed(error)) if !error.is_suspended_error() && error.code() != THROWN => {
                self.program.ledger.sdk_failed(&error.to_string());
            }
            _ => {}
        }
        self.flush();
    }

    fn flush(&mut self) {
        let bytes = self.vm.take_output();
        if !bytes.is_empty() {
            let _ = self.output.send(bytes);
        }
    }

    async fn read(&mut self) -> Result<(), Halt> {
        self.flush();
        match self.input.frame().await {
            Some(Ok(frame)) => self.vm.notify_input(frame.into_data().unwrap_or_default()),
            Some(Err(_)) => return Err(Halt::Broken),
            None => self.vm.notify_input_closed(),
        }
        Ok(())
    }

    /// Waits for the first of some results, and returns its place. `step` is the result of a step that is to execute.
    async fn first(&mut self, handles: &[NotificationHandle], step: Option<RunExitResult>) -> Result<usize, Halt> {
        loop {
            if let Some(at) = handles.iter().position(|handle| self.vm.is_completed(*handle)) {
                return Ok(at);
            }
            match self.vm.do_await(UnresolvedFuture::FirstCompleted(handles.iter().map(|it| (*it).into()).collect()))? {
                AwaitResponse::WaitingExternalProgress { .. } => self.read().await?,
                AwaitResponse::CancelSignalReceived => return Err(Halt::Cancelled),
                AwaitResponse::ExecuteRun(handle) => {
                    self.flush();
                    sleep(Duration::from_millis(3)).await;
                    let (pause, result) = (Some(Duration::from_millis(50)), step.clone().expect("it awaits a step"));
                    let policy = RetryPolicy::fixed_delay(pause, Some(ATTEMPTS), None, Default::default());
                    self.vm.propose_run_completion(handle, result, policy)?;
                }
                AwaitResponse::AnyCompleted | AwaitResponse::EphemeralNotificationReady(_) => {}
            }
        }
    }

    async fn result(&mut self, handle: NotificationHandle, step: Option<RunExitResult>) -> Result<Value, Halt> {
        self.first(&[handle], step).await?;
        Ok(self.vm.take_notification(handle)?.expect("it is completed"))
    }

    async fn step(&mut self, name: &str, result: RunExitResult) -> Result<Result<String, u32>, Halt> {
        let handle = self.vm.sys_run(name.into())?.handle;
        self.result(handle, Some(result)).await.map(text)
    }

    /// Adds to the object's log. Returns whether a cancellation has come meanwhile.
    async fn log(&mut self, number: i64) -> Result<bool, Halt> {
        let (handle, mut is_cancelled) = (self.vm.sys_state_get(LOG.into(), None, Default::default())?, false);
        let found = loop {
            match self.result(handle, None).await {
                Err(Halt::Cancelled) => is_cancelled = true,
                found => break text(found?).unwrap_or_default(),
            }
        };
        let mut log: Vec<i64> = serde_json::from_str(&found).unwrap_or_default();
        log.push(number);
        self.vm.sys_state_set(LOG.into(), json!(log).to_string().into(), None, Default::default())?;
        Ok(is_cancelled)
    }

    async fn handle(&mut self) -> Result<(), Halt> {
        while !self.vm.is_ready_to_execute()? {
            self.read().await?;
        }
        let input = self.vm.sys_input()?;
        if let Some(health) = self.program.drill {
            // Its end must not cut a pause between attempts short.
            self.sleep(500)?;
            if health == Health::Broken {
                return Err(self.misbehave(Misdeed::Throws).await);
            }
            self.vm.sys_write_output(success(0), Default::default())?;
            return Ok(self.vm.sys_end()?);
        }
        let script: Script = serde_json::from_slice(&input.input).expect("the input is a script");
        self.program.ledger.note_attempt(&script, &input.invocation_id, Some(input.random_seed));
        let is_exclusive = matches!(script.target, Target::Exclusive(_));
        let version = self.vm.sys_run(self.program.version.clone())?.handle;
        let mut is_cancelled = false;
        while let Err(halt) = self.result(version, Some(RunExitResult::Success("0".into()))).await {
            is_cancelled = if let Halt::Cancelled = halt { true } else { return Err(halt) };
        }
        is_cancelled |= is_exclusive && self.log(script.id).await?;
        for (at, op) in script.ops.iter().enumerate() {
            match if is_cancelled { Err(Halt::Cancelled) } else { self.perform((script.id, at), op).await } {
                Ok(result) => self.program.ledger.note_result(&script, at, result),
                Err(Halt::Cancelled) => is_cancelled = true,
                Err(halt) => return Err(halt),
            }
        }
        is_cancelled |= is_exclusive && self.log(-script.id).await?;
        let cancelled = TerminalFailure { code: 409, message: "cancelled".into(), metadata: Vec::new() };
        let output = if is_cancelled { NonEmptyValue::Failure(cancelled) } else { success(script.id) };
        self.vm.sys_write_output(output, Default::default())?;
        Ok(self.vm.sys_end()?)
    }

    fn after(&self, span_ms: u64) -> Duration {
        Duration::from_millis(self.clock.wall().0 + span_ms)
    }

    fn sleep(&mut self, span_ms: u64) -> Result<NotificationHandle, Halt> {
        Ok(self.vm.sys_sleep(String::new(), self.after(span_ms), None)?)
    }

    fn send(&mut self, script: &Script, delay_ms: u64, once: Option<String>) -> Result<(), Halt> {
        let at = (delay_ms > 0).then(|| self.after(delay_ms));
        Ok(self.vm.sys_send(target(script.names(), once), script.json(), at, None, Default::default()).map(drop)?)
    }

    fn call(&mut self, target: core::Target, input: Bytes) -> Result<NotificationHandle, Halt> {
        Ok(self.vm.sys_call(target, input, None, Default::default())?.call_notification_handle)
    }

    async fn perform(&mut self, (id, at): (i64, usize), op: &Op) -> Result<Result<String, u32>, Halt> {
        let (ledger, none) = (self.program.ledger.clone(), Ok(Ok(String::new())));
        ledger.asks(id, at, op);
        let handle = match op {
            Op::Sleep(span_ms) => self.sleep(*span_ms)?,
            Op::Block => self.vm.sys_awakeable()?.handle,
            Op::Step => return self.step("step", RunExitResult::Success(ledger.unique().to_string().into())).await,
            Op::FailingStep => {
                let error = core::Error::new(THROWN, "it always fails");
                return self
                    .step("fails", RunExitResult::RetryableFailure { attempt_duration: Duration::ZERO, error })
                    .await;
            }
            Op::Error(bytes) => {
                let failure = TerminalFailure { code: 418, message: "x".repeat(*bytes), metadata: Vec::new() };
                let handle = self.vm.sys_run("error".into())?.handle;
                return Ok(match self.result(handle, Some(RunExitResult::TerminalFailure(failure))).await? {
                    Value::Failure(failure) => Ok(failure.message.len().to_string()),
                    _ => Err(0),
                });
            }
            Op::Timeouts(span_ms) => {
                (0..80).try_for_each(|at| self.sleep(if at % 8 == 0 { 3_600_000 } else { span_ms / 2 }).map(drop))?;
                self.sleep(*span_ms)?
            }
            Op::Abandon(callee) => {
                let handles = [self.call(target(callee.names(), None), callee.json())?, self.sleep(PATIENCE_MS)?];
                handles[self.first(&handles, None).await?]
            }
            Op::Suspends => {
                if ledger.is_first_pass(id, at) {
                    self.vm.notify_input_closed();
                }
                return none;
            }
            Op::Put => {
                let input = json!({ "key": format!("{KEYS}{id}/{at}"), "value": "" }).to_string();
                self.call(target(("cairn", String::new(), "put"), None), input.into())?
            }
            Op::Call(callee) | Op::Cycle(callee) => {
                // A key for the service, so that some are forgotten during the run.
                let once = (callee.target == Target::Plain).then(|| callee.id.to_string());
                self.call(target(callee.names(), once), callee.json())?
            }
            Op::Send(callee, delay_ms) => return self.send(callee, *delay_ms, None).and(none),
            Op::Twice(callee) => {
                self.send(callee, 0, Some(callee.id.to_string()))?;
                self.call(target(callee.names(), Some(callee.id.to_string())), callee.json())?
            }
            Op::Promise(callee) => {
                // These waits are abandoned.
                (0..callee.id % 3).try_for_each(|_| self.vm.sys_get_promise(callee.id.to_string()).map(drop))?;
                self.send(callee, 0, None)?;
                self.vm.sys_get_promise(callee.id.to_string())?
            }
            Op::Resolve(name) => self.vm.sys_complete_promise(name.to_string(), success(name), Default::default())?,
            Op::Race(span_ms) => {
                let handles = [self.sleep(span_ms + 20)?, self.sleep(*span_ms)?];
                let winner = self.first(&handles, None).await?;
                // The journal then has both answers, whose order alone decides in a replay.
                self.first(&handles[1 - winner..=1 - winner], None).await?;
                return Ok(Ok(winner.to_string()));
            }
            Op::Awakeable(id) => {
                let awakeable = self.vm.sys_awakeable()?;
                self.send(&Script { id: *id, target: Target::Plain, ops: vec![Op::Complete(awakeable.id)] }, 0, None)?;
                awakeable.handle
            }
            Op::Complete(awakeable) => {
                self.vm.sys_complete_awakeable(awakeable.clone(), success(id), Default::default())?;
                return none;
            }
            Op::Misbehave(misdeed) if ledger.is_first_pass(id, at) => return Err(self.misbehave(*misdeed).await),
            Op::Misbehave(_) => return none,
        };
        self.result(handle, None).await.map(text)
    }

    async fn misbehave(&mut self, misdeed: Misdeed) -> Halt {
        self.flush();
        match misdeed {
            Misdeed::Throws => {
                self.vm.notify_error(core::Error::new(THROWN, "thrown"), None);
                self.flush();
            }
            Misdeed::BreaksOff => {}
            Misdeed::Hangs => std::future::pending().await,
            Misdeed::Babbles => drop(self.output.send(Bytes::from_static(b"\x04\x03\0\0\0\0\0\x02\xff\xff"))),
        }
        Halt::Broken
    }
}
