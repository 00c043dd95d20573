//! Process groups.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_model::proto::v1::actor_claim::Kind;
use cairn_model::rules::actor::{ActorAddress, check_name};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::publisher::claim_of;
use super::registration::Registration;
use super::{Cluster, publisher};
use crate::actor::cell::{AnyCell, Duty};
use crate::actor::options::Codec;
use crate::actor::reference::{decode_reply, encode};
use crate::actor::remote::outbox::Outbox;
use crate::actor::system::Core;
use crate::actor::{ActorRef, Error, ErrorKind, Remote, System, lock};

/// A group, and the name of an actor of this node.
type Key = (String, Arc<str>);

/// The memberships of this node's actors. Each incarnation publishes them.
#[derive(Default)]
pub(super) struct Memberships(Mutex<BTreeMap<Key, Membership>>);

#[derive(Default)]
struct Membership {
    /// A join has succeeded.
    has_joined: bool,
    /// The incarnation that has published it, or is about to; 0 after a failure.
    incarnation: u64,
}

/// A named set of actors on any nodes. A member leaves when it has stopped for good, or its node is lost. Each node's
/// view of other nodes' members lags by a watch event.
pub struct Group<A> {
    core: Arc<Core>,
    name: String,
    turn: Arc<AtomicUsize>,
    members: PhantomData<fn(A)>,
}

impl System {
    /// The group of this name. It exists as long as it has members.
    ///
    /// # Errors
    /// `Invalid` for a bad name, or without a cluster.
    pub fn group<A: Remote>(&self, name: &str) -> Result<Group<A>, Error> {
        self.0.cluster().and(check_name("group name", name).map_err(Error::invalid))?;
        let turn = Arc::new(AtomicUsize::new(self.0.number() as usize));
        Ok(Group { core: self.0.clone(), name: name.into(), turn, members: PhantomData })
    }
}

impl Core {
    /// The cell of a plain actor of this node that others can message.
    pub(super) fn reachable<A: Remote>(&self, actor: &ActorRef<A>) -> Result<Arc<dyn AnyCell>, Error> {
        let cell = actor.local("registered")?;
        let why = match &cell.control {
            control if !std::ptr::eq(&*control.core, self) => "is on another node",
            control if control.is_virtual() => "is virtual",
            _ if cell.codec.is_none() => "takes messages from its own process only",
            control if control.is_closed() => "has stopped",
            _ => return Ok(cell),
        };
        Err(Error::invalid(format!("{} cannot be registered: it {why}", actor.address())))
    }
}

impl<A: Remote> Group<A> {
    /// Adds an actor of this node. Joining twice changes nothing.
    ///
    /// # Errors
    /// `Invalid` for a virtual or remote actor. `Unavailable` or `Unknown` without an answer from the cluster, `Full` while it
    /// has no space, and `Denied` without the permission.
    pub async fn join(&self, actor: &ActorRef<A>) -> Result<(), Error> {
        let (cell, cluster) = (self.core.reachable(actor)?, self.core.cluster()?);
        let registration = cluster.await_registration(&self.core).await?;
        let key = (self.name.clone(), cell.control().name.clone());
        lock(&cluster.memberships.0).entry(key.clone()).or_default();
        let (core, left) = (self.core.clone(), key.clone());
        cell.control().on_close(Duty::Group(self.name.clone()), move || remove(&core, &left));
        let (outcome, address) = (publish(&self.core, &registration, key), cell.control().address());
        let joined = async {
            outcome.await.unwrap_or_else(|_| Err(publisher::lost()))?;
            cluster.directory.wait(|cache| cache.is_member(&self.name, &address)).await;
            Ok(())
        };
        publisher::within(&self.core, joined).await
    }

    /// Removes an actor of this node.
    ///
    /// # Errors
    /// `Invalid` for a remote actor. `Unknown` after the timeout; it still leaves.
    pub async fn leave(&self, actor: &ActorRef<A>) -> Result<(), Error> {
        let (cell, cluster) = (self.core.reachable(actor)?, self.core.cluster()?);
        cell.control().forget(&Duty::Group(self.name.clone()));
        remove(&self.core, &(self.name.clone(), cell.control().name.clone()));
        let address = cell.control().address();
        let left = cluster.directory.wait(|cache| !cache.is_member(&self.name, &address));
        publisher::within(&self.core, futures_util::FutureExt::map(left, Ok)).await
    }

    /// The members' addresses, sorted.
    pub fn members(&self) -> Vec<String> {
        let Some(cluster) = &self.core.cluster else { return Vec::new() };
        cluster.directory.read(|cache| cache.groups.get(&self.name).into_iter().flatten().cloned().collect())
    }

