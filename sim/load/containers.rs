//! Load: services of containers in a network with few addresses. One has a published port, and two share a volume.
//! `oracle/networks` calls them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::control_job;
use cairn_model::proto::v1::{ContainerNetwork, NetworkSpec, PortMapping, RevertJob, VolumeOrder, volume_order};
use cairn_model::rules::{format, publish, task};
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::services::packages::add_image;
use super::services::specs::{CRASHES_LATE, GOOD, SICK, SLOW, parts, version};
use crate::cluster::{CLIENT_TIMEOUT, Cluster};
use crate::host::timer::timeout;
use crate::oracle::jobs::Patience;
use crate::oracle::networks::{Calls, call};
use crate::run::{Run, Verdict};

const FRONT: &str = "front";
const STORE: &str = "store";
/// It uses the volume of [`STORE`].
const SIDECAR: &str = "sidecar";
const NAMES: [&str; 3] = [FRONT, STORE, SIDECAR];
const NETWORK: &str = "boxes";
const PORT: u16 = 8_080;
const COMMAND_MAX: Duration = Duration::from_secs(20);
const SETTLED_MAX: Duration = Duration::from_secs(900);
const UNBROKEN: &str = "an update breaks neither a name nor a published port";

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put,
    Restart,
    Revert,
    Stop,
    Delete,
    Move,
    DeleteNetwork,
}

const VERBS: &[Verb] = {
    use self::Verb::*;
    &[Put, Put, Put, Put, Put, Put, Restart, Revert, Stop, Delete, Move, DeleteNetwork]
};

pub(crate) struct Containers;

