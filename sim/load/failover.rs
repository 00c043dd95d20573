//! Load: callers who time their requests while one machine fails. `oracle/failover` has the bounds.
//!
//! A caller begins a request every 100 ms, whether the earlier ones have ended or not, and repeats it until it succeeds.
//! Requests from before the fault do not count: what a lost machine has begun waits for its lease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::{Address, LeaseId, TaskId};
use cairn_model::io::Io;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{AddDeploymentRequest, JobSpec, JobStep, Port, Service, TaskOptions, TaskPhase, TaskSpec};
use cairn_sdk::client::{Client, ClientError};
use madsim::runtime::NodeHandle;
use madsim::time::TimeHandle;

use super::Load;
use super::objects::drill::{self, Health};
use crate::cluster::Cluster;
use crate::host::network::HostId;
use crate::host::timer::sleep;
use crate::oracle::failover::{Measured, Outage, SUSPECTED_AFTER};
use crate::plan::draws::Extra;
use crate::run::Run;

pub(crate) const PERIOD: Duration = Duration::from_millis(100);
/// How long new requests begin after a fault.
pub(crate) const WATCHED: Duration = Duration::from_secs(4);
/// How long they begin in a run without a fault.
const LOADED: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Request {
    /// By a client of all members.
    Put,
    Get,
    /// At one living member and without a timeout, as etcd's clients do it.
    Renew,
    /// Of a deployment's handler.
    Call,
    /// The same, when the lost node has had time to become a suspect.
    LateCall,
    /// Until the task has ended.
    Task,
    /// Until no published address of a service leads to the lost host.
    Address,
}

pub(crate) type Waits = BTreeMap<Request, Duration>;

/// The clients of a service with two instances, of a deployment, and of a lease.
pub(crate) struct Callers {
    /// Each begins with another member.
    pub(crate) clients: Vec<Client>,
    /// It knows only the third member, which no fault hits.
    renewer: Client,
    lease: LeaseId,
    lost: Mutex<Option<HostId>>,
}

impl Callers {
    /// Deploys the service, registers the drill's program at `url`, and waits until both serve.
    pub(crate) async fn start(io: Io, members: &[Address], url: String) -> Arc<Self> {
        let patience = Duration::from_secs(60);
        let renewer = Client::new(io.clone(), &members[2..], patience).with_attempt_timeout(patience);
        let mut members = members.to_vec();
        let mut clients = Vec::new();
        for _ in 0..members.len() {
            clients.push(Client::new(io.clone(), &members, TIMEOUT));
            members.rotate_left(1);
        }

        let client = &clients[0];
        let ports = vec![Port { name: "http".into(), number: 0 }];
        let options = Some(TaskOptions { ports, ..TaskOptions::default() });
        let steps = vec![JobStep { task: Some(program("9000000")), options, ..JobStep::default() }];
        let service = Some(Service { count: 2, ..Service::default() });
        // The cluster must first have its newest format, and all its workers.
        sleep(Duration::from_secs(3)).await;
        client.put_job(JobSpec { name: "web".into(), steps, service, ..JobSpec::default() }, None).await.unwrap();
        client.add_deployment(AddDeploymentRequest { url, ..AddDeploymentRequest::default() }).await.unwrap();
        let (lease, _) = client.grant_lease(None, Duration::from_secs(90)).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        Arc::new(Self { clients, renewer, lease, lost: Mutex::default() })
    }

    /// The longest wait for each kind of request, of those that begin within `span`.
    pub(crate) async fn longest_waits(self: &Arc<Self>, requests: &[Request], span: Duration) -> Waits {
        let time = TimeHandle::current();
        let end = time.elapsed() + span;
        let mut waits = Vec::new();
        for number in (0..).take_while(|_| time.elapsed() < end) {
            for &request in requests {
                let (callers, time) = (self.clone(), time.clone());
                waits.push(madsim::task::spawn(async move {
                    let began = time.elapsed();
                    while callers.request(request, number).await != Ok(true) {
                        sleep(PERIOD / 2).await;
                    }
                    (request, time.elapsed() - began)
                }));
            }
            sleep(PERIOD).await;
        }
        let mut longest = Waits::new();
        for wait in waits {
            let (request, wait) = wait.await.unwrap();
            longest.entry(request).and_modify(|most| *most = wait.max(*most)).or_insert(wait);
        }
        longest
    }

