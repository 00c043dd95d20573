//! Decides whether an instance of a service may get runs and actors.
//!
//! While the job's good version has a live instance, the instances of other versions are held back. So a version that is
//! rolled back has begun no run, and has saved no actor but those of its trial. Deployments have the same rule, with
//! instances that stay until the new version is good.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::{Instance, Job, Task, TaskPhase, VersionGate};
use cairn_model::rules::auth::Principal;
use cairn_model::rules::format;
use cairn_model::rules::service::is_alike;
use cairn_model::rules::task::is_ending;
use cairn_model::table::Read;

use crate::apply::{Apply, save};
use crate::rows::{self, damage, job};

/// The last old instances of a long rollout could not carry the whole service. So healthy new ones get work once they
/// outnumber the old ones by more than this factor.
const LOAD_FACTOR_MAX: u32 = 2;

/// The instance that runs a caller, and its job: the task of its token, or else the one that it names. A wrong claim holds
/// back only the caller itself.
pub(crate) fn instance_of(apply: &Apply<'_>, user: &str, named: u64) -> Result<Option<(u64, String)>, Fault> {
    if !apply.has(format::VERSION_GATE) {
        return Ok(None);
    }
    let id = if let Some(Principal::Attempt { task, .. }) = Principal::of(user) { task } else { named };
    let task = rows::task::find(&apply.rows, TaskId(id))?;
    Ok(task.filter(|task| task.instance.is_some()).map(|task| (task.id, task.job)))
}

/// Whether an instance is to get no new work.
pub(crate) fn holds_back(apply: &Apply<'_>, task: u64) -> Result<bool, Fault> {
    let Some((instance, job)) = unproven(apply, task)? else { return Ok(false) };
    Ok(is_closed(counts(&apply.rows, &job)?, &instance))
}

/// Like [`holds_back`], for a command that can no longer be refused. Each host and node asks every second, so this stores
/// the counts in the job's row until an instance changes.
pub(crate) fn review(apply: &mut Apply<'_>, task: u64) -> Result<bool, Fault> {
    let Some((instance, job)) = unproven(apply, task)? else { return Ok(false) };
    let gate = counts(&apply.rows, &job)?;
    if job.gate != Some(gate) {
        save::job(apply, &Job { gate: Some(gate), ..job })?;
    }
    Ok(is_closed(gate, &instance))
}

fn is_closed(gate: VersionGate, instance: &Instance) -> bool {
    let is_needed = instance.healthy && gate.unproven > LOAD_FACTOR_MAX * gate.good;
    let is_closed = gate.good > 0 && !is_needed;
    sometimes!(is_closed, "an unproven version was held back");
    is_closed
}

/// An instance and its job, if the job has a good version and the instance has another.
fn unproven(apply: &Apply<'_>, task: u64) -> Result<Option<(Instance, Job)>, Fault> {
    let Some(task) = rows::task::find(&apply.rows, TaskId(task))? else { return Ok(None) };
    let Some((instance, job)) = task.instance.zip(job::find(&apply.rows, &task.job)?) else { return Ok(None) };
    if job.good_version == 0
        || is_good(&apply.rows, &job, instance.version)?
        || damage::of_job(&apply.head, &apply.rows, &job)?.is_some()
    {
        return Ok(None);
    }
    Ok(Some((instance, job)))
}

/// Whether a version runs the same as the job's good one.
fn is_good(rows: &impl Read, job: &Job, version: u64) -> Result<bool, Fault> {
    if version == job.good_version {
        return Ok(true);
    }
    let both = job::version(rows, &job.name, version)?.zip(job::version(rows, &job.name, job.good_version)?);
    Ok(both.is_some_and(|(own, good)| is_alike(&own, &good)))
}

fn counts(rows: &impl Read, job: &Job) -> Result<VersionGate, Fault> {
    if let Some(gate) = job.gate.filter(|gate| gate.changes == job.changes) {
        return Ok(gate);
    }
    let mut gate = VersionGate { changes: job.changes, good: 0, unproven: 0 };
    let mut known = BTreeMap::new();
    for task in rows::service::instances(rows, &job.name)? {
        let Some(instance) = live(&task) else { continue };
        let is_good = match known.get(&instance.version) {
            Some(is_good) => *is_good,
            None => *known.entry(instance.version).or_insert(is_good(rows, job, instance.version)?),
        };
        gate.good += u32::from(is_good);
        // The release that a revert has left is not on its way to being proven.
        gate.unproven += u32::from(!is_good && instance.healthy && instance.version > job.good_version);
    }
    Ok(gate)
}

/// An instance that runs, and has been healthy since its start. It need not be healthy now, because the cause may be a
/// database that all versions share.
fn live(task: &Task) -> Option<&Instance> {
    let runs = task.phase() == TaskPhase::Running && !is_ending(task);
    task.instance
        .as_ref()
        .filter(|it| runs && !it.silent && it.retired_ms == 0 && (it.healthy || it.health_since_ms > 0))
}
