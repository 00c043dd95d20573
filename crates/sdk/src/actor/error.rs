//! Why a call failed, why a handler failed, and why an actor exited.

use std::any::Any;
use std::fmt;

use cairn_model::error::{AuthReject, KvReject, Reject};
use cairn_model::limits::ACTOR_REASON_BYTES_MAX;
use cairn_model::proto::v1::{ActorExit, ActorFailure, actor_exit, actor_failure};

use crate::client::ClientError;

/// Why a call did not succeed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    kind: ErrorKind,
    text: String,
    lacks_permission: bool,
}

/// The class of an [`Error`]. Up to `Unavailable`, the call had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No such actor, node, kind, group member or application.
    NotFound,
    /// A bad name or setting, a message of the wrong type or size, or an ask to oneself.
    Invalid,
    /// A mailbox has no room, an actor is too busy to answer in time, or another bound is reached.
    Full,
    /// The name is in use.
    Taken,
    /// A permission is missing.
    Denied,
    /// The actor has stopped, or it or the cluster was not reached in time.
    Unavailable,
    /// The outcome is unknown: the handler may have run, or may still run.
    Unknown,
    /// The handler returned [`ActorError::refuse`], and the actor keeps running.
    Refused,
    /// A handler or a start failed, or a reply could not be transferred.
    Failed,
}

impl Error {
    #[doc(hidden)]
    pub fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self { kind, text: cut(text.into(), 2 * ACTOR_REASON_BYTES_MAX), lacks_permission: false }
    }

    #[doc(hidden)]
    pub fn invalid(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, text)
    }

    pub(super) fn unavailable(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, text)
    }

    #[doc(hidden)]
    pub fn unknown(text: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unknown, format!("the outcome is unknown: {text}"))
    }

    /// Whether a permission is missing, as opposed to the token being invalid.
    pub(super) fn lacks_permission(&self) -> bool {
        self.lacks_permission
    }

    /// Marks the error as "not delivered": no handler has seen the message.
    #[doc(hidden)]
    pub fn undelivered(self) -> Self {
        let kind = if self.may_have_run() { ErrorKind::Unavailable } else { self.kind };
        Self::new(kind, format!("not delivered: {self}"))
    }

    /// Its class.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// False if the message was certainly not delivered, so that sending it again cannot duplicate it.
    pub fn may_have_run(&self) -> bool {
        matches!(self.kind, ErrorKind::Unknown | ErrorKind::Refused | ErrorKind::Failed)
    }
}

// `main` prints its error this way, and the text may have several lines.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.text)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let kind = match &error {
            ClientError::Rejected(Reject::Auth(_)) => ErrorKind::Denied,
            error if error.is_token_refused() => ErrorKind::Denied,
            ClientError::Rejected(Reject::NotFound(_)) => ErrorKind::NotFound,
            ClientError::Rejected(Reject::LimitReached { .. } | Reject::Kv(KvReject::NoSpace)) => ErrorKind::Full,
            ClientError::Rejected(Reject::Invalid { .. }) | ClientError::Invalid(_) => ErrorKind::Invalid,
            ClientError::Rejected(_) | ClientError::RevisionMismatch { .. } | ClientError::Unavailable(_) => {
                ErrorKind::Unavailable
            }
            ClientError::Unknown(_) => ErrorKind::Unknown,
        };
        let lacks_permission = error == ClientError::Rejected(AuthReject::Denied.into());
        Self { lacks_permission, ..Self::new(kind, error.to_string()) }
    }
}

const KINDS: [(ErrorKind, actor_failure::Kind); 9] = [
    (ErrorKind::NotFound, actor_failure::Kind::NotFound),
    (ErrorKind::Invalid, actor_failure::Kind::Invalid),
    (ErrorKind::Full, actor_failure::Kind::Full),
    (ErrorKind::Taken, actor_failure::Kind::Taken),
    (ErrorKind::Denied, actor_failure::Kind::Denied),
    (ErrorKind::Unavailable, actor_failure::Kind::Unavailable),
    (ErrorKind::Unknown, actor_failure::Kind::Unknown),
    (ErrorKind::Refused, actor_failure::Kind::Refused),
    (ErrorKind::Failed, actor_failure::Kind::Failed),
];

impl From<ActorFailure> for Error {
    fn from(failure: ActorFailure) -> Self {
        let known = KINDS.into_iter().find(|(_, wire)| *wire == failure.kind());
        Self::new(known.map_or(ErrorKind::Unknown, |(kind, _)| kind), failure.text)
    }
}

