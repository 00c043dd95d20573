//! Virtual actors. Each activation has a task:
//!
//! ```text
//!   claim ──► read the state ──► factory, start hook ──► open the waiting routes ──► run ──► release
//!                                                        until: idle, exit, hand-over, or the lease is lost
//! ```
//!
//! An activation closes its routes before it is released. Senders then have back what it did not handle, in order.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::ACTOR_KINDS_MAX;
use cairn_model::proto::v1::actor_claim;
use cairn_model::rules::actor::{ActorAddress, STATES, check_name};
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, oneshot};

use super::publisher::{self, claim_of};
use super::registration::Registration;
use super::saved::Saved;
use crate::actor::application::Scope;
use crate::actor::cell::{AnyCell, Cell};
use crate::actor::context::Owned;
use crate::actor::life::{START_TIMEOUT, STOP_TIMEOUT};
use crate::actor::mailbox::Manner;
use crate::actor::options::{Codec, IDLE_TIMEOUT};
use crate::actor::reference::Target;
use crate::actor::remote::inlet::Inlet;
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
        let decoded = self.saved.as_deref().map(options::decode).transpose();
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
    /// the kind, with `factory`, which has 30 seconds.
    ///
    /// A node starts no handler of a virtual actor after its lease has ended by its own clock. A frozen process may still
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

    fn start<'a>(
        &'a self,
        registration: &'a Registration,
        activation: Activation,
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

    fn idle_timeout(&self) -> Duration {
        self.1.idle_timeout.unwrap_or(IDLE_TIMEOUT)
    }

    fn start<'a>(
        &'a self,
        registration: &'a Registration,
        activation: Activation,
        saved: Saved,
    ) -> BoxFuture<'a, Result<Arc<dyn AnyCell>, Error>> {
        Box::pin(async move {
            let (core, address, scope) =
                (activation.system.0.clone(), activation.address.clone(), activation.scope.clone());
            let failed = |exit| Error::new(ErrorKind::Failed, format!("the activation of {address} {exit}"));
            let holds =
                async || registration.lease.wait(&*core.io.clock).await.then_some(()).ok_or_else(publisher::lost);
            holds().await?;
            let actor = life::contain(&core, START_TIMEOUT, async { self.0(activation).await }).await;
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
            life::await_start(&*cell, outcome, Some(START_TIMEOUT)).await.map_err(failed)?;
            Ok(cell as Arc<dyn AnyCell>)
        })
    }
}

/// A kind, and the application that serves it.
#[derive(Clone)]
struct Served(Arc<dyn Kind>, Option<Arc<Scope>>);

impl Served {
    fn application(&self) -> Option<&str> {
        self.1.as_ref().map(|scope| &*scope.application)
    }
}

/// The kinds that a node serves.
#[derive(Default)]
pub(in crate::actor) struct Kinds(Mutex<BTreeMap<String, Served>>);

impl Kinds {
    pub(in crate::actor) fn names(&self) -> Vec<String> {
        lock(&self.0).keys().cloned().collect()
    }

    /// Removes the kinds of some applications. False if there were none.
    pub(super) fn remove(&self, is_meant: impl Fn(Option<&str>) -> bool) -> bool {
        let removed: Vec<_> = lock(&self.0).extract_if(.., |_, served| is_meant(served.application())).collect();
        !removed.is_empty()
    }
}

pub(in crate::actor) async fn register(
    core: &Arc<Core>,
    name: &str,
    kind: Arc<dyn Kind>,
    scope: Option<Arc<Scope>>,
) -> Result<(), Error> {
    check_name("kind", name).map_err(Error::invalid).and(kind.check())?;
    let cluster = core.cluster()?;
    let registration = cluster.await_registration(core).await?;
    // Otherwise its share of new activations would fail for all callers.
    cluster.check_reached(core).await.map_err(|it| Error::new(it.kind(), format!("register the kind {name}: {it}")))?;
    match &mut *lock(&cluster.kinds.0) {
        _ if core.is_stopping() => return Err(core.stopping()),
        kinds if kinds.contains_key(name) => {
            return Err(Error::new(ErrorKind::Taken, format!("node {} serves the kind {name} already", core.name)));
        }
        kinds if kinds.len() >= ACTOR_KINDS_MAX => {
            return Err(Error::new(ErrorKind::Full, format!("a node serves at most {ACTOR_KINDS_MAX} kinds")));
        }
        kinds => kinds.insert(name.into(), Served(kind, scope)),
    };
    publisher::within(core, registration.publisher.update()).await.map(drop).map_err(|error| {
        let removed = lock(&cluster.kinds.0).remove(name);
        drop((removed, registration.publisher.update()));
        let needs = format!("; it needs read and write permission for the prefix {STATES}{name}/");
        let hint = if error.lacks_permission() { &needs } else { "" };
        Error::new(error.kind(), format!("register the kind {name}: {error}{hint}"))
    })
}

