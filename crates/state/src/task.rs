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

use std::ops::ControlFlow;
use std::time::Duration;

use cairn_model::backoff::Backoff;
use cairn_model::error::{Fault, Reject};
use cairn_model::ids::{NodeId, TaskId, Token};
use cairn_model::limits::{
    ATTEMPTS_KEPT, INPUTS_BYTES_MAX, ONCE_KEPT, ONCE_KEYS_MAX, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, TASK_LOSSES_APART,
    TASK_LOSSES_MAX, TASKS_ENDED_KEPT, TASKS_LIVE_MAX, TASKS_LIVE_MAX_RELEASED, TASKS_PAGE_MAX,
};
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{self, Attempt, Exit, Task, TaskPhase, TaskSpec};
use cairn_model::rules::network::container;
use cairn_model::rules::package;
pub use cairn_model::rules::task::{
    NAMESPACES, OPTIONS, OUT_OF_MEMORY, SERVICES, SUBMITTED_IN, VOLUMES, check_exit, check_options, check_spec,
    check_submitted, check_with, current, cut, disconnect, is_disconnected, is_ended, is_ending, name, progress,
    understanding,
};
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};

use crate::feed::Change;
use crate::machine::Apply;
use crate::namespace::account::{self, Delta};
use crate::namespace::{self};
use crate::schema::{
    ASSIGNED, AssignedKey, ENDED, INPUTS, ONCE, ONCE_TIMES, OnceTimeKey, PACKAGED, PENDING, TASK_NAMES, TASKS, once_key,
};
use crate::{calendar, credential, format, job, network, room, scheduling, service, vm, volume, worker};

/// Whether a task may go from one phase to another. `None` is before it was submitted.
pub fn is_legal(from: Option<TaskPhase>, to: TaskPhase) -> bool {
    use TaskPhase::{Assigned, Failed, Lost, Pending, Running, Stopped, Succeeded};
    matches!(
        (from, to),
        (None, Pending)
            | (Some(Pending), Assigned | Stopped)
            | (Some(Assigned), Running)
            | (Some(Assigned | Running), Pending | Succeeded | Failed | Stopped | Lost)
    )
}

/// The features that a task's worker must have.
pub fn features(task: &Task) -> impl Iterator<Item = &str> {
    let asked = task.spec.iter().flat_map(|spec| &spec.features).map(String::as_str);
    let driver = package::of(task).and_then(v1::Package::driver);
    let platform = package::of(task).and_then(|it| package::platform(&it.image.as_ref()?.architecture));
    let implied = driver.into_iter().chain(platform).chain(vm::of_task(task).into_iter().flat_map(vm::features));
    let implied = implied.chain(container::of(task).map(|_| container::FEATURE));
    asked.chain(implied).chain((namespace::of_task(task) != namespace::DEFAULT).then_some(NAMESPACES))
}

/// The resources that a task requests.
pub fn wanted(task: &Task) -> v1::Resources {
    task.spec.as_ref().and_then(|spec| spec.resources).unwrap_or_default()
}

/// The fixed ports that a task wants.
pub fn fixed_ports(task: &Task) -> impl Iterator<Item = u32> + '_ {
    let ports = task.options.iter().flat_map(|options| &options.ports);
    ports.map(|port| port.number).filter(|number| *number > 0)
}

/// Whether a task has fixed ports that the other instances of its service may have on the same worker.
pub fn shares_ports(task: &Task) -> bool {
    task.instance.is_some() && container::of(task).is_some() && fixed_ports(task).next().is_some()
}

fn given_name(id: TaskId) -> String {
    format!("task-{id}")
}

/// Looks up a task; `None` if it never existed or was deleted.
///
/// # Errors
/// The database failed.
pub fn find(rows: &impl Read, id: TaskId) -> Result<Option<Task>, Fault> {
    TASKS.get(rows, id)
}

/// The latest task of a name.
///
/// # Errors
/// The database failed.
pub fn find_name(rows: &impl Read, name: &str) -> Result<Option<Task>, Fault> {
    match TASK_NAMES.get(rows, name)? {
        Some(id) => find(rows, id),
        None => Ok(None),
    }
}

/// Tasks in the order of their ids, at most [`TASKS_PAGE_MAX`].
///
/// # Errors
/// The database failed.
pub fn list(rows: &impl Read, request: &v1::ListTasks) -> Result<v1::ListTasksReply, Fault> {
    list_in(rows, request, &|_| true)
}

