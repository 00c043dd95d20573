//! Quotas. They count what jobs and tasks ask for, and refuse at submission, so a deployed service never waits for
//! quota. The usage of jobs is computed from their rows. That of other tasks is a running sum, because a submission must
//! not read all live tasks.

use std::collections::BTreeMap;

use cairn_model::error::{Fault, Reject};
use cairn_model::proto::v1::{Guest, Head, Job, JobSpec, Namespace, Resources, TaskSpec, Usage, Worker};
use cairn_model::rules::format;
use cairn_model::rules::namespace::quota::{Dimension, limits};
use cairn_model::rules::namespace::{self};
use cairn_model::table::Read;

use crate::error::{ApplyError, conflict, invalid};
use crate::rows::{job, scheduling, service, task, vm, volume, worker};
use crate::schema::TASK_USAGE;
use crate::wording::frozen;

/// An amount in each of [`DIMENSIONS`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Amounts([u64; 5]);

fn is_limited(namespace: &Namespace) -> bool {
    limits(namespace).iter().any(|(_, max)| max.is_some())
}

impl Amounts {
    pub(crate) fn of_task(Resources { cpu_milli, memory_bytes, disk_bytes }: Resources) -> Self {
        Self([cpu_milli, memory_bytes, disk_bytes, 1, 0])
    }

    pub(crate) fn with(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|at| combine(self.0[at], other.0[at])))
    }

    pub(crate) fn usage(self) -> Usage {
        let Self([cpu_milli, memory_bytes, disk_bytes, instances, vms]) = self;
        Usage { cpu_milli, memory_bytes, disk_bytes, instances, vms }
    }

    fn plus(self, other: Self) -> Self {
        self.with(other, u64::saturating_add)
    }

    fn max(self, other: Self) -> Self {
        self.with(other, u64::max)
    }
}

/// What a VM takes while it is off.
fn of_disk(spec: &JobSpec, known_bytes: u64) -> Amounts {
    let Some(guest) = vm::of(spec) else { return Amounts::default() };
    Amounts([0, 0, stated_bytes(guest).max(known_bytes), 0, 1])
}

/// The size of a VM's disk by its specification, or 0. A worker creates no larger one.
fn stated_bytes(guest: &Guest) -> u64 {
    guest.disk_bytes.max(guest.imported.as_ref().map_or(0, |manifest| manifest.disk_bytes))
}

/// The state cannot read an image's header, and a small file can hold a huge disk.
fn check_states_disk(namespace: &Namespace, before: Option<&JobSpec>, spec: &JobSpec) -> Result<(), ApplyError> {
    let is_new = !before.and_then(vm::of).is_some_and(vm::has_disk);
    let is_unsized = vm::of(spec).is_some_and(|guest| vm::has_disk(guest) && stated_bytes(guest) == 0);
    if is_new && is_unsized && namespace.quota.is_some_and(|quota| quota.disk_bytes.is_some()) {
        invalid("vm.disk", frozen::namespace::disk_size_missing(&namespace.name))
    } else {
        Ok(())
    }
}

/// The workers that could run an instance of a service if they were online and empty. Earlier formats count all.
fn eligible_workers(head: &Head, rows: &impl Read, spec: &JobSpec) -> Result<u64, Fault> {
    let task = service::unplaced(spec);
    let is_eligible = |worker: &Worker| {
        // Free disk space changes all the time.
        let size = Resources { disk_bytes: u64::MAX, ..worker.capacity.unwrap_or_default() };
        worker::missing_features(worker, &task).is_empty()
            && scheduling::violated(&task, worker).is_none()
            && worker::fits(&task::wanted(&task), &size)
    };
    let workers = worker::of_members(rows)?;
    Ok(workers.iter().filter(|it| head.format < format::RELEASES || is_eligible(it)).count() as u64)
}

