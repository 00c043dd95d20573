//! etcd's `Lock` and `Election` services. Both are queues: a client puts a key with its own lease under a common
//! prefix, and holds the lock once no key with a lower create revision remains (etcd's documentation, "concurrency").
//!
//! ```text
//!   enter: name/lease, if it does not exist ──► waits for the key before it to go ──► its turn, while its own key exists
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::ids::{Index, LeaseId};
use cairn_model::limits::{KEY_STREAMS_MAX, REQUEST_TIMEOUT};
use cairn_model::proto::etcdserverpb::request_op::Request as Operation;
use cairn_model::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RequestOp,
    TxnRequest, TxnResponse,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::reply;
use cairn_model::proto::v3electionpb::election_server::Election;
use cairn_model::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use cairn_model::proto::v3lockpb::lock_server::Lock;
use cairn_model::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::NoAnswer;
use cairn_sdk::client::{Line, is_at, is_created_at};
use cairn_server::{Caller, Server, internal};
use cairn_state::kv::{self, Store};
use cairn_state::table::View;
use futures_util::stream::{self, BoxStream};
use tonic::{Code, Request, Response, Status};

use super::{enter, execute, header, only, rejected, stopped, unread};
use crate::api::Entered;

/// TTL of the lease granted to a caller that supplies none (also etcd's default).
const LEASE_SECS: i64 = 60;
/// How often that lease is renewed while the caller waits.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// Implements etcd's `Lock` and `Election` services.
#[derive(Clone)]
pub struct LockService {
    server: Arc<Server>,
    waiting: Arc<AtomicUsize>,
}

/// A position in a lock queue. Dropping it, as when the client cancels, deletes its key, unless another call has taken
/// the key over.
struct Place {
    server: Arc<Server>,
    caller: Caller,
    line: Line,
    key: Bytes,
    /// The key's create revision.
    created: u64,
    /// Whether this call created the key. It must not delete a key that already existed.
    is_new: bool,
    lease: LeaseId,
    /// Whether this call granted the lease.
    is_own: bool,
    /// Set once the lock is acquired, so that the key survives the drop.
    kept: bool,
    _room: Entered,
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.kept || !self.is_new {
            return;
        }
        let (server, caller) = (self.server.clone(), self.caller.clone().without_token());
        let (key, wrote) = (self.key.clone(), kv::signed(self.created));
        let leave = async move {
            let delete = Operation::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() });
            let _ = only_if(&server, &caller, is_at(key, wrote), delete).await;
        };
        self.server.io.spawn.spawn("a place in a line", Box::pin(leave)).detach();
    }
}

/// Executes a transaction.
async fn txn(server: &Server, caller: &Caller, txn: TxnRequest) -> Result<TxnResponse, Status> {
    let deadline = server.io.clock.now() + REQUEST_TIMEOUT;
    execute(server, caller, Kind::Txn(txn), deadline, only!(Txn)).await.map_err(said)
}

/// Executes `then` if the comparison holds, and returns its revision in that case.
async fn only_if(server: &Server, caller: &Caller, holds: Compare, then: Operation) -> Result<Option<i64>, Status> {
    let request =
        TxnRequest { compare: vec![holds], success: vec![RequestOp { request: Some(then) }], failure: Vec::new() };
    let reply = txn(server, caller, request).await?;
    Ok(reply.succeeded.then(|| reply.header.map_or(0, |header| header.revision)))
}

impl LockService {
    /// Creates the services for a member.
    pub fn new(server: Arc<Server>) -> Self {
        Self { waiting: server.metrics.streams.lock.clone(), server }
    }

