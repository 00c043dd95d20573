//! Puts a job, and waits for its rollout or its run.

use cairn_jobs::change::{as_stored, with_remedy};
use cairn_jobs::progress::Progress;
use cairn_jobs::rollout::Goal;
use cairn_jobs::warning;
use cairn_model::error::Reject;
use cairn_model::proto::v1::{GetJobReply, JobSpec, PutJob, PutJobReply};
use cairn_model::rules::job::check_put;
use cairn_sdk::client::{Client, ClientError};

use super::{Outcome, check, find, moments, rollout, run};
use crate::deploy::Tracking;
use crate::workstation::Blob;
use crate::{Failure, workstation};

/// A new specification of a job. The client that puts it is in the job's namespace.
#[derive(Clone, Default)]
pub struct Put<'a> {
    /// Its name includes its namespace.
    pub spec: JobSpec,
    /// The version that the job must have, or 0 if it must not exist.
    pub replaces: Option<u64>,
    /// The deploy that it belongs to.
    pub tracking: Tracking<'a>,
    /// As in [`PutJob`].
    pub skips_backup: bool,
    /// As in [`PutJob`].
    pub port_homes: Vec<u64>,
}

/// Uploads a job's blobs, unless the cluster would refuse the job.
pub async fn upload_checked(
    client: &Client,
    progress: &dyn Progress,
    spec: &JobSpec,
    blobs: &[Box<dyn Blob>],
) -> Result<(), Failure> {
    check_put(&PutJob { spec: Some(spec.clone()), ..Default::default() })
        .map_err(|reject| Failure::Refused(reject.to_string()))?;
    if !blobs.is_empty()
        && let Some(placed) = check::placement(client, spec).await?.filter(|placed| !placed.refusal.is_empty())
    {
        return Err(Failure::Refused(with_remedy(placed.refusal)));
    }
    workstation::upload(client, progress, blobs).await
}

impl Put<'_> {
    /// Puts the job, whose blobs are uploaded, and waits for its rollout or its immediate run.
    pub async fn deploy(self, client: &Client, progress: &dyn Progress) -> Result<Outcome, Failure> {
        let job = self.spec.name.clone();
        let is_service = self.spec.service.is_some();
        let before = client.get_job(&job).await?;
        let after = rollout::newest_event(client, &job).await?;
        let was_stopped = before.job.as_ref().is_some_and(|job| job.stopped);
        let spec = self.spec.clone();
        let PutJobReply { version, changed, run } = self.submit(client, progress, &before).await?;
        if is_service {
            return rollout::follow(client, progress, &job, (version, Goal::of_put(changed, was_stopped)), after).await;
        }
        if run > 0 {
            return run::await_run(client, progress, &job, run).await;
        }
        let (row, _) = find(client, &job).await?;
        let has_tasks = spec.steps.iter().any(|step| step.task.is_some());
        if has_tasks && client.list_workers().await.is_ok_and(|workers| workers.is_empty()) {
            warning!(progress, "the cluster has no worker, so the runs of {job} will wait for one");
        }
        let next = moments(&spec, &row);
        Ok(Outcome::Scheduled {
            job,
            version,
            changed,
            is_activated: changed || was_stopped,
            is_paused: row.paused,
            next,
        })
    }

    /// Puts the job in place of `before`, and does not wait.
    pub async fn submit(
        self,
        client: &Client,
        progress: &dyn Progress,
        before: &GetJobReply,
    ) -> Result<PutJobReply, Failure> {
        let Self { spec, replaces, tracking, skips_backup, port_homes } = self;
        let spec = as_stored(spec, before);
        check::warn(client, progress, &spec, before).await?;
        let name = spec.name.clone();
        let is_service = spec.service.is_some();
        let deploy = tracking.id().into();
        let put = PutJob { spec: Some(spec), replaces, deploy, skips_backup, port_homes, ..PutJob::default() };
        let done = match client.put_job_with(put).await {
            Err(ClientError::Rejected(Reject::Invalid { field, why })) => {
                Err(ClientError::Rejected(Reject::Invalid { field, why: with_remedy(why) }))
            }
            done => done,
        }?;
        let was_stopped = before.job.as_ref().is_some_and(|job| job.stopped);
        let goal = is_service.then_some(Goal::of_put(done.changed, was_stopped));
        tracking.record(client, progress, cairn_jobs::deploy::change(&name, before, done, goal)).await;
        Ok(done)
    }
}
