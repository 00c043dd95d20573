//! Tasks: the programs that users submit, and their life cycle.
//!
//! ```text
//!   (submit) ──► pending ──(leader places it)──► assigned ──(worker)──► running
//!                  │ ▲                               │                     │
//!                  │ └──(failed, retries left; preempted; its worker was lost or drained)
//!                  │                                 └──────────┬──────────┘
//!                  └──(stop)──► stopped ◄──(stop wanted)────────┤
//!                                                               ├──► succeeded
//!                                                               ├──► failed
//!                                                               └──► lost
//! ```
//!
//! Each attempt has its own fencing token, greater than all earlier ones. A report with any token but the current
//! attempt's is refused and changes nothing.

use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::limits::{
    ATTEMPTS_KEPT, INPUTS_BYTES_MAX, ONCE_KEPT, ONCE_KEYS_MAX, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, TASK_LOSSES_APART,
    TASK_LOSSES_MAX, TASKS_ENDED_KEPT,
};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Attempt, Exit, Task, TaskPhase, TaskSpec};
use cairn_model::rules::task::{SUBMITTED_IN, check_exit, check_spec, check_with, current, is_ended, name};
use cairn_model::rules::{format, package};
use cairn_model::time::{ClusterTime, WallTime};

use crate::apply::namespace::{self, account};
use crate::apply::network::{allocation, containers};
use crate::apply::{Apply, disconnect, job, older, room, save, service, volume, workflow};
use crate::error::{ApplyError, conflict, limit_reached, not_found};
use crate::rows::namespace::account::Delta;
use crate::rows::task::{find, find_name, find_once, is_legal, live_max, may_create};
use crate::rows::{self, calendar, credential, worker};
use crate::schema::{
    ASSIGNED, AssignedKey, ENDED, INPUTS, ONCE, ONCE_TIMES, OnceTimeKey, PACKAGED, PENDING, TASK_NAMES, TASKS, once_key,
};
use crate::wording::frozen;

fn given_name(id: TaskId) -> String {
    format!("task-{id}")
}

/// Moves a task to another phase, writes it, and updates the indexes and counters.
fn go(apply: &mut Apply<'_>, task: &mut Task, from: Option<TaskPhase>, to: TaskPhase) -> Result<(), Fault> {
    assert!(is_legal(from, to), "task {} cannot go from {from:?} to {to:?}", task.id);
    let id = TaskId(task.id);
    task.set_phase(to);
    if from == Some(TaskPhase::Pending) {
        PENDING.remove(&mut apply.rows, id)?;
        apply.found.subtract(&mut apply.head.tasks_pending, 1, &*task);
        room::drop_claim(apply, task)?;
    }
    if from.is_none() || is_ended(task) {
        namespace::count_task(apply, task)?;
        match package::of(task) {
            Some(_) if from.is_none() => PACKAGED.put(&mut apply.rows, id, &())?,
            Some(_) => drop(PACKAGED.remove(&mut apply.rows, id)?),
            None => {}
        }
    }
    if to == TaskPhase::Pending {
        PENDING.put(&mut apply.rows, id, &())?;
        apply.head.tasks_pending += 1;
    }
    if is_ended(task) {
        task.ended_ms = apply.head.cluster_time_ms;
        task.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
        apply.found.subtract(&mut apply.head.tasks_live, 1, &*task);
        if task.options.as_ref().is_some_and(|options| options.has_input)
            && let Some(input) = INPUTS.get(&apply.rows, id)?
        {
            apply.found.subtract(&mut apply.head.inputs_bytes, input.len() as u64, &*task);
            account::add_to_namespace(apply, rows::namespace::of_task(task), -Delta::input(input.len() as u64))?;
            INPUTS.remove(&mut apply.rows, id)?;
        }
    }
    save::task(apply, task)?;
    if task.instance.is_some() {
        return service::on_changed(apply, task);
    }
    match (is_ended(task), task.job.is_empty()) {
        (false, _) => Ok(()),
        // A job's tasks are retained with its runs, separately from standalone tasks.
        (true, false) => job::on_task_ended(apply, task),
        (true, true) => {
            apply.head.tasks_ended += 1;
            ENDED.put(&mut apply.rows, apply.head.tasks_ended, &id)?;
            workflow::on_task_ended(apply, task)?;
            volume::backups::on_task_ended(apply, task)?;
            forget_ended(apply)
        }
    }
}