/// What all instances of a service reserve, or all steps of one run.
fn of_spec(head: &Head, rows: &impl Read, spec: &JobSpec) -> Result<Amounts, Fault> {
    let count = match &spec.service {
        Some(service) if service.on_all_workers => eligible_workers(head, rows, spec)?.max(1),
        Some(service) => service.count.into(),
        None => 1,
    };
    let steps = spec.steps.iter().filter_map(|step| step.task.as_ref());
    let each = steps.map(|task| Amounts::of_task(task.resources.unwrap_or_default()));
    let tasks = each.fold(Amounts::default(), Amounts::plus).with(Amounts([count; 5]), u64::saturating_mul);
    Ok(tasks.plus(of_disk(spec, 0)))
}

/// What a job counts for: the most that it can come to without another command.
fn of_job(head: &Head, rows: &impl Read, job: &Job) -> Result<Amounts, Fault> {
    let spec = job::spec(rows, job)?;
    let of_version = |number| match job::version(rows, &job.name, number)? {
        Some(spec) => of_spec(head, rows, &spec),
        None => Ok(Amounts::default()),
    };
    let mut running = Amounts::default();
    for run in job::live_runs(rows, &job.name)? {
        running = running.plus(of_version(run.version)?);
    }
    // An instance and its successor count once, but the versions of a deployment each.
    let mut places: BTreeMap<(u32, u64), Amounts> = BTreeMap::new();
    for task in service::instances(rows, &job.name)?.iter().filter(|task| !task::is_ended(task)) {
        let place = places.entry(task.instance.as_ref().map_or((0, 0), |it| (it.place, it.program))).or_default();
        *place = place.max(Amounts::of_task(task::wanted(task)));
    }
    let manifest = volume::find(rows, &job.volume)?.and_then(|volume| volume.manifest);
    let disk = of_disk(&spec, manifest.map_or(0, |manifest| manifest.disk_bytes));
    let running = places.into_values().fold(running.plus(disk), Amounts::plus);
    Ok(match (job.stopped, spec.service.is_some()) {
        // An update may roll back.
        (false, true) => running
            .max(of_spec(head, rows, &spec)?)
            .max(of_version(job.good_version)?)
            .max(of_rollback(head, rows, job, &spec)?),
        (false, false) if !spec.schedule.is_empty() => running.max(of_spec(head, rows, &spec)?),
        _ => running,
    })
}

/// What a service would reserve after a rollback from `spec`. That is never refused, and keeps a changed count.
fn of_rollback(head: &Head, rows: &impl Read, job: &Job, spec: &JobSpec) -> Result<Amounts, Fault> {
    if head.format < format::CONTAINMENT || !service::is_alike(&job::spec(rows, job)?, spec) {
        return Ok(Amounts::default());
    }
    match service::rollback_target(rows, job, spec)? {
        Some(good) => of_spec(head, rows, &good),
        None => Ok(Amounts::default()),
    }
}

fn amounts(head: &Head, rows: &impl Read, only: Option<&str>) -> Result<BTreeMap<String, Amounts>, Fault> {
    let mut all: BTreeMap<String, Amounts> = BTreeMap::new();
    let is_wanted = |name: &str| only.is_none_or(|only| namespace::of(name) == only);
    for job in job::all(rows)?.iter().filter(|job| is_wanted(&job.name)) {
        let sum = all.entry(namespace::of(&job.name).into()).or_default();
        *sum = sum.plus(of_job(head, rows, job)?);
    }
    let names = match only {
        Some(name) => vec![name.to_owned()],
        None => super::all(rows)?.into_iter().map(|it| it.name).collect(),
    };
    for name in names {
        let tasks = of_tasks(rows, &name)?;
        let sum = all.entry(name).or_default();
        *sum = sum.plus(tasks);
    }
    Ok(all)
}

/// What a namespace's live tasks use that belong to no job.
pub(crate) fn of_tasks(rows: &impl Read, namespace: &str) -> Result<Amounts, Fault> {
    let row: Usage = TASK_USAGE.get(rows, namespace)?.unwrap_or_default();
    Ok(Amounts([row.cpu_milli, row.memory_bytes, row.disk_bytes, row.instances, row.vms]))
}

pub(super) fn live_tasks(rows: &impl Read, namespace: &str) -> Result<u64, Fault> {
    Ok(of_tasks(rows, namespace)?.usage().instances)
}

