//! The worker that a volume moves to.

use std::cmp::Reverse;

use cairn_model::error::Fault;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Job, JobSpec, Resources, Task, Volume, Worker};
use cairn_model::rules::task::TREES;
use cairn_model::rules::task::uses_secrets;
use cairn_model::table::Read;
use cairn_model::time::ClusterTime;

use super::group::{self, Group};
use super::{all, copies, places, reserves};
use crate::rows::scheduling::{self, Near};
use crate::rows::{job, namespace, room, service, task, worker};
use crate::wording::frozen;

/// The workers whose obstacles a refusal names.
const NAMED_MAX: usize = 4;

/// The state that an order is checked against, by apply or by a reader.
pub(crate) struct At<'a, R> {
    pub(crate) rows: &'a R,
    pub(crate) now: ClusterTime,
    /// The state has [`format::MOVES`](crate::format::MOVES).
    pub(crate) has_moves: bool,
    /// The state has [`format::SHARED_MOVES`](crate::format::SHARED_MOVES).
    pub(crate) moves_sharers: bool,
}

impl<R: Read> At<'_, R> {
    /// The volumes that move together with this one.
    pub(crate) fn group(&self, volume: &Volume) -> Result<Group, Fault> {
        if self.moves_sharers { Group::of(self.rows, volume) } else { Ok(Group::alone(volume)) }
    }
}

/// The capability level of the workers that send or receive a volume.
pub(super) fn level(volume: &Volume) -> u32 {
    // An older worker would drop these names, by which a project finds its data.
    if volume.manifest.as_ref().is_some_and(|manifest| !manifest.imported.is_empty()) {
        return cairn_model::rules::task::PROJECTS;
    }
    if volume.place.is_some() { TREES } else { task::VOLUMES }
}

/// The worker that a volume is on once its moves are done.
pub(crate) fn destination(volume: &Volume) -> Option<u64> {
    volume.orders.iter().rfind(|order| order.verb() == Verb::Move).map(|order| order.to)
}