/// Deletes the ended tasks beyond the retention limit, earliest first.
fn forget_ended(apply: &mut Apply<'_>) -> Result<(), Fault> {
    while apply.head.tasks_ended - apply.head.tasks_forgotten > TASKS_ENDED_KEPT {
        apply.head.tasks_forgotten += 1;
        let number = apply.head.tasks_forgotten;
        // A repair may have left a gap.
        let Some(id) = ENDED.get(&apply.rows, number)? else { continue };
        ENDED.remove(&mut apply.rows, number)?;
        forget(apply, id)?;
    }
    Ok(())
}

/// Deletes an ended task.
pub(crate) fn forget(apply: &mut Apply<'_>, id: TaskId) -> Result<(), Fault> {
    let task = find(&apply.rows, id)?;
    TASKS.remove(&mut apply.rows, id)?;
    let name = task.and_then(|task| task.spec).unwrap_or_default().name;
    if TASK_NAMES.get(&apply.rows, &name)? == Some(id) {
        TASK_NAMES.remove(&mut apply.rows, &name)?;
    }
    Ok(())
}

pub(crate) fn submit(apply: &mut Apply<'_>, request: &v1::SubmitTask) -> Result<v1::SubmitTaskReply, ApplyError> {
    submit_spec(apply, request.spec.as_ref(), None)
}

fn submit_spec(
    apply: &mut Apply<'_>,
    spec: Option<&TaskSpec>,
    options: Option<v1::TaskOptions>,
) -> Result<v1::SubmitTaskReply, ApplyError> {
    check_spec(spec)?;
    let mut spec = spec.cloned().unwrap_or_default();
    if let Some(live) = find_name(&apply.rows, &spec.name)?.filter(|task| !is_ended(task)) {
        let why = if !apply.has(format::DISCONNECT) {
            older::task::why_no_repeat(apply, &live, &spec)
        } else if live.stop_wanted {
            Some(frozen::task::IS_STOPPING)
        } else if !has_spec(&live, &spec) || live.options != options {
            Some(frozen::task::HAS_OTHER_SPEC)
        } else {
            None
        };
        return match why {
            Some(why) => conflict(frozen::task::name_taken(&spec.name, live.id, why)),
            None => Ok(v1::SubmitTaskReply { id: live.id, name: spec.name, created: false }),
        };
    }
    if !may_create(&apply.head) {
        let limit = live_max(&apply.head);
        return limit_reached(frozen::limit::UNENDED_TASKS, limit);
    }
    if rows::namespace::split(&spec.name).1.is_empty() {
        spec.name += &given_name(next_id(apply));
    }
    let name = spec.name.clone();
    let id = create(apply, Task { spec: Some(spec), options, ..Task::default() })?;
    Ok(v1::SubmitTaskReply { id: id.0, name, created: true })
}

/// Whether a task has this spec, whichever span has submitted either.
pub(super) fn has_spec(task: &Task, spec: &TaskSpec) -> bool {
    let untraced = |mut spec: TaskSpec| {
        spec.env.retain(|variable| variable.name != SUBMITTED_IN);
        spec
    };
    task.spec.clone().map(untraced) == Some(untraced(spec.clone()))
}

