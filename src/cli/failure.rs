//! Why a command failed, what it prints then, and its exit status.

use crate::client::ClientError;
use crate::error::{AuthReject, Fault, Reject};
use crate::io::TOKEN_NEEDED;

/// Why a command failed.
pub enum Failure {
    Fault(Fault),
    Client(ClientError),
    /// The object was not found, or the operation was refused.
    Refused(String),
    /// The command line is invalid; no request was sent.
    Usage(String),
}

impl Failure {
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
                if let Some(hint) = hint(&error.to_string()) {
                    tell!("{hint}");
                }
                return client_status(error);
            }
            Self::Client(error) => {
                tell!("error: {error}");
                match error {
                    ClientError::Rejected(Reject::Auth(AuthReject::UserMissing)) => tell!("Log in: --user NAME"),
                    ClientError::Rejected(Reject::Auth(AuthReject::Denied)) => tell!("{needs}"),
                    ClientError::Invalid(why) if why.contains(TOKEN_NEEDED) => {
                        tell!("If the cluster has users, you can log in instead: --user NAME");
                    }
                    _ => {}
                }
                return client_status(error);
            }
        }
        1
    }
}

/// Suggests a remedy when no member could be reached. It matches the transport error's text, because there is no error
/// code.
pub(super) fn hint(text: &str) -> Option<&'static str> {
    const OTHER_AUTHORITY: &str = "The endpoint's certificate is not from the authority in --tls-ca";
    let hints = [
        (
            "log in: request timed out",
            "A login needs a majority of the voters. With --token-file instead of --user, `cairn cluster status` shows which are missing",
        ),
        ("tcp connect error", "Is a node running there? Start one with: cairn dev"),
        ("InvalidContentType", "The endpoint does not use TLS: leave out --tls-ca"),
        ("BadSignature", OTHER_AUTHORITY),
        ("UnknownIssuer", OTHER_AUTHORITY),
        ("transport error", "The endpoint accepts connections. If it uses TLS, give --tls-ca"),
    ];
    // This text comes from a reachable member, which reports that another one is down.
    let answers = text.contains("which cannot be reached");
    if ["no leader is known", "no majority"].iter().any(|sign| text.contains(sign)) {
        return Some("See which members are missing, and what to do: cairn cluster status");
    }
    hints.into_iter().find(|(sign, _)| !answers && text.contains(sign)).map(|(_, hint)| hint)
}

/// The exit status for a client's error.
pub fn client_status(error: &ClientError) -> i32 {
    match error {
        ClientError::Unavailable(_) => 3,
        ClientError::Unknown(_) => 4,
        ClientError::Rejected(_) | ClientError::RevisionMismatch { .. } | ClientError::Invalid(_) => 1,
    }
}
