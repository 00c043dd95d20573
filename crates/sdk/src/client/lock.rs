//! Client locks and elections. Both use a lock queue with the key layout of `api/etcd/lock` and of etcd's own clients,
//! so all three can contend for the same lock.

use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::{KvReject, Reject};
use cairn_model::ids::{LeaseId, Revision};
use cairn_model::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::mvccpb::event::EventType;
use cairn_model::rules::kv::prefix_end;

use super::{Client, ClientError, is_created_at, revision};

/// The head of a lock queue: a held lock or a won election. It is valid as long as its key exists.
#[derive(Clone, Debug)]
pub struct Turn {
    /// The holder's key.
    pub key: Bytes,
    /// The fencing token: the key's creation revision, which is greater for every later holder. Pass it to the
    /// protected resource, which should reject smaller tokens.
    pub token: Revision,
}

/// A named lock queue. Builds its keys and requests.
pub struct Line {
    prefix: Bytes,
}

/// A position in a lock queue.
pub struct Entered {
    /// The waiter's key.
    pub key: Bytes,
    /// The key's creation revision, which orders the queue.
    pub created: Revision,
    /// Whether this request created the key. False if it already existed under the same lease.
    pub is_new: bool,
}

impl Line {
    /// The lock queue called `name`.
    pub fn new(name: &[u8]) -> Self {
        Self { prefix: [name, b"/"].concat().into() }
    }

    /// The `key` and `range_end` that select the whole queue.
    pub fn keys(&self) -> (Bytes, Bytes) {
        (self.prefix.clone(), prefix_end(&self.prefix))
    }

    fn key(&self, lease: LeaseId) -> Bytes {
        [&self.prefix[..], lease.to_string().as_bytes()].concat().into()
    }

    /// Builds the transaction that joins the queue under `lease`, with `says` as the key's value. An existing key of
    /// the same lease keeps its position but is rewritten, which fences off the cleanup of an abandoned earlier call.
    pub fn enter(&self, lease: LeaseId, says: Bytes) -> TxnRequest {
        let key = self.key(lease);
        let put = PutRequest { key: key.clone(), value: says, lease: lease.0, ..PutRequest::default() };
        let put = RequestOp { request: Some(Request::RequestPut(put)) };
        let get = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        let get = RequestOp { request: Some(Request::RequestRange(get)) };
        TxnRequest { compare: vec![is_created_at(key, 0)], success: vec![put.clone()], failure: vec![get, put] }
    }

    /// Interprets the reply to [`Line::enter`].
    pub fn entered(&self, lease: LeaseId, reply: &TxnResponse) -> Entered {
        let found = match reply.responses.first().and_then(|response| response.response.as_ref()) {
            Some(Response::ResponseRange(range)) => range.kvs.first(),
            _ => None,
        };
        let created = found.map(|row| Revision(row.create_revision.cast_unsigned()));
        Entered {
            key: self.key(lease),
            created: created.unwrap_or_else(|| revision(reply.header.as_ref())),
            is_new: created.is_none(),
        }
    }
}

impl Client {
    /// Joins the lock queue `name` with the value `says`, and waits to reach its head. The caller must keep `lease`
    /// alive meanwhile, and revoke it to leave the queue.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the lease has expired or was revoked.
    pub async fn wait_turn(&self, name: &str, lease: LeaseId, says: &[u8]) -> Result<Turn, ClientError> {
        let line = Line::new(name.as_bytes());
        let reply = self.txn(line.enter(lease, Bytes::copy_from_slice(says))).await?;
        let Entered { key, created: token, .. } = line.entered(lease, &reply);
        loop {
            let (before, seen) = self.just_before(&line, token).await?;
            let Some(before) = before else { break };
            self.gone(before.key, seen).await?;
        }
        let own = self.range(RangeRequest { key: key.clone(), ..RangeRequest::default() }).await?;
        match own.kvs.first().is_some_and(|row| row.create_revision.cast_unsigned() == token.0) {
            true => Ok(Turn { key, token }),
            false => Err(ClientError::Rejected(Reject::Kv(KvReject::LeaseNotFound(lease)))),
        }
    }

    /// Acquires the cluster-wide lock `name`, runs `work`, and releases the lock. `work` receives a fencing token that
    /// increases with every holder. Pass it to the protected resource, which should reject smaller tokens.
    ///
    /// If the holder dies, the lock expires after `ttl`. If the lease cannot be renewed in time, `work` is dropped
    /// before another client can acquire the lock.
    ///
    /// # Errors
    /// See [`ClientError`]. Also fails if the lock is lost before `work` completes.
    pub async fn locked<T>(
        &self,
        name: &str,
        ttl: Duration,
        work: impl AsyncFnOnce(Revision) -> T,
    ) -> Result<T, ClientError> {
        let mut lease = self.hold_lease(ttl).await?;
        let id = lease.id();
        let done = async {
            let turn = tokio::select! {
                biased;
                turn = self.wait_turn(name, id, b"") => turn?,
                lost = lease.keep() => return Err(lost),
            };
            tokio::select! {
                biased;
                done = work(turn.token) => Ok(done),
                lost = lease.keep() => Err(lost),
            }
        };
        let done = done.await;
        // If revocation fails, the key is deleted when the lease expires.
        let _ = lease.revoke().await;
        done
    }

    /// Reads the head of the lock queue `name`, linearizably. Also returns the revision of the read.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn whose_turn(&self, name: &str) -> Result<(Option<KeyValue>, Revision), ClientError> {
        let reply = self.in_line(&Line::new(name.as_bytes()), 0, SortOrder::Ascend).await?;
        Ok((reply.kvs.into_iter().next(), revision(reply.header.as_ref())))
    }

    async fn just_before(&self, line: &Line, token: Revision) -> Result<(Option<KeyValue>, Revision), ClientError> {
        let reply = self.in_line(line, token.0.cast_signed() - 1, SortOrder::Descend).await?;
        Ok((reply.kvs.into_iter().next(), revision(reply.header.as_ref())))
    }

    /// Reads the oldest or newest key of the queue, among those created up to revision `upto` (0: no bound).
    async fn in_line(&self, line: &Line, upto: i64, order: SortOrder) -> Result<RangeResponse, ClientError> {
        let (key, range_end) = line.keys();
        let mut range = RangeRequest { key, range_end, max_create_revision: upto, limit: 1, ..RangeRequest::default() };
        range.set_sort_target(SortTarget::Create);
        range.set_sort_order(order);
        self.range(range).await
    }

    /// Waits for the deletion of a key that existed at revision `seen`.
    async fn gone(&self, key: Bytes, seen: Revision) -> Result<(), ClientError> {
        let start_revision = seen.0.cast_signed() + 1;
        let mut watch = self.watch(WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() });
        loop {
            match watch.next().await {
                Ok(changes) if changes.events.iter().any(|event| event.r#type() == EventType::Delete) => return Ok(()),
                Ok(_) => {}
                // The deletion may have been compacted away. The caller reads the queue again.
                Err(ClientError::Rejected(Reject::Kv(KvReject::Compacted { .. }))) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}
