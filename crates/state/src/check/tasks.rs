//! Checks tasks against their indexes, and against what workers, volumes and namespaces have reserved for them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::{Resources, SharedPort, Task, TaskPhase, Units, Usage, Volume, Worker, WorkerStatus};
use cairn_model::rules::{format, package};
use cairn_model::table::Table;

use super::{Check, jobs};
use crate::rows::feed::Change;
use crate::rows::{job, namespace, room, task, volume};
use crate::schema::{
    ASSIGNED, AssignedKey, ENDED, INPUTS, INSTANCES, InstanceKey, ONCE, ONCE_TIMES, OnceTimeKey, PACKAGED, PENDING,
    TASK_NAMES, TASK_USAGE, TASKS, VOLUME_ROWS, WORKERS,
};
use crate::wording::frozen;

/// What follows from the live tasks.
#[derive(Default)]
struct Totals {
    live: u64,
    pending: u64,
    input_bytes: u64,
    tokens: BTreeSet<u64>,
    workers: BTreeMap<u64, Reserved>,
    namespaces: BTreeMap<String, Usage>,
}

#[derive(Default)]
struct Reserved {
    used: Resources,
    ports: BTreeSet<u32>,
    shared_ports: Vec<SharedPort>,
    units: BTreeMap<String, BTreeSet<u32>>,
    /// The pending tasks for which the worker holds room.
    held: BTreeSet<u64>,
}

pub(crate) fn check(check: &mut Check<'_>, workers: Vec<Worker>) -> Result<(), Fault> {
    let is_retained = |task: &Task| task::is_ended(task) && task.job.is_empty();
    let mut retained = BTreeSet::new();
    check.retain(ENDED.all(), |check, row| {
        let is_in_window = (check.head.tasks_forgotten + 1..=check.head.tasks_ended).contains(&row.key()?);
        let task = task::find(&check.rows, row.value()?)?;
        Ok(is_in_window && task.filter(is_retained).is_some_and(|task| retained.insert(task.id)))
    })?;
    let mut totals = Totals::default();
    check.each(TASKS, |check, stored, task| {
        check.issued("tasks_submitted", |head| &mut head.tasks_submitted, task.id);
        check.issued(
            "attempts_assigned",
            |head| &mut head.attempts_assigned,
            task.attempts.last().map_or(0, |it| it.token),
        );
        if let Some(instance) = &task.instance {
            check.expect(&INSTANCES.at(InstanceKey::of_task(&task, instance.place)), &())?;
        }
        let has_owner = if task.job.is_empty() {
            !is_retained(&task) || retained.contains(&task.id)
        } else {
            jobs::owns(&check.rows, &task)?
        };
        match (has_owner, task::is_ended(&task)) {
            (false, true) => check.orphan(&stored.slot()),
            (false, false) => check.damaged(&task, frozen::damage::task_untracked(task.id)),
            (true, _) => {}
        }
        if task::is_ended(&task) { Ok(()) } else { live_task(check, &task, &mut totals) }
    })?;
    check.counter("tasks_live", |head| &mut head.tasks_live, totals.live);
    check.counter("tasks_pending", |head| &mut head.tasks_pending, totals.pending);
    check.counter("inputs_bytes", |head| &mut head.inputs_bytes, totals.input_bytes);
    for (name, usage) in &totals.namespaces {
        check.expect(&TASK_USAGE.at(name), usage)?;
    }
    check.retain(TASK_NAMES.all(), |check, row| {
        let Some(task) = task::find(&check.rows, row.value()?)? else { return Ok(false) };
        Ok(task::name(&task) == row.key()?)
    })?;
    check.each(ONCE, |check, stored, row| {
        check.expect(&ONCE_TIMES.at(OnceTimeKey { at_ms: row.at_ms, once: stored.key()? }), &())
    })?;
    for table in [Table::Pending, Table::Assigned, Table::Packaged, Table::Inputs, Table::TaskUsage, Table::OnceTimes] {
        check.no_others_in(table)?;
    }
    check.each(VOLUME_ROWS, |check, stored, volume| {
        if volume.attempt == 0 || totals.tokens.contains(&volume.attempt) {
            Ok(())
        } else {
            check.expect(&stored.slot(), &Volume { attempt: 0, ..volume })
        }
    })?;
    let live = workers.iter().filter(|row| row.status() != WorkerStatus::Offline).count();
    check.counter("workers_live", |head| &mut head.workers_live, live as u64);
    for row in workers {
        let reserved = totals.workers.remove(&row.id).unwrap_or_default();
        worker(check, row, reserved)?;
    }
    for id in totals.workers.keys() {
        check.fail(format!("worker {id} has tasks, and no row"));
    }
    Ok(())
}

