//! One example for each promise of docs/reference/scheduling.md.

use cairn_model::limits::STARVING_AFTER;
use cairn_model::proto::v1::scheduling::Strategy;
use cairn_model::proto::v1::{Affinity, Group, LabelMatch, Preference, Service, TaskPhase};
use cairn_state::event;

use super::*;

/// Workers with one CPU each, and these labels.
fn cluster(labels: &[&str]) -> World {
    let mut world = World::new(labels.len() as u64);
    for (id, labels) in (1..).zip(labels) {
        world.register(id, cpu(1_000), &labels.split_whitespace().map(String::from).collect::<Vec<_>>(), 0);
    }
    world
}

fn priority(priority: i32) -> Scheduling {
    Scheduling { priority, ..Scheduling::default() }
}

fn victims(world: &World) -> Vec<u64> {
    world.live().iter().filter(|task| task.preempted_by > 0).map(|task| task.id).collect()
}

fn places(world: &mut World, count: usize, rules: &Scheduling) -> Vec<u64> {
    let tasks: Vec<u64> = (0..count).map(|_| world.submit(400, rules.clone())).collect();
    world.schedule();
    tasks.into_iter().map(|id| world.place(id)).collect()
}

#[test]
fn each_strategy_has_its_order() {
    let of = |strategy: Strategy| {
        let mut world = cluster(&["cost=2", "cost=0.5", "cost=1"]);
        world.submit(100, Scheduling { worker: 3, ..Scheduling::default() });
        world.submit(10, Scheduling { worker: 1, ..Scheduling::default() });
        places(&mut world, 4, &Scheduling { strategy: strategy.into(), ..Scheduling::default() })
    };
    assert_eq!(of(Strategy::Spread), [2, 1, 3, 2]);
    assert_eq!(of(Strategy::Pack), [3, 3, 1, 1]);
    assert_eq!(of(Strategy::RoundRobin), [2, 3, 1, 2]);
    assert_eq!(of(Strategy::Cheapest), [2, 2, 3, 3]);
}

#[test]
fn a_constraint_excludes_and_a_preference_attracts() {
    let zone = |values: &[&str], is_negated| LabelMatch {
        label: "zone".into(),
        values: values.iter().map(|it| (*it).into()).collect(),
        is_negated,
    };
    let of = |rules| places(&mut cluster(&["zone=a", "zone=b", "zone=c", ""]), 5, &rules);
    assert_eq!(of(Scheduling { constraints: vec![zone(&["b", "c"], false)], ..priority(0) }), [2, 3, 2, 3, 0]);
    assert_eq!(of(Scheduling { constraints: vec![zone(&["a", "c"], true)], ..priority(0) }), [2, 4, 2, 4, 0]);
    let preferences = vec![Preference { condition: Some(zone(&["c"], false)), weight: 1 }];
    assert_eq!(of(Scheduling { preferences, ..priority(0) }), [3, 3, 1, 2, 4]);
}

#[test]
fn affinities_count_by_worker_or_by_label() {
    let of = |by: &str, is_anti, weight| {
        let mut world = cluster(&["zone=a", "zone=b", "zone=b"]);
        world.put_service(
            "db",
            Service { count: 1, ..Service::default() },
            cpu(1),
            Scheduling { worker: 2, ..priority(0) },
        );
        world.control();
        let affinities = vec![Affinity { job: "db".into(), by: by.into(), is_anti, weight }];
        places(&mut world, 3, &Scheduling { affinities, ..priority(0) })
    };
    assert_eq!(of("", false, 0), [2, 2, 0]);
    assert_eq!(of("", false, 10), [2, 2, 1]);
    assert_eq!(of("zone", false, 0), [3, 2, 3]);
    assert_eq!(of("zone", true, 0), [1, 1, 0]);
    assert_eq!(of("", true, 10), [1, 3, 1]);
}

#[test]
fn a_group_takes_no_room_until_all_of_it_fits() {
    let mut world = cluster(&["", ""]);
    let other = world.submit(700, priority(0));
    let rules = Scheduling { group: Some(Group { name: "ring".into(), size: 2 }), ..priority(0) };
    let first = world.submit(600, rules.clone());
    world.schedule();
    assert_eq!(world.place(first), 0, "the group is not complete");
    let second = world.submit(600, rules);
    world.schedule();
    assert_eq!([first, second].map(|id| world.place(id)), [0, 0]);
    world.report(other, Some((Reason::Exited, 0)));
    world.schedule();
    assert_eq!([first, second].map(|id| world.place(id)), [1, 2]);
}

