//! Forwards a worker's ports to other workers, by NAT in an nftables table of its own. Replies must come back this way,
//! so the instance sees this worker as its client.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use cairn_model::io::PublishedPort;
use cairn_model::proto::v1::path_fault::Kind;
use cairn_model::proto::v1::{ForwardedPort, PathFault};

use super::firewall::{balance, renew_flows};
use super::probes::fault;
use super::tools::{self, NFT};
use super::{Bridges, DIRECTORIES, enable_forwarding, resolve_all};
use crate::driver::container::network::bind;

const DELETE: &str = "table inet cairn_forwards\ndelete table inet cairn_forwards\n";

/// Replaces the forwarded ports, and returns those that are left out.
pub(super) fn replace(bridges: &Bridges, ports: &[ForwardedPort]) -> Vec<PathFault> {
    let left_out = |port: &ForwardedPort, why: &str| fault(Kind::NotForwarded, port.number, why);
    // The rules would take the connections of another program that listens there.
    let is_free = |port: &&ForwardedPort| {
        port.is_held || bind(PublishedPort::new(port.number as u16, port.is_udp, Ipv4Addr::UNSPECIFIED), false).is_ok()
    };
    let (free, taken): (Vec<_>, Vec<_>) = ports.iter().partition(is_free);
    match install(bridges, &free) {
        Ok(()) => taken.iter().map(|port| left_out(port, "another program has it")).collect(),
        Err(error) => ports.iter().map(|port| left_out(port, &error.to_string())).collect(),
    }
}

fn install(bridges: &Bridges, ports: &[&ForwardedPort]) -> io::Result<()> {
    bridges.claim().map_err(io::Error::other)?;
    // It says that the table may exist, so that most workers never run nft for this.
    let mark = bridges.directories().with_extension("forwards");
    if ports.is_empty() {
        return if mark.exists() {
            tools::run(NFT, &["-f", "-"], DELETE).and_then(|_| fs::remove_file(mark))
        } else {
            Ok(())
        };
    }
    fs::create_dir_all(DIRECTORIES)?;
    fs::write(mark, "")?;
    let names = ports.iter().flat_map(|port| &port.backends).map(|backend| &backend.address);
    let addresses = resolve_all(&bridges.forwarded, names.collect());
    tools::run(NFT, &["-f", "-"], &ruleset(ports, &addresses))?;
    enable_forwarding()
}

/// Its translations come just before those of the worker's own containers.
fn ruleset(ports: &[&ForwardedPort], addresses: &BTreeMap<String, SocketAddrV4>) -> String {
    let [mut translations, mut zones, mut sources] = [const { String::new() }; 3];
    for ForwardedPort { number, is_udp, backends, .. } in ports {
        let port = format!("{} dport {number}", if *is_udp { "udp" } else { "tcp" });
        let selector = format!("ip daddr != 127.0.0.0/8 {port} fib daddr type local");
        let targets = Vec::from_iter(backends.iter().filter_map(|backend| addresses.get(&backend.address)));
        translations += &balance(&selector, &targets);
        zones.extend(is_udp.then(|| renew_flows(&selector, &targets)));
        sources.extend(
            targets.iter().map(|target| format!("ip daddr {} {port} ct status dnat masquerade\n", target.ip())),
        );
    }
    format!(
        r"{DELETE}table inet cairn_forwards {{
    chain ports {{
        {translations}
    }}
    chain zones {{
        type filter hook prerouting priority raw
        {zones}
    }}
    chain prerouting {{ type nat hook prerouting priority -101; jump ports; }}
    chain output {{ type nat hook output priority -101; jump ports; }}
    chain postrouting {{
        type nat hook postrouting priority srcnat
        {sources}
    }}
}}
"
    )
}
