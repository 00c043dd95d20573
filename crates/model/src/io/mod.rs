//! The I/O traits, through which all access to the outside world goes. `cairn-sys` and `cairn-drivers` implement them
//! with Tokio, sockets, files and threads; the simulator implements them in memory, with fault injection. Higher layers
//! cannot tell which they run on.
//!
//! [`Io`] bundles them. The caller builds one per node and passes it to constructors; there is no global.

mod access;
#[cfg(feature = "node")]
mod backend;
mod blobs;
#[doc(hidden)]
pub mod certificates;
mod clock;
mod disk;
mod doorbell;
#[doc(hidden)]
pub mod issuer;
mod launcher;
#[cfg(feature = "node")]
mod memory;
mod network;
mod no_disk;
mod overlay;
#[doc(hidden)]
pub mod paths;
#[doc(hidden)]
pub mod restic;
mod rng;
mod sealing;
mod spawn;
mod volumes;

use std::sync::Arc;

pub use self::access::{
    AS_JSON, AS_JSON_OLDER, BEARER, ClientName, DASHBOARD, FORWARDED, HEALTH, LIVEZ, LOG_IN, LOG_IN_JSON, READYZ,
    Shown, TOKEN_NEEDED, TokenError, Tokens, USER_TOKEN, USER_TOKEN_JSON, VERSION, hear_out, is_grpc, refused,
};
#[doc(hidden)]
pub use self::access::{
    CREDENTIAL_INVALID, CREDENTIAL_PREFIX, JOIN_TOKEN_PREFIX, STATUS, TOKEN_WRONG, as_member, bearer, credential,
    is_browser_at_root, presenting, user_token,
};
#[cfg(feature = "node")]
pub use self::backend::{Backend, open_for_database, unreadable};
pub use self::blobs::Blobs;
#[doc(hidden)]
pub use self::blobs::NeededBlobs;
// The name in earlier releases.
#[doc(hidden)]
pub use self::blobs::Blobs as Files;
pub use self::clock::{Clock, Elapsed};
pub use self::disk::Disk;
#[doc(hidden)]
pub use self::doorbell::Doorbell;
pub use self::launcher::{
    FirstRendering, Found, Launch, LaunchRequest, Launcher, LogPiece, NamedPort, Readiness, Rendered, SnapshotOrder,
};
#[doc(hidden)]
pub use self::launcher::{lookup, port_variables, split_placeholder, substitute, variable, vm_readiness};
#[cfg(feature = "node")]
#[doc(hidden)]
pub use self::memory::MemoryDisk;
pub use self::network::{BoxError, Channel, ChannelError, Handler, Listener, Network, handler_of, routes_of};
#[doc(hidden)]
pub use self::no_disk::NoDisk;
pub use self::overlay::{LocalGuest, Overlay, PublishedPort, Shortfall, Topology};
#[doc(hidden)]
pub use self::rng::scale;
pub use self::rng::{Rng, RngStream};
pub use self::sealing::SealingKeys;
pub use self::spawn::{BlockingLoop, Process, Spawn, TaskHandle, Wanted, Worker, own};
pub use self::volumes::{Position, Volumes};

/// An open file. Only a node opens files, so a program on `cairn-sdk` alone has none.
#[cfg(not(feature = "node"))]
#[derive(Debug)]
#[non_exhaustive]
pub struct Backend;

/// A node's implementations of the I/O traits.
#[derive(Clone)]
pub struct Io {
    /// The node's own clock.
    pub clock: Arc<dyn Clock>,
    /// Sockets.
    pub network: Arc<dyn Network>,
    /// The node's data directory.
    pub disk: Arc<dyn Disk>,
    /// Launches task attempts; `None` if the node cannot run tasks.
    pub launcher: Option<Arc<dyn Launcher>>,
    /// Tasks and threads.
    pub spawn: Arc<dyn Spawn>,
    /// Randomness.
    pub rng: Rng,
}

impl Io {
    /// Seconds until this node's certificate expires; negative once it has.
    #[doc(hidden)]
    pub fn certificate_seconds(&self) -> Option<i64> {
        Some((self.network.certificate_expiry()?.0.cast_signed() - self.clock.wall().0.cast_signed()) / 1_000)
    }

    /// Whether this is a worker with a credential of its own.
    #[doc(hidden)]
    pub fn has_credential(&self) -> bool {
        self.network.tokens().is_some_and(|tokens| tokens.has_credential())
    }

    /// Creates a channel for identifying the node at this node's current or former address. Another worker may be
    /// there, so the channel does not send this worker's credential.
    #[doc(hidden)]
    pub fn connect_to_self(&self, address: &crate::ids::Address) -> Channel {
        let channel = self.network.connect(address);
        if self.has_credential() { presenting(channel, None) } else { channel }
    }

    /// Adds token authentication: outgoing calls carry the first token, and incoming calls may carry any of them.
    pub fn with_tokens(self, tokens: Tokens) -> Self {
        Self { network: access::guarded(self.network, self.clock.clone(), tokens), ..self }
    }
}
