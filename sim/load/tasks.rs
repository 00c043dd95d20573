//! Load: clients that submit and stop tasks. `oracle/outcomes` says how each must end.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::io::RngStream;
use cairn_model::proto::v1::{EnvVar, Resources, TaskSpec};
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::host::world::World;
use crate::oracle::formats::Formats;
use crate::oracle::outcomes;
use crate::oracle::recovery::TASKS_MAX;
use crate::plan::fault::Fault;
use crate::run::{Run, Verdict};

/// The environment variable that identifies a task's submission.
pub const MARK: &str = "MARK";

/// The outcome of a submission, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// This task was created.
    Taken(TaskId),
    /// No task was created.
    NotDone,
    /// A task may have been created.
    Unknown,
}

/// A task that a client submitted.
#[derive(Clone, Debug)]
pub struct Submission {
    /// The submitted spec.
    pub spec: TaskSpec,
    /// The outcome that the client saw.
    pub heard: Heard,
    /// The client chose to stop the task at some time.
    pub stopped: bool,
}

/// Every submission of a run, by its mark.
#[derive(Clone, Default)]
pub struct Submissions(Arc<Mutex<BTreeMap<u64, Submission>>>);

#[async_trait(?Send)]
impl Load for Submissions {
    fn start(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        for id in 1..=plan.submitters as u64 {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let rng = run.rng(&format!("submitter {id}"));
            let what = (plan.tasks, plan.stubborn_permille, plan.brief_permille);
            let (submissions, world) = (self.clone(), run.cluster.world.clone());
            run.foreground.start(&node, move |goes_on| async move {
                submit(client, id, what, rng, &*goes_on, &submissions, &world).await;
            });
        }
    }

    /// Checks that every accepted task ends, with its program's outcome.
    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        let cluster = &run.cluster;
        if cluster.plan.submitters == 0 {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let (watch, ledger, submissions) = (cluster.watch.clone(), cluster.world.ledger.clone(), self.clone());
        let newest = watch.state().oracles.get::<Formats>().newest_since();
        let known = (cluster.plan.is_undisturbed(), newest.map(|(since, _)| since));
        let lost = cluster.condemned().into_iter().map(|member| member.id);
        let tidied = cluster.plan.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Tidy { node } => cluster.members[*node].id(),
            _ => None,
        });
        let gone: Vec<NodeId> = lost.chain(tidied).collect();
        let patience = TASKS_MAX + outcomes::work(self);
        let ended = node.spawn(async move {
            let tasks = outcomes::all_ended(&client, patience).await;
            let tasks = tasks.map_err(|live| format!("a task did not end within {patience:?}: {live}"))?;
            outcomes::check(&submissions, &tasks, known, &ledger, &watch.violations);
            outcomes::check_output(&client, &tasks, &gone, &ledger, &watch.violations).await;
            Ok(())
        });
        run.ask(ended).await
    }
}

impl Submissions {
    pub(super) fn note(&self, mark: u64, submission: Submission) {
        self.0.lock().unwrap().insert(mark, submission);
    }

    /// All submissions, by mark.
    pub fn all(&self) -> BTreeMap<u64, Submission> {
        self.0.lock().unwrap().clone()
    }
}

fn draw_spec(rng: &mut RngStream, mark: u64, (stubborn_permille, brief_permille): (u64, u64)) -> TaskSpec {
    // Ignoring the kill signal matters only for a long-running program.
    let lengths: &[u64] = if stubborn_permille > 500 { &[3_000, 40_000] } else { &[50, 500, 3_000, 15_000, 40_000] };
    let millis = *rng.pick(lengths);
    let millis = rng.range(millis / 2, millis);
    let code = u64::from(rng.chance(300));
    // A task that fails at once is reassigned in quick succession.
    let is_brief = brief_permille > 0 && rng.chance(brief_permille);
    let (millis, code) = if is_brief { (rng.range(1, 60), 1) } else { (millis, code) };
    let mut command = vec!["sim".to_string(), millis.to_string(), code.to_string()];
    if rng.chance(stubborn_permille) {
        command.push("stubborn".into());
    }
    if rng.chance(30) {
        command[0] = "no-such-program".into();
    }
    TaskSpec {
        command,
        env: vec![EnvVar { name: MARK.into(), value: mark.to_string() }],
        resources: Some(Resources {
            cpu_milli: rng.range(100, 700),
            memory_bytes: rng.range(1, 400) << 20,
            disk_bytes: 0,
        }),
        timeout_ms: if rng.chance(200) { rng.range(100, 5_000) } else { 0 },
        retries: if is_brief { rng.range(2, 6) as u32 } else { rng.range(0, 3) as u32 },
        kill_grace_ms: rng.range(100, 3_000),
        ..TaskSpec::default()
    }
}

/// Submits simulated programs as tasks while `goes_on` returns true, and stops some of them.
async fn submit(
    client: Client,
    id: u64,
    (count, stubborn_permille, brief_permille): (u64, u64, u64),
    rng: RngStream,
    goes_on: &(dyn Fn() -> bool + Sync),
    submissions: &Submissions,
    world: &World,
) {
    let submitter = Submitter {
        id,
        goes_on: &|number| number < count && goes_on(),
        draw: &|rng, mark| draw_spec(rng, mark, (stubborn_permille, brief_permille)),
        tell: &|what| world.trace.event(what),
        stopped: &|task| world.ledger.stop(task),
    };
    submit_each(&client, submitter, rng, submissions).await;
}

/// The configuration of a client that submits tasks.
pub struct Submitter<'a> {
    /// Unique in a run.
    pub id: u64,
    /// Whether to submit the task with this sequence number.
    pub goes_on: &'a (dyn Fn(u64) -> bool + Sync),
    /// Draws the task of a mark.
    pub draw: &'a (dyn Fn(&mut RngStream, u64) -> TaskSpec + Sync),
    /// Logs each action.
    pub tell: &'a (dyn Fn(fmt::Arguments<'_>) + Sync),
    /// Called for each task whose stop request was acknowledged.
    pub stopped: &'a (dyn Fn(TaskId) + Sync),
}

/// Submits tasks, and stops some of them.
pub async fn submit_each(client: &Client, submitter: Submitter<'_>, mut rng: RngStream, submissions: &Submissions) {
    let Submitter { id, goes_on, draw, tell, stopped: is_stopped } = submitter;
    for number in (0..).take_while(|number| goes_on(*number)) {
        client.pause(Duration::from_millis(rng.range(1, 4_000))).await;
        let mark = id << 32 | number;
        let spec = draw(&mut rng, mark);
        let heard = match client.submit_task(spec.clone()).await {
            Ok(reply) => Heard::Taken(TaskId(reply.id)),
            Err(ClientError::Unavailable(_)) => Heard::NotDone,
            Err(_) => Heard::Unknown,
        };
        tell(format_args!("client {id} submits {mark}: {heard:?}"));
        let stopped = rng.chance(150);
        submissions.note(mark, Submission { spec, heard, stopped });
        if let (Heard::Taken(task), true) = (heard, stopped) {
            client.pause(Duration::from_millis(rng.range(1, 5_000))).await;
            let phase = client.stop_task(task).await;
            if phase.is_ok() {
                is_stopped(task);
            }
            tell(format_args!("client {id} stops task {task}: {phase:?}"));
        }
    }
}
