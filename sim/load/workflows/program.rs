//! The programs of simulated runs: lists of operations that together use every call of `Run`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::KvReject;
use cairn_model::io::RngStream;
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use cairn_model::proto::v1::{EnvVar, Resources, SubmitWith, TaskSpec};
use cairn_sdk::client::is_created_at;
use cairn_sdk::workflow::{Run, Step, Stop};
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};

use super::{CRAMPED, HELPER, NAME, NAP, VAULT};
use crate::host::timer::sleep;
use crate::oracle::timers::LONG_MS;
use crate::oracle::workflows::{Life, SHARED_KEY, SUBMITTED_BY};

/// One operation of a run's program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Op {
    /// A step of so many milliseconds, which sometimes fails after its effect.
    Step(u64),
    /// This many concurrent steps.
    Steps(u64),
    /// A step that always fails; with `true`, by an error that is not retried.
    Fail(bool),
    /// A step whose first attempt hangs.
    Hang,
    /// A step that kills its host.
    Poison,
    /// Sets a key of its own.
    Put,
    /// Sets the key that all runs share.
    Count,
    /// Creates a key by a transaction, and deletes it.
    Scratch,
    /// Reads the run's time and a random number.
    Draw,
    /// Sleeps for so many milliseconds.
    Sleep(u64),
    /// Waits for a signal, for so many milliseconds at most.
    Race(u64),
    /// Asks for two signals, sleeps, and then takes one of them. Hosts poll the two in different orders.
    LateRace,
    /// Waits for two signals that never come, after a call that it never awaits.
    Forever,
    /// Waits for a child run.
    Child(Vec<Op>),
    /// Starts a child run, and gives up on it after a timeout.
    AbandonChild,
    /// Starts a helper, and signals it.
    Helper,
    /// Submits a task.
    Submit,
    /// Waits for a task that exits with this status.
    Task(i32),
    /// Waits for three tasks at once, under a quota of one. Each exits with this status.
    TasksOverQuota(i32),
    /// Refuses further signals, and takes those that wait. Only a sleep follows it, in which senders are refused.
    Close,
    /// Restarts with the rest of the program; with `true`, on the newest version.
    Restart(bool),
}

/// The outcome of an operation.
#[allow(missing_docs)] // named after the operations
#[derive(Clone, Debug, PartialEq)]
pub enum Came {
    /// The key of each step, and the token of the attempt that counted.
    Steps(Vec<(String, u64)>),
    Done,
    Failed(String),
    Drawn(u64, u64),
    Signal(u64),
    OtherSignal,
    Task(Option<i32>),
    Cancelled,
}

/// What a plan allows.
#[derive(Clone, Copy)]
pub struct Features {
    /// Every member has the newest format from the start.
    pub is_modern: bool,
    /// The keys have a quota, which keys of each run would fill for good.
    pub has_quota: bool,
}

/// Draws a program.
pub(crate) fn draw(rng: &mut RngStream, features: Features, depth: u32) -> Vec<Op> {
    let mut ops = Vec::new();
    for _ in 0..rng.range(0, 6) {
        let op = match rng.range(0, if features.is_modern { 18 } else { 12 }) {
            0 => Op::Step(*rng.pick(&[0, 0, 300, 4_000])),
            1 => Op::Steps(rng.range(2, 5)),
            2 => Op::Fail(rng.chance(500)),
            3 => Op::Hang,
            4..=6 if features.has_quota => {
                ops.extend(vec![Op::Count; rng.range(0, 40) as usize]);
                Op::Count
            }
            4 | 5 => {
                // A cancellation is likely to race with one of these puts.
                ops.extend(vec![Op::Put; *rng.pick(&[0, 0, 12])]);
                Op::Put
            }
            6 => Op::Scratch,
            7 => Op::Sleep(if rng.chance(300) { LONG_MS } else { rng.range(0, 5_000) }),
            8 if depth == 0 => Op::Race(rng.range(0, 5_000)),
            9 if depth < 2 => Op::Child(draw(rng, features, depth + 1)),
            10 => Op::Restart(rng.chance(500)),
            12 | 13 if depth == 0 => Op::LateRace,
            14 if rng.chance(500) => Op::Forever,
            14 => Op::AbandonChild,
            15 => Op::Helper,
            16 => Op::Submit,
            17 => match rng.range(0, 3) as i32 {
                2 => Op::TasksOverQuota(2),
                status => Op::Task(status),
            },
            _ => Op::Draw,
        };
        ops.push(op);
    }
    ops
}

