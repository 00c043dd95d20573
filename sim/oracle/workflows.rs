//! Oracle: each run of a workflow that was started comes to its end, and what came of its program is something that may come of it: each step and
//! each change of a key took place once, signals were taken in their order and none was lost, and no host tried a step whose result another
//! had recorded (promised in docs/workflows.md).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::Violations;
use super::jobs::Patience;
use crate::client::Client;
use crate::error::KvReject;
use crate::io::RngStream;
use crate::proto::v1::change_run::Change;
use crate::proto::v1::{ListRuns, RetryRun, RunState, SignalRun, StartRun};
use crate::sim::load::workflows::NAME;
use crate::workflow::{self, Stop};

/// Runs that were started are over after this, once all is healed.
const ENDED_MAX: Duration = Duration::from_secs(120);

/// The tokens of all tries of each step, by its key.
pub type Effects = Arc<Mutex<BTreeMap<String, Vec<u64>>>>;

/// What a run does: its program is a list of these.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Op {
    /// A step that sometimes fails after it has happened.
    Step,
    /// Sets a key of its own.
    Put,
    /// Sleeps for so many milliseconds.
    Sleep(u64),
    /// Waits for a signal, for so many milliseconds at most.
    Race(u64),
    /// Two steps side by side.
    Both,
    /// Another run, which it waits for.
    Child(Vec<Op>),
    /// Restarts with an empty journal, and the rest of the program as its input.
    Restart,
}

/// The input of a run.
#[derive(Serialize, Deserialize)]
pub struct Input {
    ops: Vec<Op>,
    /// How many operations were done before the last restart, and their results.
    done: usize,
    came: Vec<Came>,
}

impl Input {
    fn new(ops: &[Op]) -> Self {
        Self { ops: ops.to_vec(), done: 0, came: Vec::new() }
    }
}

/// What came of an [`Op`].
#[allow(missing_docs)] // each is what came of the operation of that name
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Came {
    /// The key of the step, and the token of the try that counted.
    Step(String, u64),
    Put,
    Refused,
    Slept,
    Signal(u64),
    TimedOut,
    Child(Vec<Came>),
    Restarted,
}

/// Draws a program.
pub fn draw(rng: &mut RngStream, is_child: bool) -> Vec<Op> {
    let mut ops = Vec::new();
    for _ in 0..rng.range(0, 6) {
        ops.push(match rng.range(0, if is_child { 5 } else { 7 }) {
            0 => Op::Step,
            1 => Op::Put,
            2 => Op::Sleep(rng.range(0, 5_000)),
            3 => Op::Both,
            4 => Op::Restart,
            5 => Op::Race(rng.range(0, 5_000)),
            _ => Op::Child(draw(rng, true)),
        });
    }
    ops
}

async fn step(run: &workflow::Run, effects: &Effects) -> Result<Came, Stop> {
    let (key, token) = run.step("effect", |step| try_effect(step, effects.clone())).await?;
    Ok(Came::Step(key, token))
}

async fn try_effect(step: workflow::Step, effects: Effects) -> Result<(String, u64), String> {
    effects.lock().unwrap().entry(step.key.clone()).or_default().push(step.token);
    match step.token % 3 {
        0 => Err("it failed after it had happened".into()),
        _ => Ok((step.key, step.token)),
    }
}

/// Runs a program.
///
/// # Errors
/// It is cancelled, or a change is refused.
pub fn work(run: workflow::Run, input: Input, effects: Effects) -> BoxFuture<'static, Result<Vec<Came>, Stop>> {
    Box::pin(async move {
        let Input { ops, done, mut came } = input;
        for (number, op) in ops.iter().cloned().enumerate().skip(done) {
            let one = match op {
                Op::Step => step(&run, &effects).await?,
                Op::Put => match run.put(format!("/workflows/{}/{number}", run.id()), "").await {
                    Ok(_) => Came::Put,
                    // Keys may have reached their quota.
                    Err(Stop::Failed(why)) if why == KvReject::NoSpace.to_string() => Came::Refused,
                    Err(stop) => return Err(stop),
                },
                Op::Sleep(millis) => {
                    run.sleep(Duration::from_millis(millis)).await?;
                    Came::Slept
                }
                Op::Race(millis) => tokio::select! {
                    biased;
                    value = run.signal("more") => Came::Signal(value?),
                    slept = run.sleep(Duration::from_millis(millis)) => {
                        slept?;
                        Came::TimedOut
                    }
                },
                Op::Both => {
                    let (one, other) = tokio::try_join!(step(&run, &effects), step(&run, &effects))?;
                    came.push(one);
                    other
                }
                Op::Child(ops) => {
                    Came::Child(run.run(NAME, &format!("{}.{number}", run.id()), &Input::new(&ops)).await?)
                }
                Op::Restart => {
                    came.push(Came::Restarted);
                    return Err(run.restart(&Input { ops, done: number + 1, came }));
                }
            };
            came.push(one);
        }
        Ok(came)
    })
}

