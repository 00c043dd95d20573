//! The I/O traits, through which all access to the outside world goes. `src/os` implements them with Tokio, sockets,
//! files and threads; the simulator implements them in memory, with fault injection. Higher layers cannot tell which
//! they run on.
//!
//! [`Io`] bundles them. The caller builds one per node and passes it to constructors; there is no global.

mod access;
mod blobs;
mod clock;
mod disk;
mod doorbell;
mod launcher;
mod memory;
mod network;
mod overlay;
mod rng;
mod spawn;
mod volumes;

use std::sync::Arc;

pub use access::{
    AS_JSON, AS_JSON_OLDER, BEARER, ClientName, DASHBOARD, FORWARDED, HEALTH, LIVEZ, LOG_IN, LOG_IN_JSON, READYZ,
    Shown, TOKEN_NEEDED, TokenError, Tokens, USER_TOKEN, USER_TOKEN_JSON, VERSION, hear_out, is_grpc, refused,
};
pub(crate) use access::{
    CREDENTIAL_INVALID, CREDENTIAL_PREFIX, JOIN_TOKEN_PREFIX, STATUS, TOKEN_WRONG, as_member, bearer, credential,
    is_browser_at_root, presenting, user_token,
};
pub use blobs::Blobs;
pub use clock::{Clock, Elapsed};
pub use disk::{Backend, Disk, open_for_database};
pub(crate) use doorbell::Doorbell;
pub use launcher::{
    FirstRendering, Found, Launch, LaunchRequest, Launcher, LogPiece, NamedPort, Readiness, Rendered, SnapshotOrder,
};
pub(crate) use launcher::{lookup, port_variables, substitute, variable, vm_readiness};
pub(crate) use memory::MemoryDisk;
pub use network::{BoxError, Channel, ChannelError, Handler, Listener, Network, handler_of, routes_of};
pub use overlay::{LocalGuest, Overlay, Shortfall, Topology};
pub(crate) use rng::scale;
pub use rng::{Rng, RngStream};
pub use spawn::{BlockingLoop, Process, Spawn, TaskHandle, Wanted, Worker, own};
pub use volumes::{Position, Volumes};

#[cfg_attr(not(feature = "doc-internals"), doc(hidden))]
pub use crate::released::in_io::*;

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
    pub(crate) fn certificate_seconds(&self) -> Option<i64> {
        Some((self.network.certificate_expiry()?.0.cast_signed() - self.clock.wall().0.cast_signed()) / 1_000)
    }

    /// Whether this is a worker with a credential of its own.
    pub(crate) fn has_credential(&self) -> bool {
        self.network.tokens().is_some_and(|tokens| tokens.has_credential())
    }

    /// Creates a channel for identifying the node at this node's current or former address. Another worker may be
    /// there, so the channel does not send this worker's credential.
    pub(crate) fn connect_to_self(&self, address: &crate::ids::Address) -> Channel {
        let channel = self.network.connect(address);
        if self.has_credential() { presenting(channel, None) } else { channel }
    }

    /// Adds token authentication: outgoing calls carry the first token, and incoming calls may carry any of them.
    pub fn with_tokens(self, tokens: Tokens) -> Self {
        Self { network: access::guarded(self.network, self.clock.clone(), tokens), ..self }
    }
}
