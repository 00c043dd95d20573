//! Client calls for leases.

use std::time::Duration;

use cairn_model::error::{KvReject, Reject};
use cairn_model::ids::{LeaseId, Revision};
use cairn_model::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{query_reply, query_request, reply};
use cairn_model::time::Monotonic;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{Client, ClientError, unexpected};

/// Rounds a TTL up to whole seconds, etcd's unit.
fn seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// A lease that its holder keeps alive.
pub struct HeldLease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    /// When the lease expires unless renewed, by the local clock.
    ends: Monotonic,
}

impl HeldLease {
    /// The lease's id.
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Renews the lease for as long as the future is polled. Returns the error when the cluster rejects a renewal, or
    /// when none has succeeded and only a quarter of the TTL remains.
    pub async fn keep(&mut self) -> ClientError {
        let clock = self.client.io.clock.clone();
        loop {
            clock.sleep((self.ends - self.ttl * 2 / 3).since(clock.now())).await;
            match self.renew(self.ends - self.ttl / 4).await {
                Ok(ends) => self.ends = ends,
                Err(error) => return error,
            }
        }
    }

    /// Returns the lease's new end. A frozen member answers nothing and a busy one late, so the next member is asked
    /// beside a slow one, not in its place.
    async fn renew(&self, deadline: Monotonic) -> Result<Monotonic, ClientError> {
        let clock = &self.client.io.clock;
        let mut last = ClientError::Unavailable("the lease was not renewed in time".into());
        let mut calls = FuturesUnordered::new();
        while clock.now() < deadline {
            let asked = clock.now();
            if !calls.is_empty() {
                self.client.lock().preferred += 1;
            }
            let client = self.client.with_timeout(deadline.since(asked));
            calls.push(async move { client.keep_lease_alive(self.id).await.map(|ttl| asked.lease_end(ttl)) });
            let next = deadline.min(asked + self.ttl / 12);
            while let Ok(Some(renewed)) = clock.deadline(next, calls.next()).await {
                match renewed {
                    Ok(_) | Err(ClientError::Rejected(_) | ClientError::Invalid(_)) => return renewed,
                    Err(error) => last = error,
                }
            }
            clock.sleep(next.since(clock.now())).await;
        }
        Err(last)
    }

    /// Waits until the lease expires by the local clock, without renewing it.
    pub async fn end(&self) {
        let clock = &self.client.io.clock;
        clock.sleep(self.ends.since(clock.now())).await;
    }

    /// Revokes the lease, which deletes its keys. Retries stop at its expiry, which deletes the keys anyway.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn revoke(self) -> Result<(), ClientError> {
        let left = self.ends.since(self.client.io.clock.now());
        let client = self.client.with_timeout(left.min(self.client.timeout));
        client.revoke_lease(self.id).await.map(|_| ())
    }
}

impl Client {
    /// Grants a lease that the caller renews with [`HeldLease::keep`].
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<HeldLease, ClientError> {
        let asked = self.io.clock.now();
        let (id, ttl) = self.grant_lease(None, ttl).await?;
        Ok(HeldLease { client: self.clone(), id, ttl, ends: asked.lease_end(ttl) })
    }

    /// Grants a lease with the given id, or with one that the cluster picks. Returns the id and the granted TTL: `ttl`
    /// rounded up to whole seconds, and raised to the cluster's minimum.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the id is in use or the TTL is too long.
    pub async fn grant_lease(&self, id: Option<LeaseId>, ttl: Duration) -> Result<(LeaseId, Duration), ClientError> {
        let grant = LeaseGrantRequest { id: id.unwrap_or_default().0, ttl: seconds(ttl) };
        match self.execute(Kind::LeaseGrant(grant)).await? {
            reply::Kind::LeaseGrant(reply) => {
                Ok((LeaseId(reply.id), Duration::from_secs(reply.ttl.try_into().unwrap_or_default())))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Revokes a lease, which deletes its keys. Returns the revision of the deletion.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if there is no such lease.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<Revision, ClientError> {
        match self.execute(Kind::LeaseRevoke(LeaseRevokeRequest { id: id.0 })).await? {
            reply::Kind::LeaseRevoke(reply) => Ok(super::revision(reply.header.as_ref())),
            other => Err(unexpected(&other)),
        }
    }

    /// Renews a lease and returns its TTL, counted from the start of this call. A renewal is safe to repeat, so it
    /// needs no session.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the lease has expired or was revoked.
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Duration, ClientError> {
        match self.execute_plain(Kind::LeaseKeepAlive(LeaseKeepAliveRequest { id: id.0 })).await? {
            reply::Kind::LeaseKeepAlive(reply) => match u64::try_from(reply.ttl) {
                Ok(ttl) if ttl > 0 => Ok(Duration::from_secs(ttl)),
                _ => Err(ClientError::Rejected(Reject::Kv(KvReject::LeaseNotFound(id)))),
            },
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a lease's remaining TTL, and with `keys` its keys, linearizably. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn lease(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseTimeToLiveResponse>, ClientError> {
        let asked = LeaseTimeToLiveRequest { id: id.0, keys };
        match self.query(query_request::Kind::LeaseTimeToLive(asked)).await? {
            query_reply::Kind::LeaseTimeToLive(reply) => Ok((reply.ttl >= 0).then_some(reply)),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists all leases linearizably, in order of expiry by their last written renewal.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, ClientError> {
        match self.query(query_request::Kind::LeaseLeases(LeaseLeasesRequest {})).await? {
            query_reply::Kind::LeaseLeases(reply) => Ok(reply.leases.iter().map(|lease| LeaseId(lease.id)).collect()),
            other => Err(unexpected(&other)),
        }
    }
}
