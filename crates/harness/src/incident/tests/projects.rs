//! What Compose projects need of services: volumes of several owners, paths of workers, and Docker's way to update and end.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::service::Restart;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, JobSpec, TaskOptions};
use cairn_state::{job, network, service, task, worker};

use super::cases::other;
use crate::World;
use crate::incident::Moment;
use crate::incident::service::{Kind, Room};

const SIDE: &str = "team:side";

fn side(change: impl FnOnce(&mut v1::Service, &mut TaskOptions)) -> JobSpec {
    let mut spec = other(Kind::Networked, SIDE);
    let options = spec.steps[0].options.as_mut().unwrap();
    options.ports.clear();
    change(spec.service.as_mut().unwrap(), options);
    spec
}

fn sharer(count: u32) -> JobSpec {
    side(|service, options| {
        service.count = count;
        options.volumes = vec!["data".into()];
        options.volumes_of = "web/0".into();
        options.more_volumes = vec![v1::SharedDirectory { name: "files".into(), owner: "web/1".into() }];
    })
}

impl World {
    /// The versions and workers of the attempts of [`SIDE`].
    fn sides(&self) -> Vec<(u64, u64)> {
        let all = service::instances(&self.cluster.view().1, SIDE).unwrap();
        all.iter().filter_map(|it| Some((it.instance.as_ref()?.version, task::current(it)?.worker))).collect()
    }

    fn side_job(&self) -> v1::Job {
        job::find(&self.cluster.view().1, SIDE).unwrap().unwrap()
    }

    fn end_side(&mut self, reason: Reason, code: i32) {
        let running = self.task("team:side/0");
        let token = task::current(&running).unwrap().token;
        self.machines.processes.remove(&token);
        let exit = Some(v1::Exit { reason: reason.into(), code: Some(code), ..Default::default() });
        self.cluster.send(vec![Command::ReportAttempt(v1::ReportAttempt {
            task: running.id,
            token,
            exit,
            ..Default::default()
        })]);
    }

    /// Two volumes on one worker, and a service that has both.
    fn with_sharer(count: u32) -> (Self, u64) {
        let mut it = Self::at(Kind::Volumes, Room::Ample, Moment::Steady);
        let home = it.volume(0).home;
        it.put_other(sharer(count));
        it.wait(15_000);
        assert_eq!(it.sides(), []);
        assert!(format!("{:?}", it.problems()).contains(&format!("cairn volume move team:web/1 --to {home}")));
        it.order(1, Verb::Move, home).unwrap();
        it.wait(40_000);
        assert_eq!(it.sides(), vec![(1, home); count as usize]);
        (it, home)
    }

    /// Reports the result of a move in place of its worker. No error means success.
    fn end_move(&mut self, place: u32, error: &str) {
        let volume = self.volume(place);
        let v1::VolumeOrder { token, to, .. } = volume.orders[0];
        let worker = if volume.is_outgoing() { to } else { volume.home };
        let result = Some(v1::OrderResult { token, error: error.into() });
        let volumes =
            vec![v1::VolumeReport { name: volume.name, token, attempt: volume.attempt, result, ..Default::default() }];
        self.cluster.send(vec![Command::ReportVolumes(v1::ReportVolumes { worker, volumes, ..Default::default() })]);
    }
}

#[test]
fn linked_replicas_move_with_their_sharers_but_only_on_request() {
    let (mut it, home) = World::with_sharer(2);
    it.drain(home, true);
    it.wait(20_000);
    assert!(format!("{:?}", it.problems()).contains("would stop 2 instances of team:web"));
    it.order(0, Verb::Move, 0).unwrap();
    it.wait(40_000);
    let target = it.volume(0).home;
    assert_ne!(target, home);
    assert_eq!((it.volume(1).home, it.sides()), (target, vec![(1, target); 2]));
    assert!(worker::of_members(&it.cluster.view().1).unwrap().iter().all(|it| it.rollback_reserves.is_empty()));
}

