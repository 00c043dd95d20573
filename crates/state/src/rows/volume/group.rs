//! The volumes and services that must be on one worker, and therefore move together.
//!
//! Two volumes are linked if one task mounts both. Each has its own move, so one may fail while the other succeeds. A
//! task that needs both then waits, and names the move that joins them.

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Job, JobSpec, Resources, Task, TaskSpec, Volume};
use cairn_model::rules::service::{lender, owns_volume};
use cairn_model::rules::volume::sharing::{owners, owners_of_job};
use cairn_model::table::Read;

use super::{borrow, of_owner, reserves};
use crate::rows::{job, namespace, task};

/// A volume, and those that are linked to it.
pub(crate) struct Group {
    /// Those that have its home. It is the first.
    pub(crate) volumes: Vec<Volume>,
    /// Those that are linked to one of these, and have another home.
    pub(crate) elsewhere: Vec<Volume>,
}

impl Group {
    pub(crate) fn alone(volume: &Volume) -> Self {
        Self { volumes: vec![volume.clone()], elsewhere: Vec::new() }
    }

    pub(crate) fn of(rows: &impl Read, first: &Volume) -> Result<Self, Fault> {
        let mut group = Self::alone(first);
        let mut seen = BTreeSet::from([first.owner()]);
        let mut at = 0;
        while let Some(volume) = group.volumes.get(at) {
            at += 1;
            for owner in linked(rows, volume)?.into_iter().filter(|owner| seen.insert(owner.clone())) {
                match of_owner(rows, &owner)?.filter(|other| other.is_made) {
                    Some(other) if other.home == first.home => group.volumes.push(other),
                    Some(other) => group.elsewhere.push(other),
                    None => {}
                }
            }
        }
        Ok(group)
    }
}

/// The owners of the volumes that some task mounts together with this one.
fn linked(rows: &impl Read, volume: &Volume) -> Result<Vec<String>, Fault> {
    let mut linked = Vec::new();
    for (job, spec) in sharers(rows, volume)? {
        for options in spec.steps.iter().flat_map(|step| &step.options) {
            let all = Vec::from_iter(owners(options).map(|it| namespace::qualify(namespace::of(&job.name), it)));
            if all.contains(&volume.owner()) {
                linked.extend(all);
            }
        }
    }
    Ok(linked)
}

/// The jobs that have used a volume, and name it in their newest version.
pub(crate) fn sharers(rows: &impl Read, volume: &Volume) -> Result<Vec<(Job, JobSpec)>, Fault> {
    let mut names = BTreeSet::from_iter(volume.sharers.iter().chain([&volume.job]).cloned());
    // The row does not list those that have run since before format 9.
    names.extend(borrow::borrowers(rows, volume)?.into_iter().map(|task| task.job));
    let mut sharers = Vec::new();
    for name in names.iter().filter(|name| !name.is_empty()) {
        if let Some(job) = job::find(rows, name)?
            && let Some(spec) = job::version(rows, name, job.version)?
            && owners_of_job(&spec).contains(&volume.owner())
        {
            sharers.push((job, spec));
        }
    }
    Ok(sharers)
}

/// Whether a service has an instance whose own volume this is.
pub(crate) fn has_owner(volume: &Volume, spec: &JobSpec) -> bool {
    reserves::is_wanted(volume, spec) && volume.place.is_none_or(|place| owns_volume(spec, place))
}

/// One task for each service that runs with the volume as its `volumes_of`. It has the resources of all instances of
/// that service, except the volume's owner.
pub(crate) fn followers(rows: &impl Read, volume: &Volume) -> Result<Vec<Task>, Fault> {
    let owner = volume.place.map(|place| (namespace::split(&volume.job).1, place));
    let mut followers = Vec::new();
    for (job, spec) in sharers(rows, volume)? {
        let count = spec.service.as_ref().map_or(0, |service| service.count);
        let count = count - u32::from(job.name == volume.job && has_owner(volume, &spec));
        if count > 0 && !job.stopped && lender(&spec) == owner {
            let mut task = reserves::instance(rows, &job, &spec)?;
            task.spec.get_or_insert_default().resources = Some(total(std::iter::repeat_n(&task, count as usize)));
            followers.push(task);
        }
    }
    Ok(followers)
}

/// The scheduled steps that use a volume. They need their features on its worker, and no room until they are due.
pub(crate) fn visitors(rows: &impl Read, volume: &Volume) -> Result<Vec<Task>, Fault> {
    let owner = volume.owner();
    let mut visitors = Vec::new();
    for (job, spec) in
        sharers(rows, volume)?.into_iter().filter(|(job, spec)| !job.stopped && !spec.schedule.is_empty())
    {
        for step in spec.steps {
            if step.options.as_ref().is_some_and(|options| options.volumes_of == namespace::split(&owner).1) {
                let spec = step.task.map(|task| TaskSpec { name: job.name.clone(), resources: None, ..task });
                visitors.push(Task { spec, options: step.options, ..Task::default() });
            }
        }
    }
    Ok(visitors)
}

/// What some tasks reserve together.
pub(crate) fn total<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> Resources {
    tasks.into_iter().map(task::wanted).fold(Resources::default(), |sum, one| Resources {
        cpu_milli: sum.cpu_milli.saturating_add(one.cpu_milli),
        memory_bytes: sum.memory_bytes.saturating_add(one.memory_bytes),
        disk_bytes: sum.disk_bytes.saturating_add(one.disk_bytes),
    })
}
