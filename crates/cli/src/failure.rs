//! Why a command failed, what it prints then, and its exit status.

use cairn_model::error::{AuthReject, Fault, Reject};
use cairn_model::error_text::Cause;
use cairn_sdk::client::ClientError;

use crate::connection;

/// Why a command failed.
pub enum Failure {
    /// A local operation failed, such as writing a file.
    Fault(Fault),
    /// A request to the cluster failed.
    Client(ClientError),
    /// The object was not found, or the operation was refused.
    Refused(String),
    /// The command line is invalid; no request was sent.
    Usage(String),
}

impl Failure {
    /// Begins the message with what it is about, unless it is the cluster's.
    pub(crate) fn about(self, subject: impl std::fmt::Display) -> Self {
        match self {
            Self::Client(_) => self,
            Self::Usage(why) => Self::Usage(format!("{subject}: {why}")),
            Self::Fault(_) | Self::Refused(_) => Self::Refused(format!("{subject}: {self}")),
        }
    }

    /// The failure for an invalid command line, with `why` as its message.
    pub fn usage(why: impl ToString) -> Self {
        Self::Usage(why.to_string())
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fault(fault) => fault.fmt(f),
            Self::Client(error) => error.fmt(f),
            Self::Refused(what) | Self::Usage(what) => what.fmt(f),
        }
    }
}

impl Failure {
    /// Prints the error to standard error and returns the exit status. `needs` is appended to a permission error.
    pub fn report(&self, needs: &str) -> i32 {
        match self {
            Self::Fault(_) | Self::Refused(_) => tell!("error: {self}"),
            Self::Usage(_) => {
                tell!("error: {self}");
                return 2;
            }
            Self::Client(error @ ClientError::Unavailable(_)) => {
                tell!("error: {error}");
                if let Some(advice) = connection::advice() {
                    tell!("{advice}");
                }
                return client_status(error);
            }
            Self::Client(error) => {
                tell!("error: {error}");
                match error {
                    ClientError::Rejected(Reject::Auth(AuthReject::UserMissing)) => tell!("Log in: --user NAME"),
                    ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => tell!("{needs}"),
                    error if error.cause() == Some(Cause::TokenNeeded) => {
                        tell!(
                            "If the cluster has users, you can log in instead: --user NAME. That works only after: cairn auth enable"
                        );
                    }
                    _ => {}
                }
                return client_status(error);
            }
        }
        1
    }
}

/// The exit status for a client's error.
pub fn client_status(error: &ClientError) -> i32 {
    match error {
        ClientError::Unavailable(_) => 3,
        ClientError::Unknown(_) => 4,
        ClientError::Rejected(_) | ClientError::RevisionMismatch { .. } | ClientError::Invalid(_) => 1,
    }
}
