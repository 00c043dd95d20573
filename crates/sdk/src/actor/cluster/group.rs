//! Process groups.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use std::sync::{Arc, Mutex};

use cairn_model::proto::v1::actor_claim::Kind;
use cairn_model::proto::v1::tie_actor::Tie;
use cairn_model::rules::actor::{ActorAddress, check_name};
use cairn_model::time::Monotonic;
use futures_util::future::join_all;

use tokio::sync::oneshot;

use super::publisher::claim_of;
use super::registration::Registration;
use super::rotation::{Search, outbox};
use super::{Cluster, publisher};
use crate::actor::cell::{AnyCell, Control, Duty};
use crate::actor::options::Codec;
use crate::actor::reference::{decode_reply, encode};
use crate::actor::remote::outbox::{Letter, Outbox};
use crate::actor::scope::Part;
use crate::actor::system::Core;
use crate::actor::{ActorRef, Error, Remote, System, life, lock};

/// A group, and the name of an actor of this node.
type Key = (String, Arc<str>);

/// The memberships of this node's actors. Each incarnation publishes them.
#[derive(Default)]
pub(super) struct Memberships(Mutex<BTreeMap<Key, Membership>>);

#[derive(Default)]
struct Membership {
    /// A join has succeeded.
    has_joined: bool,
    /// The serial of the registration that has published it, or is about to; 0 after a failure.
    serial: u64,
    /// Its actor is about to stop. Only this node still sends to it.
    is_withdrawn: bool,
    /// Its actor waits for a global name.
    is_standby: bool,
}

/// A named set of actors on any nodes. A member leaves when it has stopped for good, its node or application begins to
/// stop, or its node is lost. Each node's
/// view of other nodes' members lags by a watch event.
pub struct Group<A> {
    core: Arc<Core>,
    name: Arc<str>,
    members: PhantomData<fn(A)>,
}

impl System {
    /// The group of this name. It exists as long as it has members.
    ///
    /// # Errors
    /// `Invalid` for a bad name, or without a cluster.
    pub fn group<A: Remote>(&self, name: &str) -> Result<Group<A>, Error> {
        self.0.cluster().and(check_name("group name", name).map_err(Error::invalid))?;

        Ok(Group { core: self.0.clone(), name: name.into(), members: PhantomData })
    }
}

impl Core {
    /// The cell of a plain actor of this node that others can message.
    pub(super) fn reachable<A: Remote>(&self, actor: &ActorRef<A>) -> Result<Arc<dyn AnyCell>, Error> {
        let cell = actor.local("registered")?;
        self.check_reachable(&*cell)?;
        Ok(cell)
    }

    pub(super) fn check_reachable(&self, cell: &dyn AnyCell) -> Result<(), Error> {
        let why = match cell.control() {
            control if !std::ptr::eq(&*control.core, self) => "is on another node",
            control if control.is_virtual() => "is virtual",
            _ if !cell.has_codec() => "takes messages from its own process only",
            control if control.is_closed() => "has stopped",
            _ => return Ok(()),
        };
        Err(Error::invalid(format!("{} cannot be registered: it {why}", cell.control().address())))
    }
}

impl<A: Remote> Group<A> {
    /// Adds an actor of any node. Joining twice changes nothing.
    ///
    /// # Errors
    /// `Invalid` for a virtual actor. `Unavailable` or `Unknown` without an answer from the cluster, `Full` while it
    /// has no space, and `Denied` without the permission.
    pub async fn join(&self, actor: &ActorRef<A>) -> Result<(), Error> {
        self.core.tie(actor, Tie::Join(self.name.to_string())).await?;
        self.await_view(actor, true).await
    }

    /// Waits until this node has seen a change that another has made.
    async fn await_view(&self, actor: &ActorRef<A>, is_member: bool) -> Result<(), Error> {
        let address = actor.address();
        match ActorAddress::parse(&address, None) {
            Ok(ActorAddress::Named { node, .. }) if *node != *self.core.name => {
                await_view(&self.core, &self.name, &address, is_member).await
            }
            _ => Ok(()),
        }
    }

    /// Removes an actor of any node.
    ///
    /// # Errors
    /// `Invalid` for a virtual actor. `Unknown` after the timeout; it still leaves.
    pub async fn leave(&self, actor: &ActorRef<A>) -> Result<(), Error> {
        self.core.tie(actor, Tie::Leave(self.name.to_string())).await?;
        self.await_view(actor, false).await
    }

