//! Applies the scheduler's decisions. The leader may have decided on an older state, so each is checked again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use cairn_model::error::Fault;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::assign_tasks::Assignment;
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{AssignTasks, Claim, Event, Task, TaskPhase, Worker};
use cairn_model::rules::format;
use cairn_model::time::ClusterTime;

use crate::apply::{Apply, event, older, room, save, service, task};
use crate::rows::room::Share;
use crate::rows::{self, namespace, scheduling, vm, volume, worker};
use crate::wording::{EventDetail, TaskTitle};

/// Returns how many tasks were assigned.
pub(crate) fn apply(apply: &mut Apply<'_>, request: &AssignTasks) -> Result<u64, Fault> {
    if !apply.has(format::SCHEDULING) {
        return older::task::assign_each(apply, request);
    }
    // An affinity or the choice of victims depends on all attempts that there are.
    if request.seen.is_some_and(|seen| seen != apply.head.attempts_assigned) {
        return Ok(0);
    }
    for id in &request.releases {
        if let Some(mut task) = rows::task::find(&apply.rows, TaskId(*id))?.filter(|task| task.claimed_on > 0) {
            room::drop_claim(apply, &mut task)?;
            save::task(apply, &task)?;
        }
    }
    let groups = request.assignments.chunk_by(|one, other| one.group > 0 && one.group == other.group);
    let assigned = groups.map(|group| assign(apply, group)).sum::<Result<_, _>>()?;
    for group in &request.claims {
        claim(apply, &group.claims)?;
    }
    Ok(assigned)
}

/// Workers as they will be when the part of a group that was checked so far is applied.
#[derive(Default)]
struct Scratch(BTreeMap<u64, Worker>);

impl Scratch {
    /// A worker, if it may be given the task once it has room.
    fn usable(&mut self, apply: &Apply<'_>, id: u64, task: &Task) -> Result<Option<&mut Worker>, Fault> {
        let row = match self.0.entry(id) {
            Entry::Occupied(entry) => Some(entry.into_mut()),
            Entry::Vacant(entry) => worker::find(&apply.rows, NodeId(id))?.map(|row| entry.insert(row)),
        };
        Ok(row.filter(|row| {
            worker::takes(row, task, ClusterTime(apply.head.cluster_time_ms))
                && worker::missing_features(row, task).is_empty()
                && row.understands >= rows::task::understanding(task.options.as_ref())
                && vm::is_at_home(task, row)
                && scheduling::violated(task, row).is_none()
        }))
    }
}

/// A task, if it may be assigned now.
fn ready(apply: &Apply<'_>, id: u64) -> Result<Option<Task>, Fault> {
    let Some(mut task) = rows::task::find(&apply.rows, TaskId(id))? else { return Ok(None) };
    volume::attach(&apply.rows, &mut task)?;
    let is_ready = task.phase() == TaskPhase::Pending
        && task.not_before_ms <= apply.head.cluster_time_ms
        && (!apply.has(format::ROLLOUTS) || rows::service::predecessor(&apply.rows, &task)?.is_none());
    Ok(is_ready.then_some(task))
}

/// Assigns all tasks of a group, or none. Returns how many.
pub(super) fn assign(apply: &mut Apply<'_>, group: &[Assignment]) -> Result<u64, Fault> {
    let mut scratch = Scratch::default();
    let mut checked = Vec::<(Task, NodeId)>::new();
    for assignment in group {
        let as_assumed = |task: &Task| {
            (task.failures, task.losses) == (assignment.failures, assignment.losses)
                && checked.iter().all(|(other, _)| other.id != task.id)
        };
        let Some(task) = ready(apply, assignment.task)?.filter(as_assumed) else {
            sometimes!("a task had changed before it was assigned");
            return Ok(0);
        };
        let Some(row) = scratch.usable(apply, assignment.worker, &task)?.filter(|row| row.epoch == assignment.epoch)
        else {
            sometimes!("a worker was gone before it was given a task");
            return Ok(0);
        };
        if !rows::room::has_room(row, &task) {
            return Ok(0);
        }
        rows::room::add(row, &task);
        row.holds.retain(|hold| hold.task != task.id);
        checked.push((task, NodeId(assignment.worker)));
    }
    sometimes!(group.len() > 1, "a group of tasks was assigned");
    for (task, worker) in &mut checked {
        let held_on = task.instance.as_ref().map_or(0, |instance| instance.reserved_on);
        task::begin_attempt(apply, task, *worker)?;
        if ![0, worker.0].contains(&held_on) && apply.has(format::RELEASES) {
            service::widen_reserve(apply, task, held_on)?;
        }
    }
    Ok(group.len() as u64)
}