/// What one namespace uses, or each.
pub(super) fn usage(head: &Head, rows: &impl Read, only: Option<&str>) -> Result<BTreeMap<String, Usage>, Fault> {
    Ok(amounts(head, rows, only)?.into_iter().map(|(name, amounts)| (name, amounts.usage())).collect())
}

/// Refuses growth beyond the quota. What adds nothing passes, also in a namespace that is above it.
fn check(head: &Head, rows: &impl Read, namespace: &Namespace, more: Amounts) -> Result<(), ApplyError> {
    let used = amounts(head, rows, Some(&namespace.name))?.into_values().next().unwrap_or_default();
    for ((Dimension { name, text }, max), (used, more)) in
        limits(namespace).into_iter().zip(used.0.into_iter().zip(more.0))
    {
        if let Some(max) = max.filter(|max| more > 0 && used.saturating_add(more) > *max) {
            sometimes!("a namespace's quota refused a deployment");
            return Err(Reject::Conflict(frozen::namespace::quota_exceeded(
                &namespace.name,
                text(max),
                name,
                text(used),
                text(more),
            ))
            .into());
        }
    }
    Ok(())
}

/// A task that reserves nothing would pass any quota.
fn check_reserves(namespace: &Namespace, task: &TaskSpec) -> Result<(), ApplyError> {
    let quota = namespace.quota.unwrap_or_default();
    let wanted = task.resources.unwrap_or_default();
    for (field, max, amount) in
        [("cpu", quota.cpu_milli, wanted.cpu_milli), ("memory", quota.memory_bytes, wanted.memory_bytes)]
    {
        if max.is_some() && amount == 0 {
            return invalid(field, frozen::namespace::reserves_nothing(&namespace.name));
        }
    }
    Ok(())
}

pub(super) fn check_task(
    head: &Head,
    rows: &impl Read,
    namespace: &Namespace,
    task: &TaskSpec,
) -> Result<(), ApplyError> {
    if !is_limited(namespace) {
        return Ok(());
    }
    check_reserves(namespace, task)?;
    check(head, rows, namespace, Amounts::of_task(task.resources.unwrap_or_default()))
}

pub(super) fn check_job(
    head: &Head,
    rows: &impl Read,
    namespace: &Namespace,
    before: Option<&Job>,
    spec: &JobSpec,
) -> Result<(), ApplyError> {
    if !is_limited(namespace) {
        return Ok(());
    }
    if spec.overlap && !spec.schedule.is_empty() {
        let why = frozen::namespace::overlap_under_quota(&namespace.name);
        return invalid("overlap", why);
    }
    spec.steps.iter().flat_map(|step| &step.task).try_for_each(|it| check_reserves(namespace, it))?;
    let earlier = before.map(|job| job::spec(rows, job)).transpose()?;
    check_states_disk(namespace, earlier.as_ref(), spec)?;
    // A new version takes over what the job has, unless it runs beside the earlier runs. One old version of a
    // deployment may stay beyond the quota, but no second one.
    let program = service::program_of(spec);
    let is_further = |job: &Job| job.deployments.len() > 1 && job.deployments.iter().all(|it| it.program != program);
    let had = match before {
        Some(job) if !spec.overlap && !is_further(job) => of_job(head, rows, job)?,
        _ => Amounts::default(),
    };
    let rollback = match before {
        Some(job) if spec.service.is_some() => of_rollback(head, rows, job, spec)?,
        _ => Amounts::default(),
    };
    let wanted = of_spec(head, rows, spec)?;
    let more = wanted.max(rollback).with(had, u64::saturating_sub);
    // The refusal explains any part of the amount that the specification does not show.
    match check(head, rows, namespace, more) {
        Err(ApplyError::Refused(Reject::Conflict(why))) if before.is_some_and(is_further) => {
            conflict(frozen::namespace::old_versions_count(&why))
        }
        Err(ApplyError::Refused(Reject::Conflict(why))) if wanted.max(rollback).0 != wanted.0 => {
            conflict(frozen::namespace::rollback_counts(&why))
        }
        verdict => verdict,
    }
}

pub(super) fn check_trigger(head: &Head, rows: &impl Read, namespace: &Namespace, job: &Job) -> Result<(), ApplyError> {
    check_job(head, rows, namespace, Some(job), &job::spec(rows, job)?)
}