    /// Whether the request has succeeded.
    async fn request(&self, request: Request, number: usize) -> Result<bool, ClientError> {
        let client = &self.clients[number % self.clients.len()];
        match request {
            Request::Put => client.put("failover", "value", None).await.map(|_| true),
            Request::Get => client.get("failover").await.map(|_| true),
            Request::Renew => self.renewer.keep_lease_alive(self.lease).await.map(|_| true),
            Request::Call | Request::LateCall => {
                Ok(client.handler(drill::SERVICE, "", "run").call::<u64>(&()).await?.is_ok())
            }
            Request::Task => {
                let id = TaskId(client.submit_task(program("1")).await?.id);
                loop {
                    match client.get_task(By::Id(id.0)).await?.found.map(|task| task.phase()) {
                        Some(TaskPhase::Succeeded) => return Ok(true),
                        Some(TaskPhase::Failed | TaskPhase::Lost) | None => return Ok(false),
                        Some(_) => sleep(PERIOD).await,
                    }
                }
            }
            Request::Address => {
                let lost = self.lost.lock().unwrap().map(|id| format!("machine-{id}\""));
                let mut published = Vec::new();
                for place in 0..2 {
                    published.extend(client.get(format!("/services/web/{place}")).await?);
                }
                let is_lost = |value: &[u8]| lost.iter().any(|lost| String::from_utf8_lossy(value).contains(lost));
                Ok(!published.is_empty() && !published.iter().any(|key| is_lost(&key.value)))
            }
        }
    }
}

fn program(millis: &str) -> TaskSpec {
    TaskSpec { command: ["sim", millis, "0"].map(String::from).into(), ..TaskSpec::default() }
}

/// The callers of a plan in which one machine fails.
#[derive(Default)]
pub struct Failover {
    callers: Mutex<Option<(Arc<Callers>, NodeHandle)>>,
    pub(crate) measured: Mutex<Option<Measured>>,
}

#[async_trait(?Send)]
impl Load for Failover {
    async fn prepare(self: Arc<Self>, run: &Run) {
        let cluster = run.cluster.clone();
        if cluster.plan.nodes != 3 || !run.has(Extra::Failover) {
            return;
        }
        let (io, node) = run.caller();
        let url = drill::start_program(&cluster.world, &Arc::default(), Health::Good);
        let started = node.spawn(async move { Callers::start(io, &cluster.endpoints, url).await });
        *self.callers.lock().unwrap() = Some((started.await.expect("its host stays up"), node));
    }

    fn start(self: Arc<Self>, run: &Run) {
        let Some((callers, node)) = self.callers.lock().unwrap().take() else { return };
        let cluster = run.cluster.clone();
        run.foreground.start(&node, |_| async move {
            let measured = measure(&cluster, &callers).await;
            cluster.world.trace.event(format_args!("failover: {measured:?}"));
            *self.measured.lock().unwrap() = Some(measured);
        });
    }
}

async fn measure(cluster: &Cluster, callers: &Arc<Callers>) -> Measured {
    let began = TimeHandle::current().elapsed();
    let requests = [Request::Put, Request::Get, Request::Renew, Request::Call, Request::Address];
    let Some((at, outage)) = Outage::of(&cluster.plan, cluster.leader()) else {
        let waits = callers.longest_waits(&[&requests[..], &[Request::Task]].concat(), LOADED).await;
        return Measured { began, outage: None, waits };
    };
    let after_fault = async {
        sleep(at + Duration::from_millis(1)).await;
        *callers.lost.lock().unwrap() = outage.loses_instances().then(|| cluster.id(outage.victim));
        let late = async {
            sleep(SUSPECTED_AFTER).await;
            callers.longest_waits(&[Request::Task, Request::LateCall], Duration::from_secs(1)).await
        };
        let (mut waits, late) = tokio::join!(callers.longest_waits(&requests, WATCHED), late);
        waits.extend(late);
        waits
    };
    let (_, waits) = tokio::join!(callers.longest_waits(&requests, at), after_fault);
    Measured { began, outage: Some(outage), waits }
}
