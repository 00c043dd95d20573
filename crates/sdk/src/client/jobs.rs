//! Client calls for jobs and events.

use cairn_model::limits::CONTROL_PERIOD;
use cairn_model::proto::v1::StatusRequest;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::{
    ControlJob, ControlJobReply, Event, GetJob, GetJobReply, JobSpec, ListEvents, ListJobs, ListJobsReply, PlanJob,
    PlanJobReply, PutJob, PutJobReply, RevertJob, StopJob, StopJobReply, query_reply, query_request, reply,
};
use cairn_model::rules::format;
use cairn_model::rules::kind::traits;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Creates or updates a job. A job without a schedule runs immediately. `replaces` is the expected current version;
    /// 0 means that the job must not exist.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if the version differs, or a run of the job has not ended.
    pub async fn put_job(&self, spec: JobSpec, replaces: Option<u64>) -> Result<PutJobReply, ClientError> {
        self.put_job_within(spec, replaces, "").await
    }

    /// Like [`Self::put_job`], but it is refused unless this deploy is running. An empty id stands for none.
    #[doc(hidden)]
    pub async fn put_job_within(
        &self,
        spec: JobSpec,
        replaces: Option<u64>,
        deploy: &str,
    ) -> Result<PutJobReply, ClientError> {
        self.put_job_with(PutJob { spec: Some(spec), replaces, deploy: deploy.into(), ..PutJob::default() }).await
    }

    /// Like [`Self::put_job`], with all options.
    #[doc(hidden)]
    pub async fn put_job_with(&self, put: PutJob) -> Result<PutJobReply, ClientError> {
        let put = Kind::PutJob(PutJob { knows_format: format::NEWEST, ..put });
        self.check_understood(&put).await?;
        match self.execute(put).await? {
            reply::Kind::PutJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns a service to its previous release at the present count, or to [`RevertJob::version`].
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if there is no such release. `Invalid` before the cluster has reached format 8.
    pub async fn revert_job(&self, revert: RevertJob) -> Result<PutJobReply, ClientError> {
        let revert = Kind::RevertJob(revert);
        self.check_understood(&revert).await?;
        match self.execute(revert).await? {
            reply::Kind::PutJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Whether the cluster is known to be in an earlier format than this one.
    #[doc(hidden)]
    pub async fn is_before(&self, format: u32) -> Result<bool, ClientError> {
        if !self.is_member_before(format).await? {
            return Ok(false);
        }
        // A member that has just joined reports the format of an empty state. It answers a read only once it has caught
        // up, whatever the answer is.
        let _ = self.list_workers().await;
        self.is_member_before(format).await
    }

    async fn is_member_before(&self, format: u32) -> Result<bool, ClientError> {
        let status = self.status_of(StatusRequest { servers_only: true }).await?;
        // A worker-only node knows no format.
        Ok(status.format < format && (status.format > 0 || status.role != "worker"))
    }

    /// Refuses a command with settings of format 7 if the server is older, because it would silently drop them.
    pub(super) async fn check_understood(&self, kind: &Kind) -> Result<(), ClientError> {
        let needed = traits(kind).format;
        if needed < format::ROLLOUTS { Ok(()) } else { self.check_format(needed).await }
    }

    /// Fails with `Invalid` unless the cluster is in this format, or reaches it within the client's timeout.
    #[doc(hidden)]
    pub async fn check_format(&self, needed: u32) -> Result<(), ClientError> {
        let deadline = self.io.clock.now() + self.timeout;
        loop {
            let status = self.status_of(StatusRequest { servers_only: true }).await?;
            // A worker-only node knows no format, and a new cluster takes a moment to reach its newest.
            if status.format == 0 && status.role == "worker" || status.format >= needed {
                return Ok(());
            }
            if status.newest_format < needed || self.io.clock.now() >= deadline {
                return Err(ClientError::Invalid(format!(
                    "this needs format {needed} of the state, and the cluster is in {}: upgrade all members, or start \
                     them without --format-max",
                    status.format
                )));
            }
            self.pause(CONTROL_PERIOD).await;
        }
    }

    /// Stops a job and its tasks until it is put again. With `remove`, deletes the job once its tasks have ended.
    ///
    /// # Errors
    /// See [`ClientError`]; not found if there is no such job.
    pub async fn stop_job(&self, name: &str, remove: bool) -> Result<StopJobReply, ClientError> {
        self.stop_job_with(StopJob { name: name.into(), remove, suspend: false, deploy: String::new() }).await
    }

    /// Suspends a VM. Putting the job again resumes it.
    ///
    /// # Errors
    /// See [`ClientError`]; not found if there is no such job.
    pub async fn suspend_job(&self, name: &str) -> Result<StopJobReply, ClientError> {
        self.stop_job_with(StopJob { name: name.into(), remove: false, suspend: true, deploy: String::new() }).await
    }

    #[doc(hidden)]
    pub async fn stop_job_with(&self, stop: StopJob) -> Result<StopJobReply, ClientError> {
        match self.execute(Kind::StopJob(stop)).await? {
            reply::Kind::StopJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Restarts, triggers, pauses, resumes or promotes a job.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if the verb means nothing for the job in its present state.
    pub async fn control_job(&self, name: &str, verb: Verb) -> Result<ControlJobReply, ClientError> {
        match self.execute(Kind::ControlJob(ControlJob { name: name.into(), verb: verb.into() })).await? {
            reply::Kind::ControlJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Finds out which instances of a service could not be placed if this specification were put. Changes nothing.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` from a server of a version before 0.3.
    pub async fn plan_job(&self, spec: JobSpec) -> Result<PlanJobReply, ClientError> {
        match self.query(query_request::Kind::PlanJob(PlanJob { spec: Some(spec) })).await? {
            query_reply::Kind::PlanJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a job with its versions and runs, linearizably. The reply is empty if the job does not exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_job(&self, name: &str) -> Result<GetJobReply, ClientError> {
        match self.query(query_request::Kind::GetJob(GetJob { name: name.into() })).await? {
            query_reply::Kind::GetJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists one page of the jobs whose names follow `after`, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_jobs(&self, after: &str) -> Result<ListJobsReply, ClientError> {
        match self.query(query_request::Kind::ListJobs(ListJobs { after: after.into() })).await? {
            query_reply::Kind::ListJobs(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists one page of events, oldest first, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_events(&self, asked: ListEvents) -> Result<Vec<Event>, ClientError> {
        match self.query(query_request::Kind::ListEvents(asked)).await? {
            query_reply::Kind::ListEvents(reply) => Ok(reply.events),
            other => Err(unexpected(&other)),
        }
    }
}
