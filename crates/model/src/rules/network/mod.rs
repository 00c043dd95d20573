//! Validates private networks and the interfaces of VMs and containers.

pub mod container;
pub mod pool;

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use self::pool::{Pool, parse_address};
use super::{job, namespace, task};
use crate::error::{Context, Fault, Reject};
use crate::ids::NetworkId;
use crate::limits::{NETWORK_ADDRESSES_MAX, NETWORK_DNS_MAX};
use crate::proto::v1::change_network::Release;
use crate::proto::v1::{ChangeNetwork, Interface, Network, NetworkSpec, Task, change_network};
use crate::rules::invalid;

/// The feature of workers that can connect VMs to private networks.
pub const FEATURE: &str = "network";

fn quoted(text: &str) -> String {
    format!("{:?}", task::cut(text, 64))
}

/// The DNS domain of a network's VMs. Guests would send names under `.local` to multicast DNS.
pub fn domain(network: &str) -> String {
    format!("{network}.cairn.internal")
}

impl Network {
    #[doc(hidden)]
    pub fn name(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.name)
    }

    #[doc(hidden)]
    pub fn namespace(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.namespace)
    }

    #[doc(hidden)]
    pub fn pool(&self) -> Result<Pool, Fault> {
        Pool::of(&self.spec.clone().unwrap_or_default()).context(|| format!("read the network {}", self.name()))
    }

    #[doc(hidden)]
    pub fn is_for_containers(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.is_for_containers)
    }

    /// The addresses of VMs, containers and services.
    #[doc(hidden)]
    pub fn taken(&self) -> impl Iterator<Item = u32> {
        let containers = self.endpoints.iter().map(|it| it.address).chain(self.services.iter().map(|it| it.address));
        self.allocations.iter().map(|it| it.address).chain(containers)
    }

    /// How many more guests get an address without naming one.
    #[doc(hidden)]
    pub fn free_count(&self) -> Result<u64, Fault> {
        let free: u32 = self.pool()?.free(self.taken()).iter().map(|free| free.end() - free.start() + 1).sum();
        Ok(u64::from(free).min(NETWORK_ADDRESSES_MAX.saturating_sub(self.taken().count()) as u64))
    }
}

impl Interface {
    #[doc(hidden)]
    pub fn id(&self) -> NetworkId {
        NetworkId(self.network_id.into())
    }

    #[doc(hidden)]
    pub fn ip(&self) -> Ipv4Addr {
        self.address.into()
    }

    #[doc(hidden)]
    pub fn range(&self) -> Ipv4Net {
        Ipv4Net::new_assert(self.ip(), self.prefix_length.min(32) as u8).trunc()
    }
}

/// The interface of a task's newest attempt.
pub fn interface(task: &Task) -> Option<&Interface> {
    task.interface.as_ref().or_else(|| task.instance.as_ref()?.interface.as_ref())
}

pub(super) fn check_name(field: &str, name: &str) -> Result<(), Reject> {
    job::check_name(field, task::cut(name, 128))
}

/// Validates a command without reading the state.
pub fn check(request: &ChangeNetwork) -> Result<(), Reject> {
    match &request.change {
        Some(change_network::Change::Create(spec)) => check_spec(spec).map(drop),
        Some(change_network::Change::Delete(network) | change_network::Change::Release(Release { network, .. })) => {
            check_name("network", network)
        }
        None => invalid("change", "missing".into()),
    }
}

/// Validates a network without reading the state, and returns its address pool.
pub fn check_spec(spec: &NetworkSpec) -> Result<Pool, Reject> {
    check_name("name", &spec.name)?;
    if !spec.namespace.is_empty() {
        namespace::check_name(&spec.namespace)?;
    }
    if spec.dns.len() > NETWORK_DNS_MAX {
        return invalid("dns", format!("{} name servers; at most {NETWORK_DNS_MAX}", spec.dns.len()));
    }
    if spec.is_for_containers && !spec.dns.is_empty() {
        return invalid("dns", "containers use the name servers of their workers".into());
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

impl Network {
    #[doc(hidden)]
    pub fn interface(&self, job: &str) -> Result<Option<Interface>, Fault> {
        self.allocations.iter().find(|it| it.job == job).map(|it| self.interface_at(it.address)).transpose()
    }

    #[doc(hidden)]
    pub fn interface_at(&self, address: u32) -> Result<Interface, Fault> {
        Ok(Interface {
            network: self.name().into(),
            network_id: self.id,
            address,
            prefix_length: self.pool()?.range.prefix_len().into(),
            dns: self.spec.clone().unwrap_or_default().dns,
        })
    }
}
