//! The blobs that servers must keep, and a namespace's bound on them. Each counts once: while a job or a live task
//! needs it, and for `BLOB_RESERVATION` from the start of its upload. Other blobs are a cache.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::limits::BLOB_RESERVATION;
use cairn_model::proto::v1::{BlobReservation, File, Head, Job, JobSpec};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::{package, vm};
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::store::{deployed_by, exceeded, jobs_of, quota_of};
use crate::error::ApplyError;
use crate::rows::{job, task, volume};
use crate::schema::{BLOB_RESERVATIONS, PACKAGED};
use crate::wording::frozen;

/// Sizes by hash.
type Sizes = BTreeMap<String, u64>;

fn insert(sizes: &mut Sizes, hash: &str, bytes: u64) {
    let size = sizes.entry(hash.into()).or_default();
    *size = bytes.max(*size);
}

fn sum(sizes: &Sizes) -> u64 {
    sizes.values().copied().fold(0, u64::saturating_add)
}

/// The blobs that a job may still need. A VM needs its image only until its disk exists.
pub fn of_job(rows: &impl Read, job: &Job) -> Result<Vec<File>, Fault> {
    of_specs(rows, job, job::current_specs(rows, job)?)
}

/// The part of [`of_job`] that a job may need without an operator's revert.
pub fn of_active_versions(rows: &impl Read, job: &Job) -> Result<Vec<File>, Fault> {
    of_specs(rows, job, job::active_specs(rows, job)?)
}

fn of_specs(rows: &impl Read, job: &Job, specs: Vec<JobSpec>) -> Result<Vec<File>, Fault> {
    let mut needed = Vec::new();
    let steps = specs.into_iter().flat_map(|spec| spec.steps);
    for package in steps.filter_map(|step| step.options?.package) {
        needed.extend(package.files().cloned());
    }
    if !job.volume.is_empty()
        && let Some(guest) = vm::of(&job::spec(rows, job)?)
    {
        let is_made = volume::find(rows, &job.volume)?.map_or(job.home > 0, |volume| volume.is_made);
        needed.extend(vm::files(guest).filter(|file| !is_made || vm::origin(guest) != Some(file)).cloned());
    }
    Ok(needed)
}

pub(crate) fn reservations(rows: &impl Read, namespace: &str) -> Result<Vec<BlobReservation>, Fault> {
    BLOB_RESERVATIONS.under(namespace).values(rows)
}

pub(crate) fn is_recent(head: &Head, row: &BlobReservation) -> bool {
    ClusterTime(head.cluster_time_ms).since(ClusterTime(row.at_ms)) < BLOB_RESERVATION
}

/// The blobs that count. `is_enough` ends the search, so that the tasks of a batch do not each read all others.
pub(crate) fn counted(
    head: &Head,
    rows: &impl Read,
    namespace: &str,
    is_enough: impl Fn(&Sizes) -> bool,
) -> Result<Sizes, Fault> {
    let mut sizes = Sizes::new();
    PACKAGED.all().scan(rows, |row| {
        if let Some(task) = task::find(rows, row.key()?)?
            && super::of_task(&task) == namespace
            && let Some(package) = package::of(&task)
        {
            for file in package.files() {
                insert(&mut sizes, &file.hash, file.bytes);
            }
        }
        Ok(if is_enough(&sizes) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if is_enough(&sizes) {
        return Ok(sizes);
    }
    for job in jobs_of(rows, namespace)? {
        for file in &of_job(rows, &job)? {
            insert(&mut sizes, &file.hash, file.bytes);
        }
    }
    // A specification may state a wrong size, and an upload cannot.
    for row in reservations(rows, namespace)? {
        if is_recent(head, &row) || sizes.contains_key(&row.hash) {
            insert(&mut sizes, &row.hash, row.bytes);
        }
    }
    Ok(sizes)
}

pub(super) fn used_bytes(head: &Head, rows: &impl Read, namespace: &str) -> Result<u64, Fault> {
    Ok(sum(&counted(head, rows, namespace, |_| false)?))
}

/// Checks that a namespace may have these blobs, too. Those that it has pass, also above its bound.
pub(crate) fn check(head: &Head, rows: &impl Read, namespace: &str, files: &[&File]) -> Result<(), ApplyError> {
    if files.is_empty() {
        return Ok(());
    }
    let Some(max) = quota_of(rows, namespace)?.blob_bytes else { return Ok(()) };
    let has_all = |sizes: &Sizes| files.iter().all(|file| sizes.get(&file.hash) >= Some(&file.bytes));
    let mut sizes = counted(head, rows, namespace, has_all)?;
    let before = sum(&sizes);
    for file in files {
        insert(&mut sizes, &file.hash, file.bytes);
    }
    if sum(&sizes) > max.max(before) {
        Err(exceeded(namespace, frozen::limit::BLOB_BYTES, "blobs", sum(&sizes), max).into())
    } else {
        Ok(())
    }
}

/// Whether a caller's uploads need a reservation: each namespace in which it deploys has a bound.
pub fn is_bounded(rows: &impl Read, rights: Rights<'_>) -> Result<bool, Fault> {
    if rights.all().is_ok() {
        return Ok(false);
    }
    for name in deployed_by(rows, rights)? {
        if quota_of(rows, &name)?.blob_bytes.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}
