//! One attempt at a call, and the interface `context` on top of it.
//!
//! When the state machine suspends or fails, the function that the handler has called traps. The next attempt replays
//! the journal in a fresh instance.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use restate_sdk_shared_core::{
    self as core, AwaitResponse, CoreVM, NonEmptyValue, NotificationHandle, RetryPolicy, RunExitResult,
    TerminalFailure, UnresolvedFuture, VM as _, Value,
};
use tokio::sync::{mpsc, watch};
use wasmtime::{Result, bail, format_err};

pub(super) use super::cairn::object::context::Failure;
use super::cairn::object::context::{Host, Target};
use crate::instance::Instance;

const BUFFER_BYTES_MAX: usize = 64 << 10;
/// More than the framing of a command takes.
const COMMAND_BYTES: usize = 64;
/// How long the end of the request is awaited. A reset of its stream could cost the member the last frames.
const INPUT_END_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Attempt {
    vm: CoreVM,
    input: Incoming,
    output: Option<mpsc::Sender<Bytes>>,
    is_waiting: watch::Sender<bool>,
    /// The step between `begin-step` and `end-step`.
    step: Option<NotificationHandle>,
    buffered_bytes: usize,
}

/// The member has closed the connection, and will retry the call.
#[derive(Debug)]
struct Disconnected;

impl std::fmt::Display for Disconnected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the member has closed the connection")
    }
}

impl std::error::Error for Disconnected {}

/// What a wait has led to.
enum Awaited {
    /// `None` is a result without a value.
    Result(Result<Option<String>, Failure>),
    /// The awaited step has no result yet, and is to be executed.
    Execute,
}

impl Attempt {
    pub(super) fn new(
        vm: CoreVM,
        input: Incoming,
        output: mpsc::Sender<Bytes>,
        is_waiting: watch::Sender<bool>,
    ) -> Self {
        Self { vm, input, output: Some(output), is_waiting, step: None, buffered_bytes: 0 }
    }

    /// Reads the journal, and returns the object's key and the input.
    pub(super) async fn begin(&mut self) -> Result<(String, Bytes)> {
        while !self.vm.is_ready_to_execute()? {
            self.read().await?;
        }
        let input = self.vm.sys_input()?;
        Ok((input.key, input.input))
    }

    pub(super) fn succeed(&mut self, result: Result<String, Failure>) -> Result<()> {
        let output =
            result.map_or_else(|it| NonEmptyValue::Failure(terminal(it)), |it| NonEmptyValue::Success(it.into()));
        self.outside_step()?.sys_write_output(output, Default::default())?;
        Ok(self.vm.sys_end()?)
    }

    /// Tells the member how the attempt has ended. Returns the error that is worth a line in the output.
    pub(super) async fn finish(&mut self, ended: Result<()>) -> Result<()> {
        let is_usual = |error: &wasmtime::Error| {
            error.is::<Disconnected>()
                || error.downcast_ref::<core::Error>().is_some_and(core::Error::is_suspended_error)
        };
        let ended = ended.or_else(|error| if is_usual(&error) { Ok(()) } else { Err(error) });
        if let Some(error) = ended.as_ref().err().filter(|error| !error.is::<core::Error>()) {
            self.vm.notify_error(core::Error::new(500_u16, error.root_cause().to_string()), None);
        }
        let _ = self.flush().await;
        self.output = None;
        let drain = async { while let Some(Ok(_)) = self.input.frame().await {} };
        let _ = tokio::time::timeout(INPUT_END_TIMEOUT, drain).await;
        ended
    }

    fn outside_step(&mut self) -> Result<&mut CoreVM> {
        if self.step.is_some() {
            bail!("a step is open: end-step must follow a begin-step that has returned none");
        }
        Ok(&mut self.vm)
    }

