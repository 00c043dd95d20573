//! The settings of an embedded node.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_node::{NodeBuilder, Origin};
use cairn_sdk::error::{Context as _, Fault};
use cairn_sdk::executor::CommandExecutor;
use cairn_sdk::ids::Address;
use cairn_sdk::io::{Io, Tokens};
use cairn_sys::Tls;
use cairn_sys::disk::DataDir;

use crate::handle::EmbeddedNode;

type Setting = Box<dyn FnOnce(NodeBuilder) -> NodeBuilder + Send>;

/// Builds an [`EmbeddedNode`].
#[must_use = "it starts no node before `start`"]
pub struct EmbeddedBuilder {
    dir: PathBuf,
    listen: Address,
    peers: Vec<Address>,
    tls: Option<Tls>,
    token: Option<String>,
    is_insecure: bool,
    settings: Vec<Setting>,
}

impl EmbeddedBuilder {
    pub(crate) fn new(dir: PathBuf, listen: Address) -> Self {
        Self { dir, listen, peers: Vec::new(), tls: None, token: None, is_insecure: false, settings: Vec::new() }
    }

    /// Lists the addresses of all nodes, with this one. Give each the same list at every start; see
    /// [`NodeBuilder::peers`]. Without a list, an empty data directory becomes a cluster of its own.
    pub fn peers(mut self, peers: impl IntoIterator<Item = Address>) -> Self {
        self.peers = peers.into_iter().collect();
        self
    }

    /// Sets this node's address in the list of peers, if it differs from the one on which the node listens.
    pub fn advertise(self, address: Address) -> Self {
        self.configure(|node| node.advertise(address))
    }

    /// Registers a state machine; see [`NodeBuilder::executor`].
    pub fn executor(self, executor: impl CommandExecutor) -> Self {
        self.configure(|node| node.executor(executor))
    }

    /// Encrypts all connections. `tls` must [show](Tls::showing) a certificate for the host that the node advertises.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the secret that peers and remote clients must present, in the format of a token file.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Lets the node listen beyond loopback without TLS or without a token. Whatever reaches its port then controls the cluster.
    pub fn insecure(mut self) -> Self {
        self.is_insecure = true;
        self
    }

    /// Changes any other setting, such as `.configure(|node| node.keys_quota(1 << 30))`.
    pub fn configure(mut self, change: impl FnOnce(NodeBuilder) -> NodeBuilder + Send + 'static) -> Self {
        self.settings.push(Box::new(change));
        self
    }

    /// Starts the node on threads of its own. Call it within a tokio runtime, which the node's clients then use.
    ///
    /// With an empty data directory, this waits for the [peers](Self::peers); dropping the future gives up. The node
    /// listens when this returns, and serves once it has a quorum: see [`EmbeddedNode::wait_ready`].
    ///
    /// # Errors
    /// The node would be open to other machines, a setting is invalid, or another node has the directory or the address.
    /// See also [`NodeBuilder::start`].
    pub async fn start(self) -> Result<EmbeddedNode, Fault> {
        let program_io = self.client_io()?;
        EmbeddedNode::start(self, program_io).await
    }

    /// The I/O of the runtime on which it is called, without a disk.
    fn client_io(&self) -> Result<Io, Fault> {
        let io = cairn_sys::client_io(self.tls.clone())?;
        let Some(token) = &self.token else { return Ok(io) };
        Ok(io.with_tokens(token.parse::<Tokens>().context(|| "read the token".into())?))
    }

    /// Locks the data directory, which may block.
    pub(crate) fn node_io(&self) -> Result<Io, Fault> {
        Ok(Io { disk: Arc::new(DataDir::open(&self.dir)?), ..self.client_io()? })
    }

    pub(crate) fn into_node(self, io: Io) -> Result<NodeBuilder, Fault> {
        let origin = if self.peers.is_empty() { Origin::Bootstrap } else { Origin::Existing };
        let node = NodeBuilder::new(io, self.listen).origin(origin).peers(self.peers);
        let node = self.settings.into_iter().fold(node, |node, change| change(node));
        let is_protected = self.tls.is_some() && self.token.is_some();
        match node.exposed_address() {
            Some(address) if !is_protected && !self.is_insecure => Err(Fault::new(format!(
                "other machines can reach {address}, and could control this node: set both `tls` and `token`, use a loopback \
                 address, or call `insecure` if the network is yours alone"
            ))),
            _ => Ok(node),
        }
    }
}
