//! Random clusters and histories. The leader's scheduler, with its indexes and its memory, is compared with a scan of all
//! workers and with a scheduler that has just started. The rules are checked without the scheduler's code.

use cairn_model::limits::WORKER_LEASE;
use cairn_model::proto::v1::{Affinity, Group, LabelMatch, Preference, Quota, Service, TaskPhase, WorkerStatus};
use cairn_state::{namespace, scheduling};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::scheduler::Scene;

const WORKERS: u64 = 12;
const NAMESPACES: [&str; 3] = ["default", "free", "limited"];
const QUOTA_CPU: u64 = 1_500;
const JOBS: [&str; 2] = ["db", "web"];

#[derive(Clone, Debug)]
struct Machine {
    capacity: Resources,
    labels: Vec<String>,
    gpus: u32,
}

#[derive(Clone, Debug)]
enum Step {
    Register {
        worker: u64,
        machine: Machine,
    },
    Drain {
        worker: u64,
        is_undone: bool,
    },
    Wait {
        millis: u64,
        silent: u64,
    },
    Submit {
        namespace: &'static str,
        wanted: Resources,
        rules: Scheduling,
        copies: u32,
    },
    Put {
        name: &'static str,
        count: u32,
        is_spread: bool,
        wanted: Resources,
        rules: Scheduling,
    },
    Stop {
        at: usize,
    },
    End {
        at: usize,
        code: i32,
    },
    /// Each attempt that was asked to end does.
    Obey,
    /// A round of the scheduler, whose command is applied at once, after the next step, or never.
    Round {
        is_thorough: bool,
        fate: Fate,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Applied,
    Late,
    Lost,
}

fn one_of<T: Clone + std::fmt::Debug + 'static>(values: &[T]) -> impl Strategy<Value = T> + use<T> {
    prop::sample::select(values.to_vec())
}

fn resources(cpus: &[u64], memories: &[u64]) -> impl Strategy<Value = Resources> + use<> {
    (one_of(cpus), one_of(memories))
        .prop_map(|(cpu_milli, memory)| Resources { memory_bytes: memory << 20, ..cpu(cpu_milli) })
}

fn machine() -> impl Strategy<Value = Machine> {
    let labels = (one_of(&["zone=a", "zone=b", "zone=c", "bare"]), one_of(&["cost=1", "cost=0.5", "cost=x", "free"]));
    (resources(&[500, 1_000, 1_000, 2_000], &[512, 1_024]), labels, one_of(&[0, 0, 2, 4]))
        .prop_map(|(capacity, (zone, cost), gpus)| Machine { capacity, labels: vec![zone.into(), cost.into()], gpus })
}

fn rarely<S: Strategy>(strategy: S) -> impl Strategy<Value = Vec<S::Value>> {
    prop::option::weighted(0.2, strategy).prop_map(Vec::from_iter)
}

fn rules() -> impl Strategy<Value = Scheduling> {
    let zones = || {
        (prop::sample::subsequence(vec!["a", "b", "c"], 1..=2), any::<bool>()).prop_map(|(values, is_negated)| {
            LabelMatch { label: "zone".into(), values: values.into_iter().map(String::from).collect(), is_negated }
        })
    };
    let preference =
        (zones(), one_of(&[-10, 5, 10])).prop_map(|(it, weight)| Preference { condition: Some(it), weight });
    let affinity = (one_of(&JOBS), one_of(&["", "zone"]), any::<bool>(), one_of(&[0, 10]))
        .prop_map(|(job, by, is_anti, weight)| Affinity { job: job.into(), by: by.into(), is_anti, weight });
    let named = prop_oneof![9 => Just(0), 1 => 1..=WORKERS];
    let lists = (rarely(zones()), rarely(preference), rarely(affinity));
    (0..4, one_of(&[-1, 0, 0, 0, 1, 2]), named, lists, one_of(&[0, 0, 0, 0, 1, 2]), prop::bool::weighted(0.15))
        .prop_map(|(strategy, priority, worker, (constraints, preferences, affinities), gpu_count, is_group)| {
            Scheduling {
                strategy,
                priority,
                worker,
                constraints,
                preferences,
                affinities,
                resources: gpus(gpu_count),
                group: is_group.then(|| Group { name: "group".into(), size: 0 }),
            }
        })
}

