//! Client calls for the key-value store.

use bytes::Bytes;
use cairn_model::error::{KvReject, Reject};
use cairn_model::ids::Revision;
use cairn_model::limits::RANGE_PAGE_KEYS;
use cairn_model::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use cairn_model::proto::etcdserverpb::request_op::Request;
use cairn_model::proto::etcdserverpb::response_op::Response;
use cairn_model::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use cairn_model::proto::mvccpb::KeyValue;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{query_reply, query_request, reply};
use cairn_model::rules::kv;

use super::{Client, ClientError, unexpected};

impl Client {
    /// Reads keys, linearizably unless `range.serializable` is set.
    ///
    /// # Errors
    /// See [`ClientError`]. Never `Unknown`, because a read has no effect.
    pub async fn range(&self, range: RangeRequest) -> Result<RangeResponse, ClientError> {
        let serializable = range.serializable;
        match self.query_any(query_request::Kind::Range(range), serializable).await? {
            query_reply::Kind::Range(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets a key, exactly once.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_request(&self, put: PutRequest) -> Result<PutResponse, ClientError> {
        match self.execute(Kind::Put(put)).await? {
            reply::Kind::Put(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Deletes a range of keys, exactly once.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_range(&self, delete: DeleteRangeRequest) -> Result<DeleteRangeResponse, ClientError> {
        match self.execute(Kind::DeleteRange(delete)).await? {
            reply::Kind::DeleteRange(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a transaction exactly once. A read-only transaction is served as a linearizable read.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, ClientError> {
        if kv::only_reads(&txn) {
            return match self.query(query_request::Kind::Txn(txn)).await? {
                query_reply::Kind::Txn(reply) => Ok(reply),
                other => Err(unexpected(&other)),
            };
        }
        match self.execute(Kind::Txn(txn)).await? {
            reply::Kind::Txn(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Compacts the history: discards versions that were superseded before a revision.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the revision is already compacted or in the future.
    pub async fn compact(&self, compact: CompactionRequest) -> Result<CompactionResponse, ClientError> {
        match self.execute(Kind::Compact(compact)).await? {
            reply::Kind::Compact(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads one key, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`]. Never `Unknown`, because a read has no effect.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, ClientError> {
        let range = RangeRequest { key: Bytes::copy_from_slice(key.as_ref()), ..RangeRequest::default() };
        Ok(self.range(range).await?.kvs.into_iter().next())
    }

    /// Reads all keys with a prefix, in key order, at a single revision.
    ///
    /// # Errors
    /// See [`range_in_pages`](Self::range_in_pages).
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, ClientError> {
        let (key, range_end) = with_prefix(prefix.as_ref());
        let range = RangeRequest { key, range_end, ..RangeRequest::default() };
        Ok(self.range_in_pages(range, limit!(RANGE_PAGE_KEYS)).await?.kvs)
    }

    /// Reads a range in key order, in pages of `page_keys` keys (at least 1), all at the first page's revision. The
    /// result equals that of a single read, and respects `range.limit`. For other sort orders, use
    /// [`range`](Self::range).
    ///
    /// If the request names no revision and a compaction overtakes the read, it restarts until the client's timeout.
    ///
    /// # Errors
    /// See [`ClientError`]. Never `Unknown`; `Rejected` if the revision is compacted.
    pub async fn range_in_pages(&self, range: RangeRequest, page_keys: i64) -> Result<RangeResponse, ClientError> {
        let clock = &self.io.clock;
        let deadline = clock.now() + self.timeout;
        loop {
            match self.pages(range.clone(), page_keys).await {
                Err(ClientError::Rejected(Reject::Kv(KvReject::Compacted { .. })))
                    if range.revision == 0 && clock.now() < deadline => {}
                answer => return answer,
            }
        }
    }

    async fn pages(&self, mut range: RangeRequest, page_keys: i64) -> Result<RangeResponse, ClientError> {
        let limit = if range.limit > 0 { range.limit } else { i64::MAX };
        range.limit = limit.min(page_keys);
        let mut all = self.range(range.clone()).await?;
        if range.revision == 0 {
            range.revision = revision(all.header.as_ref()).0.cast_signed();
        }
        loop {
            let left = limit - i64::try_from(all.kvs.len()).unwrap_or(i64::MAX);
            let Some(last) = all.kvs.last().filter(|_| all.more && left > 0) else { return Ok(all) };
            // The smallest key after the last one.
            range.key = [&last.key[..], &[0]].concat().into();
            range.limit = left.min(page_keys);
            let page = self.range(range.clone()).await?;
            all.kvs.extend(page.kvs);
            all.more = page.more;
        }
    }

    /// Deletes all keys with a prefix, exactly once. Returns how many were deleted.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<u64, ClientError> {
        let (key, range_end) = with_prefix(prefix.as_ref());
        Ok(self.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?.deleted.cast_unsigned())
    }

    /// Sets a key and returns the new revision. With `expected`, this is a compare-and-swap on the key's modification
    /// revision; 0 means that the key must not exist.
    ///
    /// # Errors
    /// See [`ClientError`]. `RevisionMismatch` if the comparison fails.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        expected: Option<Revision>,
    ) -> Result<Revision, ClientError> {
        let (key, value) = (key.as_ref(), value.as_ref());
        let put = PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), ..PutRequest::default() };
        match expected {
            None => Ok(revision(self.put_request(put).await?.header.as_ref())),
            Some(expected) => {
                let (header, _) = self.only_at(key, expected, Request::RequestPut(put)).await?;
                Ok(revision(header.as_ref()))
            }
        }
    }

    /// Deletes a key and returns whether it existed. With `expected`, the key must have that modification revision.
    ///
    /// # Errors
    /// See [`ClientError`]. `RevisionMismatch` if the comparison fails.
    pub async fn delete(&self, key: impl AsRef<[u8]>, expected: Option<Revision>) -> Result<bool, ClientError> {
        let key = key.as_ref();
        let delete = DeleteRangeRequest { key: key.to_vec().into(), ..DeleteRangeRequest::default() };
        let Some(expected) = expected else { return Ok(self.delete_range(delete).await?.deleted > 0) };
        match self.only_at(key, expected, Request::RequestDeleteRange(delete)).await?.1 {
            Some(Response::ResponseDeleteRange(reply)) => Ok(reply.deleted > 0),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes `then` if the key's modification revision is `expected`.
    async fn only_at(
        &self,
        key: &[u8],
        expected: Revision,
        then: Request,
    ) -> Result<(Option<ResponseHeader>, Option<Response>), ClientError> {
        let key = Bytes::copy_from_slice(key);
        let number = i64::try_from(expected.0).map_err(|_| {
            ClientError::Invalid(format!("{expected} is not a valid revision; the maximum is {}", i64::MAX))
        })?;
        let look = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        let reply = self
            .txn(TxnRequest {
                compare: vec![is_at(key, number)],
                success: vec![RequestOp { request: Some(then) }],
                failure: vec![RequestOp { request: Some(Request::RequestRange(look)) }],
            })
            .await?;
        let (header, succeeded) = (reply.header, reply.succeeded);
        match (succeeded, reply.responses.into_iter().next().and_then(|ResponseOp { response }| response)) {
            (false, Some(Response::ResponseRange(found))) => {
                let actual = found.kvs.first().map_or(0, |row| row.mod_revision.cast_unsigned());
                Err(ClientError::RevisionMismatch { expected, actual: Revision(actual) })
            }
            (_, response) => Ok((header, response)),
        }
    }
}

/// Returns the `key` and `range_end` that select all keys with a prefix.
pub fn with_prefix(prefix: &[u8]) -> (Bytes, Bytes) {
    // No key is empty.
    let from = if prefix.is_empty() { Bytes::from_static(&[0]) } else { Bytes::copy_from_slice(prefix) };
    (from, kv::prefix_end(prefix))
}

/// Builds a comparison that holds if the key's modification revision is `revision`; 0 matches a missing key.
pub fn is_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Builds a comparison that holds if the key's creation revision is `revision`; 0 matches a missing key.
pub fn is_created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..is_at(key, 0)
    }
}

/// The revision in a response header, or 0 without a header.
pub fn revision(header: Option<&ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision.cast_unsigned()))
}
