//! Single incidents, where the expectation is more exact than the oracle's.

use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::departure::State;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, JobSpec, Task, TaskPhase};
use cairn_state::{job, service, task, volume, worker};

use crate::World;
use crate::incident::service::{DEADLINE_MS, Kind, NAME, Quality, Release, Room};
use crate::incident::{Action, Moment};

impl World {
    pub(super) fn put_other(&mut self, spec: JobSpec) {
        self.cluster.request(Command::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() })).unwrap();
    }

    pub(super) fn task(&self, name: &str) -> Task {
        task::find_name(&self.cluster.view().1, name).unwrap().unwrap()
    }

    fn tasks(&self) -> Vec<u64> {
        self.serving().into_keys().collect()
    }
}

/// Another service, of one instance.
pub(super) fn other(kind: Kind, name: &str) -> JobSpec {
    let mut spec =
        JobSpec { name: name.into(), ..kind.spec(Release { number: 0, quality: Quality::Sound, canary: 0 }, 1) };
    spec.service.iter_mut().for_each(|service| service.update = None);
    spec.steps[0].task.iter_mut().for_each(|task| task.env.clear());
    spec.steps[0].options.iter_mut().for_each(|options| options.templates.clear());
    spec
}

#[test]
fn scaling_evicts_no_release() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    for count in (1..=2).cycle().take(30) {
        it.scale(count).unwrap();
        it.settle();
    }
    it.perform(Action::Revert).unwrap();
    it.conclude();
    assert_eq!((it.intent.release.unwrap().number, it.tasks().len()), (1, 2));
    assert!(job::get(&it.cluster.view().1, NAME).unwrap().versions.len() <= 12);
    assert!(it.perform(Action::Revert).unwrap_err().contains("no earlier good release"));
}

#[test]
fn a_revert_migrates_on_request() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    let revert = v1::RevertJob { name: NAME.into(), migrates: true, ..Default::default() };
    it.cluster.request(Command::RevertJob(revert)).unwrap();
    it.cluster.control();
    assert_eq!(Release::of_task(&it.task("team:web/before")).unwrap().number, 1);
}

#[test]
fn an_update_stays_on_the_replicas_that_live() {
    let mut it = World::at(Kind::Volumes, Room::Ample, Moment::Steady);
    it.act(Action::PowerOff);
    it.wait(10_000);
    let release = Release { number: 9, quality: Quality::Sound, canary: 0 };
    let mut spec = it.kind.spec(release, 3);
    spec.service.iter_mut().flat_map(|service| &mut service.update).for_each(|update| update.parallel = 2);
    it.put_spec(spec).unwrap();
    (it.intent.release, it.parallel) = (Some(release), 2);
    it.settle();
    let job = it.job().0;
    assert_eq!(it.serving().values().map(|process| process.release).collect::<Vec<_>>(), [Some(release); 2]);
    assert_eq!(job.good_version, job.version);
    assert!(job.status.unwrap().halted.contains("is unreachable and has its volume"));
    it.conclude();
}

#[test]
fn a_first_release_halts_at_its_deadline_and_says_why() {
    let mut it = World::without_service(Kind::Plain, Room::Scarce);
    it.intent.count = 4;
    it.put(Quality::Sound, 0);
    it.wait(DEADLINE_MS);
    assert_eq!(it.job().0.status.unwrap_or_default().halted, "");
    it.wait(14_000);
    assert!(
        it.job()
            .0
            .status
            .unwrap()
            .halted
            .ends_with("team:web/3 was not healthy within 40 s: 3 workers: cpu short by 200m")
    );
}

#[test]
fn a_dependency_that_is_briefly_away_restarts_nobody() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    it.put_other(other(Kind::Plain, "team:db"));
    let mut spec = it.job().1;
    spec.steps[0].options.as_mut().unwrap().templates[0].services = vec!["db".into()];
    it.put_spec(spec).unwrap();
    it.wait(120_000);
    let (before, config) = (it.tasks(), it.machines.config);
    let stop = |it: &mut World| {
        it.cluster.request(Command::StopJob(v1::StopJob { name: "team:db".into(), ..Default::default() })).unwrap();
        it.perform(Action::GoodKey).unwrap();
    };
    stop(&mut it);
    it.wait(30_000);
    it.put_other(other(Kind::Plain, "team:db"));
    it.until(|it| job::find(&it.cluster.view().1, "team:db").unwrap().unwrap().published == 1);
    it.machines.config = config;
    it.wait(90_000);
    assert_eq!(it.tasks(), before);
    stop(&mut it);
    it.wait(150_000);
    assert!(it.tasks().iter().all(|task| !before.contains(task)) && it.deviation().is_none());
}

