//! The outboxes of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use cairn_model::limits::{ACTOR_ROUTES_MAX, MAILBOX_MESSAGES};
use cairn_model::rules::actor::ActorAddress;
use tokio::sync::Notify;

use super::{Outbox, State};
use crate::actor::cluster::activation::Kind;
use crate::actor::system::Core;
use crate::actor::{Error, ErrorKind, lock};

/// A node's outboxes. All references to an address share one.
#[derive(Default)]
pub(in crate::actor) struct Outboxes {
    all: Mutex<BTreeMap<ActorAddress, Arc<Outbox>>>,
    /// Those that have unsent letters.
    pub(super) backlog: Mutex<BTreeSet<ActorAddress>>,
}

impl Outboxes {
    pub(in crate::actor) fn get(&self, core: &Arc<Core>, address: ActorAddress) -> Result<Arc<Outbox>, Error> {
        let mut all = lock(&self.all);
        match all.get(&address) {
            Some(outbox) => Ok(outbox.clone()),
            _ if core.is_halted() => Err(core.stopping()),
            _ if all.len() >= ACTOR_ROUTES_MAX => {
                Err(Error::new(ErrorKind::Full, format!("this node has routes to {ACTOR_ROUTES_MAX} addresses")))
            }
            _ => {
                let state = Mutex::new(State { window: MAILBOX_MESSAGES, ..State::default() });
                let outbox = Outbox { core: core.clone(), address: address.clone(), state, room: Notify::new() };
                Ok(all.entry(address).or_insert(Arc::new(outbox)).clone())
            }
        }
    }

    pub(in crate::actor) fn factory(&self, address: &ActorAddress) -> Option<Arc<dyn Kind>> {
        let outbox = lock(&self.all).get(address).cloned()?;
        outbox.factory()
    }

    pub(in crate::actor) fn has_letters(&self, address: &ActorAddress) -> bool {
        let outbox = lock(&self.all).get(address).cloned();
        outbox.is_some_and(|outbox| lock(&outbox.state).len() > 0)
    }

    pub(in crate::actor) fn has_backlog(&self) -> bool {
        !lock(&self.backlog).is_empty()
    }

    /// The outboxes that have unsent letters, each with the number of its last one.
    pub(in crate::actor) fn backlog(&self) -> Vec<(Arc<Outbox>, u64)> {
        let addresses = lock(&self.backlog).clone();
        let outboxes = addresses.iter().filter_map(|address| lock(&self.all).get(address).cloned());
        outboxes.map(|outbox| (outbox.clone(), lock(&outbox.state).letters)).collect()
    }

    fn all(&self) -> Vec<Arc<Outbox>> {
        lock(&self.all).values().cloned().collect()
    }

    pub(in crate::actor) fn are_empty(&self) -> bool {
        self.all().iter().all(|outbox| lock(&outbox.state).len() == 0)
    }

    /// Closes the routes that were not used since the last sweep, and drops the outboxes that nothing refers to.
    pub(in crate::actor) fn sweep(&self) {
        for outbox in self.all() {
            let mut state = lock(&outbox.state);
            if !std::mem::take(&mut state.is_used) && state.len() == 0 && !state.is_resolving {
                state.end_route().iter().for_each(|route| drop(route.stream.close(route.id)));
            }
        }
        let unused: Vec<_> = lock(&self.all).extract_if(.., |_, outbox| Arc::strong_count(outbox) == 1).collect();
        drop(unused);
    }

    pub(in crate::actor) fn fail_all(&self, error: &Error) {
        let all = std::mem::take(&mut *lock(&self.all));
        for outbox in all.values() {
            let factory = lock(&outbox.state).factory.take();
            drop(factory);
            outbox.fail(error, |_| true);
            outbox.room.notify_waiters();
        }
    }
}
