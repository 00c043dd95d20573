//! The tuple space for plain gRPC clients, without sessions.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::error::{AuthReject, Reject};
use cairn_model::limits::REQUEST_TIMEOUT;
use cairn_model::proto::v1::change_tuples::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::find_tuples::Purpose;
use cairn_model::proto::v1::tuples_server::Tuples;
use cairn_model::proto::v1::{
    ChangeTuples, CountTuplesReply, FindTuples, FindTuplesReply, MatchRequest, SettleTupleRequest, TakeTuple,
    TupleReply, WriteTuple, WriteTupleRequest, reply,
};
use cairn_model::time::Monotonic;
use cairn_server::{Caller, ReadOptions, Server, asked_timeout};
use cairn_state::command::{self, Checked};
use futures_util::stream::{self, BoxStream};
use tonic::{Request, Response, Status};

/// How long a wait goes on before the member confirms again that it is up to date.
const POLL: Duration = Duration::from_secs(2);

pub(crate) struct TuplesService(pub(crate) Arc<Server>);

fn refused(reject: Reject) -> Status {
    match reject {
        Reject::Auth(AuthReject::TokenInvalid) => Status::unauthenticated(reject.to_string()),
        Reject::Auth(_) => Status::permission_denied(reject.to_string()),
        Reject::Conflict(_) => Status::failed_precondition(reject.to_string()),
        Reject::LimitReached { .. } => Status::resource_exhausted(reject.to_string()),
        _ => Status::invalid_argument(reject.to_string()),
    }
}

/// One call.
struct Call {
    server: Arc<Server>,
    caller: Caller,
    deadline: Monotonic,
}

impl Call {
    fn of<T>(server: &Arc<Server>, request: &Request<T>) -> Self {
        Self { server: server.clone(), caller: Caller::of(request), deadline: server.deadline(request) }
    }

    async fn change(&self, space: String, change: Change) -> Result<TupleReply, Status> {
        self.caller.may_propose().map_err(|reject| refused(reject.into()))?;
        let kind = Kind::ChangeTuples(ChangeTuples { space, change: Some(change) });
        match self.server.execute(Checked::new(self.caller.command(kind)).map_err(refused)?, self.deadline).await?.kind
        {
            Some(reply::Kind::ChangeTuples(reply)) => Ok(reply),
            Some(reply::Kind::Rejection(it)) if let Some(reject) = command::reject(&it) => Err(refused(reject)),
            _ => Err(Status::internal("the reply is from a newer version")),
        }
    }

    async fn find(&self, asked: &MatchRequest, purpose: Purpose, wait: Duration) -> Result<FindTuplesReply, Status> {
        let MatchRequest { space, pattern, after, .. } = asked.clone();
        let wait_ms = wait.min(POLL).as_micros().div_ceil(1_000) as u64;
        let find = FindTuples { space, pattern, purpose: purpose.into(), wait_ms, after };
        self.server.find_tuples(ReadOptions::linearizable(self.deadline), &self.caller, find).await?.1.map_err(refused)
    }
}

impl TuplesService {
    async fn obtain(&self, request: Request<MatchRequest>, purpose: Purpose) -> Result<Response<TupleReply>, Status> {
        let (clock, wait) = (&self.0.io.clock, Duration::from_millis(request.get_ref().wait_ms));
        let timeout = asked_timeout(request.metadata()).unwrap_or(wait.saturating_add(REQUEST_TIMEOUT));
        let call = Call { deadline: self.0.deadline_in(Some(timeout)), ..Call::of(&self.0, &request) };
        let (until, asked) = ((clock.now() + wait).min(call.deadline), request.into_inner());
        loop {
            let mut found = call.find(&asked, purpose, until.since(clock.now())).await?;
            let mut reply = TupleReply { tuple: found.tuples.pop() };
            if purpose == Purpose::Take && reply.tuple.is_some() {
                let take = TakeTuple { pattern: asked.pattern.clone(), hold_ms: asked.hold_ms, from: found.cursor };
                reply = call.change(asked.space.clone(), Change::Take(take)).await?;
            }
            if reply.tuple.is_some() || clock.now() >= until {
                return Ok(Response::new(reply));
            }
        }
    }
}

#[tonic::async_trait]
impl Tuples for TuplesService {
    type SubscribeStream = BoxStream<'static, Result<FindTuplesReply, Status>>;

    async fn write(&self, request: Request<WriteTupleRequest>) -> Result<Response<TupleReply>, Status> {
        let (call, WriteTupleRequest { space, fields, ttl_ms }) = (Call::of(&self.0, &request), request.into_inner());
        call.change(space, Change::Write(WriteTuple { fields, ttl_ms })).await.map(Response::new)
    }

    async fn read(&self, request: Request<MatchRequest>) -> Result<Response<TupleReply>, Status> {
        self.obtain(request, Purpose::Read).await
    }

    async fn take(&self, request: Request<MatchRequest>) -> Result<Response<TupleReply>, Status> {
        self.obtain(request, Purpose::Take).await
    }

    async fn count(&self, request: Request<MatchRequest>) -> Result<Response<CountTuplesReply>, Status> {
        let found = Call::of(&self.0, &request).find(request.get_ref(), Purpose::Count, Duration::ZERO).await?;
        Ok(Response::new(CountTuplesReply { count: found.count, held: found.held }))
    }

    async fn settle(&self, request: Request<SettleTupleRequest>) -> Result<Response<TupleReply>, Status> {
        let (call, SettleTupleRequest { space, settle }) = (Call::of(&self.0, &request), request.into_inner());
        let settle = settle.ok_or_else(|| Status::invalid_argument("settle: missing"))?;
        call.change(space, Change::Settle(settle)).await.map(Response::new)
    }

    async fn change(&self, request: Request<ChangeTuples>) -> Result<Response<TupleReply>, Status> {
        let (call, ChangeTuples { space, change }) = (Call::of(&self.0, &request), request.into_inner());
        let change = change.ok_or_else(|| Status::invalid_argument("change: missing, or from a newer version"))?;
        call.change(space, change).await.map(Response::new)
    }

    async fn subscribe(&self, request: Request<MatchRequest>) -> Result<Response<Self::SubscribeStream>, Status> {
        let (call, asked) = (Call::of(&self.0, &request), request.into_inner());
        let newest = call.find(&asked, Purpose::Follow, Duration::ZERO).await?.cursor;
        let first = FindTuplesReply { cursor: asked.after.unwrap_or(newest), ..FindTuplesReply::default() };
        let asked = MatchRequest { after: Some(first.cursor), ..asked };
        let rest = stream::try_unfold((call, asked), |(mut call, mut asked)| async move {
            loop {
                call.deadline = call.server.deadline_in(None);
                let found = call.find(&asked, Purpose::Follow, POLL).await?;
                asked.after = Some(found.cursor);
                if !found.tuples.is_empty() {
                    return Ok(Some((found, (call, asked))));
                }
            }
        });
        Ok(Response::new(Box::pin(futures_util::StreamExt::chain(stream::iter([Ok(first)]), rest))))
    }
}
