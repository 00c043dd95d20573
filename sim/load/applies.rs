//! Load and oracle: two pipelines run `cairn apply` on one folder at about the same times, and some runs are killed.
//!
//! Each writes its own mark into the folder's jobs. No job may go back to the mark of an older deploy, and a deploy that has
//! succeeded has changed all its jobs. After healing, one more apply must succeed, and the leader must find the result of
//! every deploy of a job.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::proto::v1::{DeployState, ListDeploys};
use cairn_model::rules::format;
use cairn_operate::apply::{Files, Request};
use cairn_operate::{Failure, Workstation as _};
use cairn_sdk::client::{Client, ClientError};
use madsim::time::TimeHandle;

use super::Load;
use super::http::is_planned;
use crate::cluster::{CLIENT_TIMEOUT, EXERCISE_TIMEOUT};
use crate::host::timer::{sleep, timeout};
use crate::host::workstation::{SimWorkstation, draw_kill_time, locally};
use crate::oracle::Violations;
use crate::oracle::jobs::Patience;
use crate::oracle::recovery::RECOVERY_MAX;
use crate::run::{GoesOn, Run, Verdict};

/// Each needs the one before it. Some commits lack the last, which is then pruned.
const JOBS: [&str; 3] = ["applied-a", "applied-b", "applied-c"];
const APPLIES_MAX: u64 = 6;
/// Both pipelines start shortly after the multiples of this.
const PERIOD_MS: u64 = 4_000;
const IN_ORDER: &str = "an older deploy never undoes a newer one";

pub(super) struct Applies;

/// A version of the folder.
struct Commit {
    mark: String,
    jobs: &'static [&'static str],
}

impl Commit {
    /// Returns its deploy if that has succeeded, and otherwise why it has not.
    async fn apply(&self, client: &Client, workstation: &SimWorkstation) -> Result<Option<String>, Failure> {
        let mut files = Files::new();
        for (at, name) in self.jobs.iter().enumerate() {
            let (mark, needs) = (&self.mark, &JOBS[at.saturating_sub(1)..at]);
            let text =
                format!("name = '{name}'\nrun = 'always'\ncount = 0\ncommand = ['sim', '{mark}']\nneeds = {needs:?}");
            files.insert(name.to_string(), (name.into(), workstation.parse_job(&text, Path::new(name))?));
        }
        let request = Request {
            name: "folder".into(),
            is_named: true,
            prunes: true,
            adopts: false,
            unread: Default::default(),
            note: self.mark.clone(),
            workstation,
        };
        let deployed = request.run(client, workstation, files, std::future::pending()).await?;
        let applied = deployed.result?;
        if deployed.is_superseded || applied.state() != DeployState::Succeeded {
            return Err(Failure::Refused(format!("{:?}", applied.results)));
        }
        Ok(deployed.deploy)
    }

    /// `succeeded` is this commit's deploy, if that has succeeded.
    async fn check(
        &self,
        client: &Client,
        succeeded: Option<&str>,
        violations: &Violations,
    ) -> Result<(), ClientError> {
        let own = succeeded.and_then(|id| id.parse::<u64>().ok());
        for name in JOBS {
            let reply = client.get_job(name).await?;
            let deploys =
                client.in_namespace("default").list_deploys(ListDeploys { id: String::new(), limit: 500 }).await?;
            let tasks = reply.versions.iter().flat_map(|it| &it.spec).flat_map(|spec| &spec.steps[0].task);
            let deploy_of = |mark: &String| deploys.iter().find(|it| it.note == *mark)?.id.parse::<u64>().ok();
            let numbers = Vec::from_iter(tasks.filter_map(|task| deploy_of(&task.command[1])));
            // A newer deploy may have pruned it, and only a newer one may have kept it from being pruned.
            let may_be_absent = name == JOBS[2];
            let is_behind = numbers.last().map_or(own.is_some() && !may_be_absent, |last| Some(*last) < own);
            if !numbers.is_sorted() || is_behind {
                violations.add(IN_ORDER, format!("{name} has the marks of {numbers:?}, and {own:?} has succeeded"));
            }
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Load for Applies {
    fn start(self: Arc<Self>, run: &Run) {
        for name in ["apply 1", "apply 2"].into_iter().filter(|_| is_planned(run)) {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let (cluster, mut rng) = (run.cluster.clone(), run.rng(name));
            let pipeline = move |goes_on: GoesOn| async move {
                let workstation = SimWorkstation::new(name, cluster.world.trace.clone());
                for _ in (0..APPLIES_MAX).take_while(|_| goes_on()) {
                    let now_ms = TimeHandle::current().elapsed().as_millis() as u64;
                    let delay_max = *rng.pick(&[30, 300, 1_500]);
                    sleep(Duration::from_millis(PERIOD_MS - now_ms % PERIOD_MS + rng.range(0, delay_max))).await;
                    let commit =
                        Commit { mark: rng.bits().to_string(), jobs: &JOBS[..2 + usize::from(rng.chance(500))] };
                    let outcome = timeout(draw_kill_time(&mut rng), commit.apply(&client, &workstation)).await;
                    workstation.trace.event(format_args!("{name} ends: {outcome:?}"));
                    let succeeded = outcome.ok().and_then(Result::ok).flatten();
                    // Faults may keep the check from reading.
                    let _ = commit.check(&client, succeeded.as_deref(), &cluster.watch.violations).await;
                }
            };
            run.background.start(&node, |goes_on| locally(move || pipeline(goes_on)));
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !is_planned(run) {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let cluster = run.cluster.clone();
        let ended = move || async move {
            if client.is_before(format::DEPLOYS).await.map_err(|error| error.to_string())? {
                return Ok(());
            }
            let workstation = SimWorkstation::new("last apply", cluster.world.trace.clone());
            let commit = Commit { mark: "last".into(), jobs: &JOBS[..2] };
            let applied = commit.apply(&client, &workstation).await;
            let deploy = applied.map_err(|failure| format!("a repeated apply does not finish the job: {failure}"))?;
            commit.check(&client, deploy.as_deref(), &cluster.watch.violations).await.map_err(|it| it.to_string())?;
            let patience = Patience::begin(RECOVERY_MAX * 2);
            loop {
                let deploys = client.list_deploys(ListDeploys { id: String::new(), limit: 500 }).await;
                if deploys.is_ok_and(|all| all.iter().all(|it| it.change.is_none() || it.state().is_final())) {
                    return Ok(());
                }
                patience.pause("a job's deploy gets no result").await?;
            }
        };
        run.ask(node.spawn(locally(ended))).await
    }
}
