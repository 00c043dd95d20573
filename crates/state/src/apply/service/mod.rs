//! Services: jobs that run continuously. Each instance is a task that fills a numbered place, and restarts until it is
//! stopped.
//!
//! ```text
//!   begun ──► placed ──► runs ──(its check)──► healthy, published ──► retired: no address ──► stopped
//!              ▲           │                       │
//!              └──(pause)──┴───────(it ends)───────┘
//! ```
//!
//! The leader decides which instances start and stop (`controller/services`). An instance outlives its worker's lease,
//! because a worker that is cut off from the cluster may still be serving users.
//!
//! | file | owns |
//! |---|---|
//! | this one | the instances of a job, and how they follow their attempts |
//! | `change` | applying the leader's decisions |
//! | `rollout` | the state of an update, its hook, and rollback |
//! | `preparation` | the tasks that fetch a package before an instance is stopped |
//! | `reserve` | the room that an update keeps for its rollback |
//! | `trial` | whether a version can start its actors |
//! | `reports` | what workers and watchdogs report |

mod change;
pub(crate) mod gate;
pub(crate) mod preparation;
mod reports;
mod reserve;
mod rollout;
pub(crate) mod trial;

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::error_text::Cause;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{FAILURES_APART, INSTANCES_KEPT};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Exit, Job, JobSpec, Task, TaskPhase};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::format;
use cairn_model::rules::task::name;
use cairn_model::table::Read;

pub(crate) use self::change::change;
pub(crate) use self::reports::{on_heard, report_away, report_health};
pub(crate) use self::reserve::{release as release_reserves, widen as widen_reserve};
pub(crate) use self::rollout::{ask, drop_obsolete_hook, on_hook_ended, on_started, unguarded};
use crate::apply::network::containers;
use crate::apply::{Apply, event, job, older, publish, room, save, task};
use crate::rows::service::{Listed, has_volume, in_place, instances};
use crate::rows::{self, calendar};
use crate::schema::{INSTANCES, InstanceKey};
use crate::wording::{EventDetail, ExitFacts, PortFacts, frozen};

/// Writes a task without changing its phase.
pub(crate) fn write(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    save::task(apply, task)?;
    on_changed(apply, task)
}

/// With `suspends`, marks a VM to be suspended when it stops, unless it is already stopping.
pub(crate) fn suspend(apply: &mut Apply<'_>, task: &Task, suspends: bool) -> Result<(), Fault> {
    let is_guest = task.options.as_ref().is_some_and(|options| options.guest.is_some());
    if !suspends || !is_guest || task.stop_wanted {
        return Ok(());
    }
    write(apply, &Task { suspend_wanted: true, ..task.clone() })
}

