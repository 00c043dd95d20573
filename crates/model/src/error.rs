//! The two families of failure.
//!
//! A **reject** is a deterministic result of the state machine: every member computes the same one, it is cached with
//! the session, and a retry gets it again. A **fault** is local: this node's disk, its database, its invariants. During
//! apply a fault stops the node; it is never a result.
//!
//! The text of a reject that a workflow can receive must not change: apply writes it to the journal when a child run
//! cannot start, and workflow code sees it again on replay.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use crate::ids::{LeaseId, NodeId, Seq, SessionId, Token};
use crate::limits::{READ_BYTES_MAX, REQUEST_BYTES_MAX, TXN_ALL_MAX, TXN_DEPTH_MAX, TXN_OPERATIONS_MAX};
use crate::time::Monotonic;

/// Whether the program has no `tracing` subscriber, so that a warning there would be lost.
#[doc(hidden)]
pub fn lacks_subscriber() -> bool {
    tracing::dispatcher::get_default(|it| it.is::<tracing::subscriber::NoSubscriber>())
}

/// Rate-limits the logging of failures: each reason is logged when it is new, then once a minute while it lasts.
#[doc(hidden)]
#[derive(Default)]
pub struct Repeats(Mutex<Vec<(u64, Monotonic)>>);

impl Repeats {
    const PERIOD: Duration = Duration::from_secs(60);
    /// Distinct reasons logged in one period; further ones are dropped.
    const REASONS_MAX: usize = 16;

    pub const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Whether to log a failure. Digits are ignored when reasons are compared, because some contain an elapsed time.
    pub fn is_news(&self, reason: &str, now: Monotonic) -> bool {
        let reason = xxhash_rust::xxh3::xxh3_64(reason.replace(|letter: char| letter.is_ascii_digit(), "").as_bytes());
        let mut logged = self.0.lock().expect("no code panics while it holds the reasons");
        logged.retain(|(_, at)| now.since(*at) < Self::PERIOD);
        let is_news = logged.len() < Self::REASONS_MAX && logged.iter().all(|(known, _)| *known != reason);
        logged.extend(is_news.then_some((reason, now)));
        is_news
    }
}

/// Why the replicated state refused a command. The variants are part of the replicated format: see
/// `proto/cairn/v1/command.proto`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    /// The session was never opened, was closed, or has expired.
    #[error("session {0} does not exist or has expired; open a new one")]
    SessionExpired(SessionId),
    /// The cached reply was dropped, because the client had acknowledged it.
    #[error("request {seq} of session {session} is stale: the client had acknowledged up to {acknowledged}")]
    Stale {
        /// The session.
        session: SessionId,
        /// The sequence number of the request.
        seq: Seq,
        /// The highest sequence number that the client had acknowledged.
        acknowledged: Seq,
    },
    /// The request is too far ahead of the client's last acknowledgement.
    #[error(
        "request {seq} of session {session} is more than {} ahead of the acknowledged {acknowledged}",
        crate::limits::SESSION_WINDOW_MAX
    )]
    WindowFull {
        /// The session.
        session: SessionId,
        /// The sequence number of the request.
        seq: Seq,
        /// The highest sequence number that the client had acknowledged.
        acknowledged: Seq,
    },
    /// A named bound of the replicated state would be exceeded.
    #[error("{what} are limited to {limit}")]
    LimitReached {
        /// The limited resource, in the plural.
        what: String,
        /// The bound.
        limit: u64,
    },
    /// The command was applied, but its reply of this many bytes is too large to cache.
    #[error("it was done, and its answer of {0} bytes is too long to be kept")]
    AnswerNotKept(u64),
    /// A key-value request is invalid, or not possible in the current state.
    #[error("{0}")]
    Kv(#[from] KvReject),
    /// Authentication or authorization failed, or a change of users and roles is invalid.
    #[error("{0}")]
    Auth(#[from] AuthReject),
    /// The named object does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The command conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// The fencing token is not that of a live attempt, so the report is ignored.
    #[error("attempt {0} is not under way any more")]
    Fenced(Token),
    /// The worker's lease has expired, or the worker does not exist.
    #[error("worker {0} is offline, or there is none")]
    WorkerOffline(NodeId),
    /// A field of the command is invalid.
    #[error("{field}: {why}")]
    Invalid {
        /// The name of the field.
        field: String,
        /// What is wrong with it, with the value and the bound.
        why: String,
    },
}

/// Why a key-value request was refused. The rules are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvReject {
    /// The key is empty.
    #[error("no key is given; a key has at least one byte")]
    KeyMissing,
    /// A put has both a value and `ignore_value`.
    #[error("a value is given, and the key's own is to be kept: give one or ask for the other")]
    ValueGiven,
    /// A put has both a lease and `ignore_lease`.
    #[error("a lease is given, and the key's own is to be kept: give one or ask for the other")]
    LeaseGiven,
    /// A put with `ignore_value` or `ignore_lease` names a missing key, or an operation is empty.
    #[error("the key does not exist, so it has nothing that could be kept")]
    KeyNotFound,
    /// There is no such lease.
    #[error("lease {0} does not exist")]
    LeaseNotFound(LeaseId),
    /// A lease with this id already exists.
    #[error("lease {0} exists already")]
    LeaseExists(LeaseId),
    /// The requested TTL, in seconds, exceeds the limit.
    #[error("{0} s; a lease lasts at most {max} s", max = crate::limits::LEASE_TTL_MAX.as_secs())]
    TtlTooLarge(i64),
    /// The transaction has this many operations, which exceeds the limit.
    #[error(
        "{0} operations; a transaction has at most {TXN_OPERATIONS_MAX} on any way through it, and at most {TXN_ALL_MAX} \
             with comparisons and all branches, unless the member is started with --max-txn-ops"
    )]
    TooManyOperations(u64),
    /// Transactions are nested too deeply.
    #[error("a transaction in a transaction, and so on; at most {TXN_DEPTH_MAX} deep")]
    TooDeep,
    /// A key is changed twice at one revision.
    #[error("a transaction sets a key twice, or sets it and removes it")]
    DuplicateKey,
    /// The sort order or target is unknown to this version.
    #[error("the order, or what is to be ordered by, is none that this version knows")]
    InvalidSort,
    /// The comparison's result or target is unknown to this version.
    #[error("the comparison is none that this version knows")]
    InvalidCompare,
    /// The size of the request, in bytes, exceeds the limit.
    #[error("{0} bytes; a request has at most {REQUEST_BYTES_MAX}")]
    TooLarge(u64),
    /// A write request would read at least this many bytes, which exceeds the limit.
    #[error(
        "{0} bytes are to be read, or more; what changes keys reads at most {READ_BYTES_MAX}: ask for less at once"
    )]
    ReadsTooMuch(u64),
    /// Other commands in the log entry used up its read budget. The command was not applied and can be retried.
    #[error("not done, for others that were asked at the same time read too much: ask again")]
    EntryFull,
    /// The revision has been compacted.
    #[error("revision {asked} is compacted; what came before revision {compacted} is forgotten")]
    Compacted {
        /// The requested revision.
        asked: u64,
        /// The oldest revision that can be read.
        compacted: u64,
    },
    /// The NOSPACE alarm is active.
    #[error(
        "keys and their history take more than they may; compact, delete what is not needed, and disarm the alarm: \
             cairn alarm disarm"
    )]
    NoSpace,
    /// The CORRUPT alarm is active.
    #[error("members differ, as an alarm says; see to that, and disarm it: cairn alarm disarm")]
    Corrupt,
    /// The revision is newer than the store's.
    #[error("revision {asked} is not there yet; the newest is {newest}")]
    Future {
        /// The requested revision.
        asked: u64,
        /// The newest revision.
        newest: u64,
    },
}

