//! The lifecycle of a worker-only node. Its log holds only its identity and the servers' addresses; servers send it
//! everything else.
//!
//! ```text
//!   boot ──► join ──► find a server ──► serve ──► drain ──► stop
//!      └─(is in one)───────┘ ▲               │
//!                            └─(stream cut)──┘
//! ```

use std::sync::Arc;

use cairn_metrics::Metrics;
use cairn_model::error::Fault;
use cairn_model::ids::Address;
use cairn_model::io::{Spawn, own};
use cairn_model::proto::v1::Member;
use cairn_model::{io, limits};
use cairn_raft::log::{Identity, Log};
use cairn_worker::{Desired, Worker, WorkerConfig};
use tokio::sync::mpsc;

use super::enrol::Enrolled;
use super::{enrol, join};
use crate::api::{Health, WorkerService};
use crate::storage::disk::NodeDisk;
use crate::worker::certificate;
use crate::worker::certificate::Certified;
use crate::worker::remote::Remote;
use crate::{Life, Node, NodeBuilder, Origin, Serving, api};

/// Starts a worker-only node.
pub(crate) async fn start(mut builder: NodeBuilder, disk: Arc<NodeDisk>) -> Result<Node, Fault> {
    builder.offer.check()?;
    builder.io = enrol::guard(builder.io)?;
    let (listener, address) = builder.bind().await?;
    let bound = listener.address();
    let io = builder.io;
    let seeds = match builder.origin {
        Origin::Join(seeds) => seeds,
        Origin::Existing => Vec::new(),
        Origin::Bootstrap => {
            return Err(Fault::new(
                "a stateless worker cannot found a cluster: start it with --join and the address of a member",
            ));
        }
    };
    let outputs = cairn_worker::outputs(&io).ok_or_else(|| Fault::new("a worker must be able to run something"))?;
    let Enrolled { log, uuid, joined } = enrol::enrol(&io, &seeds, &address, builder.wants_certificate).await?;
    let (identity, servers) = (Identity::of(&joined), enrol::servers(&joined)?);
    let remote = Remote::new(io.clone(), identity, uuid, address.clone(), servers.clone(), seeds);
    let has_former_attempts =
        super::after_restore::has_attempts(&io).map_err(|error| Fault::because("list the data directory", error))?;
    remote.has_former_attempts.store(has_former_attempts, std::sync::atomic::Ordering::Relaxed);
    if builder.wants_certificate {
        let _ = remote.certified.set(Certified::new(&io)?);
    } else {
        certificate::forget(&*io.disk)?;
    }
    let (health, metrics) = (Health::default(), Metrics::new());
    let _ = remote.metrics.set(metrics.clone());
    let life = io.rng.stream("life").bits();
    let service = WorkerService { life, remote: remote.clone(), outputs: outputs.clone(), clock: io.clock.clone() };
    let handler = io::handler_of(api::worker_routes_on(Some(io.clone()), &service, &health, &metrics));
    let (serving, server) = Serving::start(&io, listener, handler.clone(), 0);
    let keeper = own(&*io.spawn, "log", Keeper { log, spawn: io.spawn.clone() }, 1);
    let (tracer, sending) =
        super::self_monitoring::trace(&io, builder.collector, builder.sample_ratio, identity, &metrics).unzip();
    let mut tasks = vec![
        server,
        io.spawn.spawn("issued certificate", Box::pin(remote.clone().keep_certificate())),
        io.spawn.spawn("watch", Box::pin(remote.clone().run())),
        io.spawn.spawn("address", Box::pin(announce(io.clone(), remote.clone(), life))),
        io.spawn.spawn("servers", Box::pin(keep_servers(remote.clone(), servers, keeper))),
        io.spawn.spawn(
            "former attempts",
            Box::pin(super::after_restore::report_and_await_release(io.clone(), remote.clone())),
        ),
        io.spawn.spawn("readiness", Box::pin(ready(remote.clone(), health.clone()))),
    ];
    if io.certificate_seconds().is_some() {
        tasks.push(io.spawn.spawn("certificate", Box::pin(super::self_monitoring::watch_certificate(io.clone()))));
    }
    tasks.extend(sending);
    let (shipper, shipping) = super::self_monitoring::ship_logs(
        &io,
        builder.log_collector,
        (Some(outputs.clone()), &builder.worker),
        identity,
        &metrics,
    )
    .unzip();
    tasks.extend(shipping);
    let keeps_tasks = builder.keeps_tasks;
    let config = WorkerConfig { host: address.host().into(), ..builder.worker };
    let worker = Worker::start_traced(
        io.clone(),
        (identity.id, life),
        (config, builder.offer),
        remote.clone(),
        outputs,
        tracer.clone(),
    );
    tracing::info!(cluster = identity.cluster.hex(), worker = %identity.id, %bound, "started");
    let life = Life::Worker(remote);
    let worker = Some(worker);
    let (address, advertised) = (bound, address);
    Ok(Node {
        io,
        disk,
        identity,
        health,
        address,
        advertised,
        handler,
        life,
        worker,
        keeps_tasks,
        serving,
        tracer,
        tasks,
        shipper,
        systems: Default::default(),
    })
}

/// Waits until the worker is up to date and the cluster has its address.
pub(crate) async fn wait_ready(remote: &Remote) {
    // No timeout: the worker cannot know that it will never be ready.
    if let Some(certified) = remote.certified.get() {
        certified.wait().await;
    }
    let _ = remote.up_to_date().await;
}

async fn ready(remote: Arc<Remote>, health: Health) {
    wait_ready(&remote).await;
    health.set_serving(true);
}

/// Keeps this worker's address current in the cluster. If another `life` of the worker answers at the registered
/// address, this node runs on a copy of its data, and stops.
async fn announce(io: io::Io, remote: Arc<Remote>, life: u64) {
    loop {
        let known = remote.misplaced().await;
        let Identity { cluster, id } = remote.identity;
        let there = join::status(&io, remote.connect_to_self(&known).await).await;
        if there.is_some_and(|there| (there.cluster_id, there.id) == (cluster.0, id.0) && there.life != life) {
            io.spawn.fail_stop(Fault::new(format!(
                "worker {id} runs at {known} already, where it answers; {} is a copy of its data. To move the worker, stop it there \
                 first; to add another, start with a new data directory, --role worker and --join",
                io.disk.describe()
            )));
            return;
        }
        sometimes!("a worker without state has moved");
        if let Err(why) = remote.announce().await {
            tracing::warn!(why, "could not announce this worker's address yet; retrying");
        }
        io.clock.sleep(limits::CONTROL_PERIOD).await;
    }
}

/// Persists the servers' addresses in the log whenever they change.
async fn keep_servers(remote: Arc<Remote>, mut known: Vec<Address>, keeper: mpsc::Sender<Vec<Address>>) {
    loop {
        let servers = remote.servers_moved(&known).await;
        if keeper.send(servers.clone()).await.is_err() {
            return;
        }
        known = servers;
    }
}

/// Owns the log while the node runs.
struct Keeper {
    log: Log,
    spawn: Arc<dyn Spawn>,
}

impl io::Worker for Keeper {
    type Job = Vec<Address>;

    fn run(&mut self, jobs: &mut Vec<Vec<Address>>) {
        let Some(servers) = jobs.drain(..).next_back() else { return };
        let member = |address: Address| Member { address: address.to_string(), ..Member::default() };
        if let Err(fault) = self.log.meet(servers.into_iter().map(member).collect()) {
            self.spawn.fail_stop(fault);
        }
    }
}