    /// Counts a command that needs no answer. It leaves with the next one that does, so that they share a commit.
    async fn buffer(&mut self, bytes: usize) -> Result<()> {
        self.buffered_bytes += bytes + COMMAND_BYTES;
        if self.buffered_bytes > BUFFER_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Result<()> {
        self.buffered_bytes = 0;
        let bytes = self.vm.take_output();
        match self.output.as_ref().filter(|_| !bytes.is_empty()) {
            Some(output) => Ok(output.send(bytes).await.map_err(|_| Disconnected)?),
            None => Ok(()),
        }
    }

    async fn read(&mut self) -> Result<()> {
        self.flush().await?;
        self.is_waiting.send_replace(true);
        let frame = self.input.frame().await;
        self.is_waiting.send_replace(false);
        match frame.transpose().map_err(|_| Disconnected)? {
            Some(frame) => self.vm.notify_input(frame.into_data().unwrap_or_default()),
            None => self.vm.notify_input_closed(),
        }
        Ok(())
    }

    async fn wait(&mut self, handle: NotificationHandle) -> Result<Awaited> {
        while !self.vm.is_completed(handle) {
            match self.vm.do_await(UnresolvedFuture::FirstCompleted(vec![handle.into()]))? {
                AwaitResponse::WaitingExternalProgress { .. } => self.read().await?,
                AwaitResponse::CancelSignalReceived => {
                    return Ok(Awaited::Result(Err(Failure { code: 409, message: "cancelled".into() })));
                }
                AwaitResponse::ExecuteRun(_) => return self.flush().await.map(|()| Awaited::Execute),
                AwaitResponse::AnyCompleted | AwaitResponse::EphemeralNotificationReady(_) => {}
            }
        }
        Ok(Awaited::Result(match self.vm.take_notification(handle)? {
            Some(Value::Success(bytes)) => Ok(Some(String::from_utf8_lossy(&bytes).into())),
            Some(Value::Failure(failure)) => Err(Failure { code: failure.code, message: failure.message }),
            _ => Ok(None),
        }))
    }

    async fn result(&mut self, handle: NotificationHandle) -> Result<Result<Option<String>, Failure>> {
        match self.wait(handle).await? {
            Awaited::Result(result) => Ok(result),
            Awaited::Execute => bail!("a step is open that the handler has left"),
        }
    }
}

fn terminal(Failure { code, message }: Failure) -> TerminalFailure {
    TerminalFailure { code, message, metadata: Vec::new() }
}

fn target(Target { service, key, handler }: Target) -> core::Target {
    core::Target { service, handler, key, idempotency_key: None, scope: None, limit_key: None, headers: Vec::new() }
}

/// The Unix time after a span. The protocol has it in milliseconds, in 64 bits.
fn after(span_ms: u64) -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + Duration::from_millis(span_ms.min(u64::MAX / 4))
}

impl Instance {
    pub(super) fn attempt(&mut self) -> Result<&mut Attempt> {
        self.attempt.as_mut().ok_or_else(|| format_err!("cairn:object/context works only within a handler"))
    }
}

impl Host for Instance {
    async fn get(&mut self, name: String) -> Result<Result<Option<String>, Failure>> {
        let attempt = self.attempt()?;
        let handle = attempt.outside_step()?.sys_state_get(name, None, Default::default())?;
        attempt.result(handle).await
    }

    async fn set(&mut self, name: String, value: String) -> Result<()> {
        let (attempt, bytes) = (self.attempt()?, name.len() + value.len());
        attempt.outside_step()?.sys_state_set(name, value.into(), None, Default::default())?;
        attempt.buffer(bytes).await
    }

    async fn clear(&mut self, name: String) -> Result<()> {
        let (attempt, bytes) = (self.attempt()?, name.len());
        attempt.outside_step()?.sys_state_clear(name, None)?;
        attempt.buffer(bytes).await
    }

    async fn call(&mut self, to: Target, input: String) -> Result<Result<String, Failure>> {
        let attempt = self.attempt()?;
        let call = attempt.outside_step()?.sys_call(target(to), input.into(), None, Default::default())?;
        Ok(attempt.result(call.call_notification_handle).await?.map(Option::unwrap_or_default))
    }

    async fn send(&mut self, to: Target, input: String, delay_ms: u64) -> Result<()> {
        let (attempt, at) = (self.attempt()?, (delay_ms > 0).then(|| after(delay_ms)));
        let bytes = input.len() + to.service.len() + to.handler.len() + to.key.as_ref().map_or(0, String::len);
        attempt.outside_step()?.sys_send(target(to), input.into(), at, None, Default::default())?;
        attempt.buffer(bytes).await
    }

    async fn sleep(&mut self, duration_ms: u64) -> Result<Result<(), Failure>> {
        let attempt = self.attempt()?;
        let handle = attempt.outside_step()?.sys_sleep(String::new(), after(duration_ms), None)?;
        Ok(attempt.result(handle).await?.map(drop))
    }

    async fn begin_step(&mut self, name: String) -> Result<Result<Option<String>, Failure>> {
        let attempt = self.attempt()?;
        let handle = attempt.outside_step()?.sys_run(name)?.handle;
        Ok(match attempt.wait(handle).await? {
            Awaited::Result(result) => result.map(|value| Some(value.unwrap_or_default())),
            Awaited::Execute => {
                attempt.step = Some(handle);
                Ok(None)
            }
        })
    }

    async fn end_step(&mut self, outcome: Result<String, Failure>) -> Result<Result<String, Failure>> {
        let attempt = self.attempt()?;
        let handle = attempt.step.take().ok_or_else(|| format_err!("end-step was called without an open step"))?;
        let exit = outcome
            .map_or_else(|it| RunExitResult::TerminalFailure(terminal(it)), |it| RunExitResult::Success(it.into()));
        attempt.vm.propose_run_completion(handle, exit, RetryPolicy::Infinite)?;
        Ok(attempt.result(handle).await?.map(Option::unwrap_or_default))
    }
}
