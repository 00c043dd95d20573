//! Starts a node: opens its log and state, and wires Raft, the services and the worker.

use std::sync::Arc;

use cairn_metrics::Metrics;
use cairn_model::consensus::StateMachine as _;
use cairn_model::error::{Context, Fault};
use cairn_model::ids::{Address, NodeId};
use cairn_model::io::Listener;
use cairn_model::limits;
use cairn_raft::log::Identity;
use cairn_raft::manager::{self, Setup};
use cairn_server::Server;
use cairn_server::freshness::Freshness;
use cairn_server::invoker::Invoker;
use cairn_state::machine::State;
use cairn_state::member;
use cairn_worker::{Worker, WorkerConfig};
use futures_util::future::BoxFuture;
use futures_util::future::OptionFuture;

use super::identity::{check_no_restore, check_role, draw_uuid, establish, establish_among_peers};
use super::join::{Joins, Whereabouts};
use super::{join, peers, self_monitoring, worker_only};
use crate::api::Health;
use crate::api::grpc::founding::FoundingService;
use crate::leader::controllers;
use crate::storage::disk::NodeDisk;
use crate::storage::state_machine::{StateSnapshots, open_log};
use crate::storage::{divergence, needed_blobs, salvage, scrub, space};
use crate::worker::relay::Relay;
use crate::{Life, Node, NodeBuilder, Origin, Role, Serving, api, wait_confirmed};

impl NodeBuilder {
    /// Starts the node. It is listening when this returns; [`Node::wait_ready`] waits until it can serve.
    ///
    /// A node that cannot continue safely (a disk failure, corrupt data, a panicking task) calls
    /// [`fail_stop`](cairn_model::io::Spawn::fail_stop). With `cairn::os::io`, that prints the reason to standard
    /// error and exits the process with status 70. To handle it differently, put your own [`Spawn`](cairn_model::io::Spawn)
    /// in the [`Io`](cairn_model::io::Io).
    ///
    /// # Errors
    /// A setting is out of range, the address is in use, the node has no identity and its origin is
    /// [`Origin::Existing`], the cluster rejects it, it lacks an executor of its state, or its data is corrupt. Existing data is left unchanged.
    pub async fn start(self) -> Result<Node, Fault> {
        self.start_boxed().await
    }