/// The input of a run: its program, and how much of it was done before the last restart.
#[derive(Serialize, Deserialize)]
pub struct Input {
    pub(super) ops: Vec<Op>,
    pub(super) done: usize,
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

async fn attempt(step: Step, run: &Run, life: &Life, takes: u64) -> Result<(String, u64), String> {
    let _executing = life.begin_attempt(run.id(), &step);
    sleep(millis(takes)).await;
    if step.token.is_multiple_of(3) { Err("it failed after its effect".into()) } else { Ok((step.key, step.token)) }
}

async fn step(run: &Run, life: &Life, name: &str, takes: u64) -> Result<(String, u64), Stop> {
    run.step(name, |step| attempt(step, run, life, takes)).await
}

fn task(place: &str, status: i32) -> SubmitWith {
    let spec = TaskSpec {
        command: vec!["sim".into(), "300".into(), status.to_string()],
        env: vec![EnvVar { name: SUBMITTED_BY.into(), value: place.into() }],
        resources: Some(Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 }),
        ..TaskSpec::default()
    };
    SubmitWith { spec: Some(spec), ..SubmitWith::default() }
}

/// Performs the operation at a place, which is the run's id and the operation's number.
async fn perform(run: &Run, life: &Life, op: &Op, place: &str) -> Result<Came, Stop> {
    Ok(match op {
        Op::Step(takes) => Came::Steps(vec![step(run, life, "effect", *takes).await?]),
        Op::Steps(count) => {
            let steps = join_all((0..*count).map(|at| step(run, life, "effect", at * 200))).await;
            Came::Steps(steps.into_iter().collect::<Result<_, _>>()?)
        }
        Op::Fail(is_final) => {
            let fails = |step: Step| std::future::ready(Err::<(), _>(Refused((*is_final, step.attempt))));
            let step = run.step("fail", fails).retry_if(|error| !error.0.0).attempts(3);
            step.backoff(millis(400), millis(1_000)).await.map(|()| Came::Done)?
        }
        Op::Hang => {
            let hangs =
                |step: Step| async move { if step.attempt == 1 { pending().await } else { Ok::<_, String>(()) } };
            run.step("hang", hangs).timeout(millis(700)).await.map(|()| Came::Done)?
        }
        Op::Poison => {
            let kills = |_| async {
                sleep(millis(400)).await;
                life.poison_by(run.id());
                pending::<Result<(), String>>().await
            };
            run.step("poison", kills).await.map(|()| Came::Done)?
        }
        Op::Put => run.put(format!("/workflows/{place}"), "").await.map(|_| Came::Done)?,
        Op::Count => run.put(SHARED_KEY, "").await.map(|_| Came::Done)?,
        Op::Scratch => {
            let key = format!("/workflows-scratch/{place}");
            let put = Request::RequestPut(PutRequest { key: key.clone().into(), ..PutRequest::default() });
            let (compare, success) =
                (vec![is_created_at(key.clone().into(), 0)], vec![RequestOp { request: Some(put) }]);
            let is_once =
                run.txn(TxnRequest { compare, success, failure: Vec::new() }).await? && run.delete(key).await?;
            if is_once { Came::Done } else { Came::Failed("a change was applied twice".into()) }
        }
        Op::Draw => Came::Drawn(run.random(), run.now().0),
        Op::Sleep(span) => {
            life.begin_sleep(place, *span);
            run.sleep(millis(*span)).await?;
            life.end_sleep(place);
            Came::Done
        }
        Op::Race(span) => tokio::select! {
            biased;
            value = run.signal("more") => Came::Signal(value?),
            slept = run.sleep(millis(*span)) => slept.map(|()| Came::Done)?,
        },
        Op::LateRace => {
            let (more, other) = (run.signal::<u64>("more"), run.signal::<u64>("other"));
            run.sleep(millis(4_000)).await?;
            let timeout = run.sleep(millis(500));
            let mut calls: Vec<BoxFuture<'_, _>> = vec![
                Box::pin(async { more.await.map(Came::Signal) }),
                Box::pin(async { other.await.map(|_| Came::OtherSignal) }),
                Box::pin(async { timeout.await.map(|()| Came::Done) }),
            ];
            calls.rotate_left(life.poll_order);
            futures_util::future::select_all(calls).await.0?
        }
        Op::Forever => {
            let _early = run.signal::<()>("never awaited");
            let (one, other) = tokio::join!(run.signal::<()>("never"), run.signal::<()>("neither"));
            one.and(other).map(|()| Came::Done)?
        }
        Op::Child(ops) => {
            let ended = run.run::<()>(NAME, place, &Input { ops: ops.clone(), done: 0 }).await;
            life.child_has_returned(place);
            ended.map(|()| Came::Done)?
        }
        Op::AbandonChild => tokio::select! {
            biased;
            ended = run.run::<()>(NAP, place, &()) => ended.map(|()| Came::Done)?,
            slept = run.sleep(millis(300)) => slept.map(|()| Came::Done)?,
        },
        Op::Helper => {
            run.start(HELPER, place, &()).await?;
            match run.send(HELPER, place, "go", &()).await {
                Err(Stop::Failed(why)) if why.ends_with("has ended") => Came::Done,
                sent => sent.map(|()| Came::Done)?,
            }
        }
        Op::Submit => run.submit(task(place, 0)).await.map(|_| Came::Done)?,
        Op::TasksOverQuota(status) => {
            let submit = |at| {
                let mut it = task(&format!("{place}.{at}"), *status);
                it.spec.iter_mut().for_each(|spec| spec.name = format!("{CRAMPED}:"));
                run.task(it)
            };
            let ended: Result<Vec<_>, _> = join_all((0..3).map(submit)).await.into_iter().collect();
            Came::Task(ended?[2].exit_code)
        }
        Op::Task(status) => Came::Task(run.task(task(place, *status)).await?.exit_code),
        Op::Close => {
            // A loop of `select!` may leave such a call behind.
            let _open = run.signal::<u64>("more");
            life.close_signals(run.id(), run.close_signals("more").await?);
            Came::Done
        }
        Op::Restart(_) => Came::Done,
    })
}

