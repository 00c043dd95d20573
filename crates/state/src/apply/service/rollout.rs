//! The state of a service's update: its hook, its promotion, and how it ends.
//! [`cairn_model::rules::service::rollout`] has its phases.

use cairn_model::error::Fault;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::rollout::Origin;
use cairn_model::proto::v1::{
    Job, JobSpec, JobVersion, Port, Resources, Rollout, Scheduling, Task, TaskOptions, TaskPhase, TaskSpec,
};
use cairn_model::rules::format;
use cairn_model::rules::service::rollout::is_open;
use cairn_model::rules::service::{hook_command, is_alike, release};

use super::{on_put, reserve};
use crate::apply::workflow::object::jobs;
use crate::apply::{Apply, event, job, save, task};
use crate::error::ignore_refusal;
use crate::rows;
use crate::rows::service::instances;
use crate::rows::service::rollout::{hook, is_obsolete_hook, rollback_target};
use crate::schema::{JOB_VERSIONS, JobKey};
use crate::wording::{EventDetail, ExitFacts, frozen};

/// The most that a hook reserves. It runs beside the old instances, which may leave no room for another of their size.
const HOOK_RESOURCES: Resources = Resources { cpu_milli: 100, memory_bytes: 64 << 20, disk_bytes: 0 };

/// A rollout without gates.
pub(crate) fn unguarded(apply: &Apply<'_>, spec: &JobSpec) -> Rollout {
    Rollout {
        progress_ms: apply.head.cluster_time_ms,
        count: spec.service.as_ref().map_or(0, |service| service.count),
        is_promoted: true,
        hook_succeeded: true,
        ..Rollout::default()
    }
}

/// A specification was put, changed or not: begins a rollout, or continues the one under way.
pub(crate) fn on_started(
    apply: &mut Apply<'_>,
    job: &mut Job,
    before: Option<&JobSpec>,
    spec: &JobSpec,
) -> Result<(), Fault> {
    if !apply.has(format::ROLLOUTS) {
        return Ok(());
    }
    if spec.service.as_ref().is_none_or(|service| service.count == 0 && !service.on_all_workers) {
        reserve::release(apply, job)?;
    }
    if spec.service.is_none() {
        (job.rollout, job.status, job.asked_ms) = (None, None, 0);
        return Ok(());
    }
    ask(apply, job);
    let is_cold = instances(&apply.rows, &job.name)?.iter().all(|task| rows::task::is_ended(task) || task.stop_wanted);
    // All instances end at the release, and none of the backup's version must start in their place.
    let is_cold = is_cold || rows::restore::is_held(&apply.head);
    let good = rows::job::version(&apply.rows, &job.name, job.good_version)?;
    let is_good = good.as_ref().is_some_and(|good| is_alike(good, spec));
    let is_continued = before.is_some_and(|before| is_alike(before, spec));
    let now = apply.head.cluster_time_ms;
    let is_interrupted = |hook: &Task| hook.stop_wanted && !rows::task::is_ended(hook) && apply.has(format::RELEASES);
    let interrupted = hook(&apply.rows, job)?.filter(is_interrupted).map(|hook| hook.id);
    let under_way = if is_continued { job.rollout.clone() } else { None };
    let rollout = match under_way {
        // Putting a version again retries its hook.
        Some(rollout) if !rollout.hook_error.is_empty() || Some(rollout.hook) == interrupted => {
            Rollout { progress_ms: now, hook: 0, hook_error: String::new(), is_cold, ..rollout }
        }
        Some(rollout) if is_cold => Rollout { progress_ms: now, is_cold, ..rollout },
        Some(rollout) => rollout,
        None if is_good => {
            // Going back ends the update that was paused.
            job.paused &= is_continued;
            unguarded(apply, spec)
        }
        None => {
            let hook_succeeded = hook_command(spec).is_empty();
            // The last good version lacks a count that was set since, until all of that has been healthy.
            let count_before = match (before, &good) {
                _ if !apply.has(format::RELEASES) => None,
                (Some(before), Some(good)) if is_alike(before, good) => before.service.as_ref().map(|it| it.count),
                (Some(before), Some(good)) => Some(release::rollback_count(job, before, good)),
                _ => None,
            };
            let is_preceded = before.is_some()
                && spec.backup.as_ref().is_some_and(|policy| policy.precedes_updates)
                && rows::volume::of_job(&apply.rows, job)?.iter().any(|volume| volume.is_made);
            let backup_after = is_preceded.then_some(apply.head.tasks_submitted);
            Rollout {
                is_promoted: false,
                hook_succeeded,
                is_cold,
                count_before,
                backup_after,
                ..unguarded(apply, spec)
            }
        }
    };
    let rollout = Rollout { deployment_error: String::new(), is_deployment_refused: false, ..rollout };
    let origin = if before.is_some_and(|before| release::is_same(before, spec)) { rollout.origin } else { 0 };
    let mut rollout = Rollout { origin, ..rollout };
    super::trial::retry(&mut rollout);
    if job.rollout.as_ref() != Some(&rollout) {
        job.rollout = Some(rollout);
        job.changes += 1;
    }
    Ok(())
}

