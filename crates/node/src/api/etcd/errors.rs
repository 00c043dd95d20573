//! Errors with etcd's status codes and messages. Its clients match on both.

use cairn_model::error::{KvReject, Reject};
use cairn_model::error_text::{Cause, TIMED_OUT, auth_status};
use tonic::{Code, Status};

/// Converts a reject into etcd's error.
pub fn rejected(reject: &Reject) -> Status {
    let reject = match reject {
        Reject::Kv(reject) => reject,
        Reject::Auth(reject) => return auth_status(*reject),
        other => return Status::invalid_argument(format!("etcdserver: {other}")),
    };
    let (code, text) = match reject {
        KvReject::KeyMissing => (Code::InvalidArgument, "etcdserver: key is not provided"),
        KvReject::ValueGiven => (Code::InvalidArgument, "etcdserver: value is provided"),
        KvReject::LeaseGiven => (Code::InvalidArgument, "etcdserver: lease is provided"),
        KvReject::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        KvReject::LeaseNotFound(_) => (Code::NotFound, "etcdserver: requested lease not found"),
        KvReject::LeaseExists(_) => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        KvReject::TtlTooLarge(_) => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        KvReject::TooManyOperations(_) | KvReject::TooDeep => {
            (Code::InvalidArgument, "etcdserver: too many operations in txn request")
        }
        KvReject::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        KvReject::InvalidSort => (Code::InvalidArgument, "etcdserver: invalid sort option"),
        KvReject::InvalidCompare => (Code::InvalidArgument, "etcdserver: invalid comparison"),
        KvReject::TooLarge(_) => (Code::InvalidArgument, "etcdserver: request is too large"),
        KvReject::EntryFull => (Code::Aborted, "etcdserver: others of the entry have read too much"),
        KvReject::ReadsTooMuch(_) => (Code::ResourceExhausted, "etcdserver: request reads too much"),
        KvReject::Compacted { .. } => (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
        KvReject::NoSpace => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        KvReject::Corrupt => (Code::DataLoss, "etcdserver: corrupt cluster"),
        KvReject::Future { .. } => (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
    };
    Status::new(code, text)
}

/// The error for a request that requires a leader while there is none.
pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// The error for a request that timed out.
pub fn too_late() -> Status {
    Status::unavailable(TIMED_OUT)
}

/// The error for a waiting call when the member stops.
pub fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

/// Converts a request's failure into etcd's error. Clients decide from the message whether a retry is safe.
pub fn failed(status: Status) -> Status {
    let said = match status.code() {
        // There is no leader, or it has just changed: the request had no effect.
        Code::Unavailable => no_leader(),
        // The outcome is unknown.
        Code::Aborted | Code::DeadlineExceeded => too_late(),
        Code::ResourceExhausted if Cause::of_message(status.message()) == Some(Cause::ShortOfSpace) => {
            rejected(&Reject::Kv(KvReject::NoSpace))
        }
        Code::ResourceExhausted => Status::resource_exhausted("etcdserver: too many requests"),
        _ => return status,
    };
    tracing::debug!(why = status.message(), "an etcd request failed");
    said
}

/// Converts a read's failure into etcd's error. As in etcd, a read that no quorum confirmed is reported as a timeout.
pub fn unread(status: Status) -> Status {
    match status.code() {
        Code::Unavailable => too_late(),
        _ => failed(status),
    }
}
