//! Single incidents of containers, which share ports, addresses and volumes.

use cairn_model::ids::NodeId;
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{self, TaskPhase};
use cairn_state::{network, task};

use super::cases::other;
use crate::World;
use crate::incident::service::{Kind, NAME, Room};
use crate::incident::{Action, Moment};

impl World {
    fn workers(&self) -> Vec<u64> {
        let mut workers: Vec<u64> = self.serving().values().map(|it| it.worker).collect();
        workers.sort_unstable();
        workers
    }

    /// The addresses behind the service's name, as a worker is told.
    fn backends(&self, worker: u64) -> Vec<u32> {
        network::peers(&self.cluster.view().1, NodeId(worker)).unwrap().services.remove(0).backends
    }
}

#[test]
fn a_published_port_stays_on_its_workers_and_is_shared_by_its_service_alone() {
    let mut it = World::at(Kind::Networked, Room::Ample, Moment::Steady);
    let before = it.workers();
    it.act(Action::PutSound);
    it.settle();
    assert_eq!(it.workers(), before, "although a fourth worker is empty");
    it.scale(8).unwrap();
    it.settle();
    it.put_other(other(Kind::Networked, "team:rival"));
    it.act(Action::Restart);
    it.settle();
    assert_eq!((it.workers().len(), it.task("team:rival/0").phase()), (8, TaskPhase::Pending));
    it.conclude();
    assert_eq!(it.task("team:rival/0").phase(), TaskPhase::Running);
}

#[test]
fn a_silent_instance_is_called_only_while_no_other_is_healthy() {
    let mut it = World::at(Kind::Networked, Room::Scarce, Moment::Steady);
    it.machines.power_off(2);
    it.wait(10_000);
    assert_eq!(it.backends(3).len(), 2);
    [3, 4].into_iter().for_each(|worker| it.machines.power_off(worker));
    it.wait(10_000);
    assert_eq!(it.backends(3).len(), 3);
}

#[test]
fn connections_to_a_silent_instance_last_until_it_is_replaced() {
    for (room, is_kept) in [(Room::Scarce, true), (Room::Ample, false)] {
        let mut it = World::at(Kind::Networked, room, Moment::Steady);
        let address = task::of_worker(&it.cluster.view().1, NodeId(2)).unwrap()[0].interface.clone().unwrap().address;
        it.machines.power_off(2);
        it.wait(20_000);
        let service = network::peers(&it.cluster.view().1, NodeId(3)).unwrap().services.remove(0);
        assert_eq!(service.connected.contains(&address), is_kept);
    }
}

#[test]
fn a_network_goes_with_its_namespace() {
    let mut it = World::at(Kind::Networked, Room::Ample, Moment::Steady);
    it.cluster
        .request(Command::StopJob(v1::StopJob {
            name: NAME.into(),
            remove: true,
            suspend: false,
            deploy: String::new(),
        }))
        .unwrap();
    let (head, rows) = it.cluster.view();
    it.cluster.send(it.machines.step(&head, &rows, it.cluster.now_ms).0);
    assert_eq!(network::all(&it.cluster.view().1).unwrap()[0].taken().count(), 0);
    let change = Some(v1::change_access::Change::DeleteNamespace("team".into()));
    it.cluster.request(Command::ChangeAccess(v1::ChangeAccess { change })).unwrap();
    assert_eq!(network::all(&it.cluster.view().1).unwrap(), []);
}

#[test]
fn a_service_runs_where_the_volume_is_that_it_shares() {
    let mut it = World::at(Kind::Volumes, Room::Ample, Moment::Steady);
    for (name, owner) in [("sidecar", "web/1"), ("twins", "twins/0")] {
        let mut spec = other(Kind::Volumes, &format!("team:{name}"));
        spec.steps[0].options.as_mut().unwrap().volumes_of = owner.into();
        spec.service.as_mut().unwrap().count = 2;
        it.put_other(spec);
        it.wait(10_000);
        let worker = |name: &str| task::current(&it.task(&format!("team:{name}"))).unwrap().worker;
        assert_eq!([0, 1].map(|place| worker(&format!("{name}/{place}"))), [worker(owner); 2]);
    }
    let own = v1::PutJob { spec: Some(other(Kind::Volumes, "team:sidecar")), ..Default::default() };
    assert!(it.cluster.request(Command::PutJob(own)).unwrap_err().contains("in the volume of web/1"));
    it.order(1, Verb::Move, 5).unwrap();
    it.wait(30_000);
    assert_eq!(task::current(&it.task("team:sidecar/1")).unwrap().worker, 5);
    it.conclude();
}
