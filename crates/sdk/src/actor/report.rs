//! What a node says about itself: readiness, statistics, and its actors.

use cairn_model::limits::ACTORS_PAGE;
use cairn_model::proto::v1::{ListActorsReply, NodeReport};

use super::System;
use super::system::Core;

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
    /// passes its checks. This reads their latest results, and waits for nothing.
    pub fn readiness(&self) -> Readiness {
        Readiness { troubles: self.0.troubles() }
    }

    /// The node's statistics, as `cairn actor nodes` shows them.
    pub fn statistics(&self) -> NodeReport {
        self.0.report()
    }
}

impl Core {
    pub(super) fn troubles(&self) -> Vec<String> {
        let mut troubles = self.applications.troubles();
        if self.is_stopping() {
            troubles.push("the node is shutting down".into());
        } else if let Some(cluster) = &self.cluster {
            match cluster.registration() {
                Ok(registration) if registration.lease.holds(&*self.io.clock) => {}
                Ok(_) => troubles.push("the node cannot renew its lease".into()),
                Err(error) => troubles.push(error.to_string()),
            }
        }
        troubles
    }

    pub(super) fn report(&self) -> NodeReport {
        let registration = self.cluster.as_ref().and_then(|cluster| cluster.registration().ok());
        let process = self.io.spawn.process();
        NodeReport {
            name: self.name.to_string(),
            incarnation: registration.as_ref().map_or(0, |it| it.incarnation),
            address: self.cluster.as_ref().map(|cluster| cluster.address.to_string()).unwrap_or_default(),
            kinds: self.cluster.as_ref().map(|cluster| cluster.kinds.names()).unwrap_or_default(),
            unreachable: String::new(),
            troubles: self.troubles(),
            uptime_ms: self.io.clock.now().since(self.began).as_millis() as u64,
            actors: self.count() as u64,
            activations: registration.as_ref().map_or(0, |it| it.activations.count() as u64),
            dead_letters: self.dead_letter_count(),
            connections: registration.as_ref().map_or(0, |it| it.callers.connected(&self.name) as u64),
            memory_bytes: process.map_or(0, |process| process.memory_bytes),
            cpu_ms: process.map_or(0, |process| (process.cpu_seconds * 1e3) as u64),
            applications: self.applications.statuses(),
            operations: self.totals.all(),
        }
    }

    pub(super) fn list(&self, after: &str) -> ListActorsReply {
        let cells = self.cells_after(after, ACTORS_PAGE + 1);
        let actors = cells.iter().take(ACTORS_PAGE).map(|cell| cell.describe()).collect();
        ListActorsReply { actors, more: cells.len() > ACTORS_PAGE }
    }
}
