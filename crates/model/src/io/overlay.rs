//! The devices and the firewall that connect a worker's VMs and containers to their private networks.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use crate::ids::NetworkId;
use crate::proto::v1::{Interface, NetworkPeers};

/// What a worker's machine is to have. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Topology {
    /// The worker's advertised host.
    pub host: String,
    /// The worker's own guests.
    pub guests: Vec<LocalGuest>,
    /// The other nodes. Peers may be listed for a network that has no guest here.
    pub others: NetworkPeers,
}

impl Topology {
    #[doc(hidden)]
    pub fn new(host: String, guests: Vec<LocalGuest>, others: NetworkPeers) -> Self {
        Self { host, guests, others }
    }
}

/// A guest that runs on this worker, or is about to.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct LocalGuest {
    /// Its network and its address.
    pub interface: Interface,
    /// Pairs of a worker's port and the guest's port behind it.
    pub forwards: Vec<(u16, u16)>,
    /// It is a container, and has `ports` instead of `forwards`.
    pub is_container: bool,
    /// The worker's ports whose new connections it takes, each with its own port. Guests with the same one take turns.
    pub ports: Vec<(PublishedPort, u16)>,
}

/// A port of a worker that leads to containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct PublishedPort {
    /// Its number on the worker.
    pub number: u16,
    /// Otherwise it is TCP.
    pub is_udp: bool,
    /// The unspecified address stands for all of the worker's.
    pub address: Ipv4Addr,
}

impl PublishedPort {
    #[doc(hidden)]
    pub fn new(number: u16, is_udp: bool, address: Ipv4Addr) -> Self {
        Self { number, is_udp, address }
    }
}

impl LocalGuest {
    #[doc(hidden)]
    pub fn new(interface: Interface, forwards: Vec<(u16, u16)>) -> Self {
        Self { interface, forwards, is_container: false, ports: Vec::new() }
    }

    #[doc(hidden)]
    pub fn container(interface: Interface, ports: Vec<(PublishedPort, u16)>) -> Self {
        Self { interface, forwards: Vec::new(), is_container: true, ports }
    }
}

/// What a reconciliation could not do.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Shortfall {
    /// The networks that could not be set up, each with the cause.
    pub failed: BTreeMap<NetworkId, String>,
    /// The advertised addresses of peers that no tunnel leads to, each with the cause.
    pub unreached: BTreeMap<String, String>,
}

impl Shortfall {
    #[doc(hidden)]
    pub fn new(failed: BTreeMap<NetworkId, String>, unreached: BTreeMap<String, String>) -> Self {
        Self { failed, unreached }
    }
}

/// One machine's part of all private networks. It outlives the node, as VMs do, and is gone after a reboot.
pub trait Overlay: Send + Sync + 'static {
    /// Creates, repairs and removes whatever differs from `topology`, without disturbing the rest. It blocks, so only a
    /// dedicated thread calls it.
    ///
    /// # Errors
    /// An I/O error that may concern all networks. Any part of the work may be done.
    fn reconcile(&self, topology: &Topology) -> io::Result<Shortfall>;
}
