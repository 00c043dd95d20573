//! References to actors: the same calls, local or remote.

use std::any::TypeId;
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::MAILBOX_MESSAGES;
use cairn_model::rules::actor::ActorAddress;
use cairn_model::time::Monotonic;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::sync::{SemaphorePermit, TryAcquireError, oneshot};

use super::cell::{AnyCell, Cell};
use super::life::STOP_TIMEOUT;
use super::mailbox::{Envelope, Manner, Origin};
use super::options::{Codec, decoding_node, on_node};
use super::remote::outbox::{Letter, Outbox};
use super::reply::{Late, Responder, Slot};
use super::stuck::{Awaited, Wait};
use super::system::Core;
use super::watch::Subject;
use super::{Actor, Error, ErrorKind, Exit, Facet, Remote, System, life};

/// The address of an actor, through which it is messaged. Dropping it does not stop the actor.
///
/// It can be part of a message, a reply or a saved state. Its JSON is its [address](Self::address).
pub struct ActorRef<A: Actor>(pub(super) Target<A>);

pub(super) enum Target<A: Actor> {
    /// Messages are moved. With `follows_name`, a later actor of the same name takes the place of one that has stopped.
    Local { cell: Arc<Cell<A>>, follows_name: bool },
    /// Messages are encoded. Virtual actors and global names are always reached this way, because they move.
    Routed(Arc<Outbox>, &'static Codec<A>),
}

impl<A: Actor> ActorRef<A> {
    /// `name@node`, `name@global` or `kind/id`. [`System::actor`](super::System::actor) takes it on any node.
    pub fn address(&self) -> String {
        match &self.0 {
            Target::Local { cell, .. } => cell.control.address(),
            Target::Routed(outbox, _) => outbox.address.to_string(),
        }
    }

    /// Sends a message without waiting for its handler. It waits while the mailbox is full. The first message on a route
    /// to another node also waits until it is in the mailbox, so that a wrong name or type is reported. Within an
    /// actor or a factory, it waits at most 100 ms for a virtual or globally named actor that is starting or stopping.
    ///
    /// # Errors
    /// See [`ErrorKind`]. `Full` if an actor would wait for its own mailbox, or longer than its
    /// [`tell_timeout`](super::Options::tell_timeout).
    pub async fn tell(&self, message: A::Message) -> Result<(), Error> {
        match &self.0 {
            Target::Local { cell, follows_name } => {
                let cell = current(cell, *follows_name);
                let permit = match cell.mailbox.room.try_acquire() {
                    // Its supervisor may be waiting for the sender's hook before it starts the receiver.
                    Err(TryAcquireError::NoPermits) if life::is_in_actor() && may_overflow(&cell) => {
                        let is_queued = cell.mailbox.push(Envelope::Message(message, Origin::Overflow));
                        return is_queued.then_some(()).ok_or_else(|| cell.absence().undelivered());
                    }
                    Err(TryAcquireError::NoPermits) if !life::is_current(&cell.control) => {
                        Box::pin(acquire_room(&cell, life::tell_deadline(&cell.control.core))).await
                    }
                    Err(_) => cell.mailbox.try_room(),
                    permit => permit,
                };
                push(&cell, permit, message, Origin::Tell)
            }
            Target::Routed(outbox, codec) => {
                let letter = Letter::new(encode(codec, message)?);
                Box::pin(outbox.tell(letter, TypeId::of::<A::Message>(), life::tell_deadline(&outbox.core))).await
            }
        }
    }

    /// Sends a message if there is room now. If the actor is on another node and turns out not to take it, the message
    /// is a dead letter.
    ///
    /// # Errors
    /// See [`ErrorKind`]. `Full` if there is no room.
    pub fn try_tell(&self, message: A::Message) -> Result<(), Error> {
        match &self.0 {
            Target::Local { cell, follows_name } => {
                let cell = current(cell, *follows_name);
                push(&cell, cell.mailbox.try_room(), message, Origin::Tell)
            }
            Target::Routed(outbox, codec) => outbox.try_tell(encode(codec, message)?),
        }
    }

    /// Sends a message and waits for the reply, within the node's [timeout](super::SystemBuilder::timeout).
    ///
    /// # Errors
    /// See [`Self::ask_within`].
    pub fn ask(&self, message: A::Message) -> impl Future<Output = Result<A::Reply, Error>> {
        self.ask_within(message, self.core().timeout)
    }