    /// An `async fn` is compiled in each crate that polls it. The box keeps the node's code in this crate.
    fn start_boxed(self) -> BoxFuture<'static, Result<Node, Fault>> {
        Box::pin(self.boot())
    }

    async fn boot(mut self) -> Result<Node, Fault> {
        let disk = NodeDisk::install(&mut self.io);
        if !self.peers.is_empty() && self.origin != Origin::Existing {
            return Err(Fault::new("a node has either a list of peers or an origin: leave out the origin"));
        }
        if self.role == Role::Worker {
            if !self.peers.is_empty() {
                self.origin = Origin::Join(std::mem::take(&mut self.peers));
            }
            for (name, address) in [("ingress", &self.ingress), ("admin port", &self.admin)] {
                let Some(address) = address else { continue };
                return Err(Fault::new(format!("the {name} {address} needs a member; this node's role is worker")));
            }
            return worker_only::start(self, disk).await;
        }
        self.check()?;
        super::enrol::join_token(&self.io, self.role)?;
        let started = self.io.clock.now();
        let (mut listener, address) = self.bind().await?;
        let bound = listener.address();
        let io = self.io;
        let ingress = OptionFuture::from(self.ingress.as_ref().map(|address| io.network.bind(address))).await;
        let ingress = ingress.transpose().context(|| "start the ingress".into())?;
        let admin = OptionFuture::from(self.admin.as_ref().map(|address| io.network.bind(address))).await;
        let admin = admin.transpose().context(|| "open the admin port".into())?;
        divergence::check_mark(&*io.disk)?;
        salvage::warn_of_interruption(&*io.disk);
        space::make_room(&*io.disk, self.bounds.free_space_floor);
        let mut log = open_log(&*io.disk)?;
        let uuid = log.uuid(|| draw_uuid(&io))?;
        let found = log.joined()?;
        let was_member = found.is_some();
        let executors = self.executors.versions();
        let joins = Joins::Server { standby: self.standby, format: self.bounds.newest_format };
        match found {
            Some(joined) => check_role(&io, &joined, self.role)?,
            None if self.peers.is_empty() => {
                establish(&io, &mut log, &self.origin, &uuid, (&address, joins), &executors).await?;
            }
            None => {
                check_no_restore(&io)?;
                let request = join::request(&uuid, &address, joins, &executors);
                establish_among_peers(&mut log, &peers::find_cluster(&io, listener, &self.peers, request).await?)?;
                listener = io.network.bind(&bound).await.context(|| "start the node".into())?;
            }
        }
        let joined = log.joined()?.ok_or_else(|| Fault::new("the identity that was just written is gone"))?;
        let identity = Identity::of(&joined);
        // Read the log before opening the state, so that a corrupt log leaves the state untouched.
        let changed = if was_member { log.changed_members()? } else { Vec::new() };
        let machine =
            State::open_or_heal(io.disk.clone(), log.installed()?, log.compacted()?, self.bounds.newest_format)?;
        let machine = machine.entry_reads(self.entry_reads).with_executors(self.executors)?;
        let bootstraps = self.origin == Origin::Bootstrap;
        let mut seeds = match self.origin {
            Origin::Join(seeds) => seeds,
            Origin::Existing | Origin::Bootstrap => Vec::new(),
        };
        if was_member {
            // Order the addresses oldest first: the state may lag far behind the log, and the retained log is never
            // older than the state.
            let changed = changed.iter().filter_map(|member| Some((NodeId(member.id), member.address.parse().ok()?)));
            let places = log.first_peers()?.into_iter().chain(machine.peers()?).chain(changed);
            let (own, others): (Vec<_>, Vec<_>) = places.partition(|(id, _)| *id == identity.id);
            let known = own.into_iter().map(|(_, place)| place).next_back();
            let others = others.into_iter().map(|(_, place)| place).collect();
            let seeds = seeds.iter().filter(|seed| **seed != address).cloned().collect();
            join::check_alone(&io, identity, Whereabouts { own: address.clone(), known, others, seeds }).await?;
        }
        if !self.peers.is_empty()
            && let Ok((_, rows)) = machine.reader().view()
        {
            peers::warn_of_omissions(&self.peers, &address, &member::servers(&rows).unwrap_or_default());
        }
        // A server that bootstraps asks no other, as if its list had only itself.
        let list = if bootstraps { std::slice::from_ref(&address) } else { &self.peers };
        let founding = FoundingService::new(joined, peers::sorted(list));
        // A peer of another cluster is no reason to refuse a start, so the check above has not had the list.
        seeds.extend(self.peers.into_iter().filter(|peer| *peer != address));
        let reader = machine.reader();
        let metrics = Metrics::new();
        let (tracer, sending) =
            self_monitoring::trace(&io, self.collector, self.sample_ratio, identity, &metrics).unzip();
        let setup = Setup {
            io: io.clone(),
            identity,
            address: address.clone(),
            // With a corrupt state, the member learns of its removal from its peers.
            removed: reader.check().is_ok() && member::is_removed(&reader.view()?.1, identity.id)?,
            format: self.bounds.newest_format,
            started,
            election_ticks: (self.election_timeout.as_millis() / limits::TICK.as_millis()) as usize,
            lease_reads: self.lease_reads,
            retention: self.retention,
            flow: self.flow,
            log,
            snapshots: StateSnapshots {
                reader: reader.clone(),
                disk: io.disk.clone(),
                chunk_bytes: self.chunk_bytes,
                free_space_floor: self.bounds.free_space_floor,
                import: None,
                defragmenter: machine.defragmenter(),
            },
            machine,
            observer: self.observer,
            metrics: metrics.clone(),
        };
        let (raft, incarnation, manager) = manager::start(setup)?;
        let outputs = cairn_worker::outputs(&io).filter(|_| self.role == Role::Both);
        let server = Server::new(io.clone(), identity, raft, reader, outputs.clone(), metrics, self.bounds);
        if let Some(keys) = self.sealing_keys {
            server.set_sealing_keys(keys);
        }
        if let Some(issuer) = &self.issuer {
            server.set_issuer(issuer.clone());
        }
        for key in server.reader.shared_view().iter().flat_map(|view| server.keyring().lacking(&view.0)) {
            tracing::warn!("secrets need the sealing key for {key}, which this server lacks");
        }
        needed_blobs::protect(&server);
        let health = Health::default();
        let (handler, surveyor) = api::handler(&server, &health, self.events_max, self.program, founding);
        let (serving, listening) = Serving::start(&io, listener, handler.clone(), self.threads);
        let overload = controllers::Overload::default();
        let seen_overload = overload.clone();
        let mut tasks = vec![
            manager,
            listening,
            controllers::spawn(&server, "controllers", move |server| {
                controllers::control(server, self.voters_max, self.history, overload.clone())
            }),
            controllers::spawn(&server, "scheduler", move |server| {
                controllers::schedule(server, seen_overload.clone())
            }),
            controllers::spawn(&server, "sweeps", controllers::sweep),
            controllers::spawn(&server, "runs", controllers::turn_runs),
            controllers::spawn(&server, "deploys", crate::leader::deploys::run),
            controllers::spawn(&server, "problems", move |server| {
                crate::leader::problems::record(server, surveyor.clone())
            }),
            controllers::spawn(&server, "webhook", crate::leader::webhook::run),
            controllers::spawn(&server, "suspicion", move |server| {
                cairn_server::suspicion::run(server, self.election_timeout)
            }),
            io.spawn.spawn("scrub", Box::pin(scrub::run(server.clone(), self.scrub_pause))),
            io.spawn.spawn("address", Box::pin(join::announce(server.clone(), uuid, address.clone(), seeds))),
            io.spawn.spawn("digests", Box::pin(divergence::watch(server.clone()))),
            io.spawn.spawn("space", Box::pin(space::watch(server.clone()))),
            io.spawn.spawn(
                "former attempts",
                Box::pin(super::after_restore::report(io.clone(), server.clone(), server.identity, self.role)),
            ),
            io.spawn.spawn("freshness", Box::pin(server.clone().measure_freshness())),
            io.spawn.spawn("readiness", Box::pin(ready(server.clone(), health.clone()))),
            io.spawn.spawn("samples", Box::pin(self_monitoring::sample(server.clone()))),
        ];
        tasks.extend(sending);
        if let Some(issuer) = self.issuer {
            tasks.push(controllers::spawn(&server, "certificates", move |server| {
                crate::leader::acme::run(server, issuer.clone())
            }));
        }
        if !executors.is_empty() {
            tasks.push(controllers::spawn(&server, "executors", controllers::enable_executors));
        }
        let mut serve = |listener: Box<dyn cairn_model::io::Listener>, port| {
            let address = listener.address();
            let (serving, listening) =
                Serving::start(&io, listener, api::ingress::handler(&server, health.clone(), port), self.threads);
            tasks.push(listening);
            (address, serving)
        };
        let ingress =
            ingress.map(|listener| serve(listener, api::ingress::Port::Calls { origins: self.ingress_origins }));
        let admin = admin.map(|listener| {
            serve(listener, api::ingress::Port::Admin { ingress: ingress.as_ref().map(|it| it.0.clone()) })
        });
        let invoker = Some(Invoker::start(&server, self.stop_grace));
        tasks.push(io.spawn.spawn("blobs", Box::pin(api::grpc::blobs::FilesService(server.clone()).repair())));
        let (shipper, shipping) = self_monitoring::ship_logs(
            &io,
            self.log_collector,
            (outputs.clone(), &self.worker),
            identity,
            &server.metrics,
        )
        .unzip();
        tasks.extend(shipping);
        let called = (identity.id, io.rng.stream("life").bits());
        let config = WorkerConfig { host: address.host().into(), ..self.worker };
        let start = |outputs| {
            let desired = Relay::new(server.clone(), uuid, address.clone());
            tasks.push(io.spawn.spawn("relay", Box::pin(desired.clone().run())));
            Worker::start_traced(io.clone(), called, (config, self.offer), desired, outputs, tracer.clone())
        };
        let worker = outputs.map(start);
        tracing::info!(cluster = identity.cluster.hex(), member = %identity.id, %bound, "started");
        let life = Life::Member { server, incarnation, invoker, ingress, admin };
        let (address, advertised, keeps_tasks) = (bound, address, self.keeps_tasks);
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

    /// Binds the listen address. Returns the listener and the address to advertise.
    pub(crate) async fn bind(&self) -> Result<(Box<dyn Listener>, Address), Fault> {
        let told = self.advertise.as_ref().unwrap_or(&self.listen);
        if told.is_unspecified() {
            return Err(Fault::new(format!(
                "{told} is a wildcard address, which other nodes cannot connect to: set an address to advertise (`cairn start \
                 --advertise`)"
            )));
        }
        let listener = self.io.network.bind(&self.listen).await.context(|| "start the node".into())?;
        let bound = listener.address();
        let address = match &self.advertise {
            Some(advertised) if advertised.port() == 0 => advertised.with_port(bound.port()),
            Some(advertised) => advertised.clone(),
            None => bound,
        };
        Ok((listener, address))
    }
}

/// Maintains the health status: serving from a confirmed read until the node loses its leader or its state, or is stale.
async fn ready(server: Arc<Server>, health: Health) {
    loop {
        server.await_freshness(|it| it != Freshness::Stale).await;
        wait_confirmed(&server).await;
        health.set_serving(true);
        let lost = server.raft.wait(|status| (status.leader.is_none() || server.reader.check().is_err()).then_some(()));
        tokio::select! {
            biased;
            () = lost => {}
            () = server.await_freshness(|it| it == Freshness::Stale) => {}
        }
        health.set_serving(false);
    }
}
