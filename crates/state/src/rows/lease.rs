//! Reads the leases on keys, and decides when they have expired.

use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::error::{AuthReject, Fault};
use cairn_model::ids::{LeaseId, Term};
use cairn_model::limits::{EXPIRE_LEASES_MAX, LEASE_GRACE};
use cairn_model::proto::etcdserverpb::{
    LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use cairn_model::proto::v1::{self, LeaseRow};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::format;
pub use cairn_model::rules::lease::check_grant;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use crate::rows::kv::header;
use crate::rows::view::View;
use crate::schema::{LEASE_ENDS, LEASES, LeaseEndKey};

/// Looks up a lease.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, lease: LeaseId) -> Result<Option<LeaseRow>, Fault> {
    LEASES.get(rows, lease)
}

/// When a lease expires, unless the current leader has renewed it from its reserve.
pub(crate) fn over(row: &LeaseRow, head: &v1::Head) -> ClusterTime {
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
        Ok(if ended.leases.len() < limit!(EXPIRE_LEASES_MAX) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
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
