//! Virtual actors. Each activation has a task:
//!
//! ```text
//!   claim ──► read the state ──► factory, start hook ──► open the waiting routes ──► run ──► release
//!                                                        until: idle, exit, hand-over, or the lease is lost
//! ```
//!
//! An activation closes its routes before it is released. Senders then have back what it did not handle, in order.

pub(super) mod balance;
mod kinds;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use cairn_model::proto::v1::actor_claim;
use cairn_model::rules::actor::{ActorAddress, STATES};
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, oneshot};

use self::kinds::Served;
pub(in crate::actor) use self::kinds::{Kinds, register, withdraw};
use super::publisher::{self, claim_of};
use super::registration::Registration;
use crate::actor::cell::{AnyCell, Cell};
use crate::actor::context::Owned;
use crate::actor::ending::START_GRACE;
use crate::actor::inlet::Inlet;
use crate::actor::life::{START_TIMEOUT, STOP_TIMEOUT};
use crate::actor::mailbox::Manner;
use crate::actor::options::{Codec, IDLE_TIMEOUT};
use crate::actor::reference::Target;
use crate::actor::saved::Saved;
use crate::actor::scope::Part;
use crate::actor::scope::Scope;
use crate::actor::system::Core;
use crate::actor::{ActorError, ActorRef, Error, ErrorKind, Exit, Options, Remote, System, life, lock, options, until};

/// An actor is idle after this many looks without a message, so it is deactivated up to a quarter late.
const IDLE_LOOKS: u32 = 4;

/// What the factory of a virtual actor knows.
pub struct Activation {
    system: System,
    address: String,
    token: u64,
    saved: Option<Bytes>,
    scope: Option<Arc<Scope>>,
}

impl Activation {
    /// The part of the address after the kind.
    pub fn id(&self) -> &str {
        self.address.split_once('/').map_or("", |(_, id)| id)
    }

    /// A fencing token for other stores. It grows with each activation.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// What [`Context::save`](crate::actor::Context::save) last committed, if anything.
    ///
    /// # Errors
    /// It does not decode as `T`.
    pub fn saved<T: DeserializeOwned>(&self) -> Result<Option<T>, ActorError> {
        let decoded = options::on_node(&self.system.0, || self.saved.as_deref().map(options::decode).transpose());
        let address = &self.address;
        decoded.map_err(|why| ActorError::new(format_args!("its saved state, the key {STATES}{address}: {why}")))
    }

    /// The node that activates it.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// See [`Context::service`](crate::actor::Context::service).
    pub fn service<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.scope.as_ref()?.service()
    }
}

