//! One attempt at a call, and the interface `context` on top of its journal.
//!
//! When the attempt is suspended or fails, the function that the handler has called traps. The next attempt replays
//! the journal in a fresh instance.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::SystemTime;

use bytes::Bytes;
use wasmtime::{Result, ensure, format_err};

pub(super) use super::cairn::object::context::Failure;
use super::cairn::object::context::{Host, Target};
use super::frame::kind;
use super::journal::{Answer, CANCEL_SIGNAL, Journal};
use super::stream::{Interrupted, Stream};
use super::wire::{self, output, saw_state, send_signal, step_result};
use crate::instance::Instance;

const CANCELLED: u16 = 409;

pub struct Attempt {
    journal: Journal,
    /// What is known of the object's state. `None` is a name that has been cleared.
    state: BTreeMap<String, Option<Bytes>>,
    is_state_partial: bool,
    /// The completion id of the step between `begin-step` and `end-step`.
    step: Option<u32>,
}

impl Attempt {
    pub(super) fn new(stream: Stream) -> Self {
        Self { journal: Journal::new(stream), state: BTreeMap::new(), is_state_partial: true, step: None }
    }

    /// Reads the journal, and returns the object's key and the input.
    pub(super) async fn begin(&mut self) -> Result<(String, Bytes)> {
        let (start, input) = self.journal.load().await?;
        self.state = start.state.into_iter().map(|it| (it.key, Some(it.value))).collect();
        self.is_state_partial = start.is_state_partial;
        Ok((start.key, input))
    }

    /// Tells the member how the attempt has ended. Returns the error that is worth a line in the output.
    pub(super) async fn finish(self, ended: Result<()>) -> Result<()> {
        let stream = self.journal.stream;
        match ended {
            Ok(()) => stream.close(kind::END, &wire::Void {}).await,
            Err(error) => match error.downcast_ref() {
                // Any new entry wakes a run, so the frame need not say what the handler waits for.
                Some(Interrupted::Closed) => stream.close(kind::SUSPENSION, &wire::Void {}).await,
                Some(Interrupted::Disconnected) => {}
                None => {
                    let message = error.root_cause().to_string();
                    stream.close(kind::ERROR, &wire::Error { code: 500, message, ..Default::default() }).await;
                    return Err(error);
                }
            },
        }
        Ok(())
    }

    async fn record_step(&mut self, completion: u32, outcome: Result<String, Failure>) -> Result<Answer> {
        let result = Some(match outcome {
            Ok(value) => step_result::Result::Value(value.into()),
            Err(failure) => step_result::Result::Failure(failure.into()),
        });
        self.journal.stream.write(kind::STEP_RESULT, &wire::StepResult { completion, result }).await?;
        self.journal.answer(completion).await
    }

    /// A step that has failed as cancelled delivers the cancellation. After any other result the next wait does.
    fn step_outcome(&mut self, answer: Answer) -> Result<String, Failure> {
        let outcome = outcome(answer).map(Option::unwrap_or_default);
        self.journal.is_cancelled &= !outcome.as_ref().is_err_and(|failure| failure.code == CANCELLED);
        outcome
    }
}

impl From<Failure> for wire::Failure {
    fn from(Failure { code, message }: Failure) -> Self {
        Self { code: code.into(), message, metadata: Vec::new() }
    }
}

fn cancelled() -> Failure {
    Failure { code: CANCELLED, message: "cancelled".into() }
}

fn text(value: &wire::Value) -> String {
    String::from_utf8_lossy(&value.content).into()
}

fn outcome(answer: Answer) -> Result<Option<String>, Failure> {
    match answer {
        Answer::Value(value) => Ok(Some(text(&value))),
        Answer::Failure(it) => Err(Failure { code: it.code.try_into().unwrap_or(500), message: it.message }),
        Answer::Void(_) | Answer::InvocationId(_) | Answer::Keys(_) => Ok(None),
    }
}

/// The Unix time after a span, in milliseconds.
fn after(span_ms: u64) -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 + span_ms.min(u64::MAX / 4)
}

impl Instance {
    pub(super) fn attempt(&mut self) -> Result<&mut Attempt> {
        self.attempt.as_mut().ok_or_else(|| format_err!("cairn:object/context works only within a handler"))
    }

    fn outside_step(&mut self) -> Result<&mut Attempt> {
        let attempt = self.attempt()?;
        ensure!(attempt.step.is_none(), "a step is open: end-step must follow a begin-step that has returned none");
        Ok(attempt)
    }

    pub(super) async fn write_output(&mut self, result: Result<String, Failure>) -> Result<()> {
        let result = Some(match result {
            Ok(value) => output::Result::Value(wire::Value { content: value.into() }),
            Err(failure) => output::Result::Failure(failure.into()),
        });
        self.outside_step()?.journal.command(kind::OUTPUT, wire::Output { result }).await
    }
}

