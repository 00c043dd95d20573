//! A worker's room: what its attempts have reserved, what it holds for pending tasks, and what is left for a task.
//!
//! The scheduler and apply do this arithmetic with the same functions, so apply accepts what the scheduler has planned.

use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{
    Counted, Hold, ProxyReserve, Resources, RollbackReserve, SharedPort, Task, Units, Worker,
};
use cairn_model::rules::route::PROXY_JOB;
pub use cairn_model::rules::scheduling::count_of;
use cairn_model::rules::scheduling::units_of;

use crate::rows::{scheduling, task, worker};

/// What one attempt has reserved.
#[derive(Clone, Debug, PartialEq)]
pub struct Share {
    /// The id of the task that has this share.
    pub task: u64,
    /// The CPU, memory and disk that the task requests.
    pub resources: Resources,
    pub(crate) ports: Vec<u32>,
    pub(crate) units: Vec<Units>,
}

impl Share {
    /// That of a task's last attempt.
    pub fn of(task: &Task) -> Self {
        let units = task.attempts.last().map(|attempt| attempt.units.clone()).unwrap_or_default();
        Self { task: task.id, resources: task::wanted(task), ports: task::fixed_ports(task).collect(), units }
    }
}

/// Whether a hold keeps its room from a task.
pub fn binds(hold: &Hold, task: &Task) -> bool {
    hold.task != task.id
        && match hold.cause() {
            Cause::Instance => true,
            Cause::Preemption => hold.priority >= scheduling::priority(task),
            Cause::Starvation => hold.priority >= scheduling::priority(task) && task.is_batch(),
        }
}

fn holds<'a>(worker: &'a Worker, task: &'a Task) -> impl Iterator<Item = &'a Hold> {
    worker.holds.iter().filter(|hold| binds(hold, task))
}

fn foreign_reserves<'a>(worker: &'a Worker, task: &'a Task) -> impl Iterator<Item = &'a RollbackReserve> {
    worker.rollback_reserves.iter().filter(|reserve| match &*reserve.volume {
        "" => reserve.job != task.job,
        volume if reserve.is_shared && task.borrowed.as_ref().is_some_and(|it| it.volume == volume) => false,
        volume => task.instance.as_ref().is_none_or(|instance| instance.volume != volume),
    })
}

/// What a task must leave for the proxy. Room that is held for a task stays its own.
fn proxy_reserve<'a>(worker: &'a Worker, task: &Task) -> Option<&'a ProxyReserve> {
    let reserve = worker.proxy_reserve.as_ref()?;
    let has_room = worker.holds.iter().any(|hold| hold.task == task.id && hold.cause() == Cause::Instance);
    if has_room || task.job == PROXY_JOB || reserve.yields_to.contains(&task.job) { None } else { Some(reserve) }
}

/// A fixed port of a task that is reserved for the proxy.
pub fn proxy_port(worker: &Worker, task: &Task) -> Option<u32> {
    let reserve = proxy_reserve(worker, task)?;
    task::fixed_ports(task).find(|port| reserve.ports.contains(port))
}

/// The resources that are kept for the proxy while it has no attempt and no hold, which its ports show.
pub fn kept_for_proxy(worker: &Worker, task: &Task) -> Option<Resources> {
    let reserve = proxy_reserve(worker, task)?;
    let is_taken =
        |port: &u32| worker.ports.contains(port) || worker.holds.iter().any(|hold| hold.ports.contains(port));
    if reserve.ports.iter().any(is_taken) { None } else { reserve.resources }
}

/// What no attempt has reserved. Holds are not subtracted.
pub fn unused(worker: &Worker) -> Resources {
    minus(worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default())
}

/// What a task could have of a worker's resources: what is not reserved, and not held against this task.
pub fn remaining_for(worker: &Worker, task: &Task) -> Resources {
    let held = holds(worker, task).map(|hold| minus(hold.wanted.unwrap_or_default(), hold.shared.unwrap_or_default()));
    let reserved = foreign_reserves(worker, task).filter_map(|reserve| reserve.resources);
    held.chain(reserved).chain(kept_for_proxy(worker, task)).fold(unused(worker), minus)
}

/// A fixed port of a task that another task has on a worker, or is about to get.
pub fn taken_port(worker: &Worker, task: &Task) -> Option<u32> {
    let is_shared = |job: &str| job == task.job && task::shares_ports(task);
    let is_used = |port: &u32| {
        worker.ports.contains(port) && !worker.shared_ports.iter().any(|it| it.number == *port && is_shared(&it.job))
    };
    let is_held = |port: &u32| holds(worker, task).any(|it| it.ports.contains(port) && !is_shared(&it.ports_shared_by));
    let is_reserved =
        |port: &u32| foreign_reserves(worker, task).any(|it| it.ports.contains(port) && !is_shared(&it.job));
    let taken = task::fixed_ports(task).find(|port| is_used(port) || is_held(port) || is_reserved(port));
    proxy_port(worker, task).or(taken)
}

/// Adds the ports that a task shares to those of its worker.
pub(crate) fn add_shared_ports(all: &mut Vec<SharedPort>, task: &Task) {
    if task::shares_ports(task) {
        all.extend(task::fixed_ports(task).map(|number| SharedPort { task: task.id, number, job: task.job.clone() }));
        all.sort_by_key(|it| (it.task, it.number));
    }
}

