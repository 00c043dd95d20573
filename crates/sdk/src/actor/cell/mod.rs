//! A cell is what an address stands for: a mailbox, and the ties to other actors. A supervised cell outlasts several
//! lives of its actor.
//!
//! ```text
//!   create ──► begin ──► running ──► end ──(supervised)──► begin …
//!                                     └────(otherwise, or retired)──► closed: the name is free
//! ```
//!
//! No callback runs, and no user's value is dropped, under a lock of this file.

mod ties;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::limits::MAILBOX_MESSAGES;
use cairn_model::proto::v1::ActorStatus;
use cairn_model::time::Monotonic;

use super::inlet::{Delivery, Inlet};
use super::lease::Lease;
use super::mailbox::{Envelope, Mailbox, Manner, Origin, Signal};
use super::options::{Codec, Timeouts, on_node};
use super::scope::Scope;
use super::stuck::Awaited;
use super::system::Core;
use super::{Actor, ActorError, Down, Error, ErrorKind, Exit, Options, lock};

/// How long a shutdown waits for an actor that it has killed. Only a handler that blocks its thread takes that long.
pub(super) const KILL_PATIENCE: Duration = Duration::from_millis(500);

pub(super) struct Cell<A: Actor> {
    pub(super) control: Control,
    pub(super) mailbox: Mailbox<A>,
    pub(super) codec: Option<&'static Codec<A>>,
}

/// The part of a cell that does not depend on the actor's type.
pub(super) struct Control {
    pub(super) core: Arc<Core>,
    /// For a virtual actor, `kind/id`.
    pub(super) name: Arc<str>,
    /// Boxed, because most actors have none.
    pub(super) timeouts: Option<Box<Timeouts>>,
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    is_running: bool,
    is_supervised: bool,
    is_supervisor: bool,
    /// It takes no more routes.
    is_sealed: bool,
    refuses_movable: bool,
    is_closed: bool,
    traps_exits: bool,
    /// Boxed, because most actors have none.
    ties: Option<Box<Ties>>,
}

#[derive(Default)]
struct Ties {
    /// For the current life.
    watchers: BTreeMap<u64, Watcher>,
    inlets: BTreeMap<u64, Arc<Inlet>>,
    on_close: BTreeMap<Duty, Box<dyn FnOnce() + Send>>,
    /// Its name, and this child's place.
    supervisor: Option<(Arc<str>, u64)>,
    /// Asks that supervisor to make this singleton a standby.
    hand_over: Option<fn(&Control)>,
    scope: Option<Arc<Scope>>,
    stop_timeout: Option<Duration>,
    last_start: Option<Result<(), String>>,
    last_exit: Option<Exit>,
    /// The global names without which no further life starts.
    names: BTreeMap<String, Tenure>,
}

/// How an actor has come by a global name. That decides how it restarts after losing the name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    /// It never runs without the name.
    Singleton,
    /// Other code has registered it. It restarts when it has the name again.
    Given,
    /// It has registered itself, so it may know what to do without the name. It restarts when the cluster has answered.
    Own,
    /// That answer was `Taken`. If its start hook fails, its next life waits for the name.
    Contested,
}

/// What a cell gives up when it closes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duty {
    Name(String),
    Group(String),
    Child(Arc<str>),
}

/// Called once: with the exit, or with `None` when a link is removed.
pub(super) type Notice = Box<dyn FnOnce(Option<Exit>) + Send>;

/// A monitor on a cell, or its half of a link.
pub(super) struct Watcher {
    /// The address of the linked actor.
    pub(super) link: Option<String>,
    pub(super) notice: Notice,
}

impl<A: Actor> Cell<A> {
    /// Creates a cell, and takes its name.
    pub(super) fn create(core: &Arc<Core>, name: Arc<str>, options: &Options<A>) -> Result<Arc<Self>, Error> {
        let timeouts = (options.timeouts != Timeouts::default()).then(|| Box::new(options.timeouts));
        let control = Control { core: core.clone(), name, timeouts, status: Mutex::default() };
        let cell =
            Arc::new(Self { control, mailbox: Mailbox::new(options.capacity, &options.facets), codec: options.codec });
        core.register(cell.clone()).map(|()| cell)
    }

    pub(super) fn answer(&self, origin: Origin<A::Reply>, answer: Result<A::Reply, Error>) {
        match origin {
            Origin::Ask(responder) => responder.answer(answer),
            Origin::Remote(delivery) if delivery.asks => {
                let codec = self.codec.expect("a route opens only to an actor with a codec");
                let unsent =
                    |why| Error::new(ErrorKind::Failed, format!("the reply of {}: {why}", self.control.address()));
                delivery.answer(answer.and_then(|reply| (codec.encode_reply)(&reply).map_err(unsent)));
            }
            Origin::Tell | Origin::Overflow | Origin::Remote(_) => {}
        }
    }

