//! Load: services of containers in a network with few addresses. One has a published port, two have a volume, and one mounts both of those.
//! `oracle/networks` calls them.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::Reject;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::proto::v1::{self, control_job};
use cairn_model::proto::v1::{ContainerNetwork, NetworkSpec, PortMapping, RevertJob, VolumeOrder, volume_order};
use cairn_model::rules::{format, publish, task};
use cairn_sdk::client::{Client, ClientError};

use super::Load;
use super::services::packages::add_image;
use super::services::specs::{CRASHES_LATE, GOOD, SICK, SLOW, parts, version};
use crate::cluster::{CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT};
use crate::host::timer::timeout;
use crate::oracle::jobs::Patience;
use crate::oracle::networks::{Calls, call};
use crate::run::{Run, Verdict};

const FRONT: &str = "front";
const STORE: &str = "store";
const FILES: &str = "files";
/// It uses the volume of [`STORE`], and perhaps that of [`FILES`].
const SIDECAR: &str = "sidecar";
const NAMES: [&str; 4] = [FRONT, STORE, SIDECAR, FILES];
const NETWORK: &str = "boxes";
const PORT: u16 = 8_080;
const ENDS: &str = "sim 3000 0";
const COMMAND_MAX: Duration = Duration::from_secs(20);
const SETTLED_MAX: Duration = Duration::from_secs(240);
/// These take longer than the leader's pause between two decisions.
const SETTLED_POLLS: u32 = 5;
const UNBROKEN: &str = "an update breaks neither a name nor a published port";

#[derive(Clone, Copy, Debug)]
enum Verb {
    Put,
    Restart,
    Revert,
    Stop,
    Delete,
    Move,
    CancelMove,
    AllowPath,
    DeleteNetwork,
}

const VERBS: &[Verb] = {
    use self::Verb::*;
    &[Put, Put, Put, Put, Put, Put, Restart, Revert, Stop, Delete, Move, Move, CancelMove, AllowPath, DeleteNetwork]
};

pub(crate) struct Containers;

#[async_trait(?Send)]
impl Load for Containers {
    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_networks {
            return;
        }
        let (client, node) = run.client(CLIENT_TIMEOUT);
        let (cluster, mut rng) = (run.cluster.clone(), run.rng("containers"));
        run.background.start(&node, move |goes_on| async move {
            let (name, range) = (NETWORK.into(), "10.0.9.0/28".into());
            let _ =
                client.create_network(NetworkSpec { name, range, is_for_containers: true, ..Default::default() }).await;
            while goes_on() {
                let (verb, name) = (*rng.pick(VERBS), *rng.pick(&NAMES));
                let result = timeout(COMMAND_MAX, perform(verb, name, &client, &cluster, &mut rng)).await;
                cluster.world.trace.event(format_args!("containers {verb:?} {name}: {result:?}"));
                client.pause(Duration::from_millis(rng.range(1, 2_500))).await;
            }
        });
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_networks {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let (cluster, mut rng) = (run.cluster.clone(), run.rng("healed containers"));
        cluster.members.iter().filter_map(|it| it.host.overlay()).for_each(|overlay| overlay.kernel().faults = None);
        let settles = async move {
            exercise(&client, &cluster, &mut rng).await.map_err(|why| format!("containers do not settle: {why}"))
        };
        run.ask(node.spawn(settles)).await
    }
}

/// Puts a version, and returns its label.
async fn put(
    client: &Client,
    cluster: &Cluster,
    name: &str,
    command: &str,
    count: u32,
    rng: &mut RngStream,
    change: impl FnOnce(&mut v1::Service, &mut v1::TaskOptions, &mut RngStream),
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
        FILES => (options.volumes, options.volumes_of) = (vec![FILES.into()], format!("{FILES}/0")),
        _ => (options.volumes, options.volumes_of) = (vec!["data".into()], format!("{STORE}/0")),
    }
    add_image(client, cluster, &mut spec, rng).await?;
    let (service, _, options) = parts(&mut spec);
    change(service, options, rng);
    client.put_job(spec, None).await.map(|_| label)
}

