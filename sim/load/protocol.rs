//! The protocol over which a load reaches keys, leases and locks: that of our own client library, or etcd's gRPC.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::{AuthReject, KvReject, Reject};
use cairn_model::ids::{Address, LeaseId};
use cairn_model::io::{Channel, ChannelError, Io};
use cairn_model::proto::etcdserverpb::kv_client::KvClient;
use cairn_model::proto::etcdserverpb::lease_client::LeaseClient;
use cairn_model::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
    TxnRequest, TxnResponse,
};
use cairn_model::proto::v3lockpb::LockRequest;
use cairn_model::proto::v3lockpb::lock_client::LockClient;
use cairn_sdk::client::{Client, ClientError};
use futures_util::future::BoxFuture;
use futures_util::stream;
use tonic::{Code, Response, Status};

use crate::record::history::Seen;

/// A client of one of the two protocols.
pub enum Protocol {
    /// The client library, with sessions and retries.
    Cairn(Client),
    /// etcd's gRPC: one request, one attempt, as etcd's clients do.
    Etcd(EtcdClient),
}

/// A client that speaks etcd's gRPC.
pub struct EtcdClient {
    io: Io,
    channels: Vec<Channel>,
    /// The member that is asked next.
    turn: AtomicUsize,
    /// How many ranges of several keys it has read.
    ranges: AtomicUsize,
    timeout: Duration,
    /// Checks acknowledged writes.
    witness: Option<Arc<dyn Witness>>,
}

/// Compares an acknowledged write with a serializable read from the same member right afterwards.
pub trait Witness: Send + Sync {
    /// Checks the headers of the write and the read.
    fn look(&self, changed: &ResponseHeader, read: &ResponseHeader);
}

/// The timeout of the witness's read. It is short because it extends the write's interval in the history, which weakens
/// the ordering checks.
const WITNESS_PATIENCE: Duration = Duration::from_millis(200);
/// The page size of range reads, in keys.
const PAGE_KEYS: i64 = 2;

type Call<T> = BoxFuture<'static, Result<Response<T>, Status>>;

impl EtcdClient {
    /// A client of these members, with a timeout for each call.
    pub fn new(io: Io, members: &[Address], timeout: Duration) -> Self {
        let channels = members.iter().map(|address| io.network.connect(address)).collect();
        Self { io, channels, turn: AtomicUsize::new(0), ranges: AtomicUsize::new(0), timeout, witness: None }
    }

    /// Adds a witness that checks acknowledged writes.
    pub fn witnessed(self, witness: Arc<dyn Witness>) -> Self {
        Self { witness: Some(witness), ..self }
    }

    /// Every other range is streamed.
    fn streams_next(&self) -> bool {
        self.ranges.fetch_add(1, Ordering::Relaxed) % 2 == 1
    }

    /// Sends a write, followed by the witness's read.
    async fn change<T>(
        &self,
        header: fn(&T) -> Option<&ResponseHeader>,
        call: impl FnOnce(Channel) -> Call<T>,
    ) -> Result<T, Seen> {
        let reply = self.call(call).await?;
        if let (Some(witness), Some(changed)) = (&self.witness, header(&reply)) {
            let range = RangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                count_only: true,
                serializable: true,
                ..RangeRequest::default()
            };
            let at = self.channels[self.turn.load(Ordering::Relaxed) % self.channels.len()].clone();
            let read = self.io.clock.timeout(WITNESS_PATIENCE, KvClient::new(at).range(range)).await;
            let read = read.ok().and_then(|answer| answer.ok()).map(Response::into_inner);
            // This holds even if the member has restarted in between: it serves only after it has caught up with its
            // earlier state.
            if let Some(RangeResponse { header: Some(read), .. }) = read {
                witness.look(changed, &read);
            }
        }
        Ok(reply)
    }

    async fn call<T>(&self, call: impl FnOnce(Channel) -> Call<T>) -> Result<T, Seen> {
        self.call_within(self.timeout, call).await
    }

    async fn call_within<T>(&self, patience: Duration, call: impl FnOnce(Channel) -> Call<T>) -> Result<T, Seen> {
        let channel = self.channels[self.turn.load(Ordering::Relaxed) % self.channels.len()].clone();
        let seen = match self.io.clock.timeout(patience, call(channel)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => told(&status),
            Err(_) => Seen::Unknown,
        };
        if matches!(seen, Seen::NotDone | Seen::Unknown) {
            self.turn.fetch_add(1, Ordering::Relaxed);
        }
        Err(seen)
    }
}

