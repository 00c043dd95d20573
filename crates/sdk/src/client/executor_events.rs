//! Follows the events of an executor, by long polls to any member.

use std::collections::VecDeque;
use std::marker::PhantomData;

use bytes::Bytes;
use cairn_model::ids::ClusterId;
use cairn_model::proto::v1::{ReadExecutorEvents, ReadExecutorEventsReply, query_reply, query_request};
use cairn_model::rules::format::EXECUTOR_EFFECTS;
use serde::de::DeserializeOwned;

use super::hedging::long_polls;
use super::{Client, ClientError, RETRY_PAUSE, unexpected};

/// The events of an executor, in order and each once, whichever members fail. See
/// [`ExecutorClient::events`](super::executors::ExecutorClient::events).
pub struct Events<T> {
    client: Client,
    executor: &'static str,
    /// The number of the first event in `page`.
    next: u64,
    page: VecDeque<Bytes>,
    /// The cluster that has answered first.
    cluster: Option<ClusterId>,
    /// An error after which later events would be taken for the missing ones.
    ended: Option<EventError>,
    value: PhantomData<fn() -> T>,
}

/// An event that a command has emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event<T> {
    /// Counts the executor's events from 1, without gaps. To resume in another process, follow from `number + 1`.
    pub number: u64,
    /// The cluster that has numbered it. A restored cluster has another id, and uses the numbers after its backup again.
    pub cluster: ClusterId,
    /// What the command has passed to `Rows::emit`.
    pub value: T,
}

/// Why [`Events::next`] has no event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EventError {
    /// The next event has been dropped to make room. Read the rows again, or follow from `oldest`.
    #[error("event {wanted} is compacted; the oldest that is kept is {oldest}")]
    #[non_exhaustive]
    Compacted {
        /// The number of the next event.
        wanted: u64,
        /// The number of the oldest event that is kept.
        oldest: u64,
    },
    /// The cluster is not the one of the earlier events, as after the restore of a backup. Read the rows again: all later
    /// calls fail, too.
    #[error("the cluster has been replaced or restored from a backup, so its events do not continue the earlier ones")]
    Restored,
    /// The cluster lacks events before the first one that was asked for. Read the rows again: all later calls fail, too.
    #[error("event {wanted} was asked for, and the newest is {last}; the cluster may have been restored from a backup")]
    #[non_exhaustive]
    Ahead {
        /// The number of the next event.
        wanted: u64,
        /// The number of the newest event.
        last: u64,
    },
    /// An event is not of the requested type. The next call continues after it.
    #[error("event {number} does not have the requested type: {why}")]
    #[non_exhaustive]
    Undecodable {
        /// The event's number.
        number: u64,
        /// serde's description.
        why: String,
    },
    /// The cluster refuses the read, for example for a missing permission.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl<T: DeserializeOwned> Events<T> {
    pub(super) fn new(client: Client, executor: &'static str, from: u64) -> Self {
        Self {
            client,
            executor,
            next: from.max(1),
            page: VecDeque::new(),
            cluster: None,
            ended: None,
            value: PhantomData,
        }
    }

    /// Waits for the next event, without a timeout, also while the cluster has no quorum. Cancel safe: dropping the
    /// future loses no event.
    ///
    /// # Errors
    /// See [`EventError`].
    pub async fn next(&mut self) -> Result<Event<T>, EventError> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        let mut wait = long_polls();
        loop {
            let number = self.next;
            if let Some(cluster) = self.cluster
                && let Some(json) = self.page.pop_front()
            {
                self.next += 1;
                return match serde_json::from_slice(&json) {
                    Ok(value) => Ok(Event { number, cluster, value }),
                    Err(error) => Err(EventError::Undecodable { number, why: error.to_string() }),
                };
            }
            let wait_ms = wait().as_millis() as u64;
            let read = ReadExecutorEvents { name: self.executor.into(), from: number, wait_ms };
            match self.client.read_executor_events(read).await {
                Ok(reply) => self.page = self.check(reply)?.into(),
                Err(ClientError::Unavailable(_)) => self.client.pause(RETRY_PAUSE).await,
                // A released member does not know this query, and no event exists until it is upgraded.
                Err(ClientError::Invalid(_)) if self.client.has_format(EXECUTOR_EFFECTS).await == Ok(false) => {
                    self.client.pause(wait()).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn check(&mut self, reply: ReadExecutorEventsReply) -> Result<Vec<Bytes>, EventError> {
        let wanted = self.next;
        if self.cluster.get_or_insert(ClusterId(reply.cluster_id)).0 != reply.cluster_id {
            return Err(self.ended.insert(EventError::Restored).clone());
        }
        if wanted <= reply.last_dropped {
            return Err(EventError::Compacted { wanted, oldest: reply.last_dropped + 1 });
        }
        if wanted > reply.last + 1 {
            return Err(self.ended.insert(EventError::Ahead { wanted, last: reply.last }).clone());
        }
        // A salvage of a damaged state may have left this one out.
        if wanted <= reply.last && reply.events.is_empty() {
            return Err(EventError::Compacted { wanted, oldest: wanted + 1 });
        }
        Ok(reply.events)
    }
}

impl Client {
    pub(super) async fn read_executor_events(
        &self,
        read: ReadExecutorEvents,
    ) -> Result<ReadExecutorEventsReply, ClientError> {
        match self.query(query_request::Kind::ReadExecutorEvents(read)).await? {
            query_reply::Kind::ReadExecutorEvents(reply) => Ok(reply),
            other => Err(unexpected(&other).of_read()),
        }
    }
}
