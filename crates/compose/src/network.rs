//! A service's ports and names.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use cairn_model::limits::PORTS_MAX;
use cairn_model::rules::network::container::GATEWAY;
use serde_json::{Map, Value, json};

use crate::fields::{Fields, text_of};

const ONE_NETWORK: &str = "all containers of a namespace share one network, and reach each other";

const HOST_NETWORK: &str = "the service reaches ports on 127.0.0.1 only of services on the same worker, and under a task user \
    or in a namespace it cannot bind ports below 1024. A proxy needs only `ports`, or see docs/reference/routes.md";

/// Takes the project's networks.
pub(crate) fn take_networks(top: &mut Fields<'_>) {
    let networks = top.tables("networks");
    if networks.len() > 1 {
        top.warn("networks", format_args!("they do not separate services; {ONE_NETWORK}"));
    }
    for (_, mut network) in networks {
        network.parsed("driver", "bridge or overlay", |it| ["bridge", "overlay"].contains(&it).then_some(()));
        network.take_set("name attachable enable_ipv4");
        network.ignore("ipam driver_opts enable_ipv6 labels", ONE_NETWORK);
        network.ignore("internal", "containers reach whatever their worker reaches");
        network.ignore("external", "another project's service has the name PROJECT-SERVICE");
    }
}

/// Takes the keys of a service's network. Returns the job's `network` and `ports`.
pub(crate) fn take(name: &str, service: &mut Fields<'_>) -> (Value, Value) {
    service.ignore("dns dns_opt dns_search domainname", "containers use the name servers of their worker");
    service.refuse("mac_address external_links", ONE_NETWORK);
    let mode = |it: &str| ["host", "bridge", "default", ""].contains(&it).then_some(it == "host");
    if service.parsed("network_mode", "host or bridge", mode) == Some(true) {
        service.ignore("ports networks hostname container_name extra_hosts", "the service has its worker's network");
        service.warn("network_mode", HOST_NETWORK);
        return Default::default();
    }
    let hostname = service.text("hostname");
    let mut aliases: Vec<String> =
        [name.into()].into_iter().chain(service.text("container_name")).chain(hostname.clone()).collect();
    for (_, mut network) in service.tables("networks") {
        aliases.extend(network.texts("aliases"));
        network.refuse("ipv4_address ipv6_address link_local_ips mac_address", "use the service's name");
        network.ignore("priority gw_priority driver_opts interface_name", ONE_NETWORK);
    }
    aliases.sort();
    aliases.dedup();
    let address =
        |it: &Value| text_of(it).unwrap_or_default().trim_matches(['[', ']']).replace("host-gateway", GATEWAY);
    let hosts: Map<_, _> =
        service.table("extra_hosts").take_all().into_iter().map(|(name, it)| (name, address(&it).into())).collect();
    (json!({ "aliases": aliases, "hostname": hostname, "hosts": hosts }), take_ports(service).into())
}

/// Expands `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`.
fn expand_port(text: &str) -> Value {
    let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = text.rsplitn(3, ':').map(|part| Some(part).filter(|it| !it.is_empty()));
    json!({ "target": parts.next(), "published": parts.next(), "host_ip": parts.next(), "protocol": protocol })
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|it| (1..=PORTS_MAX).contains(&it.len()))
}

fn take_ports(service: &mut Fields<'_>) -> Vec<Value> {
    let (mut ports, mut seen) = (Vec::<Value>::new(), Vec::new());
    let expected = format!("a port up to 65535, or a range of at most {PORTS_MAX}");
    for mut port in service.entries("ports", expand_port) {
        port.take_set("name mode app_protocol");
        if !port.has("target") {
            port.error("target", "missing");
        }
        let protocol = |it: &str| ["tcp", "udp"].into_iter().find(|known| known.eq_ignore_ascii_case(it));
        let protocol = port.parsed("protocol", "tcp or udp", protocol).unwrap_or("tcp");
        let address = match port.parsed("host_ip", "an IP address", |it| it.trim_matches(['[', ']']).parse().ok()) {
            Some(IpAddr::V6(_)) => {
                port.warn(
                    "host_ip",
                    "this entry is left out; to open a port on IPv6, give its IPv4 entry x-cairn-ipv6: true",
                );
                port.take_all();
                continue;
            }
            address => address.filter(|it| !it.is_unspecified()),
        };
        let [ipv6, everywhere] = ["x-cairn-ipv6", "x-cairn-everywhere"].map(|key| port.flag(key));
        let mut published = port.parsed("published", &expected, range);
        let Some(targets) = port.parsed("target", &expected, range) else { continue };
        match (published.as_ref().map_or(targets.len(), ExactSizeIterator::len), targets.len()) {
            (outer, inner) if outer == inner => {}
            (_, 1) => port.warn("published", "the replicas share the first port of this range"),
            _ => port.error("published", "write as many ports as the container has"),
        }
        for target in targets {
            let number = published.as_mut().and_then(Iterator::next).unwrap_or(0);
            if seen.contains(&(protocol, address, number, target)) {
                continue;
            }
            seen.push((protocol, address, number, target));
            let mut name = format!("{protocol}-{target}");
            if ports.iter().any(|other| other.get(&name).is_some()) {
                name += &format!("-{}", ports.len());
            }
            ports.push(json!({ name: number, "container": target, "protocol": Some(protocol).filter(|it| *it != "tcp"), "address": address, "ipv6": ipv6, "everywhere": everywhere }));
        }
    }
    if ports.len() > PORTS_MAX {
        service.error("ports", format_args!("{}; at most {PORTS_MAX}", ports.len()));
    }
    ports
}
