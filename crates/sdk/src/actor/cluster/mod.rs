//! An actor node as a client of its cluster: what it registers there, and what it knows of other nodes.

pub(super) mod activation;
pub(super) mod directory;
pub(super) mod group;
pub(super) mod lease;
pub(super) mod names;
mod publisher;
pub(super) mod registration;
pub(super) mod rotation;
pub(super) mod saved;
mod trial;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::ids::Address;
use tokio::sync::Notify;

use self::activation::Kinds;
use self::directory::Directory;
use self::group::Memberships;
use self::registration::Registration;
use self::rotation::Turns;
use super::drain::Part;
use super::remote::fence::Fences;
use super::remote::outbox::Outboxes;
use super::system::Core;
use super::{Burst, Error, ErrorKind, SystemBuilder, lock, until};
use crate::client::Client;

/// What outlasts the node's incarnations.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) address: Address,
    certificate: String,
    heartbeat: Duration,
    pub(super) max_connections: usize,
    pub(super) directory: Directory,
    pub(super) outboxes: Outboxes,
    pub(super) searches: Burst,
    pub(super) kinds: Kinds,
    memberships: Memberships,
    turns: Turns,
    pub(super) fences: Fences,
    /// The current incarnation; none between a loss and the next registration.
    current: Mutex<Option<Arc<Registration>>>,
    /// Why the cluster has refused the last registration, if waiting would not help.
    denial: Mutex<Option<Error>>,
    /// Notified after each attempt to register.
    registered: Notify,
    /// A member has reached the node at its address.
    is_reached: AtomicBool,
    /// The task in which the node runs; 0: none.
    task: u64,
    /// One trial at a time.
    trial: tokio::sync::Mutex<()>,
}

impl Cluster {
    pub(super) fn new(client: Client, address: Address, certificate: String, settings: &SystemBuilder) -> Self {
        let (directory, outboxes, searches, kinds, memberships, current, denial, registered) = Default::default();
        let (heartbeat, max_connections) = (settings.heartbeat, settings.max_connections);
        Self {
            client,
            address,
            certificate,
            heartbeat,
            max_connections,
            directory,
            outboxes,
            searches,
            kinds,
            memberships,
            current,
            denial,
            registered,
            is_reached: AtomicBool::new(false),
            task: settings.task,
            trial: tokio::sync::Mutex::default(),
            turns: Turns::default(),
            fences: Fences::default(),
        }
    }

    pub(super) fn registration(&self) -> Result<Arc<Registration>, Error> {
        let current = lock(&self.current).clone();
        let unregistered = || Error::unavailable("this node is not registered with its cluster");
        current.ok_or_else(|| lock(&self.denial).clone().unwrap_or_else(unregistered))
    }

    /// Has a member call this node, unless one has reached it before.
    pub(super) async fn check_reached(&self, core: &Core) -> Result<(), Error> {
        if self.is_reached.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.client.actor_nodes(&core.name).await?.pop().unwrap_or_default().unreachable {
            why if why.is_empty() => self.is_reached.store(true, Ordering::Relaxed),
            why => return Err(Error::unavailable(format!("members cannot reach {why}; check listen and advertise"))),
        }
        Ok(())
    }

    /// Waits within the node's timeout until a lost node has registered again.
    async fn await_registration(&self, core: &Core) -> Result<Arc<Registration>, Error> {
        if !core.is_stopping() {
            let is_decided = || !self.registration().is_err_and(|error| error.kind() == ErrorKind::Unavailable);
            let _ = core.io.clock.timeout(core.timeout, until(&self.registered, || is_decided().then_some(()))).await;
        }
        self.registration()
    }

    /// Whether other nodes have taken all that this one has sent.
    pub(super) fn is_flushed(&self) -> bool {
        self.outboxes.are_empty()
            && self.fences.are_passed()
            && self.registration().is_ok_and(|it| it.peers.are_flushed() && it.callers.are_flushed())
    }

    /// Whether messages wait for a route that the node can still get.
    pub(super) fn may_send_more(&self, core: &Core) -> bool {
        self.outboxes.has_backlog() && self.registration().is_ok_and(|it| it.lease.holds(&*core.io.clock))
    }

    fn end_incarnation(&self) {
        let registration = lock(&self.current).take();
        registration.into_iter().for_each(|registration| registration.end());
    }

    pub(super) fn halt(&self, core: &Core) {
        self.end_incarnation();
        self.outboxes.fail_all(&core.stopping());
        self.kinds.remove(Part::Node);
        self.fences.clear();
    }
}