pub(crate) fn submit_with(apply: &mut Apply<'_>, request: &v1::SubmitWith) -> Result<v1::SubmitTaskReply, ApplyError> {
    check_with(request)?;
    let now = calendar::retention_now(&apply.head).0;
    let once = once_key(request.spec.as_ref().map_or("", |spec| &spec.name), &request.once);
    if let Some(row) = find_once(&apply.rows, &once, WallTime(now))? {
        return Ok(v1::SubmitTaskReply { id: row.task, name: row.name, created: false });
    }
    let bytes = request.input.len() as u64;
    if apply.head.inputs_bytes + bytes > INPUTS_BYTES_MAX {
        return limit_reached(frozen::limit::INPUT_BYTES, INPUTS_BYTES_MAX);
    }
    let options = v1::TaskOptions { has_input: bytes > 0, ..request.options.clone().unwrap_or_default() };
    let options = (options != v1::TaskOptions::default()).then_some(options);
    let reply = submit_spec(apply, request.spec.as_ref(), options)?;

    if reply.created && bytes > 0 {
        apply.head.inputs_bytes += bytes;
        account::add_to_namespace(apply, rows::namespace::of(&reply.name), Delta::input(bytes))?;
        INPUTS.put(&mut apply.rows, TaskId(reply.id), &request.input)?;
    }
    if !request.once.is_empty() {
        note_once(apply, &once, &reply, now)?;
    }
    Ok(reply)
}

/// Records a submission under its idempotency key, and deletes expired and excess keys.
fn note_once(apply: &mut Apply<'_>, key: &str, reply: &v1::SubmitTaskReply, now: u64) -> Result<(), Fault> {
    if let Some(before) = ONCE.get(&apply.rows, key)? {
        ONCE_TIMES.remove(&mut apply.rows, OnceTimeKey { at_ms: before.at_ms, once: key })?;
    }
    ONCE.put(&mut apply.rows, key, &v1::OnceRow { task: reply.id, name: reply.name.clone(), at_ms: now })?;
    ONCE_TIMES.put(&mut apply.rows, OnceTimeKey { at_ms: now, once: key }, &())?;

    let mut count = 0_usize;
    let mut expired = 0;
    ONCE_TIMES.all().for_each(&apply.rows, |row| {
        count += 1;
        expired += usize::from(u128::from(now.saturating_sub(row.key()?.at_ms)) >= ONCE_KEPT.as_millis());
        Ok(())
    })?;
    let excess = count.saturating_sub(ONCE_KEYS_MAX).max(expired);
    for oldest in ONCE_TIMES.all().take(&apply.rows, excess)? {
        oldest.slot.remove(&mut apply.rows)?;
        ONCE.remove(&mut apply.rows, oldest.key()?.once)?;
    }
    Ok(())
}

/// The id that [`create`] gives next.
pub(crate) fn next_id(apply: &Apply<'_>) -> TaskId {
    TaskId(apply.head.tasks_submitted + 1)
}

/// Creates a standalone task or a job's task. It must already be named and validated.
pub(crate) fn create(apply: &mut Apply<'_>, task: Task) -> Result<TaskId, Fault> {
    apply.head.tasks_submitted += 1;
    apply.head.tasks_live += 1;
    apply.head.needs_credential_key |= !credential::role_of(&task).is_empty();
    let id = TaskId(apply.head.tasks_submitted);
    TASK_NAMES.put(&mut apply.rows, name(&task), &id)?;
    let submitted_ms = apply.head.cluster_time_ms;
    let submitted_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    let mut task = Task { id: id.0, submitted_ms, submitted_at_ms, ..task };
    go(apply, &mut task, None, TaskPhase::Pending)?;
    Ok(id)
}

pub(crate) fn stop(apply: &mut Apply<'_>, id: TaskId) -> Result<v1::StopTaskReply, ApplyError> {
    let Some(mut task) = find(&apply.rows, id)? else {
        return not_found(frozen::noun::task(id));
    };
    if !is_ended(&task) {
        task.stop_wanted = true;
        match task.phase() {
            TaskPhase::Pending => go(apply, &mut task, Some(TaskPhase::Pending), TaskPhase::Stopped)?,
            _ => service::write(apply, &task)?,
        }
    }
    Ok(v1::StopTaskReply { phase: task.phase })
}