    /// Joins a lock queue.
    async fn enter(&self, caller: Caller, name: &[u8], lease: i64, says: Bytes) -> Result<Place, Status> {
        let server = &self.server;
        let room = enter(&self.waiting, KEY_STREAMS_MAX)?;
        let is_own = lease == 0;
        let lease = LeaseId(if is_own { grant(server, &caller).await? } else { lease });
        let line = Line::new(name);
        let reply = match txn(server, &caller, line.enter(lease, says)).await {
            Ok(reply) => reply,
            Err(status) => {
                // The transaction may have committed, or may still commit. Revoking the lease removes its key.
                if is_own {
                    let (server, caller) = (server.clone(), caller.without_token());
                    let revoke = Kind::LeaseRevoke(LeaseRevokeRequest { id: lease.0 });
                    let let_go = async move {
                        let deadline = server.io.clock.now() + REQUEST_TIMEOUT;
                        let _ = execute(&server, &caller, revoke, deadline, Some).await;
                    };
                    self.server.io.spawn.spawn("a lease of nobody's", Box::pin(let_go)).detach();
                }
                return Err(status);
            }
        };
        let entered = line.entered(lease, &reply);
        Ok(Place {
            server: server.clone(),
            caller,
            line,
            key: entered.key,
            created: entered.created.0,
            is_new: entered.is_new,
            lease,
            is_own,
            kept: false,
            _room: room,
        })
    }
}

async fn grant(server: &Server, caller: &Caller) -> Result<i64, Status> {
    let deadline = server.io.clock.now() + REQUEST_TIMEOUT;
    let grant = Kind::LeaseGrant(LeaseGrantRequest { ttl: LEASE_SECS, id: 0 });
    execute(server, caller, grant, deadline, only!(LeaseGrant)).await.map(|reply| reply.id).map_err(said)
}

/// Reads a queue's keys from the local state, after checking the caller's read permission.
async fn look<T>(
    server: &Server,
    caller: &Caller,
    line: &Line,
    read: impl Fn(&Store<'_, View>) -> Result<T, NoAnswer>,
) -> Result<T, Status> {
    let (key, range_end) = line.keys();
    let answer = |head: &_, rows: &_, rights: Rights<'_>| {
        rights.read(&key, &range_end)?;
        read(&Store::of(head, rows))
    };
    let deadline = server.io.clock.now() + REQUEST_TIMEOUT;
    server.read_here(caller, deadline, answer).await?.1.map_err(|reject| said(rejected(&reject)))
}

