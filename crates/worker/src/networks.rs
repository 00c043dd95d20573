//! Keeps a worker's part of the private networks in step with its guests, which are VMs and containers, and their peers.
//!
//! The worker's rounds say which guests it has, and never wait for this loop. A VM starts only when a reconciliation
//! has covered its attempt; a container, when its network is up to date. Nothing is touched before the first round,
//! because guests outlive their node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::ids::{NetworkId, Token};
use cairn_model::io::{Found, LocalGuest, Overlay, Topology};
use cairn_model::proto::v1::{NetworkPeer, NetworkPeers, Task};
use cairn_model::rules::network::container;
use cairn_model::rules::{network, task, vm};
use tokio::sync::Notify;

use crate::offload::Offload;
use crate::{Desired, Shared};

/// How often the peers are read.
const PEERS_PERIOD: Duration = Duration::from_millis(250);
/// How often an unchanged topology is reconciled: a reload of the machine's firewall deletes all rules.
const REPAIR_PERIOD: Duration = Duration::from_secs(5);
/// A reconciliation can fail because a tap vanishes under it. Only this many failures in a row are reported.
const FAILURES_REPORTED: u32 = 3;

/// What the rounds and the loop exchange.
#[derive(Default)]
pub(crate) struct Networks {
    inner: Mutex<Inner>,
    changed: Notify,
    /// Notified after each reconciliation.
    pub(crate) settled: Notify,
}

#[derive(Default)]
struct Inner {
    guests: Option<BTreeMap<Token, LocalGuest>>,
    results: BTreeMap<Token, Result<(), String>>,
    /// For each network that lacks a tunnel, one such peer and the cause.
    unreached: BTreeMap<NetworkId, String>,
    /// The peers of the last reconciliation, and the networks that it has set up and no later one removes.
    connected: (NetworkPeers, BTreeSet<NetworkId>),
    /// The containers that need not wait for a reconciliation.
    admitted: BTreeSet<Token>,
    /// The guests that have ended or are unhealthy. The worker knows that before the state, and without the servers.
    down: BTreeSet<Token>,
}

impl Inner {
    /// The guests for the next reconciliation, and the addresses of those that are down.
    fn begin(&mut self) -> (BTreeMap<Token, LocalGuest>, BTreeSet<u32>) {
        let guests = self.guests.clone().unwrap_or_default();
        self.connected.1.retain(|id| guests.values().any(|guest| guest.interface.id() == *id));
        let down = self.down.iter().filter_map(|token| Some(guests.get(token)?.interface.address)).collect();
        (guests, down)
    }
}

fn vm_of(task: &Task) -> Option<(Token, LocalGuest)> {
    let interface = network::interface(task)?.clone();
    let guest = vm::of_task(task)?;
    let ports = task.instance.iter().flat_map(|instance| &instance.ports);
    let forwards = ports.filter_map(|port| Some((port.number as u16, guest.port(&port.name)?))).collect();
    Some((Token(task::current(task)?.token), LocalGuest::new(interface, forwards)))
}

/// The containers that have a network. Each published port goes to the best of the attempts that have it.
fn containers_of(tasks: &[Task], down: &BTreeSet<Token>) -> Vec<(Token, LocalGuest)> {
    let (mut all, mut best) = (Vec::new(), BTreeMap::new());
    for task in tasks {
        let (Some(interface), Some(options), Some(attempt)) = (&task.interface, &task.options, task::current(task))
        else {
            continue;
        };
        let token = Token(attempt.token);
        let rank = (!down.contains(&token), container::standing(task));
        let ports = task.instance.iter().flat_map(|instance| &instance.ports);
        let ports: Vec<_> = ports.map(|port| options.published(&port.name, port.number as u16)).collect();
        for (port, _) in &ports {
            best.entry(*port).and_modify(|best| *best = rank.max(*best)).or_insert(rank);
        }
        all.push((token, rank, LocalGuest::container(interface.clone(), ports)));
    }
    all.iter_mut().for_each(|(_, rank, guest)| guest.ports.retain(|(port, _)| best[port] == *rank));
    all.into_iter().map(|(token, _, guest)| (token, guest)).collect()
}

impl Networks {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no code panics while it holds the guests")
    }

    /// Notes the tasks that the worker has.
    pub(crate) fn follow(&self, tasks: &[Task], desired: &dyn Desired) {
        let inner = &mut *self.lock();
        let guests: BTreeMap<_, _> = tasks.iter().filter_map(vm_of).chain(containers_of(tasks, &inner.down)).collect();
        inner.down.retain(|token| guests.contains_key(token));
        let (peers, networks) = &inner.connected;
        let new = guests.iter().filter(|(token, it)| it.is_container && !inner.results.contains_key(token));
        inner.admitted = new.filter(|(_, it)| networks.contains(&it.interface.id())).map(|(token, _)| *token).collect();
        // A new container must find every service that was healthy before its assignment.
        if !inner.admitted.is_empty() && !desired.peers().is_ok_and(|current| current == *peers) {
            inner.admitted.clear();
        }
        let guests = Some(guests);
        if inner.guests != guests {
            inner.guests = guests;
            self.changed.notify_one();
        }
    }

    /// Why a task's attempt cannot start; empty while its network is being set up.
    pub(crate) fn obstacle(&self, task: &Task) -> Option<String> {
        if container::of(task).is_some() && task.interface.is_none() {
            return Some("the network of its namespace has no free address; see: cairn network list".into());
        }
        let token = Token(network::interface(task).and(task::current(task))?.token);
        let inner = self.lock();
        inner.results.get(&token).cloned().map_or((!inner.admitted.contains(&token)).then(String::new), Result::err)
    }

    /// Why a task's guest does not reach all others in its network; empty if it does.
    pub(crate) fn unreached(&self, task: &Task) -> String {
        network::interface(task).and_then(|it| self.lock().unreached.get(&it.id()).cloned()).unwrap_or_default()
    }

    /// Notes an attempt's own health, and makes it unhealthy while its network cannot be repaired.
    pub(crate) fn observe(&self, found: Found) -> Found {
        let mut inner = self.lock();
        match found.exit.is_none() && found.health.as_ref().is_none_or(|(is_healthy, _)| *is_healthy) {
            true => inner.down.remove(&found.token),
            false => inner.down.insert(found.token),
        };
        match inner.results.get(&found.token) {
            Some(Err(why)) => Found { health: found.health.map(|_| (false, why.clone())), ..found },
            Some(Ok(())) | None => found,
        }
    }
}

