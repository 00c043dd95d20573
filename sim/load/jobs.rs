//! Load: in some runs, a client that puts jobs scheduled every minute or hour, and one-off jobs with dependent steps.
//! `oracle/jobs` checks their runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::RngStream;
use cairn_model::limits::CONTROL_PERIOD;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{EnvVar, JobSpec, JobStep, Resources, TaskSpec};
use cairn_sdk::client::Client;
use futures_util::future::join_all;

use super::Load;
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::oracle::jobs;
use crate::oracle::served::UNTRIGGERED;
use crate::plan::draws::Extra;
use crate::plan::fault::Class;
use crate::run::{Run, Verdict};

/// The load; the flag is set if its client was started.
#[derive(Default)]
pub struct Jobs(AtomicBool);

#[async_trait(?Send)]
impl Load for Jobs {
    fn start(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        if plan.submitters == 0 || !(plan.has_schedule || run.has(Extra::Jobs)) {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut rng, world) = (run.rng("what jobs do"), run.cluster.world.clone());
        run.background.start(&node, |goes_on| async move {
            let mut has_sparse = false;
            while goes_on() {
                if !has_sparse {
                    let spec = JobSpec { skip_missed: false, ..scheduled(&mut rng, jobs::SPARSE, "*/3 * * * *") };
                    has_sparse = client.put_job(spec, Some(0)).await.is_ok();
                }
                let spec = match rng.range(0, 13) {
                    0..2 => scheduled(&mut rng, "minute", "* * * * *"),
                    2 => {
                        change_while_due(&client, &mut rng).await;
                        scheduled(&mut rng, "minute", "* * * * *")
                    }
                    3..5 => scheduled(&mut rng, "hour", "0 * * * *"),
                    5..8 => often(&client, &mut rng).await,
                    _ => in_steps(&mut rng),
                };
                // The put is rejected while members run an older version, and while a run of the job is in progress.
                let put = client.put_job(spec.clone(), None).await;
                world.trace.event(format_args!("job {} is put: {put:?}", spec.name));
                client.pause(Duration::from_millis(rng.range(1, 8_000))).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let watch = run.cluster.watch.clone();
        let plan = &run.cluster.plan;
        // Scheduled times are skipped by a clock jump, or by an outage longer than the schedule's period.
        let misses_none = plan.has_schedule && plan.faults.iter().all(|(_, fault)| fault.class() != Class::Clock);
        run.ask(node.spawn(async move { jobs::check(&client, misses_none, &watch.violations).await })).await
    }
}

fn task(rng: &mut RngStream) -> Option<TaskSpec> {
    let command = ["sim".to_owned(), rng.range(10, 3_000).to_string(), u64::from(rng.chance(300)).to_string()];
    let resources = Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 };
    Some(TaskSpec { command: command.into(), resources: Some(resources), ..TaskSpec::default() })
}

fn scheduled(rng: &mut RngStream, name: &str, schedule: &str) -> JobSpec {
    let env = Vec::from_iter((name != "hour").then(|| EnvVar { name: UNTRIGGERED.into(), value: name.into() }));
    let steps = vec![JobStep { task: task(rng).map(|task| TaskSpec { env, ..task }), ..JobStep::default() }];
    let skip_missed = rng.chance(300);
    JobSpec { name: name.into(), schedule: schedule.into(), overlap: true, skip_missed, steps, ..JobSpec::default() }
}

/// Waits for the next scheduled time of the job of every minute, and puts new versions for as long as the leader may take to notice it.
async fn change_while_due(client: &Client, rng: &mut RngStream) {
    const PUTS: u32 = 20;
    let _ = client.put_job(scheduled(rng, "minute", "* * * * *"), None).await;
    if let Ok(Some(job)) = client.get_job("minute").await.map(|reply| reply.job) {
        client.pause(Duration::from_millis(60_000 - job.updated_ms % 60_000)).await;
        let puts = (0..PUTS).map(|at| {
            let spec = scheduled(rng, "minute", "* * * * *");
            async move {
                client.pause(CONTROL_PERIOD * at / PUTS).await;
                client.put_job(spec, None).await
            }
        });
        join_all(puts).await;
    }
}

/// Sends a control command for a schedule, and returns a version of a job that runs every few seconds. Some versions
/// fit on no worker.
async fn often(client: &Client, rng: &mut RngStream) -> JobSpec {
    let (name, verb) =
        *rng.pick(&[("hour", Verb::Trigger), ("often", Verb::Pause), ("often", Verb::Resume), ("often", Verb::Resume)]);
    let _ = client.control_job(name, verb).await;
    let mut spec = JobSpec { overlap: false, ..scheduled(rng, "often", "@every 4s") };
    spec.steps[0].task.get_or_insert_default().features.extend(rng.chance(400).then(|| "mistyped".into()));
    spec
}

fn in_steps(rng: &mut RngStream) -> JobSpec {
    let mut steps: Vec<JobStep> = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let after: Vec<String> = steps.iter().filter(|_| rng.chance(500)).map(|before| before.name.clone()).collect();
        let when_failed = !after.is_empty() && rng.chance(300);
        steps.push(JobStep { name: name.into(), task: task(rng), after, when_failed, ..JobStep::default() });
    }
    JobSpec { name: format!("steps-{}", rng.pick(&["x", "y"])), steps, ..JobSpec::default() }
}
