//! Bridges, VXLAN devices and their forwarding tables.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::{fs, io};

use cairn_model::ids::NetworkId;
use cairn_model::io::LocalGuest;
use cairn_model::limits::NETWORK_MTU;
use cairn_model::rules::network::pool::{gateway, mac, overlap};
use ipnet::Ipv4Net;
use serde_json::Value;

use super::tools::{BRIDGE, IP, batch, list};
use super::{Segment, UNPRIVILEGED_PORTS, VXLAN_PORT, tap, veth};

/// How the names of devices begin. Eight digits follow, which makes the 15 bytes that a name may have.
pub(super) const BRIDGES: &str = "cairn-b";
pub(super) const TUNNELS: &str = "cairn-v";
pub(super) const TAPS: &str = "cairn-t";
pub(super) const VETHS: &str = "cairn-e";
/// In a VXLAN device's table, the destinations of broadcasts.
const FLOOD: &str = "00:00:00:00:00:00";

pub(super) fn bridge(id: NetworkId) -> String {
    format!("{BRIDGES}{:08}", id.0)
}

fn tunnel(id: NetworkId) -> String {
    format!("{TUNNELS}{:08}", id.0)
}

fn port_of(guest: &LocalGuest) -> String {
    if guest.is_container { veth::name(&guest.interface) } else { tap::name(&guest.interface) }
}

fn is_ours(name: &str) -> bool {
    let number = [BRIDGES, TUNNELS, TAPS, VETHS].into_iter().find_map(|prefix| name.strip_prefix(prefix));
    number.is_some_and(|number| number.len() == 8 && number.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The names of Cairn's devices. Unlike `/sys`, this file shows the thread's own network namespace.
pub(super) fn names() -> io::Result<Vec<String>> {
    let table = String::from_utf8_lossy(&fs::read("/proc/thread-self/net/dev")?).into_owned();
    let names = table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim()));
    Ok(names.filter(|name| is_ours(name)).map(String::from).collect())
}

pub(super) fn exist() -> io::Result<bool> {
    Ok(!names()?.is_empty())
}

fn has_flag(device: &Value, flag: &str) -> bool {
    device["flags"].as_array().is_some_and(|flags| flags.iter().any(|it| it == flag))
}

fn is_up(device: &Value) -> bool {
    has_flag(device, "UP") && device["mtu"] == NETWORK_MTU
}

/// The machine's IPv4 routes, in all tables.
pub(super) struct Routes(Vec<Value>);

impl Routes {
    pub(super) fn read(segments: &[Segment<'_>]) -> io::Result<Self> {
        Ok(Self(if segments.is_empty() { Vec::new() } else { list(IP, &["-4", "route", "show", "table", "all"])? }))
    }

    /// Fails if a network's route and the machine's own would take traffic from each other.
    pub(super) fn check(&self, range: Ipv4Net, nodes: &BTreeMap<String, SocketAddrV4>) -> io::Result<()> {
        if let Some((node, _)) = nodes.iter().find(|(_, address)| range.contains(address.ip())) {
            return Err(io::Error::other(format!("{range} contains the address of the node {node}")));
        }
        for route in &self.0 {
            let [to, device] = ["dst", "dev"].map(|key| route[key].as_str().unwrap_or_default());
            let Ok(routed) = to.parse().or_else(|_| to.parse::<Ipv4Addr>().map(Ipv4Net::from)) else { continue };
            // A wider route through a gateway says as little as the default route.
            if !is_ours(device) && (range.contains(&routed) || route["scope"] == "link" && overlap(range, routed)) {
                return Err(io::Error::other(format!("{range} overlaps this worker's route to {to} on {device}")));
            }
        }
        Ok(())
    }

    fn has(&self, range: Ipv4Net, bridge: &str) -> bool {
        self.0
            .iter()
            .any(|route| route["dev"] == bridge && route["dst"] == range.to_string() && route["table"].is_null())
    }
}

/// Cairn's devices, as `ip` has described them.
pub(super) struct Devices(BTreeMap<String, Value>);

impl Devices {
    pub(super) fn read() -> io::Result<Self> {
        let all = if exist()? { list(IP, &["-details", "address"])? } else { Vec::new() };
        let named = all.into_iter().filter_map(|device| Some((device["ifname"].as_str()?.to_owned(), device)));
        Ok(Self(named.filter(|(name, _)| is_ours(name)).collect()))
    }