impl System {
    /// Serves the virtual actors `kind/ID`. Each is activated by its first message, on the least loaded node that serves
    /// the kind, with `factory`, which has 30 seconds. If that node is not ready, or the activation fails there, others are tried.
    ///
    /// A node starts or resumes no handler of a virtual actor after its lease has ended by its own clock. A frozen process may still
    /// finish one, so [`Context::save`](crate::actor::Context::save) is fenced.
    ///
    /// # Errors
    /// `Taken` if this node serves the kind. `Denied` without permission for `/cairn/actors/state/KIND/`.
    pub async fn register_kind<A: Remote, F>(
        &self,
        kind: &str,
        factory: impl Fn(Activation) -> F + Send + Sync + 'static,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<A, ActorError>> + Send + 'static,
    {
        self.register_kind_with(kind, factory, Options::new()).await
    }

    /// Serves a kind like [`Self::register_kind`], with a mailbox capacity, facets or an idle timeout.
    ///
    /// # Errors
    /// See [`Self::register_kind`].
    pub async fn register_kind_with<A: Remote, F>(
        &self,
        kind: &str,
        factory: impl Fn(Activation) -> F + Send + Sync + 'static,
        options: Options<A>,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<A, ActorError>> + Send + 'static,
    {
        register(&self.0, kind, kind_of(factory, options), None).await
    }

    /// Returns the virtual actor `kind/id`, and activates it here with `factory` unless it is active on any node. The
    /// reference does the same whenever the actor is not active.
    ///
    /// # Errors
    /// The address is not `kind/id`, the factory fails, or the actor is not reached within the timeout.
    pub async fn get_or_activate<A: Remote, F>(
        &self,
        address: &str,
        factory: impl Fn(Activation) -> F + Send + Sync + 'static,
    ) -> Result<ActorRef<A>, Error>
    where
        F: Future<Output = Result<A, ActorError>> + Send + 'static,
    {
        let parsed @ ActorAddress::Virtual { .. } =
            ActorAddress::parse(address, Some(self.name())).map_err(Error::invalid)?
        else {
            return Err(Error::invalid(format!("{address:?} is not the address of a virtual actor: write KIND/ID")));
        };
        let outbox = self.0.cluster()?.outboxes.get(&self.0, parsed)?;
        outbox.set_factory(kind_of(factory, Options::new()));
        outbox.probe().await?;
        Ok(ActorRef(Target::Routed(outbox, Codec::JSON)))
    }
}

/// Activates virtual actors of any type.
pub(in crate::actor) trait Kind: Send + Sync {
    fn check(&self) -> Result<(), Error>;

    fn idle_timeout(&self) -> Duration;
    fn rebalances(&self) -> bool;

    fn start<'a>(
        &'a self,
        registration: &'a Registration,
        activation: Activation,
        hand_over: &'a Notify,
        saved: Saved,
    ) -> BoxFuture<'a, Result<Arc<dyn AnyCell>, Error>>;
}

type Factory<A> = dyn Fn(Activation) -> BoxFuture<'static, Result<A, ActorError>> + Send + Sync;

struct Typed<A: Remote>(Box<Factory<A>>, Options<A>);

pub(in crate::actor) fn kind_of<A: Remote, F>(
    factory: impl Fn(Activation) -> F + Send + Sync + 'static,
    options: Options<A>,
) -> Arc<dyn Kind>
where
    F: Future<Output = Result<A, ActorError>> + Send + 'static,
{
    Arc::new(Typed(Box::new(move |activation| Box::pin(factory(activation))), options))
}

impl<A: Remote> Kind for Typed<A> {
    fn check(&self) -> Result<(), Error> {
        self.1.check(true)
    }

    fn rebalances(&self) -> bool {
        self.1.rebalances
    }

    fn idle_timeout(&self) -> Duration {
        self.1.idle_timeout.unwrap_or(IDLE_TIMEOUT)
    }

    fn start<'a>(
        &'a self,
        registration: &'a Registration,
        activation: Activation,
        hand_over: &'a Notify,
        saved: Saved,
    ) -> BoxFuture<'a, Result<Arc<dyn AnyCell>, Error>> {
        Box::pin(async move {
            let (core, address, scope) =
                (activation.system.0.clone(), activation.address.clone(), activation.scope.clone());
            let failed = |exit| Error::new(ErrorKind::Failed, format!("the activation of {address} {exit}"));
            let holds =
                async || registration.lease.wait(&*core.io.clock).await.then_some(()).ok_or_else(publisher::lost);
            holds().await?;
            let timeout = self.1.start_timeout.unwrap_or(START_TIMEOUT);
            let stopped = async {
                hand_over.notified().await;
                // The request stands if the start succeeds in time.
                hand_over.notify_one();
                core.io.clock.sleep(START_GRACE).await;
                Error::unavailable(format!("node {} has stopped serving {address}", core.name))
            };
            let mut interrupted = std::pin::pin!(stopped);
            let actor = tokio::select! {
                biased;
                () = registration.lease.lapsed(&*core.io.clock) => return Err(publisher::lost()),
                actor = life::as_actor(life::contain(&core, timeout, async { self.0(activation).await })) => actor,
                error = &mut interrupted => return Err(error),
            };
            let actor =
                actor.map_err(|error| failed(Exit::failed(error))).inspect_err(|it| core.warn(&it.to_string()))?;
            holds().await?;
            // An activation of the previous incarnation may still have the name.
            let cell = Cell::create(&core, address.as_str().into(), &self.1)
                .map_err(|it| Error::unavailable(it.to_string()))?;
            cell.control.set_scope(scope);
            cell.set_lease(Some(registration.lease.clone()));
            let (started, outcome) = oneshot::channel();
            life::start(cell.clone(), actor, Some(Owned::new(Some(started), Some(saved))));
            let cell: Arc<dyn AnyCell> = cell;
            tokio::select! {
                biased;
                outcome = life::await_start(&*cell, outcome, Some(timeout)) => match outcome {
                    Err(Exit::NodeLost) => Err(publisher::lost()),
                    outcome => outcome.map(|()| cell.clone()).map_err(failed),
                },
                error = interrupted => {
                    cell.stop_within(Exit::Shutdown, Manner::Kill, None).await;
                    Err(error)
                }
            }
        })
    }
}

