//! A guest's connection to its bridge. The shim's child makes it, just before the hypervisor starts.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use cairn_model::limits::{NETWORK_DNS_MAX, NETWORK_MTU};
use cairn_model::proto::v1::Interface;
use nix::unistd::Uid;
use tun_rs::{DeviceBuilder, Layer};

use super::devices::{self, TAPS, bridge};
use super::tools::{IP, batch};

pub(super) const DEVICE: &str = "/dev/net/tun";
/// The second file has the real name servers where the first names systemd's stub on the loopback interface.
const RESOLVERS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The name is the same on every worker, because Firecracker's snapshots contain it.
pub(crate) fn name(interface: &Interface) -> String {
    format!("{TAPS}{:08x}", interface.address)
}

pub(super) fn plug_command(interface: &Interface) -> String {
    format!("link set {} master {} mtu {NETWORK_MTU} up", name(interface), bridge(interface.id()))
}

/// Deletes a tap that an earlier attempt has left.
pub(crate) fn delete(interface: &Interface) -> io::Result<()> {
    let name = name(interface);
    if devices::names()?.contains(&name) { batch(IP, &[format!("link delete {name}")]) } else { Ok(()) }
}

/// Creates a tap that vanishes with its descriptor.
pub(crate) fn open(interface: &Interface) -> io::Result<OwnedFd> {
    delete(interface)?;
    let tap = DeviceBuilder::new().name(name(interface)).layer(Layer::L2).offload(true).enable(false).build_sync()?;
    batch(IP, &[plug_command(interface)])?;
    tap.as_fd().try_clone_to_owned()
}

/// Creates a tap that `user` can open by its name. It stays until it is deleted.
pub(crate) fn create(interface: &Interface, user: Uid) -> io::Result<()> {
    delete(interface)?;
    batch(IP, &[format!("tuntap add {} mode tap user {user} vnet_hdr", name(interface)), plug_command(interface)])
}

/// A guest's name servers: its network's, or else those of this machine that it can reach.
pub(crate) fn name_servers(interface: &Interface) -> Vec<Ipv4Addr> {
    let of_file = |path| -> Vec<Ipv4Addr> {
        let text = fs::read_to_string(path).unwrap_or_default();
        let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
        servers.flat_map(str::parse).filter(|it: &Ipv4Addr| !it.is_loopback()).take(NETWORK_DNS_MAX).collect()
    };
    match &interface.dns[..] {
        [] => RESOLVERS.into_iter().map(of_file).find(|servers| !servers.is_empty()).unwrap_or_default(),
        servers => servers.iter().flat_map(|server| server.parse()).collect(),
    }
}