/// Like `list`, but only for the visible namespaces.
pub fn list_in(
    rows: &impl Read,
    request: &v1::ListTasks,
    is_visible: &dyn Fn(&str) -> bool,
) -> Result<v1::ListTasksReply, Fault> {
    let limit = match request.limit as usize {
        0 => TASKS_PAGE_MAX,
        limit => limit.min(TASKS_PAGE_MAX),
    };
    let mut reply = v1::ListTasksReply::default();
    TASKS.all().after(TaskId(request.after)).each(rows, |task| {
        if !is_visible(namespace::of_task(&task)) {
            return Ok(ControlFlow::Continue(()));
        }
        if reply.tasks.len() == limit {
            reply.more = true;
            return Ok(ControlFlow::Break(()));
        }
        reply.tasks.push(task);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(reply)
}

/// Visits all tasks that have not ended.
pub fn each_live(rows: &impl Read, mut visit: impl FnMut(Task)) -> Result<(), Fault> {
    each_pending(rows, |task| {
        visit(task);
        Ok(())
    })?;
    ASSIGNED.all().for_each(rows, |row| {
        if let Some(task) = find(rows, row.key()?.task)? {
            visit(task);
        }
        Ok(())
    })
}

/// Visits the tasks that wait for a worker.
pub fn each_pending(rows: &impl Read, mut visit: impl FnMut(Task) -> Result<(), Fault>) -> Result<(), Fault> {
    PENDING.all().for_each(rows, |row| match find(rows, row.key()?)? {
        Some(task) => visit(task),
        None => Ok(()),
    })
}

/// The pending tasks whose backoff has elapsed, oldest first. Their commands and environments are omitted, because
/// placement does not need them.
///
/// # Errors
/// The database failed.
pub fn placeable(rows: &impl Read, now: ClusterTime) -> Result<Vec<Task>, Fault> {
    let mut tasks = Vec::new();
    each_pending(rows, |mut task| {
        if let Some(spec) = &mut task.spec {
            (spec.command, spec.env) = Default::default();
        }
        volume::attach(rows, &mut task)?;
        if ClusterTime(task.not_before_ms) <= now && !is_held_back(rows, &task)? {
            tasks.push(task);
        }
        Ok(())
    })?;
    Ok(tasks)
}

/// Whether a pending instance must not start: it is retired, or its predecessor has not ended.
pub fn is_held_back(rows: &impl Read, task: &Task) -> Result<bool, Fault> {
    let is_retired = task.instance.as_ref().is_some_and(|instance| instance.retired_ms > 0 && instance.program == 0);
    Ok(is_retired || service::predecessor(rows, task)?.is_some())
}

/// The tasks assigned to a worker, ordered by id.
///
/// # Errors
/// The database failed.
pub fn of_worker(rows: &impl Read, worker: NodeId) -> Result<Vec<Task>, Fault> {
    ids_of_worker(rows, worker)?.into_iter().filter_map(|id| for_worker(rows, worker, id).transpose()).collect()
}

/// A task as it is sent to its worker; `None` if it has no current attempt there.
pub fn for_worker(rows: &impl Read, worker: NodeId, id: TaskId) -> Result<Option<Task>, Fault> {
    let is_there = |task: &Task| current(task).is_some_and(|attempt| attempt.worker == worker.0);
    let Some(mut task) = find(rows, id)?.filter(is_there) else { return Ok(None) };
    // To its worker, a restart or a preemption is a stop like any other.
    task.stop_wanted = is_ending(&task);
    // Once it runs, the worker has the input.
    if task.phase() == TaskPhase::Assigned && task.options.as_ref().is_some_and(|options| options.has_input) {
        task.input = INPUTS.get(rows, TaskId(task.id))?.unwrap_or_default().into();
    }
    let units = scheduling::variables(&task);
    if let Some(spec) = &mut task.spec {
        spec.env.extend_from_slice(&units);
    }
    Ok(Some(task))
}

/// How many tasks may be live in this state's format.
pub fn live_max(head: &v1::Head) -> u64 {
    if head.format >= format::SCHEDULING { TASKS_LIVE_MAX } else { TASKS_LIVE_MAX_RELEASED }
}

/// Whether another task may be created.
pub fn may_create(head: &v1::Head) -> bool {
    head.tasks_live < live_max(head)
}

/// The blobs of the tasks that have not ended.
pub fn live_files(rows: &impl Read) -> Result<Vec<v1::File>, Fault> {
    let mut files = std::collections::BTreeMap::new();
    PACKAGED.all().scan(rows, |row| {
        let task = find(rows, row.key()?)?.unwrap_or_default();
        let packaged = package::of(&task).into_iter().flat_map(v1::Package::files);
        files.extend(packaged.map(|file| (file.hash.clone(), file.clone())));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(files.into_values().collect())
}

/// The ids of a worker's tasks. All of their rows at once may be large.
pub fn ids_of_worker(rows: &impl Read, worker: NodeId) -> Result<Vec<TaskId>, Fault> {
    ASSIGNED.under(worker).map(rows, |row| Ok(row.key()?.task))
}

/// Stores a task's row.
pub(crate) fn write(apply: &mut Apply<'_>, task: &Task) -> Result<(), Fault> {
    let worker = task.attempts.last().map(|attempt| NodeId(attempt.worker));
    apply.changes.push(Change::Task(TaskId(task.id), worker));
    TASKS.put(&mut apply.rows, TaskId(task.id), task)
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
            account::add_to_namespace(apply, namespace::of_task(task), -Delta::input(input.len() as u64))?;
            INPUTS.remove(&mut apply.rows, id)?;
        }
    }
    write(apply, task)?;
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
            crate::workflow::on_task_ended(apply, task)?;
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

pub(crate) fn submit(
    apply: &mut Apply<'_>,
    request: &v1::SubmitTask,
) -> Result<Result<v1::SubmitTaskReply, Reject>, Fault> {
    submit_spec(apply, request.spec.as_ref(), None)
}

fn submit_spec(
    apply: &mut Apply<'_>,
    spec: Option<&TaskSpec>,
    options: Option<v1::TaskOptions>,
) -> Result<Result<v1::SubmitTaskReply, Reject>, Fault> {
    if let Err(reject) = check_spec(spec) {
        return Ok(Err(reject));
    }
    let mut spec = spec.cloned().unwrap_or_default();
    if let Some(live) = find_name(&apply.rows, &spec.name)?.filter(|task| !is_ended(task)) {
        let untraced = |mut spec: TaskSpec| {
            spec.env.retain(|variable| variable.name != SUBMITTED_IN || !apply.has(format::TRACED));
            spec
        };
        // Earlier formats compare no options, and count a stopping task as the submitted one.
        let is_strict = apply.has(format::DISCONNECT);
        let why = match live.spec.map(untraced) == Some(untraced(spec.clone())) {
            _ if is_strict && live.stop_wanted => "is stopping; wait for its end",
            true if !is_strict || live.options == options => {
                return Ok(Ok(v1::SubmitTaskReply { id: live.id, name: spec.name, created: false }));
            }
            _ => "has another specification and has not ended; stop it",
        };
        let text = format!("the name {:?} belongs to task {}, which {why}, or choose another name", spec.name, live.id);
        return Ok(Err(Reject::Conflict(text)));
    }
    if !may_create(&apply.head) {
        let limit = live_max(&apply.head);
        return Ok(Err(Reject::LimitReached { what: "tasks that have not ended".into(), limit }));
    }
    if namespace::split(&spec.name).1.is_empty() {
        spec.name += &given_name(next_id(apply));
    }
    let name = spec.name.clone();
    let id = create(apply, Task { spec: Some(spec), options, ..Task::default() })?;
    Ok(Ok(v1::SubmitTaskReply { id: id.0, name, created: true }))
}

pub(crate) fn submit_with(
    apply: &mut Apply<'_>,
    request: &v1::SubmitWith,
) -> Result<Result<v1::SubmitTaskReply, Reject>, Fault> {
    if let Err(reject) = check_with(request) {
        return Ok(Err(reject));
    }
    let now = calendar::now(&apply.head).unwrap_or_default().0;
    let once = once_key(request.spec.as_ref().map_or("", |spec| &spec.name), &request.once);
    if let Some(row) = find_once(&apply.rows, &once, WallTime(now))? {
        return Ok(Ok(v1::SubmitTaskReply { id: row.task, name: row.name, created: false }));
    }
    let bytes = request.input.len() as u64;
    if apply.head.inputs_bytes + bytes > INPUTS_BYTES_MAX {
        return Ok(Err(Reject::LimitReached { what: "bytes of standard input".into(), limit: INPUTS_BYTES_MAX }));
    }
    let options = v1::TaskOptions { has_input: bytes > 0, ..request.options.clone().unwrap_or_default() };
    let options = (options != v1::TaskOptions::default()).then_some(options);
    let submitted = submit_spec(apply, request.spec.as_ref(), options)?;
    let Ok(reply) = submitted else { return Ok(submitted) };
    if reply.created && bytes > 0 {
        apply.head.inputs_bytes += bytes;
        account::add_to_namespace(apply, namespace::of(&reply.name), Delta::input(bytes))?;
        INPUTS.put(&mut apply.rows, TaskId(reply.id), &request.input)?;
    }
    if !request.once.is_empty() {
        note_once(apply, &once, &reply, now)?;
    }
    Ok(Ok(reply))
}

fn find_once(rows: &impl Read, key: &str, now: WallTime) -> Result<Option<v1::OnceRow>, Fault> {
    let row = if key.is_empty() { None } else { ONCE.get(rows, key)? };
    Ok(row.filter(|row| u128::from(now.0.saturating_sub(row.at_ms)) < ONCE_KEPT.as_millis()))
}

/// Whether a submission at `now` meets an earlier task, and so creates none.
pub(crate) fn is_repeat(rows: &impl Read, name: &str, once: &str, now: WallTime) -> Result<bool, Fault> {
    Ok(find_once(rows, &once_key(name, once), now)?.is_some()
        || find_name(rows, name)?.is_some_and(|it| !is_ended(&it)))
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

pub(crate) fn stop(apply: &mut Apply<'_>, id: TaskId) -> Result<Result<v1::StopTaskReply, Reject>, Fault> {
    let Some(mut task) = find(&apply.rows, id)? else {
        return Ok(Err(Reject::NotFound(format!("task {id}"))));
    };
    if !is_ended(&task) {
        task.stop_wanted = true;
        match task.phase() {
            TaskPhase::Pending => go(apply, &mut task, Some(TaskPhase::Pending), TaskPhase::Stopped)?,
            _ => service::write(apply, &task)?,
        }
    }
    Ok(Ok(v1::StopTaskReply { phase: task.phase }))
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
    network::allocation::on_assigned(apply, task, id)?;
    network::containers::on_assigned(apply, task, id)?;
    go(apply, task, Some(TaskPhase::Pending), TaskPhase::Assigned)
}

pub(crate) fn report(
    apply: &mut Apply<'_>,
    report: &v1::ReportAttempt,
) -> Result<Result<v1::ReportAttemptReply, Reject>, Fault> {
    if let Err(reject) = check_exit(report.exit.as_ref()) {
        return Ok(Err(reject));
    }
    let token = Token(report.token);
    let task = find(&apply.rows, TaskId(report.task))?;
    let Some(mut task) = task.filter(|task| current(task).is_some_and(|attempt| attempt.token == token.0)) else {
        sometimes!("a report named an attempt that is over");
        return Ok(Err(Reject::Fenced(token)));
    };
    if apply.has(format::BOUNDED) && report.epoch > 0 {
        let worker = current(&task).map_or(0, |attempt| attempt.worker);
        if worker::find(&apply.rows, NodeId(worker))?.is_some_and(|worker| worker.epoch != report.epoch) {
            // The stale report may say that the attempt did not start, although it may have started since.
            sometimes!("a report came late, from another life of its worker");
            return Ok(Err(Reject::Conflict(format!("worker {worker} has another lease since"))));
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
    Ok(Ok(v1::ReportAttemptReply { phase: task.phase }))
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
            Exit { reason: Reason::Preempted.into(), message: format!("task {by} needed its room"), ..exit }
        }
        _ if exit.reason() == Reason::LeaseEnded => {
            crate::disconnect::explain(apply, task, service::explain_exit(task, exit))
        }
        _ => service::explain_exit(task, exit),
    };
    let from = task.phase();
    let now = apply.head.cluster_time_ms;
    let (TaskPhase::Assigned | TaskPhase::Running, Some(attempt)) = (from, task.attempts.last_mut()) else {
        apply.found.report(&*task, format!("task {} is listed for a worker, and has no attempt", task.id));
        return Ok(());
    };
    let id = NodeId(attempt.worker);
    attempt.ended_ms = now;
    attempt.ended_at_ms = calendar::now(&apply.head).unwrap_or_default().0;
    attempt.exit = Some(exit.clone());
    room::release(apply, id, task)?;
    ASSIGNED.remove(&mut apply.rows, AssignedKey { worker: id, task: TaskId(task.id) })?;
    service::on_attempt_ended(apply, task, &exit)?;
    network::allocation::on_attempt_ended(apply, task, exit.reason())?;
    network::containers::on_attempt_ended(apply, task, exit.reason())?;
    let mut to = match task.instance {
        Some(_) => next_phase_of_instance(task, &exit, ClusterTime(now)),
        None => next_phase(task, &exit, ClusterTime(now), apply.has(format::BOUNDED)),
    };
    if to == TaskPhase::Pending && service::is_obsolete_hook(&apply.rows, task)? {
        task.stop_wanted = true;
        to = TaskPhase::Stopped;
    }
    if task.instance.is_some() && to == TaskPhase::Pending {
        service::keep_room(apply, task, &exit)?;
    }
    go(apply, task, Some(from), to)?;
    volume::on_attempt_ended(apply, task)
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
