//! A namespace's bounds on what it keeps on the servers, so that it cannot use up a limit of the cluster. No namespace
//! has any before format 8.

use std::collections::BTreeMap;

use cairn_model::error::{Fault, Reject};
use cairn_model::limits::{INPUTS_BYTES_MAX, SERVICE_VOLUMES_MAX, TASKS_LIVE_MAX};
use cairn_model::proto::v1::{Head, Job, JobSpec, NamespacePermission, StoreQuota, StoreUsage};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::namespace::DEFAULT;
use cairn_model::rules::service::owns_volume;
use cairn_model::table::Read;

use super::{account, blobs, quota};
use crate::error::ApplyError;
use crate::rows::{job, volume};
use crate::schema::JOBS;
use crate::wording::frozen;

pub(crate) fn quota_of(rows: &impl Read, namespace: &str) -> Result<StoreQuota, Fault> {
    Ok(super::find(rows, namespace)?.and_then(|row| row.store_quota).unwrap_or_default())
}

/// `option` is the one of `cairn namespace update` that sets the bound.
pub(crate) fn exceeded(namespace: &str, what: &str, option: &str, wanted: u64, limit: u64) -> Reject {
    let what = frozen::limit::of_namespace(what, namespace, wanted, option);
    Reject::LimitReached { what, limit }
}

pub(crate) fn jobs_of(rows: &impl Read, namespace: &str) -> Result<Vec<Job>, Fault> {
    let range = if namespace == DEFAULT { JOBS.all() } else { JOBS.starting_with(&format!("{namespace}:")) };
    let jobs = range.values(rows)?;
    Ok(jobs.into_iter().filter(|job| super::of(&job.name) == namespace).collect())
}

pub(super) fn usage(head: &Head, rows: &impl Read, namespace: &str) -> Result<StoreUsage, Fault> {
    let account = account::of_namespace(rows, namespace)?;
    Ok(StoreUsage {
        jobs: jobs_of(rows, namespace)?.len() as u64,
        runs: account.runs,
        stored_bytes: account.stored_bytes + account.ended_bytes,
        blob_bytes: blobs::used_bytes(head, rows, namespace)?,
    })
}

/// The namespaces in which a caller deploys, `default` first.
pub(crate) fn deployed_by(rows: &impl Read, rights: Rights<'_>) -> Result<Vec<String>, Fault> {
    let names = super::all(rows)?.into_iter().map(|row| row.name);
    Ok(names.filter(|name| rights.in_namespace(Some(name), NamespacePermission::Deploy).is_ok()).collect())
}

/// Checks that `more` of something stay within a namespace's share of the cluster's `limit`. `used` is called only if
/// there is a share.
pub(crate) fn check_share(
    rows: &impl Read,
    namespace: &str,
    (what, limit): (&str, u64),
    more: u64,
    used: impl FnOnce() -> Result<u64, Fault>,
) -> Result<(), ApplyError> {
    // What adds nothing passes, also in a namespace that is above its share.
    if more == 0 {
        return Ok(());
    }
    let Some(percent) = quota_of(rows, namespace)?.share_percent else { return Ok(()) };
    let wanted = used()? + more;
    let max = limit * percent / 100;
    if wanted > max { Err(exceeded(namespace, what, "share", wanted, max).into()) } else { Ok(()) }
}

pub(super) fn check_task(rows: &impl Read, namespace: &str, input_bytes: u64) -> Result<(), ApplyError> {
    check_share(rows, namespace, (frozen::limit::LIVE_TASKS, TASKS_LIVE_MAX), 1, || {
        quota::live_tasks(rows, namespace)
    })?;
    let inputs = || Ok(account::of_namespace(rows, namespace)?.input_bytes);
    check_share(rows, namespace, (frozen::limit::INPUT_BYTES, INPUTS_BYTES_MAX), input_bytes, inputs)
}

pub(super) fn check_job(
    rows: &impl Read,
    namespace: &str,
    before: Option<&Job>,
    spec: &JobSpec,
) -> Result<(), ApplyError> {
    if before.is_none()
        && let Some(max) = quota_of(rows, namespace)?.jobs
    {
        let jobs = jobs_of(rows, namespace)?.len() as u64;
        if jobs >= max {
            return Err(exceeded(namespace, "jobs", "jobs", jobs + 1, max).into());
        }
    }
    if volumes_of(spec) == 0 {
        return Ok(());
    }
    let by_job = volumes(rows, namespace)?;
    let more = volumes_of(spec).saturating_sub(by_job.get(&spec.name).copied().unwrap_or(0));
    check_share(rows, namespace, (frozen::limit::SERVICE_VOLUMES, SERVICE_VOLUMES_MAX as u64), more, || {
        Ok(by_job.values().sum())
    })
}

/// Checks that a namespace may have one more volume. Those that restores have replaced count, too.
pub(super) fn check_volume(rows: &impl Read, namespace: &str) -> Result<(), ApplyError> {
    check_share(rows, namespace, (frozen::limit::SERVICE_VOLUMES, SERVICE_VOLUMES_MAX as u64), 1, || {
        let replaced = volume::all(rows)?.iter().filter(|it| it.is_replaced && super::of(&it.job) == namespace).count();
        Ok(volumes(rows, namespace)?.values().sum::<u64>() + replaced as u64)
    })
}

fn volumes_of(spec: &JobSpec) -> u64 {
    let places = 0..spec.service.as_ref().map_or(0, |service| service.count.max(1));
    places.filter(|place| owns_volume(spec, *place)).count() as u64
}

/// The volumes that each service has, or will get. They outlive their job.
fn volumes(rows: &impl Read, namespace: &str) -> Result<BTreeMap<String, u64>, Fault> {
    let mut by_job = BTreeMap::<String, u64>::new();
    for volume in volume::all(rows)? {
        if volume.place.is_some() && !volume.is_deleted && super::of(&volume.job) == namespace {
            *by_job.entry(volume.job).or_default() += 1;
        }
    }
    for job in jobs_of(rows, namespace)? {
        let wanted = volumes_of(&job::spec(rows, &job)?);
        let count = by_job.entry(job.name).or_default();
        *count = wanted.max(*count);
    }
    Ok(by_job)
}
