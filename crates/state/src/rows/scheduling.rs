//! Checks a task's placement rules against one worker.

use std::collections::BTreeSet;
use std::fmt;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{Affinity, Counted, EnvVar, Group, LabelMatch, Scheduling, Task, Units, Worker};
pub use cairn_model::rules::scheduling::{label, of, priority};
use cairn_model::table::Read;

use crate::rows::{job, namespace, service, task};
use crate::wording::frozen;

/// The counted resources that a task wants.
pub fn counted(task: &Task) -> &[Counted] {
    &of(task).resources
}

/// The group that a task waits for. One that has had an attempt is placed alone.
pub fn group(task: &Task) -> Option<&Group> {
    if task.attempts.is_empty() { of(task).group.as_ref() } else { None }
}

/// Whether a task may be stopped for another. Those that cannot start again elsewhere, or at all, may not.
pub fn is_preemptible(task: &Task) -> bool {
    let is_rerun = task.options.as_ref().is_none_or(|options| !options.no_rerun);
    let has_data = service::has_volume(task) || service::writes_host_path(task);
    is_rerun && !has_data && (task.is_batch() || task.instance.is_some())
}

/// The worker that holds room for a pending task; 0 if none does.
pub fn held_on(task: &Task) -> u64 {
    let reserved_on = task.instance.as_ref().map_or(0, |instance| instance.reserved_on);
    if task.claimed_on > 0 { task.claimed_on } else { reserved_on }
}

/// The worker that a pending task goes to if it can; 0 if there is none.
pub fn expected_on(task: &Task) -> u64 {
    match held_on(task) {
        0 => task.instance.as_ref().map_or(0, |it| it.follows_on),
        worker => worker,
    }
}

/// An affinity, and where its job's tasks are.
pub struct Near<'a> {
    /// The affinity or anti-affinity to evaluate.
    pub rule: &'a Affinity,
    /// The ids of the workers with an attempt of the job, and for an anti-affinity also those with a hold.
    pub workers: BTreeSet<u64>,
    /// Their values of the rule's label.
    values: BTreeSet<String>,
}

impl<'a> Near<'a> {
    /// `located` has the worker of each task of the job, and whether the task has an attempt there or only a hold. A hold
    /// repels, but does not attract.
    pub fn new<'w>(
        rule: &'a Affinity,
        located: impl Iterator<Item = (u64, bool)>,
        worker: impl Fn(u64) -> Option<&'w Worker>,
    ) -> Self {
        let counted = located.filter(|(_, is_assigned)| *is_assigned || rule.is_anti);
        let workers: BTreeSet<u64> = counted.map(|(worker, _)| worker).collect();
        let mut values = BTreeSet::new();
        if !rule.by.is_empty() {
            values.extend(workers.iter().filter_map(|id| label(worker(*id)?, &rule.by)));
        }
        let values = values.into_iter().map(String::from).collect();
        Self { rule, workers, values }
    }

    /// Whether a worker is near the job's tasks, by id or by the rule's label; an anti-affinity inverts this.
    pub fn is_satisfied(&self, worker: &Worker) -> bool {
        let is_near = match &*self.rule.by {
            "" => self.workers.contains(&worker.id),
            by => label(worker, by).is_some_and(|value| self.values.contains(value)),
        };
        is_near != self.rule.is_anti
    }
}

/// The required affinities of a task of `own_job` to other jobs. `workers` are sorted by id.
pub(crate) fn required_neighbours<'a>(
    rows: &impl Read,
    task: &'a Task,
    own_job: &str,
    workers: &[Worker],
) -> Result<Vec<Near<'a>>, Fault> {
    let worker = |id| workers.binary_search_by_key(&id, |worker| worker.id).ok().map(|at| &workers[at]);
    let locate = |task: &Task| task::current(task).map_or((held_on(task), false), |attempt| (attempt.worker, true));
    let mut all = Vec::new();
    for rule in of(task).affinities.iter().filter(|rule| rule.is_required()) {
        let name = namespace::qualify(namespace::of(own_job), &rule.job);
        if name != own_job {
            all.push(Near::new(rule, job::live_tasks(rows, &name)?.iter().map(locate), worker));
        }
    }
    Ok(all)
}

/// A rule that excludes a worker.
pub enum Violation<'a> {
    /// The task names this other worker.
    Named(u64),
    /// The worker's labels do not satisfy this constraint.
    Constraint(&'a LabelMatch),
}

/// The text follows "is".
impl fmt::Display for Violation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(id) => f.write_str(&frozen::task::not_the_named_worker(id)),
            Self::Constraint(rule) => f.write_str(&frozen::task::excluded_by_constraint(rule)),
        }
    }
}

/// The first rule that excludes a worker, whatever runs on it.
pub fn violated<'a>(task: &'a Task, worker: &Worker) -> Option<Violation<'a>> {
    let Scheduling { worker: named, constraints, .. } = of(task);
    if ![0, worker.id].contains(named) {
        return Some(Violation::Named(*named));
    }
    constraints.iter().find(|rule| !rule.matches(worker)).map(Violation::Constraint)
}

/// The variables that name an attempt's units, such as `CAIRN_RESOURCE_GPU=0,2`.
pub(crate) fn variables(task: &Task) -> Vec<EnvVar> {
    let variable = |Units { name, numbers }: &Units| EnvVar {
        name: format!("CAIRN_RESOURCE_{}", name.to_ascii_uppercase().replace('-', "_")),
        value: numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(","),
    };
    task::current(task).iter().flat_map(|attempt| &attempt.units).map(variable).collect()
}