/// The worker `wanted` if the volume's instance fits there. For 0 the best that fits: the one with the fewest other
/// volumes of the service in its zone and on itself, then with the most of its `backup.group`, and then with the most
/// free memory.
pub(crate) fn choose(at: &At<'_, impl Read>, volume: &Volume, wanted: u64) -> Result<Result<u64, String>, Fault> {
    let rows = at.rows;
    // The volumes of a service outlive it.
    let job = job::find(rows, &volume.job)?;
    let spec = job.as_ref().map(|job| job::spec(rows, job)).transpose()?.unwrap_or_default();
    if volume.place.is_some() && spec.service.as_ref().is_some_and(|service| service.on_all_workers) {
        return Ok(Err(frozen::volume::BOUND_TO_WORKER.into()));
    }
    // Earlier formats do not provide for a rollback, as if the job had no good version.
    let job = if at.has_moves { job.unwrap_or_default() } else { Job::default() };
    let task = reserves::instance(rows, &job, &spec)?;
    let copies = copies::of_volume(rows, &volume.name)?;
    let group = at.group(volume)?;
    let used = group.volumes.iter().flat_map(|it| &it.manifest).map(|it| it.used_bytes).fold(0, u64::saturating_add);
    let companions = if at.moves_sharers { companions(rows, &group)? } else { Vec::new() };
    let own = (companions.is_empty() || group::has_owner(volume, &spec)).then_some(&task);
    let resources = group::total(companions.iter().chain(own));
    let members = worker::of_members(rows)?;
    let member = |id| members.binary_search_by_key(&id, |worker| worker.id).ok().map(|at| &members[at]);
    let siblings = siblings(rows, volume, &spec)?;
    let mut neighbours = scheduling::required_neighbours(rows, &task, &spec.name, &members)?;
    for companion in &companions {
        neighbours.extend(scheduling::required_neighbours(rows, companion, task::name(companion), &members)?);
    }
    // A rule between two jobs that move together holds afterwards as it does now.
    neighbours.retain(|near| {
        let other = namespace::qualify(namespace::of(&volume.job), &near.rule.job);
        companions.iter().chain([&task]).all(|moved| task::name(moved) != other)
    });
    let is_own = |job: &str| namespace::qualify(namespace::of(&spec.name), job) == spec.name;
    let apart = scheduling::of(&task).affinities.iter().filter(|rule| rule.is_required() && is_own(&rule.job));
    let located = || siblings.iter().map(|id| (*id, true));
    if !siblings.is_empty() {
        neighbours.extend(apart.map(|rule| Near::new(rule, located(), member)));
    }
    let lacks_for = |worker: &Worker, task: &Task| {
        let level = level(volume).max(if at.has_moves { task::understanding(task.options.as_ref()) } else { 0 });
        let free = worker.capacity.unwrap_or_default().disk_bytes.min(worker.volume_room_bytes.unwrap_or(u64::MAX));
        let has_copy = copies.iter().any(|(id, copy)| *id == worker.id && !copy.is_of_move());
        if !worker::is_available(worker, at.now) {
            Some(frozen::volume::TARGET_UNAVAILABLE.to_owned())
        } else if worker.understands < level {
            Some(frozen::volume::TARGET_TOO_OLD.into())
        } else if worker.lacks_sealing_key && uses_secrets(task) {
            Some(frozen::volume::target_lacks_feature("sealing-key"))
        } else if worker.is_disk_full {
            Some(frozen::volume::TARGET_DISK_FULL.into())
        } else if let Some(feature) = worker::missing_features(worker, task).first() {
            Some(frozen::volume::target_lacks_feature(feature))
        } else if let Some(rule) = scheduling::violated(task, worker) {
            Some(frozen::volume::target_violates(&rule))
        } else if let Some(Near { rule, .. }) = neighbours.iter().find(|near| !near.is_satisfied(worker)) {
            Some(frozen::volume::target_excluded_by_affinity(rule.key(), &rule.job))
        } else if !worker::fits(&resources, &worker::remaining(worker)) {
            Some(frozen::volume::TARGET_LACKS_ROOM.into())
        } else if let Some((name, _)) = room::short_of_counted(worker, task) {
            Some(frozen::volume::target_lacks_units(name))
        } else if let Some(port) = room::taken_port(worker, task) {
            Some(frozen::volume::target_port_taken(port))
        } else if free < used || worker.volume_room_bytes == Some(0) {
            Some(frozen::volume::target_lacks_space(free >> 20, used >> 20))
        } else {
            has_copy.then(|| frozen::volume::TARGET_HAS_COPY.into())
        }
    };
    let lacks = |worker: &Worker| {
        let of_companion = |other| Some(format!("{} ({})", lacks_for(worker, other)?, task::name(other)));
        lacks_for(worker, &task).or_else(|| companions.iter().find_map(of_companion))
    };
    let mut workers = members.clone();
    workers.retain(|worker| worker.id != volume.home && [0, worker.id].contains(&wanted));
    reserve_for_others(rows, volume, &mut workers)?;
    let spread = spec.service.as_ref().map_or("", |service| &service.spread);
    let backed_up_with = super::companions::of_other_jobs(rows, &volume.job, &spec)?;
    let rank = |worker: &&Worker| {
        let zone = |worker| if spread.is_empty() { None } else { scheduling::label(worker, spread) };
        let in_zone = siblings.iter().filter_map(|id| member(*id)).filter(|other| zone(other) == zone(worker)).count();
        let on_worker = siblings.iter().filter(|id| **id == worker.id).count();
        (
            group.elsewhere.iter().any(|other| other.home == worker.id),
            Reverse((in_zone, on_worker)),
            backed_up_with.iter().filter(|other| destination(other).unwrap_or(other.home) == worker.id).count(),
            worker::remaining(worker).memory_bytes,
        )
    };
    let named = workers.iter().take(if at.has_moves { NAMED_MAX } else { 1 });
    let obstacles = named.map(|worker| frozen::volume::target_obstacle(worker.id, lacks(worker).unwrap_or_default()));
    Ok(match workers.iter().filter(|worker| lacks(worker).is_none()).max_by_key(rank) {
        Some(best) => Ok(best.id),
        None if !workers.is_empty() => Err(obstacles.collect::<Vec<_>>().join("; ")),
        None if wanted == 0 => Err(frozen::volume::NO_OTHER_WORKER.into()),
        None => Err(frozen::volume::no_such_worker(wanted)),
    })
}