/// Notes that an operator waits for the service. Asking again does not extend the deadline of a rollout under way,
/// unless that has halted.
pub(crate) fn ask(apply: &Apply<'_>, job: &mut Job) {
    if !apply.has(format::RELEASES) {
        return;
    }
    let was_halted = job.status.as_mut().is_some_and(|status| !std::mem::take(&mut status.halted).is_empty());
    if was_halted || !is_open(job) {
        job.asked_ms = apply.head.cluster_time_ms;
    }
    job.asked_ms = job.asked_ms.max(1);
    job.changes += 1;
}

/// Submits the task of `update.before`. It is like an instance, without volumes, fixed ports or a health check.
pub(super) fn begin_hook(apply: &mut Apply<'_>, job: &mut Job) -> Result<(), Fault> {
    let earlier = hook(&apply.rows, job)?;
    let is_possible = earlier.as_ref().is_none_or(rows::task::is_ended) && rows::task::may_create(&apply.head);
    let spec = rows::job::spec(&apply.rows, job)?;
    let Some(rollout) = job.rollout.as_mut().filter(|rollout| rollout.hook == 0 && is_possible) else { return Ok(()) };
    if let Some(earlier) = earlier {
        task::forget(apply, TaskId(earlier.id))?;
    }
    let step = spec.steps.first().cloned().unwrap_or_default();
    let task = step.task.unwrap_or_default();
    let options = step.options.unwrap_or_default();
    let wanted = task.resources.unwrap_or_default();
    let resources = Some(Resources {
        cpu_milli: wanted.cpu_milli.min(HOOK_RESOURCES.cpu_milli),
        memory_bytes: wanted.memory_bytes.min(HOOK_RESOURCES.memory_bytes),
        ..HOOK_RESOURCES
    });
    let own_timeout = spec.service.iter().flat_map(|it| &it.update).map(|it| it.before_timeout_ms).find(|it| *it > 0);
    let name = format!("{}/before", job.name);
    let timeout_ms = own_timeout.unwrap_or(task.timeout_ms);
    let task = TaskSpec { name, command: hook_command(&spec).into(), resources, timeout_ms, ..task };
    let ports = options.ports.iter().map(|port| Port { number: 0, ..port.clone() }).collect();
    let mut package = options.package.clone();
    if let Some(package) = &mut package {
        package
            .mounts
            .retain(|mount| cairn_model::rules::volume::sharing::names(&options).all(|name| *name != mount.name));
    }
    // The instances may have taken all counted resources, and all workers that an anti-affinity allows.
    let scheduling = options.scheduling.clone();
    let scheduling =
        scheduling.map(|it| Scheduling { affinities: Vec::new(), resources: Vec::new(), group: None, ..it });
    let options = Some(TaskOptions {
        ports,
        health: None,
        proxy: None,
        volumes: Vec::new(),
        volumes_of: String::new(),
        more_volumes: Vec::new(),
        package,
        scheduling,
        ..options
    });
    rollout.hook = task::create(apply, Task { spec: Some(task), options, job: job.name.clone(), ..Task::default() })?.0;
    job.hook = rollout.hook;
    job.changes += 1;
    save::job(apply, job)?;
    event::note_job(apply, &job.name, EventDetail::HookStarted { job: &job.name, version: job.version })
}

