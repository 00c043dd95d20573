//! What an actor can do from within its handlers.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use cairn_model::time::Monotonic;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cell::{AnyCell, Cell};

use super::cluster::saved::Saved;
use super::life::Started;
use super::mailbox::{Manner, Origin, Signal};
use super::reference::Target;
use super::watch::Subject;
use super::{Actor, ActorRef, Down, Error, Exit, Options, System, life, options, watch};

/// How long helpers may take to stop after their owner's stop hook.
const HELPER_GRACE: Duration = Duration::from_secs(1);

/// An actor's access to itself and to its node. Its timers, monitors and links end with it.
pub struct Context<A: Actor> {
    pub(super) cell: Arc<Cell<A>>,
    /// The sender of the message that is being handled. It is kept here to be answered after a panic.
    pub(super) current: Option<Origin<A::Reply>>,
    pub(super) owned: Option<Box<Owned<A>>>,
}

/// What one life owns. Boxed, because most actors have none of it.
pub(super) struct Owned<A: Actor> {
    timers: BTreeMap<u64, Armed<A>>,
    /// Dropping a handle cancels its monitor.
    monitors: BTreeMap<u64, TaskHandle>,
    pub(super) started: Option<Started>,
    pub(super) saved: Option<Saved>,
    /// The stop came after the queued messages.
    pub(super) is_draining: bool,
    /// What a virtual or globally named actor has started with `spawn_linked`. They end with it.
    helpers: Vec<Weak<dyn AnyCell>>,
    is_helper: bool,
}

impl<A: Actor> Owned<A> {
    pub(super) fn new(started: Option<Started>, saved: Option<Saved>) -> Box<Self> {
        Box::new(Self {
            timers: BTreeMap::new(),
            monitors: BTreeMap::new(),
            started,
            saved,
            is_draining: false,
            helpers: Vec::new(),
            is_helper: false,
        })
    }
}

struct Armed<A: Actor> {
    _task: TaskHandle,
    due: Monotonic,
    action: Action<A>,
}

enum Action<A: Actor> {
    Once(A::Message),
    Every(Duration, Box<dyn FnMut() -> A::Message + Send>),
}

/// Identifies a timer of one actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timer(u64);

/// Identifies a monitor of one actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monitor(u64);

/// What a signal comes to.
pub(super) enum Accepted<A: Actor> {
    Message(A::Message),
    Down(Down),
    /// It was cancelled, or is for an earlier life.
    Stale,
}

impl<A: Actor> Context<A> {
    /// The actor's address: `name@node`, or `kind/id` for a virtual actor.
    pub fn address(&self) -> String {
        self.cell.control.address()
    }

    /// A reference to the actor itself. For a virtual actor it leads to this activation only.
    pub fn me(&self) -> ActorRef<A> {
        ActorRef(Target::Local { cell: self.cell.clone(), follows_name: false })
    }

    /// The actor's node.
    pub fn system(&self) -> System {
        System(self.cell.control.core.clone())
    }

