//! The scheduler: assigns tasks to workers. The plan is a pure function of the state, the same on every member.
//!
//! Pending tasks are served by priority, then by their namespaces' shares, then by age. A task gets the worker with the
//! best score. If none has room it may claim one, by preemption or against starvation. A task that fits
//! nowhere does not hold up those behind it.
//!
//! | file | owns |
//! |---|---|
//! | `fit` | why a worker cannot take a task |
//! | `rank` | the score of a worker for a task, and the tasks of other jobs that it depends on |
//! | `spread` | how many instances of a service each worker and zone has |
//! | `victims` | which attempts must end so that a task fits |
//! | `scene` | these decisions by a scan of all workers, for questions and for updates of services |
//! | `explain` | the answers to `task why` and to the plan of a job's steps |
//! | `leader` | the leader's copy of workers and tasks, which follows the state's changes |
//! | `leader/round` | one round: assignments, groups and claims |
//! | `leader/index`, `leader/tree` | the best worker without a scan |
//! | `leader/queue` | the order of pending tasks, and which are worth another try |

mod explain;
mod fit;
mod leader;
mod rank;
mod scene;
mod spread;
mod victims;

use std::collections::BTreeMap;

pub use cairn_model::features::{LIMITS, VM};
use cairn_model::limits::ASSIGN_TASKS_MAX;
use cairn_model::proto::v1::assign_tasks::Assignment;
use cairn_model::proto::v1::{Task, Worker};
use cairn_model::time::ClusterTime;

pub use self::explain::{explain_task, plan_steps};
pub use self::fit::{Dimension, Unfit};
pub(crate) use self::fit::{Obstacle, obstacle, permanent_obstacle, summary};
pub use self::leader::Scheduler;
pub(crate) use self::rank::Score;
pub(crate) use self::scene::Scene;

/// Why `worker` cannot take `task` at `now`; `None` if it can. Affinities are not checked.
pub fn unfit(task: &Task, worker: &Worker, now: ClusterTime) -> Option<Unfit> {
    obstacle(task, worker, now).map(Unfit::from)
}

/// For each service, the worker id of each of its instances.
pub type Crowds = BTreeMap<String, Vec<u64>>;

/// Places `tasks` in the order given on `workers` as they are at `now`, at most [`ASSIGN_TASKS_MAX`] of them. It scans
/// all workers for each task, and knows no priorities or groups.
pub fn place(tasks: &[Task], workers: &[Worker], now: ClusterTime) -> Vec<Assignment> {
    place_among(tasks, workers, now, Crowds::new())
}

/// Like [`place`], but takes existing instances into account.
pub fn place_among(tasks: &[Task], workers: &[Worker], now: ClusterTime, crowds: Crowds) -> Vec<Assignment> {
    let mut workers = workers.to_vec();
    workers.sort_by_key(|worker| worker.id);
    let mut scene = Scene::new(&workers, now).among(crowds);
    let place = |task: &Task| {
        let id = scene.best(task)?.worker;
        scene.add(task, id);
        Some(assignment(task, scene.worker(id)?))
    };
    tasks.iter().filter_map(place).take(ASSIGN_TASKS_MAX).collect()
}

fn assignment(task: &Task, worker: &Worker) -> Assignment {
    let Task { id, failures, losses, .. } = *task;
    Assignment { task: id, worker: worker.id, epoch: worker.epoch, failures, losses, group: 0 }
}

/// Returns the reasons why no worker can take `task` at `now`, each with its number of workers. Reports the smallest
/// shortage of each resource. Empty if a worker can take the task, or if there are no workers.
pub fn explain(task: &Task, workers: &[Worker], now: ClusterTime) -> Vec<(usize, Unfit)> {
    let reasons = fit::tally(workers.iter().map(|worker| obstacle(task, worker, now)));
    reasons.into_iter().map(|(count, reason)| (count, reason.into())).collect()
}