#[test]
fn a_move_needs_room_for_all_sharers_and_is_cancelled_for_all() {
    // With the two owners, they fill a worker.
    let (mut it, home) = World::with_sharer(11);
    let occupied = it.volume(2).home;
    assert!(it.order(0, Verb::Move, occupied).is_err());
    it.order(0, Verb::Move, 0).unwrap();
    it.wait(3_000);
    assert_eq!(it.sides(), []);
    it.order(1, Verb::CancelMove, 0).unwrap();
    it.wait(30_000);
    assert_eq!(it.sides(), [(1, home); 11]);
}

#[test]
fn linked_volumes_stay_together_if_the_move_of_one_fails() {
    let (mut it, home) = World::with_sharer(2);
    it.order(0, Verb::Move, 0).unwrap();
    it.wait(3_000);
    it.end_move(1, "no storage space");
    it.wait(60_000);
    assert_eq!((it.volume(0).home, it.volume(1).home, it.sides()), (home, home, vec![(1, home); 2]));
    assert!(it.volume(0).finished.iter().any(|order| order.error == "no storage space"));
}

#[test]
fn a_repeated_move_does_not_cross_a_linked_volume_that_returns() {
    let (mut it, home) = World::with_sharer(2);
    it.order(0, Verb::Move, 0).unwrap();
    let is_copying = (0..40).any(|_| {
        it.tick();
        it.volume(0).is_outgoing() && it.volume(1).is_outgoing()
    });
    assert!(is_copying);
    it.end_move(0, "");
    it.end_move(1, "no storage space");
    assert_ne!(it.volume(0).home, home);

    let repeated = it.order(1, Verb::Move, 0);
    it.wait(60_000);
    assert_eq!((it.volume(0).home, it.volume(1).home, it.sides()), (home, home, vec![(1, home); 2]));
    assert!(format!("{repeated:?}").contains("is on its way"), "{repeated:?}");
}

#[test]
fn a_container_runs_only_where_its_namespace_may_write_the_path() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    let mount = v1::Mount { host_path: "/srv/media/films".into(), path: "/films".into(), ..Default::default() };
    it.put_other(side(|_, options| options.package.as_mut().unwrap().mounts = vec![mount]));
    for (worker, namespace, path, is_read_only) in [
        (2, "default", "/srv", false),
        (3, "team", "/srv/med", false),
        (5, "team", "/srv", true),
        (4, "team", "/srv/media", false),
    ] {
        assert_eq!(it.sides(), []);
        let path = Some(v1::HostPath { namespace: namespace.into(), path: path.into(), is_read_only });
        it.cluster.request(Command::AllowPath(v1::AllowPath { worker, path, revokes: false })).unwrap();
        it.wait(3_000);
    }
    assert_eq!(it.sides(), [(1, 4)]);
}

#[test]
fn an_update_stops_first_and_halts_only_on_request() {
    for is_asked in [false, true] {
        let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
        let update = Some(v1::Update { stops_first: is_asked, halts: is_asked, ..Default::default() });
        let mut spec = side(|service, _| service.update = update);
        it.put_other(spec.clone());
        it.wait(10_000);
        let hangs = v1::EnvVar { name: "RELEASE".into(), value: "9 2 0".into() };
        spec.steps[0].task.as_mut().unwrap().env = vec![hangs];
        spec.service.as_mut().unwrap().update.as_mut().unwrap().deadline_ms = 20_000;
        it.put_other(spec);
        let mut most = 0;
        for _ in 0..30 {
            it.tick();
            most = most.max(it.sides().len());
        }
        let has_halted = it.side_job().status.is_some_and(|status| !status.halted.is_empty());
        assert_eq!([most == 1, has_halted, it.sides()[0].0 == 2], [is_asked; 3]);
    }
}