    /// The shared service of this type that the actor's [`Application`](super::Application), or one of its
    /// dependencies, provides.
    pub fn service<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.cell.control.scope()?.service()
    }

    /// Stops the actor after this handler, with [`Exit::Normal`]. A virtual actor is deactivated.
    pub fn stop(&mut self) {
        self.cell.mailbox.stop(None, Exit::Normal, Manner::Next);
    }

    /// Waits on the node's clock, which is virtual in a simulation.
    pub async fn sleep(&mut self, span: Duration) {
        self.cell.control.core.io.clock.sleep(span).await;
    }

    /// Handles `message` after `delay`. Timers need no room in the mailbox.
    ///
    /// Until then a virtual actor is not idle. If its activation ends all the same, the message is a dead letter.
    pub fn after(&mut self, delay: Duration, message: A::Message) -> Timer {
        self.cell.mailbox.keep_active(1);
        let core = &self.cell.control.core;
        self.arm(core.number(), core.io.clock.now() + delay, Action::Once(message))
    }

    /// Handles a message every `period`, at least 1 ms. Ticks that a slow actor misses are skipped.
    pub fn every(&mut self, period: Duration, message: impl FnMut() -> A::Message + Send + 'static) -> Timer {
        let (core, period) = (&self.cell.control.core, period.max(Duration::from_millis(1)));
        self.arm(core.number(), core.io.clock.now() + period, Action::Every(period, Box::new(message)))
    }

    /// Cancels a timer: its message is not handled afterwards. False if it had ended.
    pub fn cancel(&mut self, timer: Timer) -> bool {
        self.disarm(timer.0).is_some()
    }

    /// Has [`Actor::down`] called exactly once: when the actor exits, even if it is then restarted; when its node is
    /// lost; or at once if it does not exist. A broken connection alone does not fire it.
    ///
    /// # Errors
    /// The actor is virtual, permission for its node is denied, or the cluster cannot say where it is.
    pub async fn monitor<B: Actor>(&mut self, actor: &ActorRef<B>) -> Result<Monitor, Error> {
        let subject = actor.subject().await?;
        Ok(self.watch(&subject, actor.address()))
    }

    pub(super) fn watch(&mut self, subject: &Subject, address: String) -> Monitor {
        let (me, life) = (Arc::downgrade(&self.cell), self.cell.mailbox.life());
        let monitor = Monitor(self.cell.control.core.number());
        let handle = subject.monitor(move |exit| {
            if let Some(me) = me.upgrade() {
                (me as Arc<dyn AnyCell>).down(life, Down { address, exit, monitor: Some(monitor) });
            }
        });
        self.owned().monitors.insert(monitor.0, handle);
        monitor
    }

    /// Cancels a monitor: it does not fire afterwards. False if it had fired.
    pub fn demonitor(&mut self, monitor: Monitor) -> bool {
        self.owned().monitors.remove(&monitor.0).is_some()
    }

    /// Links two actors: if one exits with anything but [`Exit::Normal`], or its node is lost, the other is killed,
    /// unless it [traps exits](Self::trap_exits). Linking twice makes one link.
    ///
    /// # Errors
    /// See [`Self::monitor`].
    pub async fn link<B: Actor>(&mut self, actor: &ActorRef<B>) -> Result<(), Error> {
        let subject = actor.subject().await?;
        watch::link(self.cell.clone(), &subject, actor.address());
        Ok(())
    }

    /// Removes a link on both sides. A trapped exit that has arrived before is still delivered.
    pub fn unlink<B: Actor>(&mut self, actor: &ActorRef<B>) {
        watch::unlink(&self.cell.control, &actor.address());
    }

    /// Sets whether the exits of linked actors, normal ones included, go to [`Actor::down`] instead.
    pub fn trap_exits(&mut self, traps: bool) {
        self.cell.control.set_traps_exits(traps);
    }

    /// Spawns an actor that is linked to this one from its start, and sees the same [services](Self::service).
    /// If this one is virtual or has a global name, the other ends with it, whatever the exit.
    ///
    /// # Errors
    /// See [`System::spawn`].
    pub fn spawn_linked<B: Actor>(&mut self, name: &str, actor: B, options: Options<B>) -> Result<ActorRef<B>, Error> {
        let cell = self.cell.control.core.create(name, &options)?;
        cell.control.set_scope(self.cell.control.scope());
        watch::link(self.cell.clone(), &Subject::Local(cell.clone()), cell.control.address());
        let lease = self.cell.mailbox.lease();
        let is_helper = lease.is_some() || self.owned().is_helper;
        if is_helper {
            // A holder of a global name is killed when the lease lapses, and a virtual actor only pauses.
            cell.set_lease(lease.filter(|_| !self.cell.control.has_global_name()));
            let helpers = &mut self.owned().helpers;
            if helpers.len() == helpers.capacity() {
                helpers.retain(|it| it.strong_count() > 0);
                helpers.reserve(helpers.len());
            }
            helpers.push(Arc::downgrade(&cell) as _);
        }
        life::start(cell.clone(), actor, is_helper.then(|| Box::new(Owned { is_helper, ..*Owned::new(None, None) })));
        Ok(ActorRef(Target::Local { cell, follows_name: false }))
    }

    /// Commits the state of a virtual actor, as JSON of at most 1 MiB. Its next activation reads it with
    /// [`Activation::saved`](super::Activation::saved). The transaction fails unless this is still the newest activation.
    ///
    /// # Errors
    /// The actor is not virtual, the cluster did not commit the state, or its JSON is too large or does not decode, as
    /// with a NaN. If the activation was fenced or the outcome is unknown, the activation also ends after this handler.
    pub fn save<T: Serialize + DeserializeOwned>(
        &mut self,
        state: &T,
    ) -> impl Future<Output = Result<(), Error>> + use<'_, A, T> {
        // A state that does not decode would fail every later activation.
        let json = options::encode(state).and_then(|json| {
            match options::on_node(&self.cell.control.core, || options::decode::<T>(&json)) {
                Ok(_) => Ok(json),
                Err(why) => Err(format!("its JSON does not decode: {why}")),
            }
        });
        let json = json.map_err(|why| Error::invalid(format!("the state to save: {why}")));
        async move { self.store(Some(json?)).await }
    }

    /// Deletes the saved state of a virtual actor.
    ///
    /// # Errors
    /// See [`Self::save`].
    pub async fn delete_saved(&mut self) -> Result<(), Error> {
        self.store(None).await
    }

    async fn store(&mut self, json: Option<bytes::Bytes>) -> Result<(), Error> {
        let Some(saved) = self.owned.as_mut().and_then(|owned| owned.saved.as_mut()) else {
            return Err(Error::invalid(format!("{} is not a virtual actor, so it has no saved state", self.address())));
        };
        let stored = saved.store(json).await;
        if let Some(error) = stored.as_ref().err().filter(|_| saved.is_spent()) {
            self.cell.mailbox.stop(None, Exit::failed(error), Manner::Next);
        }
        stored
    }

    pub(super) fn owned(&mut self) -> &mut Owned<A> {
        self.owned.get_or_insert_with(|| Owned::new(None, None))
    }

    pub(super) async fn stop_helpers(&mut self) {
        let helpers: Vec<_> = self.owned.iter().flat_map(|it| &it.helpers).filter_map(Weak::upgrade).collect();
        // A helper that is killed must not change this actor's exit.
        self.trap_exits(true);
        let mut stops = Vec::new();
        for helper in &helpers {
            stops.push(helper.stop_within(Exit::Normal, Manner::Drain, Some(HELPER_GRACE)));
        }
        futures_util::future::join_all(stops).await;
    }

    /// Ends what the life has owned.
    pub(super) fn release(&mut self, exit: &Exit) {
        let Some(owned) = self.owned.take() else { return };
        owned.helpers.iter().filter_map(Weak::upgrade).for_each(|helper| helper.stop(None, Exit::Killed, Manner::Kill));
        for armed in owned.timers.into_values() {
            let Action::Once(message) = armed.action else { continue };
            if self.cell.control.is_virtual() {
                let error =
                    Error::unavailable(format!("the activation has ended before its timer: {exit}")).undelivered();
                self.cell.control.core.drop_letters(&self.address(), &error, [self.cell.encode_dropped(message)]);
            }
        }
    }

    fn disarm(&mut self, id: u64) -> Option<Armed<A>> {
        let armed = self.owned().timers.remove(&id)?;
        if let Action::Once(_) = armed.action {
            self.cell.mailbox.keep_active(-1);
        }
        Some(armed)
    }

    fn arm(&mut self, id: u64, due: Monotonic, action: Action<A>) -> Timer {
        let (io, life) = (&self.cell.control.core.io, self.cell.mailbox.life());
        let (me, elapsed) = (Arc::downgrade(&self.cell), io.clock.sleep_until(due));
        let fire = async move {
            elapsed.await;
            if let Some(me) = me.upgrade() {
                me.signal(life, Signal::Timer(id));
            }
        };
        let _task = io.spawn.spawn("timer", Box::pin(fire));
        self.owned().timers.insert(id, Armed { _task, due, action });
        Timer(id)
    }

    pub(super) fn accept(&mut self, life: u64, signal: Signal) -> Accepted<A> {
        match signal {
            _ if life != self.cell.mailbox.life() => Accepted::Stale,
            Signal::Down(Down { monitor: Some(monitor), .. }) if !self.demonitor(monitor) => Accepted::Stale,
            Signal::Down(down) => Accepted::Down(down),
            Signal::Timer(id) => match self.disarm(id) {
                None => Accepted::Stale,
                Some(Armed { action: Action::Once(message), .. }) => Accepted::Message(message),
                Some(Armed { action: Action::Every(period, mut make), due, .. }) => {
                    let (message, now) = (make(), self.cell.control.core.io.clock.now());
                    self.arm(
                        id,
                        if due + period > now { due + period } else { now + period },
                        Action::Every(period, make),
                    );
                    Accepted::Message(message)
                }
            },
        }
    }
}
