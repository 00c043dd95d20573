//! Load: clients that create and delete private networks, and VMs that compete for their few addresses.
//! `oracle/networks` checks the guests.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::NetworkId;
use cairn_model::io::{BoxError, RngStream};
use cairn_model::limits::{GUEST_MEMORY_MIN, WORKER_LEASE};
use cairn_model::proto::v1::change_access::Change;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{
    CreateToken, GuestPort, Interface, JobSpec, NetworkSpec, Port, Task, Volume, VolumeOrder, Worker, volume_order,
};
use cairn_model::rules::vm;
use cairn_sdk::client::{Client, ClientError};
use cairn_state::task;

use super::vms::User;
use super::{Load, team, vms};
use crate::cluster::{CLIENT_TIMEOUT, Cluster, EXERCISE_TIMEOUT};
use crate::host::timer::timeout;
use crate::oracle::jobs::Patience;
use crate::oracle::networks::{CONFINED, deliver};
use crate::run::{Run, Verdict};

/// Names, and the third byte of their ranges. The last two overlap.
const NETWORKS: [(&str, u8); 3] = [("lan", 1), ("dmz", 2), ("twin", 2)];
const GUESTS: [&str; 5] = ["guest-a", "guest-b", "guest-c", "guest-d", "guest-e"];
/// A team with a namespace, a role and a network of this name, and its VMs.
const TENANT: (&str, u8) = ("tenant", 3);
const TENANT_GUESTS: [&str; 2] = ["tenant:guest-f", "tenant:guest-g"];
const RECORDS: &str = "/skydns/internal/cairn/";
const COMMAND_MAX: Duration = Duration::from_secs(20);
/// How long each phase in a healed cluster may take: an abandoned move, and pauses after failures.
const SETTLED_MAX: Duration = Duration::from_secs(180);
/// How long frames may be lost while all guests run.
const CONNECTED_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Verb {
    CreateNetwork,
    DeleteNetwork,
    List,
    Release,
    Put,
    Stop,
    Delete,
    Move,
    FlushFirewall,
}

const VERBS: [&[Verb]; 3] = {
    use self::Verb::*;
    [&[Put], &[Put, Put, Put, Stop, Delete, CreateNetwork, DeleteNetwork, List], &[Move, Move, Release, FlushFirewall]]
};

/// What changes a VM's saved memory, which fits only one address.
const MEMORY_VERBS: [vms::Verb; 6] = {
    use super::vms::Verb::*;
    [Snapshot, Snapshot, Restore, Restore, Suspend, PowerOff]
};

pub(crate) struct Networks;

#[async_trait(?Send)]
impl Load for Networks {
    fn start(self: Arc<Self>, run: &Run) {
        if !run.cluster.plan.has_networks {
            return;
        }
        start_snapshots(run);
        start_tenant(run);
        for (id, verbs) in VERBS.into_iter().enumerate() {
            let (client, node) = run.client(CLIENT_TIMEOUT);
            let cluster = run.cluster.clone();
            let mut rng = run.rng(&format!("network client {id}"));
            run.background.start(&node, move |goes_on| async move {
                let _ = client.create_network(network(NETWORKS[id])).await;
                while goes_on() {
                    let verb = *rng.pick(verbs);
                    let result = timeout(COMMAND_MAX, perform(verb, &client, &cluster, &mut rng)).await;
                    cluster.world.trace.event(format_args!("network {verb:?}: {result:?}"));
                    client.pause(Duration::from_millis(rng.range(1, 2_500))).await;
                }
            });
        }
    }

    async fn healed(&self, run: &Run) -> Result<(), Verdict> {
        if !run.cluster.plan.has_networks {
            return Ok(());
        }
        let (client, node) = run.client(EXERCISE_TIMEOUT);
        let cluster = run.cluster.clone();
        cluster.members.iter().filter_map(|it| it.host.overlay()).for_each(|overlay| overlay.kernel().faults = None);
        let user =
            |name| User::new(name, client.clone(), run.rng(&format!("healed {name}")), cluster.world.ledger.clone());
        let mut users: Vec<User> = GUESTS.into_iter().chain(TENANT_GUESTS).map(user).collect();
        let settles = async move {
            await_connected(&client, &cluster, &mut users).await?;
            cluster.members.iter().filter_map(|it| it.host.overlay()).for_each(|overlay| overlay.flush());
            await_connected(&client, &cluster, &mut users).await?;
            let patience = Patience::begin(SETTLED_MAX);
            while let Err(why) = remove_all(&client, &cluster).await.map_err(|why| why.to_string()) {
                patience.pause(&format!("private networks are not removed ({why})")).await?;
            }
            Ok(())
        };
        run.ask(node.spawn(settles)).await
    }
}