/// The instances that move with a group, except the owner of its first volume.
fn companions(rows: &impl Read, group: &Group) -> Result<Vec<Task>, Fault> {
    let mut tasks = Vec::new();
    for (at, volume) in group.volumes.iter().enumerate() {
        tasks.extend(group::followers(rows, volume)?);
        tasks.extend(group::visitors(rows, volume)?);
        if at > 0
            && let Some(job) = job::find(rows, &volume.job)?
            && let spec = job::spec(rows, &job)?
            && group::has_owner(volume, &spec)
        {
            tasks.push(reserves::instance(rows, &job, &spec)?);
        }
    }
    Ok(tasks)
}

/// Where the volumes of the service's other instances are, or are going.
fn siblings(rows: &impl Read, volume: &Volume, spec: &JobSpec) -> Result<Vec<u64>, Fault> {
    let count = match &spec.service {
        Some(service) if volume.place.is_some() => service.count,
        _ => 0,
    };
    let others = places::of_job(rows, &volume.job)?.into_iter();
    let others = others.filter(|other| other.name != volume.name && other.place.is_some_and(|place| place < count));
    Ok(others.map(|other| destination(&other).unwrap_or(other.home)).filter(|id| *id > 0).collect())
}

/// Counts as used what the instances of other volumes will need of these workers, and have no reserve for: those that
/// are moving there, or are about to start there. For a service's volume, the instances of its own job count even if
/// that is stopped, and those that run count for what a rollback would add.
fn reserve_for_others(rows: &impl Read, volume: &Volume, workers: &mut [Worker]) -> Result<(), Fault> {
    let is_of_service = volume.place.is_some();
    for other in all(rows)?.into_iter().filter(|other| !other.is_deleted && other.name != volume.name) {
        let home = destination(&other).unwrap_or(other.home);
        let target = workers.iter_mut().find(|worker| Some(worker.id) == destination(&other));
        if let Some(room) = target.and_then(|worker| worker.volume_room_bytes.as_mut()) {
            *room = room.saturating_sub(other.manifest.as_ref().map_or(0, |manifest| manifest.used_bytes));
        }
        let runs = destination(&other).is_none() && other.attempt > 0;
        let is_unreserved = |worker: &&mut Worker| worker.id == home && !other.reserves_on.contains(&home);
        if runs && !is_of_service {
            continue;
        }
        let Some(worker) = workers.iter_mut().find(is_unreserved) else { continue };
        let counts = |job: &Job| !job.stopped || is_of_service && job.name == volume.job;
        let Some(job) = job::find(rows, &other.job)?.filter(counts) else { continue };
        let spec = job::spec(rows, &job)?;
        if is_of_service && !reserves::is_wanted(&other, &spec) {
            continue;
        }
        let newest = service::unplaced(&spec);
        let largest = if is_of_service { reserves::instance(rows, &job, &spec)? } else { newest.clone() };
        let instances = if runs { service::in_place(rows, &job.name, other.place.unwrap_or(0))? } else { Vec::new() };
        let has = instances.iter().find(|it| task::current(it).is_some()).map(task::wanted).unwrap_or_default();
        let Resources { cpu_milli, memory_bytes, .. } = room::minus(task::wanted(&largest), has);
        if is_of_service {
            worker.ports.extend(task::fixed_ports(&newest));
        }
        let used = worker.used.get_or_insert_default();
        used.cpu_milli = used.cpu_milli.saturating_add(cpu_milli);
        used.memory_bytes = used.memory_bytes.saturating_add(memory_bytes);
    }
    Ok(())
}
