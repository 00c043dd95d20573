//! Load: short runs with a short retention. A schedule starts some. An operator starts others again and again under the
//! same ids, and deletes some of those at any moment. `oracle/chores` checks them.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::io::RngStream;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{ConfigureWorkflow, DeleteRun, JobSpec, JobStep, StartRun, StepWorkflow};
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::workflow::{self, Step, Stop};

use crate::cluster::CLIENT_TIMEOUT;
use crate::host::timer::sleep;
use crate::oracle::Violations;
use crate::oracle::chores::{CHORE, Chores, RETENTION};
use crate::run::Run;

/// The id that only the retention frees, and the one that the operator deletes.
const KEPT: &str = "kept";
const DELETED: &str = "deleted";

/// The handler.
pub(super) async fn work(run: workflow::Run, chores: Arc<Chores>) -> Result<(), Stop> {
    let attempt = async |step: Step| {
        sleep(Duration::from_millis(300)).await;
        chores.executed(run.id(), step.key);
        Ok::<_, String>(())
    };
    run.step("chore", attempt).await
}

/// Starts the operator.
pub(super) fn start(run: &Run, chores: Arc<Chores>) {
    let (client, node) = run.client(CLIENT_TIMEOUT);
    let (mut rng, watch) = (run.rng("chores"), run.cluster.watch.clone());
    run.background.start(&node, |goes_on| async move {
        let mut is_set_up = false;
        while goes_on() {
            match is_set_up {
                true => act(&client, &mut rng, &chores, &watch.violations).await,
                false => is_set_up = set_up(&client).await.is_ok(),
            }
            client.pause(Duration::from_millis(rng.range(1, 2_000))).await;
        }
    });
}

async fn set_up(client: &Client) -> Result<(), ClientError> {
    let retention_ms = Some(RETENTION.as_millis() as u64);
    client.configure_workflow(ConfigureWorkflow { workflow: CHORE.into(), max_runs: None, retention_ms }).await?;
    let workflow = Some(StepWorkflow { name: CHORE.into(), input: "null".into() });
    let steps = vec![JobStep { workflow, ..JobStep::default() }];
    let spec = JobSpec { name: CHORE.into(), schedule: "@every 5s".into(), steps, ..JobSpec::default() };
    client.put_job(spec, None).await.map(drop)
}

async fn act(client: &Client, rng: &mut RngStream, chores: &Chores, violations: &Violations) {
    let id = *rng.pick(&[KEPT, DELETED]);
    let started = client.change_run(CHORE, id, Change::Start(StartRun { input: "null".into() })).await;
    chores.started(id, &started);
    if id == DELETED {
        client.pause(Duration::from_millis(rng.range(0, 800))).await;
        drop(client.change_run(CHORE, id, Change::Delete(DeleteRun {})).await);
    } else if let Some(run) = client.get_run(CHORE, id, 0).await.ok().and_then(|found| found.run) {
        chores.saw_kept(run, violations);
    }
}
