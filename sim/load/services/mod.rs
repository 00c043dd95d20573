//! Load: in some runs, two operators that use every verb on four services, also during each other's updates, and a client
//! that calls the published addresses. Once all is healed, `exercise` checks what single operations promise.
//! `oracle/services` and `oracle/served` judge the rest.

mod exercise;
pub(super) mod specs;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use self::exercise::Exercises;
use self::specs::{DB, NAMES};
use super::Load;
use crate::client::{Client, ClientError};
use crate::io::RngStream;
use crate::proto::v1::control_job::Verb as Control;
use crate::sim::cluster::CLIENT_TIMEOUT;
use crate::sim::oracle::attempts::Ledger;
use crate::sim::oracle::services::Addresses;
use crate::sim::run::{Run, Verdict};

/// Between two looks at the published addresses.
const LOOK: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put,
    Plan,
    Scale,
    Revert,
    Start,
    Stop,
    Remove,
    Control(Control),
    DeleteVolume,
}

/// The verbs of each operator. Repeated ones are drawn more often.
const VERBS: [&[Verb]; 2] = {
    use Control::{Pause, Promote, Restart, Resume};
    use Verb::{DeleteVolume, Plan, Put, Remove, Revert, Scale, Start, Stop};
    let (restart, promote) = (Verb::Control(Restart), Verb::Control(Promote));
    let (pause, resume) = (Verb::Control(Pause), Verb::Control(Resume));
    [
        &[Put],
        &[
            Plan,
            Scale,
            Scale,
            Revert,
            Start,
            Start,
            Stop,
            Remove,
            restart,
            restart,
            promote,
            promote,
            pause,
            resume,
            resume,
            DeleteVolume,
        ],
    ]
};

/// The clients, and whether there are any.
#[derive(Default)]
pub struct Services(AtomicBool);

#[async_trait(?Send)]
impl Load for Services {
    fn start(self: Arc<Self>, run: &Run) {
        let plan = &run.cluster.plan;
        if plan.submitters == 0 || !(plan.has_services || run.rng("services").chance(200)) {
            return;
        }
        self.0.store(true, Ordering::Relaxed);
        // In most runs the operators keep to one service, so that their commands meet.
        let favourite = *run.rng("favourite service").pick(&NAMES);
        for (id, verbs) in VERBS.into_iter().enumerate() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let (mut rng, world) = (run.rng(&format!("operator {id} of services")), run.cluster.world.clone());
            run.background.start(&node, |goes_on| async move {
                while goes_on() {
                    let name = if rng.chance(600) { favourite } else { *rng.pick(&NAMES) };
                    let verb = *rng.pick(verbs);
                    let done = perform(&client, name, verb, &mut rng, &world.ledger).await;
                    world.trace.event(format_args!("service {name} {verb:?}: {done:?}"));
                    client.pause(Duration::from_millis(rng.range(1, 9_000))).await;
                }
            });
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (world, watch) = (run.cluster.world.clone(), run.cluster.watch.clone());
        run.background.start(&node, |goes_on| async move {
            let mut addresses = Addresses::default();
            while goes_on() {
                addresses.look(&client, &world.ledger, &watch.violations).await;
                client.pause(LOOK).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !self.0.load(Ordering::Relaxed) {
            return Ok(());
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let exercises = Exercises::new(client, run.cluster.clone(), run.rng("exercises"));
        run.ask(node.spawn(exercises.run())).await
    }
}

async fn perform(
    client: &Client,
    name: &str,
    verb: Verb,
    rng: &mut RngStream,
    ledger: &Ledger,
) -> Result<(), ClientError> {
    match verb {
        Verb::Put => client.put_job(specs::draw(rng, name), None).await.map(drop),
        Verb::Plan => client.plan_job(specs::draw(rng, name)).await.map(drop),
        Verb::Scale | Verb::Revert | Verb::Start => {
            let versions = client.get_job(name).await?.versions;
            let Some(newest) = versions.last() else { return Ok(()) };
            let chosen = if matches!(verb, Verb::Revert) { rng.pick(&versions) } else { newest };
            let mut spec = chosen.spec.clone().unwrap_or_default();
            if matches!(verb, Verb::Scale) {
                spec.service.get_or_insert_default().count = rng.range(0, 4) as u32;
            }
            client.put_job(spec, Some(newest.version)).await.map(drop)
        }
        Verb::Stop => client.stop_job(name, false).await.map(drop),
        Verb::Remove => client.stop_job(name, true).await.map(drop),
        Verb::Control(verb) => client.control_job(name, verb).await.map(drop),
        Verb::DeleteVolume => {
            let mut volumes = client.list_volumes().await?.volumes;
            volumes.retain(|volume| volume.job == DB);
            let Some(volume) = (!volumes.is_empty()).then(|| rng.pick(&volumes)) else { return Ok(()) };
            ledger.served().may_be_deleted(&volume.name);
            client.delete_volume(&volume.name, rng.chance(500)).await
        }
    }
}