/// Makes all claims of a group, or none.
fn claim(apply: &mut Apply<'_>, group: &[Claim]) -> Result<(), Fault> {
    let mut scratch = Scratch::default();
    for (at, claim) in group.iter().enumerate() {
        if group[..at].iter().any(|other| other.task == claim.task) || !is_possible(apply, &mut scratch, claim)? {
            return Ok(());
        }
    }
    for claim in group {
        let found =
            rows::task::find(&apply.rows, TaskId(claim.task))?.zip(worker::find(&apply.rows, NodeId(claim.worker))?);
        let Some((task, mut row)) = found else { continue };
        sometimes!(claim.is_starving, "a worker kept room for a starving task");
        rows::room::add_hold(&mut row, &task, cause(claim));
        save::worker(apply, &row)?;
        save::task(apply, &Task { claimed_on: claim.worker, ..task })?;
        for victim in &claim.victims {
            preempt(apply, TaskId(victim.task), claim)?;
        }
    }
    Ok(())
}

fn cause(claim: &Claim) -> Cause {
    if claim.is_starving { Cause::Starvation } else { Cause::Preemption }
}

/// Whether a claim holds. No task is stopped unless the claimant fits afterwards.
fn is_possible(apply: &Apply<'_>, scratch: &mut Scratch, claim: &Claim) -> Result<bool, Fault> {
    let is_free =
        |task: &Task| task.claimed_on == 0 && task.instance.as_ref().is_none_or(|it| it.reserved_on != claim.worker);
    let Some(task) = ready(apply, claim.task)?.filter(is_free) else { return Ok(false) };
    let is_new = !scratch.0.contains_key(&claim.worker);
    let Some(row) = scratch.usable(apply, claim.worker, &task)? else { return Ok(false) };
    if claim.is_starving {
        return Ok(claim.victims.is_empty());
    }
    let mut victims = 0;
    for id in rows::task::ids_of_worker(&apply.rows, NodeId(claim.worker))? {
        let Some(other) = rows::task::find(&apply.rows, id)? else { continue };
        let token = rows::task::current(&other).map_or(0, |attempt| attempt.token);
        let is_victim = claim.victims.iter().any(|victim| (victim.task, victim.token) == (id.0, token))
            && scheduling::is_preemptible(&other)
            && scheduling::priority(&other) < scheduling::priority(&task);
        victims += usize::from(is_victim);
        // A task that is ending anyway frees its room once, for the first claim on this worker.
        let frees_room = if rows::task::is_ending(&other) { is_new } else { is_victim };
        if frees_room {
            rows::room::subtract(row, &Share::of(&other));
        }
    }
    let fits = rows::room::has_room(row, &task);
    rows::room::add_hold(row, &task, cause(claim));
    Ok(fits && victims == claim.victims.len())
}

fn preempt(apply: &mut Apply<'_>, id: TaskId, claim: &Claim) -> Result<(), Fault> {
    let Some(mut victim) = rows::task::find(&apply.rows, id)?.filter(|victim| !rows::task::is_ending(victim)) else {
        return Ok(());
    };
    sometimes!("a task was preempted");
    victim.preempted_by = claim.task;
    service::write(apply, &victim)?;
    // An event without a job is shown to those who may view the default namespace.
    let is_named = !victim.job.is_empty() || !rows::task::name(&victim).contains(':');
    let is_neighbour = |it: &Task| is_named && namespace::of_task(it) == namespace::of_task(&victim);
    let claimant = rows::task::find(&apply.rows, TaskId(claim.task))?.filter(is_neighbour);
    let detail = EventDetail::TaskPreempted {
        task: TaskTitle { id: id.0, name: if is_named { Some(rows::task::name(&victim)) } else { None } },
        worker: event::worker_title(apply, NodeId(claim.worker))?,
        by: TaskTitle { id: claim.task, name: claimant.as_ref().map(rows::task::name) },
    };
    event::note(apply, Event { job: victim.job.clone(), task: id.0, worker: claim.worker, ..Event::default() }, detail)
}
