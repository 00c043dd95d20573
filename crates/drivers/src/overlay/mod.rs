//! Private networks on Linux. `docs/internals/networks.md` has the reasons.
//!
//! ```text
//!   guest ── tap cairn-t<address> ──┐
//!   guest ── tap cairn-t<address> ──┴─ bridge cairn-b<id> ── VXLAN cairn-v<id> ── other workers
//!                                         └─ the gateway's address ── NAT ── outside
//! ```
//!
//! A container has a veth `cairn-e<address>` instead of a tap.
//!
//! The kernel has all the state, but for the [`directory`] of services.
//! A bridge is created before the firewall and deleted after it, so a machine without
//! such a device has nothing to clean up.

mod devices;
pub(crate) mod directory;
mod firewall;
mod foreign;
mod forwards;
mod probes;
pub(crate) mod tap;
mod tools;
pub(crate) mod veth;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, ToSocketAddrs, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use cairn_model::ids::NetworkId;
use cairn_model::io::{LocalGuest, Overlay, Shortfall, Topology};
use ipnet::Ipv4Net;
use nix::unistd::Uid;
use rustix::thread::{CapabilitySet, capabilities, capability_is_in_ambient_set};
use xxhash_rust::xxh3::xxh3_64;

use self::devices::{Devices, Routes};
use self::tools::{BRIDGE, IP, NFT};

/// IANA's port for VXLAN (RFC 7348).
const VXLAN_PORT: u16 = 4_789;
/// Tunnels send from ports below this one, which no unprivileged program on a worker can bind.
const UNPRIVILEGED_PORTS: u16 = 1_024;
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
/// An abstract socket, which like the devices exists once in each network namespace.
const LOCK: &str = "cairn-networks";

/// It is in memory, so a full disk stops no update, and a reboot clears it with the devices.
const DIRECTORIES: &str = "/run/cairn-networks";

/// One network on this machine.
struct Segment<'a> {
    id: NetworkId,
    range: Ipv4Net,
    dns: Vec<Ipv4Addr>,
    guests: Vec<&'a LocalGuest>,
    /// The guests on other workers, each with the address of its worker.
    remote: BTreeMap<Ipv4Addr, Ipv4Addr>,
}

impl Segment<'_> {
    fn has_containers(&self) -> bool {
        self.guests.iter().any(|guest| guest.is_container)
    }

    fn peers(&self) -> BTreeSet<Ipv4Addr> {
        self.remote.values().copied().collect()
    }
}

/// The real [`Overlay`].
pub(crate) struct Bridges {
    /// The alias of this data directory's bridges.
    owner: String,
    lock: OnceLock<Result<UnixDatagram, String>>,
    /// The last result for each node's address. It stands in while a name does not resolve.
    resolved: Mutex<BTreeMap<String, Option<SocketAddrV4>>>,
    /// The last result for each target of a forwarded port.
    forwarded: Mutex<BTreeMap<String, Option<SocketAddrV4>>>,
    firewalls: foreign::Firewalls,
    /// The file with the last advertised address that has worked.
    address_file: PathBuf,
}

/// Resolves names, and keeps in `known` the last result of each.
fn resolve_all(
    known: &Mutex<BTreeMap<String, Option<SocketAddrV4>>>,
    names: BTreeSet<&String>,
) -> BTreeMap<String, SocketAddrV4> {
    let mut known = known.lock().expect("no code panics while it resolves names");
    known.retain(|name, _| names.contains(name));
    for name in names {
        let address = resolve(name).or(known.get(name).copied().flatten());
        known.insert(name.clone(), address);
    }
    known.iter().filter_map(|(name, address)| Some((name.clone(), (*address)?))).collect()
}

fn resolve(address: impl ToSocketAddrs) -> Option<SocketAddrV4> {
    address.to_socket_addrs().ok()?.find_map(|address| match address {
        SocketAddr::V4(address) => Some(address),
        SocketAddr::V6(_) => None,
    })
}

impl Bridges {
    pub(crate) fn new(dir: &Path) -> Self {
        let dir = dir.canonicalize().unwrap_or_else(|_| dir.into());
        let owner = format!("cairn-{:016x}", xxh3_64(dir.as_os_str().as_encoded_bytes()));
        Self {
            owner,
            lock: OnceLock::new(),
            resolved: Mutex::default(),
            forwarded: Mutex::default(),
            firewalls: Default::default(),
            address_file: dir.join("address"),
        }
    }

    /// Makes this node the one that manages the machine's private networks. Only the first call tries.
    pub(crate) fn claim(&self) -> Result<(), String> {
        let note = |why: &String| tracing::info!(why, "this worker has no private networks");
        self.lock.get_or_init(|| self.try_claim().inspect_err(note)).as_ref().map(drop).map_err(String::clone)
    }

    /// Where this node keeps the [`directory`] of each network.
    pub(crate) fn directories(&self) -> PathBuf {
        Path::new(DIRECTORIES).join(&self.owner)
    }

    pub(crate) fn is_claimed(&self) -> bool {
        matches!(self.lock.get(), Some(Ok(_)))
    }

