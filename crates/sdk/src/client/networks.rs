//! Private networks of VMs.

use std::net::Ipv4Addr;

use cairn_model::proto::v1::change_network::{Change, Release};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeNetwork, ListNetworks, Network, NetworkSpec, query_reply, query_request};

use super::{Client, ClientError, unexpected};

impl Client {
    /// Creates a network, unless it exists with this specification. Its namespace defaults to the client's. For root.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if its name is taken, or its range overlaps another.
    pub async fn create_network(&self, mut spec: NetworkSpec) -> Result<(), ClientError> {
        if spec.namespace.is_empty() {
            spec.namespace = self.namespace.to_string();
        }
        self.change_network(Change::Create(spec)).await
    }

    /// Lists the networks that the caller may view, with their addresses, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_networks(&self) -> Result<Vec<Network>, ClientError> {
        match self.query(query_request::Kind::ListNetworks(ListNetworks {})).await? {
            query_reply::Kind::ListNetworks(reply) => Ok(reply.networks),
            other => Err(unexpected(&other)),
        }
    }

    /// Deletes a network. For root.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict while a VM has one of its addresses.
    pub async fn delete_network(&self, name: &str) -> Result<(), ClientError> {
        self.change_network(Change::Delete(name.into())).await
    }

    /// Frees the address of a deleted VM whose worker was removed while the VM ran. For root.
    ///
    /// # Errors
    /// See [`ClientError`]. A conflict if the address belongs to a VM.
    pub async fn release_address(&self, network: &str, address: Ipv4Addr) -> Result<(), ClientError> {
        self.change_network(Change::Release(Release { network: network.into(), address: address.into() })).await
    }

    async fn change_network(&self, change: Change) -> Result<(), ClientError> {
        self.execute(Kind::ChangeNetwork(ChangeNetwork { change: Some(change) })).await.map(drop)
    }
}