fn step() -> impl Strategy<Value = Step> {
    let wanted = || resources(&[0, 100, 250, 250, 500, 900], &[0, 64, 300, 500]);
    let fate = one_of(&[Fate::Applied, Fate::Applied, Fate::Applied, Fate::Late, Fate::Lost]);
    prop_oneof![
        2 => (1..=WORKERS, machine()).prop_map(|(worker, machine)| Step::Register { worker, machine }),
        1 => (1..=WORKERS, any::<bool>()).prop_map(|(worker, is_undone)| Step::Drain { worker, is_undone }),
        2 => (one_of(&[300, 12_000, 31_000]), 0..2 * WORKERS).prop_map(|(millis, silent)| Step::Wait { millis, silent }),
        8 => (one_of(&NAMESPACES), wanted(), rules(), 1..6u32)
            .prop_map(|(namespace, wanted, rules, copies)| Step::Submit { namespace, wanted, rules, copies }),
        2 => (one_of(&JOBS), 1..8u32, any::<bool>(), wanted(), rules())
            .prop_map(|(name, count, is_spread, wanted, rules)| Step::Put { name, count, is_spread, wanted, rules }),
        1 => (0..1_000usize).prop_map(|at| Step::Stop { at }),
        4 => (0..1_000usize, 0..2).prop_map(|(at, code)| Step::End { at, code }),
        2 => Just(Step::Obey),
        12 => (any::<bool>(), fate).prop_map(|(is_thorough, fate)| Step::Round { is_thorough, fate }),
    ]
}

impl World {
    fn perform(&mut self, step: Step) {
        let pick = |tasks: Vec<Task>, at: usize| tasks.get(at % tasks.len().max(1)).map(|task| task.id);
        let assigned = || self.live().into_iter().filter(|task| task::current(task).is_some()).collect::<Vec<_>>();
        match step {
            Step::Register { worker, machine } => {
                self.register(worker, machine.capacity, &machine.labels, machine.gpus)
            }
            Step::Drain { worker, is_undone } => {
                let status = if is_undone { WorkerStatus::Online } else { WorkerStatus::Draining }.into();
                self.apply(Kind::SetWorkerStatus(v1::SetWorkerStatus {
                    worker,
                    status,
                    wish: true,
                    ..Default::default()
                }));
            }
            Step::Wait { millis, silent } => self.wait(millis, silent),
            Step::Submit { namespace, wanted, mut rules, copies } => {
                rules
                    .group
                    .iter_mut()
                    .for_each(|group| *group = Group { name: format!("g{}", self.named), size: copies });
                (0..copies).for_each(|_| _ = self.try_submit(namespace, wanted, options(rules.clone())));
            }
            Step::Put { name, count, is_spread, wanted, rules } => {
                let spread = if is_spread { "zone".into() } else { String::new() };
                self.put_service(name, Service { count, spread, ..Service::default() }, wanted, rules);
            }
            Step::Stop { at } => _ = pick(self.live(), at).map(|id| self.apply(Kind::StopTask(v1::StopTask { id }))),
            Step::End { at, code } => _ = pick(assigned(), at).map(|id| self.report(id, Some((Reason::Exited, code)))),
            Step::Obey => {
                for task in assigned() {
                    self.report(task.id, task::is_ending(&task).then_some((Reason::Stopped, 0)));
                }
            }
            Step::Round { .. } => unreachable!("the caller runs rounds"),
        }
    }

    /// Each decision of a plan is that of a scan of all workers.
    fn check_against_scan(&self, plan: &AssignTasks) {
        let (head, rows) = self.state.reader().view().unwrap();
        let workers = self.workers();
        let mut scene = Scene::new(&workers, ClusterTime(head.cluster_time_ms));
        // A plan does not say in which order its assignments and its claims were decided.
        if let (Some(group), []) = (plan.claims.first(), &plan.assignments[..])
            && let [claim @ v1::Claim { is_starving: false, .. }] = &group.claims[..]
        {
            let task = self.task(claim.task);
            scene.load(&rows, &task).unwrap();
            assert_eq!(scene.best(&task), None, "task {} preempts although it fits", task.id);
            let found = scene.cheapest_preemption(&rows, &task).unwrap().unwrap();
            let victims: Vec<u64> = found.victims.iter().map(|victim| victim.share.task).collect();
            assert_eq!((claim.worker, claim.victims.iter().map(|it| it.task).collect()), (found.cost.worker, victims));
        }
        for assignment in plan.assignments.iter().filter(|_| plan.claims.is_empty()) {
            let task = self.task(assignment.task);
            scene.load(&rows, &task).unwrap();
            assert_eq!(scene.best(&task).map(|score| score.worker), Some(assignment.worker), "{task:?}");
            scene.add(&task, assignment.worker);
        }
    }

    /// No task that is placed alone waits although a worker could take it.
    fn check_nothing_fits(&self) {
        let (head, rows) = self.state.reader().view().unwrap();
        let workers = self.workers();
        let mut scene = Scene::new(&workers, ClusterTime(head.cluster_time_ms));
        let is_ready = |task: &Task| task.phase() == TaskPhase::Pending && task.not_before_ms <= head.cluster_time_ms;
        for task in self.live().iter().filter(|it| is_ready(it) && it.job.is_empty() && scheduling::group(it).is_none())
        {
            scene.load(&rows, task).unwrap();
            assert_eq!(scene.best(task), None, "{task:?}");
        }
    }