    fn try_claim(&self) -> Result<UnixDatagram, String> {
        let needed = CapabilitySet::NET_ADMIN;
        let is_inherited = Uid::effective().is_root() || capability_is_in_ambient_set(needed) == Ok(true);
        if !is_inherited || !capabilities(None).is_ok_and(|sets| sets.effective.contains(needed)) {
            return Err("the node lacks CAP_NET_ADMIN".into());
        }
        if let Some(tool) = [IP, BRIDGE, NFT].into_iter().find(|tool| tools::find(tool).is_none()) {
            return Err(format!("{tool} is not installed"));
        }
        File::options()
            .read(true)
            .write(true)
            .open(tap::DEVICE)
            .map_err(|error| format!("{}: {error}", tap::DEVICE))?;
        let lock = std::os::unix::net::SocketAddr::from_abstract_name(LOCK).and_then(|it| UnixDatagram::bind_addr(&it));
        let lock = lock.map_err(|error| format!("another worker on this machine has them: {error}"))?;
        match Devices::read().and_then(|it| it.has_guests_of_other(&self.owner)).map_err(|error| error.to_string())? {
            true => Err("guests of another data directory use this machine's".into()),
            false => Ok(lock),
        }
    }

    /// The IPv4 addresses of all nodes that a topology names.
    fn nodes(&self, Topology { others, .. }: &Topology) -> BTreeMap<String, SocketAddrV4> {
        let names: BTreeSet<&String> = others.peers.iter().map(|peer| &peer.node).chain(&others.servers).collect();
        resolve_all(&self.resolved, names)
    }
}

/// Why no tunnel can lead to a peer.
fn unreached(address: Option<&SocketAddrV4>) -> Option<String> {
    match address.map(SocketAddrV4::ip) {
        None => Some("its name has no IPv4 address on this VM's worker".into()),
        Some(ip) if ip.is_loopback() || ip.is_unspecified() => Some(format!("it advertises the local address {ip}")),
        Some(_) => None,
    }
}

fn segments<'a>(topology: &'a Topology, nodes: &BTreeMap<String, SocketAddrV4>) -> Vec<Segment<'a>> {
    let mut all = BTreeMap::new();
    for guest @ LocalGuest { interface, .. } in &topology.guests {
        let new = || Segment {
            id: interface.id(),
            range: interface.range(),
            dns: tap::name_servers(interface),
            guests: Vec::new(),
            remote: BTreeMap::new(),
        };
        all.entry(interface.network_id).or_insert_with(new).guests.push(guest);
    }
    for peer in &topology.others.peers {
        let node = nodes.get(&peer.node).filter(|node| unreached(Some(node)).is_none());
        if let (Some(segment), Some(node)) = (all.get_mut(&peer.network_id), node) {
            segment.remote.extend(peer.guests.iter().map(|guest| (Ipv4Addr::from(*guest), *node.ip())));
        }
    }
    all.into_values().collect()
}

/// The address that tunnels send from, since peers accept no other. Behind NAT, the kernel chooses.
fn source(host: &str) -> io::Result<Option<Ipv4Addr>> {
    let lacking = || io::Error::other(format!("this worker's advertised host {host} has no IPv4 address"));
    let address = *resolve((host, 0)).ok_or_else(lacking)?.ip();
    Ok(Some(address).filter(|it| !it.is_loopback() && !it.is_unspecified() && UdpSocket::bind((*it, 0)).is_ok()))
}

fn enable_forwarding() -> io::Result<()> {
    if fs::read_to_string(FORWARDING)?.trim() == "0" {
        fs::write(FORWARDING, "1").map_err(|error| io::Error::other(format!("{FORWARDING}: {error}")))?;
    }
    Ok(())
}

impl Overlay for Bridges {
    fn reconcile(&self, topology: &Topology) -> io::Result<Shortfall> {
        if topology.guests.is_empty() && (!devices::exist()? || self.claim().is_err()) {
            return Ok(Shortfall::default());
        }
        let mut failed = BTreeMap::new();
        self.claim().map_err(io::Error::other)?;
        let nodes = self.nodes(topology);
        let mut segments = segments(topology, &nodes);
        let found = Devices::read()?;
        let mut note =
            |id, result: io::Result<()>| result.map_err(|error| failed.insert(id, error.to_string())).is_ok();
        found.disconnect_unused(&segments)?;
        let routes = Routes::read(&segments)?;
        // Running guests stay connected when an overlap appears.
        segments.retain(|it| {
            let may_exist = note(it.id, routes.check(it.range, &nodes)) || found.has_bridge(it.id);
            may_exist && note(it.id, found.create_bridge(it))
        });
        tools::run(NFT, &["-f", "-"], &firewall::ruleset(&segments, &nodes.values().copied().collect()))?;
        found.delete_unused_bridges(&segments)?;
        for segment in &segments {
            note(segment.id, found.connect(segment, &routes, &self.owner, source(&topology.host)));
        }
        if !segments.is_empty() {
            enable_forwarding()?;
        }
        // Containers learn of an instance only when there is a way to it.
        let with_containers: Vec<_> = segments.iter().filter(|it| it.has_containers()).map(|it| it.id).collect();
        directory::replace_all(&self.directories(), &with_containers, &topology.others.services)?;
        let host = &topology.host;
        let is_local = host == "localhost" || host.parse::<Ipv4Addr>().is_ok_and(|it| it.is_loopback());
        let own = is_local.then(|| format!("this VM's worker advertises the local address {host}"));
        let cause = |peer: &String| Some((peer.clone(), unreached(nodes.get(peer)).or_else(|| own.clone())?));
        let unreached = topology.others.peers.iter().filter_map(|peer| cause(&peer.node)).collect();
        Ok(Shortfall::new(failed, unreached))
    }
}
