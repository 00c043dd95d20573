//! Why a task waits or is where it is, and where a job's steps would go.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::WORKER_ANSWERS_MAX;
use cairn_model::proto::v1::hold::Cause;
use cairn_model::proto::v1::{
    Choice, GetTaskReply, Head, JobSpec, JobStep, PlannedTask, Task, TaskPhase, TaskSpec, Victim, Worker, WorkerAnswer,
};
use cairn_model::time::ClusterTime;
use cairn_state::table::View;
use cairn_state::{scheduling, secret, service, task, volume, worker};

use super::Scene;
use super::fit::{Obstacle, permanent_obstacle, summary};
use super::leader::group_key;

/// A task with the reason why it waits. Its `choice` may read all tasks, and so is given only if it is wanted.
pub fn explain_task(head: &Head, rows: &View, mut task: Task, wants_choice: bool) -> Result<GetTaskReply, Fault> {
    let is_pending = task.phase() == TaskPhase::Pending;
    let mut reply =
        GetTaskReply { waiting_for: task::progress(&task).unwrap_or_default().into(), ..Default::default() };
    if is_pending && cairn_state::restore::is_held(head) {
        reply.waiting_for = cairn_model::rules::restore::IS_HELD.into();
    } else if is_pending || wants_choice && !task::is_ended(&task) {
        let workers = worker::of_members(rows)?;
        let mut scene = Scene::new(&workers, ClusterTime(head.cluster_time_ms));
        scene.load(rows, &task)?;
        if is_pending {
            volume::attach(rows, &mut task)?;
            let obstacles = scene.obstacles(&task);
            reply.workers = answers(&scene, &task, &obstacles);
            let lacks = summary(obstacles.into_iter().map(|(_, obstacle)| obstacle));
            reply.waiting_for = waits_for(head, rows, &scene, &task, lacks)?;
        }
        reply.choice = wants_choice.then(|| choice(rows, &mut scene, &task)).transpose()?;
    }
    Ok(GetTaskReply { found: Some(task), ..reply })
}

/// `lacks` is why no worker can take the task by itself.
fn waits_for(head: &Head, rows: &View, scene: &Scene<'_>, task: &Task, lacks: String) -> Result<String, Fault> {
    let (claimed_on, named) = (task.claimed_on, scheduling::of(task).worker);
    let claim = scene.worker(claimed_on).and_then(|worker| worker.holds.iter().find(|hold| hold.task == task.id));
    Ok(if let Some(other) = service::predecessor(rows, task)? {
        format!("its predecessor, task {}, has not ended", other.id)
    } else if let Some(why) = secret::awaited(head, rows, task)? {
        why
    } else if let Some(cause) = volume::waits_for(task) {
        cause.into()
    } else if task.not_before_ms > head.cluster_time_ms {
        "the backoff after a failed or lost attempt".into()
    } else if named > 0 && scene.worker(named).is_none() {
        format!("it names worker {named}, and there is no such worker")
    } else if let Some(claim) = claim {
        let who = if scheduling::group(task).is_some() { "its group" } else { "it" };
        match claim.cause() {
            Cause::Starvation => {
                format!("worker {claimed_on} keeps room for it, until tasks that overtook {who} have ended")
            }
            _ => format!("worker {claimed_on} keeps room for it, until the tasks that {who} preempts have ended"),
        }
    } else {
        match group_waits_for(rows, scene, task, lacks.is_empty())? {
            Some(group) if lacks.is_empty() => group,
            Some(group) => format!("{group}; and {lacks}"),
            None => lacks,
        }
    })
}

/// Why a task's group is not placed. The room for the others is examined only if the task itself `fits`.
fn group_waits_for(rows: &View, scene: &Scene<'_>, task: &Task, fits: bool) -> Result<Option<String>, Fault> {
    let Some(group) = scheduling::group(task) else { return Ok(None) };
    let (name, size, key) = (&group.name, group.size as usize, group_key(task));
    let (mut members, mut waiting) = (Vec::new(), 0);
    task::each_pending(rows, |other| {
        let is_member = group_key(&other) == key;
        waiting += usize::from(is_member);
        if is_member && (size == 0 || waiting <= size) {
            members.push(other);
        }
        Ok(())
    })?;
    if waiting < size {
        return Ok(Some(format!("its group {name} has {waiting} of {size} tasks with this size and priority")));
    }
    if members.iter().all(|member| member.id != task.id) {
        return Ok(Some(format!("an earlier group with the name {name} starts first")));
    }
    if !fits {
        return Ok(None);
    }
    super::leader::sort_group(&mut members);
    let mut scene = scene.clone();
    for member in &mut members {
        volume::attach(rows, member)?;
        scene.load(rows, member)?;
        let Some(best) = scene.best(member) else {
            let (other, why) = (task::name(member), scene.summary(member));
            return Ok(Some(format!(
                "its group {name} does not fit as a whole; no worker is left for {other} ({why})"
            )));
        };
        scene.add(member, best.worker);
    }
    Ok(None)
}