/// The virtual actors of one incarnation, from their claims to their releases.
#[derive(Default)]
pub(in crate::actor) struct Activations {
    slots: Mutex<BTreeMap<String, Slot>>,
    removed: Notify,
}

struct Slot {
    served: Served,
    state: State,
    hand_over: Arc<Notify>,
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

    fn set(&self, address: &str, state: Option<State>) -> Vec<Arc<Inlet>> {
        let mut slots = lock(&self.slots);
        let before = match state {
            Some(state) => slots.get_mut(address).map(|slot| std::mem::replace(&mut slot.state, state)),
            None => slots.remove(address).map(|slot| slot.state),
        };
        if let Some(State::Starting(inlets)) = before { inlets } else { Vec::new() }
    }
}

/// Opens a route to a virtual actor here, and activates it if need be. `own` is the factory of a local caller.
pub(in crate::actor) fn open(
    core: &Arc<Core>,
    registration: &Arc<Registration>,
    (kind, address): (&str, String),
    own: Option<Arc<dyn Kind>>,
    inlet: Arc<Inlet>,
) {
    let mut slots = lock(&registration.activations.slots);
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
            let registered = core.cluster.as_ref().and_then(|cluster| lock(&cluster.kinds.0).get(kind).cloned());
            let Some(served) = own.map(|kind| Served(kind, None)).or(registered).filter(|_| !core.is_stopping()) else {
                return inlet.close(Some(Error::unavailable(format!("node {} does not serve {address}", core.name))));
            };
            let hand_over = Arc::new(Notify::new());
            let slot =
                Slot { served: served.clone(), state: State::Starting(vec![inlet]), hand_over: hand_over.clone() };
            slots.insert(address.clone(), slot);
            core.detach("activation", live(core.clone(), registration.clone(), address, served, hand_over));
        }
    }
}

async fn live(
    core: Arc<Core>,
    registration: Arc<Registration>,
    address: String,
    served: Served,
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
        let (system, address, scope) = (System(core.clone()), address.clone(), served.1.clone());
        served.0.start(&registration, Activation { system, address, token, saved, scope }, state).await
    })
    .await;
    if let Ok(cell) = &started {
        activations.set(&address, Some(State::Active(cell.clone()))).iter().for_each(|inlet| inlet.open(cell));
        let exit = tokio::select! {
            biased;
            exit = cell.control().ended() => exit,
            () = registration.lease.lost() => Exit::NodeLost,
            () = hand_over.notified() => Exit::Shutdown,
            () = idle(&core, &**cell, served.0.idle_timeout()) => Exit::Normal,
        };
        cell.refuse(None);
        cell.control().seal();
        let manner = if exit == Exit::NodeLost { Manner::Kill } else { Manner::Drain };
        Box::pin(cell.stop_within(exit, manner, Some(STOP_TIMEOUT))).await;
    }
    // Before the slot is free, so that a new activation's claim follows it.
    if is_claimed {
        drop(registration.publisher.release(claim));
    }
    activations.set(&address, None).iter().for_each(|inlet| inlet.close(started.as_ref().err().cloned()));
    activations.removed.notify_waiters();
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

/// Stops serving the kinds of some applications, and waits until their actors have stopped and are released. Without a
/// lease no handler starts and no release arrives, so the wait ends with it.
pub(in crate::actor) async fn hand_over(core: &Core, is_meant: impl Fn(Option<&str>) -> bool + Sync) {
    let Some(cluster) = &core.cluster else { return };
    let had_kinds = cluster.kinds.remove(&is_meant);
    let Ok(registration) = cluster.registration() else { return };
    let updated = had_kinds.then(|| registration.publisher.update());
    let Activations { slots, removed } = &registration.activations;
    let is_left = |slot: &&Slot| is_meant(slot.served.application());
    lock(slots).values().filter(is_left).for_each(|slot| slot.hand_over.notify_one());
    let handed_over = async {
        until(removed, || lock(slots).values().find(is_left).is_none().then_some(())).await;
        futures_util::future::OptionFuture::from(updated).await
    };
    tokio::select! {
        biased;
        _ = core.io.clock.timeout(STOP_TIMEOUT * 2, handed_over) => {}
        () = registration.lease.lapsed(&*core.io.clock) => {}
    }
}