    /// Sends a message and waits up to `timeout` for the reply. Dropping the future does not recall the message.
    ///
    /// # Errors
    /// [`Error::may_have_run`] tells "not delivered" from the rest. An ask to oneself is `Invalid` at once. `Full` if the
    /// actor has more queued than it can handle within `timeout`; it then does not get the message.
    pub async fn ask_within(&self, message: A::Message, timeout: Duration) -> Result<A::Reply, Error> {
        let cell = match &self.0 {
            Target::Local { cell, follows_name } => current(cell, *follows_name),
            Target::Routed(outbox, codec) => {
                let reply = Box::pin(outbox.ask(Letter::new(encode(codec, message)?), timeout)).await?;
                return decode_reply(codec, &reply, outbox);
            }
        };
        if life::is_current(&cell.control) {
            return Err(asks_itself(&cell.control.address()));
        }
        let core = &cell.control.core;
        let now = core.io.clock.now();
        let deadline = now + timeout;
        cell.admit(now, deadline).map_err(Error::undelivered)?;
        let permit = match cell.mailbox.try_room() {
            Err(TryAcquireError::NoPermits) => Box::pin(acquire_room(&cell, Some(deadline))).await,
            permit => permit,
        };
        let slot = Slot::new(Some(deadline));
        push(&cell, permit, message, Origin::Ask(Responder::of(&slot)))?;
        slot.wait(core, || cell.control.address(), deadline, timeout).await.unwrap_or_else(|Late { has_started }| {
            let why = format!("{} did not answer within {timeout:?}", cell.control.address());
            Err(if has_started { Error::unknown(why) } else { Error::unavailable(why).undelivered() })
        })
    }

    /// Stops an actor of this process after the messages that are queued, and returns its exit. It is killed if that
    /// takes more than five seconds. Its supervisor may restart it.
    ///
    /// # Errors
    /// `Invalid` if it is virtual or on another node, or is the caller itself.
    pub async fn stop(&self) -> Result<Exit, Error> {
        let cell: Arc<dyn AnyCell> = self.local("stopped")?;
        if life::is_current(cell.control()) {
            return Err(Error::invalid("an actor cannot wait for its own stop: use Context::stop"));
        }
        Ok(cell.stop_within(Exit::Normal, Manner::Drain, Some(STOP_TIMEOUT)).await)
    }

    /// Ends an actor of this process at its next await point, with [`Exit::Killed`].
    ///
    /// # Errors
    /// `Invalid` if it is virtual or on another node.
    pub fn kill(&self) -> Result<(), Error> {
        self.local("killed").map(|cell| cell.mailbox.stop(None, Exit::Killed, Manner::Kill))
    }

    /// Waits for the actor's exit: a [monitor](super::Context::monitor) for code outside actors.
    ///
    /// # Errors
    /// See [`Context::monitor`](super::Context::monitor).
    pub async fn exited(&self) -> Result<Exit, Error> {
        let (sender, exit) = oneshot::channel();
        let _monitor = self.subject().await?.monitor(|exit| drop(sender.send(exit)));
        Ok(exit.await.unwrap_or(Exit::NodeLost))
    }

    /// Adds a facet to an actor of this process, inside those that it has. It applies from the next message on, and
    /// stays over restarts.
    ///
    /// # Errors
    /// `Invalid` if the actor is virtual or on another node.
    pub fn attach(&self, facet: impl Facet<A>) -> Result<(), Error> {
        self.local("given a facet").map(|cell| cell.mailbox.attach(|it| it.facets.push(Arc::new(facet))))
    }

    /// Removes the facets with this [name](Facet::name). False if there is none.
    ///
    /// # Errors
    /// See [`Self::attach`].
    pub fn detach(&self, name: &str) -> Result<bool, Error> {
        let cell = self.local("given a facet")?;
        Ok(cell.mailbox.attach(|it| it.facets.extract_if(.., |facet| facet.is_named(name)).count() > 0))
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        match &self.0 {
            Target::Local { cell, .. } => &cell.control.core,
            Target::Routed(outbox, _) => &outbox.core,
        }
    }

    pub(super) fn local(&self, verb: &str) -> Result<Arc<Cell<A>>, Error> {
        let found = match &self.0 {
            Target::Local { cell, follows_name } => Some(current(cell, *follows_name).into_owned()),
            Target::Routed(outbox, _) => outbox.core.resolve(&outbox.address).and_then(Core::typed),
        };
        let found = found.filter(|cell| matches!(self.0, Target::Local { .. }) || !cell.control.is_virtual());
        found.ok_or_else(|| match &self.0 {
            Target::Routed(outbox, _)
                if let ActorAddress::Named { name, node } = &outbox.address
                    && **node == *outbox.core.name =>
            {
                outbox.core.no_actor(name)
            }
            _ => Error::invalid(format!("{} cannot be {verb}: it is not a plain actor of this node", self.address())),
        })
    }