/// Stops an obsolete hook that is waiting to start. This changes the job's row.
pub(crate) fn drop_obsolete_hook(apply: &mut Apply<'_>, job: &Job) -> Result<(), Fault> {
    if let Some(task) = hook(&apply.rows, job)?.filter(|task| task.phase() == TaskPhase::Pending)
        && is_obsolete_hook(&apply.rows, &task)?
    {
        ignore_refusal(task::stop(apply, TaskId(task.id)))?;
    }
    Ok(())
}

pub(crate) fn on_hook_ended(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(mut job) = rows::job::find(&apply.rows, &task.job)? else { return Ok(()) };
    let has_succeeded = task.phase() == TaskPhase::Succeeded;
    let exit = task.attempts.last().and_then(|attempt| attempt.exit.clone()).unwrap_or_default();
    let detail = match task.phase() {
        TaskPhase::Succeeded => EventDetail::HookSucceeded { job: &task.job },
        TaskPhase::Stopped => EventDetail::HookStopped { job: &task.job },
        _ => EventDetail::HookFailed { job: &task.job, exit: ExitFacts::of(&exit) },
    };
    // A newer version has waited for this end, too.
    if let Some(rollout) = &mut job.rollout {
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
    if let Some(rollout) = job.rollout.as_mut().filter(|rollout| rollout.hook == task.id) {
        rollout.hook_succeeded = has_succeeded;
        rollout.hook_error =
            if has_succeeded { String::new() } else { frozen::event(&detail, apply.head.format).unwrap_or_default() };
    }
    job.changes += 1;
    save::job(apply, &job)?;
    event::note_job(apply, &job.name, detail)?;
    job::remove_if_over(apply, &job)
}

/// Makes the newest version the target of rollbacks.
pub(super) fn mark_good(apply: &mut Apply<'_>, job: &mut Job) -> Result<(), Fault> {
    if apply.has(format::ROLLOUTS) {
        // The version before may have become good in an earlier format.
        for number in [job.good_version, job.version] {
            let key = JobKey { job: &job.name, number };
            if let Some(row) = JOB_VERSIONS.get(&apply.rows, key)? {
                JOB_VERSIONS.put(&mut apply.rows, key, &JobVersion { was_good: true, ..row })?;
            }
        }
        if let Some(rollout) = &mut job.rollout {
            rollout.is_promoted = true;
            rollout.backup_after = None;
            if matches!(rollout.origin(), Origin::Abort | Origin::Revert) {
                rollout.set_origin(Origin::Reverted);
            }
        }
    }
    reserve::release(apply, job)?;
    crate::apply::volume::guards::on_good(apply, job)?;
    job.good_version = job.version;
    crate::apply::route::on_version(apply, job)?;
    jobs::on_good(apply, job)?;
    job.changes += 1;
    save::job(apply, job)?;
    event::note_job(apply, &job.name, EventDetail::VersionHealthy { version: job.version })
}

/// Puts the last good version again, as a new one.
pub(super) fn roll_back(apply: &mut Apply<'_>, mut job: Job, reason: &str) -> Result<(), Fault> {
    let from = rows::job::spec(&apply.rows, &job)?;
    let Some(spec) = rollback_target(&apply.rows, &job, &from)? else { return Ok(()) };
    sometimes!("a job went back to its last good version");
    if apply.has(format::ROLLOUTS) {
        let origin = if apply.has(format::RELEASES) { Origin::Rollback } else { Origin::Put };
        job.rollout = Some(Rollout { origin: origin.into(), ..unguarded(apply, &spec) });
    }
    ask(apply, &mut job);
    job.gone_back_from = job.version;
    let why = frozen::rolled_back(apply.head.format, job.version, job.good_version, reason);
    job::add_version(apply, &mut job, &spec, &why)?;
    on_put(apply, &mut job, &from, &spec)?;
    save::job(apply, &job)?;
    let detail =
        EventDetail::VersionRolledBack { version: job.version, from: job.gone_back_from, to: job.good_version, reason };
    event::note_job(apply, &job.name, detail)?;
    drop_obsolete_hook(apply, &job)
}
