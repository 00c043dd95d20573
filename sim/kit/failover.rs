//! Oracle: how long callers wait after one machine fails, and that none is suspected or replaced without a fault.
//!
//! Callers begin a request every 100 ms, whether the earlier ones have ended or not, and repeat it until it succeeds.
//! Requests from before the fault do not count: what a lost machine has begun waits for its lease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::entry::Body;
use cairn_model::ids::{LeaseId, TaskId};
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    AddDeploymentRequest, Command, JobSpec, JobStep, Port, Service, StartRun, TaskOptions, TaskPhase, TaskSpec,
};
use cairn_sdk::client::{Client, ClientError};
use cairn_sdk::workflow::{Host as WorkflowHost, Run, Stop};
use prost::Message as _;

use super::outages::endless;
use super::{Simulation, simulate};
use crate::host::work::Speed;
use crate::host::world::{Down, Host};
use crate::load::objects::drill::{self, Health};

const PERIOD: Duration = Duration::from_millis(100);
/// How long new requests begin after a fault.
const WATCHED: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    /// By a client of all members.
    Put,
    Get,
    /// At one living member and without a timeout, as etcd's clients do it.
    Renew,
    /// Of a deployment's handler.
    Call,
    /// Of a workflow with two hosts.
    Workflow,
    /// Until the task has ended.
    Task,
    /// Until all published addresses of a service lead to a living worker.
    Address,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Silent,
    DiskHangs,
    /// Each write takes most of a second.
    SlowDisk,
}

/// Three servers, two workers, two workflow hosts, a service and a deployment.
struct Scene {
    sim: Simulation,
    /// Each begins with another member.
    clients: Vec<Client>,
    workers: Vec<Arc<Host>>,
    workflow_hosts: Vec<Arc<Host>>,
    deployment: u64,
    leader: usize,
    lease: LeaseId,
    /// The host that a fault has hit.
    victim: Mutex<Option<u64>>,
}

impl Scene {
    async fn start(sim: Simulation, client: Client) -> Arc<Self> {
        let workers = vec![sim.start_worker(), sim.add_worker().await];
        let ports = vec![Port { name: "http".into(), number: 0 }];
        let options = Some(TaskOptions { ports, ..TaskOptions::default() });
        let steps = vec![JobStep { task: endless(), options, ..JobStep::default() }];
        let service = Some(Service { count: 2, ..Service::default() });
        client.put_job(JobSpec { name: "web".into(), steps, service, ..JobSpec::default() }, None).await.unwrap();
        let url = drill::start_program(&sim.0.world, &Arc::default(), Health::Good);
        let deployment = url.split(['-', ':']).find_map(|part| part.parse().ok()).unwrap();
        client.add_deployment(AddDeploymentRequest { url, ..AddDeploymentRequest::default() }).await.unwrap();
        let workflow_hosts = (0..2).map(|_| start_workflow_host(&sim)).collect();
        sim.wait(8).await;

        let mut addresses = Vec::from_iter(sim.0.members.iter().map(|member| member.address(0)));
        let status = client.status().await.unwrap();
        let leader = status.members.iter().flat_map(|it| &it.member).find(|it| it.id == status.leader).unwrap();
        let leader = addresses.iter().position(|address| address.as_str() == leader.address).unwrap();
        let mut clients = Vec::new();
        for _ in 0..addresses.len() {
            clients.push(Client::new(client.io.clone(), &addresses, Duration::from_secs(10)));
            addresses.rotate_left(1);
        }
        let (lease, _) = client.grant_lease(None, Duration::from_secs(600)).await.unwrap();
        let victim = Mutex::default();
        Arc::new(Self { sim, clients, workers, workflow_hosts, deployment, leader, lease, victim })
    }

    /// The leader, or with an offset a follower.
    fn member(&self, offset: usize) -> &Arc<Host> {
        &self.sim.0.members[(self.leader + offset) % 3]
    }

    fn inflict(&self, fault: Fault, victim: &Host) {
        *self.victim.lock().unwrap() = Some(victim.id);
        let slowed = |written_byte| victim.work.set_speed(Speed { written_byte, ..Speed::USUAL });
        match fault {
            Fault::Killed => victim.down(Down::Kill),
            Fault::Silent => {
                let others = self.sim.0.hosts.lock().unwrap().iter().map(|host| host.id).collect::<Vec<_>>();
                let others = others.into_iter().chain([self.deployment]).filter(|id| *id != victim.id);
                others.for_each(|other| self.sim.cut_hosts(victim.id, other));
            }
            Fault::DiskHangs => slowed(Duration::from_secs(1)),
            Fault::SlowDisk => slowed(Duration::from_micros(200)),
        }
    }

