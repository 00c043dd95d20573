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
//! | `reports` | what workers and watchdogs report |

mod change;
pub mod preparation;
mod reports;
mod reserve;
mod rollout;

use std::collections::BTreeSet;

use cairn_model::error::Fault;
use cairn_model::error_text::Cause;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{FAILURES_APART, INSTANCES_KEPT};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Event, Exit, Job, JobSpec, Task, TaskPhase};
pub(crate) use cairn_model::rules::service::spec::{check_change, volume_names};
pub use cairn_model::rules::service::spec::{is_alike, is_needed, program_of, restart_after};
pub use cairn_model::rules::service::{PORT_TAKEN, awaits_promotion, instance_of, lasts, wanted};
use cairn_model::rules::task::name;
use cairn_model::table::Read;

pub use self::change::prototype;
pub(crate) use self::change::{change, unplaced};
pub use self::reports::{is_awaited, silent_from};
pub(crate) use self::reports::{on_heard, report_away, report_health};
pub(crate) use self::reserve::{release as release_reserves, widen as widen_reserve};
pub(crate) use self::rollout::{
    ask, drop_obsolete_hook, is_obsolete_hook, on_hook_ended, on_started, rollback_target, unguarded,
};
pub use self::rollout::{hook, is_retreat};
use crate::damage::Subject;
use crate::machine::Apply;
use crate::schema::{INSTANCES, InstanceKey};
use crate::table::Range;
use crate::{calendar, event, format, job, network, publish, room, task, vm};

/// Whether an instance has a volume, with which it stays.
pub fn has_volume(task: &Task) -> bool {
    task.options.as_ref().is_some_and(|options| options.guest.is_some() || !options.volumes.is_empty())
}

/// Whether an instance must never run beside another of its place.
pub fn is_single(task: &Task) -> bool {
    !lasts(task) || has_volume(task)
}

/// The instance that must end before this one may be assigned.
pub fn predecessor(rows: &impl Read, task: &Task) -> Result<Option<Task>, Fault> {
    let Some(instance) = &task.instance else { return Ok(None) };
    let deployments =
        if instance.reserved_on > 0 { job::find(rows, &task.job)?.map(|job| job.deployments) } else { None };
    // An instance that stays for its deployment's runs neither waits for another, nor is it waited for.
    let is_kept =
        |it: &v1::Instance| it.retired_ms > 0 && deployments.iter().flatten().any(|one| one.program == it.program);
    let blocks = |other: &Task| {
        if other.instance.as_ref().is_some_and(|it| is_kept(it) && it.program != instance.program) || is_kept(instance)
        {
            return false;
        }
        let is_silent = other.instance.as_ref().is_some_and(|other| other.silent);
        let is_retired = other.instance.as_ref().is_some_and(|other| other.retired_ms > 0);
        let must_wait = (is_single(task) || instance.reserved_on > 0 && is_retired) && !is_silent;
        task::current(other).is_some() && (must_wait || is_single(other))
    };
    Ok(Listed::of_place(rows, &task.job, instance.place)?.tasks_besides(rows, Some(task))?.into_iter().find(blocks))
}

pub(crate) fn in_place(rows: &impl Read, job: &str, place: u32) -> Result<Vec<Task>, Fault> {
    Listed::of_place(rows, job, place)?.tasks_besides(rows, None)
}

/// Rows of [`INSTANCES`].
#[derive(Default)]
struct Listed {
    ids: Vec<u64>,
    /// A place has a published address, which is marked by a key without a task id.
    is_published: bool,
}

impl Listed {
    fn of_place(rows: &impl Read, job: &str, place: u32) -> Result<Self, Fault> {
        Self::read(rows, INSTANCES.starting_with(InstanceKey::of_place(job, place)))
    }

    fn read(rows: &impl Read, range: Range<InstanceKey<'static>, ()>) -> Result<Self, Fault> {
        let mut listed = Self::default();
        range.for_each(rows, |row| {
            match row.key()?.task {
                Some(id) => listed.ids.push(id.0),
                None => listed.is_published = true,
            }
            Ok(())
        })?;
        Ok(listed)
    }

    /// Reads the tasks, except one that the caller has.
    fn tasks_besides(&self, rows: &impl Read, known: Option<&Task>) -> Result<Vec<Task>, Fault> {
        let ids = self.ids.iter().filter(|id| known.is_none_or(|task| task.id != **id));
        // Tasks are large, and a growing vector would copy them several times.
        let mut tasks = Vec::with_capacity(ids.clone().count());
        for id in ids {
            tasks.extend(task::find(rows, TaskId(*id))?);
        }
        Ok(tasks)
    }
}

/// A job's instances, ordered by place, including the ended ones that are kept.
///
/// # Errors
/// The database failed.
pub fn instances(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    Listed::read(rows, INSTANCES.under(job))?.tasks_besides(rows, None)
}

/// Like [`instances`], without their commands, variables, templates and packages, which may be large.
///
/// # Errors
/// The database failed.
pub fn outline(rows: &impl Read, job: &str) -> Result<Vec<Task>, Fault> {
    let mut tasks = instances(rows, job)?;
    for task in &mut tasks {
        if let Some(spec) = task.spec.as_mut() {
            (spec.command, spec.env) = Default::default();
        }
        if let Some(options) = &mut task.options {
            (options.templates, options.package) = Default::default();
        }
    }
    Ok(tasks)
}