#[test]
fn only_an_exit_of_its_own_finishes_a_service() {
    for (restart, reason, code, finishes) in [
        (Restart::Always, Reason::Exited, 0, false),
        (Restart::OnFailure, Reason::Exited, 0, true),
        (Restart::OnFailure, Reason::Exited, 1, false),
        (Restart::OnFailure, Reason::Stopped, 0, false),
        (Restart::Never, Reason::Exited, 1, true),
        (Restart::Never, Reason::Lost, 1, false),
    ] {
        let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
        let spec = side(|service, _| service.set_restart(restart));
        it.put_other(spec.clone());
        it.wait(10_000);
        it.end_side(reason, code);
        it.wait(20_000);
        let seen = [it.sides().is_empty(), it.side_job().finished.is_some(), !it.problems().is_empty()];
        assert_eq!(seen, [finishes, finishes, finishes && code != 0], "{restart:?} {reason:?} {code}");
        it.put_other(spec);
        it.wait(10_000);
        assert_eq!((it.sides().len(), it.problems().len()), (1, 0));
    }
}

#[test]
fn a_team_has_as_many_ports_on_every_worker_as_a_released_cluster() {
    let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
    let mut open = |name: &str, number| {
        let spec = side(|_, options| {
            let mapping = v1::PortMapping { name: "tcp".into(), is_everywhere: true, ..Default::default() };
            options.ports = vec![v1::Port { name: "tcp".into(), number }];
            options.network = Some(v1::ContainerNetwork { ports: vec![mapping], ..Default::default() });
        });
        let spec = Some(JobSpec { name: name.into(), ..spec });
        it.cluster.request(Command::PutJob(v1::PutJob { spec, ..Default::default() }))
    };
    for number in 2_000..2_064 {
        open(&format!("team:port{number}"), number).unwrap();
    }
    let refusal = open("team:more", 3_000).unwrap_err();
    assert!(refusal.contains("its share is 64"), "{refusal}");
    open("other", 3_000).unwrap();
}

#[test]
fn names_reach_starting_instances_only_on_request() {
    for is_asked in [false, true] {
        let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
        let network = v1::ContainerNetwork {
            reaches_unhealthy: is_asked,
            numbered_from: is_asked.then_some(1),
            ..Default::default()
        };
        it.put_other(side(|_, options| options.network = Some(network)));
        it.until(|it| !it.sides().is_empty());
        let service = network::peers(&it.cluster.view().1, NodeId(it.sides()[0].1)).unwrap().services.remove(0);
        assert_eq!([service.backends.len(), service.instances.len()], [usize::from(is_asked); 2]);
    }
}

#[test]
fn an_older_client_that_scales_a_job_keeps_its_newer_keys() {
    for (knows_format, is_kept) in [(0, true), (9, false)] {
        let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
        it.put_other(side(|service, _| service.set_restart(Restart::OnFailure)));
        let spec = Some(side(|service, _| service.count = 0));
        it.cluster
            .request(Command::PutJob(v1::PutJob { spec, replaces: Some(1), knows_format, ..Default::default() }))
            .unwrap();
        let service = job::spec(&it.cluster.view().1, &it.side_job()).unwrap().service.unwrap();
        assert_eq!((service.count, service.restart() == Restart::OnFailure), (0, is_kept));
    }
}

#[test]
fn a_fixed_port_that_passes_to_a_new_job_opens_on_the_worker_that_had_it() {
    for home in [2, 3, 4] {
        let mut it = World::at(Kind::Plain, Room::Ample, Moment::Steady);
        let mut spec = other(Kind::Networked, SIDE);
        spec.service.as_mut().unwrap().count = 1;
        let put = v1::PutJob { spec: Some(spec), port_homes: vec![home], ..Default::default() };
        it.cluster.request(Command::PutJob(put)).unwrap();
        it.settle();
        assert_eq!(it.sides(), [(1, home)]);
    }
}
