//! Load: in some runs, a client that keeps two services, one of them exclusive, and changes their versions and how many instances there are.
//! `oracle/services` says what must be true of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use super::Load;
use crate::io::RngStream;
use crate::node::Role;
use crate::proto::v1::{JobSpec, JobStep, Port, Resources, Service, TaskOptions, TaskSpec};
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::host::disk::PowerCut;
use crate::sim::oracle::services::{self, Addresses};
use crate::sim::plan::fault::Fault;
use crate::sim::run::{Run, Verdict};

/// The services.
pub const NAMES: [&str; 2] = ["many", "one"];
/// Between two looks at the published addresses.
const LOOK: Duration = Duration::from_secs(1);

/// The client, and whether there is one.
#[derive(Default)]
pub struct Services(AtomicBool);

#[async_trait(?Send)]
impl Load for Services {
    fn start(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.submitters == 0 || !run.rng("services").chance(250) {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (mut rng, world) = (run.rng("what services do"), run.cluster.world.clone());
        run.background.start(&node, |goes_on| async move {
            while goes_on() {
                let spec = draw(&mut rng);
                // While members of an older version are there, it is refused.
                let put = client.put_job(spec.clone(), None).await;
                world.trace.event(format_args!("service {} is put: {put:?}", spec.name));
                client.pause(Duration::from_millis(rng.range(1, 20_000))).await;
            }
        });
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (world, watch) = (run.cluster.world.clone(), run.cluster.watch.clone());
        run.background.start(&node, |goes_on| async move {
            let mut addresses = Addresses::default();
            while goes_on() {
                let found = client.list("/services/").await.ok();
                addresses.look(found, &world.ledger, &watch.violations);
                client.pause(LOOK).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (watch, ledger) = (run.cluster.watch.clone(), run.cluster.world.ledger.clone());
        let good = NAMES.map(|name| service(name, "1000000000", "0", 2));
        // One that keeps no state, and is not the only one that runs something.
        let plan = &run.cluster.plan;
        let runs = plan.places().filter(|place| plan.role(*place) != Role::Server).count();
        let cut = PowerCut { drop_permille: 0, tear_permille: 0 };
        let lost = Fault::Power { node: plan.nodes, cut, down: Duration::from_secs(30) };
        let may_lose = plan.workers > 0 && runs > 1 && !plan.is_undisturbed();
        let lose_worker = may_lose.then(|| run.cluster.inflict(lost));
        let keeps_tasks = plan.keeps_tasks;
        let check =
            async move { services::check(&client, &good, keeps_tasks, lose_worker, &ledger, &watch.violations).await };
        run.ask(node.spawn(check)).await
    }
}

fn draw(rng: &mut RngStream) -> JobSpec {
    // Some do not last, and some never get healthy.
    let (millis, code) =
        *rng.pick(&[("1000000000", "0"), ("1000000001", "0"), ("20000", "0"), ("300", "1"), ("1000000000", "sick")]);
    service(NAMES[rng.range(0, 2) as usize], millis, code, rng.range(1, 4) as u32)
}

pub(super) fn service(name: &str, millis: &str, code: &str, count: u32) -> JobSpec {
    let is_one = name == NAMES[1];
    let mut command = vec!["sim".to_owned(), millis.into(), code.replace("sick", "0")];
    command.extend((code == "sick").then(|| code.into()));
    let resources = Resources { cpu_milli: 10, memory_bytes: 1 << 20, disk_bytes: 0 };
    let task = TaskSpec { command, resources: Some(resources), kill_grace_ms: 500, ..TaskSpec::default() };
    let ports = vec![Port { name: "http".into(), number: 0 }];
    let options = Some(TaskOptions { ports, ..TaskOptions::default() });
    let step = JobStep { task: Some(task), options, ..JobStep::default() };
    let service = Service { count: if is_one { 1 } else { count }, exclusive: is_one, ..Service::default() };
    JobSpec { name: name.into(), steps: vec![step], service: Some(service), ..JobSpec::default() }
}