    fn named(&self, prefix: &str) -> impl Iterator<Item = &String> {
        self.0.keys().filter(move |name| name.starts_with(prefix))
    }

    /// Whether a guest runs on a bridge that another data directory has set up.
    pub(super) fn has_guests_of_other(&self, owner: &str) -> io::Result<bool> {
        if !self.named(TAPS).chain(self.named(VETHS)).any(|name| has_flag(&self.0[name], "LOWER_UP")) {
            return Ok(false);
        }
        let bridges = list(IP, &["link", "show", "type", "bridge"])?;
        let mut ours = bridges.iter().filter(|it| it["ifname"].as_str().is_some_and(is_ours));
        Ok(ours.any(|it| it["ifalias"].as_str().is_some_and(|alias| alias != owner)))
    }

    /// Deletes the taps and tunnels that no segment needs. That cuts off a VM which the cluster has given up.
    pub(super) fn disconnect_unused(&self, segments: &[Segment<'_>]) -> io::Result<()> {
        let taps = segments.iter().flat_map(|it| &it.guests).map(|guest| tap::name(&guest.interface));
        let used: BTreeSet<String> = taps.chain(segments.iter().map(|it| tunnel(it.id))).collect();
        delete(self.named(TAPS).chain(self.named(TUNNELS)).filter(|name| !used.contains(*name)))
    }

    pub(super) fn delete_unused_bridges(&self, segments: &[Segment<'_>]) -> io::Result<()> {
        delete(self.named(BRIDGES).filter(|name| segments.iter().all(|it| bridge(it.id) != **name)))
    }

    pub(super) fn has_bridge(&self, id: NetworkId) -> bool {
        self.0.contains_key(&bridge(id))
    }

    /// Creates a missing bridge, which stays down.
    pub(super) fn create_bridge(&self, segment: &Segment<'_>) -> io::Result<()> {
        let Segment { id, range, .. } = *segment;
        if self.has_bridge(id) {
            return Ok(());
        }
        let settings = format!("address {} mtu {NETWORK_MTU} type bridge mcast_snooping 0", mac(gateway(range)));
        batch(IP, &[format!("link add {} {settings}", bridge(id))])
    }

    fn is_port(&self, name: &str, bridge: &str) -> bool {
        self.0.get(name).is_some_and(|device| device["master"] == bridge && is_up(device))
    }

    /// Brings a bridge up, with its address, its route, its tunnel, and the taps that have lost it.
    pub(super) fn connect(
        &self,
        segment: &Segment<'_>,
        routes: &Routes,
        owner: &str,
        source: io::Result<Option<Ipv4Addr>>,
    ) -> io::Result<()> {
        let Segment { id, range, .. } = *segment;
        let [bridge, tunnel] = [bridge(id), tunnel(id)];
        let mut commands = Vec::new();
        let has_source = |device: &Value, source: Option<Ipv4Addr>| {
            device["linkinfo"]["info_data"]["local"].as_str().and_then(|it| it.parse().ok()) == source
        };
        // A working tunnel stays while this worker's own name does not resolve.
        let is_current = |device| source.as_ref().ok().is_none_or(|source| has_source(device, *source));
        let is_new = !self.is_port(&tunnel, &bridge) || !self.0.get(&tunnel).is_some_and(is_current);
        if is_new {
            let local = source?.map(|address| format!("local {address}")).unwrap_or_default();
            let ports = format!("dstport {VXLAN_PORT} srcport {} {UNPRIVILEGED_PORTS}", UNPRIVILEGED_PORTS / 2);
            commands.extend(self.0.get(&tunnel).map(|_| format!("link delete {tunnel}")));
            commands.extend([
                format!(
                    "link add {tunnel} mtu {NETWORK_MTU} master {bridge} type vxlan id {id} {ports} nolearning {local}"
                ),
                format!("link set {tunnel} type bridge_slave learning off"),
                format!("link set {tunnel} up"),
            ]);
        }
        let gateway = gateway(range);
        let is_gateway = |it: &Value| it["local"] == gateway.to_string() && it["prefixlen"] == range.prefix_len();
        let is_whole = |device: &Value| {
            let has_address = device["addr_info"].as_array().into_iter().flatten().any(is_gateway);
            has_address && is_up(device) && device["address"] == mac(gateway) && routes.has(range, &bridge)
        };
        let has_guest = segment.guests.iter().any(|guest| self.0.contains_key(&port_of(guest)));
        // A bridge without guests may be one that another data directory has left.
        if !has_guest || !self.0.get(&bridge).is_some_and(is_whole) {
            commands.extend([
                format!("address replace {gateway}/{} dev {bridge}", range.prefix_len()),
                format!("link set {bridge} address {} mtu {NETWORK_MTU} alias {owner} up", mac(gateway)),
            ]);
            // Another program's route to the same range must stay.
            if routes.check(range, &BTreeMap::new()).is_ok() {
                commands.push(format!("route replace {range} dev {bridge} proto kernel scope link src {gateway}"));
            }
        }
        for guest in &segment.guests {
            let port = port_of(guest);
            if self.0.contains_key(&port) && !self.is_port(&port, &bridge) {
                match guest.is_container {
                    true => commands.extend(veth::plug_commands(&guest.interface)),
                    false => commands.push(tap::plug_command(&guest.interface)),
                }
            }
        }
        batch(IP, &commands)?;
        if segment.has_containers() {
            // Published ports answer on the loopback interface, too.
            fs::write(format!("/proc/sys/net/ipv4/conf/{bridge}/route_localnet"), "1")?;
        }
        set_forwarding_table(segment, is_new)
    }
}

fn delete<'a>(names: impl Iterator<Item = &'a String>) -> io::Result<()> {
    batch(IP, &names.map(|name| format!("link delete {name}")).collect::<Vec<_>>())
}

/// Sends each remote guest's frames to its worker alone, and broadcasts to all peers.
fn set_forwarding_table(segment: &Segment<'_>, is_empty: bool) -> io::Result<()> {
    let tunnel = tunnel(segment.id);
    let in_bridge = |mac: &str| format!("{mac} dev {tunnel} master static");
    let in_tunnel = |mac: &str, worker: &dyn std::fmt::Display| format!("{mac} dev {tunnel} dst {worker} self");
    let mut wanted: BTreeSet<String> = segment.peers().iter().map(|peer| in_tunnel(FLOOD, peer)).collect();
    for (guest, worker) in &segment.remote {
        wanted.extend([in_bridge(&mac(*guest)), in_tunnel(&mac(*guest), worker)]);
    }
    let describe = |entry: &Value| match (entry["mac"].as_str()?, entry["dst"].as_str()) {
        (mac, Some(worker)) => Some(in_tunnel(mac, &worker)),
        (mac, None) => (entry["state"] == "static").then(|| in_bridge(mac)),
    };
    let entries = if is_empty { Vec::new() } else { list(BRIDGE, &["fdb", "show", "dev", &tunnel])? };
    let found: BTreeSet<String> = entries.iter().filter_map(describe).collect();
    let add = |entry: &String| format!("fdb {} {entry}", if entry.starts_with(FLOOD) { "append" } else { "replace" });
    let deletions = found.difference(&wanted).map(|entry| format!("fdb delete {entry}"));
    batch(BRIDGE, &deletions.chain(wanted.difference(&found).map(add)).collect::<Vec<_>>())
}
