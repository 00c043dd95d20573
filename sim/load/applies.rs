//! Load and oracle: two pipelines apply one folder, with the commands of `cairn apply`.
//!
//! Each writes its deploy's number into the folder's two jobs. So no job may go back to a lower number, and a deploy
//! that has succeeded has changed both. After healing, the leader must find the result of every deploy of a job.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::RngStream;
use cairn_model::proto::v1::change_deploy::Change;
use cairn_model::proto::v1::{BeginDeploy, DeployState, JobSpec, JobStep, ListDeploys, Service, TaskSpec};
use cairn_model::rules::deploy::end;
use cairn_model::rules::namespace::DEFAULT;
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::http::is_planned;
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::oracle::Violations;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{Run, Verdict};

const JOBS: [&str; 2] = ["applied-a", "applied-b"];
const APPLIES_MAX: u64 = 6;

pub(super) struct Applies;

async fn apply(client: &Client, rng: &mut RngStream, violations: &Violations) -> Result<(), ClientError> {
    let mut pause = || client.pause(Duration::from_millis(rng.range(0, 1_500)));
    let begin = BeginDeploy { namespace: DEFAULT.into(), folder: "folder".into(), ..BeginDeploy::default() };
    let id = client.change_deploy(Change::Begin(begin)).await?.id;
    pause().await;
    client.change_deploy(Change::Proceed(id.clone())).await?;
    for name in JOBS {
        pause().await;
        let task = TaskSpec { command: vec!["sim".into(), id.clone()], ..TaskSpec::default() };
        let steps = vec![JobStep { task: Some(task), ..JobStep::default() }];
        let spec = JobSpec { name: name.into(), steps, service: Some(Service::default()), ..JobSpec::default() };
        client.put_job_within(spec, None, &id).await?;
    }
    let state = client.change_deploy(Change::End(end(&id, DeployState::Succeeded, ""))).await?.state();
    for name in JOBS {
        let mut versions = client.get_job(name).await?.versions;
        versions.sort_by_key(|it| it.version);
        let tasks = versions.iter().flat_map(|it| &it.spec).flat_map(|spec| &spec.steps[0].task);
        let numbers = Vec::from_iter(tasks.filter_map(|task| task.command[1].parse::<u64>().ok()));
        if !numbers.is_sorted() || numbers.last() < id.parse().ok().as_ref() {
            let detail = format!("{name} has those of {numbers:?}, and deploy {id} is {}", state.name());
            violations.add("an older deploy never undoes a newer one", detail);
        }
    }
    Ok(())
}

#[async_trait(?Send)]
impl Load for Applies {
    fn start(self: Arc<Self>, run: &Run) {
        for name in ["apply 1", "apply 2"].into_iter().filter(|_| is_planned(run)) {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let (cluster, mut rng) = (run.cluster.clone(), run.rng(name));
            run.background.start(&node, |goes_on| async move {
                for _ in (0..APPLIES_MAX).take_while(|_| goes_on()) {
                    let outcome = apply(&client, &mut rng, &cluster.watch.violations).await;
                    cluster.world.trace.event(format_args!("{name} ends: {outcome:?}"));
                    client.pause(Duration::from_millis(rng.range(0, 4_000))).await;
                }
            });
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_planned(run) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let ended = async move {
            let patience = Patience::begin(RECOVERY_MAX * 2);
            loop {
                let deploys = client.list_deploys(ListDeploys { id: String::new(), limit: 500 }).await;
                if deploys.is_ok_and(|all| all.iter().all(|it| it.change.is_none() || it.state().is_final())) {
                    return Ok(());
                }
                patience.pause("a job's deploy gets no result").await?;
            }
        };
        run.ask(node.spawn(ended)).await
    }
}