    /// Refuses an ask that would be answered after its caller's deadline.
    pub(super) fn admit(&self, now: Monotonic, deadline: Monotonic) -> Result<(), Error> {
        let left = deadline.since(now);
        let Err(expected) = self.mailbox.admit(now, left) else { return Ok(()) };
        sometimes!("an overloaded actor refused an ask");
        let address = self.control.address();
        let why = format!("{address} is overloaded: an ask would take about {expected:.1?}, and has {left:.1?} left");
        Err(Error::new(ErrorKind::Full, why))
    }

    /// Answers an ask that has waited for too long, without handling it.
    pub(super) fn refuse_late(&self, origin: Origin<A::Reply>) {
        if !matches!(&origin, Origin::Remote(delivery) if !delivery.consume()) {
            let why = format!("{} is overloaded: the ask's time ran out in its mailbox", self.control.address());
            self.answer(origin, Err(Error::new(ErrorKind::Full, why).undelivered()));
        }
    }

    /// Why it takes no messages.
    pub(super) fn absence(&self) -> Error {
        let why = if self.mailbox.is_standby() { "is a standby; use its global name" } else { "has stopped" };
        Error::unavailable(format!("{} {why}", self.control.address()))
    }

    pub(super) fn refusal(&self, why: &ActorError) -> Error {
        Error::new(ErrorKind::Refused, format!("{} refused the message: {why}", self.control.address()))
    }

    /// Drops a message, and returns it as a dead letter has it.
    pub(super) fn encode_dropped(&self, message: A::Message) -> Option<bytes::Bytes> {
        let json = self.codec.and_then(|codec| (codec.encode_message)(&message).ok());
        let _ = catch_unwind(AssertUnwindSafe(|| drop(message)));
        json
    }
}

/// A cell of any actor type.
pub(super) trait AnyCell: Any + Send + Sync {
    fn control(&self) -> &Control;
    fn life(&self) -> u64;
    /// See [`Mailbox::stop`].
    fn stop(&self, life: Option<u64>, exit: Exit, manner: Manner);
    fn signal(&self, life: u64, signal: Signal);
    /// How many messages one route may queue.
    fn window(&self) -> Result<u32, Error>;
    /// Decodes and queues a message, whose caller may wait for a `timeout`. False if the mailbox is closed.
    fn deliver(&self, json: &[u8], delivery: Delivery, timeout: Option<Duration>) -> Result<bool, Error>;
    /// See [`Mailbox::routed`].
    fn routed(&self) -> u32;
    /// Whether a message has left the mailbox.
    fn has_worked(&self) -> bool;
    /// See [`Mailbox::work`].
    fn work(&self) -> std::ops::Range<u64>;
    /// When its current handler or hook first waited.
    fn busy_since(&self) -> Option<Monotonic>;
    /// Starts that time for a handler that has not waited yet.
    fn note_busy(&self);
    /// A standby refuses local messages.
    fn set_standby(&self, is_standby: bool);
    /// Whether it is starting or stopping.
    fn is_in_hook(&self) -> bool;
    /// Whether its current or last life was killed.
    fn is_killed(&self) -> bool;
    fn has_codec(&self) -> bool;
    /// See [`Mailbox::remove_for_any`].
    fn remove_for_any(&self, inlet: u64) -> Vec<u64>;
    /// Whether it has a one-shot timer or a deferred reply, or had one when it ended.
    fn has_pending(&self) -> bool;
    /// See [`Mailbox::refuse`].
    fn refuse(&self, routed: Option<u32>) -> bool;
    fn set_lease(&self, lease: Option<Arc<Lease>>);
    /// Closes the mailbox, and turns what it holds into dead letters.
    fn discard(&self);
    fn describe(&self) -> ActorStatus;
}

impl<A: Actor> AnyCell for Cell<A> {
    fn control(&self) -> &Control {
        &self.control
    }

    fn life(&self) -> u64 {
        self.mailbox.life()
    }

    fn stop(&self, life: Option<u64>, exit: Exit, manner: Manner) {
        self.mailbox.stop(life, exit, manner);
    }

    fn signal(&self, life: u64, signal: Signal) {
        self.mailbox.push(Envelope::Signal(life, Box::new(signal)));
    }