/// The virtual actors of one incarnation, from their claims to their releases.
#[derive(Default)]
pub(in crate::actor) struct Activations {
    slots: Mutex<BTreeMap<String, Slot>>,
    removed: Notify,
}

struct Slot {
    served: Arc<Served>,
    state: State,
    hand_over: Arc<Notify>,
    is_leaving: bool,
    /// A trial that waits for the outcome of the start.
    trial: Option<oneshot::Sender<Result<(), Error>>>,
}

/// The range of all addresses of a kind: `0` follows `/`.
fn addresses_of(kind: &str) -> std::ops::Range<String> {
    format!("{kind}/")..format!("{kind}0")
}

impl Slot {
    /// Begins an activation. The caller holds the lock of the slots until it has inserted this one.
    fn begin(core: &Arc<Core>, registration: &Arc<Registration>, address: &str, served: Arc<Served>) -> Self {
        let hand_over = Arc::new(Notify::new());
        let life = live(core.clone(), registration.clone(), address.into(), served.clone(), hand_over.clone());
        core.detach("activation", life);
        Self { served, state: State::Starting(Vec::new()), hand_over, is_leaving: false, trial: None }
    }

    /// Asks for the hand-over. False if that was done before.
    fn leave(&mut self) -> bool {
        self.hand_over.notify_one();
        !std::mem::replace(&mut self.is_leaving, true)
    }
}

enum State {
    /// With the routes that wait for it.
    Starting(Vec<Arc<Inlet>>),
    Active(Arc<dyn AnyCell>),
}

impl Activations {
    pub(in crate::actor) fn count(&self) -> usize {
        lock(&self.slots).len()
    }

    pub(super) fn first_active(&self, kind: &str) -> Option<String> {
        let slots = lock(&self.slots);
        let found = slots.range(addresses_of(kind)).find(|(_, slot)| matches!(slot.state, State::Active(_)));
        found.map(|(address, _)| address.clone())
    }

    /// Hands an actor over if it is active here; with `spares_pending`, only if it has no timer or deferred reply.
    pub(super) fn give_up(&self, address: &str, spares_pending: bool) {
        if let Some(slot) = lock(&self.slots).get_mut(address)
            && matches!(&slot.state, State::Active(cell) if !(spares_pending && cell.has_pending()))
        {
            slot.leave();
        }
    }

    /// Waits for the end of an activation that is leaving.
    async fn released(&self, address: &str) {
        until(&self.removed, || lock(&self.slots).get(address).is_none_or(|slot| !slot.is_leaving).then_some(())).await;
    }

    /// Makes a slot active, and opens the routes that have waited for it.
    fn set_active(&self, address: &str, cell: &Arc<dyn AnyCell>) {
        let mut slots = lock(&self.slots);
        let Some(slot) = slots.get_mut(address) else { return };
        let before = std::mem::replace(&mut slot.state, State::Active(cell.clone()));
        if let Some(trial) = slot.trial.take() {
            let _ = trial.send(Ok(()));
        }
        drop(slots);
        if let State::Starting(inlets) = before {
            inlets.iter().for_each(|inlet| inlet.open(cell));
        }
    }

