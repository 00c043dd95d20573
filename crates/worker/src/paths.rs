//! Probes the network paths that a worker's tasks depend on, and forwards the ports that are open on every worker.
//!
//! A health check stays on its machine, so it passes behind a firewall. The faults found here travel with the worker's
//! next renewal, which they bring forward: a deploy that is about to succeed must learn of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::io::paths::{Dependencies, Paths};
use cairn_model::limits::{PATH_FAULTS_MAX, PROBED_PATHS_MAX, TROUBLE_BYTES_MAX};
use cairn_model::proto::v1::path_fault::Kind;
use cairn_model::proto::v1::{Backend, ForwardedPort, PathFault, RoutingTable, Task};
use cairn_model::rules::network;
use cairn_model::rules::route::PUBLIC_PORTS;
use cairn_model::rules::task::cut;
use cairn_model::time::Monotonic;
use cairn_model::wire::Wire as _;
use tokio::sync::Notify;

use crate::Shared;
use crate::offload::Offload;

/// How often the dependencies are read, and how often unchanged ones are probed.
const POLL: Duration = Duration::from_millis(250);
const PERIOD: Duration = Duration::from_secs(5);
/// How often a suspected path is probed. Linux sends a peer one ICMP error a second.
const SUSPECTED_PERIOD: Duration = Duration::from_secs(1);
/// A fault counts after this long. A peer may be setting its tunnel up, or an instance may have just ended.
const CONFIRMED_AFTER: Duration = Duration::from_secs(5);

/// What the loop shares with the rounds and the lease.
#[derive(Default)]
pub(crate) struct Probes {
    /// The tasks of the last round; `None` before the first.
    tasks: Mutex<Option<Arc<Vec<Task>>>>,
    faults: Mutex<Vec<PathFault>>,
    /// Notified when the faults have changed.
    pub(crate) changed: Notify,
}

impl Probes {
    pub(crate) fn follow(&self, tasks: &Arc<Vec<Task>>) {
        *self.tasks.lock().expect("no code panics while it holds the tasks") = Some(tasks.clone());
    }

    pub(crate) fn faults(&self) -> Vec<PathFault> {
        self.faults.lock().expect("no code panics while it holds the faults").clone()
    }

    fn report(&self, faults: Vec<PathFault>) {
        let reported = &mut *self.faults.lock().expect("no code panics while it holds the faults");
        if *reported != faults {
            *reported = faults;
            self.changed.notify_one();
        }
    }
}

/// Runs for as long as the worker lives.
pub(crate) async fn keep(shared: Arc<Shared>, paths: Offload<dyn Paths>) {
    let clock = &shared.io.clock;
    let mut probed = None;
    let mut probe_at = clock.now();
    let mut history = History::default();
    loop {
        clock.sleep(POLL).await;
        // The rounds deal with a state that cannot be read.
        let Ok(Some(wanted)) = read(&shared) else { continue };
        if probed.as_ref() == Some(&wanted) && clock.now() < probe_at {
            continue;
        }
        let (mut dependencies, forwards) = probed.insert(wanted).clone();
        // A forwarded port may be a database's, which counts empty connections as attacks. One success is enough.
        let targets = distinct(forwards.iter().filter(|it| !it.is_udp).flat_map(|it| it.backends.clone()), &shared);
        dependencies.backends.extend(targets.iter().filter(|it| !history.reached.contains(&it.address)).cloned());
        let Ok(found) = paths.ask(move |it| Ok([it.forward(&forwards), it.probe(&dependencies)].concat())).await else {
            return;
        };
        let is_reached = |address: &String| found.iter().all(|fault| fault.target != *address);
        history.reached = targets.into_iter().map(|target| target.address).filter(is_reached).collect();
        let faults = history.judge(found, clock.now());
        probe_at = clock.now() + if faults.iter().any(|it| it.is_suspected) { SUSPECTED_PERIOD } else { PERIOD };
        shared.probes.report(faults);
    }
}

fn read(shared: &Shared) -> Result<Option<(Dependencies, Vec<ForwardedPort>)>, Fault> {
    let tasks = shared.probes.tasks.lock().expect("no code panics while it holds the tasks").clone();
    let Some(tasks) = tasks.filter(|_| !shared.desired.has_former_attempts()) else { return Ok(None) };
    let paths = shared.desired.paths()?;
    let mut wanted = Dependencies { has_forwards: !paths.forwards.is_empty(), ..Dependencies::default() };
    let ranges = BTreeSet::from_iter(tasks.iter().filter_map(network::interface).map(|interface| interface.range()));
    if !ranges.is_empty() {
        let peers = shared.desired.peers()?.peers.into_iter();
        wanted.tunnels = distinct(peers.map(|peer| Backend { address: peer.node, worker: peer.worker }), shared);
        wanted.ranges = ranges.into_iter().collect();
    }
    let has_ports = tasks.iter().flat_map(|task| &task.options).any(|options| !options.ports.is_empty());
    if !paths.address.is_empty() && (has_ports || !wanted.tunnels.is_empty()) {
        wanted.address = Some(paths.address);
    }
    for (options, inputs) in tasks.iter().filter_map(|task| task.options.as_ref().zip(task.inputs.as_ref())) {
        let Some(proxy) = &options.proxy else { continue };
        let routes = RoutingTable::decode(inputs.routes.clone()).unwrap_or_default().routes;
        wanted.backends = distinct(routes.into_iter().flat_map(|route| route.backends), shared);
        if !proxy.address.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback()) {
            let public = options.ports.iter().filter(|port| PUBLIC_PORTS.contains(&&*port.name));
            wanted.public_ports = public.map(|port| port.number as u16).collect();
        }
    }
    Ok(Some((wanted, paths.forwards)))
}

/// Each address once, up to the bound. Each worker begins with the next one, so together they cover all.
fn distinct(all: impl Iterator<Item = Backend>, shared: &Shared) -> Vec<Backend> {
    let all = BTreeMap::from_iter(all.map(|it| ((it.worker.wrapping_sub(shared.id.0 + 1), it.address.clone()), it)));
    all.into_values().take(PROBED_PATHS_MAX).collect()
}

#[derive(Default)]
struct History {
    /// When each present fault was first seen, by its kind and target.
    since: BTreeMap<(Kind, String), Monotonic>,
    /// The targets of forwarded ports that have accepted a connection.
    reached: BTreeSet<String>,
}

impl History {
    /// Marks the faults that may be transient, and bounds the list.
    fn judge(&mut self, mut faults: Vec<PathFault>, now: Monotonic) -> Vec<PathFault> {
        let earlier = std::mem::take(&mut self.since);
        for fault in &mut faults {
            let key = (fault.kind(), fault.target.clone());
            let since = earlier.get(&key).copied().unwrap_or(now);
            self.since.insert(key, since);
            let may_pass = matches!(fault.kind(), Kind::Address | Kind::Tunnel | Kind::Backend | Kind::NotForwarded);
            fault.is_suspected = may_pass && now < since + CONFIRMED_AFTER;
            fault.target = cut(&fault.target, TROUBLE_BYTES_MAX).into();
            fault.cause = cut(&fault.cause, TROUBLE_BYTES_MAX).into();
        }
        faults.sort_by_key(|fault| (fault.is_suspected, fault.kind));
        faults.truncate(PATH_FAULTS_MAX);
        faults
    }
}
