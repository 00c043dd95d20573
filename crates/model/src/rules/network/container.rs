//! Validates the network of a container, and resolves its ports.

use std::net::{IpAddr, Ipv4Addr};

use super::pool::parse_address;
use super::quoted;
use crate::error::Reject;
use crate::io::PublishedPort;
use crate::limits::{JOB_NAME_BYTES_MAX, NETWORK_NAMES_MAX};
use crate::proto::v1::endpoint::Standing;
use crate::proto::v1::{ContainerNetwork, PortMapping, Task, TaskOptions};
use crate::rules::{invalid, publish, task};

/// The feature of workers that can give a container its own network.
pub const FEATURE: &str = "container-network";
/// In `hosts`, the address at which a container reaches its worker.
pub const GATEWAY: &str = "gateway";

/// The network in a task's options, if it has one.
pub fn of(task: &Task) -> Option<&ContainerNetwork> {
    task.options.as_ref()?.network.as_ref()
}

/// How suited a task's attempt is to take its service's connections.
pub fn standing(task: &Task) -> Standing {
    match &task.instance {
        Some(_) if publish::is_fit(task) && !publish::is_withheld(task) => Standing::Serving,
        Some(instance) if instance.healthy && !task::is_ending(task) => Standing::Fallback,
        _ => Standing::None,
    }
}

impl TaskOptions {
    #[doc(hidden)]
    pub fn mapping(&self, port: &str) -> Option<&PortMapping> {
        self.network.as_ref()?.ports.iter().find(|it| it.name == port)
    }

    /// The port of this name and number on the worker, and the number on which the program listens for it.
    #[doc(hidden)]
    pub fn published(&self, name: &str, number: u16) -> (PublishedPort, u16) {
        let PortMapping { container, is_udp, address, .. } = self.mapping(name).cloned().unwrap_or_default();
        let address = address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
        (PublishedPort { number, is_udp, address }, if container == 0 { number } else { container as u16 })
    }
}

fn check_host_name(field: &str, name: &str) -> Result<(), Reject> {
    let is_label = |it: &str| !it.is_empty() && it.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    if name.len() <= JOB_NAME_BYTES_MAX && name.split('.').all(is_label) {
        return Ok(());
    }
    invalid(
        field,
        format!("{}; a name has 1 to {JOB_NAME_BYTES_MAX} letters, digits, - or _, with dots between", quoted(name)),
    )
}

pub(in crate::rules) fn check(options: &TaskOptions) -> Result<(), Reject> {
    let Some(ContainerNetwork { aliases, hostname, hosts, ports, numbered_from, .. }) = &options.network else {
        return Ok(());
    };
    if let Some(number @ 2..) = numbered_from {
        return invalid("network.numbered_from", format!("{number}; write 0 or 1"));
    }
    if options.image().is_none() {
        return invalid("network", "it needs an image; a VM has vm.network, and a process its worker's".into());
    }
    for (field, names) in [("network.aliases", aliases), ("network.hosts", hosts)] {
        if names.len() > NETWORK_NAMES_MAX {
            return invalid(field, format!("{}; at most {NETWORK_NAMES_MAX}", names.len()));
        }
    }
    aliases.iter().try_for_each(|name| check_host_name("network.aliases", name))?;
    if !hostname.is_empty() {
        check_host_name("network.hostname", hostname)?;
    }
    for (name, address) in hosts.iter().map(|entry| entry.split_once('=').unwrap_or((entry, ""))) {
        check_host_name("network.hosts", name)?;
        if address != GATEWAY && address.parse::<IpAddr>().is_err() {
            return invalid(
                "network.hosts",
                format!("{name} = {}; write an IP address, or {GATEWAY:?}", quoted(address)),
            );
        }
    }
    for (at, mapping @ PortMapping { name, container, address, .. }) in ports.iter().enumerate() {
        if options.ports.iter().all(|port| port.name != *name) || ports[..at].iter().any(|it| it.name == *name) {
            return invalid("ports", format!("{}; it is mapped twice, or the task has no such port", quoted(name)));
        }
        if *container > u16::MAX.into() {
            return invalid("ports", format!("container = {container}; at most 65535"));
        }
        if !address.is_empty() {
            parse_address("ports", address)?;
        }
        let is_fixed = options.ports.iter().any(|port| port.name == *name && port.number > 0);
        if (mapping.is_everywhere || mapping.has_ipv6) && (!is_fixed || !address.is_empty()) {
            return invalid(
                "ports",
                format!("{}; everywhere and ipv6 need a fixed port without an address", quoted(name)),
            );
        }
        if mapping.has_ipv6 && (mapping.is_udp || mapping.is_everywhere) {
            return invalid("ports", format!("{}; ipv6 goes with neither UDP nor everywhere", quoted(name)));
        }
    }
    Ok(())
}
