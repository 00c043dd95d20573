//! Bounds the routes and the ports on every worker, in the cluster and in each namespace.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::{
    FORWARDED_PORTS_MAX, JOB_ROUTES_MAX, OLD_FORWARDED_PORTS_MAX, OLD_ROUTES_MAX, ROUTES_MAX, ROUTES_PERCENT_MAX,
};
use cairn_model::proto::v1::{Head, PortClaim, RouteClaim};
use cairn_model::rules::route::PROXY_JOB;
use cairn_model::rules::task::SHARED_PROXY;
use cairn_model::rules::{format, namespace};
use cairn_model::table::Read;

use crate::error::ApplyError;
use crate::rows::namespace::store::quota_of;
use crate::rows::{service, task, worker};
use crate::wording::RefusalDetail;

/// `wanted` are the routes of one job, and there is at least one.
pub(super) fn check_routes(
    head: &Head,
    rows: &impl Read,
    stored: &[RouteClaim],
    wanted: &[RouteClaim],
) -> Result<(), ApplyError> {
    let count = BTreeSet::from_iter(stored.iter().chain(wanted).map(RouteClaim::name)).len();
    let too_many = |limit: usize| Err(RefusalDetail::TooManyRoutes { count: count as u64, limit: limit as u64 }.into());
    if head.format < format::SHARED_PROXY {
        return if count > OLD_ROUTES_MAX { too_many(OLD_ROUTES_MAX) } else { Ok(()) };
    }
    // A job keeps the routes that it has.
    let added = count.saturating_sub(stored.len());
    if added == 0 {
        return Ok(());
    }
    if count > ROUTES_MAX {
        return too_many(ROUTES_MAX);
    }
    if count > OLD_ROUTES_MAX
        && let Some(worker) = old_proxy_worker(rows)?
    {
        return Err(
            RefusalDetail::RoutesNeedUpgrade { count: count as u64, limit: OLD_ROUTES_MAX as u64, worker }.into()
        );
    }
    let within = namespace::of(&wanted[0].job);
    let own = stored.iter().filter(|claim| namespace::of(&claim.job) == within).count();
    // The routes that this version drops stay until it is healthy. They do not count, so that a host can be renamed. That
    // takes a namespace at most one job's routes above its share.
    let had = stored.iter().filter(|claim| claim.job == wanted[0].job).count();
    let dropped = (had + added).saturating_sub(wanted.len()).min(JOB_ROUTES_MAX);
    check_share(rows, within, "routes", own + added - dropped, ROUTES_MAX)
}

/// `added` are the new ports of one job, and there is at least one.
pub(super) fn check_ports(
    head: &Head,
    rows: &impl Read,
    stored: &[PortClaim],
    added: &[PortClaim],
) -> Result<(), ApplyError> {
    let has_shares = head.format >= format::SHARED_PROXY;
    let limit = if has_shares { FORWARDED_PORTS_MAX } else { OLD_FORWARDED_PORTS_MAX };
    if stored.len() + added.len() > limit {
        return Err(RefusalDetail::TooManyForwards { limit: limit as u64 }.into());
    }
    if !has_shares {
        return Ok(());
    }
    let within = namespace::of(&added[0].job);
    let own = stored.iter().filter(|claim| namespace::of(&claim.job) == within).count();
    check_share(rows, within, "ports on every worker", own + added.len(), limit)
}

fn check_share(rows: &impl Read, within: &str, what: &'static str, count: usize, all: usize) -> Result<(), ApplyError> {
    let percent = quota_of(rows, within)?.share_percent.unwrap_or(u64::MAX).min(ROUTES_PERCENT_MAX);
    let (namespace, count, limit) = (within.into(), count as u64, all as u64 * percent / 100);
    if count <= limit {
        Ok(())
    } else if percent < ROUTES_PERCENT_MAX {
        Err(RefusalDetail::RouteShareExceeded { namespace, what, count, limit }.into())
    } else {
        Err(RefusalDetail::RoutesOfOneNamespace { namespace, what, count, limit }.into())
    }
}

/// A worker that runs a proxy, and cannot receive a large table.
fn old_proxy_worker(rows: &impl Read) -> Result<Option<u64>, Fault> {
    for attempt in service::instances(rows, PROXY_JOB)?.iter().filter_map(task::current) {
        if worker::find(rows, NodeId(attempt.worker))?.is_some_and(|it| it.understands < SHARED_PROXY) {
            return Ok(Some(attempt.worker));
        }
    }
    Ok(None)
}