    /// Applies a plan, and checks the attempts and the victims that it has made.
    fn apply_checked(&mut self, plan: AssignTasks) -> u64 {
        let (before, workers) = (self.live(), self.workers());
        let reply::Kind::AssignTasks(reply) = self.apply(Kind::AssignTasks(plan)) else { panic!("a plan was refused") };
        let after = self.live();
        for (old, task) in before.iter().zip(&after) {
            if old.preempted_by != task.preempted_by {
                assert!(scheduling::priority(task) < scheduling::priority(&self.task(task.preempted_by)), "{task:?}");
            }
            let Some(attempt) = task::current(task).filter(|_| task::current(old).is_none()) else { continue };
            let worker = workers.iter().find(|worker| worker.id == attempt.worker).unwrap();
            assert_eq!(worker.status(), WorkerStatus::Online);
            assert!(self.time - worker.renewed_ms < WORKER_LEASE.as_millis() as u64, "{worker:?} has no lease");
            check_rules(task, worker, &after);
            let group = scheduling::group(old).filter(|group| group.size > 0);
            let members = after.iter().filter(|other| group.is_some() && scheduling::of(other).group.as_ref() == group);
            assert!(members.clone().all(|other| task::current(other).is_some()), "a part of {group:?} was assigned");
            assert_eq!(members.count() as u32, group.map_or(0, |group| group.size));
        }
        reply.assigned
    }
}

/// A new attempt is on a worker that its rules allow, and that has room for it beside the others.
fn check_rules(task: &Task, worker: &Worker, tasks: &[Task]) {
    let rules = scheduling::of(task);
    assert!([0, worker.id].contains(&rules.worker));
    for LabelMatch { label, values, is_negated } in &rules.constraints {
        assert_ne!(values.iter().any(|value| worker.features.contains(&format!("{label}={value}"))), *is_negated);
    }
    let here: Vec<&Task> =
        tasks.iter().filter(|it| task::current(it).is_some_and(|it| it.worker == worker.id)).collect();
    // A worker may have shrunk below what it runs.
    for amount in [|it: Resources| it.cpu_milli, |it: Resources| it.memory_bytes] {
        let used: u64 = here.iter().map(|task| amount(task::wanted(task))).sum();
        assert!(amount(task::wanted(task)) == 0 || used <= amount(worker.capacity.unwrap()), "{worker:?} runs {used}");
    }
    let units =
        |task: &&Task| task::current(task).unwrap().units.iter().flat_map(|it| it.numbers.clone()).collect::<Vec<_>>();
    let (own, all) = (units(&task), here.iter().flat_map(units).collect::<Vec<_>>());
    assert_eq!(own.len() as u32, rules.resources.iter().map(|it| it.count).sum::<u32>());
    let has = worker.counted.first().map_or(0, |it| it.count);
    assert!(own.iter().all(|unit| *unit < has && all.iter().filter(|other| *other == unit).count() == 1), "{all:?}");
    for rule in rules.affinities.iter().filter(|rule| rule.weight == 0 && rule.by.is_empty() && rule.is_anti) {
        let token = |task: &Task| task::current(task).unwrap().token;
        let job = namespace::qualify(namespace::of_task(task), &rule.job);
        assert!(!here.iter().any(|other| other.job == job && token(other) < token(task)), "{task:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_plan_is_that_of_a_scan_and_of_a_new_leader(machines in vec(machine(), 1..=WORKERS as usize), steps in vec(step(), 1..70)) {
        let mut world = World::new(WORKERS);
        world.create_namespace("free", None);
        world.create_namespace("limited", Some(Quota { cpu_milli: Some(QUOTA_CPU), ..Quota::default() }));
        (1..).zip(machines).for_each(|(worker, machine)| world.perform(Step::Register { worker, machine }));
        let (mut late, mut planned_at) = (None, 0);
        for step in steps {
            let Step::Round { is_thorough, fate } = step else {
                world.perform(step);
                world.control();
                late.take().map(|plan| world.apply_checked(plan));
                continue;
            };
            // The leader makes a thorough round in each control period.
            let is_thorough = is_thorough | (std::mem::replace(&mut planned_at, world.time) != world.time);
            let plan = world.plan(is_thorough);
            let (head, rows) = world.state.reader().view().unwrap();
            prop_assert_eq!(&plan, &Scheduler::default().plan(&head, &rows, is_thorough).unwrap());
            let Some(plan) = plan else {
                world.check_nothing_fits();
                continue;
            };
            world.check_against_scan(&plan);
            match fate {
                Fate::Applied => prop_assert_eq!(plan.assignments.len() as u64, world.apply_checked(plan)),
                Fate::Late => late = Some(plan),
                Fate::Lost => {}
            }
            let limited = world.live().into_iter().filter(|task| namespace::of_task(task) == "limited");
            prop_assert!(limited.map(|task| task::wanted(&task).cpu_milli).sum::<u64>() <= QUOTA_CPU);
        }
        world.schedule();
        world.check_nothing_fits();
    }
}
