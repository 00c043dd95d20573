//! Load: in some runs, a client that has jobs run every minute and every hour, and others once, in steps that depend on each other. `oracle/jobs` says
//! what must be true of their runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::Load;
use crate::client::Client;
use crate::io::RngStream;
use crate::limits::CONTROL_PERIOD;
use crate::proto::v1::{JobSpec, JobStep, Resources, TaskSpec};
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::oracle::jobs;
use crate::sim::run::{Run, Verdict};

/// The client, and whether there is one.
#[derive(Default)]
pub struct Jobs(AtomicBool);

#[async_trait(?Send)]
impl Load for Jobs {
    fn start(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.submitters == 0 || !run.rng("jobs").chance(250) {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut rng, world) = (run.rng("what jobs do"), run.cluster.world.clone());
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                let spec = match rng.range(0, 10) {
                    0..2 => scheduled(&mut rng, "minute", "* * * * *"),
                    2 => {
                        change_while_due(&client, &mut rng).await;
                        scheduled(&mut rng, "minute", "* * * * *")
                    }
                    3..5 => scheduled(&mut rng, "hour", "0 * * * *"),
                    _ => in_steps(&mut rng),
                };
                // While members of an older version are there, it is refused, and while a run of it is under way.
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
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let watch = run.cluster.watch.clone();
        run.ask(node.spawn(async move { jobs::check(&client, &watch.violations).await })).await
    }
}

fn task(rng: &mut RngStream) -> Option<TaskSpec> {
    let command = ["sim".to_owned(), rng.range(10, 3_000).to_string(), u64::from(rng.chance(300)).to_string()];
    let resources = Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 };
    Some(TaskSpec { command: command.into(), resources: Some(resources), ..TaskSpec::default() })
}

fn scheduled(rng: &mut RngStream, name: &str, schedule: &str) -> JobSpec {
    let steps = vec![JobStep { task: task(rng), ..JobStep::default() }];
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

fn in_steps(rng: &mut RngStream) -> JobSpec {
    let mut steps: Vec<JobStep> = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let after: Vec<String> = steps.iter().filter(|_| rng.chance(500)).map(|before| before.name.clone()).collect();
        let when_failed = !after.is_empty() && rng.chance(300);
        steps.push(JobStep { name: name.into(), task: task(rng), after, when_failed, ..JobStep::default() });
    }
    JobSpec { name: format!("steps-{}", rng.pick(&["x", "y"])), steps, ..JobSpec::default() }
}
