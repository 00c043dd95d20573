//! Validates commands before they are proposed, and converts refusals to replies.

use bytes::Bytes;
use cairn_model::error::{AuthReject, KvReject, Reject};
use cairn_model::ids::{Seq, SessionId};
use cairn_model::proto::v1::{self, command, rejection, reply};
pub use cairn_model::rules::command::{check, check_kind, plain, reject};
use cairn_model::rules::task::cut;
use cairn_model::wire::Wire as _;

/// A validated command. A member proposes only these on behalf of callers.
#[derive(Clone, Debug)]
pub struct Checked {
    /// Boxed, because futures hold it, and are moved as a whole.
    command: Box<v1::Command>,
    encoded: Bytes,
}

impl Checked {
    /// Validates a command without reading the state.
    ///
    /// # Errors
    /// Names the part that is missing or out of bounds.
    pub fn new(command: v1::Command) -> Result<Self, Reject> {
        Self::of_boxed(Box::new(command))
    }

    /// Like [`Self::new`]. A command has over a kilobyte, so a future that holds one across an `await` boxes it first.
    ///
    /// # Errors
    /// See [`Self::new`].
    #[doc(hidden)]
    pub fn of_boxed(command: Box<v1::Command>) -> Result<Self, Reject> {
        check(&command)?;
        let encoded = command.encode_to_vec().into();
        Ok(Self { command, encoded })
    }

    /// Decodes and checks a command.
    ///
    /// # Errors
    /// The bytes cannot be decoded, or the command is invalid; see [`Self::new`].
    pub fn decode(encoded: Bytes) -> Result<Self, Reject> {
        let command = v1::Command::decode(encoded.clone())
            .map_err(|error| Reject::Invalid { field: "command".into(), why: error.to_string() })?;
        check(&command)?;
        Ok(Self { command: Box::new(command), encoded })
    }

    /// The command.
    pub fn command(&self) -> &v1::Command {
        &self.command
    }

    /// The requested operation.
    pub fn kind(&self) -> &command::Kind {
        self.command.kind.as_ref().expect("a checked command has a kind")
    }

    /// The command as it is encoded in the log.
    pub fn encoded(&self) -> Bytes {
        self.encoded.clone()
    }
}

/// Whether the command must be proposed again because its entry's read budget was used up.
pub fn is_put_off(reply: &v1::Reply) -> bool {
    matches!(refused(reply), Some(rejection::Kind::Keys(keys)) if keys.why() == rejection::keys::Why::EntryFull)
}

/// Why a command was refused, if it was.
pub fn refused(reply: &v1::Reply) -> Option<&rejection::Kind> {
    match &reply.kind {
        Some(reply::Kind::Rejection(rejection)) => rejection.kind.as_ref(),
        _ => None,
    }
}

/// Converts a reject to its protobuf form.
pub fn rejection(reject: &Reject) -> v1::Rejection {
    use rejection::Kind;
    let stale = |session: &SessionId, seq: &Seq, acknowledged: &Seq| rejection::Stale {
        session: session.0,
        seq: seq.0,
        acknowledged: acknowledged.0,
    };
    let kind = match reject {
        Reject::SessionExpired(session) => Kind::SessionExpired(session.0),
        Reject::Stale { session, seq, acknowledged } => Kind::Stale(stale(session, seq, acknowledged)),
        Reject::WindowFull { session, seq, acknowledged } => Kind::WindowFull(stale(session, seq, acknowledged)),
        Reject::LimitReached { what, limit } => Kind::Limit(rejection::Limit { what: what.clone(), limit: *limit }),
        Reject::AnswerNotKept(bytes) => Kind::AnswerNotKept(*bytes),
        Reject::Kv(reject) => Kind::Keys(keys_rejection(*reject)),
        Reject::Auth(reject) => Kind::Auth(auth_rejection(*reject).into()),
        Reject::NotFound(what) => Kind::NotFound(what.clone()),
        Reject::Conflict(what) => Kind::Conflict(what.clone()),
        Reject::Fenced(token) => Kind::Fenced(token.0),
        Reject::WorkerOffline(worker) => Kind::WorkerOffline(worker.0),
        Reject::Invalid { field, why } => Kind::Invalid(rejection::Invalid { field: field.clone(), why: why.clone() }),
    };
    v1::Rejection { kind: Some(kind), detail: None }
}