/// Formats [`explain`] as one line.
pub fn explain_text(task: &Task, workers: &[Worker], now: ClusterTime) -> String {
    summary(workers.iter().map(|worker| obstacle(task, worker, now)))
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::exit::Reason;
    use cairn_model::proto::v1::{Attempt, Exit, Resources, TaskSpec, WorkerStatus};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn resources(cpu_milli: u64, mebibytes: u64) -> Resources {
        Resources { cpu_milli, memory_bytes: mebibytes * MIB, disk_bytes: 0 }
    }

    fn worker(id: u64, capacity: Resources) -> Worker {
        let features = vec!["linux".into()];
        Worker {
            id,
            capacity: Some(capacity),
            status: WorkerStatus::Online.into(),
            features,
            epoch: 1,
            ..Worker::default()
        }
    }

    fn task(id: u64, wanted: Resources) -> Task {
        Task { id, spec: Some(TaskSpec { resources: Some(wanted), ..TaskSpec::default() }), ..Task::default() }
    }

    fn placed(tasks: &[Task], workers: &[Worker]) -> Vec<(u64, u64)> {
        place(tasks, workers, ClusterTime(0)).iter().map(|a| (a.task, a.worker)).collect()
    }

    #[test]
    fn tasks_spread_and_ties_go_to_the_lower_id() {
        let workers = [worker(1, resources(1000, 100)), worker(2, resources(1000, 100))];
        let tasks: Vec<Task> = (1..=5).map(|id| task(id, resources(300, 10))).collect();
        assert_eq!(placed(&tasks, &workers), [(1, 1), (2, 2), (3, 1), (4, 2), (5, 1)]);
    }

    #[test]
    fn a_task_goes_where_it_has_ended_least_often() {
        // The first two workers look least loaded, because their attempts end immediately.
        let workers: Vec<Worker> = (1..=3).map(|id| worker(id, resources(1000, 100))).collect();
        let mut task = task(1, resources(300, 10));
        let mut tried = Vec::new();
        for reason in [Reason::Lost, Reason::Exited, Reason::Drained, Reason::Lost] {
            let on = placed(std::slice::from_ref(&task), &workers)[0].1;
            tried.push(on);
            let exit = Some(Exit { reason: reason.into(), ..Exit::default() });
            task.attempts.push(Attempt { worker: on, exit, ..Attempt::default() });
        }
        assert_eq!(tried, [1, 2, 3, 3], "a drain says nothing of the worker");
    }

    #[test]
    fn what_does_not_fit_does_not_hold_up_what_does() {
        let workers = [worker(1, resources(1000, 100))];
        let tasks = [task(1, resources(800, 10)), task(2, resources(300, 10)), task(3, resources(200, 90))];
        assert_eq!(placed(&tasks, &workers), [(1, 1), (3, 1)]);
    }

    #[test]
    fn reasons_are_counted_and_the_smallest_shortage_is_named() {
        let mut draining = worker(3, resources(4000, 4000));
        draining.set_status(WorkerStatus::Draining);
        let workers = [worker(1, resources(700, 4000)), worker(2, resources(500, 4000)), draining];
        let text = |task: &Task| explain_text(task, &workers, ClusterTime(0));
        assert_eq!(text(&task(1, resources(1000, 10))), "2 workers: cpu short by 300m; 1 worker: draining");
        assert_eq!(text(&task(1, resources(600, 10))), "", "one can take it");
        let mut picky = task(1, resources(1, 1));
        picky.spec.get_or_insert_default().features = vec!["gpu".into()];
        assert_eq!(text(&picky), "2 workers: without gpu; 1 worker: draining");
        assert_eq!(explain_text(&picky, &[], ClusterTime(0)), "there are no workers");
        let late = explain_text(&task(1, resources(1, 1)), &workers[..1], ClusterTime(60_000));
        assert_eq!(late, "1 worker: offline", "its lease has ended");
    }
}