/// Runs for as long as the worker lives.
pub(crate) async fn keep(shared: Arc<Shared>, overlay: Offload<dyn Overlay>) {
    let Shared { io, networks, desired, config, .. } = &*shared;
    let mut applied = None;
    let mut repair_at = io.clock.now();
    let mut failures = 0;
    let mut is_idle = true;
    loop {
        match is_idle {
            true => networks.changed.notified().await,
            false => drop(io.clock.timeout(PEERS_PERIOD, networks.changed.notified()).await),
        }
        let (guests, down) = networks.lock().begin();
        let mut others = match if guests.is_empty() { Ok(NetworkPeers::default()) } else { desired.peers() } {
            Ok(others) => others,
            // The devices stay as they are while the member's state is replaced.
            Err(fault) if fault.is_corruption() => {
                is_idle = false;
                continue;
            }
            Err(fault) => return io.spawn.fail_stop(fault),
        };
        for service in &mut others.services {
            if !service.reaches_unhealthy || service.backends.iter().any(|address| !down.contains(address)) {
                service.backends.retain(|address| !down.contains(address));
            }
        }
        let wanted = Some((guests.clone(), others.clone()));
        if wanted == applied && io.clock.now() < repair_at {
            continue;
        }
        let topology = Topology::new(config.host.clone(), guests.values().cloned().collect(), others.clone());
        let outcome = overlay.ask(move |overlay| overlay.reconcile(&topology)).await;
        failures = if outcome.as_ref().is_ok_and(|it| it.failed.is_empty()) { 0 } else { failures + 1 };
        is_idle = guests.is_empty() && failures == 0;
        applied = wanted;
        let retries = (1..FAILURES_REPORTED).contains(&failures);
        repair_at = io.clock.now() + if retries { Duration::ZERO } else { REPAIR_PERIOD };
        if retries {
            continue;
        }
        if failures == FAILURES_REPORTED {
            sometimes!("a worker could not set up a network");
            tracing::warn!(?outcome, "cannot set up the private networks");
        }
        let result = |LocalGuest { interface, .. }: &LocalGuest| {
            let cause = outcome
                .as_ref()
                .map_or_else(|error| Some(error.to_string()), |it| it.failed.get(&interface.id()).cloned());
            cause.map_or(Ok(()), |cause| Err(format!("cannot set up the network {}: {cause}", interface.network)))
        };
        let unreached = others.peers.iter().filter_map(|NetworkPeer { network_id, node, .. }| {
            let cause = outcome.as_ref().ok()?.unreached.get(node)?;
            Some((
                NetworkId((*network_id).into()),
                format!("it does not reach the guests on the worker {node}: {cause}"),
            ))
        });
        let unreached: BTreeMap<_, _> = unreached.collect();
        let before = std::mem::replace(&mut networks.lock().unreached, unreached.clone());
        for (network, why) in unreached.iter().filter(|(id, _)| !before.contains_key(id)) {
            tracing::warn!(%network, why, "this worker lacks a tunnel of a private network");
        }
        networks.lock().results = guests.iter().map(|(token, guest)| (*token, result(guest))).collect();
        let connected = guests.values().filter(|it| result(it).is_ok()).map(|it| it.interface.id()).collect();
        networks.lock().connected = (others, connected);
        networks.settled.notify_one();
    }
}

/// Removes everything of a stopping worker that leaves no guest behind.
pub(crate) async fn clean_up(shared: &Shared, is_removed: bool) {
    if let Some(paths) = shared.paths.as_ref().filter(|_| is_removed || shared.config.ends_services) {
        let _ = paths.ask(|paths| Ok(paths.forward(&[]))).await;
    }
    let has_no_guests = |tasks: &[Task]| tasks.iter().all(|task| network::interface(task).is_none());
    let is_empty = is_removed || matches!(shared.desired.look(), Ok(Some(look)) if has_no_guests(&look.tasks));
    if let Some(overlay) = shared.overlay.as_ref().filter(|_| is_empty)
        && let Err(error) = overlay.ask(|overlay| overlay.reconcile(&Topology::default())).await
    {
        tracing::warn!(%error, "cannot remove the devices of private networks; retrying at the next start");
    }
}
