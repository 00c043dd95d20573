//! Client calls for jobs and events.

use super::{Client, ClientError, unexpected};
use crate::proto::v1::{
    Event, GetJob, GetJobReply, JobSpec, ListEvents, ListJobs, ListJobsReply, PutJob, PutJobReply, StopJob,
    StopJobReply, command::Kind, query_reply, query_request, reply,
};

impl Client {
    /// Creates or updates a job. A job without a schedule runs immediately. `replaces` is the expected current version;
    /// 0 means that the job must not exist.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if the version differs, or a run of the job has not ended.
    pub async fn put_job(&self, spec: JobSpec, replaces: Option<u64>) -> Result<PutJobReply, ClientError> {
        match self.execute(Kind::PutJob(PutJob { spec: Some(spec), replaces })).await? {
            reply::Kind::PutJob(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Stops a job and its tasks until it is put again. With `remove`, deletes the job once its tasks have ended.
    ///
    /// # Errors
    /// See [`ClientError`]; not found if there is no such job.
    pub async fn stop_job(&self, name: &str, remove: bool) -> Result<StopJobReply, ClientError> {
        self.stop(StopJob { name: name.into(), remove, suspend: false }).await
    }

    /// Suspends a VM. Putting the job again resumes it.
    ///
    /// # Errors
    /// See [`ClientError`]; not found if there is no such job.
    pub async fn suspend_job(&self, name: &str) -> Result<StopJobReply, ClientError> {
        self.stop(StopJob { name: name.into(), remove: false, suspend: true }).await
    }

    async fn stop(&self, stop: StopJob) -> Result<StopJobReply, ClientError> {
        match self.execute(Kind::StopJob(stop)).await? {
            reply::Kind::StopJob(reply) => Ok(reply),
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