/// Handles a write of an instance's row: republishes its place, and marks the job as changed for the leader.
pub(crate) fn on_changed(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let Some(instance) = &task.instance else { return Ok(()) };
    containers::on_changed(apply, task)?;
    let listed = Listed::of_place(&apply.rows, &task.job, instance.place)?;
    if !listed.ids.contains(&task.id) {
        INSTANCES.put(&mut apply.rows, InstanceKey::of_task(task, instance.place), &())?;
    }
    let Some(mut job) = rows::job::find(&apply.rows, &task.job)? else {
        apply.found.report(task, frozen::damage::INSTANCE_WITHOUT_JOB);
        return Ok(());
    };
    job.changes += 1;
    older::volume::on_instance_changed(apply, &mut job, instance);
    if rows::task::is_ended(task)
        && let Some(rollout) = job.rollout.as_mut()
        && !older::job::end_is_no_progress(apply, &task.job, instance)?
    {
        // The time that a successor has waited for this end does not count against it.
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
    let spec = rows::job::spec(&apply.rows, &job)?;
    sync(apply, &mut job, &spec, instance.place, &listed, Some(task))?;
    save::job(apply, &job)?;
    if !rows::task::is_ended(task) {
        return Ok(());
    }
    room::drop_hold(apply, task)?;
    let ended: Vec<Task> = in_place(&apply.rows, &task.job, instance.place)?;
    let ended: Vec<Task> = ended.into_iter().filter(rows::task::is_ended).collect();
    for old in &ended[..ended.len().saturating_sub(INSTANCES_KEPT)] {
        forget(apply, old)?;
    }
    job::remove_if_over(apply, &job)
}

/// Republishes a place. `written` is one of its tasks, which need not be read again.
fn sync(
    apply: &mut Apply<'_>,
    job: &mut Job,
    spec: &JobSpec,
    place: u32,
    listed: &Listed,
    written: Option<&Task>,
) -> Result<(), Fault> {
    let there = listed.tasks_besides(&apply.rows, written)?;
    let was = listed.is_published;
    let mut others = job.published;
    apply.found.subtract(&mut others, was.into(), Subject::Job(job.name.clone()));
    let is = publish::sync(apply, (job, spec), place, there.iter().chain(written), others)?;
    if was != is {
        if apply.has(format::RELEASES) {
            job.published_ms = apply.head.cluster_time_ms;
        }
        let key = InstanceKey::of_place(&job.name, place);
        if is {
            INSTANCES.put(&mut apply.rows, key, &())?;
        } else {
            INSTANCES.remove(&mut apply.rows, key)?;
        }
    }
    job.published = others + u64::from(is);
    Ok(())
}

fn forget(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let place = task.instance.as_ref().map_or(0, |instance| instance.place);
    INSTANCES.remove(&mut apply.rows, InstanceKey::of_task(task, place))?;
    task::forget(apply, TaskId(task.id))
}

/// Deletes all instances of a job. They must have ended.
pub(crate) fn forget_all(apply: &mut Apply<'_>, job: &str) -> Result<(), Fault> {
    for task in instances(&apply.rows, job)? {
        forget(apply, &task)?;
    }
    Ok(())
}

/// Withdraws the addresses of places whose instances' rows are lost, and returns their number.
pub(crate) fn withdraw_lost(apply: &mut Apply<'_>) -> Result<u64, Fault> {
    let mut published = Vec::new();
    INSTANCES.all().for_each(&apply.rows, |row| {
        if let InstanceKey { job, place, task: None } = row.key()? {
            published.push((job.to_owned(), place as u32));
        }
        Ok(())
    })?;
    let mut withdrawn = 0;
    for (name, place) in published {
        let listed = Listed::of_place(&apply.rows, &name, place)?;
        if listed.tasks_besides(&apply.rows, None)?.iter().all(rows::task::is_ended)
            && let Some(mut job) = rows::job::find(&apply.rows, &name)?
        {
            let spec = rows::job::spec(&apply.rows, &job)?;
            sync(apply, &mut job, &spec, place, &listed, None)?;
            save::job(apply, &job)?;
            withdrawn += 1;
        }
    }
    Ok(withdrawn)
}

/// Republishes a job's places after its specification has changed.
pub(crate) fn on_put(apply: &mut Apply<'_>, job: &mut Job, before: &JobSpec, spec: &JobSpec) -> Result<(), Fault> {
    let there = instances(&apply.rows, &job.name)?;
    let places: BTreeSet<u32> = there.iter().filter_map(|task| Some(task.instance.as_ref()?.place)).collect();
    for place in places {
        publish::remove(apply, before, spec, place)?;
        let listed = Listed::of_place(&apply.rows, &job.name, place)?;
        sync(apply, job, spec, place, &listed, None)?;
    }
    job.changes += 1;
    Ok(())
}

/// Handles the end of an instance's attempt.
pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &mut Task, exit: &Exit) -> Result<(), Fault> {
    older::volume::on_attempt_ended(apply, task, exit.reason())?;
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let is_replaced = apply.has(format::ROLLOUTS) && is_replaced(&apply.rows, task)?;
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    if instance.healthy && u128::from(now.saturating_sub(instance.health_at_ms)) >= FAILURES_APART.as_millis() {
        task.failures = 0;
    }
    (instance.healthy, instance.health_at_ms, instance.silent) = (false, now, false);
    instance.ports.clear();
    instance.vm = None;
    instance.templates = None;
    instance.health_since_ms = 0;
    instance.restart_wanted = false;
    instance.is_withheld = false;
    let instance = name(task);
    let worker = event::worker_title(apply, NodeId(worker))?;
    let exit = ExitFacts::of(exit);
    let detail = if task.stop_wanted {
        EventDetail::InstanceStopped { instance, worker, exit }
    } else {
        EventDetail::InstanceEnded { instance, worker, exit }
    };
    event::note_instance(apply, task, detail)?;
    // The scheduler would start it again before the controller of services retires it.
    task.stop_wanted |= is_replaced;
    Ok(())
}

/// Whether an instance whose worker is silent has a successor that is healthy, or has the same version.
fn is_replaced(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    let Some(instance) = task.instance.as_ref().filter(|it| it.silent && it.retired_ms == 0) else { return Ok(false) };
    let is_equal = |it: &v1::Instance| it.version == instance.version && it.retired_ms == 0 && !it.silent;
    let replaces = |other: &Task| {
        rows::publish::is_fit(other) || !other.stop_wanted && other.instance.as_ref().is_some_and(is_equal)
    };
    Ok(in_place(rows, &task.job, instance.place)?.iter().any(|other| other.id > task.id && replaces(other)))
}

/// Keeps the room of an instance that is going to start again, so that other tasks do not take it during the backoff.
pub(crate) fn keep_room(apply: &mut Apply<'_>, task: &mut Task, exit: &Exit) -> Result<(), Fault> {
    let is_failure =
        matches!(exit.reason(), Reason::Exited | Reason::TimedOut | Reason::Unhealthy | Reason::NotStarted);
    let is_worth = has_volume(task) || is_failure && Cause::of_exit(exit) != Some(Cause::PortTaken);
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let is_held = apply.has(format::ROLLOUTS) && is_worth && room::hold(apply, NodeId(worker), task, None)?;
    if is_held && let Some(instance) = &mut task.instance {
        instance.reserved_on = worker;
    }
    Ok(())
}

/// Handles an instance's assignment to a worker, or its start there.
pub(crate) fn on_going(apply: &mut Apply<'_>, task: &mut Task, ports: &[v1::Port]) -> Result<(), Fault> {
    let now = apply.head.cluster_time_ms;
    let has_begun = task.phase() == TaskPhase::Assigned;
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let Some(instance) = task.instance.as_mut() else { return Ok(()) };
    if instance.placed_ms == 0 {
        instance.placed_ms = now.max(1);
    }
    instance.ports = ports.to_vec();
    instance.reserved_on = 0;
    if (has_begun || instance.placement.is_some()) && !instance.volume.is_empty() {
        instance.home = worker;
    } else if !instance.volume.is_empty() {
        older::volume::on_assigned(apply, instance, NodeId(worker))?;
    }
    let instance = name(task);
    let worker = event::worker_title(apply, NodeId(worker))?;
    let detail = if has_begun {
        let ports = ports.iter().map(|port| PortFacts { name: &port.name, number: port.number }).collect();
        EventDetail::InstanceStarted { instance, worker, ports }
    } else {
        EventDetail::InstanceScheduled { instance, worker }
    };
    event::note_instance(apply, task, detail)
}
