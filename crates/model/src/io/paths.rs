//! The network paths that a worker's tasks depend on, and the ports that it forwards to other workers.

use ipnet::Ipv4Net;

use crate::proto::v1::{Backend, ForwardedPort, PathFault};

/// What is to be probed. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Dependencies {
    /// The node's advertised address, if an instance is published under its host.
    pub address: Option<String>,
    /// The private networks in which the worker has guests.
    pub ranges: Vec<Ipv4Net>,
    /// The nodes to which those networks have tunnels.
    pub tunnels: Vec<Backend>,
    /// The instances on other workers that this one sends connections to.
    pub backends: Vec<Backend>,
    /// The ports on which its proxy serves other machines.
    pub public_ports: Vec<u16>,
    /// Whether it forwards ports.
    pub has_forwards: bool,
}

/// A machine's network. Both methods block, so only a dedicated thread calls them.
pub trait Paths: Send + Sync + 'static {
    /// Returns the paths that do not work at this moment.
    fn probe(&self, dependencies: &Dependencies) -> Vec<PathFault>;

    /// Forwards these ports and no others, also after the node has ended. Returns those that it cannot forward.
    fn forward(&self, ports: &[ForwardedPort]) -> Vec<PathFault>;
}