#[test]
fn a_name_means_the_instance_that_serves() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::RollingBack);
    it.settle();
    let (head, rows) = it.cluster.view();
    let found = service::find_live(&head, &rows, "team:web/0").unwrap().unwrap();
    assert!(it.tasks().contains(&found.id) && task::is_ended(&it.task("team:web/0")));
}

#[test]
fn preemption_spares_the_last_instance_of_a_service() {
    let mut it = World::without_service(Kind::Plain, Room::Scarce);
    it.intent.count = 1;
    it.put(Quality::Sound, 0);
    it.settle();
    (0..2).for_each(|_| it.act(Action::QueueTask));
    let before = it.tasks();
    (0..2).for_each(|_| it.act(Action::UrgentTask));
    assert_eq!(it.tasks(), before);
    it.act(Action::UrgentTask);
    assert_eq!(it.tasks(), [] as [u64; 0], "the priority still decides");
}

#[test]
fn a_service_on_all_workers_is_charged_for_those_that_match() {
    let mut it = World::at(Kind::Plain, Room::Scarce, Moment::Steady);
    let mut spec = other(Kind::AllWorkers, "team:edge");
    let put = |it: &mut World, spec| {
        it.cluster.request(Command::PutJob(v1::PutJob { spec: Some(spec), ..Default::default() }))
    };
    assert!(put(&mut it, spec.clone()).unwrap_err().contains("quota"));
    spec.steps[0].task.as_mut().unwrap().features = vec!["zone=a".into()];
    put(&mut it, spec).unwrap();
}

#[test]
fn a_full_worker_is_a_problem_and_gets_no_new_task() {
    let mut it = World::without_service(Kind::Plain, Room::Ample);
    it.machines.all.get_mut(&2).unwrap().is_full = true;
    it.tick();
    it.intent.count = 8;
    it.put(Quality::Sound, 0);
    it.settle();
    assert!(it.deviation().is_none() && it.machines.processes.values().all(|process| process.worker != 2));
    assert!(it.problems().iter().any(|problem| problem.text.starts_with("Worker 2 has a full disk")));
}

#[test]
fn a_hook_that_never_began_hides_no_problem() {
    let mut it = World::without_service(Kind::Plain, Room::Ample);
    it.machines.all.values_mut().for_each(|machine| machine.is_full = true);
    it.put(Quality::Sound, 0);
    it.until(|it| it.job().0.hook > 0);
    it.act(Action::Stop);
    it.put(Quality::Sound, 0);
    it.act(Action::Pause);
    it.wait(20_000);
    assert_eq!(it.causes(), ["Job team:web has 0 of 3 instances healthy: it is paused"]);
}

#[test]
fn a_retired_instance_on_a_dead_worker_hides_no_problem() {
    let mut it = World::without_service(Kind::Plain, Room::Ample);
    it.intent.count = 2;
    it.put(Quality::Sound, 0);
    it.until(|it| it.instances().iter().filter_map(task::current).count() == 2);
    let [first, second] = &it.instances()[..] else { unreachable!() };

    // No version has been good, so nothing takes the first place while the job is paused.
    let pause = v1::ControlJob { name: NAME.into(), verb: v1::control_job::Verb::Pause.into() };
    it.cluster.request(Command::ControlJob(pause)).unwrap();
    it.cluster.request(Command::StopTask(v1::StopTask { id: first.id })).unwrap();
    it.intent.count = 1;
    it.put(Quality::Sound, 0);
    it.machines.power_off(task::current(second).unwrap().worker);
    it.intent.is_paused = true;
    it.wait(60_000);
    assert_eq!(it.causes(), ["Job team:web has 0 of 1 instances healthy: it is paused"]);
}

#[test]
fn a_move_keeps_room_on_both_workers() {
    for is_cancelled in [false, true] {
        let mut it = World::at(Kind::Vm, Room::Scarce, Moment::Steady);
        let source = it.volume(0).home;
        it.order(0, Verb::Move, 4).unwrap();
        (0..3).for_each(|_| it.submit(1));
        it.until(|it| it.volume(0).is_outgoing());
        if is_cancelled {
            it.order(0, Verb::CancelMove, 0).unwrap();
        }
        it.until(|it| it.deviation().is_none());
        assert_eq!(it.volume(0).home, if is_cancelled { source } else { 4 });
        let workers = worker::all(&it.cluster.view().1).unwrap();
        assert!(workers.iter().all(|worker| worker.rollback_reserves.is_empty()));
        assert!(it.order(0, Verb::CancelMove, 0).unwrap_err().contains("no move is under way"));
    }
}

