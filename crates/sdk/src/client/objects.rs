//! Client calls for durable objects and deployments.

use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::{MESSAGE_BYTES_MAX, REQUEST_TIMEOUT};
use cairn_model::proto::v1::change_deployment::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::deployments_client::DeploymentsClient;
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{
    AddDeploymentReply, AddDeploymentRequest, CallOutcome, ChangeDeployment, DeleteObjects, Deployment,
    DeploymentKeyRequest, GetInvocation, GetObject, GetObjectReply, HandlerName, InvocationName, InvocationRow, Invoke,
    InvokeReply, ListDeployments, RemoveDeployment, SetObjectState, query_reply, query_request, reply,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::hedging::long_polls;
use super::{Client, ClientError, unexpected};

const PAUSE: Duration = Duration::from_millis(50);

/// A call of a handler, with its options; see [`Client::handler`].
#[derive(Clone)]
#[must_use]
pub struct HandlerCall {
    client: Client,
    invoke: Invoke,
}

/// A handler's failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct HandlerFailure {
    /// An HTTP status: 409 if the call was cancelled, and 500 unless the handler has chosen one.
    pub code: u32,
    /// Why it has failed.
    pub message: String,
}

impl HandlerCall {
    /// A second call of this handler with this key gets the first one's result, for a day by default.
    pub fn idempotency_key(mut self, key: &str) -> Self {
        self.invoke.idempotency_key = key.into();
        self
    }

