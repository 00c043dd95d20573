//! Private networks of VMs. A network is one row, which lists the addresses that are taken.
//!
//! | file | owns |
//! |---|---|
//! | this one | the row, the operator's commands, and what workers are told |
//! | [`pool`] | ranges and reservations |
//! | [`allocation`] | how an address follows its VM |

pub(crate) mod allocation;
pub(crate) mod pool;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;
use prost::Message;

use self::pool::{Pool, overlap, parse_address};
use super::feed::Change;
use super::machine::Apply;
use super::table::{self, Read, Table, View};
use super::{job, kv, member, namespace, task};
use crate::error::{Context, Fault, Reject};
use crate::ids::{NetworkId, NodeId};
use crate::limits::{NETWORK_ADDRESSES_MAX, NETWORK_DNS_MAX, NETWORKS_MAX};
use crate::proto::v1::change_network::{self, Release};
use crate::proto::v1::{
    ChangeNetwork, ChangeNetworkReply, Interface, MemberRole, Network, NetworkPeer, NetworkPeers, NetworkSpec, Task,
};

/// The feature of workers that can connect VMs to private networks.
pub(crate) const FEATURE: &str = "network";
/// Other users of VXLAN on a worker tend to count their identifiers from 1 or 4096.
const FIRST_ID: u32 = 0xc0_0000;
const IDS: u64 = 0x20_0000;

fn invalid<T>(field: &str, why: String) -> Result<T, Reject> {
    Err(Reject::Invalid { field: field.into(), why })
}

fn quoted(text: &str) -> String {
    format!("{:?}", task::cut(text, 64))
}

fn not_found(name: &str) -> Reject {
    Reject::NotFound(format!("network {name}"))
}

/// The DNS domain of a network's VMs. Guests would send names under `.local` to multicast DNS.
pub(crate) fn domain(network: &str) -> String {
    format!("{network}.cairn.internal")
}

/// That domain, as a prefix of CoreDNS's keys.
fn dns_prefix(network: &str) -> String {
    format!("/skydns/internal/cairn/{network}/")
}

impl Network {
    pub(crate) fn name(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.name)
    }

    pub(crate) fn namespace(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.namespace)
    }

    pub(crate) fn pool(&self) -> Result<Pool, Fault> {
        Pool::of(&self.spec.clone().unwrap_or_default()).context(|| format!("read the network {}", self.name()))
    }

    /// How many more VMs get an address without naming one.
    pub(crate) fn free_count(&self) -> Result<u64, Fault> {
        let free: u32 = self.pool()?.free(&self.allocations).iter().map(|free| free.end() - free.start() + 1).sum();
        Ok(u64::from(free).min(NETWORK_ADDRESSES_MAX.saturating_sub(self.allocations.len()) as u64))
    }
}

impl Interface {
    pub(crate) fn id(&self) -> NetworkId {
        NetworkId(self.network_id.into())
    }

    pub(crate) fn ip(&self) -> Ipv4Addr {
        self.address.into()
    }

    pub(crate) fn range(&self) -> Ipv4Net {
        Ipv4Net::new_assert(self.ip(), self.prefix_length.min(32) as u8).trunc()
    }
}

/// The interface of a task's newest attempt.
pub(crate) fn interface(task: &Task) -> Option<&Interface> {
    task.instance.as_ref()?.interface.as_ref()
}

fn find(rows: &impl Read, name: &str) -> Result<Option<Network>, Fault> {
    if name.is_empty() { Ok(None) } else { table::find(rows, Table::Networks, name.as_bytes()) }
}

pub(crate) fn all(rows: &impl Read) -> Result<Vec<Network>, Fault> {
    table::collect(rows, Table::Networks, table::ALL)
}

/// Where the other guests of a worker's networks are.
pub(crate) fn peers(rows: &View, own: NodeId) -> Result<NetworkPeers, Fault> {
    let mut peers = Vec::new();
    for network in all(rows)? {
        let mut by_worker = BTreeMap::<NodeId, Vec<u32>>::new();
        for allocation in network.allocations.iter().filter(|it| it.worker > 0) {
            by_worker.entry(NodeId(allocation.worker)).or_default().push(allocation.address);
        }
        if by_worker.remove(&own).is_none() {
            continue;
        }
        for (worker, guests) in by_worker {
            let member = member::find(rows, worker)?.filter(|member| member.role() != MemberRole::Removed);
            peers.extend(member.map(|member| NetworkPeer { network_id: network.id, node: member.address, guests }));
        }
    }
    Ok(NetworkPeers { peers, servers: member::servers(rows)?.into_iter().map(|member| member.address).collect() })
}

/// Stores a row, and notifies the workers of its guests.
fn write(apply: &mut Apply<'_>, network: &Network) -> Result<(), Fault> {
    let workers: BTreeSet<u64> = network.allocations.iter().map(|it| it.worker).filter(|id| *id > 0).collect();
    apply.changes.extend(workers.into_iter().map(|id| Change::Orders(NodeId(id))));
    apply.rows.put(Table::Networks, network.name().as_bytes(), &network.encode_to_vec())
}

pub(super) fn check_name(field: &str, name: &str) -> Result<(), Reject> {
    job::check_name(field, task::cut(name, 128))
}