fn live_task(check: &mut Check<'_>, task: &Task, totals: &mut Totals) -> Result<(), Fault> {
    let id = TaskId(task.id);
    let wanted = task::wanted(task);
    totals.live += 1;
    if package::of(task).is_some() {
        check.expect(&PACKAGED.at(id), &())?;
    }
    if task.job.is_empty() && task.options.as_ref().is_some_and(|options| options.has_input) {
        check.allow(&INPUTS.at(id));
        match INPUTS.at(id).value_len(&check.rows)? {
            Some(bytes) => totals.input_bytes += bytes as u64,
            None if task.stop_wanted => {}
            None => check.damaged(task, frozen::damage::INPUT_LOST.into()),
        }
    }
    if task.job.is_empty() && check.head.format >= format::ACCESS {
        let usage = totals.namespaces.entry(namespace::of_task(task).into()).or_default();
        usage.instances += 1;
        add([&mut usage.cpu_milli, &mut usage.memory_bytes, &mut usage.disk_bytes], wanted);
    }
    if task.phase() == TaskPhase::Pending {
        totals.pending += 1;
        let holders = [task.claimed_on, task.instance.as_ref().map_or(0, |it| it.reserved_on)];
        for id in holders.into_iter().filter(|id| *id > 0) {
            totals.workers.entry(id).or_default().held.insert(task.id);
        }
        return check.expect(&PENDING.at(id), &());
    }
    let Some(attempt) = task::current(task) else {
        check.damaged(task, frozen::damage::assigned_without_attempt(task.id));
        return Ok(());
    };
    totals.tokens.insert(attempt.token);
    let Reserved { used, ports, shared_ports, units, .. } = totals.workers.entry(attempt.worker).or_default();
    add([&mut used.cpu_milli, &mut used.memory_bytes, &mut used.disk_bytes], wanted);
    ports.extend(task::fixed_ports(task));
    room::add_shared_ports(shared_ports, task);
    for it in &attempt.units {
        units.entry(it.name.clone()).or_default().extend(&it.numbers);
    }
    check.expect(&ASSIGNED.at(AssignedKey { worker: NodeId(attempt.worker), task: TaskId(task.id) }), &())
}

/// The sums wrap, because a pending task may ask for any amount.
fn add(sums: [&mut u64; 3], Resources { cpu_milli, memory_bytes, disk_bytes }: Resources) {
    for (sum, more) in sums.into_iter().zip([cpu_milli, memory_bytes, disk_bytes]) {
        *sum = sum.wrapping_add(more);
    }
}

fn worker(check: &mut Check<'_>, mut row: Worker, reserved: Reserved) -> Result<(), Fault> {
    if row.used.unwrap_or_default() != reserved.used {
        row.used = Some(reserved.used);
    }
    if BTreeSet::from_iter(row.ports.clone()) != reserved.ports {
        row.ports = reserved.ports.into_iter().collect();
    }
    row.shared_ports = reserved.shared_ports;
    row.taken =
        reserved.units.into_iter().map(|(name, numbers)| Units { name, numbers: Vec::from_iter(numbers) }).collect();
    row.proxy_reserve = crate::rows::route::reserve::of_worker(&check.head, &check.rows, &row)?;
    row.holds.retain(|hold| reserved.held.contains(&hold.task));
    for reserve in std::mem::take(&mut row.rollback_reserves) {
        let reserves_on = match &*reserve.volume {
            "" => job::find(&check.rows, &reserve.job)?.map(|job| job.reserves_on),
            name => volume::find(&check.rows, name)?.map(|volume| volume.reserves_on),
        };
        if reserves_on.is_some_and(|workers| workers.contains(&row.id)) {
            row.rollback_reserves.push(reserve);
        }
    }
    check.expect(&WORKERS.at(NodeId(row.id)), &row)
}

/// What the scheduler and the workers must read again after a correction of this row.
pub(crate) fn change_of(table: Table, key: &[u8]) -> Result<Option<Change>, Fault> {
    Ok(match table {
        Table::Pending => Some(Change::Task(PENDING.decode_key(key)?, None)),
        Table::Assigned => {
            let AssignedKey { worker, task } = ASSIGNED.decode_key(key)?;
            Some(Change::Task(task, Some(worker)))
        }
        Table::Workers => Some(Change::Worker(WORKERS.decode_key(key)?)),
        Table::Volumes => Some(Change::Volume),
        _ => None,
    })
}