    /// Whether the request has succeeded.
    async fn request(&self, request: Request, number: usize) -> Result<bool, ClientError> {
        let client = &self.clients[number % self.clients.len()];
        match request {
            Request::Put => client.put("key", "value", None).await.map(|_| true),
            Request::Get => client.get("key").await.map(|_| true),
            Request::Renew => {
                let patience = Duration::from_secs(60);
                let living = Client::new(client.io.clone(), &[self.member(2).address(0)], patience);
                living.with_attempt_timeout(patience).keep_lease_alive(self.lease).await.map(|_| true)
            }
            Request::Call => Ok(client.handler(drill::SERVICE, "", "run").call::<u64>(&()).await?.is_ok()),
            Request::Workflow => {
                let id = format!("run-{number}");
                client.change_run("flow", &id, Change::Start(StartRun { input: "0".into() })).await?;
                client.run_result("flow", &id).await.map(|_| true)
            }
            Request::Task => {
                let command = ["sim", "1", "0"].map(String::from).into();
                let id = TaskId(client.submit_task(TaskSpec { command, ..TaskSpec::default() }).await?.id);
                while client.get_task(By::Id(id.0)).await?.found.is_some_and(|it| it.phase() != TaskPhase::Succeeded) {
                    client.pause(PERIOD).await;
                }
                Ok(true)
            }
            Request::Address => {
                let dead = self.victim.lock().unwrap().map(|id| format!("machine-{id}\""));
                let mut published = Vec::new();
                for place in 0..2 {
                    published.extend(client.get(format!("/services/web/{place}")).await?);
                }
                let is_dead = |value: &[u8]| dead.iter().any(|dead| String::from_utf8_lossy(value).contains(dead));
                Ok(!published.is_empty() && !published.iter().any(|key| is_dead(&key.value)))
            }
        }
    }

    /// The longest wait for each kind of request, of those that begin within `span`.
    async fn longest_waits(self: &Arc<Self>, requests: &[Request], span: Duration) -> BTreeMap<Request, Duration> {
        let (mut waits, end) = (Vec::new(), self.sim.elapsed() + span);
        while self.sim.elapsed() < end {
            self.sim.sleep(PERIOD).await;
            let number = (self.sim.elapsed().as_millis() / PERIOD.as_millis()) as usize;
            for &request in requests {
                let scene = self.clone();
                waits.push(madsim::task::spawn(async move {
                    let began = scene.sim.elapsed();
                    while scene.request(request, number).await != Ok(true) {
                        scene.sim.sleep(PERIOD / 2).await;
                    }
                    (request, scene.sim.elapsed() - began)
                }));
            }
        }
        let mut longest = BTreeMap::new();
        for wait in waits {
            let (request, wait) = wait.await.unwrap();
            longest.entry(request).and_modify(|most: &mut Duration| *most = wait.max(*most)).or_insert(wait);
        }
        longest
    }

    /// Checks the waits, in milliseconds, of the requests that begin within [`WATCHED`].
    async fn assert_waits(self: &Arc<Self>, what: &str, bounds: &[(Request, u64)]) {
        let requests = Vec::from_iter(bounds.iter().map(|(request, _)| *request));
        let waits = self.longest_waits(&requests, WATCHED).await;
        let is_within = |(request, ms): &(Request, u64)| waits[request] <= Duration::from_millis(*ms);
        assert!(bounds.iter().all(is_within), "{what}: {waits:.2?}, and the bounds are {bounds:?}");
    }
}

fn start_workflow_host(sim: &Simulation) -> Arc<Host> {
    async fn flow(run: Run, _: u64) -> Result<u64, Stop> {
        run.step("one", |_| async { Ok::<_, String>(1) }).await
    }
    let host = sim.0.world.host();
    sim.0.hosts.lock().unwrap().push(host.clone());
    let (io, node) = host.boot();
    node.spawn(WorkflowHost::new(io.clone(), sim.client(io)).workflow("flow", 1, flow).serve());
    host
}