    /// Delays the call by this long before it joins its object's queue.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.invoke.delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self
    }

    /// Starts the call, exactly once, and returns its invocation id without waiting for the result.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if there is no such handler.
    pub async fn send(&self, input: &impl Serialize) -> Result<String, ClientError> {
        let input = serde_json::to_vec(input).map_err(|error| ClientError::Invalid(format!("the input: {error}")))?;
        Ok(self.start(input.into()).await?.id)
    }

    /// Starts the call, exactly once, and waits for its result without a timeout.
    ///
    /// # Errors
    /// See [`Self::send`] and [`Client::attach`]. The inner error is the handler's.
    pub async fn call<T: DeserializeOwned>(
        &self,
        input: &impl Serialize,
    ) -> Result<Result<T, HandlerFailure>, ClientError> {
        self.client.attach(&self.send(input).await?).await
    }

    /// Marks the call as having no key, so that an object refuses it instead of using the empty key.
    #[doc(hidden)]
    pub fn without_key(mut self, has_no_key: bool) -> Self {
        self.invoke.has_no_key = has_no_key;
        self
    }

    #[doc(hidden)]
    pub async fn start(&self, input: Bytes) -> Result<InvokeReply, ClientError> {
        match self.client.execute_supported(Kind::Invoke(Invoke { input, ..self.invoke.clone() })).await? {
            reply::Kind::Invoke(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }
}

impl Client {
    /// Prepares a call of a handler of a durable object, or of a deployment's workflow. For a deployment's service, the
    /// key is empty.
    ///
    /// ```no_run
    /// # async fn example(client: cairn_sdk::client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let total: u64 = client.handler("Counter", "ann", "add").idempotency_key("order-17").call(&5).await??;
    /// # Ok(())
    /// # }
    /// ```
    pub fn handler(&self, service: &str, key: &str, handler: &str) -> HandlerCall {
        let target = Some(HandlerName { service: service.into(), key: key.into(), handler: handler.into() });
        HandlerCall { client: self.clone(), invoke: Invoke { target, ..Invoke::default() } }
    }

    /// Waits for the result of an invocation, without a timeout. An empty result is `null`.
    ///
    /// # Errors
    /// `Invalid` if there is no such invocation, or its result is not a `T`. The inner error is the handler's.
    pub async fn attach<T: DeserializeOwned>(&self, id: &str) -> Result<Result<T, HandlerFailure>, ClientError> {
        let CallOutcome { value, code, message, .. } = self.outcome(id).await?;
        if code != 0 {
            return Ok(Err(HandlerFailure { code, message }));
        }
        let decoded = serde_json::from_slice(value.as_deref().filter(|it| !it.is_empty()).unwrap_or(b"null"));
        decoded.map(Ok).map_err(|error| ClientError::Invalid(format!("the result of {id}: {error}")))
    }

    #[doc(hidden)]
    pub async fn outcome(&self, id: &str) -> Result<CallOutcome, ClientError> {
        let mut wait = long_polls();
        loop {
            match self.invocation(id, wait()).await.map(|found| found.outcome) {
                // A failed read does not affect the call.
                Err(ClientError::Unavailable(_)) => self.pause(PAUSE).await,
                Ok(None) => {}
                Ok(Some(outcome)) => return Ok(outcome),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads an invocation once it has ended, or after `wait`.
    #[doc(hidden)]
    pub async fn invocation(&self, id: &str, wait: Duration) -> Result<InvocationRow, ClientError> {
        let name = Some(InvocationName { id: id.into(), ..InvocationName::default() });
        let get = GetInvocation { name, wait_ms: wait.as_millis() as u64 };
        let missing =
            || ClientError::Invalid(format!("there is no invocation {id}, or its result is not kept any more"));
        match self.query(query_request::Kind::GetInvocation(get)).await? {
            query_reply::Kind::GetInvocation(reply) => reply.found.ok_or_else(missing),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads an object's state and its queue, linearizably. A state of more than 1 MiB takes several reads.
    ///
    /// # Errors
    /// See [`ClientError`]. Not found if there is no such service.
    pub async fn get_object(&self, service: &str, key: &str) -> Result<GetObjectReply, ClientError> {
        let (mut from, mut state) = (String::new(), Vec::new());
        loop {
            let get = GetObject { service: service.into(), key: key.into(), from };
            let mut page = match self.query(query_request::Kind::GetObject(get)).await? {
                query_reply::Kind::GetObject(page) => page,
                other => return Err(unexpected(&other)),
            };
            state.append(&mut page.state);
            let Some(next) = page.next.take() else { return Ok(GetObjectReply { state, ..page }) };
            from = next;
        }
    }

    /// Has a member ask the program at a URL for its services, and registers it. With a URL that is registered, it
    /// replaces that deployment's services. The role root is needed.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the program does not answer, or a name of its services is taken.
    pub async fn add_deployment(&self, asked: AddDeploymentRequest) -> Result<AddDeploymentReply, ClientError> {
        if !asked.headers.is_empty() {
            self.require_format(cairn_model::rules::format::LARGE_RUNS).await?;
        }
        let patient = Self { attempt_timeout: REQUEST_TIMEOUT, ..self.clone() };
        let added = patient.attempts(|channel, _| {
            let (mut client, asked) =
                (DeploymentsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX), asked.clone());
            Box::pin(async move { client.add(asked).await })
        });
        added.await
    }

    /// Removes a deployment. The state of its objects stays. With `force`, also if it has runs, which become stuck.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if it has runs that have not ended.
    pub async fn remove_deployment(&self, id: u32, force: bool) -> Result<Deployment, ClientError> {
        let change = Some(Change::Remove(RemoveDeployment { id, force }));
        match self.execute_supported(Kind::ChangeDeployment(ChangeDeployment { change })).await? {
            reply::Kind::ChangeDeployment(reply) => Ok(reply.deployment.unwrap_or_default()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets a value of an object's state, or without one removes it. The role root is needed.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict while the object has a call under way.
    pub async fn set_object_state(
        &self,
        service: &str,
        key: &str,
        name: &str,
        value: Option<Bytes>,
    ) -> Result<(), ClientError> {
        let change = Some(Change::SetState(SetObjectState {
            service: service.into(),
            key: key.into(),
            name: name.into(),
            value,
        }));
        self.execute_supported(Kind::ChangeDeployment(ChangeDeployment { change })).await.map(drop)
    }

    /// Deletes the state and the promises of an object, or without a key of all objects of a service, and returns how
    /// many had any. Many objects take several commits. The role root is needed.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict while they have calls under way.
    pub async fn delete_objects(&self, service: &str, key: Option<&str>) -> Result<u64, ClientError> {
        let mut deleted = 0;
        loop {
            let change =
                Some(Change::DeleteObjects(DeleteObjects { service: service.into(), key: key.map(Into::into) }));
            match self.execute_supported(Kind::ChangeDeployment(ChangeDeployment { change })).await? {
                reply::Kind::ChangeDeployment(reply) if reply.has_more => deleted += reply.deleted,
                reply::Kind::ChangeDeployment(reply) => return Ok(deleted + reply.deleted),
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Lists the deployments in the namespaces that the caller may view.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn deployments(&self) -> Result<Vec<Listed>, ClientError> {
        let mut all: Vec<Listed> = Vec::new();
        loop {
            let after = all.last().and_then(|last| last.deployment.as_ref()).map_or(0, |last| last.id);
            match self.query(query_request::Kind::ListDeployments(ListDeployments { after })).await? {
                query_reply::Kind::ListDeployments(page) if page.has_more => all.extend(page.deployments),
                query_reply::Kind::ListDeployments(page) => return Ok([all, page.deployments].concat()),
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// The public key with which deployments can verify that a request comes from this cluster.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn deployment_key(&self) -> Result<String, ClientError> {
        let asked = self.attempts(|channel, _| {
            Box::pin(async { DeploymentsClient::new(channel).key(DeploymentKeyRequest {}).await })
        });
        Ok(asked.await.map_err(ClientError::of_read)?.key)
    }
}
