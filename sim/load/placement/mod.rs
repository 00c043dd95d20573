//! Load: tasks with priorities, rules and groups, which compete for the GPUs of the workers. Once all is healed,
//! `exercise` checks preemption, starvation, the groups of jobs and a rebalance. `oracle/placement` judges the rest.

mod exercise;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::TaskId;
use cairn_model::io::RngStream;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    Affinity, Counted, EnvVar, Group, LabelMatch, Preference, Resources, Scheduling, SubmitWith, TaskOptions, TaskSpec,
};
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;

use super::Load;
use super::services::specs::MANY;
use super::tasks::{Heard, MARK, Submission, Submissions};
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::oracle::jobs::Patience;
use crate::oracle::placement::{GPU, GPUS, HIGHEST, ZONE, ZONES};
use crate::oracle::recovery::TASKS_MAX;
use crate::oracle::{outcomes, placement};
use crate::run::{Run, Verdict};

/// The upper halves of the marks of the load's tasks, and of those of the exercises.
const SUBMITTER: u64 = 500;
const EXERCISER: u64 = 501;
/// The most tasks that a run submits during its faults.
const SUBMITTED_MAX: u64 = 30;

pub(super) struct Placement;

#[async_trait(?Send)]
impl Load for Placement {
    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_placement {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut submitter, mut rng) = (Submitter::new(run, client, SUBMITTER), run.rng("placement"));
        let members = (run.cluster.plan.nodes + run.cluster.plan.workers) as u64;
        run.background.start(&node, |goes_on| async move {
            while goes_on() && submitter.count < SUBMITTED_MAX {
                submitter.client.pause(Duration::from_millis(rng.range(1, 2_000))).await;
                let mut rules = draw(&mut rng, members);
                let size = if rng.chance(200) { rng.range(2, 4) as u32 } else { 1 };
                rules.group = (size > 1).then(|| Group { name: format!("group-{}", submitter.count), size });
                for _ in 0..size {
                    let (millis, no_rerun) = (*rng.pick(&[300, 4_000, 12_000]), rng.chance(100));
                    let disconnect_ms = *rng.pick(&[0, 0, 3_000, 20_000]);
                    // It must be able to outlive its worker's lease.
                    let millis = millis + disconnect_ms;
                    let options = TaskOptions {
                        scheduling: Some(rules.clone()),
                        no_rerun,
                        disconnect_ms,
                        ..TaskOptions::default()
                    };
                    if let Ok(id) = submitter.submit(millis, options).await {
                        submitter.client.explain_task(By::Id(id.0)).await.ok();
                    }
                }
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_placement {
            return Ok(());
        }
        let ((client, node), cluster) = (run.client(EXERCISE_TIMEOUT), run.cluster.clone());
        let (mut submitter, rng) = (Submitter::new(run, client, EXERCISER), run.rng("exercises of placement"));
        let checked = async move {
            end_all(&submitter.client).await?;
            exercise::run(&mut submitter, &cluster, rng).await?;
            let tasks = outcomes::all(&submitter.client).await.map_err(|error| error.to_string())?;
            placement::check(&tasks, &cluster.watch.violations);
            Ok(())
        };
        run.ask(node.spawn(checked)).await
    }
}

fn gpus(count: u32) -> Vec<Counted> {
    vec![Counted { name: GPU.into(), count }]
}

/// The tasks compete only for GPUs, so those of other loads are never victims.
fn draw(rng: &mut RngStream, members: u64) -> Scheduling {
    let zone = |rng: &mut RngStream| LabelMatch {
        label: ZONE.into(),
        values: vec![(*rng.pick(&ZONES)).into()],
        is_negated: rng.chance(500),
    };
    let mut rules = Scheduling {
        strategy: rng.range(0, 4) as i32,
        priority: HIGHEST - rng.range(0, 4) as i32,
        resources: gpus(rng.range(1, u64::from(GPUS) + 1) as u32),
        ..Scheduling::default()
    };
    match rng.range(0, 8) {
        0 | 1 => rules.worker = rng.range(1, members + 1),
        2 | 3 => rules.constraints.push(zone(rng)),
        4 => rules.preferences.push(Preference { condition: Some(zone(rng)), weight: 50 }),
        5 | 6 => rules.affinities.push(Affinity {
            job: MANY.into(),
            by: (*rng.pick(&["", ZONE])).into(),
            is_anti: rng.chance(500),
            weight: *rng.pick(&[0, 10]),
        }),
        _ => {}
    }
    rules
}

/// Whether some cluster never has a place for a task.
fn may_wait_forever(rules: &Scheduling) -> bool {
    let is_bound = rules.affinities.iter().any(Affinity::is_required);
    is_bound || rules.worker > 0 || !rules.constraints.is_empty() || rules.group.is_some()
}

/// Waits until the load's tasks have ended. Those that may never start are stopped.
async fn end_all(client: &Client) -> Result<(), String> {
    let patience = Patience::begin(TASKS_MAX);
    loop {
        let mut last = String::from("nobody answered");
        if let Ok(tasks) = outcomes::all(client).await {
            let live = tasks.iter().filter(|task| !task::is_ended(task));
            let live: Vec<_> = live.filter_map(|task| Some((task, placement::rules(task)?))).collect();
            let Some((first, _)) = live.first() else { return Ok(()) };
            last = format!("{first:?}");
            for (task, _) in live.iter().filter(|(_, rules)| may_wait_forever(rules)) {
                client.stop_task(TaskId(task.id)).await.ok();
            }
        }
        patience.pause(&format!("a task with rules did not end ({last})")).await?;
    }
}

struct Submitter {
    client: Client,
    submissions: Submissions,
    id: u64,
    count: u64,
}

impl Submitter {
    fn new(run: &Run, client: Client, id: u64) -> Self {
        Self { client, submissions: run.loads.get::<Submissions>().clone(), id, count: 0 }
    }

    /// Submits a task that reserves only what its options say, and notes it for `oracle/outcomes`.
    async fn submit(&mut self, millis: u64, options: TaskOptions) -> Result<TaskId, ClientError> {
        self.count += 1;
        let mark = self.id << 32 | self.count;
        let spec = TaskSpec {
            command: ["sim".into(), millis.to_string(), "0".into()].into(),
            env: vec![EnvVar { name: MARK.into(), value: mark.to_string() }],
            resources: Some(Resources::default()),
            kill_grace_ms: 500,
            ..TaskSpec::default()
        };
        let stopped = self.id == EXERCISER || options.scheduling.as_ref().is_some_and(may_wait_forever);
        let submission = SubmitWith { spec: Some(spec.clone()), options: Some(options), ..SubmitWith::default() };
        self.submissions.note(mark, Submission { spec: spec.clone(), heard: Heard::Unknown, stopped });
        let reply = self.client.submit_with(submission).await.map(|reply| TaskId(reply.id));
        let heard = match &reply {
            Ok(id) => Heard::Taken(*id),
            Err(ClientError::Unknown(_)) => Heard::Unknown,
            Err(_) => Heard::NotDone,
        };
        self.submissions.note(mark, Submission { spec, heard, stopped });
        reply
    }
}