#[test]
fn the_lowest_victims_are_chosen_and_of_those_the_fewest() {
    let mut world = cluster(&["", "", ""]);
    let mut on = |worker, cpu_milli, level| world.submit(cpu_milli, Scheduling { worker, ..priority(level) });
    let _higher = on(1, 1_000, 2);
    let _many = [on(2, 250, 1), on(2, 250, 1), on(2, 250, 1), on(2, 250, 1)];
    let [_, large, _] = [on(3, 200, 1), on(3, 600, 1), on(3, 200, 1)];
    world.schedule();
    let urgent = world.submit(500, priority(5));
    world.schedule();
    assert_eq!((victims(&world), world.place(urgent)), (vec![large], 0), "it waits until its victim has ended");
    let late = world.submit(100, Scheduling { worker: 3, ..priority(1) });
    world.report(large, Some((Reason::Stopped, 0)));
    world.schedule();
    assert_eq!([urgent, large, late].map(|id| world.place(id)), [3, 0, 3]);
    let victim = world.task(large);
    assert_eq!((victim.phase(), victim.failures, victim.losses), (TaskPhase::Pending, 0, 0));
}

#[test]
fn nothing_is_preempted_for_a_task_that_would_not_fit() {
    let mut world = cluster(&[""]);
    let no_rerun = Some(TaskOptions { no_rerun: true, ..TaskOptions::default() });
    world.try_submit("default", cpu(300), no_rerun).unwrap();
    let step = v1::JobStep {
        task: Some(spec(cpu(300))),
        options: Some(TaskOptions { volumes: vec!["data".into()], ..TaskOptions::default() }),
        ..v1::JobStep::default()
    };
    let service = Some(Service { count: 1, ..Service::default() });
    let spec = Some(v1::JobSpec { name: "db".into(), steps: vec![step], service, ..v1::JobSpec::default() });
    world.apply(Kind::PutJob(v1::PutJob { spec, ..Default::default() }));
    world.control();
    let low = world.submit(400, priority(0));
    world.schedule();
    assert_eq!(world.worker(1).used, Some(cpu(1_000)));
    world.submit(500, priority(9));
    world.schedule();
    assert!(victims(&world).is_empty(), "neither the holder of the volume nor the task without reruns may go");
    world.submit(400, priority(9));
    world.schedule();
    assert_eq!(victims(&world), [low]);
}

#[test]
fn a_task_does_not_preempt_what_its_affinity_requires() {
    let mut world = cluster(&[""]);
    world.put_service("cache", Service { count: 1, ..Service::default() }, cpu(600), priority(-5));
    world.control();
    let other = world.submit(400, priority(-1));
    world.schedule();
    let near = Scheduling { affinities: vec![Affinity { job: "cache".into(), ..Affinity::default() }], ..priority(9) };
    world.submit(500, near.clone());
    world.schedule();
    assert!(victims(&world).is_empty());
    world.submit(400, near);
    world.schedule();
    assert_eq!(victims(&world), [other]);
}

#[test]
fn an_instance_that_restarts_in_its_held_room_becomes_a_victim() {
    let mut world = cluster(&[""]);
    world.put_service("db", Service { count: 1, ..Service::default() }, cpu(600), priority(-1));
    world.control();
    world.schedule();
    let instance = world.live()[0].id;
    world.report(instance, Some((Reason::Exited, 1)));
    world.submit(500, priority(0));
    world.wait(5_000, 0);
    world.schedule();
    assert_eq!(victims(&world), [instance]);
}

#[test]
fn a_large_task_is_not_overtaken_forever() {
    let mut world = cluster(&[""]);
    let first = world.submit(500, priority(0));
    let large = world.submit(1_000, priority(0));
    let small = [(); 3].map(|()| world.submit(500, priority(0)));
    world.schedule();
    world.report(first, Some((Reason::Exited, 0)));
    world.schedule();
    assert_eq!([large, small[0], small[1]].map(|id| world.place(id)), [0, 1, 1]);
    world.wait(STARVING_AFTER.as_millis() as u64, 0);
    world.schedule();
    for id in &small[..2] {
        world.report(*id, Some((Reason::Exited, 0)));
        world.schedule();
    }
    assert_eq!([large, small[2]].map(|id| world.place(id)), [1, 0]);
}

