//! What handlers do: each call's input is a script. Deployments (`sdk`) and Rust hosts (`hosted`) both interpret it.

use cairn_model::io::RngStream;
use serde::{Deserialize, Serialize};

use crate::oracle::timers::LONG_MS;

/// A deployment's object, service and workflow, and the object of Rust hosts.
pub const BOX: &str = "Box";
/// See [`BOX`].
pub const PLAIN: &str = "Plain";
/// See [`BOX`].
pub const FLOW: &str = "Flow";
/// See [`BOX`].
pub const JAR: &str = "Jar";
/// The objects. An exclusive handler waits only for later ones, so the only cycles are those of `Op::Cycle`.
pub const OBJECTS: [(&str, &str); 4] = [(BOX, "a"), (JAR, "a"), (BOX, "b"), (JAR, "b")];
/// The value of the state to which each exclusive call adds its id when it begins, and the negative when it ends.
pub const LOG: &str = "log";
/// How the keys begin that handlers write.
pub const KEYS: &str = "/objects/";
/// The attempts of a step that always fails.
pub const ATTEMPTS: u32 = 3;

/// Longer than a call waits before it looks for a cycle.
pub const PATIENCE_MS: u64 = 4_000;

/// A handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Of one of [`OBJECTS`].
    Exclusive(usize),
    /// The same.
    Shared(usize),
    /// Of the service, whose results are soon forgotten.
    Plain,
    /// The main handler of the workflow that has the script's id as its key.
    Flow,
}

/// One call. Its result is its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Script {
    /// No other script has it.
    pub id: i64,
    /// Who runs it.
    pub target: Target,
    /// What it does, in order.
    pub ops: Vec<Op>,
}

/// What a handler does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Op {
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
    /// Calls its own object, and gives up after [`PATIENCE_MS`]. That is no cycle.
    Abandon(Script),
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
    /// A step that fails for good, with a text of so many bytes.
    Error(usize),
    /// Starts many sleeps that it never awaits, and then sleeps for so many milliseconds.
    Timeouts(u64),
    /// The first attempt that comes here suspends at its next wait, although its stream is open.
    Suspends,
}

/// What a deployment does wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Misdeed {
    /// The handler throws an error.
    Throws,
    /// The response breaks off.
    BreaksOff,
    /// It neither answers nor suspends.
    Hangs,
    /// It sends a frame that does not decode.
    Babbles,
}

impl Script {
    /// Its service, key and handler.
    pub fn names(&self) -> (&'static str, String, &'static str) {
        match self.target {
            Target::Exclusive(at) => (OBJECTS[at].0, OBJECTS[at].1.into(), "run"),
            Target::Shared(at) => (OBJECTS[at].0, OBJECTS[at].1.into(), "look"),
            Target::Plain => (PLAIN, String::new(), "run"),
            Target::Flow => (FLOW, self.id.to_string(), "run"),
        }
    }

    /// As a call's input.
    pub fn json(&self) -> bytes::Bytes {
        serde_json::to_vec(self).expect("a script becomes JSON").into()
    }

    /// Whether it ends only by its cancellation.
    pub fn blocks(&self) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::Block) || matches!(op, Op::Call(callee) if callee.blocks()))
    }
}

/// Draws scripts.
pub(super) struct Author {
    pub(super) rng: RngStream,
    /// The last id.
    pub(super) id: i64,
    pub(super) writes_keys: bool,
    /// Whether the cluster has the newest format from the start. Format 7 cuts error texts, and takes any call for awaited.
    pub(super) is_modern: bool,
}

impl Author {
    fn script(&mut self, target: Target, ops: Vec<Op>) -> Script {
        self.id += 1;
        Script { id: self.id, target, ops }
    }