/// Sometimes adds what a Compose project has with Docker's defaults.
fn draw_keys(service: &mut v1::Service, options: &mut v1::TaskOptions, rng: &mut RngStream) {
    if rng.chance(500) {
        return;
    }
    service.restart = rng.range(0, 2) as i32;
    if service.restart > 0 && rng.chance(700) {
        service.count = 1;
    }
    let update = service.update.get_or_insert_default();
    update.stops_first = rng.chance(500);
    update.halts = rng.chance(500);
    let network = options.network.get_or_insert_default();
    network.reaches_unhealthy = rng.chance(500);
    network.numbered_from = Some(rng.range(0, 2) as u32);
    if options.volumes == ["data"] && rng.chance(500) {
        mount_files(options);
    }
    if rng.chance(200) {
        let mount = v1::Mount {
            host_path: "/srv/a".into(),
            path: "/a".into(),
            is_read_only: Some(rng.chance(500)),
            name: String::new(),
        };
        options.package.get_or_insert_default().mounts.push(mount);
    }
}

fn mount_files(options: &mut v1::TaskOptions) {
    options.more_volumes = vec![v1::SharedDirectory { name: FILES.into(), owner: format!("{FILES}/0") }];
}

async fn order(
    client: &Client,
    job: &str,
    verb: volume_order::Verb,
    to: u64,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    let order = VolumeOrder { id: rng.bits().max(1), verb: verb.into(), to, ..Default::default() };
    client.order_volume(&format!("{job}/0"), order, |_| {}).await
}

async fn perform(
    verb: Verb,
    name: &str,
    client: &Client,
    cluster: &Cluster,
    rng: &mut RngStream,
) -> Result<(), ClientError> {
    match verb {
        Verb::Put => {
            let command = *rng.pick(&[GOOD, GOOD, SLOW, SICK, CRASHES_LATE, ENDS]);
            put(client, cluster, name, command, rng.range(1, 5) as u32, rng, draw_keys).await.map(drop)
        }
        Verb::Restart => client.control_job(name, control_job::Verb::Restart).await.map(drop),
        Verb::Revert => {
            let revert = RevertJob {
                name: name.into(),
                version: rng.range(0, 3),
                migrates: rng.chance(500),
                ..RevertJob::default()
            };
            client.revert_job(revert).await.map(drop)
        }
        Verb::Stop => client.stop_job(name, false).await.map(drop),
        Verb::Delete => client.stop_job(name, true).await.map(drop),
        Verb::Move => order(client, if name == FILES { FILES } else { STORE }, volume_order::Verb::Move, 0, rng).await,
        Verb::CancelMove => order(client, STORE, volume_order::Verb::CancelMove, 0, rng).await,
        Verb::AllowPath => {
            let path = v1::HostPath { namespace: "default".into(), path: "/srv".into(), is_read_only: rng.chance(300) };
            let request = v1::AllowPath { worker: rng.range(1, 7), path: Some(path), revokes: rng.chance(200) };
            client.execute(v1::command::Kind::AllowPath(request)).await.map(drop)
        }
        Verb::DeleteNetwork => client.delete_network(NETWORK).await,
    }
}