#[test]
fn a_round_with_many_assignments_keeps_only_the_newest_events_of_a_job() {
    let mut world = cluster(&[""]);
    world.put_service("web", Service { count: 150, ..Service::default() }, cpu(1), priority(0));
    world.control();
    world.schedule();
    let asked = v1::ListEvents { job: "web".into(), limit: 1_000, ..v1::ListEvents::default() };
    let (head, rows) = world.state.reader().view().unwrap();
    let numbers: Vec<u64> = event::list(&rows, &asked).unwrap().events.iter().map(|it| it.number).collect();
    assert_eq!((numbers.len(), numbers.last()), (cairn_model::limits::JOB_EVENTS_KEPT, Some(&head.events)));
}

#[test]
fn namespaces_take_turns() {
    let mut world = cluster(&[""]);
    let tasks = ["early", "late"].map(|name| {
        world.create_namespace(name, None);
        [(); 10].map(|()| world.try_submit(name, cpu(100), None).unwrap())
    });
    world.schedule();
    assert_eq!(tasks.map(|ids| ids.iter().filter(|id| world.place(**id) > 0).count()), [5, 5]);
}

#[test]
fn each_attempt_has_units_of_its_own() {
    let mut world = World::new(1);
    world.register(1, cpu(1_000), &[], 3);
    let tasks = [1, 1, 1, 2].map(|count| world.submit(1, Scheduling { resources: gpus(count), ..priority(0) }));
    world.schedule();
    assert_eq!(world.place(tasks[3]), 0);
    [tasks[0], tasks[2]].into_iter().for_each(|id| world.report(id, Some((Reason::Exited, 0))));
    world.schedule();
    assert_eq!(world.task(tasks[3]).attempts[0].units[0].numbers, [0, 2]);
}

#[test]
fn services_are_decided_one_at_a_time_while_many_renewals_are_late() {
    let mut world = cluster(&[""; cairn_model::limits::LATE_WORKERS_MIN]);
    let mut decided_after = |millis: u64| {
        world.time += millis;
        for name in ["a", "b", "c"] {
            let service = Service { count: 1, ..Service::default() };
            world.put_service(&format!("{name}{}", world.time), service, cpu(1), priority(0));
        }
        let before = world.live().len();
        world.control();
        (world.services.is_overloaded, world.live().len() - before)
    };
    assert_eq!(decided_after(2_600), (false, 3), "the renewals are only due");
    assert_eq!(decided_after(1_000), (true, 1));
    assert_eq!(decided_after(3_000), (false, 5), "silent workers hold nothing up");
}

#[test]
fn a_plan_has_the_later_steps_in_the_room_that_the_earlier_ones_leave() {
    let world = cluster(&[""]);
    let step = |name: &str, cpu_milli, after: &[&str]| v1::JobStep {
        name: name.into(),
        task: Some(spec(cpu(cpu_milli))),
        after: after.iter().map(ToString::to_string).collect(),
        ..v1::JobStep::default()
    };
    let steps = vec![step("huge", 9_000, &["second"]), step("first", 1_000, &[]), step("second", 1_000, &["first"])];
    let (head, rows) = world.state.reader().view().unwrap();
    let job = v1::JobSpec { name: "j".into(), steps, ..v1::JobSpec::default() };
    let plan = crate::scheduler::plan_steps(&head, &rows, &job).unwrap();
    let placed: Vec<_> = plan.iter().map(|task| (&*task.name, task.choice.is_some())).collect();
    assert_eq!(placed, [("j/first", true), ("j/second", true), ("j/huge", false)]);
}

#[test]
fn a_suspect_gets_a_task_only_if_no_other_worker_has_room() {
    for peer in [v1::suspicion::Peer::Worker(1), v1::suspicion::Peer::Server(1)] {
        let mut world = cluster(&["", ""]);
        let suspect = |world: &mut World, is_suspect| {
            let suspicion = v1::Suspicion { peer: Some(peer), is_suspect, renewed_ms: world.time, last_index: 0 };
            world.apply(Kind::SetSuspicions(v1::SetSuspicions { suspicions: vec![suspicion] }));
        };
        world.schedule();
        suspect(&mut world, true);
        assert_eq!(places(&mut world, 3, &Scheduling::default()), [2, 2, 1]);
        suspect(&mut world, false);
        let small = world.submit(100, Scheduling::default());
        world.schedule();
        assert_eq!(world.place(small), 1);
    }
}
