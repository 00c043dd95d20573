//! Reads private networks, and what a worker must know of its peers in them.

pub mod allocation;
pub(crate) mod containers;

use std::collections::BTreeMap;

use cairn_model::error::{Fault, Reject};
use cairn_model::ids::NodeId;
use cairn_model::proto::v1::{MemberRole, Network, NetworkPeer, NetworkPeers};
pub use cairn_model::rules::network::{FEATURE, container, interface};
use cairn_model::table::Read;

use crate::rows::member;
use crate::rows::view::View;
use crate::schema::NETWORKS;
use crate::wording::frozen;

pub(crate) fn not_found(name: &str) -> Reject {
    Reject::NotFound(frozen::noun::network(name))
}

pub(crate) fn find(rows: &impl Read, name: &str) -> Result<Option<Network>, Fault> {
    if name.is_empty() { Ok(None) } else { NETWORKS.get(rows, name) }
}

/// Reads the networks of all namespaces, without a permission check.
pub fn all(rows: &impl Read) -> Result<Vec<Network>, Fault> {
    NETWORKS.all().values(rows)
}

/// Where the other guests of a worker's networks are.
pub fn peers(rows: &View, own: NodeId) -> Result<NetworkPeers, Fault> {
    let mut peers = Vec::new();
    let mut services = Vec::new();
    for network in all(rows)? {
        let mut by_worker = BTreeMap::<NodeId, Vec<u32>>::new();
        for (worker, address) in guests(&network) {
            by_worker.entry(worker).or_default().push(address);
        }
        if by_worker.remove(&own).is_none() {
            continue;
        }
        services.extend(containers::directory(&network));
        for (worker, guests) in by_worker {
            let member = member::find(rows, worker)?.filter(|member| member.role() != MemberRole::Removed);
            peers.extend(member.map(|member| NetworkPeer {
                network_id: network.id,
                node: member.address,
                guests,
                worker: worker.0,
            }));
        }
    }
    Ok(NetworkPeers {
        peers,
        services,
        servers: member::servers(rows)?.into_iter().map(|member| member.address).collect(),
    })
}

/// The worker and the address of each current attempt.
pub(crate) fn guests(network: &Network) -> impl Iterator<Item = (NodeId, u32)> {
    let vms = network.allocations.iter().filter(|it| it.worker > 0).map(|it| (NodeId(it.worker), it.address));
    vms.chain(network.endpoints.iter().filter(|it| it.held_until_ms == 0).map(|it| (NodeId(it.worker), it.address)))
}
