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
//! [`LEASE_GRACE`], so that its holder can find the new leader. The expiry time is in the state, so a leader change
//! does not restart the TTL.
//!
//! A renewal in the log also commits a *reserve*: a later end, up to which the leader acknowledges further renewals from
//! memory (`controller/renewals.rs`). That leader ends the lease on time. Any other leader must assume that all of the
//! reserve was used.

use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::error::{AuthReject, Fault, KvReject, Reject};
use cairn_model::ids::{LeaseId, Term};
use cairn_model::limits::{
    EXPIRE_LEASES_MAX, LEASE_GRACE, LEASE_RESERVE_MAX, LEASE_RESERVE_SHORT, LEASE_TTL_MIN, LEASES_MAX,
};
use cairn_model::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use cairn_model::proto::v1::{self, LeaseRow};
use cairn_model::rules::auth::Rights;
pub use cairn_model::rules::lease::check_grant;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::format;
use crate::kv::{drop_leased, header};
use crate::machine::Apply;
use crate::schema::{LEASE_ENDS, LEASES, LeaseEndKey};
use crate::table::View;

/// Looks up a lease.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, lease: LeaseId) -> Result<Option<LeaseRow>, Fault> {
    LEASES.get(rows, lease)
}

/// When a lease expires, unless the current leader has renewed it from its reserve.
fn over(row: &LeaseRow, head: &v1::Head) -> ClusterTime {
    let grace = LEASE_GRACE.min(Duration::from_secs(row.ttl_s));
    let end = if row.reserved_term == head.applied_term { row.end_ms } else { row.end_ms.max(row.reserved_ms) };
    // Repeated elections must not keep an abandoned lease for ever.
    let grace_from = if head.format >= format::LEASE_RESERVES {
        head.term_began_ms.min(end).max(head.grace_floor_ms)
    } else {
        head.term_began_ms
    };
    ClusterTime(end).max(ClusterTime(grace_from) + grace)
}

/// Restarts a lease's TTL.
fn extend(apply: &mut Apply<'_>, lease: LeaseId, before: Option<&LeaseRow>, ttl_s: u64) -> Result<(), Fault> {
    let end = ClusterTime(apply.head.cluster_time_ms) + Duration::from_secs(ttl_s);
    if let Some(before) = before {
        LEASE_ENDS.remove(&mut apply.rows, LeaseEndKey { end_ms: before.end_ms, lease })?;
    }
    LEASE_ENDS.put(&mut apply.rows, LeaseEndKey { end_ms: end.0, lease }, &())?;
    LEASES.put(&mut apply.rows, lease, &LeaseRow { ttl_s, end_ms: end.0, ..before.copied().unwrap_or_default() })
}

pub(crate) fn grant(
    apply: &mut Apply<'_>,
    grant: &LeaseGrantRequest,
) -> Result<Result<LeaseGrantResponse, Reject>, Fault> {
    if let Err(reject) = check_grant(grant) {
        return Ok(Err(reject.into()));
    }
    let lease = LeaseId(grant.id);
    // A request with id 0 gets an id before it is proposed.
    if lease == LeaseId(0) {
        return Ok(Err(KvReject::LeaseNotFound(lease).into()));
    }
    if find(&apply.rows, lease)?.is_some() {
        return Ok(Err(KvReject::LeaseExists(lease).into()));
    }
    if apply.head.leases_live >= LEASES_MAX {
        return Ok(Err(Reject::LimitReached { what: "leases".into(), limit: LEASES_MAX }));
    }
    let ttl = u64::try_from(grant.ttl).unwrap_or_default().max(LEASE_TTL_MIN.as_secs());
    extend(apply, lease, None, ttl)?;
    apply.head.leases_live += 1;
    let header = header(apply.head.revision);
    Ok(Ok(LeaseGrantResponse { header, id: lease.0, ttl: ttl.cast_signed(), ..LeaseGrantResponse::default() }))
}