/// The instance that a name such as `web/0` means: the one with the address, or else the one that is nearest to
/// having it. `None` if all in that place have ended.
pub fn find_live(head: &v1::Head, rows: &impl Read, name: &str) -> Result<Option<Task>, Fault> {
    let Some((job, place)) = instance_of(name) else { return Ok(None) };
    let Some(row) = job::find(rows, job)? else { return Ok(None) };
    let live = in_place(rows, job, place)?.into_iter().filter(|task| !task::is_ended(task)).collect::<Vec<_>>();
    let rank = |task: &&Task| {
        let instance = task.instance.clone().unwrap_or_default();
        (!instance.silent, instance.retired_ms == 0 && !task.stop_wanted, task.phase() == TaskPhase::Running, task.id)
    };
    Ok(publish::best(head, &row, live.iter()).or_else(|| live.iter().max_by_key(rank)).cloned())
}

/// Whether any instance of a job has not ended.
pub(crate) fn is_live(rows: &impl Read, job: &str) -> Result<bool, Fault> {
    Ok(instances(rows, job)?.iter().any(|task| !task::is_ended(task)))
}

fn note(apply: &mut Apply<'_>, task: &Task, kind: &str, text: String) -> Result<(), Fault> {
    let worker = task.attempts.last().map_or(0, |attempt| attempt.worker);
    let event = Event { kind: kind.into(), job: task.job.clone(), task: task.id, worker, text, ..Event::default() };
    event::note(apply, event)
}

/// Writes a task without changing its phase.
pub(crate) fn write(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    task::write(apply, task)?;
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
    network::containers::on_changed(apply, task)?;
    let listed = Listed::of_place(&apply.rows, &task.job, instance.place)?;
    if !listed.ids.contains(&task.id) {
        INSTANCES.put(&mut apply.rows, InstanceKey::of_task(task, instance.place), &())?;
    }
    let Some(mut job) = job::find(&apply.rows, &task.job)? else {
        apply.found.report(task, "it has an instance, and no row");
        return Ok(());
    };
    job.changes += 1;
    if !instance.volume.is_empty() && !apply.has(format::VOLUMES) {
        job.home = instance.home;
        job.volume.clone_from(&instance.volume);
    }
    let is_pending = |other: &Task| other.phase() == TaskPhase::Pending;
    if task::is_ended(task)
        && let Some(rollout) = job.rollout.as_mut()
        && (apply.has(format::RELEASES)
            || instance.retired_ms > 0 && in_place(&apply.rows, &task.job, instance.place)?.iter().any(is_pending))
    {
        // The time that a successor has waited for this end does not count against it. Before format 8 that holds only
        // for one that exists already.
        rollout.progress_ms = apply.head.cluster_time_ms;
    }
    let spec = job::spec(&apply.rows, &job)?;
    sync(apply, &mut job, &spec, instance.place, &listed, Some(task))?;
    job::write(apply, &job)?;
    if !task::is_ended(task) {
        return Ok(());
    }
    room::drop_hold(apply, task)?;
    let ended: Vec<Task> = in_place(&apply.rows, &task.job, instance.place)?;
    let ended: Vec<Task> = ended.into_iter().filter(task::is_ended).collect();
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

/// The exit that is recorded for an attempt. Its worker does not know why it was asked to stop.
pub(crate) fn explain_exit(task: &Task, exit: Exit) -> Exit {
    match task.instance.as_ref().filter(|instance| instance.restart_wanted && exit.reason() == Reason::Stopped) {
        Some(instance) => Exit { reason: Reason::Unhealthy.into(), message: instance.trouble.clone(), ..exit },
        None => exit,
    }
}

/// Handles the end of an instance's attempt.
pub(crate) fn on_attempt_ended(apply: &mut Apply<'_>, task: &mut Task, exit: &Exit) -> Result<(), Fault> {
    if !apply.has(format::VOLUMES) {
        vm::on_attempt_ended(apply, task, exit.reason())?;
    }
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
    let how = match (exit.reason(), exit.code, exit.signal) {
        (Reason::Exited, Some(code), _) => format!("exit status {code}"),
        (Reason::Exited, None, Some(signal)) => format!("signal {signal}"),
        (Reason::Stopped, ..) => "stopped".into(),
        (Reason::Drained, ..) => "its worker goes down".into(),
        (Reason::Suspended, ..) => "suspended".into(),
        (Reason::NotStarted, ..) => "not started".into(),
        (Reason::TimedOut, ..) => "timed out".into(),
        (Reason::Unhealthy, ..) => "stayed unhealthy".into(),
        (Reason::Preempted, ..) => "preempted".into(),
        _ => "lost".into(),
    };
    let said = if exit.message.is_empty() { String::new() } else { format!(": {}", exit.message) };
    let kind = if task.stop_wanted { "stopped" } else { "ended" };
    let text = format!("{} on worker {}: {how}{said}", name(task), event::worker_title(apply, NodeId(worker))?);
    // The scheduler would start it again before the controller of services retires it.
    task.stop_wanted |= is_replaced;
    note(apply, task, kind, text)
}

/// Whether an instance whose worker is silent has a successor that is healthy, or has the same version.
fn is_replaced(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    let Some(instance) = task.instance.as_ref().filter(|it| it.silent && it.retired_ms == 0) else { return Ok(false) };
    let is_equal = |it: &v1::Instance| it.version == instance.version && it.retired_ms == 0 && !it.silent;
    let replaces =
        |other: &Task| publish::is_fit(other) || !other.stop_wanted && other.instance.as_ref().is_some_and(is_equal);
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
        vm::on_assigned(apply, instance, NodeId(worker))?;
    }
    let kind = if has_begun { "started" } else { "scheduled" };
    let ports: String = ports.iter().map(|port| format!(", {} is port {}", port.name, port.number)).collect();
    let text = format!("{} on worker {}{ports}", name(task), event::worker_title(apply, NodeId(worker))?);
    note(apply, task, kind, text)
}