fn in_scenes<F>(seeds: std::ops::Range<u64>, test: fn(Arc<Scene>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    simulate(seeds, move |sim| {
        sim.clone().run(move |client| async move { test(Scene::start(sim, client).await).await })
    });
}

/// Hits a member, and checks the waits of the store, and those of calls.
async fn recovers(scene: Arc<Scene>, fault: Fault, offset: usize, store_ms: u64, call_ms: u64) {
    let requests = [Request::Put, Request::Get, Request::Renew, Request::Call];
    scene.longest_waits(&requests, Duration::from_millis(scene.sim.random(300..1_300))).await;
    scene.inflict(fault, scene.member(offset));
    let bounds = requests.map(|request| (request, if request == Request::Call { call_ms } else { store_ms }));
    scene.assert_waits(&format!("{fault:?}"), &bounds).await;
}

#[test]
fn a_killed_leader_costs_a_second() {
    in_scenes(0..4, |scene| recovers(scene, Fault::Killed, 0, 1_000, 1_500));
}

#[test]
fn a_silent_leader_costs_an_election() {
    in_scenes(0..4, |scene| recovers(scene, Fault::Silent, 0, 2_200, 3_000));
}

#[test]
fn a_leader_whose_disk_fails_gives_way() {
    in_scenes(0..2, |scene| recovers(scene, Fault::DiskHangs, 0, 2_500, 3_000));
    in_scenes(0..2, |scene| recovers(scene, Fault::SlowDisk, 0, 2_500, 3_000));
}

#[test]
fn a_lost_follower_costs_less_than_a_second() {
    in_scenes(0..2, |scene| recovers(scene, Fault::Killed, 1, 300, 1_200));
    in_scenes(0..2, |scene| recovers(scene, Fault::Silent, 1, 800, 1_500));
}

#[test]
fn a_lost_worker_gets_no_connections_and_no_tasks() {
    async fn test(scene: Arc<Scene>, fault: Fault, address_ms: u64) {
        let running = scene.sim.running();
        scene.inflict(fault, &scene.workers[0]);
        let waits = scene.longest_waits(&[Request::Address], PERIOD).await;
        assert!(waits[&Request::Address] <= Duration::from_millis(address_ms), "{fault:?}: {waits:?}");
        let waits = scene.longest_waits(&[Request::Task], Duration::from_secs(1)).await;
        assert!(waits[&Request::Task] <= Duration::from_secs(1), "{fault:?}: {waits:?}");
        if matches!(fault, Fault::Silent) {
            // The worker returns before its instance is due for replacement, so it has cost nothing.
            scene.sim.heal();
            scene.sim.wait(8).await;
            assert_eq!(scene.sim.running(), running);
            assert!(scene.clients[0].get("/services/web/0").await.unwrap().is_some());
            assert!(scene.clients[0].get("/services/web/1").await.unwrap().is_some());
        }
    }
    in_scenes(0..2, |scene| test(scene, Fault::Killed, 500));
    in_scenes(0..2, |scene| test(scene, Fault::Silent, 1_500));
}

#[test]
fn a_lost_workflow_host_gets_no_runs_once_it_is_a_suspect() {
    async fn test(scene: Arc<Scene>, fault: Fault, suspected_ms: u64) {
        scene.inflict(fault, &scene.workflow_hosts[0]);
        scene.sim.sleep(Duration::from_millis(suspected_ms)).await;
        scene.assert_waits(&format!("{fault:?}"), &[(Request::Workflow, 500)]).await;
    }
    in_scenes(0..2, |scene| test(scene, Fault::Killed, 200));
    in_scenes(0..2, |scene| test(scene, Fault::Silent, 1_700));
}

#[test]
fn calls_leave_a_member_that_does_not_reach_the_deployment() {
    in_scenes(0..2, |scene| async move {
        scene.sim.cut_hosts(scene.member(1).id, scene.deployment);
        // The first calls wait for a connection's timeout, and for their handler's pause of six seconds. That takes
        // twice as long while the calendar slews.
        scene.assert_waits("at first", &[(Request::Call, 16_000)]).await;
        scene.assert_waits("later", &[(Request::Call, 1_000)]).await;
    });
}

#[test]
fn a_transfer_of_leadership_loses_no_answer() {
    in_scenes(0..2, |scene| async move {
        let writers = scene.sim.0.members.iter().cycle().take(12).map(|member| {
            let client = Client::new(scene.clients[0].io.clone(), &[member.address(0)], Duration::from_secs(10));
            async move {
                // Without a session, a member does not repeat the command, and neither does this client.
                let put = cairn_model::proto::etcdserverpb::PutRequest { key: "key".into(), ..Default::default() };
                let mut kv = cairn_model::proto::etcdserverpb::kv_client::KvClient::new(client.endpoints[0].1.clone());
                for _ in 0..200 {
                    let status = kv.put(put.clone()).await.err();
                    assert!(status.as_ref().is_none_or(cairn_model::headers::is_not_done), "{status:?}");
                }
            }
        });
        let transfers = async {
            for _ in 0..4 {
                scene.clients[0].transfer_leader(None).await.unwrap();
                scene.sim.sleep(3 * PERIOD).await;
            }
        };
        tokio::join!(futures_util::future::join_all(writers), transfers);
    });
}

#[test]
fn load_and_latency_cause_no_election_and_no_suspicion() {
    in_scenes(0..2, |scene| async move {
        let term = scene.clients[0].status().await.unwrap().term;
        scene.sim.0.world.network.set_far(Duration::from_millis(80));
        scene.sim.0.members.iter().chain(&scene.workers).for_each(|host| host.crowd.set(true));
        *scene.sim.0.agreement.recorded.lock().unwrap() = Some(Vec::new());
        let requests = [Request::Put, Request::Get, Request::Renew, Request::Call, Request::Workflow, Request::Task];
        scene.longest_waits(&requests, Duration::from_secs(20)).await;

        assert_eq!(scene.clients[0].status().await.unwrap().term, term);
        for entry in scene.sim.0.agreement.recorded.lock().unwrap().take().unwrap() {
            let Body::Commands { commands, .. } = entry.body else { continue };
            for command in commands {
                let kind = Command::decode(command).unwrap().kind;
                assert!(!matches!(kind, Some(Kind::SetSuspicions(_))), "{kind:?}");
            }
        }
    });
}
