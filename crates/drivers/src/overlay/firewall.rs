//! The nftables rules of all private networks on a machine. They contain only numbers and addresses, and no user's text.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddrV4;

use cairn_model::io::PublishedPort;
use cairn_model::rules::network::pool::{gateway, mac};
use xxhash_rust::xxh3::xxh3_64;

use super::devices::{BRIDGES, TAPS, TUNNELS, bridge};
use super::{Segment, UNPRIVILEGED_PORTS, VXLAN_PORT, tap};

/// Deletes both tables. Only one that exists can be deleted.
const DELETE: &str = "table bridge cairn\ndelete table bridge cairn\ntable inet cairn\ndelete table inet cairn\n";
const REFUSE: &str = "reject with icmpx type admin-prohibited";

/// A script that replaces Cairn's tables in one transaction. VMs must not reach `nodes`.
pub(super) fn ruleset(segments: &[Segment<'_>], nodes: &BTreeSet<SocketAddrV4>) -> String {
    if segments.is_empty() { DELETE.into() } else { [DELETE, &frames(segments), &packets(segments, nodes)].concat() }
}

/// The elements of a set. nft refuses an empty list.
fn elements(items: impl Iterator<Item = String>) -> String {
    let items = Vec::from_iter(items.collect::<BTreeSet<_>>());
    if items.is_empty() { String::new() } else { format!("elements = {{ {} }};", items.join(", ")) }
}

/// Rules that send the new connections which `selector` matches to `targets`, with equal chances.
pub(super) fn balance(selector: &str, targets: &[impl Display]) -> String {
    let rule = |(left, target): (usize, _)| format!("{selector} numgen random mod {left} 0 dnat ip to {target}\n");
    (1..=targets.len()).rev().zip(targets).map(rule).collect()
}

/// A UDP flow never ends, and would keep a former target. With this rule it is a new flow when the targets change.
pub(super) fn renew_flows(selector: &str, targets: &[impl Display]) -> String {
    let zone = xxh3_64(targets.iter().map(ToString::to_string).collect::<String>().as_bytes()) % 65_535 + 1;
    format!("{selector} meta l4proto udp ct original zone set {zone}\n")
}

/// The chains for the published ports of containers.
fn published_ports(segments: &[Segment<'_>]) -> String {
    let mut all = BTreeMap::<PublishedPort, Vec<SocketAddrV4>>::new();
    for guest in segments.iter().flat_map(|it| &it.guests) {
        for (port, inner) in &guest.ports {
            all.entry(*port).or_default().push(SocketAddrV4::new(guest.interface.ip(), *inner));
        }
    }
    let (mut translations, mut zones) = (String::new(), String::new());
    for (PublishedPort { number, is_udp, address, .. }, targets) in &all {
        let to = if address.is_unspecified() { "meta nfproto ipv4".into() } else { format!("ip daddr {address}") };
        let selector = format!("{to} {} dport {number} fib daddr type local", if *is_udp { "udp" } else { "tcp" });
        translations += &balance(&selector, targets);
        zones.extend(is_udp.then(|| renew_flows(&selector, targets)));
    }
    format!(
        r#"chain ports {{
        {translations}
    }}
    chain zones {{
        {zones}
    }}
    chain arriving {{ type filter hook prerouting priority raw; iifname "{BRIDGES}*" ip daddr 127.0.0.0/8 drop; jump zones; }}
    chain leaving {{ type filter hook output priority raw; jump zones; }}
    chain local_ports {{ type nat hook output priority -100; jump ports; }}"#
    )
}

/// A VM sends only as itself; a container lacks the capabilities to do otherwise.
/// Every worker has the gateway's address, so none of its frames crosses a tunnel.
fn frames(segments: &[Segment<'_>]) -> String {
    let interfaces =
        segments.iter().filter(|it| !it.has_containers()).flat_map(|it| &it.guests).map(|guest| &guest.interface);
    let guests = elements(interfaces.map(|it| format!("\"{}\" . {} . {}", tap::name(it), mac(it.ip()), it.ip())));
    format!(
        r#"table bridge cairn {{
    set guests {{ type ifname . ether_addr . ipv4_addr; {guests} }}
    chain sources {{
        type filter hook prerouting priority filter
        iifname != "{TAPS}*" accept
        ether type ip iifname . ether saddr . ip saddr @guests accept
        ether type arp iifname . ether saddr . arp saddr ip @guests iifname . arp saddr ether . arp saddr ip @guests accept
        drop
    }}
    chain input {{ type filter hook input priority filter; iifname "{TUNNELS}*" drop; }}
    chain output {{ type filter hook output priority filter; oifname "{TUNNELS}*" drop; }}
}}
"#
    )
}