/// What each worker says, in the order of their ids. A large cluster's reasons take turns, so that each is shown.
fn answers(scene: &Scene<'_>, task: &Task, obstacles: &[(u64, Option<Obstacle>)]) -> Vec<WorkerAnswer> {
    let mut seen: BTreeMap<Option<Obstacle>, usize> = BTreeMap::new();
    let with_turn = |(worker, obstacle): &'_ (u64, Option<Obstacle>)| {
        let turn = seen.entry(obstacle.as_ref().map(Obstacle::kind)).or_default();
        *turn += 1;
        (*turn, *worker, obstacle.clone())
    };
    let mut turns: Vec<_> = obstacles.iter().map(with_turn).filter(|it| it.0 <= WORKER_ANSWERS_MAX).collect();
    turns.sort();
    turns.truncate(WORKER_ANSWERS_MAX);
    turns.sort_by_key(|(_, worker, _)| *worker);
    let answer = |(_, worker, obstacle): (usize, u64, Option<Obstacle>)| WorkerAnswer {
        worker,
        lacks: obstacle.as_ref().map(ToString::to_string).unwrap_or_default(),
        help: obstacle.zip(scene.worker(worker)).map(|(obstacle, row)| obstacle.help(task, row)).unwrap_or_default(),
    };
    turns.into_iter().map(answer).collect()
}

fn choice(rows: &View, scene: &mut Scene<'_>, task: &Task) -> Result<Choice, Fault> {
    if let Some(attempt) = task::current(task) {
        scene.remove(task);
        let is_rule = |it: &Obstacle| matches!(it, Obstacle::Constraint(_) | Obstacle::Affinity { .. });
        let broken = scene.obstacle(task, attempt.worker).filter(is_rule);
        let note = broken.map(|rule| format!("its worker would not be chosen now: {rule}")).unwrap_or_default();
        return Ok(Choice { note, ..scene.choice(task, Some(attempt.worker)) });
    }
    if task.claimed_on == 0 {
        let placed = scene.place(rows, task)?;
        return Ok(placed.unwrap_or_else(|| Choice { note: why_no_victims(scene, task), ..Choice::default() }));
    }
    let mut choice = Choice { claimed_on: task.claimed_on, ..Choice::default() };
    for id in task::ids_of_worker(rows, NodeId(task.claimed_on))? {
        choice.victims.extend(task::find(rows, id)?.filter(|it| it.preempted_by == task.id).as_ref().map(Victim::of));
    }
    Ok(choice)
}

/// Why a task that lacks only room preempts nothing. Empty if it lacks more, or nothing has a lower priority.
fn why_no_victims(scene: &Scene<'_>, task: &Task) -> String {
    let priority = scheduling::priority(task);
    let has_lower = |worker: &&Worker| scene.residents(worker.id).iter().any(|it| it.priority < priority);
    if !scene.workers().filter(has_lower).any(|worker| permanent_obstacle(task, worker).is_none()) {
        return String::new();
    }
    format!(
        "it preempts nothing: on no worker would the tasks below priority {priority} free enough room; VMs, instances \
         with volumes, no_rerun tasks and the jobs of its affinities are never its victims"
    )
}

/// Where the steps of a run would go. They are placed in stages, each as if the stages before it had ended.
pub fn plan_steps(head: &Head, rows: &View, spec: &JobSpec) -> Result<Vec<PlannedTask>, Fault> {
    let workers = worker::of_members(rows)?;
    let (mut left, mut planned) = (Vec::from_iter(spec.steps.iter().zip(head.tasks_submitted + 1..)), Vec::new());
    loop {
        let is_left = |name: &String| left.iter().any(|(step, _)| step.name == *name);
        let (later, stage): (Vec<_>, Vec<_>) = left.iter().partition(|(step, _)| step.after.iter().any(is_left));
        if stage.is_empty() {
            return Ok(planned);
        }
        planned.extend(plan_stage(Scene::new(&workers, ClusterTime(head.cluster_time_ms)), rows, spec, stage)?);
        left = later;
    }
}

/// Places steps that start together, each of which has the id of its task.
fn plan_stage(
    mut scene: Scene<'_>,
    rows: &View,
    spec: &JobSpec,
    stage: Vec<(&JobStep, u64)>,
) -> Result<Vec<PlannedTask>, Fault> {
    // A group is placed as one unit, and any other step alone.
    let mut units: Vec<Vec<Task>> = Vec::new();
    for (step, id) in stage {
        let Some(wanted) = step.task.clone() else { continue };
        let name = if step.name.is_empty() { spec.name.clone() } else { format!("{}/{}", spec.name, step.name) };
        let (wanted, options) = (Some(TaskSpec { name, ..wanted }), step.options.clone());
        let task = Task { id, spec: wanted, options, job: spec.name.clone(), run: 1, ..Task::default() };
        let group = scheduling::group(&task);
        match units.iter().position(|unit| group.is_some() && scheduling::group(&unit[0]) == group) {
            Some(at) => units[at].push(task),
            None => units.push(vec![task]),
        }
    }
    units.sort_by_key(|unit| Reverse(scheduling::priority(&unit[0])));
    let mut planned = BTreeMap::new();
    for mut unit in units {
        super::leader::sort_group(&mut unit);
        let (mut trial, mut steps) = (scene.clone(), Vec::new());
        for task in &unit {
            let choice = trial.place(rows, task)?;
            let why = if choice.is_some() { String::new() } else { trial.summary(task) };
            steps.push(PlannedTask { name: task::name(task).into(), choice, why });
        }
        if steps.iter().all(|step| step.choice.is_some()) {
            scene = trial;
        } else if let Some(group) = scheduling::group(&unit[0]) {
            for step in steps.iter_mut().filter(|step| step.choice.is_some()) {
                (step.choice, step.why) = (None, format!("not all of its group {} fits", group.name));
            }
        }
        planned.extend(unit.iter().map(|task| task.id).zip(steps));
    }
    Ok(planned.into_values().collect())
}
