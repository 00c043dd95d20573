//! Load: in some runs, two clients that use every verb on one VM, also in the middle of each other's commands.
//! `oracle/guest` and `oracle/attempts` check the VM.

use std::sync::Arc;
use std::time::Duration;

use super::Load;
use super::services::service;
use crate::client::{Client, ClientError};
use crate::io::RngStream;
use crate::limits::GUEST_MEMORY_MIN;
use crate::proto::v1::snapshots_request::Order;
use crate::proto::v1::{File, Guest, JobSpec, Resources, SnapshotsRequest, TaskOptions};
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::host::timer::timeout;
use crate::sim::run::Run;
use crate::state::task;

const NAME: &str = "vm";

#[derive(Clone, Copy, Debug)]
enum Verb {
    Start,
    Update,
    Stop,
    Suspend,
    Delete,
    Snapshot,
    Restore,
    Forget,
    ListSnapshots,
}

/// The verbs of each client. Repeated ones are drawn more often.
const VERBS: [&[Verb]; 2] = {
    use Verb::*;
    [
        &[Start, Start, Start, Start, Start, Update, Update, Suspend, Suspend, Suspend, Suspend, Stop, Delete],
        &[Start, Snapshot, Snapshot, Restore, Restore, Forget, ListSnapshots],
    ]
};

/// The clients.
pub(crate) struct Vms;

impl Load for Vms {
    fn start(self: Arc<Self>, run: &Run) {
        if run.cluster.plan.submitters == 0 || !run.rng("vms").chance(300) {
            return;
        }
        for (id, verbs) in VERBS.into_iter().enumerate() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let mut rng = run.rng(&format!("vm client {id}"));
            let world = run.cluster.world.clone();
            run.background.start(&node, move |goes_on| async move {
                while goes_on() {
                    let verb = *rng.pick(verbs);
                    // The client itself would wait an hour for a snapshot.
                    let result = timeout(2 * CLIENT_TIMEOUT, perform(verb, &client, &mut rng)).await;
                    world.trace.event(format_args!("vm {verb:?}: {result:?}"));
                    client.pause(Duration::from_millis(rng.range(1, 5_000))).await;
                }
            });
        }
    }
}

async fn perform(verb: Verb, client: &Client, rng: &mut RngStream) -> Result<(), ClientError> {
    let name = (*rng.pick(&["a", "b"])).to_owned();
    let order = match verb {
        Verb::Start => return client.put_job(spec("1000000000", GUEST_MEMORY_MIN), None).await.map(drop),
        Verb::Update => return client.put_job(draw(rng), None).await.map(drop),
        Verb::Stop => return client.stop_job(NAME, false).await.map(drop),
        Verb::Suspend => return client.suspend_job(NAME).await.map(drop),
        Verb::Delete => return client.stop_job(NAME, true).await.map(drop),
        Verb::Snapshot => Some(Order::Save(name)),
        Verb::Restore => Some(Order::Load(name)),
        Verb::Forget => Some(Order::Delete(name)),
        Verb::ListSnapshots => None,
    };
    let instances = client.get_job(NAME).await?.instances;
    match instances.iter().find_map(|task| Some((task.id, task::current(task)?.token))) {
        Some((task, token)) => client.snapshots(SnapshotsRequest { task, token, order }).await.map(drop),
        None => Ok(()),
    }
}

/// A version that may have another memory size, exit by itself, or ignore the power button.
fn draw(rng: &mut RngStream) -> JobSpec {
    let mut spec = spec(if rng.chance(300) { "20000" } else { "1000000000" }, rng.range(1, 4) * GUEST_MEMORY_MIN);
    let task = spec.steps[0].task.get_or_insert_default();
    task.command.extend(rng.chance(300).then(|| "stubborn".into()));
    task.kill_grace_ms = rng.range(100, 5_000);
    spec
}

fn spec(millis: &str, memory_bytes: u64) -> JobSpec {
    let mut spec = service(NAME, millis, "0", 1);
    let kernel = Some(File { hash: "a".repeat(64), bytes: 1, name: "kernel".into() });
    let guest = Some(Guest { cpu: 1, memory_bytes, kernel, ..Guest::default() });
    spec.steps[0].options = Some(TaskOptions { guest, ..TaskOptions::default() });
    spec.steps[0].task.get_or_insert_default().resources =
        Some(Resources { cpu_milli: 10, memory_bytes, disk_bytes: 0 });
    spec
}
