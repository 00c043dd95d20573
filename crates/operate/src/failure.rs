//! Why a procedure has failed.

use cairn_model::error::Fault;
use cairn_sdk::client::ClientError;

/// Why a command failed.
#[derive(Debug)]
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
    pub fn about(self, subject: impl std::fmt::Display) -> Self {
        match self {
            Self::Client(_) => self,
            Self::Usage(why) => Self::Usage(format!("{subject}: {why}")),
            Self::Fault(_) | Self::Refused(_) => Self::Refused(format!("{subject}: {self}")),
        }
    }

    /// Whether the cluster has not answered, or the wait for it was given up.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Client(ClientError::Unavailable(_) | ClientError::Unknown(_)))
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
