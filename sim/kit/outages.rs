//! What running work loses when its servers freeze, or its worker is cut off.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::ids::{NodeId, TaskId};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{
    AddDeploymentRequest, DeclareDead, JobSpec, JobStep, Port, PutJob, Service, SubmitWith, TaskOptions, TaskSpec,
};
use cairn_node::{NodeBuilder, Origin, Role};
use cairn_sdk::client::Client;

use super::{Simulation, simulate};
use crate::host::timer::timeout;
use crate::host::work::Speed;
use crate::host::world::{Down, Host};
use crate::load::objects::drill::{self, Health};

impl Simulation {
    pub(super) async fn add_worker(&self) -> Arc<Host> {
        let host = self.start_worker();
        self.wait(5).await;
        host
    }

    pub(super) fn start_worker(&self) -> Arc<Host> {
        self.start_worker_until(std::future::pending())
    }

    fn start_worker_until(&self, stop: impl Future<Output = ()> + Send + 'static) -> Arc<Host> {
        let host = self.add_host();
        let (io, node) = host.boot();
        let builder = NodeBuilder::new(io, host.address(0)).origin(Origin::Join(vec![self.0.members[0].address(0)]));
        node.spawn(async move {
            let node = builder.role(Role::Worker).start().await.unwrap();
            stop.await;
            node.stop().await;
        });
        host
    }

    fn cut_off(&self, worker: &Host) {
        self.0.members.iter().for_each(|member| self.cut_hosts(member.id, worker.id));
    }

    pub(super) async fn wait(&self, seconds: u64) {
        self.sleep(Duration::from_secs(seconds)).await;
    }

    /// The fencing tokens of the programs that really run, in the order of their tasks.
    pub(super) fn running(&self) -> Vec<u64> {
        let ledger = &self.0.world.ledger;
        assert!(ledger.violations.all().is_empty(), "{:?}", ledger.violations.all());
        ledger.live().iter().map(|(_, token, _)| token.0).collect()
    }
}

pub(super) fn endless() -> Option<TaskSpec> {
    Some(TaskSpec { command: ["sim", "9000000", "0"].map(String::from).into(), ..TaskSpec::default() })
}

pub(super) async fn submit(client: &Client, disconnect_ms: u64) {
    let options = Some(TaskOptions { disconnect_ms, ..TaskOptions::default() });
    client.execute(Kind::SubmitWith(SubmitWith { spec: endless(), options, ..SubmitWith::default() })).await.unwrap();
}

pub(super) async fn put_service(client: &Client, disconnect_ms: u64) {
    let ports = vec![Port { name: "http".into(), number: 0 }];
    let step = JobStep {
        task: endless(),
        options: Some(TaskOptions { ports, disconnect_ms, ..TaskOptions::default() }),
        ..JobStep::default()
    };
    let service = Some(Service { count: 1, exclusive: disconnect_ms > 0, ..Service::default() });
    let spec = Some(JobSpec { name: "web".into(), steps: vec![step], service, ..JobSpec::default() });
    client.execute(Kind::PutJob(PutJob { spec, ..Default::default() })).await.unwrap();
}

#[test]
fn a_freeze_costs_no_address_and_only_the_tasks_that_it_outlasts() {
    simulate(0..6, |sim| {
        sim.clone().run(|client| async move {
            sim.add_worker().await;
            submit(&client, 0).await;
            submit(&client, 30_000).await;
            put_service(&client, 0).await;
            sim.wait(15).await;
            let address = client.get("/services/web/0").await.unwrap().unwrap();
            for (seconds, survivors) in [(4, 3), (10, 2), (15, 2), (30, 2), (60, 1)] {
                sim.sleep(Duration::from_millis(sim.random(0..2_500))).await;
                let before = sim.running();
                sim.0.members.iter().for_each(|member| member.pause());
                sim.wait(seconds).await;
                sim.0.members.iter().for_each(|member| member.resume());
                sim.wait(20).await;
                let after = sim.running();
                assert_eq!(
                    (after.len(), after.iter().filter(|it| before.contains(it)).count()),
                    (3, survivors),
                    "{seconds} s"
                );
                assert_eq!(client.get("/services/web/0").await.unwrap().as_ref(), Some(&address), "{seconds} s");
            }
        })
    });
}

#[test]
fn a_disconnected_attempt_is_replaced_only_after_its_end() {
    simulate(0..3, |sim| {
        sim.clone().run(|client| async move {
            let worker = sim.add_worker().await;
            submit(&client, 60_000).await;
            submit(&client, 60_000).await;
            put_service(&client, 60_000).await;
            sim.wait(5).await;
            sim.add_worker().await;
            let first = sim.running();
            assert_eq!(first.len(), 3);

            sim.cut_off(&worker);
            sim.wait(40).await;
            assert_eq!(client.get("/services/web/0").await, Ok(None));
            sim.heal();
            sim.wait(60).await;
            assert_eq!(sim.running(), first);
            assert!(client.get("/services/web/0").await.unwrap().is_some());

            sim.cut_off(&worker);
            sim.wait(1).await;
            client.stop_task(TaskId(2)).await.unwrap();
            client.remove_member(NodeId(4)).await.unwrap();
            sim.wait(55).await;
            assert_eq!(sim.running(), first);
            sim.wait(40).await;
            assert!(matches!(sim.running()[..], [task, instance] if task.min(instance) > 3), "{:?}", sim.running());
        })
    });
}