/// Begins an attempt on a worker that [has room](room::has_room) for it.
pub(crate) fn begin_attempt(apply: &mut Apply<'_>, task: &mut Task, id: NodeId) -> Result<(), Fault> {
    apply.head.attempts_assigned += 1;
    let token = apply.head.attempts_assigned;
    let units = room::reserve(apply, id, task, Token(token))?;
    room::drop_hold(apply, task)?;
    let assigned_ms = apply.head.cluster_time_ms;
    task.attempts.push(Attempt { token, worker: id.0, assigned_ms, units, ..Attempt::default() });
    let excess = task.attempts.len().saturating_sub(ATTEMPTS_KEPT);
    task.attempts.drain(..excess);
    ASSIGNED.put(&mut apply.rows, AssignedKey { worker: id, task: TaskId(task.id) }, &())?;
    service::on_going(apply, task, &[])?;
    volume::on_assigned(apply, task)?;
    allocation::on_assigned(apply, task, id)?;
    containers::on_assigned(apply, task, id)?;
    go(apply, task, Some(TaskPhase::Pending), TaskPhase::Assigned)
}

pub(crate) fn report(apply: &mut Apply<'_>, report: &v1::ReportAttempt) -> Result<v1::ReportAttemptReply, ApplyError> {
    check_exit(report.exit.as_ref())?;
    let token = Token(report.token);
    let task = find(&apply.rows, TaskId(report.task))?;
    let Some(mut task) = task.filter(|task| current(task).is_some_and(|attempt| attempt.token == token.0)) else {
        sometimes!("a report named an attempt that is over");
        return Err(Reject::Fenced(token).into());
    };
    if report.epoch > 0 {
        let worker = current(&task).map_or(0, |attempt| attempt.worker);
        if worker::find(&apply.rows, NodeId(worker))?.is_some_and(|worker| worker.epoch != report.epoch) {
            // The stale report may say that the attempt did not start, although it may have started since.
            sometimes!("a report came late, from another life of its worker");
            return conflict(frozen::task::other_lease(worker));
        }
    }
    match &report.exit {
        Some(exit) => {
            if report.lacks_volume {
                volume::on_not_created(apply, &task)?;
            }
            end_attempt(apply, &mut task, exit.clone())?;
        }
        None if task.phase() == TaskPhase::Assigned => {
            let attempt = task.attempts.last_mut().expect("an assigned task has an attempt");
            attempt.started_ms = apply.head.cluster_time_ms;
            attempt.started_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
            service::on_going(apply, &mut task, &report.ports)?;
            go(apply, &mut task, Some(TaskPhase::Assigned), TaskPhase::Running)?;
        }
        None => {}
    }
    Ok(v1::ReportAttemptReply { phase: task.phase })
}

/// Ends as lost an attempt that outlived its worker's lease, once it has certainly stopped.
pub(crate) fn lose(apply: &mut Apply<'_>, id: TaskId, why: &str) -> Result<(), Fault> {
    let Some(mut task) = find(&apply.rows, id)?.filter(|task| current(task).is_some()) else { return Ok(()) };
    // Another instance has taken its place.
    task.stop_wanted = true;
    end_attempt(apply, &mut task, Exit { reason: Reason::Lost.into(), message: why.into(), ..Exit::default() })
}

