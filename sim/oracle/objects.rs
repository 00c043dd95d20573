//! Oracle: what docs/reference/objects.md promises of calls. Handlers and callers note what they see; each exclusive handler also
//! writes its beginning and its end into its object's state, which is read when all calls have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use cairn_model::error::Reject;
use cairn_model::proto::v1::{ListRuns, RunState};
use cairn_sdk::client::{Client, ClientError};

use super::Violations;
use super::timers::{NOT_EARLY, Timers};
use crate::load::objects::script::{JAR, KEYS, LOG, OBJECTS, Op, Script, Target};

const ONCE: &str = "a call runs exactly once";
const ALONE: &str = "one exclusive call at a time";
const ORDER: &str = "calls keep their order";
const REPLAY: &str = "a replay sees what the first attempt saw";
const RESULT: &str = "a call gets its own result";
const SEED: &str = "each call has its own random numbers";

/// What handlers and callers have seen.
#[derive(Default)]
pub struct Ledger {
    inner: Mutex<Inner>,
    /// What contradicts a promise.
    pub violations: Violations,
}

#[derive(Default)]
struct Inner {
    /// By id: the scripts that a handler has begun, with their runs.
    begun: BTreeMap<i64, (Script, String)>,
    /// The scripts that clients were told to be accepted, each with its client's one before.
    accepted: BTreeMap<i64, (Script, i64)>,
    seeds: BTreeMap<u64, i64>,
    results: BTreeMap<(i64, usize), Result<String, u32>>,
    passed: BTreeSet<(i64, usize)>,
    unique: i64,
    timers: Timers,
}

impl Ledger {
    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().unwrap()
    }

    /// A number that it has not given before.
    pub fn unique(&self) -> i64 {
        let inner = &mut *self.lock();
        inner.unique += 1;
        inner.unique
    }

    /// Whether no attempt has come to this operation before.
    pub fn is_first_pass(&self, id: i64, at: usize) -> bool {
        self.lock().passed.insert((id, at))
    }

    /// An attempt of a script has begun in a run, which its invocation id names or ends with.
    pub(crate) fn note_attempt(&self, script: &Script, run: &str, seed: Option<u64>) {
        self.check_timer(&format!("the delay of {}", script.id));
        let inner = &mut *self.lock();
        let (_, first) = inner.begun.entry(script.id).or_insert_with(|| (script.clone(), run.into()));
        if first != run {
            self.violations.add(ONCE, format!("{script:?} runs as {first} and as {run}"));
        }
        let Some(seed) = seed else { return };
        if inner.seeds.iter().any(|(other, id)| (*other == seed) != (*id == script.id)) {
            self.violations.add(SEED, format!("script {} has the seed {seed}", script.id));
        }
        inner.seeds.insert(seed, script.id);
    }

    /// A handler is about to perform an operation.
    pub(crate) fn asks(&self, id: i64, at: usize, op: &Op) {
        match op {
            Op::Sleep(span_ms) | Op::Race(span_ms) | Op::Timeouts(span_ms) => {
                self.lock().timers.begin(format!("sleep {at} of {id}"), *span_ms)
            }
            Op::Send(callee, span_ms) => self.lock().timers.begin(format!("the delay of {}", callee.id), *span_ms),
            _ => {}
        }
    }

    fn check_timer(&self, name: &str) {
        self.lock().timers.end(name).into_iter().for_each(|what| self.violations.add(NOT_EARLY, what));
    }

    /// An operation has given a value, or the code of a failure.
    pub(crate) fn note_result(&self, script: &Script, at: usize, result: Result<String, u32>) {
        self.check_timer(&format!("sleep {at} of {}", script.id));
        let expected = match &script.ops[at] {
            Op::Call(callee) if callee.blocks() => None,
            Op::Call(Script { id, .. })
            | Op::Twice(Script { id, .. })
            | Op::Promise(Script { id, .. })
            | Op::Awakeable(id) => Some(Ok(id.to_string())),
            Op::Cycle(_) => Some(Err(508)),
            Op::Error(bytes) => Some(Ok(bytes.to_string())),
            Op::FailingStep => result.is_ok().then_some(Err(500)),
            _ => result.is_err().then(|| Ok(String::new())),
        };
        if expected.is_some_and(|expected| expected != result) {
            self.violations.add(RESULT, format!("operation {at} of {script:?} gave {result:?}"));
        }
        if let Some(first) =
            self.lock().results.insert((script.id, at), result.clone()).filter(|first| *first != result)
        {
            self.violations.add(REPLAY, format!("operation {at} of {script:?} gave {first:?}, and then {result:?}"));
        }
    }

    /// The SDK has failed by itself, as it does when a journal is not of the handler that replays it.
    pub fn sdk_failed(&self, why: &str) {
        self.violations.add(REPLAY, why.into());
    }

    /// A client has got a script's result.
    pub(crate) fn note_answer(&self, script: &Script, result: &str) {
        if result != script.id.to_string() {
            self.violations.add(RESULT, format!("the ingress has answered {result} to {script:?}"));
        }
    }

    /// A client was told that a script is accepted, which it has sent after it was told so of the one with the id `after`.
    pub(crate) fn note_accepted(&self, script: &Script, after: i64) {
        self.lock().accepted.insert(script.id, (script.clone(), after));
    }

    /// How many scripts were accepted.
    pub fn count_accepted(&self) -> usize {
        self.lock().accepted.len()
    }

    /// Whether a run waits for a client to cancel it.
    pub fn is_blocking_root(&self, run: &str) -> bool {
        let begun = &self.lock().begun;
        let is_called =
            |id| begun.values().flat_map(|(it, _)| &it.ops).any(|op| matches!(op, Op::Call(it) if it.id == id));
        begun.values().any(|(script, own)| run.ends_with(own) && script.blocks() && !is_called(script.id))
    }

    /// Reads the objects and the keys, once all calls have ended.
    ///
    /// # Errors
    /// The cluster does not answer.
    pub async fn check(&self, client: &Client) -> Result<(), ClientError> {
        let mut logs = Vec::new();
        for (service, key) in OBJECTS {
            let state = match client.get_object(service, key).await {
                Err(ClientError::Rejected(Reject::NotFound(_))) => Vec::new(),
                object => object?.state,
            };
            let log = state.into_iter().find(|it| it.name == LOG).and_then(|it| it.value).unwrap_or_default();
            logs.push(serde_json::from_slice(&log).unwrap_or_default());
        }
        for run in super::workflows::list(client, ListRuns::default()).await? {
            let begun = &self.lock().begun;
            let script = begun.values().find(|(_, own)| run.invocation.is_some() && run.id.ends_with(own));
            if script.is_some_and(|(it, _)| {
                run.state() != if it.blocks() { RunState::Cancelled } else { RunState::Succeeded }
            }) {
                self.violations.add(RESULT, format!("{script:?} has ended as {:?}", run.state()));
            }
        }
        let written = client.list(KEYS).await?;
        let written = written.iter().map(|row| (String::from_utf8_lossy(&row.key).into(), row.version)).collect();
        self.lock().check(&logs, &written, &self.violations);
        Ok(())
    }
}