impl From<Error> for ActorFailure {
    fn from(error: Error) -> Self {
        let known = KINDS.into_iter().find(|(kind, _)| *kind == error.kind);
        Self { kind: known.map_or(0, |(_, wire)| wire.into()), text: error.text }
    }
}

/// A handler's failure. `?` converts any type that implements [`std::error::Error`]; for others, see [`OrFail`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActorError {
    pub(super) text: String,
    pub(super) is_refusal: bool,
}

impl ActorError {
    /// A failure that ends the actor.
    pub fn new(why: impl fmt::Display) -> Self {
        Self { text: cut(why.to_string(), ACTOR_REASON_BYTES_MAX), is_refusal: false }
    }

    /// A failure of one message: its sender gets [`ErrorKind::Refused`], and the actor keeps running.
    pub fn refuse(why: impl fmt::Display) -> Self {
        Self { is_refusal: true, ..Self::new(why) }
    }

    pub(super) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Self::new(format_args!("panicked: {}", text.unwrap_or("without a message")))
    }
}

impl<E: std::error::Error> From<E> for ActorError {
    fn from(error: E) -> Self {
        Self::new(error)
    }
}

/// Converts the errors that `?` alone does not, such as `Box<dyn Error>`, `anyhow::Error` and strings.
pub trait OrFail<T> {
    /// Turns an error into a failure that ends the actor.
    ///
    /// # Errors
    /// [`ActorError::new`] with the error's text.
    fn or_fail(self) -> Result<T, ActorError>;

    /// Turns an error into the refusal of one message.
    ///
    /// # Errors
    /// [`ActorError::refuse`] with the error's text.
    fn or_refuse(self) -> Result<T, ActorError>;
}

impl<T, E: fmt::Display> OrFail<T> for Result<T, E> {
    fn or_fail(self) -> Result<T, ActorError> {
        self.map_err(|error| ActorError::new(format_args!("{error:#}")))
    }

    fn or_refuse(self) -> Result<T, ActorError> {
        self.or_fail().map_err(ActorError::refuse)
    }
}

impl fmt::Display for ActorError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Why an actor exited.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Exit {
    /// It stopped itself, [`ActorRef::stop`](super::ActorRef::stop) stopped it, or it was idle.
    Normal,
    /// Its supervisor or its node stopped it.
    Shutdown,
    /// It was killed, or did not stop in time.
    Killed,
    /// A handler failed or panicked, or a linked actor did.
    Failed(String),
    /// There was no such actor when the monitor or link was made.
    NoActor,
    /// The lease of its node, or of the observer's, has ended.
    NodeLost,
}

impl Exit {
    pub(super) fn failed(why: impl fmt::Display) -> Self {
        Self::Failed(ActorError::new(why).text)
    }

    pub(super) fn encode(&self) -> ActorExit {
        let (kind, text) = match self {
            Self::Normal => (actor_exit::Kind::Normal, ""),
            Self::Shutdown => (actor_exit::Kind::Shutdown, ""),
            Self::Killed => (actor_exit::Kind::Killed, ""),
            Self::Failed(text) => (actor_exit::Kind::Failed, &**text),
            Self::NoActor => (actor_exit::Kind::NoActor, ""),
            Self::NodeLost => (actor_exit::Kind::NodeLost, ""),
        };
        ActorExit { kind: kind.into(), text: text.into() }
    }

    pub(super) fn decode(exit: ActorExit) -> Self {
        match exit.kind() {
            actor_exit::Kind::Normal => Self::Normal,
            actor_exit::Kind::Shutdown => Self::Shutdown,
            actor_exit::Kind::Killed => Self::Killed,
            actor_exit::Kind::Failed => Self::failed(exit.text),
            actor_exit::Kind::NoActor => Self::NoActor,
            actor_exit::Kind::NodeLost => Self::NodeLost,
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Normal => f.write_str("stopped"),
            Self::Shutdown => f.write_str("shut down"),
            Self::Killed => f.write_str("killed"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::NoActor => f.write_str("no such actor"),
            Self::NodeLost => f.write_str("node lost"),
        }
    }
}

/// The exit of a monitored or linked actor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Down {
    /// The address that was monitored or linked.
    pub address: String,
    /// Why it exited.
    pub exit: Exit,
    /// The monitor that fired; `None` for a link, and for [`System::monitor`](super::System::monitor).
    pub monitor: Option<Monitor>,
}

fn cut(mut text: String, most: usize) -> String {
    text.truncate(text.floor_char_boundary(most));
    text
}

/// Identifies a monitor of one actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Monitor(pub(super) u64);
