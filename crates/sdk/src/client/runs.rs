//! Typed calls for the runs of one workflow.

use bytes::Bytes;
use cairn_model::executor::{is_finite, to_json};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{CancelRun, RunState, SignalRun, StartRun};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Client, ClientError};

/// Starts and finds the runs of one workflow; see [`Client::workflow`].
#[derive(Clone)]
pub struct WorkflowClient {
    client: Client,
    workflow: String,
}

/// The name of a run, with a client. Dropping it does not affect the run.
#[derive(Clone)]
pub struct RunHandle {
    client: Client,
    workflow: String,
    id: String,
}

/// Why [`RunHandle::result`] has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The run has failed with this message.
    #[error("{0}")]
    Failed(String),
    /// The run was cancelled.
    #[error("the run was cancelled")]
    Cancelled,
    /// The result could not be read. It is `Invalid` if there is no such run, if the run is stuck, or if its result
    /// has another type.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Returns a client of a workflow, whose inputs and results are Rust values.
    ///
    /// ```no_run
    /// # async fn example(client: cairn_sdk::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let parcel: u32 = client.workflow("ship").start("order-17", &("ann", 2)).await?.result().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn workflow(&self, name: &str) -> WorkflowClient {
        WorkflowClient { client: self.clone(), workflow: name.into() }
    }
}

impl WorkflowClient {
    /// Starts a run. If a run with this id and input exists, it returns that one, so the call is safe to repeat.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if no workflow host has ever served the workflow; a conflict if a run with this
    /// id has another input.
    pub async fn start(&self, id: &str, input: &(impl Serialize + ?Sized)) -> Result<RunHandle, ClientError> {
        let run = self.run(id);
        run.change(Change::Start(StartRun { input: encode("input", input)? })).await?;
        Ok(run)
    }

    /// Names a run that was started elsewhere. It does not check that the run exists.
    pub fn run(&self, id: &str) -> RunHandle {
        RunHandle { client: self.client.clone(), workflow: self.workflow.clone(), id: id.into() }
    }
}

impl RunHandle {
    /// The id with which the run was started.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Waits until the run has ended, without a timeout, and returns its result.
    ///
    /// # Errors
    /// See [`RunError`].
    pub async fn result<T: DeserializeOwned>(&self) -> Result<T, RunError> {
        let (run, end) = self.client.run_result(&self.workflow, &self.id).await?;
        if run.state() == RunState::Cancelled {
            return Err(RunError::Cancelled);
        }
        if run.state() != RunState::Succeeded {
            return Err(RunError::Failed(end.error));
        }
        // A deployment's handler may return nothing.
        let json = if end.value.is_empty() { b"null" } else { &end.value[..] };
        let invalid = |error| ClientError::Invalid(format!("the result of {}/{}: {error}", self.workflow, self.id));
        Ok(serde_json::from_slice(json).map_err(invalid)?)
    }

    /// Sends a signal, exactly once, which the handler takes with [`Run::signal`](crate::workflow::Run::signal).
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if there is no such run; a conflict if it has ended.
    pub async fn signal(&self, name: &str, value: &(impl Serialize + ?Sized)) -> Result<(), ClientError> {
        let value = encode("signal", value)?;
        self.change(Change::Signal(SignalRun { name: name.into(), value, ..SignalRun::default() })).await
    }

    /// Cancels the run. Its handler may still compensate for its steps; [`Self::result`] waits for that.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if there is no such run.
    pub async fn cancel(&self) -> Result<(), ClientError> {
        self.change(Change::Cancel(CancelRun { force: false })).await
    }

    async fn change(&self, change: Change) -> Result<(), ClientError> {
        self.client.change_run(&self.workflow, &self.id, change).await.map(drop)
    }
}

/// Earlier formats compare inputs by their bytes, so this sorts the keys of a `HashMap`.
fn encode(what: &str, value: &(impl Serialize + ?Sized)) -> Result<Bytes, ClientError> {
    let json = to_json(value).map_err(|error| ClientError::Invalid(format!("the {what}: {error}")))?;
    if !is_finite(value) {
        return Err(ClientError::Invalid(format!("the {what} has a NaN or an infinity, which JSON cannot carry")));
    }
    Ok(json.into())
}