/// A client that snapshots, restores, suspends and powers off the first two guests.
fn start_snapshots(run: &Run) {
    let (client, node) = run.client(CLIENT_TIMEOUT);
    let (world, mut rng) = (run.cluster.world.clone(), run.rng("network snapshots"));
    let mut users = [0, 1].map(|it| User::new(GUESTS[it], client.clone(), run.rng(GUESTS[it]), world.ledger.clone()));
    run.background.start(&node, move |goes_on| async move {
        while goes_on() {
            let verb = *rng.pick(&MEMORY_VERBS);
            let result = timeout(COMMAND_MAX, users[usize::from(rng.chance(500))].perform(verb)).await;
            world.trace.event(format_args!("network {verb:?}: {result:?}"));
            client.pause(Duration::from_millis(rng.range(1, 4_000))).await;
        }
    });
}

/// A client that may only deploy in its namespace, and tries every verb.
fn start_tenant(run: &Run) {
    let (io, node) = run.cluster.world.host().boot();
    let (cluster, mut rng) = (run.cluster.clone(), run.rng("network tenant"));
    let root = Client::new(cluster.plan.admit(io.clone()), &cluster.endpoints, CLIENT_TIMEOUT);
    run.background.start(&node, move |goes_on| async move {
        let mut tenant = None;
        while goes_on() {
            match &tenant {
                None => {
                    let token = admit_tenant(&root).await.ok().map(|it| it.parse().expect("the cluster has made it"));
                    tenant =
                        token.map(|it| Client::new(io.clone().with_tokens(it), &cluster.endpoints, CLIENT_TIMEOUT));
                }
                Some(tenant) => {
                    let verbs = *rng.pick(&VERBS);
                    let verb = *rng.pick(verbs);
                    let result = timeout(COMMAND_MAX, perform_as_tenant(verb, tenant, &mut rng)).await;
                    cluster.world.trace.event(format_args!("tenant {verb:?}: {result:?}"));
                    if let Ok(Ok(Some(excess))) = result {
                        cluster.world.ledger.violations.add(CONFINED, excess);
                    }
                }
            }
            root.pause(Duration::from_millis(rng.range(1, 3_000))).await;
        }
    });
}

/// Creates the tenant's namespace and network, and returns its token.
async fn admit_tenant(root: &Client) -> Result<String, ClientError> {
    team::set_up(root, TENANT.0, None).await?;
    root.in_namespace(TENANT.0).create_network(network(TENANT)).await?;
    let create = CreateToken { role: TENANT.0.into(), ..CreateToken::default() };
    Ok(root.change_access(Change::CreateToken(create)).await?.secret)
}

/// Returns what the tenant could do beyond its permissions.
async fn perform_as_tenant(verb: Verb, tenant: &Client, rng: &mut RngStream) -> Result<Option<String>, ClientError> {
    let guest = *rng.pick(&TENANT_GUESTS);
    let any = *rng.pick(&[TENANT, TENANT, NETWORKS[0]]);
    let is_excess = match verb {
        Verb::Put => {
            let mut spec = vm(guest, any, rng);
            let asked = vm::of(&spec).cloned().unwrap_or_default();
            spec.steps[0].task.get_or_insert_default().command = vec![asked.hypervisor().into()];
            let is_foreign = asked.network == NETWORKS[0].0;
            tenant.put_job(spec, None).await.map(|_| is_foreign)
        }
        Verb::Stop => tenant.stop_job(guest, false).await.map(|_| false),
        Verb::Delete => tenant.stop_job(guest, true).await.map(|_| false),
        Verb::Move => move_guest(tenant, guest, rng).await.map(|()| false),
        Verb::CreateNetwork => tenant.in_namespace(TENANT.0).create_network(network(any)).await.map(|()| true),
        Verb::DeleteNetwork => tenant.delete_network(any.0).await.map(|()| true),
        Verb::Release => tenant.release_address(any.0, Ipv4Addr::new(10, 0, any.1, 2)).await.map(|()| true),
        Verb::FlushFirewall => Ok(false),
        Verb::List => tenant.list_networks().await.map(|all| all.iter().any(|it| it.name() != TENANT.0)),
    };
    Ok(is_excess?.then(|| format!("{verb:?} with the network {} succeeded", any.0)))
}