/// What is known of a run that was started.
#[derive(Clone, Debug, Default)]
pub struct Started {
    /// Its program.
    pub ops: Vec<Op>,
    /// The signals that it certainly got, each larger than those before.
    pub signals: Vec<u64>,
}

/// Whether something may have come of a program. Counts the keys that it has put.
fn may_come(ops: &[Op], came: &[Came], puts: &mut u64) -> bool {
    let mut came = came.iter();
    let all = ops.iter().all(|op| match (op, came.next()) {
        (Op::Step, Some(Came::Step(..))) | (Op::Sleep(_), Some(Came::Slept)) | (Op::Put, Some(Came::Refused)) => true,
        (Op::Race(_), Some(Came::Signal(_) | Came::TimedOut)) | (Op::Restart, Some(Came::Restarted)) => true,
        (Op::Both, Some(Came::Step(..))) => matches!(came.next(), Some(Came::Step(..))),
        (Op::Put, Some(Came::Put)) => {
            *puts += 1;
            true
        }
        (Op::Child(ops), Some(Came::Child(came))) => may_come(ops, came, puts),
        _ => false,
    });
    all && came.next().is_none()
}

/// The steps of what came of a program, and the signals, in order.
fn flat<'a>(came: &'a [Came], steps: &mut Vec<(&'a str, u64)>, signals: &mut Vec<u64>) {
    for one in came {
        match one {
            Came::Step(key, token) => steps.push((key, *token)),
            Came::Signal(value) => signals.push(*value),
            Came::Child(came) => flat(came, steps, signals),
            Came::Put | Came::Refused | Came::Slept | Came::TimedOut | Came::Restarted => {}
        }
    }
}

/// Retries the runs that are stuck because the load has killed their hosts too often, as an operator would.
async fn retry_orphans(client: &Client) {
    let stuck = client.list_runs(ListRuns { state: RunState::Stuck.into(), ..ListRuns::default() }).await;
    for run in stuck.unwrap_or_default().runs.iter().filter(|run| run.trouble.contains("hosts were lost")) {
        let _ = client.change_run(&run.workflow, &run.id, Change::Retry(RetryRun {})).await;
    }
}

/// Waits until all runs have ended, and looks at what came of them.
///
/// # Errors
/// That takes too long.
pub async fn check(
    client: &Client,
    started: &[Started],
    effects: &Effects,
    violations: &Violations,
) -> Result<(), String> {
    let patience = Patience::begin(ENDED_MAX);
    let (mut puts, mut counted) = (0, BTreeMap::new());
    for (id, Started { ops, signals }) in started.iter().enumerate() {
        // The same id with the same input is the same run.
        while client.change_run(NAME, &id.to_string(), start(ops)).await.is_err() {
            patience.pause(&format!("run {id} cannot be started")).await?;
        }
        let (run, end) = loop {
            retry_orphans(client).await;
            match client.within(ENDED_MAX / 4, client.run_result(NAME, &id.to_string())).await {
                Some(Ok(ended)) => break ended,
                other => patience.pause(&format!("run {id} does not end: {other:?}")).await?,
            }
        };
        let came: Vec<Came> = serde_json::from_slice(&end.value).unwrap_or_default();
        if run.state() != RunState::Succeeded || !may_come(ops, &came, &mut puts) {
            violations.add("what comes of a run is what may", format!("run {id} of {ops:?}: {run:?}, {end:?}"));
            continue;
        }
        let (mut steps, mut taken) = (Vec::new(), Vec::new());
        flat(&came, &mut steps, &mut taken);
        let newest = taken.last().copied().unwrap_or_default();
        let lost = signals.iter().filter(|sent| **sent < newest && !taken.contains(sent)).count();
        if lost > 0 || !taken.is_sorted_by(|one, next| one < next) {
            violations
                .add("signals are taken in order, each once", format!("run {id} got {signals:?}, took {taken:?}"));
        }
        for (key, token) in steps {
            let tries = effects.lock().unwrap().get(key).cloned().unwrap_or_default();
            if tries.iter().any(|tried| *tried > token) || !tries.contains(&token) {
                let what = format!("run {id}: {key} was recorded under {token}, and tried under {tries:?}");
                violations.add("no recorded step is tried again", what);
            }
            if let Some(other) = counted.insert(key.to_owned(), id) {
                violations.add("each step has a key of its own", format!("{key} is of runs {other} and {id}"));
            }
        }
    }
    let keys = client.list("/workflows/").await.map_err(|error| format!("what runs have put is not told: {error}"))?;
    if keys.len() as u64 != puts || keys.iter().any(|key| key.version != 1) {
        let twice: Vec<_> = keys.iter().filter(|key| key.version != 1).collect();
        violations.add("a run changes a key once", format!("{} of {puts} keys; more than once: {twice:?}", keys.len()));
    }
    Ok(())
}

/// Starts a program.
pub fn start(ops: &[Op]) -> Change {
    Change::Start(StartRun { input: serde_json::to_vec(&Input::new(ops)).expect("a program becomes JSON").into() })
}

/// A signal that races take.
pub fn signal(value: u64) -> Change {
    Change::Signal(SignalRun { name: "more".into(), value: value.to_string().into(), start: None })
}