    fn window(&self) -> Result<u32, Error> {
        let (window, address) = (self.mailbox.capacity.min(MAILBOX_MESSAGES as u32), || self.control.address());
        match self.codec {
            None => Err(Error::invalid(format!("{} takes messages from its own process only", address()))),
            Some(_) if self.mailbox.is_standby() => Err(self.absence()),
            // Each new stream brings new credit, so this is what bounds the mailbox.
            Some(_) if self.mailbox.orphans() >= window as usize => {
                Err(Error::new(ErrorKind::Full, format!("the mailbox of {} is full ({window} messages)", address())))
            }
            Some(_) => Ok(window),
        }
    }

    fn deliver(&self, json: &[u8], mut delivery: Delivery, timeout: Option<Duration>) -> Result<bool, Error> {
        if let Some(timeout) = timeout {
            let now = self.control.core.io.clock.now();
            self.admit(now, *delivery.deadline.insert(now + timeout))?;
        }
        let codec = self.codec.expect("a route opens only to an actor with a codec");
        let message = on_node(&self.control.core, || (codec.decode_message)(json)).map_err(|why| {
            let (address, wanted) = (self.control.address(), std::any::type_name::<A::Message>());
            Error::invalid(format!("{address} takes messages of the type {wanted}: {why}"))
        })?;
        Ok(self.mailbox.push(Envelope::Message(message, Origin::Remote(delivery))))
    }

    fn routed(&self) -> u32 {
        self.mailbox.routed()
    }

    fn work(&self) -> std::ops::Range<u64> {
        self.mailbox.work()
    }

    fn has_pending(&self) -> bool {
        self.mailbox.has_pending()
    }

    fn remove_for_any(&self, inlet: u64) -> Vec<u64> {
        self.mailbox.remove_for_any(inlet)
    }

    fn busy_since(&self) -> Option<Monotonic> {
        self.mailbox.busy_since()
    }

    fn note_busy(&self) {
        self.mailbox.note_busy(&*self.control.core.io.clock);
    }

    fn set_standby(&self, is_standby: bool) {
        self.mailbox.set_standby(is_standby);
    }

    fn is_in_hook(&self) -> bool {
        self.mailbox.is_in_hook()
    }

    fn is_killed(&self) -> bool {
        self.mailbox.killed().is_some()
    }

    fn has_codec(&self) -> bool {
        self.codec.is_some()
    }

    fn has_worked(&self) -> bool {
        self.mailbox.counts().1 > 0
    }

    fn refuse(&self, routed: Option<u32>) -> bool {
        self.mailbox.refuse(routed)
    }

    fn set_lease(&self, lease: Option<Arc<Lease>>) {
        self.mailbox.attach(|attachments| attachments.lease = lease);
    }

    fn discard(&self) {
        let left = self.mailbox.close();
        if left.is_empty() {
            return;
        }
        let address = self.control.address();
        let error = Error::unavailable(format!("{address} has stopped")).undelivered();
        let dead = left.into_iter().filter_map(|envelope| {
            let Envelope::Message(message, origin) = envelope else { return None };
            let json = self.encode_dropped(message);
            match origin {
                // The sender of a route gets its messages back.
                Origin::Remote(delivery) if !delivery.is_orphan() => return None,
                Origin::Ask(responder) => responder.answer(Err(error.clone())),
                Origin::Tell | Origin::Overflow | Origin::Remote(_) => {}
            }
            Some(json)
        });
        self.control.core.drop_letters(&address, &error, dead);
    }

    fn describe(&self) -> ActorStatus {
        let (queued, handled) = self.mailbox.counts();
        let mut described = ActorStatus {
            name: self.control.name.to_string(),
            r#type: std::any::type_name::<A>().into(),
            queued: queued as u64,
            capacity: self.mailbox.capacity.into(),
            handled,
            restarts: self.life().saturating_sub(1),
            awaited_names: self.control.awaited_names().into_keys().collect(),
            ..ActorStatus::default()
        };
        match self.control.core.stuck.awaited_by(&self.control) {
            Some(Awaited::Room(address)) => described.awaited_mailbox = address,
            Some(Awaited::Reply(address)) => described.awaited_reply = address,
            None => {}
        }
        let status = lock(&self.control.status);
        described.is_running = status.is_running && described.awaited_names.is_empty();
        if let Some(since) = self.mailbox.busy_since().filter(|_| status.is_running) {
            described.busy_ms = self.control.core.io.clock.now().since(since).as_millis() as u64;
        }
        let Some(ties) = &status.ties else { return described };
        (described.supervisor, described.order) =
            ties.supervisor.as_ref().map(|(name, order)| (name.to_string(), *order)).unwrap_or_default();
        described.last_exit = ties.last_exit.as_ref().map(Exit::to_string).unwrap_or_default();
        for duty in ties.on_close.keys() {
            match duty {
                Duty::Name(name) => described.global_names.push(name.clone()),
                Duty::Group(group) => described.groups.push(group.clone()),
                Duty::Child(_) => break,
            }
        }
        described
    }
}