/// Cuts the text of a refusal to `bytes`, and drops a code whose fields are longer.
pub(crate) fn shorten_refusal(reply: &mut v1::Reply, bytes: usize) {
    let Some(reply::Kind::Rejection(v1::Rejection { kind: Some(kind), detail })) = &mut reply.kind else { return };
    detail.take_if(|detail| detail.fields.len() > bytes);
    if let Some(text) = refusal_text(kind) {
        text.truncate(cut(text, bytes).len());
    }
}

/// The free text of a refusal, if its kind has one.
pub(crate) fn refusal_text(kind: &mut rejection::Kind) -> Option<&mut String> {
    use rejection::{Invalid, Kind, Limit};
    match kind {
        Kind::NotFound(text)
        | Kind::Conflict(text)
        | Kind::Invalid(Invalid { why: text, .. })
        | Kind::Limit(Limit { what: text, .. }) => Some(text),
        _ => None,
    }
}

/// Wraps a reject in a reply.
pub fn refusal(reject: &Reject) -> v1::Reply {
    v1::Reply { kind: Some(reply::Kind::Rejection(rejection(reject))) }
}

fn auth_rejection(reject: AuthReject) -> rejection::Auth {
    use rejection::Auth;
    match reject {
        AuthReject::UserMissing => Auth::UserMissing,
        AuthReject::TokenInvalid => Auth::TokenInvalid,
        AuthReject::Denied => Auth::Denied,
        AuthReject::PasswordMissing => Auth::PasswordMissing,
        AuthReject::RoleMissing => Auth::RoleMissing,
        AuthReject::PermissionMissing => Auth::PermissionMissing,
        AuthReject::RootUserMissing => Auth::RootUserMissing,
        AuthReject::RootRoleMissing => Auth::RootRoleMissing,
        AuthReject::RootPasswordMissing => Auth::RootPasswordMissing,
        AuthReject::RootNeeded => Auth::RootNeeded,
        AuthReject::UserExists => Auth::UserExists,
        AuthReject::UserNotFound => Auth::UserNotFound,
        AuthReject::RoleExists => Auth::RoleExists,
        AuthReject::RoleNotFound => Auth::RoleNotFound,
        AuthReject::RoleNotGranted => Auth::RoleNotGranted,
        AuthReject::PermissionNotGranted => Auth::PermissionNotGranted,
    }
}

fn keys_rejection(reject: KvReject) -> rejection::Keys {
    use rejection::keys::Why;
    let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let (why, given, bound) = match reject {
        KvReject::KeyMissing => (Why::KeyMissing, 0, 0),
        KvReject::ValueGiven => (Why::ValueGiven, 0, 0),
        KvReject::LeaseGiven => (Why::LeaseGiven, 0, 0),
        KvReject::KeyNotFound => (Why::KeyNotFound, 0, 0),
        KvReject::LeaseNotFound(lease) => (Why::LeaseNotFound, lease.0, 0),
        KvReject::LeaseExists(lease) => (Why::LeaseExists, lease.0, 0),
        KvReject::TtlTooLarge(seconds) => (Why::TtlTooLarge, seconds, 0),
        KvReject::TooManyOperations(operations) => (Why::TooManyOperations, number(operations), 0),
        KvReject::TooDeep => (Why::TooDeep, 0, 0),
        KvReject::DuplicateKey => (Why::DuplicateKey, 0, 0),
        KvReject::InvalidSort => (Why::InvalidSort, 0, 0),
        KvReject::InvalidCompare => (Why::InvalidCompare, 0, 0),
        KvReject::TooLarge(bytes) => (Why::TooLarge, number(bytes), 0),
        KvReject::EntryFull => (Why::EntryFull, 0, 0),
        KvReject::ReadsTooMuch(bytes) => (Why::ReadsTooMuch, number(bytes), 0),
        KvReject::Compacted { asked, compacted } => (Why::Compacted, number(asked), number(compacted)),
        KvReject::Future { asked, newest } => (Why::Future, number(asked), number(newest)),
        KvReject::NoSpace => (Why::NoSpace, 0, 0),
        KvReject::Corrupt => (Why::Corrupt, 0, 0),
    };
    rejection::Keys { why: why.into(), given, bound }
}