    /// Frees a slot, and passes the `failure` of its start to the routes that have waited for it.
    fn remove(&self, address: &str, failure: Option<Error>) {
        let Some(slot) = lock(&self.slots).remove(address) else { return };
        if let State::Starting(inlets) = slot.state {
            inlets.iter().for_each(|inlet| inlet.close(failure.clone()));
        }
        if let Some((trial, failure)) = slot.trial.zip(failure) {
            let _ = trial.send(Err(failure));
        }
        self.removed.notify_waiters();
    }
}

/// The caller of a route.
pub(in crate::actor) struct Opener {
    pub(in crate::actor) is_local: bool,
    /// It would try another node.
    pub(in crate::actor) may_decline: bool,
    /// That of a local `get_or_activate`.
    pub(in crate::actor) factory: Option<Arc<dyn Kind>>,
}

/// Opens a route to a virtual actor here, and activates it if need be.
pub(in crate::actor) fn open(
    core: &Arc<Core>,
    registration: &Arc<Registration>,
    (kind, address): (&str, String),
    opener: Opener,
    inlet: Arc<Inlet>,
) {
    let mut slots = lock(&registration.activations.slots);
    let refuse = |why| inlet.close(Some(Error::unavailable(format!("node {} {why} {address}", core.name))));
    if !opener.is_local && slots.get(&address).is_some_and(|slot| slot.served.is_withdrawn()) {
        return refuse("is handing over");
    }
    match slots.get_mut(&address).map(|slot| &mut slot.state) {
        Some(State::Starting(inlets)) => {
            inlets.retain(|inlet| !inlet.has_ended());
            inlets.push(inlet);
        }
        Some(State::Active(cell)) => {
            let cell = cell.clone();
            drop(slots);
            inlet.open(&cell);
        }
        None => {
            let registered = core.joined().and_then(|cluster| cluster.kinds.get(kind));
            let served = match (opener.factory, registered) {
                _ if core.is_closed() => return refuse("does not serve"),
                (Some(own), _) => Served::new(own, None),
                (None, Some(served))
                    if opener.may_decline
                        && let Some(why) = served.decline(core) =>
                {
                    return inlet.close(Some(why));
                }
                (None, Some(served)) if opener.is_local || !served.is_withdrawn() => served,
                (None, _) => return refuse("does not serve"),
            };
            let slot = Slot::begin(core, registration, &address, served);
            slots.insert(address, Slot { state: State::Starting(vec![inlet]), ..slot });
        }
    }
}

/// Activates an actor of a kind that this node serves, without a message, and waits until it has started.
pub(super) async fn activate_here(
    core: &Arc<Core>,
    registration: &Arc<Registration>,
    address: &str,
) -> Result<(), Error> {
    let kind = address.split_once('/').map_or(address, |(kind, _)| kind);
    let served = core.cluster()?.kinds.get(kind).filter(|served| !served.is_withdrawn());
    let served = served.ok_or_else(|| Error::unavailable(format!("node {} does not serve {address}", core.name)))?;
    let (trial, outcome) = oneshot::channel();
    {
        let mut slots = lock(&registration.activations.slots);
        let slot = slots.entry(address.into()).or_insert_with(|| Slot::begin(core, registration, address, served));
        if let State::Active(_) = slot.state {
            return Ok(());
        }
        slot.trial = Some(trial);
    }
    outcome.await.unwrap_or_else(|_| Err(publisher::lost()))
}

