//! A cell is what an address stands for: a mailbox, and the ties to other actors. A supervised cell outlasts several
//! lives of its actor.
//!
//! ```text
//!   create ──► begin ──► running ──► end ──(supervised)──► begin …
//!                                     └────(otherwise, or retired)──► closed: the name is free
//! ```
//!
//! No callback runs, and no user's value is dropped, under a lock of this file.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::limits::MAILBOX_MESSAGES;
use cairn_model::proto::v1::ActorStatus;
use tokio::sync::oneshot;

use super::application::Scope;
use super::cluster::lease::Lease;
use super::mailbox::{Envelope, Mailbox, Manner, Origin, Signal};
use super::options::Codec;
use super::remote::inlet::{Delivery, Inlet};
use super::system::Core;
use super::{Actor, Down, Error, ErrorKind, Exit, Options, lock};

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
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    is_running: bool,
    is_supervised: bool,
    /// It takes no more routes.
    is_sealed: bool,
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
    scope: Option<Arc<Scope>>,
    last_exit: Option<Exit>,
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
        let control = Control { core: core.clone(), name, status: Mutex::default() };
        let cell =
            Arc::new(Self { control, mailbox: Mailbox::new(options.capacity, &options.facets), codec: options.codec });
        core.register(cell.clone()).map(|()| cell)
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
    /// Decodes and queues a message. False if the mailbox is closed.
    fn deliver(&self, json: &[u8], delivery: Delivery) -> Result<bool, Error>;
    /// See [`Mailbox::routed`].
    fn routed(&self) -> u32;
    /// Whether a message has left the mailbox.
    fn has_worked(&self) -> bool;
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
            // Each new stream brings new credit, so this is what bounds the mailbox.
            Some(_) if self.mailbox.orphans() >= window as usize => {
                Err(Error::new(ErrorKind::Full, format!("the mailbox of {} is full ({window} messages)", address())))
            }
            Some(_) => Ok(window),
        }
    }

    fn deliver(&self, json: &[u8], delivery: Delivery) -> Result<bool, Error> {
        let codec = self.codec.expect("a route opens only to an actor with a codec");
        let message = (codec.decode_message)(json).map_err(|why| {
            let (address, wanted) = (self.control.address(), std::any::type_name::<A::Message>());
            Error::invalid(format!("{address} takes messages of the type {wanted}: {why}"))
        })?;
        Ok(self.mailbox.push(Envelope::Message(message, Origin::Remote(delivery))))
    }

    fn routed(&self) -> u32 {
        self.mailbox.routed()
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
        let why = || format!("{} has stopped", self.control.address());
        let mut dead = 0;
        for envelope in self.mailbox.close() {
            let Envelope::Message(message, origin) = envelope else { continue };
            // The sender of a route gets its messages back.
            dead += u64::from(!matches!(&origin, Origin::Remote(delivery) if !delivery.is_orphan()));
            if let Origin::Ask(responder) = origin {
                responder.answer(Err(Error::unavailable(why()).undelivered()));
            }
            let _ = catch_unwind(AssertUnwindSafe(|| drop(message)));
        }
        if dead > 0 {
            self.control.core.dead_letters(dead, &why());
        }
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
            ..ActorStatus::default()
        };
        let status = lock(&self.control.status);
        described.is_running = status.is_running;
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

impl Control {
    pub(super) fn address(&self) -> String {
        if self.is_virtual() { self.name.to_string() } else { format!("{}@{}", self.name, self.core.name) }
    }