/// Whether the error is final, and the attempt's number.
struct Refused((bool, u32));

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "attempt {}", self.0.1)
    }
}

/// Whether this is a valid outcome of the operation, apart from cancellations.
pub(crate) fn may_come(op: &Op, came: &Came, features: Features) -> bool {
    match (op, came) {
        (Op::Step(_) | Op::Steps(_), Came::Steps(_)) | (Op::Draw, Came::Drawn(..)) => true,
        (Op::Fail(is_final), Came::Failed(why)) => why == if *is_final { "attempt 1" } else { "attempt 3" },
        (Op::Race(_) | Op::LateRace, Came::Signal(_)) | (Op::LateRace, Came::OtherSignal) => true,
        // A task that is lost again and again has no status.
        (Op::Task(status) | Op::TasksOverQuota(status), Came::Task(code)) => code.is_none_or(|code| code == *status),
        // Older formats cannot make a run wait.
        (Op::Count, Came::Failed(why)) => !features.is_modern && *why == KvReject::NoSpace.to_string(),
        (Op::Step(_) | Op::Steps(_) | Op::Draw | Op::Fail(_) | Op::Poison | Op::Forever, _) => false,
        (Op::Task(_) | Op::TasksOverQuota(_), _) => false,
        (_, came) => *came == Came::Done,
    }
}

/// Runs a program. The second version begins with a step that the first lacks, so neither replays the other's journal.
pub(super) fn work(run: Run, input: Input, life: Arc<Life>, version: u32) -> BoxFuture<'static, Result<(), Stop>> {
    Box::pin(async move {
        let ended = async {
            life.begin_run(run.id());
            if version > 1 {
                step(&run, &life, "greet", 0).await?;
            }
            for (number, op) in input.ops.iter().enumerate().skip(input.done) {
                let place = format!("{}.{number}", run.id());
                life.begin_operation(run.id(), op);
                let came = match perform(&run, &life, op, &place).await {
                    Err(Stop::Failed(why)) => Came::Failed(why),
                    done => done.unwrap_or(Came::Cancelled),
                };
                life.end_operation(run.id(), number, op, &came);
                let rest = || Input { ops: input.ops.clone(), done: number + 1 };
                match op {
                    _ if came == Came::Cancelled => return Err(Stop::Cancelled),
                    Op::Restart(true) => return Err(run.restart_on_newest(&rest())),
                    Op::Restart(false) => return Err(run.restart(&rest())),
                    _ => {}
                }
            }
            Ok(())
        };
        let ended = ended.await;
        if ended == Err(Stop::Cancelled) {
            life.begin_operation(run.id(), &Op::Step(500));
            step(&run, &life, "compensate", 500).await?;
        }
        if !matches!(ended, Err(Stop::Restart(_))) {
            life.end_run(run.id());
        }
        ended
    })
}

/// Waits a little for a signal. The cluster limits how many of these are under way.
pub(super) async fn help(run: Run, life: Arc<Life>) -> Result<(), Stop> {
    life.begin_helper(run.id());
    tokio::select! {
        biased;
        go = run.signal::<()>("go") => go?,
        slept = run.sleep(millis(1_000)) => slept?,
    }
    run.sleep(millis(1_500)).await?;
    life.end_helper(run.id());
    Ok(())
}

/// Requests actions for which its host's user lacks permission.
pub(super) async fn intrude(run: Run, (): ()) -> Result<(), Stop> {
    let (child, started, put) =
        tokio::join!(run.run::<()>(VAULT, "child", &()), run.start(VAULT, "started", &()), run.put("/vault", ""));
    child.and(started).and(put.map(drop))
}
