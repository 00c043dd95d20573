//! Translates the failures that arrive only as text into types.
//!
//! Released members and workers, stored rows and etcd's protocol have no code for these failures, so their texts are
//! frozen. A new failure gets a type or a field instead. Other programs, such as restic, also give only text.

use tonic::{Code, Status};

use crate::error::{AuthReject, Reject};
use crate::io::{CREDENTIAL_INVALID, TOKEN_NEEDED, TOKEN_WRONG, restic};
use crate::proto::v1::{Exit, Unplaceable};
use crate::rules::service::PORT_TAKEN;
use crate::rules::task::OUT_OF_MEMORY;
use crate::rules::{host_path, network};

/// How the refusal of a nearly full journal ends.
pub const NO_MORE_SIGNALS: &str = "it takes no more signals";
/// Part of the refusal of a namespace's quota on tasks.
pub const RAISE_QUOTA: &str = "Free some, or have root raise it";
/// The prefix of the error message when the leader is low on disk space.
pub const SHORT_OF_SPACE: &str = "not done: too little space is left";
/// Part of the refusal of a member that knows no leader.
pub const NO_LEADER: &str = "no leader is known";
/// Part of the refusal of a member that no quorum has confirmed.
pub const NO_MAJORITY: &str = "no majority";
/// A member refuses calls until a snapshot has replaced its state.
pub const STATE_DAMAGED: &str = "this member waits for a new state from the leader";
/// etcd's message for a timeout.
pub const TIMED_OUT: &str = "etcdserver: request timed out";
/// How the refusal of a job's role ends.
const ROLE_NOT_HELD: &str = "you do not hold this role";
/// Part of restic's message when the password opens no key of the repository.
const WRONG_PASSWORD: &str = "wrong password";

/// The cause of a failure whose code does not identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cluster requires a token, and the caller sent none.
    TokenNeeded,
    /// The cluster does not accept the caller's token.
    TokenRefused,
    /// The member has no leader, or no quorum has confirmed it.
    NoQuorum,
    /// A request to etcd's API timed out.
    TimedOut,
    /// The leader's free disk space is below its floor.
    ShortOfSpace,
    /// A run's journal has no room for a signal.
    JournalFull,
    /// A namespace's quota has no room for a task.
    QuotaFull,
    /// Another program on the worker has a port of the attempt.
    PortTaken,
    /// The attempt exceeded its memory limit.
    OutOfMemory,
    /// The caller may not give a role to a job or a task.
    RoleNotHeld,
    /// A worker does not allow a host path that the job mounts.
    HostPathNotAllowed,
    /// A worker cannot put containers into a private network.
    NoContainerNetwork,
    /// A repository of backups has another password.
    WrongPassword,
}

impl Cause {
    /// The cause in the message of a member's gRPC status.
    pub fn of_message(message: &str) -> Option<Self> {
        match message {
            TOKEN_NEEDED => Some(Self::TokenNeeded),
            TOKEN_WRONG | CREDENTIAL_INVALID => Some(Self::TokenRefused),
            TIMED_OUT => Some(Self::TimedOut),
            _ if message.starts_with(SHORT_OF_SPACE) => Some(Self::ShortOfSpace),
            _ => (message.contains(NO_LEADER) || message.contains(NO_MAJORITY)).then_some(Self::NoQuorum),
        }
    }

    /// The cause of a reject. `apply` depends on the result.
    pub fn of_reject(reject: &Reject) -> Option<Self> {
        match reject {
            Reject::Conflict(why) if why.ends_with(NO_MORE_SIGNALS) => Some(Self::JournalFull),
            Reject::Conflict(why) if why.starts_with("the namespace ") && why.contains(RAISE_QUOTA) => {
                Some(Self::QuotaFull)
            }
            _ => None,
        }
    }

    /// The cause in a worker's report of an exit. `apply` depends on the result.
    pub fn of_exit(exit: &Exit) -> Option<Self> {
        match exit.message.contains(PORT_TAKEN) {
            true => Some(Self::PortTaken),
            false => exit.message.starts_with(OUT_OF_MEMORY).then_some(Self::OutOfMemory),
        }
    }

    /// The cause in the text of a job's refusal, such as `PlanJobReply.refusal`.
    pub fn of_refusal(refusal: &str) -> Option<Self> {
        refusal.ends_with(ROLE_NOT_HELD).then_some(Self::RoleNotHeld)
    }

    /// What the workers lack for an instance. If the text names both, this is the host path.
    pub fn of_unplaceable(Unplaceable { why, .. }: &Unplaceable) -> Option<Self> {
        if why.contains(host_path::ACCESS) {
            return Some(Self::HostPathNotAllowed);
        }
        why.contains(network::container::FEATURE).then_some(Self::NoContainerNetwork)
    }

    /// The cause of a failure of restic that has no variant of its own.
    pub fn of_restic(error: &restic::Error) -> Option<Self> {
        matches!(error, restic::Error::Failed(words) if words.contains(WRONG_PASSWORD)).then_some(Self::WrongPassword)
    }
}

