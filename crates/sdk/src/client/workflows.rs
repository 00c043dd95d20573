//! Client calls for workflows.

use std::time::Duration;

use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::runs_client::RunsClient;
use cairn_model::proto::v1::{
    ChangeRun, ChangeRunReply, ConfigureWorkflow, FollowReply, FollowRequest, GetRun, GetRunReply, ListRuns,
    ListRunsReply, Run, RunEntry, RunState, WorkflowRow, query_reply, query_request, reply, run_entry,
};
use cairn_model::rules::kind::traits;
use cairn_model::rules::{format, workflow};
use cairn_model::time::WallTime;
use tonic::{Request, Streaming};

use super::hedging::long_polls;
use super::{Client, ClientError, unexpected};

/// The delay before a failed poll is retried.
const PAUSE: Duration = Duration::from_millis(50);

impl Client {
    /// Starts, signals, cancels, pauses, retries, resets or deletes a run of a workflow.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if the run does not exist, or no workflow host has ever served the workflow; a
    /// conflict if a run with this id has a different input.
    pub async fn change_run(&self, workflow: &str, id: &str, change: Change) -> Result<ChangeRunReply, ClientError> {
        let change =
            ChangeRun { workflow: workflow.into(), id: id.into(), change: Some(change), ..ChangeRun::default() };
        match self.execute_supported(Kind::ChangeRun(change)).await? {
            reply::Kind::ChangeRun(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes the settings of a workflow that `configure` has, and returns all of them.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if no workflow host has ever served the workflow.
    pub async fn configure_workflow(&self, configure: ConfigureWorkflow) -> Result<WorkflowRow, ClientError> {
        match self.execute_supported(Kind::ConfigureWorkflow(configure)).await? {
            reply::Kind::ConfigureWorkflow(row) => Ok(row),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a command if the cluster supports all of it. A member of 0.2 would drop a signal's idempotency key.
    pub(super) async fn execute_supported(&self, kind: Kind) -> Result<reply::Kind, ClientError> {
        self.require_format(traits(&kind).format).await?;
        self.execute(kind).await
    }

    pub(super) async fn require_format(&self, needed: u32) -> Result<(), ClientError> {
        if needed > format::SERVICES && self.lock().format < needed {
            let found = self.status().await?.format;
            // A cluster that has just been founded is about to raise its format.
            if (format::SERVICES..needed).contains(&found) {
                let why = format!("this needs format {needed}, and the cluster is in {found}: upgrade all members");
                return Err(ClientError::Invalid(why));
            }
            self.lock().format = found;
        }
        Ok(())
    }

    /// Whether the cluster is known to have reached a format. A member that is behind may still deny it.
    pub(crate) async fn has_format(&self, needed: u32) -> Result<bool, ClientError> {
        if self.lock().format < needed {
            let found = self.status().await?.format;
            self.lock().format = found;
        }
        Ok(self.lock().format >= needed)
    }

    /// Reads a run and one page of its journal, starting at entry `from`, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_run(&self, workflow: &str, id: &str, from: u64) -> Result<GetRunReply, ClientError> {
        let mut found = self.await_run(GetRun { workflow: workflow.into(), id: id.into(), from, wait_ms: 0 }).await?;
        if let Some(run) = &found.run {
            workflow::add_origin(run, &mut found.entries);
        }
        Ok(found)
    }

    async fn await_run(&self, get: GetRun) -> Result<GetRunReply, ClientError> {
        match self.query(query_request::Kind::GetRun(get)).await? {
            query_reply::Kind::GetRun(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until a run ends, without a timeout. Returns the run and its last journal entry, which holds the result.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if there is no such run, or it is stuck.
    pub async fn run_result(&self, workflow: &str, id: &str) -> Result<(Run, RunEntry), ClientError> {
        let mut from = 0;
        let mut wait = long_polls();
        loop {
            let wait_ms = wait().as_millis() as u64;
            let found = self.await_run(GetRun { workflow: workflow.into(), id: id.into(), from, wait_ms }).await;
            let GetRunReply { run, entries, .. } = match found {
                // A failed read does not affect the run, so keep polling.
                Err(ClientError::Unavailable(_)) => {
                    self.pause(PAUSE).await;
                    continue;
                }
                found => found?,
            };
            let run = run.ok_or_else(|| ClientError::Invalid(format!("run {workflow}/{id} does not exist")))?;
            if run.state() == RunState::Stuck {
                return Err(ClientError::Invalid(format!("run {workflow}/{id} is stuck: {}", run.trouble)));
            }
            let last = entries.into_iter().last().filter(|last| last.kind() == run_entry::Kind::End);
            match last {
                Some(last) if workflow::is_ended(&run) => return Ok((run, last)),
                // Ask for the last entry, in case it did not fit in this page.
                _ => from = run.entries.saturating_sub(u64::from(workflow::is_ended(&run))),
            }
        }
    }

    /// Lists one page of runs, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_runs(&self, asked: ListRuns) -> Result<ListRunsReply, ClientError> {
        match self.query(query_request::Kind::ListRuns(asked)).await? {
            query_reply::Kind::ListRuns(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Streams updates of the runs assigned to a workflow host.
    pub(crate) async fn follow_runs(&self, host: u64, after: u64) -> Result<Streaming<FollowReply>, ClientError> {
        self.attempts(|channel, _| {
            let mut client = RunsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Box::pin(async move { client.follow(Request::new(FollowRequest { host, after })).await })
        })
        .await
        .map_err(ClientError::of_read)
    }

    /// This machine's wall-clock time.
    #[doc(hidden)]
    pub fn wall(&self) -> WallTime {
        self.io.clock.wall()
    }

    /// Makes the next member the preferred one.
    pub(crate) fn ask_another(&self) {
        self.turn_away();
    }
}