#[test]
fn a_hold_ends_with_the_timeout_of_its_attempt() {
    simulate(0..3, |sim| {
        sim.clone().run(|client| async move {
            let worker = sim.add_worker().await;
            let command = ["sim", "9000000", "0", "stubborn"].map(String::from).into();
            let spec = Some(TaskSpec { command, timeout_ms: 50_000, kill_grace_ms: 20_000, ..TaskSpec::default() });
            let options = Some(TaskOptions { disconnect_ms: 3_600_000, ..TaskOptions::default() });
            client.execute(Kind::SubmitWith(SubmitWith { spec, options, ..SubmitWith::default() })).await.unwrap();
            sim.wait(1).await;
            sim.cut_off(&worker);
            sim.add_worker().await;
            sim.wait(55).await;
            assert_eq!(sim.running(), [1]);
            sim.wait(30).await;
            assert_eq!(sim.running(), [2]);
        })
    });
}

#[test]
fn a_hold_ends_when_root_declares_the_worker_dead_or_its_node_is_reset() {
    for is_reset in [false, true] {
        simulate(0..2, move |sim| {
            sim.clone().run(move |client| async move {
                let declare = |uuid: &'static [u8]| {
                    client.execute(Kind::DeclareDead(DeclareDead { worker: 4, uuid: uuid.into() }))
                };
                let worker = sim.add_worker().await;
                submit(&client, 3_600_000).await;
                put_service(&client, 3_600_000).await;
                sim.wait(5).await;
                sim.add_worker().await;
                assert!(declare(b"").await.unwrap_err().to_string().contains("still has its lease"));
                worker.down(Down::Power(cairn_simdisk::PowerCut { drop_permille: 0, tear_permille: 0 }));
                client.remove_member(NodeId(4)).await.unwrap();
                sim.wait(60).await;
                assert!(declare(b"another node").await.is_err());
                assert!(sim.running().is_empty());
                if is_reset {
                    let (io, node) = worker.boot();
                    let origin = Origin::Join(vec![sim.0.members[0].address(0)]);
                    node.spawn(async move {
                        cairn_node::reset(&io).await.unwrap();
                        let _node = NodeBuilder::new(io, worker.address(0))
                            .origin(origin)
                            .role(Role::Worker)
                            .start()
                            .await
                            .unwrap();
                        std::future::pending::<()>().await;
                    });
                } else {
                    declare(b"").await.unwrap();
                }
                sim.wait(20).await;
                assert_eq!(sim.running().len(), 2);
            })
        });
    }
}

#[test]
fn a_graceful_stop_leaves_no_disconnected_attempt() {
    simulate(0..3, |sim| {
        sim.clone().run(|client| async move {
            let (stop, stopped) = tokio::sync::oneshot::channel();
            sim.start_worker_until(async { stopped.await.unwrap() });
            let command = ["sim", "9000000", "0", "stubborn"].map(String::from).into();
            let spec = Some(TaskSpec { command, kill_grace_ms: 60_000, ..TaskSpec::default() });
            let options = Some(TaskOptions { disconnect_ms: 3_600_000, ..TaskOptions::default() });
            sim.wait(5).await;
            client.execute(Kind::SubmitWith(SubmitWith { spec, options, ..SubmitWith::default() })).await.unwrap();
            sim.wait(5).await;
            sim.add_worker().await;
            let first = sim.running();
            stop.send(()).unwrap();
            sim.wait(20).await;
            assert!(matches!(sim.running()[..], [next] if next > first[0]), "{:?}", sim.running());
        })
    });
}

#[test]
fn a_held_lease_outlasts_a_frozen_leader() {
    simulate(0..24, |sim| {
        sim.clone().run(|client| async move {
            let mut lease = client.hold_lease(Duration::from_secs(10)).await.unwrap();
            let freezes = async {
                for _ in 0..6 {
                    let member = &sim.0.members[sim.random(0..3) as usize];
                    sim.sleep(Duration::from_millis(sim.random(3_000..7_000))).await;
                    member.pause();
                    sim.wait(10).await;
                    member.resume();
                }
            };
            tokio::select! {
                biased;
                lost = lease.keep() => panic!("{lost}"),
                () = freezes => {}
            }
        })
    });
}

#[test]
fn a_member_whose_state_lags_gets_no_calls_of_deployments() {
    simulate(0..2, |sim| {
        sim.clone().run(|client| async move {
            let url = drill::start_program(&sim.0.world, &Arc::default(), Health::Good);
            client.add_deployment(AddDeploymentRequest { url, ..AddDeploymentRequest::default() }).await.unwrap();
            sim.wait(5).await;
            sim.0.members[2].work.set_speed(Speed { command: Duration::from_secs(60), ..Speed::USUAL });
            sim.wait(10).await;
            let handler = client.handler(drill::SERVICE, "", "run");
            let calls = futures_util::future::join_all((0..20).map(|_| handler.call::<u64>(&())));
            let results = timeout(Duration::from_secs(20), calls).await.expect("a call waits for the slow member");
            assert!(results.iter().all(|it| matches!(it, Ok(Ok(0)))), "{results:?}");
        })
    });
}