/// A service with two of its volumes on the worker that is returned.
fn two_on_one_worker() -> (World, u64) {
    let mut it = World::at(Kind::Volumes, Room::Ample, Moment::Steady);
    let home = it.volume(0).home;
    it.order(1, Verb::Move, home).unwrap();
    it.wait(40_000);
    assert_eq!((it.volume(1).home, it.deviation()), (home, None));
    (it, home)
}

#[test]
fn a_drain_stops_each_instance_only_for_its_own_move() {
    let (mut it, home) = two_on_one_worker();
    it.drain(home, true);
    while it.deviation().is_some() {
        it.tick();
        assert!(it.tasks().len() >= 2 && it.cluster.now_ms < 600_000);
    }
    let mut homes = [0, 1, 2].map(|place| it.volume(place).home).to_vec();
    homes.sort_unstable();
    homes.dedup();
    assert_eq!(homes.len(), 3, "the replicas are spread again");
}

#[test]
fn a_resume_ends_a_drain_and_its_move() {
    let (mut it, home) = two_on_one_worker();
    it.drain(home, true);
    it.until(|it| it.volume(0).is_outgoing());
    let running = it.tasks();
    it.act(Action::ResumeWorkers);
    it.conclude();
    assert_eq!([0, 1].map(|place| it.volume(place).home), [home; 2]);
    assert!(running.iter().all(|task| it.tasks().contains(task)));
}

#[test]
fn a_failed_move_of_a_drain_is_reported_and_its_instance_runs_again() {
    let mut it = World::at(Kind::Vm, Room::Ample, Moment::Steady);
    let home = it.volume(0).home;
    it.drain(home, true);
    it.until(|it| it.volume(0).is_outgoing());
    it.machines.power_off(it.volume(0).orders[0].to);
    it.wait(120_000);
    let listed = volume::list(&it.cluster.view().1, &|_| true).unwrap().volumes.remove(0);
    assert_eq!((listed.home, listed.departure.unwrap().state(), it.tasks().len()), (home, State::Failed, 1));
    assert!(it.causes()[0].contains("no progress for 60 s"), "{:?}", it.causes());
    it.drain(home, true);
    it.until(|it| it.deviation().is_none());
}

#[test]
fn a_dead_worker_is_drained_and_stays_so() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    it.machines.power_off(2);
    it.wait(20_000);
    it.drain(2, false);
    it.act(Action::PowerOn);
    assert_eq!(worker::find(&it.cluster.view().1, NodeId(2)).unwrap().unwrap().status(), v1::WorkerStatus::Draining);
}

#[test]
fn a_job_borrows_a_volume_where_that_is_and_holds_it_there() {
    let mut it = World::at(Kind::Volumes, Room::Ample, Moment::Steady);
    let mut backup = JobSpec { service: None, ..other(Kind::Volumes, "team:backup") };
    let options = backup.steps[0].options.as_mut().unwrap();
    (options.ports, options.volumes_of) = (Vec::new(), "web/1".into());
    it.order(1, Verb::Move, 5).unwrap();
    it.put_other(backup);
    let id = TaskId(it.cluster.view().0.tasks_submitted);
    let step = move |it: &World| task::find(&it.cluster.view().1, id).unwrap().unwrap();
    it.until(|it| step(it).phase() == TaskPhase::Running);
    assert_eq!((step(&it).attempts[0].worker, it.volume(1).home), (5, 5));
    assert!(it.order(1, Verb::Move, 2).unwrap_err().contains("team:backup"));
    it.cluster.request(Command::StopTask(v1::StopTask { id: id.0 })).unwrap();
    it.tick();
    it.order(1, Verb::Move, 2).unwrap();
    it.conclude();
}