fn packets(segments: &[Segment<'_>], nodes: &BTreeSet<SocketAddrV4>) -> String {
    let guests = || segments.iter().flat_map(|it| &it.guests);
    let forwards = || guests().flat_map(|guest| guest.forwards.iter().map(|ports| (guest.interface.ip(), *ports)));
    let each = |rule: &dyn Fn(&Segment<'_>) -> String| segments.iter().map(rule).collect::<Vec<_>>().join("\n");
    let nodes = elements(nodes.iter().map(|node| format!("{} . {}", node.ip(), node.port())));
    let published = elements(forwards().map(|(_, (outer, _))| outer.to_string()));
    let resolvers = segments.iter().flat_map(|it| it.dns.iter().map(|dns| format!("\"{}\" . {dns}", bridge(it.id))));
    let resolvers = elements(resolvers);
    let dns = "iifname . ip daddr @resolvers meta l4proto { tcp, udp } th dport 53 accept";
    let peers = each(&|it| {
        format!("set peers_{} {{ type ipv4_addr; {} }}", it.id, elements(it.peers().iter().map(ToString::to_string)))
    });
    // The identifier has 24 bits, 12 bytes after the start of the UDP header.
    let tunnels = each(&|Segment { id, .. }| {
        let tunnel = format!("udp dport {VXLAN_PORT} @th,96,24 {id}");
        format!("{tunnel} ip saddr @peers_{id} udp sport < {UNPRIVILEGED_PORTS} accept\n{tunnel} drop")
    });
    // Their chain comes after those of other firewalls, so an answer proves that the tunnel is open.
    let probe = format!("udp dport {VXLAN_PORT} @th,96,24 {}", super::probes::PROBE_ID);
    let probes = each(&|it| format!("{probe} ip saddr @peers_{} reject with icmp type prot-unreachable", it.id));
    let pings = each(&|it| {
        format!("iifname \"{}\" ip daddr {} icmp type echo-request accept", bridge(it.id), gateway(it.range))
    });
    // With the module br_netfilter, bridged frames pass this table, too.
    let within = each(&|it| format!("iifname \"{0}\" oifname \"{0}\" accept", bridge(it.id)));
    let masquerade =
        each(&|it| format!("ip saddr {} oifname != {{ \"lo\", \"{}\" }} masquerade", it.range, bridge(it.id)));
    let of_containers = || segments.iter().filter(|it| it.has_containers());
    let containers = elements(of_containers().map(|it| format!("\"{}\"", bridge(it.id))));
    // The replies to these clients would not pass the gateway.
    let hairpin = |it: &Segment<'_>| {
        format!("oifname \"{}\" ct status dnat ip saddr {{ 127.0.0.0/8, {} }} masquerade\n", bridge(it.id), it.range)
    };
    let hairpins: String = of_containers().map(hairpin).collect();
    let ports = published_ports(segments);
    let dnat: String =
        forwards().map(|(guest, (outer, inner))| format!("tcp dport {outer} dnat ip to {guest}:{inner}\n")).collect();
    format!(
        r#"table inet cairn {{
    set nodes {{ type ipv4_addr . inet_service; {nodes} }}
    set published {{ type inet_service; {published} }}
    set resolvers {{ type ifname . ipv4_addr; {resolvers} }}
    set containers {{ type ifname; {containers} }}
    {peers}
    {ports}
    chain output {{
        type filter hook output priority filter
        oifname != @containers accept
        ct status dnat accept
        ct direction original meta skuid != 0 {REFUSE}
    }}
    chain to_worker {{
        ct direction reply accept
        iifname @containers udp dport {VXLAN_PORT} {REFUSE}
        iifname @containers accept
        {pings}
        {dns}
        tcp dport @published accept
        {REFUSE}
    }}
    chain input {{
        type filter hook input priority filter
        iifname "{BRIDGES}*" goto to_worker
        {tunnels}
    }}
    chain probes {{
        type filter hook input priority 1000
        {probes}
    }}
    chain to_outside {{
        ct state invalid drop
        udp dport {VXLAN_PORT} {REFUSE}
        ct direction reply accept
        iifname @containers accept
        {dns}
        ip daddr 169.254.0.0/16 {REFUSE}
        ip daddr . tcp dport @nodes {REFUSE}
    }}
    chain forward {{
        type filter hook forward priority filter
        {within}
        iifname "{BRIDGES}*" oifname "{BRIDGES}*" ct status dnat accept
        iifname "{BRIDGES}*" oifname "{BRIDGES}*" {REFUSE}
        iifname "{BRIDGES}*" goto to_outside
        oifname != "{BRIDGES}*" accept
        ct state established,related accept
        ct status dnat accept
        drop
    }}
    chain prerouting {{
        type nat hook prerouting priority dstnat
        ip daddr != 127.0.0.0/8 jump ports
        iifname "{BRIDGES}*" accept
        fib daddr type != local accept
        {dnat}
    }}
    chain postrouting {{
        type nat hook postrouting priority srcnat
        {masquerade}
        {hairpins}
    }}
}}
"#
    )
}