pub(crate) fn revoke(
    apply: &mut Apply<'_>,
    revoke: &LeaseRevokeRequest,
) -> Result<Result<LeaseRevokeResponse, Reject>, Fault> {
    let lease = LeaseId(revoke.id);
    let Some(row) = find(&apply.rows, lease)? else { return Ok(Err(KvReject::LeaseNotFound(lease).into())) };
    end(apply, lease, &row)?;
    Ok(Ok(LeaseRevokeResponse { header: header(apply.head.revision) }))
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
        let most = if apply.has(format::DISCONNECT) { LEASE_RESERVE_SHORT } else { LEASE_RESERVE_MAX };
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
            _ => sometimes!("a lease on keys was kept alive, or revoked, before its expiry was applied"),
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

/// Up to [`EXPIRE_LEASES_MAX`] leases whose TTL and reserve have both run out at `now`.
///
/// # Errors
/// The database failed.
pub fn ended(head: &v1::Head, rows: &impl Read, now: ClusterTime) -> Result<Vec<LeaseId>, Fault> {
    let expiry = expiry(head, rows, Term(0), now, |_, row| row.reserved_ms > now.0)?;
    Ok(expiry.leases.into_iter().map(LeaseId).collect())
}

/// The command with which the leader of `term` ends the leases that are over at `now`, unless it `has_renewed` them.
pub fn expiry(
    head: &v1::Head,
    rows: &impl Read,
    term: Term,
    now: ClusterTime,
    has_renewed: impl Fn(LeaseId, &LeaseRow) -> bool,
) -> Result<v1::ExpireLeases, Fault> {
    let due = LEASE_ENDS.all().before(LeaseEndKey { end_ms: now.0.saturating_add(1), lease: LeaseId(0) });
    let mut ended = v1::ExpireLeases { term: term.0, ..Default::default() };
    due.scan(rows, |end| {
        let lease = end.key()?.lease;
        let row = find(rows, lease)?;
        let row = row.ok_or_else(|| Fault::new(format!("lease {lease} has an end and is not there")))?;
        if over(&row, head) > now {
            sometimes!("a lease on keys outlived its end because the term is young");
        } else if !has_renewed(lease, &row) {
            ended.leases.push(lease.0);
            ended.ends_ms.push(row.end_ms);
        }
        Ok(if ended.leases.len() < EXPIRE_LEASES_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    Ok(ended)
}

/// A lease's remaining TTL at `now`, and its keys if requested.
///
/// # Errors
/// The database failed.
pub fn time_to_live(
    head: &v1::Head,
    rows: &View,
    asked: &LeaseTimeToLiveRequest,
    now: ClusterTime,
) -> Result<LeaseTimeToLiveResponse, Fault> {
    let header = header(head.revision);
    let Some(row) = find(rows, LeaseId(asked.id))? else {
        return Ok(LeaseTimeToLiveResponse { header, id: asked.id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
    };
    let left = over(&row, head).since(now).as_secs().min(row.ttl_s);
    let keys = || {
        let index = rows.index().read().expect("no code panics while it holds the index");
        index.leased(LeaseId(asked.id)).cloned().collect()
    };
    Ok(LeaseTimeToLiveResponse {
        header,
        id: asked.id,
        ttl: left.cast_signed(),
        granted_ttl: row.ttl_s.cast_signed(),
        keys: if asked.keys { keys() } else { Vec::new() },
    })
}

/// Checks that a user may renew a lease, which needs write permission for all its keys.
///
/// # Errors
/// Permission is denied.
pub fn check_renewal(rows: &View, rights: Rights<'_>, lease: i64) -> Result<(), AuthReject> {
    rights.write_all(rows.index().read().expect("no code panics while it holds the index").leased(LeaseId(lease)))
}

/// Checks that a user may list the leases, which needs read permission for all keys attached to any of them.
///
/// # Errors
/// Permission is denied.
pub fn check_list(rows: &View, rights: Rights<'_>) -> Result<(), AuthReject> {
    let index = rows.index().read().expect("no code panics while it holds the index");
    match rights.all() {
        Ok(()) => Ok(()),
        Err(_) => index.all_leased().try_for_each(|key| rights.read(key, b"")),
    }
}

/// All leases, ordered by their committed expiry time.
///
/// # Errors
/// The database failed.
pub fn all(head: &v1::Head, rows: &impl Read) -> Result<LeaseLeasesResponse, Fault> {
    let leases = LEASE_ENDS.all().map(rows, |end| Ok(LeaseStatus { id: end.key()?.lease.0 }))?;
    Ok(LeaseLeasesResponse { header: header(head.revision), leases })
}
