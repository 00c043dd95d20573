//! An actor node as a client of its cluster: what it registers there, and what it knows of other nodes.

pub(super) mod activation;
pub(super) mod directory;
pub(super) mod group;
pub(super) mod names;
mod publisher;
pub(super) mod registration;
pub(super) mod rotation;
mod trial;

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::ids::Address;
use cairn_model::rules::actor::ActorAddress;
use tokio::sync::Notify;

use self::activation::Kinds;
use self::directory::Directory;
use self::group::Memberships;
use self::registration::Registration;
use self::rotation::Turns;
use super::cell::AnyCell;
use super::remote::fence::{self, Fences};
use super::remote::outbox::Outboxes;
use super::scope::Part;
use super::system::{Core, Membership};
use super::{Burst, Error, ErrorKind, System, lock, until};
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
    pub(super) fn new(
        client: Client,
        address: Address,
        certificate: String,
        heartbeat: Duration,
        max_connections: usize,
        task: u64,
    ) -> Self {
        let (directory, outboxes, searches, kinds, memberships, current, denial, registered) = Default::default();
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
            task,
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

impl Membership for Cluster {
    fn holder(&self, name: &str) -> Option<Arc<dyn AnyCell>> {
        self.registration().ok()?.names.holder(name)
    }

    fn has_letters(&self, address: &ActorAddress) -> bool {
        self.outboxes.has_letters(address)
    }

    fn after_own_letters(&self, core: &Arc<Core>, action: Box<dyn FnOnce() + Send>) {
        fence::after_messages(core, &core.name, action);
    }

    fn have_members(&self, groups: &[String]) -> bool {
        self.directory.read(|cache| groups.iter().all(|it| cache.groups.contains_key(it)))
    }
}

impl Core {
    /// The node's cluster, unless it was started without one.
    pub(super) fn joined(&self) -> Option<&Cluster> {
        (self.membership.as_deref()? as &dyn Any).downcast_ref()
    }

    pub(super) fn cluster(&self) -> Result<&Cluster, Error> {
        self.joined().ok_or_else(|| Error::invalid(format!("node {} was started without a cluster", self.name)))
    }

    /// Why the node is not ready.
    pub(super) fn troubles(&self) -> Vec<String> {
        let mut troubles = self.parts.troubles();
        troubles.extend(self.failed_starts().into_iter().map(|(_, it)| it.failure));
        if self.is_stopping() {
            troubles.push("the node is shutting down".into());
        } else if let Some(cluster) = self.joined() {
            match cluster.registration() {
                Ok(registration) if registration.lease.holds(&*self.io.clock) => {}
                Ok(_) => troubles.push("the node cannot renew its lease".into()),
                Err(error) => troubles.push(error.to_string()),
            }
        }
        troubles
    }
}

impl System {
    /// Where other nodes reach this one; `None` without a cluster.
    pub fn address(&self) -> Option<&Address> {
        self.0.joined().map(|cluster| &cluster.address)
    }

    /// A client of the node's cluster, for keys and tuples; `None` without a cluster.
    pub fn client(&self) -> Option<Client> {
        self.0.joined().map(|cluster| cluster.client.clone())
    }
}