impl Inner {
    fn check(&self, logs: &[Vec<i64>], written: &BTreeMap<String, i64>, violations: &Violations) {
        // The object and the position of each call that has written.
        let mut places = BTreeMap::new();
        for (object, log) in logs.iter().enumerate() {
            for (position, pair) in log.chunks(2).enumerate() {
                if pair != [pair[0].abs(), -pair[0].abs()] {
                    return violations.add(ALONE, format!("{:?} has the log {log:?}", OBJECTS[object]));
                }
                if places.insert(pair[0], (object, position)).is_some() {
                    violations.add(ONCE, format!("{:?} has {} twice", OBJECTS[object], pair[0]));
                }
            }
        }
        let check_order = |ids: &[i64]| {
            let found: Vec<_> = ids.iter().filter_map(|id| places.get(id)).collect();
            let is_wrong = |at: usize| found[..at].iter().any(|other| other.0 == found[at].0 && other.1 > found[at].1);
            if (0..found.len()).any(is_wrong) {
                violations.add(ORDER, format!("the calls {ids:?} have the places {found:?} in {logs:?}"));
            }
        };
        let mut abandoned = Vec::new();
        // One that is cancelled in its queue never begins.
        let mut due: Vec<&Script> =
            self.accepted.values().map(|(script, _)| script).filter(|it| !it.blocks()).collect();
        for (script, _) in self.begun.values().filter(|(script, _)| !script.blocks()) {
            let mut prompt = Vec::new();
            for (at, op) in script.ops.iter().enumerate() {
                match op {
                    Op::Call(callee) | Op::Twice(callee) | Op::Send(callee, 0) => {
                        prompt.push(callee.id);
                        due.push(callee);
                    }
                    Op::Send(callee, _) => due.push(callee),
                    // A Rust handler withdraws a call that has had to wait.
                    Op::Abandon(callee) if callee.names().0 != JAR => abandoned.push(callee),
                    Op::Cycle(callee) if self.begun.contains_key(&callee.id) => {
                        violations.add(ONCE, format!("{callee:?} has failed, and has run"));
                    }
                    Op::Put if written.get(&format!("{KEYS}{}/{at}", script.id)) != Some(&1) => {
                        violations.add(ONCE, format!("operation {at} of {script:?} has not written its key once"));
                    }
                    _ => {}
                }
            }
            check_order(&prompt);
            due.push(script);
        }
        due.extend(&abandoned);
        for script in due {
            let has_written = !matches!(script.target, Target::Exclusive(_)) || places.contains_key(&script.id);
            let has_ended = script.ops.is_empty() || self.results.contains_key(&(script.id, script.ops.len() - 1));
            if !self.begun.contains_key(&script.id) || !has_written || !has_ended {
                violations.add(ONCE, format!("{script:?} was accepted, and has not run to its end"));
            }
        }
        for last in self.accepted.keys().filter(|id| self.accepted.values().all(|(_, after)| after != *id)) {
            let chain = std::iter::successors(Some(*last), |id| self.accepted.get(id).map(|(_, after)| *after));
            check_order(&chain.collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>());
        }
    }
}