    /// Tells every member, and returns each one's address and result. A full mailbox is waited for until the timeout.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub async fn tell_all(&self, message: A::Message) -> Result<Vec<(String, Result<(), Error>)>, Error> {
        let json = encode(Codec::<A>::JSON, message)?;
        let tell = async |address: String| {
            let told = self.tell(&address, json.clone()).await;
            (address, told)
        };
        Ok(join_all(self.members().into_iter().map(tell)).await)
    }

    /// Asks every member, and returns each one's address and reply.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub async fn ask_all(&self, message: A::Message) -> Result<Vec<(String, Result<A::Reply, Error>)>, Error> {
        let json = encode(Codec::<A>::JSON, message)?;
        let ask = async |address: String| {
            let reply = self.ask(&address, json.clone()).await;
            (address, reply)
        };
        Ok(join_all(self.members().into_iter().map(ask)).await)
    }

    /// Tells one member, in rotation. If the message is certainly not delivered, the next member is tried.
    ///
    /// # Errors
    /// `NotFound` if the group has no members; otherwise the last member's error.
    pub async fn tell_one(&self, message: A::Message) -> Result<(), Error> {
        let (json, mut last) = (encode(Codec::<A>::JSON, message)?, self.no_members());
        for address in self.rotation() {
            match self.tell(&address, json.clone()).await {
                Err(error) if !error.may_have_run() => last = error,
                told => return told,
            }
        }
        Err(last)
    }

    /// Asks one member; see [`Self::tell_one`].
    ///
    /// # Errors
    /// See [`Self::tell_one`].
    pub async fn ask_one(&self, message: A::Message) -> Result<A::Reply, Error> {
        let (json, mut last) = (encode(Codec::<A>::JSON, message)?, self.no_members());
        for address in self.rotation() {
            match self.ask(&address, json.clone()).await {
                Err(error) if !error.may_have_run() => last = error,
                reply => return reply,
            }
        }
        Err(last)
    }

    fn no_members(&self) -> Error {
        Error::new(ErrorKind::NotFound, format!("the group {} has no members", self.name)).undelivered()
    }

    fn rotation(&self) -> Vec<String> {
        let mut members = self.members();
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % members.len().max(1);
        members.rotate_left(first);
        members
    }

    fn outbox(&self, address: &str) -> Result<Arc<Outbox>, Error> {
        self.core.cluster()?.outboxes.get(&self.core, ActorAddress::parse(address, None).map_err(Error::invalid)?)
    }

    async fn tell(&self, address: &str, json: Bytes) -> Result<(), Error> {
        let deadline = self.core.io.clock.now() + self.core.timeout;
        self.outbox(address)?.tell(json, TypeId::of::<A::Message>(), Some(deadline)).await
    }

    async fn ask(&self, address: &str, json: Bytes) -> Result<A::Reply, Error> {
        decode_reply(Codec::<A>::JSON, &self.outbox(address)?.ask(json, self.core.timeout).await?, &address)
    }
}

impl<A> Clone for Group<A> {
    fn clone(&self) -> Self {
        Self { core: self.core.clone(), name: self.name.clone(), turn: self.turn.clone(), members: PhantomData }
    }
}

fn publish(core: &Arc<Core>, registration: &Registration, key: Key) -> oneshot::Receiver<Result<(), Error>> {
    let ((sender, outcome), shared, incarnation) = (oneshot::channel(), core.clone(), registration.incarnation);
    let Some(cluster) = &core.cluster else { return outcome };
    // Under the lock, so that a release cannot pass the claim.
    let mut memberships = lock(&cluster.memberships.0);
    match memberships.get_mut(&key) {
        Some(membership) if membership.has_joined && membership.incarnation == incarnation => drop(sender.send(Ok(()))),
        Some(membership) => {
            membership.incarnation = incarnation;
            registration.publisher.claim(claim_of(Kind::Member, &key.0, &key.1), move |result| {
                let Some(cluster) = &shared.cluster else { return };
                let mut memberships = lock(&cluster.memberships.0);
                let is_kept = memberships.get_mut(&key).is_some_and(|membership| {
                    membership.has_joined |= result.is_ok();
                    membership.incarnation = if result.is_ok() { incarnation } else { 0 };
                    membership.has_joined
                });
                drop(memberships);
                if !is_kept {
                    remove(&shared, &key);
                }
                let stopped = || Error::unavailable("the actor has left the group meanwhile");
                let _ = sender.send(result.and_then(|_| if is_kept { Ok(()) } else { Err(stopped()) }));
            });
        }
        None => drop(sender.send(Err(Error::unavailable("the actor has stopped")))),
    }
    outcome
}

fn remove(core: &Core, key: &Key) {
    let Some(cluster) = &core.cluster else { return };
    let (registration, mut memberships) = (cluster.registration(), lock(&cluster.memberships.0));
    memberships.remove(key);
    drop(registration.map(|registration| registration.publisher.release(claim_of(Kind::Member, &key.0, &key.1))));
}

/// Publishes the memberships that an earlier incarnation had, or whose claim has failed.
pub(super) fn republish(core: &Arc<Core>, cluster: &Cluster, registration: &Registration) {
    let is_due = |(_, it): &(&Key, &Membership)| it.has_joined && it.incarnation != registration.incarnation;
    let due: Vec<Key> = lock(&cluster.memberships.0).iter().filter(is_due).map(|(key, _)| key.clone()).collect();
    due.into_iter().for_each(|key| drop(publish(core, registration, key)));
}