async fn move_guest(client: &Client, guest: &str, rng: &mut RngStream) -> Result<(), ClientError> {
    let verb = volume_order::Verb::Move.into();
    let order = VolumeOrder { id: rng.bits().max(1), verb, suspends: rng.chance(400), ..VolumeOrder::default() };
    client.order_volume(guest, order, |_| {}).await
}

/// It has three addresses for any VM, and two reserved ones.
fn network((name, byte): (&str, u8)) -> NetworkSpec {
    NetworkSpec {
        name: name.into(),
        range: format!("10.0.{byte}.0/29"),
        reserved: vec![format!("10.0.{byte}.5-10.0.{byte}.6")],
        dns: vec![format!("10.0.{byte}.1")],
        ..NetworkSpec::default()
    }
}

fn vm(name: &str, (network, byte): (&str, u8), rng: &mut RngStream) -> JobSpec {
    let mut spec = JobSpec { name: name.into(), ..vms::spec("1000000000", GUEST_MEMORY_MIN) };
    let options = spec.steps[0].options.get_or_insert_default();
    options.ports = vec![Port { name: "http".into(), number: 0 }];
    let guest = options.guest.get_or_insert_default();
    guest.ports = vec![GuestPort { name: "http".into(), number: 80 }];
    guest.driver = if (name == GUESTS[0]) != rng.chance(50) { "firecracker" } else { "" }.into();
    if rng.chance(950) {
        guest.network = network.into();
    }
    if rng.chance(200) {
        guest.address = format!("10.0.{byte}.{}", rng.range(1, 8));
    }
    spec
}

async fn perform(verb: Verb, client: &Client, cluster: &Cluster, rng: &mut RngStream) -> Result<(), ClientError> {
    let any = *rng.pick(&NETWORKS);
    let guest = *rng.pick(&GUESTS);
    match verb {
        Verb::CreateNetwork => client.create_network(network(any)).await,
        Verb::List => client.list_networks().await.map(drop),
        Verb::DeleteNetwork => client.delete_network(any.0).await,
        Verb::Put => {
            client.put_job(vm(guest, if rng.chance(700) { NETWORKS[0] } else { any }, rng), None).await.map(drop)
        }
        Verb::Stop => client.stop_job(guest, false).await.map(drop),
        Verb::Delete => client.stop_job(guest, true).await.map(drop),
        Verb::Move => move_guest(client, guest, rng).await,
        // An operator makes sure that a lost guest is off. The cluster must refuse the address of any other.
        Verb::Release => {
            let Some(network) = client
                .list_networks()
                .await?
                .into_iter()
                .rfind(|it| !it.is_for_containers())
                .filter(|it| !it.allocations.is_empty())
            else {
                return Ok(());
            };
            let allocation = rng.pick(&network.allocations);
            let address = Ipv4Addr::from(allocation.address);
            if allocation.lost_on > 0 {
                client.pause(WORKER_LEASE).await;
            }
            let user = cluster.world.ledger.user_of((NetworkId(network.id.into()), address));
            match user.is_some_and(|(_, host)| allocation.lost_on > 0 || cluster.staying().all(|it| it.host.id != host))
            {
                true => Ok(()),
                false => client.release_address(network.name(), address).await,
            }
        }
        Verb::FlushFirewall => {
            rng.pick(&cluster.members).host.overlay().iter().for_each(|overlay| overlay.flush());
            Ok(())
        }
    }
}

/// Waits until all guests that can run do, and reach each other.
async fn await_connected(client: &Client, cluster: &Cluster, users: &mut [User]) -> Result<(), String> {
    let settled = Patience::begin(SETTLED_MAX);
    let mut connected = None;
    loop {
        match running_guests(client, cluster, users).await.map_err(|why| why.to_string()) {
            Ok(guests) => {
                let Err(why) = deliver_all(cluster, &guests) else { return Ok(()) };
                let patience = connected.get_or_insert_with(|| Patience::begin(CONNECTED_MAX));
                patience.pause(&format!("guests do not reach each other ({why})")).await?;
            }
            Err(why) => {
                connected = None;
                settled.pause(&format!("the guests of private networks do not run ({why})")).await?;
            }
        }
    }
}

fn deliver_all(cluster: &Cluster, guests: &[(NetworkId, Ipv4Addr)]) -> Result<(), String> {
    let mut pairs = guests.iter().flat_map(|a| guests.iter().filter(|b| a.0 == b.0).map(move |b| (a, b)));
    pairs.try_for_each(|(a, b)| deliver(cluster, a.0, [a.1, b.1]))
}

