//! Typed calls of an executor.

use std::marker::PhantomData;

use cairn_model::executor::{self, CommandExecutor};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ExecutorReply, ExecutorRequest, ReadExecutorEvents, query_reply, query_request, reply};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::executor_events::Events;
use super::{Client, ClientError, unexpected};

/// Calls the executor `E` through any member. Clones share the client's session.
pub struct ExecutorClient<E> {
    client: Client,
    executor: PhantomData<fn() -> E>,
}

/// Why a call of an executor has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExecutorError<E> {
    /// The executor rejected the request, and nothing has changed.
    #[error("{0}")]
    Rejected(E),
    /// The call failed. After [`ClientError::Unknown`] a command may have taken effect; after the others it has not.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Returns a client of an executor. It needs the executor's types, and does not run its code.
    pub fn executor<E: CommandExecutor>(&self) -> ExecutorClient<E> {
        ExecutorClient { client: self.clone(), executor: PhantomData }
    }
}

impl<E> Clone for ExecutorClient<E> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), executor: PhantomData }
    }
}

impl<E: CommandExecutor> ExecutorClient<E> {
    /// Applies a command exactly once, however often the client retries within its timeout.
    ///
    /// # Errors
    /// See [`ExecutorError`].
    pub async fn propose(&self, command: E::Command) -> Result<E::Reply, ExecutorError<E::Error>> {
        match self.client.execute(Kind::RunExecutor(encode::<E, _>(command)?)).await? {
            reply::Kind::RunExecutor(reply) => decode::<E, _>(&reply, ClientError::Unknown),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Answers a query linearizably: it sees every command that was acknowledged before this call.
    ///
    /// # Errors
    /// See [`ExecutorError`].
    pub async fn query(&self, query: E::Query) -> Result<E::Answer, ExecutorError<E::Error>> {
        self.ask(query, false).await
    }

    /// Answers a query from one member's state, which may be stale. It needs no quorum.
    ///
    /// # Errors
    /// See [`ExecutorError`].
    pub async fn query_stale(&self, query: E::Query) -> Result<E::Answer, ExecutorError<E::Error>> {
        self.ask(query, true).await
    }

    /// Follows the executor's [events](cairn_model::executor::Rows::emit), starting with the one that has the number
    /// `from`. The first event has the number 1.
    ///
    /// ```no_run
    /// # use cairn_sdk::executor::{CommandExecutor, EventError, ExecutorClient};
    /// # async fn example(seats: ExecutorClient<impl CommandExecutor>) -> Result<(), EventError> {
    /// let mut sales = seats.events::<(String, u32)>(1);
    /// loop {
    ///     let event = sales.next().await?;
    ///     println!("{}: {:?}", event.number, event.value);
    /// }
    /// # }
    /// ```
    pub fn events<T: DeserializeOwned>(&self, from: u64) -> Events<T> {
        Events::new(self.client.clone(), E::NAME, from)
    }

    /// The number of the newest event, read linearizably; 0 before the first.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn last_event(&self) -> Result<u64, ClientError> {
        let read = ReadExecutorEvents { name: E::NAME.into(), from: 0, wait_ms: 0 };
        Ok(self.client.read_executor_events(read).await?.last)
    }

    async fn ask(&self, query: E::Query, serializable: bool) -> Result<E::Answer, ExecutorError<E::Error>> {
        match self.client.query_any(query_request::Kind::AskExecutor(encode::<E, _>(query)?), serializable).await? {
            query_reply::Kind::AskExecutor(reply) => decode::<E, _>(&reply, ClientError::Invalid),
            other => Err(unexpected(&other).of_read().into()),
        }
    }
}

/// Encodes a command or a query for the executor `E`.
pub fn encode<E: CommandExecutor, T: Serialize + DeserializeOwned>(request: T) -> Result<ExecutorRequest, ClientError> {
    // Only here can the caller learn why a member could not decode the request.
    let body = serde_json::to_vec(&request).and_then(|body| serde_json::from_slice::<T>(&body).map(|_| body));
    let invalid = |error| ClientError::Invalid(format!("executor {}: JSON cannot carry the request: {error}", E::NAME));
    // JSON has null in its place, which an `Option` would take for `None`.
    let is_finite = executor::is_finite(&request);
    let request = ExecutorRequest {
        name: E::NAME.into(),
        version: E::VERSION,
        body: body.map_err(invalid)?.into(),
        must_not_grow: false,
    };
    if !is_finite {
        let why = format!("executor {}: JSON cannot carry the request: it has a NaN or an infinity", E::NAME);
        return Err(ClientError::Invalid(why));
    }
    executor::check(&request).map_err(|reject| ClientError::Invalid(reject.to_string()))?;
    Ok(request)
}

/// Decodes a reply of the executor `E`. `undecoded` is the error for a request that has succeeded, with a result of another type.
pub fn decode<E: CommandExecutor, T: DeserializeOwned>(
    reply: &ExecutorReply,
    undecoded: fn(String) -> ClientError,
) -> Result<T, ExecutorError<E::Error>> {
    let why = |what, error| format!("executor {} {what} that version {} cannot decode: {error}", E::NAME, E::VERSION);
    if reply.is_error {
        let error = serde_json::from_slice(&reply.body);
        return Err(ExecutorError::Rejected(
            error.map_err(|error| ClientError::Invalid(why("returned an error", error)))?,
        ));
    }
    Ok(serde_json::from_slice(&reply.body).map_err(|error| undecoded(why("succeeded with a result", error)))?)
}