    pub(super) async fn subject(&self) -> Result<Subject, Error> {
        match &self.0 {
            Target::Local { cell, follows_name } => Ok(Subject::Local(current(cell, *follows_name).into_owned())),
            Target::Routed(outbox, _) => outbox.subject().await,
        }
    }
}

fn current<A: Actor>(cell: &Arc<Cell<A>>, follows_name: bool) -> Cow<'_, Arc<Cell<A>>> {
    let successor = || cell.control.core.find(&cell.control.name).and_then(Core::typed);
    (follows_name && cell.mailbox.room.is_closed()).then(successor).flatten().map_or(Cow::Borrowed(cell), Cow::Owned)
}

/// Waits for room in the mailbox of the actor at `address`. `None` if the deadline passes first.
pub(super) async fn await_room<T>(
    core: &Core,
    address: impl Fn() -> String,
    deadline: Option<Monotonic>,
    room: impl Future<Output = T>,
) -> Option<T> {
    let _listed = Wait::begin(core, || Awaited::Room(address()));
    match deadline {
        Some(deadline) => core.io.clock.deadline(deadline, room).await.ok(),
        None => Some(room.await),
    }
}

async fn acquire_room<A: Actor>(
    cell: &Cell<A>,
    deadline: Option<Monotonic>,
) -> Result<SemaphorePermit<'_>, TryAcquireError> {
    match await_room(&cell.control.core, || cell.control.address(), deadline, cell.mailbox.room.acquire()).await {
        Some(permit) => permit.map_err(|_| TryAcquireError::Closed),
        None => Err(TryAcquireError::NoPermits),
    }
}

fn may_overflow<A: Actor>(cell: &Cell<A>) -> bool {
    !cell.control.is_running() && cell.mailbox.counts().0 < cell.mailbox.capacity as usize + MAILBOX_MESSAGES
}

fn push<A: Actor>(
    cell: &Cell<A>,
    permit: Result<SemaphorePermit<'_>, TryAcquireError>,
    message: A::Message,
    origin: Origin<A::Reply>,
) -> Result<(), Error> {
    let error = match permit.map(SemaphorePermit::forget) {
        Ok(()) if cell.mailbox.push(Envelope::Message(message, origin)) => return Ok(()),
        Ok(()) => {
            cell.mailbox.room.add_permits(1);
            cell.absence()
        }
        Err(TryAcquireError::Closed) => cell.absence(),
        Err(TryAcquireError::NoPermits) => is_full(&cell.control.address(), cell.mailbox.capacity as usize),
    };
    Err(error.undelivered())
}

pub(super) fn decode_reply<A: Actor>(codec: &Codec<A>, json: &[u8], from: &Outbox) -> Result<A::Reply, Error> {
    on_node(&from.core, || (codec.decode_reply)(json))
        .map_err(|why| Error::new(ErrorKind::Failed, format!("the reply of {}: {why}", from.address)))
}

pub(super) fn encode<A: Actor>(codec: &Codec<A>, message: A::Message) -> Result<Bytes, Error> {
    (codec.encode_message)(&message).map_err(|why| Error::invalid(format!("the message: {why}")).undelivered())
}

pub(super) fn is_full(address: &str, capacity: usize) -> Error {
    Error::new(ErrorKind::Full, format!("the mailbox of {address} is full (capacity {capacity})"))
}

pub(super) fn asks_itself(address: &str) -> Error {
    Error::invalid(format!("{address} asks itself, and would wait for its own handler")).undelivered()
}

impl<A: Actor> Clone for ActorRef<A> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Target::Local { cell, follows_name } => Target::Local { cell: cell.clone(), follows_name: *follows_name },
            Target::Routed(outbox, codec) => Target::Routed(outbox.clone(), codec),
        })
    }
}

impl<A: Actor> fmt::Debug for ActorRef<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address())
    }
}

impl<A: Actor> Serialize for ActorRef<A> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.address())
    }
}

impl<'de, A: Remote> Deserialize<'de> for ActorRef<A> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let address = String::deserialize(deserializer)?;
        let outside = || D::Error::custom("an ActorRef decodes only in a message, a reply or a saved state");
        System(decoding_node().ok_or_else(outside)?).actor(&address).map_err(D::Error::custom)
    }
}