/// The units of a counted resource that no attempt has. Holds are not subtracted.
pub fn unused_units(worker: &Worker, name: &str) -> u32 {
    count_of(&worker.counted, name).saturating_sub(units_of(&worker.taken, name).len() as u32)
}

/// How many of the wanted units a task cannot have.
pub fn missing_units(worker: &Worker, task: &Task, Counted { name, count }: &Counted) -> u32 {
    let held =
        holds(worker, task).map(|hold| &hold.counted).chain(foreign_reserves(worker, task).map(|it| &it.counted));
    let left = held.fold(unused_units(worker, name), |left, held| left.saturating_sub(count_of(held, name)));
    count.saturating_sub(left)
}

/// The first counted resource of which a task cannot have enough, and how many units it lacks.
pub fn short_of_counted<'a>(worker: &Worker, task: &'a Task) -> Option<(&'a str, u32)> {
    let missing = scheduling::counted(task).iter().map(|wanted| (&*wanted.name, missing_units(worker, task, wanted)));
    missing.into_iter().find(|(_, units)| *units > 0)
}

/// Whether a worker has the CPU, memory, disk, fixed ports and counted resources free for a task.
pub fn has_room(worker: &Worker, task: &Task) -> bool {
    worker::fits(&task::wanted(task), &remaining_for(worker, task))
        && taken_port(worker, task).is_none()
        && short_of_counted(worker, task).is_none()
}

pub(crate) fn minus(from: Resources, what: Resources) -> Resources {
    Resources {
        cpu_milli: from.cpu_milli.saturating_sub(what.cpu_milli),
        memory_bytes: from.memory_bytes.saturating_sub(what.memory_bytes),
        disk_bytes: from.disk_bytes.saturating_sub(what.disk_bytes),
    }
}

pub(crate) fn counted_minus(from: &[Counted], what: &[Counted]) -> Vec<Counted> {
    let less =
        |it: &Counted| Counted { name: it.name.clone(), count: it.count.saturating_sub(count_of(what, &it.name)) };
    from.iter().map(less).filter(|it| it.count > 0).collect()
}

/// Adds a task's reservation to a worker's row. It gets the free units with the lowest numbers.
pub fn add(worker: &mut Worker, task: &Task) -> Share {
    let resources = task::wanted(task);
    if let Some(reserve) = &mut worker.proxy_reserve
        && task.job == PROXY_JOB
        && task.instance.is_some()
    {
        reserve.yields_to.clear();
    }
    worker.ports.extend(task::fixed_ports(task).filter(|port| worker.shared_ports.iter().all(|it| it.number != *port)));
    add_shared_ports(&mut worker.shared_ports, task);
    let used = worker.used.get_or_insert_default();
    used.cpu_milli += resources.cpu_milli;
    used.memory_bytes += resources.memory_bytes;
    used.disk_bytes += resources.disk_bytes;
    let mut units = Vec::new();
    for Counted { name, count } in scheduling::counted(task) {
        let at = worker.taken.binary_search_by(|it| it.name.cmp(name)).unwrap_or_else(|at| {
            worker.taken.insert(at, Units { name: name.clone(), numbers: Vec::new() });
            at
        });
        let taken = &mut worker.taken[at].numbers;
        let numbers: Vec<u32> = (0..).filter(|it| taken.binary_search(it).is_err()).take(*count as usize).collect();
        taken.extend(&numbers);
        taken.sort_unstable();
        units.push(Units { name: name.clone(), numbers });
    }
    Share { task: task.id, resources, ports: task::fixed_ports(task).collect(), units }
}

/// Takes a reservation out of a worker's row. What it has shared with a successor stays held.
pub fn subtract(worker: &mut Worker, share: &Share) {
    worker.shared_ports.retain(|it| it.task != share.task);
    worker.ports.retain(|port| !share.ports.contains(port) || worker.shared_ports.iter().any(|it| it.number == *port));
    worker.used = Some(minus(worker.used.unwrap_or_default(), share.resources));
    for Units { name, numbers } in &mut worker.taken {
        numbers.retain(|number| !units_of(&share.units, name).contains(number));
    }
    worker.taken.retain(|units| !units.numbers.is_empty());
    for hold in worker.holds.iter_mut().filter(|hold| hold.predecessor == share.task) {
        hold.shared = None;
        if !hold.counted_shared.is_empty() {
            hold.counted = std::mem::take(&mut hold.counted_shared);
        }
    }
}

/// Adds a hold for a pending task to a worker's row.
pub fn add_hold(worker: &mut Worker, task: &Task, cause: Cause) {
    insert_hold(worker, hold_for(task, cause));
}

pub(crate) fn hold_for(task: &Task, cause: Cause) -> Hold {
    Hold {
        task: task.id,
        wanted: Some(task::wanted(task)),
        ports: task::fixed_ports(task).collect(),
        counted: scheduling::counted(task).to_vec(),
        ports_shared_by: if task::shares_ports(task) { task.job.clone() } else { String::new() },
        cause: cause.into(),
        priority: scheduling::priority(task),
        ..Hold::default()
    }
}

pub(crate) fn insert_hold(worker: &mut Worker, hold: Hold) {
    worker.holds.push(hold);
    worker.holds.sort_by_key(|hold| hold.task);
}
