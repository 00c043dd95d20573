//! Reads tasks, and derives what a task needs of its worker.

use std::ops::ControlFlow;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::{ONCE_KEPT, TASKS_LIVE_MAX, TASKS_LIVE_MAX_RELEASED, TASKS_PAGE_MAX};
use cairn_model::proto::v1::{self, Task, TaskPhase};
use cairn_model::rules::network::container;
pub use cairn_model::rules::task::{
    NAMESPACES, OPTIONS, OUT_OF_MEMORY, SERVICES, SUBMITTED_IN, VOLUMES, check_exit, check_options, check_spec,
    check_submitted, check_with, current, cut, disconnect, is_disconnected, is_ended, is_ending, name, progress,
    understanding,
};
use cairn_model::rules::{format, package};
use cairn_model::table::Read;
use cairn_model::time::{ClusterTime, WallTime};

use crate::rows::{namespace, scheduling, service, vm, volume};
use crate::schema::{ASSIGNED, INPUTS, ONCE, PACKAGED, PENDING, TASK_NAMES, TASKS, once_key};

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
    // Root has deployed the proxy, so it may run as the node's user.
    let is_proxy = task.options.as_ref().is_some_and(|options| options.proxy.is_some());
    asked.chain(implied).chain((namespace::of_task(task) != namespace::DEFAULT && !is_proxy).then_some(NAMESPACES))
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
        0 => limit!(TASKS_PAGE_MAX),
        limit => limit.min(limit!(TASKS_PAGE_MAX)),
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

pub(crate) fn find_once(rows: &impl Read, key: &str, now: WallTime) -> Result<Option<v1::OnceRow>, Fault> {
    let row = if key.is_empty() { None } else { ONCE.get(rows, key)? };
    Ok(row.filter(|row| u128::from(now.0.saturating_sub(row.at_ms)) < ONCE_KEPT.as_millis()))
}

/// Whether a submission at `now` meets an earlier task, and so creates none.
pub(crate) fn is_repeat(rows: &impl Read, name: &str, once: &str, now: WallTime) -> Result<bool, Fault> {
    Ok(find_once(rows, &once_key(name, once), now)?.is_some()
        || find_name(rows, name)?.is_some_and(|it| !is_ended(&it)))
}