/// The addresses of the running guests, as DNS has them. Fails while one that could run does not.
async fn running_guests(
    client: &Client,
    cluster: &Cluster,
    users: &mut [User],
) -> Result<Vec<(NetworkId, Ipv4Addr)>, BoxError> {
    let mut running = Vec::new();
    for user in users {
        let name = user.vm;
        let reply = client.get_job(name).await?;
        let spec = reply.versions.last().and_then(|version| version.spec.clone()).unwrap_or_default();
        let Some(interface) = reply.interface.filter(|_| reply.job.is_some_and(|job| !job.stopped)) else { continue };
        let task = reply.instances.iter().rfind(|task| !task::is_ended(task)).ok_or(format!("{name} has no task"))?;
        if !task.instance.as_ref().is_some_and(|it| it.healthy && !it.silent) || task.stop_wanted {
            let waits = client.get_task(By::Id(task.id)).await?.waiting_for;
            let why = format!("{name}: {waits}; {:?}", task.attempts.last());
            let is_lost = reply.volume.as_ref().is_some_and(|volume| vms::is_lost(cluster, volume));
            // An update has overtaken the report of a suspend. The error of the start names this remedy.
            if !is_lost && reply.volume.as_ref().is_some_and(|volume| has_foreign_memory(cluster, volume, &interface)) {
                user.perform(vms::Verb::PowerOff).await?;
                client.put_job(spec, None).await?;
            }
            if !waits.is_empty() && (is_lost || lacks_room(client, task).await?) {
                continue;
            }
            return Err(why.into());
        }
        let status = task.instance.as_ref().and_then(|it| it.vm.clone()).unwrap_or_default();
        if !status.unreached.is_empty() {
            return Err(format!("{name}: {}", status.unreached).into());
        }
        let host = name.trim_start_matches("tenant:");
        sometimes!(host != name, "a tenant's VM ran in its own network");
        let record =
            client.get(format!("{RECORDS}{}/{host}", interface.network)).await?.ok_or("a record is missing")?;
        let record: serde_json::Value = serde_json::from_slice(&record.value)?;
        running.push((NetworkId(interface.network_id.into()), record["host"].as_str().unwrap_or_default().parse()?));
    }
    Ok(running)
}

/// Whether a host has the VM's memory, as it was saved at another address.
fn has_foreign_memory(cluster: &Cluster, volume: &Volume, interface: &Interface) -> bool {
    let address = Ipv4Addr::from(interface.address).to_string();
    let shapes = cluster.members.iter().filter_map(|member| member.host.launcher.saved_shape(&volume.name));
    shapes.into_iter().any(|shape| shape.network != interface.network || shape.address != address)
}

/// Whether the tasks on a worker leave too little for a VM. One with a disk can run only at that disk's home.
async fn lacks_room(client: &Client, vm: &Task) -> Result<bool, ClientError> {
    let home = vm.instance.as_ref().map_or(0, |instance| instance.home);
    let wanted = task::wanted(vm);
    let is_short = |worker: &Worker| {
        let (capacity, used) = (worker.capacity.unwrap_or_default(), worker.used.unwrap_or_default());
        used.cpu_milli + wanted.cpu_milli > capacity.cpu_milli
            || used.memory_bytes + wanted.memory_bytes > capacity.memory_bytes
    };
    // `oracle/bounds` checks that `used` is the sum of a worker's tasks.
    Ok(client.list_workers().await?.iter().filter(|worker| home == 0 || worker.id == home).any(is_short))
}

/// Deletes all VMs and networks. Fails while anything of them is left.
async fn remove_all(client: &Client, cluster: &Cluster) -> Result<(), BoxError> {
    for name in GUESTS.into_iter().chain(TENANT_GUESTS) {
        if client.get_job(name).await?.job.is_some_and(|job| !job.removed) {
            client.stop_job(name, true).await?;
        }
    }
    for network in client.list_networks().await? {
        client.delete_network(network.name()).await?;
    }
    if let Some(record) = client.list(RECORDS).await?.first() {
        return Err(format!("{record:?} is left").into());
    }
    let mut overlays = cluster.staying().filter_map(|member| Some((member.host.id, member.host.overlay()?)));
    match overlays.find(|(_, overlay)| !overlay.kernel().topology.guests.is_empty()) {
        Some((host, _)) => Err(format!("host {host} keeps its devices").into()),
        None => Ok(()),
    }
}