/// Starts a service, calls it throughout an update, and removes everything.
async fn exercise(client: &Client, cluster: &Cluster, rng: &mut RngStream) -> Result<(), BoxError> {
    if client.is_before(format::CONTAINER_NETWORKS).await? {
        return Ok(());
    }
    remove(client, &[STORE, SIDECAR, FILES]).await?;
    // Addresses that are held for removed workers may leave too few.
    let networks = client.list_networks().await?;
    let is_crowded = networks.iter().any(|it| it.name() == NETWORK && it.free_count().is_ok_and(|free| free < 5));
    if is_crowded && !cluster.condemned().is_empty() {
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
    delete_volumes(client, cluster).await?;
    if !client.is_before(format::SHARED_MOVES).await? {
        put(client, cluster, FRONT, ENDS, 1, rng, |service, _, _| service.set_restart(v1::service::Restart::OnFailure))
            .await?;
        move_sharers(client, cluster, rng).await?;
        let patience = Patience::begin(SETTLED_MAX);
        while client.get_job(FRONT).await?.job.is_none_or(|job| job.finished.is_none()) {
            patience.pause("a service that has exited with 0 does not finish").await?;
        }
        remove(client, &NAMES).await?;
        delete_volumes(client, cluster).await?;
    }
    Ok(())
}

async fn delete_volumes(client: &Client, cluster: &Cluster) -> Result<(), BoxError> {
    for job in [STORE, FILES] {
        if let Some(volume) = client.get_volume(&format!("{job}/0")).await? {
            cluster.world.ledger.served().may_be_deleted(&volume.name);
            client.delete_volume(&volume.name, true).await?;
        }
    }
    Ok(())
}

/// Joins two volumes for a service that mounts both, and moves all with one order. Each start checks their data.
async fn move_sharers(client: &Client, cluster: &Cluster, rng: &mut RngStream) -> Result<(), BoxError> {
    for name in [STORE, FILES] {
        put(client, cluster, name, GOOD, 1, rng, |_, _, _| {}).await?;
    }
    put(client, cluster, SIDECAR, "sim 1000000000 0 stubborn", 1, rng, |_, options, _| mount_files(options)).await?;
    let home = healthy_on(client, STORE).await?;
    healthy_on(client, FILES).await?;
    move_volume(client, cluster, FILES, home, rng).await?;
    healthy_on(client, SIDECAR).await?;
    let mut others = client.list_workers().await?.into_iter().filter(|it| it.id != home);
    if !others
        .any(|it| it.status() == v1::WorkerStatus::Online && it.features.iter().any(|it| it == "container-network"))
    {
        return Ok(());
    }
    let errors_before = cluster.world.ledger.volume_errors();
    move_volume(client, cluster, STORE, 0, rng).await?;
    let patience = Patience::begin(SETTLED_MAX);
    while client
        .list_volumes()
        .await?
        .volumes
        .iter()
        .any(|it| [STORE, FILES].contains(&&*it.job) && !it.orders.is_empty())
    {
        patience.pause("the moves of the sharers do not end").await?;
    }
    let target = healthy_on(client, STORE).await?;
    let is_together = healthy_on(client, FILES).await? == target;
    // A first error may fail one move, and a second the return of the other volume.
    if !is_together && cluster.world.ledger.volume_errors() >= errors_before + 2 {
        return move_volume(client, cluster, FILES, target, rng).await;
    }
    if !is_together || healthy_on(client, SIDECAR).await? != target {
        return Err("the sharers have not moved together".into());
    }
    Ok(())
}

/// A move may fail only if the simulator has made a disk fail meanwhile. It is then ordered again at once, which may be
/// refused while the other volume returns.
async fn move_volume(
    client: &Client,
    cluster: &Cluster,
    job: &str,
    to: u64,
    rng: &mut RngStream,
) -> Result<(), BoxError> {
    let mut after_failure = None;
    loop {
        let errors_before = cluster.world.ledger.volume_errors();
        match order(client, job, volume_order::Verb::Move, to, rng).await {
            Err(_) if cluster.world.ledger.volume_errors() > errors_before => {
                after_failure = Some(Patience::begin(SETTLED_MAX));
            }
            Err(ClientError::Rejected(Reject::Conflict(why))) if let Some(patience) = &after_failure => {
                patience.pause(&why).await?;
            }
            result => return Ok(result?),
        }
    }
}

/// The worker of a service, once that is healthy.
async fn healthy_on(client: &Client, name: &str) -> Result<u64, BoxError> {
    let patience = Patience::begin(SETTLED_MAX);
    loop {
        let instances = client.get_job(name).await?.instances;
        match instances.iter().filter(|it| publish::is_fit(it)).find_map(task::current) {
            Some(attempt) => return Ok(attempt.worker),
            None => patience.pause(&format!("{name} is not healthy")).await?,
        }
    }
}

/// Puts a version of [`FRONT`], and calls it until only that version is left.
async fn roll_out(
    client: &Client,
    cluster: &Cluster,
    command: &str,
    rng: &mut RngStream,
    check: impl Fn(&Result<Calls, String>),
) -> Result<Calls, BoxError> {
    let (label, patience) =
        (put(client, cluster, FRONT, command, 2, rng, |_, _, _| {}).await?, Patience::begin(SETTLED_MAX));
    let mut settled_polls = 0;
    loop {
        let reply = client.get_job(FRONT).await?;
        let live: Vec<_> = reply.instances.into_iter().filter(|it| !task::is_ended(it)).collect();
        // Just after a version is good, its port may begin to return to a worker that had it earlier.
        let job = reply.job.unwrap_or_default();
        let stays = job.good_version == job.version && job.status.is_none_or(|status| status.returns_to == 0);
        settled_polls =
            if stays && live.len() == 2 && live.iter().all(publish::is_fit) { settled_polls + 1 } else { 0 };
        let is_settled = settled_polls >= SETTLED_POLLS;
        let calls = call(cluster, FRONT, PORT);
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