#[test]
fn a_run_that_has_begun_gives_way_to_no_version() {
    let mut it = World::at(Kind::Plain, Room::Scarce, Moment::Steady);
    let step = |name: &str, cpu_milli, after: &[&str]| v1::JobStep {
        name: name.into(),
        task: Some(v1::TaskSpec {
            command: vec!["work".into()],
            resources: Some(v1::Resources { cpu_milli, ..Default::default() }),
            ..Default::default()
        }),
        after: after.iter().map(|it| (*it).into()).collect(),
        ..Default::default()
    };
    let pipe = |cpu_milli| {
        let steps = vec![step("before", 0, &[]), step("work", cpu_milli, &["before"])];
        JobSpec { name: "pipe".into(), overlap: true, steps, ..JobSpec::default() }
    };
    it.put_other(pipe(900));
    it.wait(20_000);
    it.put_other(pipe(800));
    let first = job::get(&it.cluster.view().1, "pipe").unwrap().runs.remove(0);
    assert_eq!((first.steps[0].phase(), first.phase()), (TaskPhase::Succeeded, v1::RunPhase::Running));
}

#[test]
fn a_surplus_instance_makes_room_for_a_place_that_is_empty() {
    let mut it = World::at(Kind::Apart, Room::Ample, Moment::AwaitingPromotion);
    [Action::ScaleUp, Action::PowerOff].into_iter().for_each(|action| it.act(action));
    it.conclude();
}

#[test]
fn an_instance_that_was_lost_gets_the_room_of_its_outdated_replacement() {
    let mut it = World::at(Kind::Apart, Room::Ample, Moment::Migrating);
    [Action::PowerOff, Action::BadKey].into_iter().for_each(|action| it.act(action));
    it.conclude();
}

#[test]
fn the_volumes_of_a_stopped_service_move_only_where_it_can_start() {
    let mut it = World::at(Kind::Volumes, Room::Scarce, Moment::Steady);
    [Action::Stop, Action::DrainWithVolumes].into_iter().for_each(|action| it.act(action));
    it.wait(60_000);
    it.conclude();
}

#[test]
fn a_migration_that_a_stop_has_interrupted_runs_again() {
    let mut it = World::at(Kind::Exclusive, Room::Scarce, Moment::Migrating);
    [Action::PowerOff, Action::Stop].into_iter().for_each(|action| it.act(action));
    it.conclude();
}

#[test]
fn an_update_that_another_has_replaced_still_has_to_prove_itself() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    [Action::PutHanging, Action::Drain, Action::PutSound].into_iter().for_each(|action| it.act(action));
    it.conclude();
}

#[test]
fn a_queued_task_takes_no_room_that_a_rollback_needs() {
    for kind in [Kind::Plain, Kind::Exclusive, Kind::Volumes] {
        let mut it = World::at(kind, Room::Scarce, Moment::Steady);
        it.act(Action::QueueTask);
        it.act(Action::PutCrashing);
        it.until(|it| it.intent.has_rolled_back);
        it.settle();
        assert_eq!(it.tasks().len(), 3, "{kind:?}");
    }
}

#[test]
fn the_watchdog_of_a_node_that_is_not_awaited_brings_no_instance_back() {
    let mut it = World::at(Kind::Volumes, Room::Ample, Moment::Steady);
    let worker = it.volume(0).home;
    it.machines.power_off(worker);
    it.wait(20_000);
    it.cluster.request(Command::ReportAway(v1::ReportAway { worker, life: 1, ..Default::default() })).unwrap();
    assert!(it.task("team:web/0").instance.unwrap().silent);
}

#[test]
fn a_drained_canary_is_not_rolled_back_while_its_successor_waits_for_its_turn() {
    let mut it = World::at(Kind::AllWorkers, Room::Scarce, Moment::AwaitingPromotion);
    for action in [Action::PowerOn, Action::Start, Action::Crash, Action::Crash, Action::Drain] {
        it.act(action);
    }
    it.wait(2 * DEADLINE_MS);
    assert!(!it.intent.has_rolled_back);
    it.conclude();
}

#[test]
fn a_second_bad_key_takes_no_second_instance() {
    let mut it = World::at(Kind::FixedPort, Room::Scarce, Moment::RollingBack);
    [Action::Crash, Action::BadKey, Action::BadKey].into_iter().for_each(|action| it.act(action));
    it.conclude();
}

#[test]
fn a_service_that_takes_the_name_of_a_vm_is_not_tied_to_its_disk() {
    let mut it = World::at(Kind::Vm, Room::Ample, Moment::Steady);
    (it.kind, it.intent.count, it.trust) = (Kind::Plain, 3, crate::Trust::Honest);
    it.put(Quality::Sound, 0);
    it.settle();
    it.act(Action::Crash);
    it.settle();
    assert_eq!(it.deviation(), None);
}

