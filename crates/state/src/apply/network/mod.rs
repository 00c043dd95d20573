//! Private networks of VMs and containers. A network is one row, which lists the addresses that are taken.
//!
//! | file | owns |
//! |---|---|
//! | this one | the row, and the operator's commands |
//! | [`pool`](cairn_model::rules::network::pool) | ranges and reservations |
//! | [`allocation`] | how an address follows its VM |
//! | `containers` | the addresses of containers and their services |

pub(crate) mod allocation;
pub(crate) mod containers;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};

use cairn_model::error::Fault;
use cairn_model::ids::NodeId;
use cairn_model::limits::NETWORKS_MAX;
use cairn_model::proto::v1::{ChangeNetwork, ChangeNetworkReply, MemberRole, Network, NetworkSpec, change_network};
use cairn_model::rules::network::pool::overlap;
use cairn_model::rules::network::{check, check_spec};
use ipnet::Ipv4Net;

use crate::apply::{Apply, kv};
use crate::error::{ApplyError, conflict, limit_reached};
use crate::rows::feed::Change;
use crate::rows::network::{all, find, guests, not_found};
use crate::rows::{self, member, namespace};
use crate::schema::NETWORKS;
use crate::wording::frozen;

/// Other users of VXLAN on a worker tend to count their identifiers from 1 or 4096.
const FIRST_ID: u32 = 0xc0_0000;
const IDS: u64 = 0x20_0000;

/// That domain, as a prefix of CoreDNS's keys.
fn dns_prefix(network: &str) -> String {
    format!("/skydns/internal/cairn/{network}/")
}

/// Stores a row, and notifies the workers of its guests.
fn write(apply: &mut Apply<'_>, network: &Network) -> Result<(), Fault> {
    let workers: BTreeSet<NodeId> = guests(network).map(|(worker, _)| worker).collect();
    apply.changes.extend(workers.into_iter().map(Change::Orders));
    NETWORKS.put(&mut apply.rows, network.name(), network)
}

/// A name server of a network that lies in another's range, where its guests cannot reach it.
fn name_server_in(spec: &NetworkSpec, range: Ipv4Net) -> Option<&String> {
    spec.dns.iter().find(|server| server.parse::<Ipv4Addr>().is_ok_and(|server| range.contains(&server)))
}

pub(crate) fn change(apply: &mut Apply<'_>, request: &ChangeNetwork) -> Result<ChangeNetworkReply, ApplyError> {
    match &request.change {
        Some(change_network::Change::Create(spec)) => create(apply, spec.clone())?,
        Some(change_network::Change::Delete(name)) => delete(apply, name)?,
        Some(change_network::Change::Release(it)) => allocation::release(apply, &it.network, it.address.into())?,
        None => check(request)?,
    }
    Ok(ChangeNetworkReply {})
}

fn create(apply: &mut Apply<'_>, mut spec: NetworkSpec) -> Result<(), ApplyError> {
    let range = check_spec(&spec)?.range;
    if spec.namespace.is_empty() {
        spec.namespace = namespace::DEFAULT.into();
    }
    if namespace::find(&apply.rows, &spec.namespace)?.is_none() {
        return Err(namespace::not_found(&spec.namespace).into());
    }
    let name = &spec.name;
    let refuse = |why: String| conflict(frozen::network::conflict(name, &why));
    match find(&apply.rows, name)? {
        Some(same) if same.spec.as_ref() == Some(&spec) => return Ok(()),
        Some(_) => return refuse(frozen::network::exists(name)),
        None => {}
    }
    let others = all(&apply.rows)?;
    if spec.is_for_containers {
        if let Some(other) = rows::network::containers::of_namespace(&apply.rows, &spec.namespace)? {
            let namespace = &spec.namespace;
            let other = other.name();
            return refuse(frozen::network::containers_have_one(namespace, other));
        }
    } else if others.iter().filter(|other| !other.is_for_containers()).count() >= NETWORKS_MAX {
        return limit_reached("networks", NETWORKS_MAX as u64);
    }
    for other in &others {
        let taken = other.pool()?.range;
        if overlap(range, taken) {
            return refuse(frozen::network::overlaps(range, taken, other.name()));
        }
        if let Some(server) = name_server_in(&spec, taken) {
            return refuse(frozen::network::name_server_unreachable(server, other.name()));
        }
        if let Some(server) = other.spec.as_ref().and_then(|other| name_server_in(other, range)) {
            return refuse(frozen::network::contains_name_server(range, server, other.name()));
        }
    }
    for member in member::all(&apply.rows)?.iter().filter(|member| member.role() != MemberRole::Removed) {
        if member.address.parse::<SocketAddrV4>().is_ok_and(|address| range.contains(address.ip())) {
            return refuse(frozen::network::contains_node(range, &member.address, member.id));
        }
    }
    if let Some(key) = kv::first_key(apply, dns_prefix(name).as_bytes())? {
        let key = String::from_utf8_lossy(&key);
        return refuse(frozen::network::dns_key_taken(&key));
    }
    let id = draw_id(apply)?;
    Ok(write(apply, &Network { spec: Some(spec), id, ..Network::default() })?)
}

/// A guest that was lost in a deleted network must not turn up in a new one, so ids are not reused soon.
fn draw_id(apply: &mut Apply<'_>) -> Result<u32, Fault> {
    let others = all(&apply.rows)?;
    apply.head.attempts_assigned += 1;
    let mut id = FIRST_ID + (apply.head.attempts_assigned % IDS) as u32;
    while others.iter().any(|other| other.id == id) {
        id += 1;
    }
    Ok(id)
}

fn delete(apply: &mut Apply<'_>, name: &str) -> Result<(), ApplyError> {
    let Some(network) = find(&apply.rows, name)? else { return Err(not_found(name).into()) };
    if let Some(user) = network.allocations.iter().find(|it| !it.job.is_empty()) {
        let why = frozen::network::used_by_vm(name, &user.job);
        return conflict(why);
    }
    let tasks = network.endpoints.iter().filter(|it| it.held_until_ms == 0).map(|it| &it.task);
    if let Some(user) = network.services.iter().map(|it| &it.name).chain(tasks).next() {
        let why = frozen::network::used_by_container(name, user);
        return conflict(why);
    }
    NETWORKS.remove(&mut apply.rows, name)?;
    Ok(())
}
