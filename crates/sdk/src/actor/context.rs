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

use super::life::Started;
use super::mailbox::{Manner, Origin, Signal};
use super::saved::Saved;
use super::{Actor, Down, Error, Exit, Monitor, System, options};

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
    pub(super) monitors: BTreeMap<u64, TaskHandle>,
    pub(super) started: Option<Started>,
    pub(super) saved: Option<Saved>,
    /// The stop came after the queued messages.
    pub(super) is_draining: bool,
    /// What a virtual or globally named actor has started with `spawn_linked`. They end with it.
    pub(super) helpers: Vec<Weak<dyn AnyCell>>,
    pub(super) is_helper: bool,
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

    /// Cancels a monitor: it does not fire afterwards. False if it had fired.
    pub fn demonitor(&mut self, monitor: Monitor) -> bool {
        self.owned().monitors.remove(&monitor.0).is_some()
    }

    /// Sets whether the exits of linked actors, normal ones included, go to [`Actor::down`] instead.
    pub fn trap_exits(&mut self, traps: bool) {
        self.cell.control.set_traps_exits(traps);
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