impl Host for Instance {
    async fn get(&mut self, key: String) -> Result<Result<Option<String>, Failure>> {
        let Attempt { journal, state, is_state_partial, .. } = self.outside_step()?;
        // An earlier attempt may have begun with another part of the state, so a replay reads as the journal did.
        let known = match state.get(&key) {
            _ if journal.is_replaying() => {
                journal.recorded::<wire::SawState>(kind::SAW_STATE)?.and_then(|it| it.result)
            }
            Some(Some(content)) => Some(saw_state::Result::Value(wire::Value { content: content.clone() })),
            None if *is_state_partial => None,
            Some(None) | None => Some(saw_state::Result::Void(wire::Void {})),
        };
        let Some(known) = known else {
            let completion = journal.completion();
            journal
                .command(kind::READ_STATE, wire::Keyed { key: key.clone(), completion, ..Default::default() })
                .await?;
            let answer = journal.answer(completion).await?;
            // The member stores each answer whole, but a repeated value only once.
            if let Answer::Value(value) = &answer {
                state.insert(key, Some(value.content.clone()));
            }
            return Ok(outcome(answer));
        };
        let value = if let saw_state::Result::Value(value) = &known { Some(text(value)) } else { None };
        journal.command(kind::SAW_STATE, wire::SawState { key, result: Some(known), ..Default::default() }).await?;
        Ok(Ok(value))
    }

    async fn set(&mut self, key: String, value: String) -> Result<()> {
        let attempt = self.outside_step()?;
        let content = Bytes::from(value);
        attempt.state.insert(key.clone(), Some(content.clone()));
        let value = Some(wire::Value { content });
        attempt.journal.command(kind::SET_STATE, wire::SetState { key, value, ..Default::default() }).await
    }

    async fn clear(&mut self, key: String) -> Result<()> {
        let attempt = self.outside_step()?;
        attempt.state.insert(key.clone(), None);
        attempt.journal.command(kind::CLEAR_STATE, wire::Keyed { key, ..Default::default() }).await
    }

    async fn call(&mut self, to: Target, input: String) -> Result<Result<String, Failure>> {
        let journal = &mut self.outside_step()?.journal;
        if take(&mut journal.is_cancelled) {
            return Ok(Err(cancelled()));
        }
        let id_completion = journal.completion();
        let completion = journal.completion();
        let call = wire::Call {
            service: to.service,
            key: to.key.unwrap_or_default(),
            handler: to.handler,
            input: input.into(),
            id_completion,
            completion,
            ..Default::default()
        };
        journal.command(kind::CALL, call).await?;
        let mut callee = None;
        let invocation_id = loop {
            match journal.receive().await? {
                Some((id, answer)) if id == completion => return Ok(outcome(answer).map(Option::unwrap_or_default)),
                Some((id, Answer::InvocationId(invocation))) if id == id_completion => callee = Some(invocation),
                _ => {}
            }
            if let Some(callee) = callee.take_if(|_| take(&mut journal.is_cancelled)) {
                break callee;
            }
        };
        // By the protocol, a caller cancels its callee itself.
        let id = Some(send_signal::Id::Signal(CANCEL_SIGNAL));
        let result = Some(send_signal::Result::Void(wire::Void {}));
        journal.command(kind::SEND_SIGNAL, wire::SendSignal { invocation_id, id, result, name: String::new() }).await?;
        Ok(Err(cancelled()))
    }

    async fn send(&mut self, to: Target, input: String, delay_ms: u64) -> Result<()> {
        let journal = &mut self.outside_step()?.journal;
        let recorded = journal.recorded::<wire::OneWayCall>(kind::SEND)?;
        let send = wire::OneWayCall {
            service: to.service,
            key: to.key.unwrap_or_default(),
            handler: to.handler,
            input: input.into(),
            until_ms: recorded.map_or(if delay_ms > 0 { after(delay_ms) } else { 0 }, |it| it.until_ms),
            id_completion: journal.completion(),
            ..Default::default()
        };
        journal.command(kind::SEND, send).await
    }

    async fn sleep(&mut self, duration_ms: u64) -> Result<Result<(), Failure>> {
        let journal = &mut self.outside_step()?.journal;
        let completion = journal.completion();
        let until_ms = journal.recorded::<wire::Sleep>(kind::SLEEP)?.map_or(after(duration_ms), |it| it.until_ms);
        journal.command(kind::SLEEP, wire::Sleep { until_ms, completion, name: String::new() }).await?;
        while !take(&mut journal.is_cancelled) {
            if journal.receive().await?.is_some_and(|(id, _)| id == completion) {
                return Ok(Ok(()));
            }
        }
        Ok(Err(cancelled()))
    }

    async fn begin_step(&mut self, name: String) -> Result<Result<Option<String>, Failure>> {
        let attempt = self.outside_step()?;
        let completion = attempt.journal.completion();
        attempt.journal.command(kind::STEP, wire::Keyed { name, completion, ..Default::default() }).await?;
        while attempt.journal.is_replaying() || attempt.journal.has_notification()? {
            if let Some((_, answer)) = attempt.journal.receive().await?.filter(|(id, _)| *id == completion) {
                return Ok(attempt.step_outcome(answer).map(Some));
            }
        }
        // Whether the step is skipped depends on when the cancellation arrived, so that is recorded as its result.
        if attempt.journal.is_cancelled {
            let answer = attempt.record_step(completion, Err(cancelled())).await?;
            return Ok(attempt.step_outcome(answer).map(Some));
        }
        attempt.step = Some(completion);
        attempt.journal.stream.flush().await.map(|()| Ok(None))
    }

    async fn end_step(&mut self, outcome: Result<String, Failure>) -> Result<Result<String, Failure>> {
        let attempt = self.attempt()?;
        let completion = attempt.step.take().ok_or_else(|| format_err!("end-step was called without an open step"))?;
        let answer = attempt.record_step(completion, outcome).await?;
        Ok(attempt.step_outcome(answer))
    }
}
