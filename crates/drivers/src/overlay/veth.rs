//! A container's connection to its bridge, and the rules in its own network namespace. Both vanish with that namespace.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::{fs, io};

use cairn_model::limits::NETWORK_MTU;
use cairn_model::proto::v1::{Interface, NetworkService};
use cairn_model::rules::network::pool::{gateway, mac};

use super::devices::{self, VETHS, bridge};
use super::firewall::{balance, renew_flows};
use super::tools::{self, IP, NFT, batch};

pub(super) fn name(interface: &Interface) -> String {
    format!("{VETHS}{:08x}", interface.address)
}

/// Without `hairpin`, a container would not reach its own published port where bridged frames pass the firewall.
pub(super) fn plug_commands(interface: &Interface) -> [String; 2] {
    let (name, bridge) = (name(interface), bridge(interface.id()));
    [
        format!("link set {name} master {bridge} mtu {NETWORK_MTU} up"),
        format!("link set {name} type bridge_slave hairpin on"),
    ]
}

/// In the worker's namespace: creates the pair, with its other end in that of the main thread of this process.
pub(crate) fn create(interface: &Interface) -> io::Result<()> {
    let (name, mac, process) = (name(interface), mac(interface.ip()), std::process::id());
    // Sockets that are still closing keep an earlier attempt's namespace alive.
    if devices::names()?.contains(&name) {
        let _ = batch(IP, &[format!("link delete {name}")]);
    }
    // The kernel's default is a queue for each processor, and it waits for an RCU grace period to drop all but one.
    let both = format!("mtu {NETWORK_MTU} numtxqueues 1 numrxqueues 1");
    let add = format!("link add {name} {both} type veth peer name eth0 {both} address {mac} netns {process}");
    batch(IP, &[&[add][..], &plug_commands(interface)].concat())
}

/// In the container's namespace: gives it its address and its route, and lets every user bind any port and ping.
pub(crate) fn configure(interface: &Interface) -> io::Result<()> {
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
    // A worker in a user namespace lacks these groups, and a kernel may lack IPv6.
    let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {}", i32::MAX));
    let _ = fs::write("/proc/sys/net/ipv6/conf/eth0/disable_ipv6", "1");
    let commands = [
        "link set lo up".into(),
        format!("address add {}/{} broadcast + dev eth0", interface.ip(), interface.prefix_length),
        "link set eth0 up".into(),
        format!("route add default via {}", gateway(interface.range())),
    ];
    batch(IP, &commands)
}

/// In the container's namespace: sends each service's address to its instances, and port 53 of the resolver to its
/// sockets for UDP and TCP. The container can thus bind that port itself.
pub(crate) fn translate(services: &[NetworkService], [udp, tcp]: [SocketAddrV4; 2], is_first: bool) -> io::Result<()> {
    let (mut translations, mut zones, mut refusals) = (String::new(), String::new(), String::new());
    for service in services {
        let selector = format!("ip daddr {}", Ipv4Addr::from(service.address));
        let backends: Vec<Ipv4Addr> = service.backends.iter().copied().map(Ipv4Addr::from).collect();
        translations += &balance(&selector, &backends);
        zones += &renew_flows(&selector, &backends);
        // Nothing answers at the address of an instance that has ended, so its callers would wait for minutes.
        for (state, kept) in [("new", &service.backends), ("established", &service.connected)] {
            let others = String::from_iter(kept.iter().map(|it| format!("{}, ", Ipv4Addr::from(*it))));
            let others = if kept.is_empty() { others } else { format!("ip daddr != {{ {others}}}") };
            refusals += &format!("ct original {selector} ct state {state} {others} goto refuse\n");
        }
    }
    // A deletion makes nft wait for an RCU grace period.
    let flush = if is_first { "" } else { "flush table ip cairn" };
    let resolver = udp.ip();
    let script = format!(
        "{flush}
table ip cairn {{
    chain zones {{
        type filter hook output priority raw
        {zones}
    }}
    chain services {{
        type nat hook output priority -100
        ip daddr {resolver} udp dport 53 dnat to {udp}
        ip daddr {resolver} tcp dport 53 dnat to {tcp}
        {translations}
    }}
    chain refuse {{ meta l4proto tcp reject with tcp reset; reject; }}
    chain unserved {{
        type filter hook output priority filter
        ct direction reply accept
        {refusals}
    }}
}}
"
    );
    tools::run(NFT, &["-f", "-"], &script).map(drop)
}