    /// The members' addresses, sorted.
    pub fn members(&self) -> Vec<String> {
        let Some(cluster) = self.core.joined() else { return Vec::new() };
        cluster.directory.read(|cache| cache.groups.get(&*self.name).into_iter().flatten().cloned().collect())
    }

    /// Tells every member, and returns each one's address and result. A full mailbox is waited for until the timeout.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub async fn tell_all(&self, message: A::Message) -> Result<Vec<(String, Result<(), Error>)>, Error> {
        let json = encode(Codec::<A>::JSON, message)?;
        let tell = async |address: String| {
            let told = async { self.tell(&outbox(&self.core, &address)?, Letter::new(json.clone())).await }.await;
            (address, told)
        };
        Ok(join_all(self.recipients().into_iter().map(tell)).await)
    }

    /// Asks every member, and returns each one's address and reply.
    ///
    /// # Errors
    /// The message cannot be encoded.
    pub async fn ask_all(&self, message: A::Message) -> Result<Vec<(String, Result<A::Reply, Error>)>, Error> {
        let json = encode(Codec::<A>::JSON, message)?;
        let ask = async |address: String| {
            let reply = async { self.ask(&outbox(&self.core, &address)?, Letter::new(json.clone())).await }.await;
            (address, reply)
        };
        Ok(join_all(self.recipients().into_iter().map(ask)).await)
    }

    /// Tells one member, in rotation, and passes over those that are full or unreachable. If the message is certainly not
    /// delivered, or its member stops before handling it, another member gets it.
    ///
    /// # Errors
    /// `NotFound` if the group has no members; otherwise the last member's error.
    pub async fn tell_one(&self, message: A::Message) -> Result<(), Error> {
        let (json, mut search) = (encode(Codec::<A>::JSON, message)?, Search::new(&self.core, &self.name));
        search.deadline = self.tell_deadline();
        loop {
            match self.tell(&search.next().await?, Letter::for_any(json.clone(), &self.name)).await {
                Err(error) if !error.may_have_run() => search.last = Some(error),
                outcome => return outcome,
            }
        }
    }

    /// Asks one member; see [`Self::tell_one`].
    ///
    /// # Errors
    /// See [`Self::tell_one`].
    pub async fn ask_one(&self, message: A::Message) -> Result<A::Reply, Error> {
        let (json, mut search) = (encode(Codec::<A>::JSON, message)?, Search::new(&self.core, &self.name));
        loop {
            match self.ask(&search.next().await?, Letter::for_any(json.clone(), &self.name)).await {
                Err(error) if !error.may_have_run() => search.last = Some(error),
                outcome => return outcome,
            }
        }
    }

    fn recipients(&self) -> BTreeSet<String> {
        self.members().into_iter().chain(withdrawn(&self.core, &self.name)).collect()
    }

    async fn tell(&self, outbox: &Arc<Outbox>, letter: Letter) -> Result<(), Error> {
        outbox.tell(letter, TypeId::of::<A::Message>(), Some(self.tell_deadline())).await
    }

    /// The end of the node's timeout, or of the calling actor's tell timeout if that is shorter.
    fn tell_deadline(&self) -> Monotonic {
        let latest = self.core.io.clock.now() + self.core.timeout;
        life::tell_deadline(&self.core).map_or(latest, |own| own.min(latest))
    }

    async fn ask(&self, outbox: &Arc<Outbox>, letter: Letter) -> Result<A::Reply, Error> {
        decode_reply(Codec::<A>::JSON, &outbox.ask(letter, self.core.timeout).await?, outbox)
    }
}

impl<A> Clone for Group<A> {
    fn clone(&self) -> Self {
        Self { core: self.core.clone(), name: self.name.clone(), members: PhantomData }
    }
}

pub(in crate::actor) async fn join(core: &Arc<Core>, group: &str, cell: Arc<dyn AnyCell>) -> Result<(), Error> {
    let cluster = core.check_reachable(&*cell).and(core.cluster())?;
    let registration = cluster.await_registration(core).await?;
    let key = (group.to_owned(), cell.control().name.clone());
    if cell.window().is_err_and(|it| it.kind() == crate::actor::ErrorKind::Unavailable) {
        return Err(Error::unavailable(format!(
            "{} is a standby; have it join in its start hook",
            cell.control().address()
        )));
    }
    if lock(&cluster.memberships.0).entry(key.clone()).or_default().is_withdrawn {
        return Ok(());
    }
    let (shared, left) = (core.clone(), key.clone());
    cell.control().on_close(Duty::Group(group.into()), move || remove(&shared, &left));
    let (outcome, address) = (publish(core, &registration, key), cell.control().address());
    let joined = async {
        outcome.await.unwrap_or_else(|_| Err(publisher::lost()))?;
        await_view(core, group, &address, true).await
    };
    publisher::within(core, joined).await
}