    /// A script that waits for no object before `first`.
    pub(super) fn draw(&mut self, first: usize, depth: u32) -> Script {
        let object = self.rng.range(first.min(3) as u64, 4) as usize;
        let target = match self.rng.range(0, 8) {
            0..=4 if first < OBJECTS.len() => Target::Exclusive(object),
            5 => Target::Shared(object),
            6 => Target::Flow,
            _ => Target::Plain,
        };
        self.draw_for(target, first, depth)
    }

    fn draw_for(&mut self, target: Target, first: usize, depth: u32) -> Script {
        let first = if let Target::Exclusive(at) = target { at + 1 } else { first };
        let count = self.rng.range(0, [5, 3, 2][depth.min(2) as usize]);
        let ops = (0..count).flat_map(|_| self.ops(target, first, depth)).collect();
        self.script(target, ops)
    }

    fn ops(&mut self, target: Target, first: usize, depth: u32) -> Vec<Op> {
        let is_deployed = !matches!(target, Target::Exclusive(at) | Target::Shared(at) if OBJECTS[at].0 == JAR);
        let span = *self.rng.pick(&[0, 5, 40, 300, 1_500, 4_000]);
        vec![match (self.rng.range(0, if depth < 2 { 20 } else { 9 }), target) {
            (0, _) => Op::Sleep(if self.rng.chance(100) { LONG_MS } else { span }),
            (1, _) if self.writes_keys => Op::Put,
            (2, _) => Op::FailingStep,
            (3 | 4, _) if is_deployed => return vec![Op::Race(span), Op::Step],
            (5, _) if is_deployed && self.rng.chance(200) => Op::Suspends,
            (5, _) if is_deployed => {
                Op::Misbehave(*self.rng.pick(&[Misdeed::Throws, Misdeed::BreaksOff, Misdeed::Hangs, Misdeed::Babbles]))
            }
            (6, _) if is_deployed => Op::Awakeable(self.script(Target::Plain, Vec::new()).id),
            (7, _) if is_deployed && self.is_modern => {
                return vec![Op::Error(*self.rng.pick(&[0, 10, 4_200])), Op::Sleep(span)];
            }
            (8, _) if is_deployed && self.rng.chance(200) => Op::Timeouts(span),
            (8, Target::Exclusive(_)) if self.is_modern => Op::Abandon(self.script(target, Vec::new())),
            (9..=11, _) => Op::Call(self.draw(first, depth + 1)),
            // Only a delay above the allowed skew of clocks can be seen to end early.
            (12, _) if self.rng.chance(400) => Op::Send(self.draw(0, depth + 1), LONG_MS),
            (12, _) => Op::Send(self.draw(0, depth + 1), span),
            (13 | 14, _) => {
                let target = Target::Exclusive(self.rng.range(0, 4) as usize);
                return (0..3).map(|_| Op::Send(self.draw_for(target, 0, 2), 0)).collect();
            }
            (15 | 16, _) => match self.draw(first, depth + 1) {
                // The one takes no idempotency key, and the other may forget it before an attempt is repeated.
                callee @ Script { target: Target::Flow | Target::Plain, .. } => Op::Call(callee),
                callee => Op::Twice(callee),
            },

            (17, Target::Exclusive(_)) => Op::Cycle(self.script(target, Vec::new())),
            (18 | 19, Target::Exclusive(at) | Target::Shared(at)) => {
                Op::Promise(self.script(Target::Shared(at), vec![Op::Sleep(span), Op::Resolve(self.id + 1)]))
            }
            _ => Op::Step,
        }]
    }

    /// A script that holds an object until it is cancelled, itself or through a call.
    pub(super) fn blocking(&mut self) -> Script {
        let at = self.rng.range(0, 4) as usize;
        let holder = self.script(Target::Exclusive(at), vec![Op::Block]);
        match self.rng.range(0, 3) {
            0 => holder,
            1 if at > 0 => self.script(Target::Exclusive(at - 1), vec![Op::Call(holder)]),
            _ => self.script(Target::Plain, vec![Op::Call(holder)]),
        }
    }
}