/// Why access, or a change of users and roles, was refused. The rules are etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthReject {
    /// The client has not logged in, or the user name is empty.
    #[error("no user is named, and nobody has logged in")]
    UserMissing,
    /// The password has changed since the login, or the user was deleted.
    #[error("the login token is no longer valid: log in again")]
    TokenInvalid,
    /// The user lacks the permission.
    #[error("the user may not do that")]
    Denied,
    /// The password is empty, and the request does not ask for a user without one.
    #[error("no password is given")]
    PasswordMissing,
    /// The role name is empty.
    #[error("no role is named")]
    RoleMissing,
    /// The permission names no keys.
    #[error("no keys are given")]
    PermissionMissing,
    /// Enabling authentication requires the user root, so that the cluster keeps an administrator.
    #[error("there is no user root, which authentication requires: add it first")]
    RootUserMissing,
    /// Enabling authentication requires that the user root has the role root.
    #[error("the user root does not have the role root: grant it first")]
    RootRoleMissing,
    /// Enabling authentication requires that the user root can log in.
    #[error("the user root has no password and could not log in: set one first")]
    RootPasswordMissing,
    /// The change would leave the cluster without an administrator while authentication is enabled.
    #[error("the user root and its role root are required while authentication is enabled")]
    RootNeeded,
    /// The user already exists.
    #[error("the user already exists")]
    UserExists,
    /// There is no such user.
    #[error("there is no such user")]
    UserNotFound,
    /// The role already exists.
    #[error("the role already exists")]
    RoleExists,
    /// There is no such role.
    #[error("there is no such role")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("the user does not have that role")]
    RoleNotGranted,
    /// The role has no permission for exactly this range.
    #[error("the role has no permission for exactly this range of keys")]
    PermissionNotGranted,
}

/// A local failure of this node. The message names the thing and the value.
#[derive(Debug)]
pub struct Fault {
    what: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
    is_corruption: bool,
}

impl Fault {
    /// A fault without an underlying cause.
    pub fn new(what: impl Into<String>) -> Self {
        Self { what: what.into(), source: None, is_corruption: false }
    }

    /// A fault caused by `source`.
    pub fn because(what: impl Into<String>, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        let source = source.into();
        let is_corruption = source.downcast_ref().is_some_and(Self::is_corruption);
        Self { what: what.into(), source: Some(source), is_corruption }
    }

    /// A fault that says that a state file or the log has wrong bytes. Unlike other faults it need not stop the member,
    /// because a peer can replace what is lost.
    #[doc(hidden)]
    pub fn corruption(what: impl Into<String>) -> Self {
        Self { what: what.into(), source: None, is_corruption: true }
    }

    /// Whether this fault, or its cause, is a [corruption](Self::corruption).
    #[doc(hidden)]
    pub fn is_corruption(&self) -> bool {
        self.is_corruption
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.what.fmt(f)?;
        match &self.source {
            Some(source) => write!(f, ": {source}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Fault {}

/// Adds the failed operation to an underlying error.
pub trait Context<T> {
    /// Wraps the error in a [`Fault`] that names the operation.
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Fault>;
}

impl<T, E: Into<Box<dyn std::error::Error + Send + Sync>>> Context<T> for Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, Fault> {
        self.map_err(|error| Fault::because(what(), error))
    }
}

/// Why data from another member was not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The data is invalid; the local state is unchanged.
    #[error("{0}")]
    Invalid(String),
    /// This node failed, and must stop.
    #[error("{0}")]
    Fault(#[from] Fault),
}

/// The `tracing` target of log lines that are not warnings but are shown at the default level.
#[doc(hidden)]
pub const NOTICE: &str = "cairn::notice";
