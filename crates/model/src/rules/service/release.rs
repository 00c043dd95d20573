//! Releases. A version of a service is a release with a count and a pace: scaling makes a new version of the same release.

use crate::proto::v1::rollout::Origin;
use crate::proto::v1::{Job, JobSpec, JobVersion, Resources, Service};
use crate::rules::service::is_alike;

/// Whether two specifications differ at most in their count, and in the pace and the limits of their updates.
pub fn is_same(one: &JobSpec, other: &JobSpec) -> bool {
    let rest = |spec: &JobSpec| spec.service.clone().map(|service| Service { count: 0, update: None, ..service });
    is_alike(one, other) && rest(one) == rest(other)
}

/// What a revert puts.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// The version that it is taken from.
    pub version: u64,
    /// That version, perhaps with another count.
    pub spec: JobSpec,
    /// That version has been good.
    pub was_good: bool,
}

/// What reverting a service to the version `wanted` means, or for 0 to its previous release. `versions` are all that
/// are kept, the newest last.
///
/// # Errors
/// Why there is no such version, and what to do.
pub fn revert_target(job: &Job, versions: &[JobVersion], wanted: u64) -> Result<Target, String> {
    let (name, newest) = (&job.name, versions.last().and_then(|it| it.spec.clone()).unwrap_or_default());
    let number = match wanted {
        0 if has_gone_back(job) => Some(job.version),
        0 => previous(job, versions, &newest),
        wanted => Some(wanted),
    };
    let see = format!("see: cairn job history {name}");
    let number = number
        .ok_or_else(|| format!("job {name} has no earlier good release; name a version with --version; {see}"))?;
    let found = versions.iter().find(|it| it.version == number).and_then(|it| Some((it.spec.clone()?, it.was_good)));
    let (mut spec, was_good) =
        found.ok_or_else(|| format!("version {number} of job {name} is not in its history; {see}"))?;
    if wanted == 0 {
        let count = count_after(job, &newest, &spec, number);
        spec.service.iter_mut().for_each(|service| service.count = count);
    }
    spec.folder = newest.folder;
    // An earlier release may have had no backups, or a repository that is gone.
    spec.backup = newest.backup.filter(|_| crate::rules::backup::has_volumes(&spec));
    Ok(Target { version: number, spec, was_good: was_good || number == job.good_version })
}

/// Whether the newest release came by an automatic rollback, or by a revert that is under way. A further revert then
/// has nothing to undo.
pub fn has_gone_back(job: &Job) -> bool {
    let origin = job.rollout.as_ref().map(|rollout| rollout.origin());
    job.gone_back_from > 0 || matches!(origin, Some(Origin::Rollback | Origin::Abort | Origin::Revert))
}

/// The newest good version of another release than `newest`, which no revert has left.
pub fn previous(job: &Job, versions: &[JobVersion], newest: &JobSpec) -> Option<u64> {
    // Formats before 7 mark no version as good. There, all count that were not rolled back.
    let is_marked = versions.iter().any(|version| version.was_good);
    let was_rolled_back = |number: u64| versions.iter().any(|next| next.version == number + 1 && !next.why.is_empty());
    let was_good = |it: &&JobVersion| match is_marked {
        _ if it.version == job.good_version => true,
        true => it.was_good,
        false => it.version < job.good_version && !was_rolled_back(it.version),
    };
    let is_other = |it: &&JobVersion| it.spec.as_ref().is_some_and(|spec| !is_same(spec, newest));
    versions.iter().rev().filter(|it| !it.was_reverted).filter(was_good).find(is_other).map(|it| it.version)
}

/// The count after a rollback from `newest` to `good`: one that was set during the update, or else the one before it.
pub fn rollback_count(job: &Job, newest: &JobSpec, good: &JobSpec) -> u32 {
    let count = |spec: &JobSpec| spec.service.as_ref().map_or(0, |service| service.count);
    match &job.rollout {
        _ if good.service.as_ref().is_none_or(|service| service.on_all_workers) => 0,
        Some(rollout) if rollout.count != count(newest) => count(newest),
        rollout => rollout.as_ref().and_then(|rollout| rollout.count_before).unwrap_or(count(good)),
    }
}

/// The present count. A count that came with an update under way is undone with it, as in a rollback, unless that takes
/// away instances for which the old release has room.
fn count_after(job: &Job, newest: &JobSpec, target: &JobSpec, version: u64) -> u32 {
    let count = |spec: &JobSpec| spec.service.as_ref().filter(|it| !it.on_all_workers).map(|it| it.count);
    let (Some(present), Some(_)) = (count(newest), count(target)) else { return count(target).unwrap_or(0) };
    if version != job.good_version || is_alike(newest, target) {
        return present;
    }
    let own = rollback_count(job, newest, target);
    let size = |spec: &JobSpec| {
        let wanted = spec.steps.first().and_then(|step| step.task.as_ref()?.resources);
        let Resources { cpu_milli, memory_bytes, disk_bytes } = wanted.unwrap_or_default();
        [cpu_milli, memory_bytes, disk_bytes]
    };
    if size(target).into_iter().zip(size(newest)).all(|(old, new)| old <= new) { own.max(present) } else { own }
}

/// The versions that stand for the last `count` releases: of each its last good version, or else its last.
pub fn last(versions: &[JobVersion], count: usize) -> Vec<u64> {
    let is_one =
        |a: &JobVersion, b: &JobVersion| a.spec.as_ref().zip(b.spec.as_ref()).is_some_and(|(a, b)| is_same(a, b));
    let best =
        |release: &[JobVersion]| release.iter().max_by_key(|it| it.was_good && !it.was_reverted).map(|it| it.version);
    versions.chunk_by(is_one).rev().take(count).filter_map(best).collect()
}
