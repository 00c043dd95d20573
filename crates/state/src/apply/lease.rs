//! etcd-compatible leases: the keys attached to a lease are deleted when it ends (etcd's documentation, "Lease API";
//! Gray & Cheriton, "Leases", 1989).
//!
//! ```text
//!   grant ──► live ──(its TTL runs out, proposed by the leader, checked again at apply)──► expired: deleted with its keys
//!              │  ▲
//!              │  └─ keep alive: the TTL restarts
//!              └────(revoke)─────────────────────────────────────────────────────────────► revoked: deleted with its keys
//! ```
//!
//! A lease expires by cluster time, which stands still without a leader. A new term gives it a grace period of up to
//! `LEASE_GRACE`, so that its holder can find the new leader. The expiry time is in the state, so a leader change
//! does not restart the TTL.
//!
//! A renewal in the log also commits a *reserve*: a later end, up to which the leader acknowledges further renewals from
//! memory (`controller/renewals.rs`). That leader ends the lease on time. Any other leader must assume that all of the
//! reserve was used.

use std::time::Duration;

use cairn_model::error::{Fault, KvReject};
use cairn_model::ids::LeaseId;
use cairn_model::limits::{LEASE_RESERVE_SHORT, LEASE_TTL_MIN, LEASES_MAX};
use cairn_model::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseRevokeResponse,
};
use cairn_model::proto::v1::{self, LeaseRow};
use cairn_model::rules::format;
use cairn_model::rules::lease::check_grant;
use cairn_model::time::ClusterTime;

use crate::apply::kv::drop_leased;
use crate::apply::{Apply, older};
use crate::error::{ApplyError, limit_reached};
use crate::rows::kv::header;
use crate::rows::lease::{find, over};
use crate::schema::{LEASE_ENDS, LEASES, LeaseEndKey};

/// Restarts a lease's TTL.
fn extend(apply: &mut Apply<'_>, lease: LeaseId, before: Option<&LeaseRow>, ttl_s: u64) -> Result<(), Fault> {
    let end = ClusterTime(apply.head.cluster_time_ms) + Duration::from_secs(ttl_s);
    if let Some(before) = before {
        LEASE_ENDS.remove(&mut apply.rows, LeaseEndKey { end_ms: before.end_ms, lease })?;
    }
    LEASE_ENDS.put(&mut apply.rows, LeaseEndKey { end_ms: end.0, lease }, &())?;
    LEASES.put(&mut apply.rows, lease, &LeaseRow { ttl_s, end_ms: end.0, ..before.copied().unwrap_or_default() })
}

pub(crate) fn grant(apply: &mut Apply<'_>, grant: &LeaseGrantRequest) -> Result<LeaseGrantResponse, ApplyError> {
    check_grant(grant)?;
    let lease = LeaseId(grant.id);
    // A request with id 0 gets an id before it is proposed.
    if lease == LeaseId(0) {
        return Err(KvReject::LeaseNotFound(lease).into());
    }
    if find(&apply.rows, lease)?.is_some() {
        return Err(KvReject::LeaseExists(lease).into());
    }
    if apply.head.leases_live >= LEASES_MAX {
        return limit_reached("leases", LEASES_MAX);
    }
    let ttl = u64::try_from(grant.ttl).unwrap_or_default().max(LEASE_TTL_MIN.as_secs());
    extend(apply, lease, None, ttl)?;
    apply.head.leases_live += 1;
    let header = header(apply.head.revision);
    Ok(LeaseGrantResponse { header, id: lease.0, ttl: ttl.cast_signed(), ..LeaseGrantResponse::default() })
}

pub(crate) fn revoke(apply: &mut Apply<'_>, revoke: &LeaseRevokeRequest) -> Result<LeaseRevokeResponse, ApplyError> {
    let lease = LeaseId(revoke.id);
    let Some(row) = find(&apply.rows, lease)? else { return Err(KvReject::LeaseNotFound(lease).into()) };
    end(apply, lease, &row)?;
    Ok(LeaseRevokeResponse { header: header(apply.head.revision) })
}

/// Renews a lease without a new reserve, for holders whose renewals all go through the log.
pub(crate) fn renew(apply: &mut Apply<'_>, lease: LeaseId) -> Result<(), Fault> {
    let Some(row) = find(&apply.rows, lease)? else { return Ok(()) };
    extend(apply, lease, Some(&row), row.ttl_s)
}

/// Renews a lease. As in etcd, the reply for a missing lease has TTL 0.
pub(crate) fn keep_alive(apply: &mut Apply<'_>, keep: &LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, Fault> {
    let lease = LeaseId(keep.id);
    let mut row = find(&apply.rows, lease)?;
    if apply.has(format::LEASE_RESERVES)
        && let Some(row) = row.as_mut()
    {
        let ttl = Duration::from_secs(row.ttl_s);
        // Clients renew after a third of the TTL, so two of three renewals of a short lease fit.
        let most = older::store::lease_reserve(apply).unwrap_or(LEASE_RESERVE_SHORT);
        row.reserved_ms = (ClusterTime(apply.head.cluster_time_ms) + ttl + (ttl * 3 / 4).min(most)).0;
        row.reserved_term = apply.head.applied_term;
    }
    if let Some(row) = &row {
        extend(apply, lease, Some(row), row.ttl_s)?;
    }
    let ttl = row.map_or(0, |row| row.ttl_s.cast_signed());
    Ok(LeaseKeepAliveResponse { header: header(apply.head.revision), id: keep.id, ttl })
}

/// Ends those of the requested leases that have expired, each at its own revision, and returns their ids.
pub(crate) fn expire(apply: &mut Apply<'_>, request: &v1::ExpireLeases) -> Result<Vec<i64>, Fault> {
    let mut expired = Vec::new();
    let now = apply.head.cluster_time_ms;
    for (position, lease) in request.leases.iter().copied().map(LeaseId).enumerate() {
        let is_given_up =
            |row: &LeaseRow| request.term == row.reserved_term && request.ends_ms.get(position) == Some(&row.end_ms);
        // The leader's view may have been stale: the lease may have been renewed since.
        match find(&apply.rows, lease)? {
            Some(row) if over(&row, &apply.head).0 <= now && (row.reserved_ms <= now || is_given_up(&row)) => {
                end(apply, lease, &row)?;
                expired.push(lease.0);
            }
            _ => {
                sometimes!("a lease on keys was kept alive, or revoked, before its expiry was applied");
            }
        }
    }
    Ok(expired)
}

fn end(apply: &mut Apply<'_>, lease: LeaseId, row: &LeaseRow) -> Result<(), Fault> {
    drop_leased(apply, lease)?;
    LEASE_ENDS.remove(&mut apply.rows, LeaseEndKey { end_ms: row.end_ms, lease })?;
    LEASES.remove(&mut apply.rows, lease)?;
    apply.head.leases_live -= 1;
    Ok(())
}