/// Reads a range with `RangeStream`, and merges its pages as etcd's clients do.
async fn stream_range(at: Channel, range: RangeRequest) -> Result<Response<RangeResponse>, Status> {
    let mut grpc = tonic::client::Grpc::new(at);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/RangeStream");
    let codec = tonic_prost::ProstCodec::<RangeRequest, RangeStreamResponse>::default();
    let mut pages = grpc.server_streaming(tonic::Request::new(range), path, codec).await?.into_inner();
    let mut whole = RangeResponse::default();
    while let Some(page) = pages.message().await? {
        sometimes!(!whole.kvs.is_empty(), "a range was streamed in several pages");
        let page = page.range_response.unwrap_or_default();
        whole = RangeResponse { kvs: [whole.kvs, page.kvs].concat(), ..page };
    }
    Ok(Response::new(whole))
}

/// Maps an etcd error to an outcome.
fn told(status: &Status) -> Seen {
    match (status.code(), status.message()) {
        (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted") => Seen::Compacted,
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded") => Seen::Full,
        // The lock service returns this message with the code `Unknown`.
        (Code::PermissionDenied | Code::Unknown, "etcdserver: permission denied") => Seen::Denied,
        // An impossible outcome; see `failed`.
        (Code::Aborted, "etcdserver: others of the entry have read too much") => Seen::Put(0),
        // The waiter's key in the lock queue is gone.
        (Code::Unknown, "mutex: session is expired") => Seen::Got(None),
        (Code::Unavailable, "etcdserver: no leader")
        | (Code::ResourceExhausted, "etcdserver: too many requests")
        | (Code::Unauthenticated | Code::InvalidArgument | Code::Unimplemented, _) => Seen::NotDone,
        _ if ChannelError::is_connect(status) => Seen::NotDone,
        _ => Seen::Unknown,
    }
}

fn failed(error: ClientError) -> Seen {
    match error {
        ClientError::Rejected(Reject::Kv(KvReject::Compacted { .. })) => Seen::Compacted,
        ClientError::Rejected(Reject::Kv(KvReject::LeaseNotFound(_))) => Seen::Got(None),
        ClientError::Rejected(Reject::Kv(KvReject::NoSpace)) => Seen::Full,
        ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => Seen::Denied,
        // An impossible outcome: a client must never be rejected for what other commands in the same entry have read.
        ClientError::Rejected(Reject::Kv(KvReject::EntryFull)) => Seen::Put(0),
        ClientError::Unavailable(_) | ClientError::Invalid(_) => Seen::NotDone,
        _ => Seen::Unknown,
    }
}

impl Protocol {
    /// Reads keys. Ranges are read in pages where possible.
    pub async fn range(&self, range: RangeRequest) -> Result<RangeResponse, Seen> {
        match self {
            Self::Cairn(client) if !range.range_end.is_empty() => {
                let newest = range.revision == 0;
                client.range_in_pages(range, PAGE_KEYS).await.map_err(|error| match failed(error) {
                    // The read is pinned to the revision of its first page, which may be compacted before the last.
                    Seen::Compacted if newest => Seen::NotDone,
                    seen => seen,
                })
            }
            Self::Cairn(client) => client.range(range).await.map_err(failed),
            Self::Etcd(etcd) if !range.range_end.is_empty() && etcd.streams_next() => {
                let newest = range.revision == 0;
                let read = etcd.call(|at| Box::pin(stream_range(at, range))).await;
                read.map_err(|seen| if newest && matches!(seen, Seen::Compacted) { Seen::NotDone } else { seen })
            }
            Self::Etcd(etcd) => etcd.call(|at| Box::pin(async move { KvClient::new(at).range(range).await })).await,
        }
    }

    /// Sets a key.
    pub async fn put(&self, put: PutRequest) -> Result<PutResponse, Seen> {
        match self {
            Self::Cairn(client) => client.put_request(put).await.map_err(failed),
            Self::Etcd(etcd) => {
                let call = |at| -> Call<_> { Box::pin(async move { KvClient::new(at).put(put).await }) };
                etcd.change(|reply| reply.header.as_ref(), call).await
            }
        }
    }

    /// Removes keys.
    pub async fn delete(&self, delete: DeleteRangeRequest) -> Result<DeleteRangeResponse, Seen> {
        match self {
            Self::Cairn(client) => client.delete_range(delete).await.map_err(failed),
            Self::Etcd(etcd) => {
                let call = |at| -> Call<_> { Box::pin(async move { KvClient::new(at).delete_range(delete).await }) };
                etcd.change(|reply| reply.header.as_ref(), call).await
            }
        }
    }

    /// Carries out a transaction.
    pub async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Seen> {
        match self {
            Self::Cairn(client) => client.txn(txn).await.map_err(failed),
            Self::Etcd(etcd) => {
                let call = |at| -> Call<_> { Box::pin(async move { KvClient::new(at).txn(txn).await }) };
                etcd.change(|reply| reply.header.as_ref(), call).await
            }
        }
    }

    /// Compacts the key history.
    pub async fn compact(&self, compact: CompactionRequest) -> Result<CompactionResponse, Seen> {
        match self {
            Self::Cairn(client) => client.compact(compact).await.map_err(failed),
            Self::Etcd(etcd) => etcd.call(|at| Box::pin(async move { KvClient::new(at).compact(compact).await })).await,
        }
    }

    /// Grants a lease.
    pub async fn grant(&self, grant: LeaseGrantRequest) -> Result<LeaseGrantResponse, Seen> {
        match self {
            Self::Cairn(client) => {
                let ttl = Duration::from_secs(grant.ttl.cast_unsigned());
                let (id, ttl) = client.grant_lease(None, ttl).await.map_err(failed)?;
                let ttl = ttl.as_secs().cast_signed();
                Ok(LeaseGrantResponse { id: id.0, ttl, ..LeaseGrantResponse::default() })
            }
            Self::Etcd(etcd) => {
                etcd.call(|at| Box::pin(async move { LeaseClient::new(at).lease_grant(grant).await })).await
            }
        }
    }

    /// Renews a lease. Returns its TTL in seconds; 0 if there is no such lease.
    pub async fn keep_alive(&self, keep: LeaseKeepAliveRequest) -> Result<u64, Seen> {
        match self {
            Self::Cairn(client) => match client.keep_lease_alive(LeaseId(keep.id)).await {
                Ok(ttl) => Ok(ttl.as_secs()),
                Err(ClientError::Rejected(Reject::Kv(KvReject::LeaseNotFound(_)))) => Ok(0),
                Err(error) => Err(failed(error)),
            },
            Self::Etcd(etcd) => {
                let one = |at| -> Call<LeaseKeepAliveResponse> {
                    Box::pin(async move {
                        let answers = LeaseClient::new(at).lease_keep_alive(stream::iter([keep])).await?;
                        let answer = answers.into_inner().message().await?;
                        answer.map(Response::new).ok_or_else(|| Status::unknown("the stream ended without an answer"))
                    })
                };
                Ok(etcd.call(one).await?.ttl.cast_unsigned())
            }
        }
    }

    /// Returns a lease's remaining TTL and its keys; `None` if there is no such lease.
    pub async fn time_to_live(&self, lease: LeaseId) -> Result<Option<LeaseTimeToLiveResponse>, Seen> {
        match self {
            Self::Cairn(client) => client.lease(lease, true).await.map_err(failed),
            Self::Etcd(etcd) => {
                let asked = LeaseTimeToLiveRequest { id: lease.0, keys: true };
                let one =
                    |at| -> Call<_> { Box::pin(async move { LeaseClient::new(at).lease_time_to_live(asked).await }) };
                etcd.call(one).await.map(|reply| (reply.ttl >= 0).then_some(reply))
            }
        }
    }

    /// Revokes a lease.
    pub async fn revoke(&self, revoke: LeaseRevokeRequest) -> Result<(), Seen> {
        match self {
            Self::Cairn(client) => client.revoke_lease(LeaseId(revoke.id)).await.map(|_| ()).map_err(failed),
            Self::Etcd(etcd) => {
                let one = |at| -> Call<_> { Box::pin(async move { LeaseClient::new(at).lease_revoke(revoke).await }) };
                etcd.call(one).await.map(|_| ())
            }
        }
    }

    /// Waits up to `patience` for a lock. Returns the lock key and its create revision. Fails with `Seen::Got(None)` if
    /// the key is gone.
    pub async fn lock(&self, name: &str, lease: i64, patience: Duration) -> Result<(Bytes, u64), Seen> {
        match self {
            Self::Cairn(client) => {
                let waiting = client.wait_turn(name, LeaseId(lease), b"");
                match client.within(patience, waiting).await {
                    Some(turn) => turn.map(|turn| (turn.key, turn.token.0)).map_err(failed),
                    None => Err(Seen::Unknown),
                }
            }
            Self::Etcd(etcd) => {
                let request = LockRequest { name: Bytes::copy_from_slice(name.as_bytes()), lease };
                let one = |at| -> Call<_> { Box::pin(async move { LockClient::new(at).lock(request).await }) };
                let key = etcd.call_within(patience, one).await?.key;
                // The key is named after this client's lease, so no other client can have created it.
                let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
                let found = self.range(range).await?.kvs.into_iter().next().ok_or(Seen::Unknown)?;
                Ok((key, found.create_revision.cast_unsigned()))
            }
        }
    }

    /// Waits.
    pub async fn pause(&self, span: Duration) {
        match self {
            Self::Cairn(client) => client.pause(span).await,
            Self::Etcd(etcd) => etcd.io.clock.sleep(span).await,
        }
    }
}