impl dyn AnyCell {
    /// Ends the current life. The name is free before any watcher hears of it, unless a supervisor keeps the cell.
    pub(super) fn end(&self, exit: &Exit) {
        let control = self.control();
        let mut status = lock(&control.status);
        status.ties.get_or_insert_default().last_exit = Some(exit.clone());
        if !status.is_supervised {
            drop(status);
            self.close();
            status = lock(&control.status);
        }
        status.is_running = false;
        let watchers = std::mem::take(&mut status.ties.get_or_insert_default().watchers);
        drop(status);
        watchers.into_values().for_each(|watcher| (watcher.notice)(Some(exit.clone())));
    }

    /// Closes a cell for good, and kills its actor if it runs.
    pub(super) fn retire(&self) {
        let mut status = lock(&self.control().status);
        status.is_supervised = false;
        let is_running = status.is_running;
        let exit = status.ties.as_ref().and_then(|ties| ties.last_exit.clone()).unwrap_or(Exit::NoActor);
        drop(status);
        if is_running { self.stop(None, Exit::Killed, Manner::Kill) } else { self.end(&exit) }
    }

    /// Closes a cell without waiting for the actor's task, which may never run again.
    pub(super) fn abandon(&self) {
        self.retire();
        self.end(&Exit::Killed);
    }

    fn close(&self) {
        let control = self.control();
        let mut status = lock(&control.status);
        if std::mem::replace(&mut status.is_closed, true) {
            return;
        }
        let ties = status.ties.get_or_insert_default();
        let (duties, scope) = (std::mem::take(&mut ties.on_close), ties.scope.take());
        drop(status);
        self.refuse(None);
        duties.into_values().for_each(|release| release());
        control.core.unregister(&control.name);
        control.seal();
        self.discard();
        let _ = catch_unwind(AssertUnwindSafe(|| drop(scope)));
    }

    /// Stops the current life, and kills it after `timeout`.
    pub(super) async fn stop_within(&self, exit: Exit, manner: Manner, timeout: Option<Duration>) -> Exit {
        let (life, control) = (self.life(), self.control());
        let mut ended = std::pin::pin!(control.ended());
        let turns = self.work().start;
        self.stop(Some(life), exit.clone(), manner);
        if let Some(timeout) = timeout {
            if let Ok(exit) = control.core.io.clock.timeout(timeout, &mut ended).await {
                return exit;
            }
            // One that is working off a long queue is not stuck, and can stop between two messages.
            if manner == Manner::Drain && self.work().start > turns + 1 {
                self.stop(Some(life), exit, Manner::Next);
                if let Ok(exit) = control.core.io.clock.timeout(timeout / 5, &mut ended).await {
                    return exit;
                }
            }
            control.core.warn(&format!("{} did not stop within {timeout:?}, and is killed", control.address()));
            self.stop(Some(life), Exit::Killed, Manner::Kill);
            // A virtual actor keeps its claim until it has ended, and no other actor waits for it.
            if control.core.is_stopping() && !control.is_virtual() {
                return control.core.io.clock.timeout(KILL_PATIENCE, ended).await.unwrap_or(Exit::Killed);
            }
        }
        ended.await
    }

    /// Queues a `down`, behind the messages that this node has under way to the actor.
    pub(super) fn down(self: &Arc<Self>, life: u64, down: Down) {
        let (me, control) = (self.clone(), self.control());
        let signal = move || me.signal(life, Signal::Down(down));
        match &control.core.membership {
            Some(it) if self.has_codec() && control.has_local_letters() => {
                it.after_own_letters(&control.core, Box::new(signal));
            }
            _ => signal(),
        }
    }

    /// The other end of the link `key` has exited, or without an exit has unlinked.
    pub(super) fn link_ended(self: &Arc<Self>, key: u64, exit: Option<Exit>) {
        let (life, control) = (self.life(), self.control());
        let (Some(address), Some(exit)) = (control.unwatch(key).and_then(|watcher| watcher.link), exit) else { return };
        let traps_exits = lock(&control.status).traps_exits;
        match exit {
            exit if traps_exits => self.down(life, Down { address, exit, monitor: None }),
            Exit::Normal => {}
            // Its own turn to stop comes.
            Exit::Shutdown if control.core.is_stopping() => {}
            Exit::Shutdown => self.stop(Some(life), Exit::Shutdown, Manner::Kill),
            exit => self.stop(Some(life), Exit::failed(format_args!("linked to {address}: {exit}")), Manner::Kill),
        }
    }
}
