//! Derives the task of an instance from a version of its service.

use cairn_model::error::Fault;
use cairn_model::proto::v1::{
    Affinity, Head, HealthCheck, Instance, Job, JobSpec, Task, TaskOptions, TaskSpec, health_check,
};
use cairn_model::rules::service::{owns_volume, program_of, volume_names};
use cairn_model::rules::{format, namespace};
use cairn_model::table::Read;

use super::in_place;
use crate::rows::{publish, task, volume};

/// The task that an instance of a version would be in a place.
pub fn prototype(
    head: &Head,
    rows: &impl Read,
    job: &Job,
    version: u64,
    spec: &JobSpec,
    place: u32,
) -> Result<Task, Fault> {
    let step = spec.steps.first().cloned().unwrap_or_default();
    let service = spec.service.clone().unwrap_or_default();
    let has_volumes = !volume_names(spec).is_empty();
    let task = TaskSpec { name: format!("{}/{place}", job.name), ..step.task.unwrap_or_default() };
    // An instance with a volume is never replaced on another worker, so it needs no lease to be the only one.
    let mut options = TaskOptions { lasts: !service.exclusive || has_volumes, ..step.options.unwrap_or_default() };
    if options.health.is_none() {
        options.health = check_of_route(spec, &options);
    }
    let (volume, home) = match has_volumes {
        true if owns_volume(spec, place) => {
            options.volumes_of.clear();
            volume::of_place(rows, &job.name, place)?.map(|volume| (volume.name, volume.home)).unwrap_or_default()
        }
        true => Default::default(),
        false if options.guest.is_none() && head.format >= format::OWN_DISKS => Default::default(),
        false => (job.volume.clone(), job.home),
    };
    // The instances of a larger service are spread instead.
    if home == 0 && service.count == 1 && !service.on_all_workers && owns_volume(spec, place) {
        prefer_backup_group(rows, job, spec, &mut options)?;
    }
    let pinned_to = if service.on_all_workers { place.into() } else { 0 };
    let spread = service.spread;
    let program = program_of(spec);
    let instance = Instance { place, version, spread, volume, home, pinned_to, program, ..Instance::default() };
    let options = (options != TaskOptions::default()).then_some(options);
    let mut task =
        Task { spec: Some(task), options, job: job.name.clone(), instance: Some(instance), ..Task::default() };
    if task::shares_ports(&task) {
        // Clients know the published port by its worker's address.
        let stays = |old: &&Task| old.instance.as_ref().is_some_and(|it| !it.is_misplaced && !it.silent);
        let there = in_place(rows, &job.name, place)?;
        let running =
            there.iter().filter(stays).filter_map(|old| Some((!publish::is_fit(old), old.id, task::current(old)?)));
        let worker = running.min_by_key(|(is_unfit, id, _)| (*is_unfit, *id)).map(|(.., attempt)| attempt.worker);
        if let Some(instance) = &mut task.instance {
            instance.follows_on = worker.unwrap_or(0);
        }
    }
    if let Some(home) = awaited_home(rows, job, place)?
        && let Some(instance) = &mut task.instance
    {
        instance.follows_on = home;
    }
    Ok(task)
}

/// Attracts a new volume to the worker of its `backup.group`, because a backup captures the volumes of one worker.
fn prefer_backup_group(rows: &impl Read, job: &Job, spec: &JobSpec, options: &mut TaskOptions) -> Result<(), Fault> {
    for other in volume::companions::of_other_jobs(rows, &job.name, spec)? {
        let affinities = &mut options.scheduling.get_or_insert_default().affinities;
        let name = namespace::split(&other.job).1;
        if affinities.iter().all(|rule| rule.job != name) {
            // It has the lowest weight, so that a user's own preferences can outweigh it.
            affinities.push(Affinity { job: name.into(), weight: 1, ..Affinity::default() });
        }
    }
    Ok(())
}

/// Without a check, an instance would get its route's requests before it listens. This one restarts nothing.
fn check_of_route(spec: &JobSpec, options: &TaskOptions) -> Option<HealthCheck> {
    // Outside a private network, QEMU accepts every connection itself.
    if options.guest.as_ref().is_some_and(|guest| guest.network.is_empty()) {
        return None;
    }
    let port = cairn_model::rules::route::of(spec).first()?.port.clone();
    Some(HealthCheck {
        port,
        way: Some(health_check::Way::Tcp(true)),
        restart_after_ms: Some(0),
        ..HealthCheck::default()
    })
}

/// The worker to which the next instance of a place brings the job's fixed ports back.
fn awaited_home(rows: &impl Read, job: &Job, place: u32) -> Result<Option<u64>, Fault> {
    let Some(status) = job.status.as_ref().filter(|it| it.homes.iter().any(|home| home.is_awaited)) else {
        return Ok(None);
    };
    let mut live = in_place(rows, &job.name, place)?;
    live.retain(|old| !task::is_ended(old) && !old.stop_wanted);
    if live.is_empty() {
        return Ok(status.homes.get(place as usize).filter(|home| home.is_awaited).map(|home| home.worker));
    }
    let is_moving = live.iter().flat_map(|old| &old.instance).any(|it| it.is_misplaced && it.retired_ms == 0);
    Ok((is_moving && status.returns_to > 0).then_some(status.returns_to))
}

/// What every instance of a version asks of its worker.
pub(crate) fn unplaced(spec: &JobSpec) -> Task {
    let step = spec.steps.first().cloned().unwrap_or_default();
    let task = step.task.map(|task| TaskSpec { name: spec.name.clone(), ..task });
    Task { spec: task, options: step.options, ..Task::default() }
}