pub(in crate::actor) async fn leave(core: &Core, group: &str, cell: Arc<dyn AnyCell>) -> Result<(), Error> {
    core.check_reachable(&*cell)?;
    cell.control().forget(&Duty::Group(group.into()));
    remove(core, &(group.into(), cell.control().name.clone()));
    await_view(core, group, &cell.control().address(), false).await
}

async fn await_view(core: &Core, group: &str, address: &str, is_member: bool) -> Result<(), Error> {
    let seen = core.cluster()?.directory.wait(|cache| cache.is_member(group, address) == is_member);
    publisher::within(core, futures_util::FutureExt::map(seen, Ok)).await
}

/// Takes the members that are about to stop out of the directory, and waits until the cluster has committed that.
pub(in crate::actor) async fn withdraw(core: &Core, part: Part<'_>) {
    let Some(cluster) = core.joined() else { return };
    let (registration, mut releases) = (cluster.registration(), Vec::new());
    for ((group, name), membership) in lock(&cluster.memberships.0).iter_mut() {
        if core.find(name).is_some_and(|cell| part.has(cell.control().scope().as_deref())) {
            membership.is_withdrawn = true;
            releases.extend(registration.iter().map(|it| it.publisher.release(claim_of(Kind::Member, group, name))));
        }
    }
    join_all(releases).await;
}

/// Takes an actor's memberships out of the directory, or has [`republish`] bring them back.
pub(in crate::actor) fn set_standby(control: &Control, is_standby: bool) {
    let Some(cluster) = control.core.joined() else { return };
    let registration = cluster.registration().ok().filter(|_| is_standby);
    for ((group, name), membership) in lock(&cluster.memberships.0).iter_mut().filter(|(key, _)| key.1 == control.name)
    {
        (membership.is_standby, membership.serial) = (is_standby, 0);
        registration.iter().for_each(|it| drop(it.publisher.release(claim_of(Kind::Member, group, name))));
    }
}

/// The addresses of this node's members that [`withdraw`] has taken out.
pub(super) fn withdrawn(core: &Core, group: &str) -> Vec<String> {
    let Some(cluster) = core.joined() else { return Vec::new() };
    let all = lock(&cluster.memberships.0);
    let own = all.range((group.into(), "".into())..).take_while(|(key, _)| key.0 == group);
    own.filter(|(_, it)| it.is_withdrawn && !it.is_standby)
        .map(|((_, name), _)| format!("{name}@{}", core.name))
        .collect()
}

fn publish(core: &Arc<Core>, registration: &Registration, key: Key) -> oneshot::Receiver<Result<(), Error>> {
    let ((sender, outcome), shared, serial) = (oneshot::channel(), core.clone(), registration.serial);
    let Some(cluster) = core.joined() else { return outcome };
    // Under the lock, so that a release cannot pass the claim.
    let mut memberships = lock(&cluster.memberships.0);
    match memberships.get_mut(&key) {
        Some(it) if it.is_withdrawn || it.has_joined && it.serial == serial => drop(sender.send(Ok(()))),
        Some(membership) => {
            membership.serial = serial;
            registration.publisher.claim(claim_of(Kind::Member, &key.0, &key.1), move |result| {
                let Some(cluster) = shared.joined() else { return };
                let mut memberships = lock(&cluster.memberships.0);
                let is_kept = memberships.get_mut(&key).is_some_and(|membership| {
                    membership.has_joined |= result.is_ok();
                    membership.serial = if result.is_ok() { serial } else { 0 };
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
    let Some(cluster) = core.joined() else { return };
    let (registration, mut memberships) = (cluster.registration(), lock(&cluster.memberships.0));
    memberships.remove(key);
    drop(registration.map(|registration| registration.publisher.release(claim_of(Kind::Member, &key.0, &key.1))));
}

/// Publishes the memberships that an earlier incarnation had, or whose claim has failed.
pub(super) fn republish(core: &Arc<Core>, cluster: &Cluster, registration: &Registration) {
    let is_due = |(_, it): &(&Key, &Membership)| {
        it.has_joined && !it.is_withdrawn && !it.is_standby && it.serial != registration.serial
    };
    let due: Vec<Key> = lock(&cluster.memberships.0).iter().filter(is_due).map(|(key, _)| key.clone()).collect();
    due.into_iter().for_each(|key| drop(publish(core, registration, key)));
}
