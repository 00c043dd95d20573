//! The workflow hosts and actor nodes that call an embedded node, and so must stop before it.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::io::Io;
use cairn_model::limits::REQUEST_TIMEOUT;
use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::actor::System;

/// Clones refer to the same.
#[derive(Clone, Default)]
pub struct Dependents(Arc<Mutex<Running>>);

#[derive(Default)]
struct Running {
    hosts: Vec<ServingHost>,
    systems: Vec<System>,
}

struct ServingHost {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
    grace: Duration,
}

impl Dependents {
    fn running(&self) -> MutexGuard<'_, Running> {
        self.0.lock().expect("no code panics while it holds the dependents")
    }

    /// Adds a host that begins to serve. Returns its stop signal, and a guard that it holds until it has ended.
    pub(crate) fn add_host(&self, grace: Duration) -> (oneshot::Receiver<()>, oneshot::Sender<()>) {
        let (stop, stopping) = oneshot::channel();
        let (guard, ended) = oneshot::channel();
        let hosts = &mut self.running().hosts;
        hosts.retain(|host| !host.stop.is_closed());
        hosts.push(ServingHost { stop, ended, grace });
        (stopping, guard)
    }

    /// Adds an actor node that has started.
    pub fn add_system(&self, system: &System) {
        let systems = &mut self.running().systems;
        systems.retain(|system| !system.is_halted());
        systems.push(system.clone());
    }

    /// Stops them gracefully. The hosts come first, because their steps may call actors.
    pub async fn stop(&self, io: &Io) {
        let Running { hosts, systems } = std::mem::take(&mut *self.running());
        let stop_host = |ServingHost { stop, ended, grace }| {
            let _ = stop.send(());
            // The program may have stopped polling the host.
            io.clock.timeout(grace + REQUEST_TIMEOUT, ended)
        };
        join_all(hosts.into_iter().map(stop_host)).await;
        for system in systems.into_iter().rev() {
            system.shutdown().await;
        }
    }
}