pub(crate) fn end_attempt(apply: &mut Apply<'_>, task: &mut Task, exit: Exit) -> Result<(), Fault> {
    let exit = match std::mem::take(&mut task.preempted_by) {
        by @ 1.. if exit.reason() == Reason::Stopped && !task.stop_wanted => {
            Exit { reason: Reason::Preempted.into(), message: frozen::task::preempted_by(by), ..exit }
        }
        _ if exit.reason() == Reason::LeaseEnded => {
            disconnect::explain(apply, task, rows::service::explain_exit(task, exit))
        }
        _ => rows::service::explain_exit(task, exit),
    };
    let from = task.phase();
    let now = apply.head.cluster_time_ms;
    let (TaskPhase::Assigned | TaskPhase::Running, Some(attempt)) = (from, task.attempts.last_mut()) else {
        apply.found.report(&*task, frozen::damage::listed_without_attempt(task.id));
        return Ok(());
    };
    let id = NodeId(attempt.worker);
    attempt.ended_ms = now;
    attempt.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    attempt.exit = Some(exit.clone());
    room::release(apply, id, task)?;
    ASSIGNED.remove(&mut apply.rows, AssignedKey { worker: id, task: TaskId(task.id) })?;
    service::on_attempt_ended(apply, task, &exit)?;
    allocation::on_attempt_ended(apply, task, exit.reason())?;
    containers::on_attempt_ended(apply, task, exit.reason())?;
    let mut to = match task.instance {
        Some(_) => next_phase_of_instance(task, &exit, ClusterTime(now)),
        None => next_phase(task, &exit, ClusterTime(now), apply.has(format::BOUNDED)),
    };
    if to == TaskPhase::Pending && rows::service::is_obsolete_hook(&apply.rows, task)? {
        task.stop_wanted = true;
        to = TaskPhase::Stopped;
    }
    if task.instance.is_some() && to == TaskPhase::Pending {
        service::keep_room(apply, task, &exit)?;
    }
    go(apply, task, Some(from), to)?;
    volume::on_attempt_ended(apply, task)?;
    super::job::finish_if_over(apply, task, exit)
}

/// The exponential backoff after `times` failures or losses.
fn pause_after(times: u32) -> Duration {
    Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX).nth(times - 1)
}

/// An instance's phase after an attempt. It restarts after any exit, unless a stop was requested.
fn next_phase_of_instance(task: &mut Task, exit: &Exit, now: ClusterTime) -> TaskPhase {
    match exit.reason() {
        _ if task.stop_wanted => TaskPhase::Stopped,
        Reason::Exited | Reason::TimedOut | Reason::NotStarted | Reason::Unhealthy => {
            task.failures += 1;
            task.not_before_ms = (now + pause_after(task.failures)).0;
            TaskPhase::Pending
        }
        _ => TaskPhase::Pending,
    }
}

/// Returns a task's phase after an attempt, and counts the failure or loss. With `is_spaced`, repeated losses back off
/// too.
fn next_phase(task: &mut Task, exit: &Exit, now: ClusterTime, is_spaced: bool) -> TaskPhase {
    match exit.reason() {
        Reason::Exited if exit.code == Some(0) => TaskPhase::Succeeded,
        _ if task.stop_wanted => TaskPhase::Stopped,
        Reason::Exited | Reason::TimedOut | Reason::NotStarted => {
            task.failures += 1;
            task.not_before_ms = (now + pause_after(task.failures)).0;
            let retries = task.spec.as_ref().map_or(0, |spec| spec.retries);
            if task.failures <= retries { TaskPhase::Pending } else { TaskPhase::Failed }
        }
        _ if task.options.as_ref().is_some_and(|options| options.no_rerun) => TaskPhase::Lost,
        // A drain is deliberate, so it does not count against the task.
        Reason::Drained => {
            sometimes!("a task was given back by a worker that left");
            TaskPhase::Pending
        }
        Reason::Preempted => TaskPhase::Pending,
        Reason::Stopped
        | Reason::Suspended
        | Reason::LeaseEnded
        | Reason::Lost
        | Reason::Unhealthy
        | Reason::Unspecified => {
            let started = task.attempts.last().map(|attempt| ClusterTime(attempt.started_ms));
            if is_spaced && started.is_some_and(|at| at.0 > 0 && now.since(at) >= TASK_LOSSES_APART) {
                task.losses = 0;
            }
            task.losses += 1;
            // The first loss is retried immediately. Later ones back off, because their cause may last for minutes.
            if is_spaced && task.losses > 1 {
                sometimes!("a task that was lost again had to wait");
                task.not_before_ms = (now + pause_after(task.losses - 1)).0;
            }
            if task.losses <= TASK_LOSSES_MAX { TaskPhase::Pending } else { TaskPhase::Lost }
        }
    }
}