/// Validates a command without reading the state.
pub(super) fn check(request: &ChangeNetwork) -> Result<(), Reject> {
    match &request.change {
        Some(change_network::Change::Create(spec)) => check_spec(spec).map(drop),
        Some(change_network::Change::Delete(network) | change_network::Change::Release(Release { network, .. })) => {
            check_name("network", network)
        }
        None => invalid("change", "missing".into()),
    }
}

fn check_spec(spec: &NetworkSpec) -> Result<Pool, Reject> {
    check_name("name", &spec.name)?;
    if !spec.namespace.is_empty() {
        namespace::check_name(&spec.namespace)?;
    }
    if spec.dns.len() > NETWORK_DNS_MAX {
        return invalid("dns", format!("{} name servers; at most {NETWORK_DNS_MAX}", spec.dns.len()));
    }
    let pool = Pool::of(spec)?;
    for text in &spec.dns {
        let server = parse_address("dns", text)?;
        let is_special =
            server.is_loopback() || server.is_unspecified() || server.is_multicast() || server.is_broadcast();
        if is_special || [pool.range.network(), pool.range.broadcast()].contains(&server) {
            return invalid("dns", format!("{server}; a guest cannot reach a name server there"));
        }
    }
    Ok(pool)
}

/// A name server of a network that lies in another's range, where its guests cannot reach it.
fn name_server_in(spec: &NetworkSpec, range: Ipv4Net) -> Option<&String> {
    spec.dns.iter().find(|server| server.parse::<Ipv4Addr>().is_ok_and(|server| range.contains(&server)))
}

pub(super) fn change(
    apply: &mut Apply<'_>,
    request: &ChangeNetwork,
) -> Result<Result<ChangeNetworkReply, Reject>, Fault> {
    let done = match &request.change {
        Some(change_network::Change::Create(spec)) => create(apply, spec.clone())?,
        Some(change_network::Change::Delete(name)) => delete(apply, name)?,
        Some(change_network::Change::Release(it)) => allocation::release(apply, &it.network, it.address.into())?,
        None => check(request),
    };
    Ok(done.map(|()| ChangeNetworkReply {}))
}

fn create(apply: &mut Apply<'_>, mut spec: NetworkSpec) -> Result<Result<(), Reject>, Fault> {
    let range = match check_spec(&spec) {
        Ok(pool) => pool.range,
        Err(reject) => return Ok(Err(reject)),
    };
    if spec.namespace.is_empty() {
        spec.namespace = namespace::DEFAULT.into();
    }
    if namespace::find(&apply.rows, &spec.namespace)?.is_none() {
        return Ok(Err(namespace::not_found(&spec.namespace)));
    }
    let name = &spec.name;
    let conflict = |why: String| Ok(Err(Reject::Conflict(format!("network {name}: {why}"))));
    match find(&apply.rows, name)? {
        Some(same) if same.spec.as_ref() == Some(&spec) => return Ok(Ok(())),
        Some(_) => return conflict(format!("it exists with other settings; see: cairn network status {name}")),
        None => {}
    }
    let others = all(&apply.rows)?;
    if others.len() >= NETWORKS_MAX {
        return Ok(Err(Reject::LimitReached { what: "networks".into(), limit: NETWORKS_MAX as u64 }));
    }
    for other in &others {
        let taken = other.pool()?.range;
        if overlap(range, taken) {
            return conflict(format!("{range} overlaps {taken} of the network {}", other.name()));
        }
        if let Some(server) = name_server_in(&spec, taken) {
            return conflict(format!("its guests cannot reach {server}, which is in the network {}", other.name()));
        }
        if let Some(server) = other.spec.as_ref().and_then(|other| name_server_in(other, range)) {
            return conflict(format!("{range} contains the name server {server} of the network {}", other.name()));
        }
    }
    for member in member::all(&apply.rows)?.iter().filter(|member| member.role() != MemberRole::Removed) {
        if member.address.parse::<SocketAddrV4>().is_ok_and(|address| range.contains(address.ip())) {
            return conflict(format!("{range} contains the address {} of node {}", member.address, member.id));
        }
    }
    if let Some(key) = kv::first_key(apply, dns_prefix(name).as_bytes())? {
        let key = String::from_utf8_lossy(&key);
        return conflict(format!("its DNS records would replace the key {key}; delete that, or choose another name"));
    }
    // A guest that was lost in a deleted network must not turn up in a new one, so ids are not reused soon.
    apply.head.attempts_assigned += 1;
    let mut id = FIRST_ID + (apply.head.attempts_assigned % IDS) as u32;
    while others.iter().any(|other| other.id == id) {
        id += 1;
    }
    write(apply, &Network { spec: Some(spec), id, allocations: Vec::new() }).map(Ok)
}

fn delete(apply: &mut Apply<'_>, name: &str) -> Result<Result<(), Reject>, Fault> {
    let Some(network) = find(&apply.rows, name)? else { return Ok(Err(not_found(name))) };
    if let Some(user) = network.allocations.iter().find(|it| !it.job.is_empty()) {
        let why = format!("network {name} is in use by the VM {}; see: cairn network status {name}", user.job);
        return Ok(Err(Reject::Conflict(why)));
    }
    apply.rows.remove(Table::Networks, name.as_bytes()).map(|_| Ok(()))
}
