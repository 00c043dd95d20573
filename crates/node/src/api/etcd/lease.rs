//! etcd's `Lease` service: leases on keys.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use cairn_model::headers::REQUIRES_LEADER;
use cairn_model::limits::{KEEP_ALIVES_MAX, KEY_STREAMS_MAX, REQUEST_TIMEOUT};
use cairn_model::proto::etcdserverpb::lease_server::Lease;
use cairn_model::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::reply;
use cairn_server::{Caller, ReadOptions, Server};
use cairn_state::lease;
use futures_util::stream::{self, BoxStream, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::{answer, enter, execute, no_leader, only, rejected, sign, unread};

/// Implements etcd's `Lease` service.
pub struct LeaseService {
    server: Arc<Server>,
    streams: Arc<AtomicUsize>,
}

impl LeaseService {
    /// Creates the service for a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { streams: server.metrics.streams.keep_alive.clone(), server }
    }
}

async fn keep_alive(
    server: &Server,
    caller: &Caller,
    request: LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Status> {
    let deadline = server.io.clock.now() + REQUEST_TIMEOUT;
    // A stream outlives its token, as etcd's does.
    let caller = caller.clone().without_token();
    server
        .read_here(&caller, deadline, |_, rows, rights| Ok(lease::check_renewal(rows, rights, request.id)?))
        .await?
        .1
        .map_err(|reject| rejected(&reject))?;
    execute(server, &caller, Kind::LeaseKeepAlive(request), deadline, only!(LeaseKeepAlive))
        .await
        .map(|reply| sign(server, reply))
}

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let (deadline, caller) = (self.server.deadline(&request), Caller::of(&request));
        answer(&self.server, &caller, Kind::LeaseGrant(request.into_inner()), deadline, only!(LeaseGrant)).await
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (deadline, caller) = (self.server.deadline(&request), Caller::of(&request));
        answer(&self.server, &caller, Kind::LeaseRevoke(request.into_inner()), deadline, only!(LeaseRevoke)).await
    }

    /// Responds in request order. The first failure ends the stream, so that the client tries another member.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let entered = enter(&self.streams, KEY_STREAMS_MAX)?;
        let (server, caller) = (self.server.clone(), Caller::of(&request));
        let requires_leader = request.metadata().get(REQUIRES_LEADER).is_some_and(|value| value == "true");
        let alone = server.clone();
        let alone = async move {
            match requires_leader {
                true => alone.without_leader(None).await,
                false => std::future::pending().await,
            }
        };
        let answers = request
            .into_inner()
            .map_ok(move |request| {
                let (server, caller) = (server.clone(), caller.clone());
                async move { keep_alive(&server, &caller, request).await }
            })
            .try_buffered(limit!(KEEP_ALIVES_MAX));
        // The first error ends the stream.
        let state = (Box::pin(answers), Box::pin(alone), entered);
        let answers = stream::try_unfold(state, |(mut answers, mut alone, entered)| async move {
            let answer = tokio::select! {
                biased;
                answer = answers.try_next() => answer?,
                () = &mut alone => return Err(no_leader()),
            };
            Ok(answer.map(|answer| (answer, (answers, alone, entered))))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (options, caller) = (ReadOptions::linearizable(self.server.deadline(&request)), Caller::of(&request));
        let (_, answer) = self.server.time_to_live(options, &caller, request.into_inner()).await.map_err(unread)?;
        Ok(Response::new(sign(&self.server, answer.map_err(|reject| rejected(&reject))?)))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let (options, caller) = (ReadOptions::linearizable(self.server.deadline(&request)), Caller::of(&request));
        let (_, answer) = self.server.read(options, &caller, request.into_inner()).await.map_err(unread)?;
        Ok(Response::new(sign(&self.server, answer.map_err(|reject| rejected(&reject))?)))
    }
}
