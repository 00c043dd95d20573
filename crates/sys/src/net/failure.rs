//! Classifies failed connections by the types of their errors.

use std::error::Error;
use std::io;

use cairn_model::io::ChannelError;
use tokio_rustls::rustls::{self, CertificateError, InvalidMessage};

/// A client without TLS has received something other than HTTP/2.
#[derive(Debug, thiserror::Error)]
#[error("the server at this address does not speak plain HTTP/2; if it is TLS, give --tls-ca")]
pub(super) struct NotPlain;

/// Why a connection failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionFailure {
    /// Nothing accepts TCP connections at the address.
    NoListener,
    /// The peer does not speak TLS.
    NotTls,
    /// The peer's certificate is from an authority that is not trusted.
    OtherAuthority,
    /// The peer does not speak plain HTTP/2. The error says what to do.
    NotPlain,
    /// The peer accepted the connection, which then broke.
    Broken,
}

impl ConnectionFailure {
    /// Finds the failure in an error or its sources.
    pub fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        use CertificateError::{BadSignature, UnknownIssuer};
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return match error.kind() {
                ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut => Some(Self::NoListener),
                // `source` would skip the wrapped error.
                _ => Self::of(error.get_ref()?),
            };
        }
        match (error.downcast_ref(), error.downcast_ref()) {
            (Some(ChannelError::Broken(_)), _) => Some(Self::Broken),
            (_, Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType))) => Some(Self::NotTls),
            (_, Some(rustls::Error::InvalidCertificate(BadSignature | UnknownIssuer))) => Some(Self::OtherAuthority),
            _ if error.is::<NotPlain>() => Some(Self::NotPlain),
            _ => Self::of(error.source()?),
        }
    }
}
