//! The volumes that a backup captures together with its own, because their jobs have the same `backup.group`.
//!
//! One task freezes the writers of all, and stores a snapshot of each with the same time. It runs on one worker, with one
//! repository and one user, so a volume that differs in these is backed up apart.

use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::BACKUP_GROUP_MAX;
use cairn_model::proto::v1::{JobSpec, Volume};
use cairn_model::rules::backup::{has_same_access, uses_place};
use cairn_model::rules::{namespace, task};
use cairn_model::table::Read;

use super::all;
use super::backups::live_task;
use crate::rows::{job, member, worker};

/// Why two volumes of a group are captured at different moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Apart {
    /// They are on different workers.
    Workers,
    /// Their jobs differ in the repository, its variables or the user.
    Access,
    /// Their worker has a version that captures one volume at a time.
    OldWorker,
}

/// A volume, and the specification of its job.
pub type Member = (Volume, JobSpec);

/// The members of all groups, by namespace and name.
pub fn groups(rows: &impl Read) -> Result<BTreeMap<(String, String), Vec<Member>>, Fault> {
    group_volumes(rows, all(rows)?.into_iter().filter(|volume| volume.is_made))
}

/// The volumes of the other jobs in the group of `job`, also those that have no worker yet.
pub(crate) fn of_other_jobs(rows: &impl Read, job: &str, spec: &JobSpec) -> Result<Vec<Volume>, Fault> {
    if group(spec).is_empty() {
        return Ok(Vec::new());
    }
    let mut groups = group_volumes(rows, all(rows)?.into_iter().filter(|volume| volume.job != job))?;
    let members = groups.remove(&(namespace::of(job).into(), group(spec).into())).unwrap_or_default();
    Ok(members.into_iter().map(|(volume, _)| volume).take(BACKUP_GROUP_MAX).collect())
}

fn group_volumes(
    rows: &impl Read,
    volumes: impl Iterator<Item = Volume>,
) -> Result<BTreeMap<(String, String), Vec<Member>>, Fault> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut specs = BTreeMap::new();
    for volume in volumes.filter(|volume| !volume.is_deleted) {
        if !specs.contains_key(&volume.job) {
            specs.insert(volume.job.clone(), spec_of(rows, &volume)?);
        }
        let spec = &specs[&volume.job];
        if !group(spec).is_empty() && is_used(rows, &volume, spec)? {
            let key = (namespace::of(&volume.job).into(), group(spec).into());
            groups.entry(key).or_default().push((volume, spec.clone()));
        }
    }
    Ok(groups)
}

/// The companions that a new backup of a volume takes, if its job has `spec`. One that another backup has is left to that.
pub(crate) fn of(rows: &impl Read, volume: &Volume, spec: &JobSpec) -> Result<Vec<Member>, Fault> {
    let mut companions = Vec::new();
    if group(spec).is_empty() {
        return Ok(companions);
    }
    let key = (namespace::of(&volume.job).into(), group(spec).into());
    for (other, other_spec) in groups(rows)?.remove(&key).unwrap_or_default() {
        if other.name != volume.name
            && companions.len() + 1 < BACKUP_GROUP_MAX
            && why_apart(rows, volume, spec, &other, &other_spec)?.is_none()
            && live_task(rows, &other)?.is_none()
        {
            companions.push((other, other_spec));
        }
    }
    Ok(companions)
}

fn is_used(rows: &impl Read, volume: &Volume, spec: &JobSpec) -> Result<bool, Fault> {
    let Some(place) = volume.place.filter(|place| uses_place(spec, *place)) else { return Ok(false) };
    let is_global = spec.service.as_ref().is_some_and(|service| service.on_all_workers);
    Ok(!is_global || member::is_live(rows, NodeId(place.into()))?)
}

/// The name of a job's group; empty if it has none.
pub fn group(spec: &JobSpec) -> &str {
    spec.backup.as_ref().map_or("", |policy| &policy.group)
}

/// The specification of a volume's job. It is empty once the job is being removed.
fn spec_of(rows: &impl Read, volume: &Volume) -> Result<JobSpec, Fault> {
    let Some(job) = job::find(rows, &volume.job)?.filter(|job| !job.removed) else { return Ok(JobSpec::default()) };
    Ok(job::version(rows, &job.name, job.version)?.unwrap_or_default())
}

/// What keeps one task from capturing two volumes, whose jobs have these specifications.
pub fn why_apart(
    rows: &impl Read,
    volume: &Volume,
    spec: &JobSpec,
    other: &Volume,
    other_spec: &JobSpec,
) -> Result<Option<Apart>, Fault> {
    if !has_same_access(spec, other_spec) {
        return Ok(Some(Apart::Access));
    }
    if volume.home != other.home {
        return Ok(Some(Apart::Workers));
    }
    let is_old = worker::find(rows, NodeId(volume.home))?.is_some_and(|it| it.understands < task::REPOSITORIES);
    Ok(is_old.then_some(Apart::OldWorker))
}