    pub(super) fn is_virtual(&self) -> bool {
        self.name.contains('/')
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.status).is_closed
    }

    fn with_ties<T>(&self, work: impl FnOnce(&mut Ties) -> T) -> T {
        work(lock(&self.status).ties.get_or_insert_default())
    }

    fn if_tied<T>(&self, work: impl FnOnce(&mut Ties) -> Option<T>) -> Option<T> {
        work(lock(&self.status).ties.as_deref_mut()?)
    }

    pub(super) fn set_running(&self) {
        let mut status = lock(&self.status);
        (status.is_running, status.traps_exits) = (true, false);
    }

    pub(super) fn set_supervisor(&self, name: Arc<str>, order: u64) {
        lock(&self.status).is_supervised = true;
        self.with_ties(|ties| ties.supervisor = Some((name, order)));
    }

    pub(super) fn set_traps_exits(&self, traps: bool) {
        lock(&self.status).traps_exits = traps;
    }

    pub(super) fn scope(&self) -> Option<Arc<Scope>> {
        self.if_tied(|ties| ties.scope.clone())
    }

    pub(super) fn set_scope(&self, scope: Option<Arc<Scope>>) {
        if scope.is_some() {
            self.with_ties(|ties| ties.scope = scope);
        }
    }

    /// Adds a watcher. On a closed cell it is called at once.
    pub(super) fn watch(&self, key: u64, watcher: Watcher) {
        let mut status = lock(&self.status);
        let is_over = status.is_closed && !status.is_running;
        let ties = status.ties.get_or_insert_default();
        if !is_over {
            ties.watchers.insert(key, watcher);
            return;
        }
        let exit = ties.last_exit.clone().unwrap_or(Exit::NoActor);
        drop(status);
        (watcher.notice)(Some(exit));
    }

    /// Resolves when the current life has ended, at once if there is none.
    pub(super) fn ended(&self) -> impl Future<Output = Exit> + use<> {
        let (sender, ended) = oneshot::channel();
        let mut status = lock(&self.status);
        let is_running = status.is_running;
        let ties = status.ties.get_or_insert_default();
        match is_running {
            true => {
                let notice = Box::new(move |exit| drop(sender.send(exit)));
                ties.watchers.insert(self.core.number(), Watcher { link: None, notice });
            }
            false => drop(sender.send(ties.last_exit.clone())),
        }
        async { ended.await.ok().flatten().unwrap_or(Exit::NoActor) }
    }

    pub(super) fn unwatch(&self, key: u64) -> Option<Watcher> {
        self.if_tied(|ties| ties.watchers.remove(&key))
    }

    /// The keys of its links to an address.
    pub(super) fn links_to(&self, address: &str) -> Vec<u64> {
        let is_meant = |(_, watcher): &(&u64, &Watcher)| watcher.link.as_deref() == Some(address);
        self.if_tied(|ties| Some(ties.watchers.iter().filter(is_meant).map(|(key, _)| *key).collect()))
            .unwrap_or_default()
    }

    /// Runs `release` when the cell closes, at once if it has.
    pub(super) fn on_close(&self, duty: Duty, release: impl FnOnce() + Send + 'static) {
        let mut status = lock(&self.status);
        if status.is_closed {
            drop(status);
            return release();
        }
        let before = status.ties.get_or_insert_default().on_close.insert(duty, Box::new(release));
        drop(status);
        drop(before);
    }

    pub(super) fn forget(&self, duty: &Duty) {
        drop(self.if_tied(|ties| ties.on_close.remove(duty)));
    }

    pub(super) fn has_global_name(&self) -> bool {
        self.if_tied(|ties| Some(matches!(ties.on_close.keys().next()?, Duty::Name(_)))).unwrap_or(false)
    }

    /// False if the cell takes no more routes.
    pub(super) fn add_inlet(&self, inlet: &Arc<Inlet>) -> bool {
        let mut status = lock(&self.status);
        let is_open = !status.is_sealed;
        if is_open {
            status.ties.get_or_insert_default().inlets.insert(inlet.key, inlet.clone());
        }
        is_open
    }

    pub(super) fn remove_inlet(&self, inlet: &Inlet) {
        drop(self.if_tied(|ties| ties.inlets.remove(&inlet.key)));
    }

    /// Closes all routes. Their senders get back what was not handled, and look the address up again.
    pub(super) fn close_inlets(&self) {
        let inlets = self.if_tied(|ties| Some(std::mem::take(&mut ties.inlets))).unwrap_or_default();
        inlets.values().for_each(|inlet| inlet.close(None));
    }

    /// Closes all routes, and refuses new ones.
    pub(super) fn seal(&self) {
        lock(&self.status).is_sealed = true;
        self.close_inlets();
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
        self.stop(Some(life), exit, manner);
        if let Some(timeout) = timeout {
            if let Ok(exit) = control.core.io.clock.timeout(timeout, &mut ended).await {
                return exit;
            }
            control.core.warn(&format!("{} did not stop within {timeout:?}, and is killed", control.address()));
            self.stop(Some(life), Exit::Killed, Manner::Kill);
        }
        ended.await
    }

    /// The other end of the link `key` has exited, or without an exit has unlinked.
    pub(super) fn link_ended(&self, key: u64, exit: Option<Exit>) {
        let (life, control) = (self.life(), self.control());
        let (Some(address), Some(exit)) = (control.unwatch(key).and_then(|watcher| watcher.link), exit) else { return };
        let traps_exits = lock(&control.status).traps_exits;
        match exit {
            exit if traps_exits => self.signal(life, Signal::Down(Down { address, exit, monitor: None })),
            Exit::Normal => {}
            // Its own turn to stop comes.
            Exit::Shutdown if control.core.is_stopping() => {}
            Exit::Shutdown => self.stop(Some(life), Exit::Shutdown, Manner::Kill),
            exit => self.stop(Some(life), Exit::failed(format_args!("linked to {address}: {exit}")), Manner::Kill),
        }
    }
}
