//! The released scripts of the object load, and the functions that take them.

use serde::{Deserialize, Serialize};

use crate::load::objects::script::{self, Misdeed, Target};
use crate::oracle::objects::Ledger;

/// One call. Its result is its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    /// No other script has it.
    pub id: i64,
    /// Who runs it.
    pub target: Target,
    /// What it does, in order.
    pub ops: Vec<Op>,
}

/// What a handler does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// For so many milliseconds.
    Sleep(u64),
    /// Until it is cancelled.
    Block,
    /// A step that gives another value whenever it executes.
    Step,
    /// A step that fails until it has no attempt left.
    FailingStep,
    /// Writes a key that no other call writes.
    Put,
    /// Waits for a call's result.
    Call(Script),
    /// A send with a delay in milliseconds.
    Send(Script, u64),
    /// A send and a call with the same idempotency key.
    Twice(Script),
    /// Calls its own object, which must fail.
    Cycle(Script),
    /// Sends this script, which completes a promise of the same object, and waits for that promise.
    Promise(Script),
    /// Completes the promise of this name.
    Resolve(i64),
    /// Two sleeps of about so many milliseconds, of which the first to end counts. Deployments only, as is the rest.
    Race(u64),
    /// Sends a script with this id, which completes an awakeable, and waits for that.
    Awakeable(i64),
    /// Completes an awakeable.
    Complete(String),
    /// The first attempt that comes here misbehaves.
    Misbehave(Misdeed),
}

impl Script {
    /// Its service, key and handler.
    pub fn names(&self) -> (&'static str, String, &'static str) {
        script::Script::from(self).names()
    }

    /// As a call's input.
    pub fn json(&self) -> bytes::Bytes {
        script::Script::from(self).json()
    }

    /// Whether it ends only by its cancellation.
    pub fn blocks(&self) -> bool {
        script::Script::from(self).blocks()
    }
}

impl From<&Script> for script::Script {
    fn from(script: &Script) -> Self {
        Self { id: script.id, target: script.target, ops: script.ops.iter().map(script::Op::from).collect() }
    }
}

impl From<&Op> for script::Op {
    fn from(op: &Op) -> Self {
        match op {
            Op::Sleep(span_ms) => Self::Sleep(*span_ms),
            Op::Block => Self::Block,
            Op::Step => Self::Step,
            Op::FailingStep => Self::FailingStep,
            Op::Put => Self::Put,
            Op::Call(callee) => Self::Call(callee.into()),
            Op::Send(callee, delay_ms) => Self::Send(callee.into(), *delay_ms),
            Op::Twice(callee) => Self::Twice(callee.into()),
            Op::Cycle(callee) => Self::Cycle(callee.into()),
            Op::Promise(callee) => Self::Promise(callee.into()),
            Op::Resolve(name) => Self::Resolve(*name),
            Op::Race(span_ms) => Self::Race(*span_ms),
            Op::Awakeable(id) => Self::Awakeable(*id),
            Op::Complete(awakeable) => Self::Complete(awakeable.clone()),
            Op::Misbehave(misdeed) => Self::Misbehave(*misdeed),
        }
    }
}

impl Ledger {
    /// Notes that an attempt of a script has begun in a run.
    pub fn began(&self, script: &Script, run: &str, seed: Option<u64>) {
        self.note_attempt(&script.into(), run, seed);
    }

    /// Notes that an operation has given a value, or the code of a failure.
    pub fn got(&self, script: &Script, at: usize, result: Result<String, u32>) {
        self.note_result(&script.into(), at, result);
    }

    /// Notes that a client has got a script's result.
    pub fn answered(&self, script: &Script, result: &str) {
        self.note_answer(&script.into(), result);
    }

    /// Notes that a client's script was accepted, after its script with the id `after`.
    pub fn accepted(&self, script: &Script, after: i64) {
        self.note_accepted(&script.into(), after);
    }
}