#[async_trait(?Send)]
impl Load for Containers {
    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_networks {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (world, mut rng) = (run.cluster.world.clone(), run.rng("containers"));
        run.background.start(&node, move |goes_on| async move {
            let (name, range) = (NETWORK.into(), "10.0.9.0/28".into());
            let _ =
                client.create_network(NetworkSpec { name, range, is_for_containers: true, ..Default::default() }).await;
            while goes_on() {
                let (verb, name) = (*rng.pick(VERBS), *rng.pick(&NAMES));
                let result = timeout(COMMAND_MAX, perform(verb, name, &client, &mut rng)).await;
                world.trace.event(format_args!("containers {verb:?} {name}: {result:?}"));
                client.pause(Duration::from_millis(rng.range(1, 2_500))).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_networks {
            return Ok(());
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (cluster, mut rng) = (run.cluster.clone(), run.rng("healed containers"));
        cluster.members.iter().filter_map(|it| it.host.overlay()).for_each(|overlay| overlay.kernel().faults = None);
        let settles = async move {
            let patience = Patience::begin(SETTLED_MAX);
            while let Err(why) = exercise(&client, &cluster, &mut rng).await.map_err(|why| why.to_string()) {
                patience.pause(&format!("containers do not settle ({why})")).await?;
            }
            Ok(())
        };
        run.ask(node.spawn(settles)).await
    }
}

/// Puts a version, and returns its label.
async fn put(
    client: &Client,
    name: &str,
    command: &str,
    count: u32,
    rng: &mut RngStream,
) -> Result<String, ClientError> {
    let label = rng.bits().to_string();
    let mut spec = version(name, command, &label);
    let (service, _, options) = parts(&mut spec);
    service.count = count;
    service.update.get_or_insert_default().min_healthy_ms = Some(rng.range(0, 5_000));
    options.health.iter_mut().for_each(|check| check.retries = rng.range(0, 5) as u32);
    let ports = vec![PortMapping {
        name: "http".into(),
        container: 80,
        is_udp: false,
        address: String::new(),
        ..PortMapping::default()
    }];
    options.network = Some(ContainerNetwork { aliases: vec![format!("v{label}")], ports, ..Default::default() });
    match name {
        FRONT => options.ports[0].number = PORT.into(),
        _ => (options.volumes, options.volumes_of) = (vec!["data".into()], format!("{STORE}/0")),
    }
    add_image(client, &mut spec, rng).await?;
    client.put_job(spec, None).await.map(|_| label)
}

async fn perform(verb: Verb, name: &str, client: &Client, rng: &mut RngStream) -> Result<(), ClientError> {
    match verb {
        Verb::Put => {
            let command = *rng.pick(&[GOOD, GOOD, SLOW, SICK, CRASHES_LATE]);
            put(client, name, command, rng.range(1, 5) as u32, rng).await.map(drop)
        }
        Verb::Restart => client.control_job(name, control_job::Verb::Restart).await.map(drop),
        Verb::Revert => {
            let revert =
                RevertJob { name: name.into(), version: rng.range(0, 3), migrates: rng.chance(500), replaces: None };
            client.revert_job(revert).await.map(drop)
        }
        Verb::Stop => client.stop_job(name, false).await.map(drop),
        Verb::Delete => client.stop_job(name, true).await.map(drop),
        Verb::Move => {
            let order =
                VolumeOrder { id: rng.bits().max(1), verb: volume_order::Verb::Move.into(), ..Default::default() };
            client.order_volume(&format!("{STORE}/0"), order, |_| {}).await
        }
        Verb::DeleteNetwork => client.delete_network(NETWORK).await,
    }
}

/// Starts a service, calls it throughout an update, and removes everything.
async fn exercise(client: &Client, cluster: &Cluster, rng: &mut RngStream) -> Result<(), BoxError> {
    if client.is_before(format::CONTAINER_NETWORKS).await? {
        return Ok(());
    }
    remove(client, &[STORE, SIDECAR]).await?;
    // Addresses that are held for removed workers may leave too few.
    if client.list_networks().await?.iter().any(|it| it.name() == NETWORK && it.free_count().is_ok_and(|free| free < 5))
    {
        remove(client, &[FRONT]).await?;
        client.delete_network(NETWORK).await?;
    }
    let before = roll_out(client, cluster, GOOD, rng, |_| {}).await?;
    let check = |calls: &Result<Calls, String>| {
        if !calls.as_ref().is_ok_and(|it| it.addresses == before.addresses && it.open_on.is_superset(&before.open_on)) {
            cluster.world.ledger.violations.add(UNBROKEN, format!("{before:?} became {calls:?}"));
        }
    };
    roll_out(client, cluster, SLOW, rng, check).await?;
    sometimes!("containers called a service through its update");
    remove(client, &[FRONT]).await?;
    if let Some(volume) = client.get_volume(&format!("{STORE}/0")).await? {
        client.delete_volume(&volume.name, true).await?;
    }
    Ok(())
}

/// Puts a version of [`FRONT`], and calls it until only that version is left.
async fn roll_out(
    client: &Client,
    cluster: &Cluster,
    command: &str,
    rng: &mut RngStream,
    check: impl Fn(&Result<Calls, String>),
) -> Result<Calls, BoxError> {
    let (label, patience) = (put(client, FRONT, command, 2, rng).await?, Patience::begin(SETTLED_MAX));
    loop {
        let live: Vec<_> =
            client.get_job(FRONT).await?.instances.into_iter().filter(|it| !task::is_ended(it)).collect();
        let (is_settled, calls) = (live.len() == 2 && live.iter().all(publish::is_fit), call(cluster, FRONT, PORT));
        check(&calls);
        match calls {
            Ok(calls) if is_settled && calls.labels.iter().eq([&label]) && !calls.open_on.is_empty() => {
                return Ok(calls);
            }
            calls => {
                let attempts = Vec::from_iter(live.iter().map(|task| task.attempts.last()));
                patience.pause(&format!("{FRONT} does not answer with {label}: {calls:?}; {attempts:?}")).await?;
            }
        }
    }
}

/// Removes jobs, and waits until they are gone.
pub(super) async fn remove(client: &Client, names: &[&str]) -> Result<(), BoxError> {
    let patience = Patience::begin(SETTLED_MAX);
    for name in names {
        while let Some(job) = client.get_job(name).await?.job {
            if !job.removed {
                client.stop_job(name, true).await?;
            }
            patience.pause(&format!("{name} is not removed")).await?;
        }
    }
    Ok(())
}
