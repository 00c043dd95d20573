//! Client calls for the list of problems, and for the workers' meters.

use std::time::Duration;

use cairn_model::proto::v1::Browse;
use cairn_model::proto::v1::BrowseReply;
use cairn_model::proto::v1::cluster_client::ClusterClient;
use cairn_model::proto::v1::meters_client::MetersClient;
use cairn_model::proto::v1::operator_client::OperatorClient;
use cairn_model::proto::v1::{
    ListWorkers, OverviewReply, OverviewRequest, ReadMeters, StatusReply, StatusRequest, Worker, WorkerReading,
    query_reply, query_request,
};
use futures_util::future::select_ok;

use super::{Client, ClientError};

/// A member may finish one survey and make another, and each may wait for silent nodes.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(8);
/// The report of each member lists up to 10,000 workers.
const ANSWER_BYTES_MAX: usize = 64 << 20;

impl Client {
    /// One page of a list of the dashboard.
    #[doc(hidden)]
    pub async fn browse(&self, asked: Browse) -> Result<BrowseReply, ClientError> {
        match self.query(query_request::Kind::Browse(asked)).await? {
            query_reply::Kind::Browse(reply) => Ok(reply),
            other => Err(super::unexpected(&other)),
        }
    }

    /// Like [`Client::status`], but prefers a member that knows a leader, also for later calls. To a member that is cut
    /// off from the others, the cluster seems to have lost its quorum.
    #[doc(hidden)]
    pub async fn status_of_majority(&self) -> Result<StatusReply, ClientError> {
        let first = self.status().await?;
        if first.leader != 0 || self.endpoints.len() == 1 {
            return Ok(first);
        }
        let asked = self.endpoints.iter().enumerate().map(|(at, (_, channel))| {
            Box::pin(async move {
                match ClusterClient::new(channel.clone()).status(StatusRequest::default()).await {
                    Ok(reply) if reply.get_ref().leader != 0 => Ok((at, reply.into_inner())),
                    _ => Err(()),
                }
            })
        });
        let Some(Ok(((at, status), _))) = self.within(Duration::from_secs(1), select_ok(asked)).await else {
            return Ok(first);
        };
        self.lock().preferred = at;
        Ok(status)
    }

    /// With `is_poll`, the answer may be a few seconds old.
    #[doc(hidden)]
    pub async fn overview(&self, is_poll: bool) -> Result<OverviewReply, ClientError> {
        let patient = Self { attempt_timeout: SURVEY_TIMEOUT, ..self.clone() };
        let reply = patient.attempts(|channel, _| {
            let mut client = OperatorClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            Box::pin(async move {
                // Another endpoint may have the list.
                let lacking = || tonic::Status::unavailable("it is a worker-only node, or is older than 0.3");
                match client.overview(OverviewRequest { is_poll }).await {
                    Err(status) if status.code() == tonic::Code::Unimplemented => Err(lacking()),
                    Ok(reply) if reply.get_ref().tallies.is_empty() => Err(lacking()),
                    reply => reply,
                }
            })
        });
        reply.await.map_err(ClientError::of_read)
    }

    /// Lists the workers from the member's own state, which needs no quorum.
    #[doc(hidden)]
    pub async fn known_workers(&self) -> Result<Vec<Worker>, ClientError> {
        match self.query_any(query_request::Kind::ListWorkers(ListWorkers {}), true).await? {
            query_reply::Kind::ListWorkers(reply) => Ok(reply.workers),
            other => Err(super::unexpected(&other)),
        }
    }

    #[doc(hidden)]
    pub async fn read_meters(&self, workers: Vec<u64>) -> Result<Vec<WorkerReading>, ClientError> {
        let reply = self.attempts(|channel, _| {
            let mut client = MetersClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let asked = ReadMeters { workers: workers.clone() };
            Box::pin(async move { client.read(asked).await })
        });
        Ok(reply.await.map_err(ClientError::of_read)?.workers)
    }
}
