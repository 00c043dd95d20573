//! The cases of failover that a seed's plan cannot express: faults of workflow hosts and deployments, and what must
//! not happen to a worker that returns. `oracle/failover` judges the faults of nodes.

use std::sync::Arc;
use std::time::Duration;

use cairn_model::proto::etcdserverpb::PutRequest;
use cairn_model::proto::etcdserverpb::kv_client::KvClient;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::{ListRuns, RunState, StartRun};
use cairn_sdk::client::Client;
use cairn_sdk::workflow::{Host as WorkflowHost, Run, Stop};
use futures_util::future::join_all;

use super::{Simulation, simulate};
use crate::host::timer::timeout;
use crate::host::world::{Down, Host};
use crate::load::failover::{Callers, PERIOD, Request, WATCHED};
use crate::load::objects::drill;

/// Three servers, two workers, a service and a deployment.
struct Scene {
    sim: Simulation,
    callers: Arc<Callers>,
    worker: Arc<Host>,
    deployment: Arc<Host>,
}

impl Scene {
    async fn start(sim: Simulation, client: Client) -> Self {
        let worker = sim.start_worker();
        sim.add_worker().await;
        let members = Vec::from_iter(sim.0.members.iter().map(|member| member.address(0)));
        let deployment = sim.0.world.host();
        let url = drill::start_streaming(&deployment, &sim.0.world);
        let callers = Callers::start(client.io.clone(), &members, url).await;
        Self { sim, callers, worker, deployment }
    }

    fn client(&self) -> &Client {
        &self.callers.clients[0]
    }

    fn silence(&self, victim: &Host) {
        let others = self.sim.0.hosts.lock().unwrap().iter().map(|host| host.id).collect::<Vec<_>>();
        others.into_iter().filter(|id| *id != victim.id).for_each(|other| self.sim.cut_hosts(victim.id, other));
    }

    async fn longest_call(&self, span: Duration) -> Duration {
        self.callers.longest_waits(&[Request::Call], span).await[&Request::Call]
    }

    fn start_workflow_host(&self) -> Arc<Host> {
        async fn flow(run: Run, _: u64) -> Result<u64, Stop> {
            run.step("one", |_| async { Ok::<_, String>(1) }).await
        }
        let host = self.sim.0.world.host();
        self.sim.0.hosts.lock().unwrap().push(host.clone());
        let (io, node) = host.boot();
        node.spawn(WorkflowHost::new(io.clone(), self.sim.client(io)).workflow("flow", 1, flow).serve());
        host
    }
}

fn in_scenes<F>(test: fn(Scene) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    simulate(0..2, move |sim| {
        sim.clone().run(move |client| async move { test(Scene::start(sim, client).await).await })
    });
}

#[test]
fn a_suspect_worker_that_returns_has_lost_nothing() {
    in_scenes(|scene| async move {
        let running = scene.sim.running();
        let addresses = async || {
            let [one, other] = [0, 1].map(|place| scene.client().get(format!("/services/web/{place}")));
            [one.await.unwrap(), other.await.unwrap()].into_iter().flatten().count()
        };
        scene.silence(&scene.worker);
        scene.sim.wait(3).await;
        assert_eq!(addresses().await, 1);
        scene.sim.heal();
        scene.sim.wait(8).await;
        assert_eq!(addresses().await, 2);
        assert_eq!(scene.sim.running(), running);
    });
}

#[test]
fn a_lost_workflow_host_gets_no_runs_once_it_is_a_suspect() {
    async fn test(scene: Scene, fault: fn(&Scene, &Host), suspected_ms: u64) {
        let [victim, _] = [(); 2].map(|()| scene.start_workflow_host());
        scene.sim.wait(3).await;
        fault(&scene, &victim);
        scene.sim.sleep(Duration::from_millis(suspected_ms)).await;
        for id in (0..20).map(|number| format!("run-{number}")) {
            scene.client().change_run("flow", &id, Change::Start(StartRun { input: "0".into() })).await.unwrap();
            timeout(5 * PERIOD, scene.client().run_result("flow", &id)).await.expect("it is prompt").unwrap();
        }
    }
    in_scenes(|scene| test(scene, |_, victim| victim.down(Down::Kill), 200));
    in_scenes(|scene| test(scene, Scene::silence, 1_700));
}

#[test]
fn calls_leave_a_member_that_does_not_reach_the_deployment() {
    in_scenes(|scene| async move {
        // The requests are in open connections as the link fails, and get neither a response nor an error.
        scene.deployment.pause();
        let cut = async {
            scene.sim.sleep(7 * PERIOD).await;
            scene.sim.cut_hosts(scene.sim.0.members[1].id, scene.deployment.id);
            scene.deployment.resume();
            scene.sim.sleep(Duration::from_millis(4_000)).await;
            // By now they have failed, and wait out their handler's pause.
            let mut runs = scene.client().list_runs(ListRuns::default()).await.unwrap().runs;
            runs.retain(|run| run.state() == RunState::Running);
            assert!(!runs.is_empty() && runs.iter().all(|run| !run.trouble.is_empty()), "{runs:?}");
        };
        tokio::join!(scene.longest_call(6 * PERIOD), cut);
        let later = scene.longest_call(WATCHED).await;
        assert!(later <= Duration::from_secs(1), "{later:?}");
    });
}

#[test]
fn a_transfer_of_leadership_loses_no_answer() {
    in_scenes(|scene| async move {
        let writers = scene.sim.0.members.iter().cycle().take(12).map(|member| {
            let client = Client::new(scene.client().io.clone(), &[member.address(0)], Duration::from_secs(10));
            async move {
                // Without a session, a member does not repeat the command, and neither does this client.
                let put = PutRequest { key: "key".into(), ..PutRequest::default() };
                let mut kv = KvClient::new(client.endpoints[0].1.clone());
                for _ in 0..200 {
                    let status = kv.put(put.clone()).await.err();
                    assert!(status.as_ref().is_none_or(cairn_model::headers::is_not_done), "{status:?}");
                }
            }
        });
        let transfers = async {
            for _ in 0..4 {
                scene.client().transfer_leader(None).await.unwrap();
                scene.sim.sleep(3 * PERIOD).await;
            }
        };
        tokio::join!(join_all(writers), transfers);
    });
}