impl Place {
    async fn look<T>(&self, read: impl Fn(&Store<'_, View>) -> Result<T, NoAnswer> + Send) -> Result<T, Status> {
        look(&self.server, &self.caller, &self.line, read).await
    }

    /// Waits until no older key remains, and returns the store's revision at that point. Local reads suffice: `enter`
    /// returns only after this member has applied the key, and therefore all older ones.
    async fn turn(&self) -> Result<i64, Status> {
        let server = &self.server;
        let mut before: Option<(Bytes, u64)> = None;
        let mut kept_alive = server.io.clock.now();
        loop {
            let seen = server.raft.status().applied;
            // The set of older keys can only shrink after this key was created, on every member.
            let is_there = match &before {
                Some((key, created)) => self.look(|store| Ok(store.created(key)? == Some(*created))).await?,
                None => false,
            };
            if !is_there {
                before = self.before().await?;
                if before.is_none() {
                    return self.confirm().await;
                }
            }
            let changed = server.raft.wait_or_end(move |status| (status.applied > seen).then_some(()));
            if let Ok(None) = server.io.clock.timeout(KEEP_ALIVE, changed).await {
                return Err(stopped());
            }
            let now = server.io.clock.now();
            if self.is_own && now.since(kept_alive) >= KEEP_ALIVE {
                kept_alive = now;
                let keep = Kind::LeaseKeepAlive(LeaseKeepAliveRequest { id: self.lease.0 });
                execute(server, &self.caller, keep, now + REQUEST_TIMEOUT, Some).await?;
            }
        }
    }

    /// The predecessor's key and create revision.
    async fn before(&self) -> Result<Option<(Bytes, u64)>, Status> {
        let (key, range_end) = self.line.keys();
        self.look(|store| store.created_before((&key, &range_end), self.created)).await
    }

    /// Checks linearizably that this key still exists: its lease may have expired during the wait.
    async fn confirm(&self) -> Result<i64, Status> {
        let deadline = self.server.io.clock.now() + REQUEST_TIMEOUT;
        self.server.read_barrier(deadline).await.map_err(unread)?;
        let (created, newest) =
            self.look(|store| Ok((store.created(&self.key)?, kv::signed(store.revision())))).await?;
        match created == Some(self.created) {
            true => Ok(newest),
            false => Err(Status::unknown("mutex: session is expired")),
        }
    }
}

/// Returns the head of a queue, unless its mod revision is `known`, and the store's revision.
async fn first(server: &Server, caller: &Caller, name: &[u8], known: i64) -> Result<(Option<KeyValue>, i64), Status> {
    let line = Line::new(name);
    let (key, range_end) = line.keys();
    look(server, caller, &line, |store| {
        let row = store.created_first((&key, &range_end), known.cast_unsigned())?;
        Ok((row, kv::signed(store.revision())))
    })
    .await
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = Caller::of(&request);
        let LockRequest { name, lease } = request.into_inner();
        let mut place = self.enter(caller, &name, lease, Bytes::new()).await?;
        let revision = place.turn().await?;
        place.kept = true;
        Ok(Response::new(LockResponse { header: header(&self.server, revision), key: place.key.clone() }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let (deadline, caller) = (self.server.deadline(&request), Caller::of(&request));
        let delete = DeleteRangeRequest { key: request.into_inner().key, ..DeleteRangeRequest::default() };
        let done = execute(&self.server, &caller, Kind::DeleteRange(delete), deadline, only!(DeleteRange)).await;
        let reply = done.map_err(said)?;
        let revision = reply.header.map_or(0, |header| header.revision);
        Ok(Response::new(UnlockResponse { header: header(&self.server, revision) }))
    }
}

fn leader_of(request: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    request.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

/// Converts a refusal to code `UNKNOWN`: etcd's locks and elections report only the message.
fn said(status: Status) -> Status {
    match status.code() {
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::FailedPrecondition => {
            Status::unknown(status.message())
        }
        _ => status,
    }
}

#[tonic::async_trait]
impl Election for LockService {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let caller = Caller::of(&request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let mut place = self.enter(caller, &name, lease, value).await?;
        let revision = place.turn().await?;
        place.kept = true;
        let leader = LeaderKey { name, key: place.key.clone(), rev: kv::signed(place.created), lease: place.lease.0 };
        Ok(Response::new(CampaignResponse { header: header(&self.server, revision), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let caller = Caller::of(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader_of(leader)?;
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        match only_if(&self.server, &caller, is_created_at(key, rev), Operation::RequestPut(put)).await? {
            Some(revision) => Ok(Response::new(ProclaimResponse { header: header(&self.server, revision) })),
            None => Err(Status::unknown("election: not leader")),
        }
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let deadline = self.server.deadline(&request);
        self.server.read_barrier(deadline).await.map_err(unread)?;
        match first(&self.server, &Caller::of(&request), &request.get_ref().name, 0).await? {
            (Some(row), revision) => {
                Ok(Response::new(LeaderResponse { header: header(&self.server, revision), kv: Some(row) }))
            }
            (None, _) => Err(Status::unknown("election: no leader")),
        }
    }

    /// Changes in quick succession may be coalesced into the last one.
    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let entered = enter(&self.waiting, KEY_STREAMS_MAX)?;
        self.server.read_barrier(self.server.deadline(&request)).await.map_err(unread)?;
        let (server, caller) = (self.server.clone(), Caller::of(&request));
        let who = (caller, request.into_inner().name);
        let told = stream::try_unfold((server, who, entered, Index(0), 0), |state| async move {
            let (server, who, entered, mut seen, last) = state;
            loop {
                let applied = server.raft.wait_or_end(move |status| (status.applied > seen).then_some(status.applied));
                seen = applied.await.ok_or_else(stopped)?;
                let (row, revision) = first(&server, &who.0, &who.1, last).await?;
                if let Some(row) = row {
                    let last = row.mod_revision;
                    let told = LeaderResponse { header: header(&server, revision), kv: Some(row) };
                    return Ok(Some((told, (server, who, entered, seen, last))));
                }
            }
        });
        Ok(Response::new(Box::pin(told)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = Caller::of(&request);
        let LeaderKey { key, rev, .. } = leader_of(request.into_inner().leader)?;
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        // A candidate that has already lost leadership resigns successfully.
        let revision =
            only_if(&self.server, &caller, is_created_at(key, rev), Operation::RequestDeleteRange(delete)).await?;
        let newest = || Ok::<_, Status>(kv::signed(self.server.reader.view().map_err(internal)?.0.revision));
        let revision = revision.map_or_else(newest, Ok)?;
        Ok(Response::new(ResignResponse { header: header(&self.server, revision) }))
    }
}