/// The reject behind an error of etcd's API, if it is one that a client's reads can get.
pub fn auth_reject(status: &Status) -> Option<AuthReject> {
    let is_it = |reject: &AuthReject| auth_status(*reject).message() == status.message();
    match status.code() {
        Code::PermissionDenied => Some(AuthReject::Denied),
        _ => [AuthReject::Denied, AuthReject::UserMissing, AuthReject::UserNotFound, AuthReject::RoleNotFound]
            .into_iter()
            .find(is_it),
    }
}

/// The status in the `cancel_reason` of a watch, which etcd formats as `rpc error: code = CODE desc = MESSAGE`.
pub fn cancel_status(reason: &str) -> Status {
    match reason.split_once(" desc = ") {
        Some((code, message)) if code.ends_with("Unauthenticated") => Status::unauthenticated(message),
        Some((_, message)) => Status::unknown(message),
        None => Status::unknown(reason),
    }
}

/// etcd's code and message for a reject.
pub fn auth_status(reject: AuthReject) -> Status {
    let (code, text) = match reject {
        AuthReject::UserMissing => (Code::InvalidArgument, "etcdserver: user name is empty"),
        AuthReject::TokenInvalid => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        AuthReject::Denied => (Code::PermissionDenied, "etcdserver: permission denied"),
        AuthReject::PasswordMissing => (Code::InvalidArgument, "etcdserver: password is empty"),
        AuthReject::RoleMissing => (Code::InvalidArgument, "etcdserver: role name is empty"),
        AuthReject::PermissionMissing => (Code::InvalidArgument, "etcdserver: permission not given"),
        AuthReject::RootUserMissing => (Code::FailedPrecondition, "etcdserver: root user does not exist"),
        AuthReject::RootRoleMissing => (Code::FailedPrecondition, "etcdserver: root user does not have root role"),
        AuthReject::RootPasswordMissing => (Code::FailedPrecondition, "etcdserver: root user has no password"),
        AuthReject::RootNeeded => (Code::InvalidArgument, "etcdserver: invalid auth management"),
        AuthReject::UserExists => (Code::FailedPrecondition, "etcdserver: user name already exists"),
        AuthReject::UserNotFound => (Code::FailedPrecondition, "etcdserver: user name not found"),
        AuthReject::RoleExists => (Code::FailedPrecondition, "etcdserver: role name already exists"),
        AuthReject::RoleNotFound => (Code::FailedPrecondition, "etcdserver: role name not found"),
        AuthReject::RoleNotGranted => (Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
        AuthReject::PermissionNotGranted => {
            (Code::FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
    };
    Status::new(code, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are written out, so that a change of a constant fails this test.
    #[test]
    fn the_texts_of_released_peers_are_understood() {
        for (message, cause) in [
            ("the token is not one of this cluster's", Some(Cause::TokenRefused)),
            ("not done: no leader is known; is a majority of the members up?", Some(Cause::NoQuorum)),
            ("not done: no majority confirmed the leader", Some(Cause::NoQuorum)),
            ("not done: too little space is left: on the leader", Some(Cause::ShortOfSpace)),
            ("etcdserver: request timed out", Some(Cause::TimedOut)),
            ("etcdserver: too many requests", None),
        ] {
            assert_eq!(Cause::of_message(message), cause, "{message}");
        }
        let full = Reject::Conflict("9 bytes; it takes no more signals".into());
        assert_eq!(Cause::of_reject(&full), Some(Cause::JournalFull));
        let exit = |message: &str| Cause::of_exit(&Exit { message: message.into(), ..Exit::default() });
        assert_eq!(exit("port 80 (http) is taken by another program on this worker"), Some(Cause::PortTaken));
        assert_eq!((exit("out of memory"), exit("")), (Some(Cause::OutOfMemory), None));
        let denied = cancel_status("rpc error: code = PermissionDenied desc = etcdserver: permission denied");
        assert_eq!(auth_reject(&denied), Some(AuthReject::Denied));
        assert_eq!(
            auth_reject(&Status::failed_precondition("etcdserver: role name not found")),
            Some(AuthReject::RoleNotFound)
        );
    }

    #[test]
    fn the_texts_about_jobs_and_repositories_are_understood() {
        assert_eq!(Cause::of_refusal("role: \"web\"; you do not hold this role"), Some(Cause::RoleNotHeld));
        assert_eq!(Cause::of_refusal(""), None);
        for (why, cause) in [
            ("1 lacks container-network", Some(Cause::NoContainerNetwork)),
            ("1 lacks container-network, access to /srv", Some(Cause::HostPathNotAllowed)),
            ("no matching worker is online", None),
        ] {
            assert_eq!(Cause::of_unplaceable(&Unplaceable { why: why.into(), ..Unplaceable::default() }), cause);
        }
        let failed = |words: &str| Cause::of_restic(&restic::Error::Failed(words.into()));
        assert_eq!(failed("wrong password or no key found"), Some(Cause::WrongPassword));
        assert_eq!(failed("Access Denied."), None);
    }
}
