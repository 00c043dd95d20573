//! How an actor is spawned, and how its messages are encoded for other nodes.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::limits::{ACTOR_MESSAGE_BYTES_MAX, MAILBOX_MESSAGES, MAILBOX_MESSAGES_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::facet::AnyFacet;
use super::system::Core;
use super::{Actor, ActorError, Error, Facet};

/// The default of [`Options::idle_timeout`].
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// An actor that other nodes and the command line can reach, because its messages and replies implement serde's
/// traits. They travel as JSON of at most 1 MiB.
pub trait Remote: Actor<Message: Serialize + DeserializeOwned, Reply: Serialize + DeserializeOwned> {}

impl<A: Actor<Message: Serialize + DeserializeOwned, Reply: Serialize + DeserializeOwned>> Remote for A {}

/// The settings of one actor, or of all virtual actors of a kind.
#[must_use]
pub struct Options<A: Actor> {
    pub(super) capacity: usize,
    pub(super) facets: Vec<Arc<dyn AnyFacet<A>>>,
    pub(super) codec: Option<&'static Codec<A>>,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) start_timeout: Option<Duration>,
    pub(super) rebalances: bool,
    pub(super) timeouts: Timeouts,
}

/// The bounds on an actor's own work.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Timeouts {
    pub(super) handler: Option<Duration>,
    pub(super) tell: Option<Duration>,
}

impl<A: Remote> Options<A> {
    /// The defaults, for an actor that other nodes can reach.
    pub fn new() -> Self {
        Self { codec: Some(Codec::JSON), ..Self::local() }
    }
}

impl<A: Remote> Default for Options<A> {
    fn default() -> Self {
        Self::new()
    }
}

impl<A: Actor> Options<A> {
    /// The defaults, for an actor that takes messages from its own process only. They need no serde.
    pub fn local() -> Self {
        Self {
            capacity: MAILBOX_MESSAGES,
            facets: Vec::new(),
            codec: None,
            idle_timeout: None,
            start_timeout: None,
            rebalances: true,
            timeouts: Timeouts::default(),
        }
    }

    /// Sets how many messages from this process may wait, from 1 to 16,777,216; the default is 1,024. Each other node
    /// may add as many, up to 1,024.
    pub fn mailbox(self, capacity: usize) -> Self {
        Self { capacity, ..self }
    }

    /// Adds a facet inside those that were added before.
    pub fn facet(mut self, facet: impl Facet<A>) -> Self {
        self.facets.push(Arc::new(facet));
        self
    }

    /// Sets after how long without a message a virtual actor is deactivated, from 100 ms; the default is five minutes.
    pub fn idle_timeout(self, timeout: Duration) -> Self {
        Self { idle_timeout: Some(timeout), ..self }
    }

    /// Sets how long the factory and the start hook of a virtual actor may each take before another node is tried, from
    /// 1 ms; the default is 30 seconds. Below the callers' timeout, a node whose activations hang fails no call.
    pub fn start_timeout(self, timeout: Duration) -> Self {
        Self { start_timeout: Some(timeout), ..self }
    }

    /// Sets how long a handler or [`Actor::down`] may take from its first wait, from 1 ms. It is then dropped at its
    /// await point, and the actor fails as if it had panicked.
    ///
    /// By default there is no limit, and a handler that takes 30 seconds is listed among the cluster's problems.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.handler = Some(timeout);
        self
    }

    /// Sets how long each [`tell`](super::ActorRef::tell) that this actor *makes* waits for room in a full mailbox, from
    /// 1 ms. It then fails with [`Full`](super::ErrorKind::Full). By default there is no limit.
    pub fn tell_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.tell = Some(timeout);
        self
    }

    /// Sets whether active virtual actors move to nodes with less load, which they do by default. A move keeps only the
    /// saved state.
    pub fn rebalance(self, rebalances: bool) -> Self {
        Self { rebalances, ..self }
    }

    pub(super) fn check(&self, is_virtual: bool) -> Result<(), Error> {
        let Timeouts { handler, tell } = self.timeouts;
        for (name, timeout) in [("start", self.start_timeout), ("handler", handler), ("tell", tell)] {
            if let Some(timeout) = timeout.filter(|it| it.as_millis() == 0) {
                return Err(Error::invalid(format!("a {name} timeout of {timeout:?}; at least 1ms")));
            }
        }
        let why = match self.idle_timeout {
            _ if !(1..=MAILBOX_MESSAGES_MAX).contains(&self.capacity) => {
                format!("a mailbox of {} messages; from 1 to {MAILBOX_MESSAGES_MAX}", self.capacity)
            }
            _ if is_virtual && self.codec.is_none() => "a virtual actor needs Options::new, not Options::local".into(),
            _ if !is_virtual && self.start_timeout.is_some() => {
                "Options::start_timeout is for virtual actors; use Child::start_timeout".into()
            }
            Some(_) if !is_virtual => "only virtual actors have an idle timeout".into(),
            Some(idle) if idle < IDLE_TIMEOUT_MIN => {
                format!("an idle timeout of {idle:?}; at least {IDLE_TIMEOUT_MIN:?}")
            }
            _ => return Ok(()),
        };
        Err(Error::invalid(why))
    }
}

/// The serde functions of a [`Remote`] actor, for code that knows it only as an [`Actor`].
pub(super) struct Codec<A: Actor> {
    pub(super) encode_message: fn(&A::Message) -> Result<Bytes, String>,
    pub(super) decode_message: fn(&[u8]) -> Result<A::Message, String>,
    pub(super) encode_reply: fn(&A::Reply) -> Result<Bytes, String>,
    pub(super) decode_reply: fn(&[u8]) -> Result<A::Reply, String>,
}

impl<A: Remote> Codec<A> {
    pub(super) const JSON: &'static Self =
        &Self { encode_message: encode, decode_message: decode, encode_reply: encode, decode_reply: decode };
}

pub(super) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, String> {
    let json = contained(|| serde_json::to_vec(value))?;
    check_size(&json).map(|()| json.into())
}

pub(super) fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    // From text, serde_json reports a value that fits no variant of an enum as a syntax error.
    let explain = |error: serde_json::Error| match error.is_syntax() {
        true => {
            serde_json::from_slice(json).map(serde_json::from_value::<T>).ok().and_then(Result::err).unwrap_or(error)
        }
        false => error,
    };
    check_size(json).and_then(|()| contained(|| serde_json::from_slice(json).map_err(explain)))
}

thread_local! {
/// The node on which references are being decoded.
static NODE: RefCell<Option<Arc<Core>>> = const { RefCell::new(None) };
}

/// Runs a [`decode`] whose value may contain references to actors.
pub(super) fn on_node<T>(core: &Arc<Core>, decode: impl FnOnce() -> T) -> T {
    let outer = NODE.replace(Some(core.clone()));
    let decoded = decode();
    NODE.set(outer);
    decoded
}

pub(super) fn decoding_node() -> Option<Arc<Core>> {
    NODE.with_borrow(Clone::clone)
}

pub(super) fn check_size(json: &[u8]) -> Result<(), String> {
    match json.len() <= ACTOR_MESSAGE_BYTES_MAX {
        true => Ok(()),
        false => Err(format!("it has {} bytes of JSON; at most {ACTOR_MESSAGE_BYTES_MAX}", json.len())),
    }
}

/// Runs a user's serde code, which must not end the task of a whole stream.
fn contained<T>(work: impl FnOnce() -> serde_json::Result<T>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(panic) => Err(ActorError::of_panic(&*panic).text),
    }
}
