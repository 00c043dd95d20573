//! What a node says about itself: readiness, statistics, and its actors.

use cairn_model::limits::ACTORS_PAGE;
use cairn_model::proto::v1::{ListActorsReply, NodeReport};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::system::Core;
use super::{Metrics, System};

/// Whether a node should get work. `GET /readyz` on its address answers the same.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Readiness {
    /// Why it is not ready.
    pub troubles: Vec<String>,
}

impl Readiness {
    /// Whether there is no trouble.
    pub fn is_ready(&self) -> bool {
        self.troubles.is_empty()
    }
}

impl System {
    /// A node is ready while its lease holds, it is not shutting down, and each application is stopped, or runs and
    /// passes its checks. This reads their latest results, and waits for nothing. A singleton or a whole kind that
    /// fails to start counts as a failing check for a minute.
    pub fn readiness(&self) -> Readiness {
        Readiness { troubles: self.0.troubles() }
    }

    /// The facet whose counts the node serves at `GET /metrics`, beside its own.
    pub fn metrics(&self) -> Metrics {
        self.0.metrics.clone()
    }

    /// The node's statistics, as `cairn actor nodes` shows them.
    pub fn statistics(&self) -> NodeReport {
        self.0.report()
    }
}

impl Core {
    pub(super) fn report(&self) -> NodeReport {
        let registration = self.joined().and_then(|cluster| cluster.registration().ok());
        let process = self.io.spawn.process();
        let mut applications = self.applications().statuses();
        for (name, check) in self.failed_starts() {
            applications.iter_mut().filter(|it| it.name == name).for_each(|it| it.checks.push(check.clone()));
        }
        NodeReport {
            name: self.name.to_string(),
            incarnation: registration.as_ref().map_or(0, |it| it.incarnation),
            address: self.joined().map(|cluster| cluster.address.to_string()).unwrap_or_default(),
            kinds: self.joined().map(|cluster| cluster.kinds.names()).unwrap_or_default(),
            quick_kinds: Vec::new(),
            quick_kinds_with_state: Vec::new(),
            takes_trials: true,
            stuck_actors: self.stuck.count() as u64,
            stuck: self.stuck.examples().iter().filter_map(|name| Some(self.find(name)?.describe())).collect(),
            unreachable: String::new(),
            troubles: self.troubles(),
            uptime_ms: self.io.clock.now().since(self.began).as_millis() as u64,
            actors: self.count() as u64,
            activations: registration.as_ref().map_or(0, |it| it.activations.count() as u64),
            dead_letters: self.dead_letters.count(),
            connections: registration.as_ref().map_or(0, |it| it.callers.connected(&self.name) as u64),
            memory_bytes: process.map_or(0, |process| process.memory_bytes),
            cpu_ms: process.map_or(0, |process| (process.cpu_seconds * 1e3) as u64),
            applications,
            operations: self.totals.all(),
        }
    }

    /// The text of `/metrics`. It needs no credential, so it has no addresses and no reasons.
    pub(super) fn render_metrics(&self) -> String {
        let report = self.report();
        let mut registry = Registry::with_prefix("cairn_actor");
        for (name, help, value) in [
            ("node_ready", "Whether the node is ready", report.troubles.is_empty().into()),
            ("node_actors", "Actors, virtual ones included", report.actors),
            ("node_activations", "Virtual actors", report.activations),
            ("node_stuck_actors", "Actors that have been in one handler for 30 seconds", report.stuck_actors),
            ("node_connections", "Other nodes that are connected", report.connections),
            ("node_memory_bytes", "Resident memory of the process", report.memory_bytes),
        ] {
            registry.register(name, help, ConstGauge::new(value.cast_signed()));
        }
        registry.register("node_cpu_seconds", "CPU time of the process", ConstCounter::new(report.cpu_ms as f64 / 1e3));
        registry.register(
            "dead_letters",
            "Messages that were accepted and dropped",
            ConstCounter::new(report.dead_letters),
        );
        let failures = self.joined().map_or(0, |cluster| cluster.kinds.failures());
        registry.register(
            "activation_failures",
            "Activations whose factory or start hook failed",
            ConstCounter::new(failures),
        );
        let mut text = String::new();
        encode_registry(&mut text, &registry).expect("a string takes any text");
        text + &self.metrics.render()
    }

    pub(super) fn list(&self, after: &str) -> ListActorsReply {
        let cells = self.cells_after(after, ACTORS_PAGE + 1);
        let actors = cells.iter().take(ACTORS_PAGE).map(|cell| cell.describe()).collect();
        ListActorsReply { actors, more: cells.len() > ACTORS_PAGE }
    }
}