async fn live(
    core: Arc<Core>,
    registration: Arc<Registration>,
    address: String,
    served: Arc<Served>,
    hand_over: Arc<Notify>,
) {
    let (activations, claim) = (&registration.activations, claim_of(actor_claim::Kind::Activation, &address, ""));
    let token = registration.publisher.submit(Some(claim.clone())).await;
    let is_claimed = token.is_ok();
    let started = Box::pin(async {
        // Another node has it, and the sender will look there.
        let token =
            token.map_err(|it| if it.kind() == ErrorKind::Taken { Error::unavailable(it.to_string()) } else { it })?;
        let (state, saved) = Saved::read(&core.cluster()?.client, &address, token).await?;
        let (system, scope) = (System(core.clone()), served.scope.clone());
        let inherits = saved.as_ref().is_some_and(|row| row.create_revision.cast_unsigned() < registration.incarnation);
        let saved = saved.map(|row| row.value);
        let activation = Activation { system, address: address.clone(), token, saved, scope };
        served.observe(&core, &address, inherits, served.kind.start(&registration, activation, &hand_over, state)).await
    })
    .await;
    if let Ok(cell) = &started {
        activations.set_active(&address, cell);
        let exit = tokio::select! {
            biased;
            exit = cell.control().ended() => exit,
            () = registration.lease.lost() => Exit::NodeLost,
            () = hand_over.notified() => Exit::Shutdown,
            () = idle(&core, &**cell, served.kind.idle_timeout()) => Exit::Normal,
        };
        cell.refuse(None);
        cell.control().seal();
        let manner = if exit == Exit::NodeLost { Manner::Kill } else { Manner::Drain };
        Box::pin(cell.stop_within(exit, manner, Some(STOP_TIMEOUT))).await;
    }
    let is_leaving = lock(&activations.slots).get(&address).is_some_and(|slot| slot.is_leaving);
    // Before the slot is free, so that a new activation's claim follows it.
    if is_claimed {
        let released = registration.publisher.release(claim);
        // Until the release is committed, a lookup would lead back here. A node that still serves the kind would then
        // activate the actor again, so it waits for as long as the commit takes.
        if started.is_ok() && is_leaving && !served.is_withdrawn() && !core.is_stopping() {
            let _ = released.await;
        } else if started.is_err() || is_leaving {
            let _ = core.io.clock.timeout(START_GRACE, released).await;
        }
    }
    // Its start hook can set its timers again.
    if is_leaving && started.as_ref().is_ok_and(|cell| cell.has_pending()) {
        wake_successor(&core, &address);
    }
    activations.remove(&address, started.err());
}

/// Activates an actor that is being handed over on its next node, if there is one, without a message.
pub(super) fn wake_successor(core: &Arc<Core>, address: &str) {
    if let Some(cluster) = core.joined()
        && let Ok(ref address @ ActorAddress::Virtual { ref kind, .. }) = ActorAddress::parse(address, None)
        && cluster.directory.read(|cache| cache.serving(kind)).iter().any(|node| **node != *core.name)
    {
        cluster.outboxes.get(core, address.clone()).iter().for_each(|outbox| outbox.wake());
    }
}

/// Resolves when the actor has been idle, and its mailbox refuses further messages.
async fn idle(core: &Core, cell: &dyn AnyCell, timeout: Duration) {
    let (mut routed, mut looks) = (cell.routed(), 0);
    while looks < IDLE_LOOKS || !cell.refuse(Some(routed)) {
        core.io.clock.sleep(timeout / IDLE_LOOKS).await;
        let before = std::mem::replace(&mut routed, cell.routed());
        looks = if before == routed { looks + 1 } else { 0 };
    }
}

/// Stops virtual actors, and waits until they are released; with `needs_successor`, only those whose kind another node
/// serves. Without a lease no handler runs and no release arrives, so the wait ends with it.
pub(in crate::actor) async fn hand_over(core: &Core, part: Part<'_>, needs_successor: bool) {
    let Some(cluster) = core.joined() else { return };
    let Ok(registration) = cluster.registration() else { return };
    let elsewhere: BTreeSet<String> = cluster.directory.read(|cache| {
        cache
            .nodes
            .values()
            .filter(|node| *node.name != *core.name)
            .flat_map(|node| node.record.kinds.clone())
            .collect()
    });
    let mut leaving = Vec::new();
    for (address, slot) in lock(&registration.activations.slots).iter_mut() {
        let has_successor = address.split_once('/').is_some_and(|(kind, _)| elsewhere.contains(kind));
        if part.has(slot.served.scope.as_deref()) && (has_successor || !needs_successor) {
            slot.leave();
            leaving.push(address.clone());
        }
    }
    let handed_over = async {
        for address in leaving {
            registration.activations.released(&address).await;
        }
    };
    tokio::select! {
        biased;
        _ = core.io.clock.timeout(STOP_TIMEOUT * 2, handed_over) => {}
        () = registration.lease.lapsed(&*core.io.clock) => {}
    }
}