#[test]
fn a_service_that_had_the_proxys_port_first_keeps_it_and_no_other_gets_it() {
    let mut it = World::at(Kind::FixedPort, Room::Ample, Moment::Steady);
    let namespace = v1::change_access::Change::CreateNamespace(v1::Namespace::new("cairn-proxy"));
    it.cluster.request(Command::ChangeAccess(v1::ChangeAccess { change: Some(namespace) })).unwrap();
    let mut proxy = other(Kind::AllWorkers, "cairn-proxy:traefik");
    proxy.steps[0].options = Some(v1::TaskOptions {
        ports: [("http", 80), ("https", 443), ("challenges", 0)]
            .map(|(name, number)| v1::Port { name: name.into(), number })
            .into(),
        templates: vec![v1::Template { name: "traefik.yml".into(), ..Default::default() }],
        proxy: Some(Default::default()),
        ..Default::default()
    });
    it.put_other(proxy);
    it.put_other(other(Kind::FixedPort, "late"));
    it.put(Quality::Sound, 0);
    it.wait(120_000);
    let job = it.job().0;
    assert_eq!((job.good_version, job.published), (job.version, it.intent.count.into()));

    it.cluster.request(Command::StopJob(v1::StopJob { name: NAME.into(), ..Default::default() })).unwrap();
    it.wait(60_000);
    let rows = it.cluster.view().1;
    let published = |name| job::find(&rows, name).unwrap().unwrap().published as usize;
    assert_eq!((published("cairn-proxy:traefik"), published("late")), (worker::of_members(&rows).unwrap().len(), 0));
    assert_eq!(it.cluster.findings(), [""; 0]);
}

#[test]
fn old_versions_that_stay_busy_do_not_starve_a_further_one() {
    const INVOKER: u64 = 100;
    let mut it = World::at(Kind::Deployment, Room::Ample, Moment::Steady);
    let keep = |it: &mut World, called: Vec<u32>| {
        let keep = v1::KeepHost { id: INVOKER, protocol: 1, member: 1, called, ..Default::default() };
        it.cluster.request(Command::KeepHost(keep)).unwrap();
    };
    // Returns the number of versions that then have an instance.
    let pass = |it: &mut World, seconds: u64, are_all_busy: bool| {
        let until_ms = it.cluster.now_ms + seconds * 1_000;
        while it.cluster.now_ms < until_ms {
            let all = it.job().0.deployments.iter().map(|it| it.id).collect();
            keep(it, if are_all_busy { all } else { Vec::new() });
            it.tick();
        }
        let instances = service::instances(&it.cluster.view().1, NAME).unwrap();
        let live = instances.iter().filter(|task| !task::is_ending(task)).flat_map(|task| &task.instance);
        std::collections::BTreeSet::from_iter(live.map(|instance| instance.program)).len()
    };
    it.scale(1).unwrap();
    for number in 1..=10_u128 {
        pass(&mut it, 1, false);
        let target = Some(v1::HandlerName { service: "mail".into(), key: String::new(), handler: "send".into() });
        let call = v1::Invoke { id: number.to_be_bytes().to_vec().into(), target, ..Default::default() };
        it.cluster.request(Command::Invoke(call)).unwrap();
        // A call stays on its version once it has done something.
        let (head, rows) = it.cluster.view();
        let runs = cairn_state::workflow::list(&head, &rows, &v1::ListRuns::default()).unwrap().runs;
        drop(rows);
        let run = runs.into_iter().max_by_key(|run| run.number).unwrap();
        let kind = Some(v1::operation::Kind::Sleep(v1::operation::Sleep { span_ms: 86_400_000, ..Default::default() }));
        let operations = vec![v1::Operation { answer: 1, kind, ..Default::default() }];
        let record = v1::RunRecord {
            run: Some(v1::RunName { workflow: run.workflow, id: run.id }),
            fence: run.fence,
            number: 1,
            kind: Some(v1::run_record::Kind::Progress(v1::AttemptProgress { operations, ..Default::default() })),
            ..Default::default()
        };
        let records = v1::RecordRuns { host: INVOKER, records: vec![record], ..Default::default() };
        it.cluster.request(Command::RecordRuns(records)).unwrap();
        it.put(Quality::Sound, 0);
        pass(&mut it, 30, false);
    }
    assert_eq!((it.job().0.deployments.len(), pass(&mut it, 70, false)), (11, 8));
    assert_eq!(pass(&mut it, 30, true), 9);
    assert_eq!(pass(&mut it, 120, true), 11);
    assert_eq!(pass(&mut it, 30, false), 8);
}
