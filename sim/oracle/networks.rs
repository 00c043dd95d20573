//! Oracle: no address of a private network is live twice, a frame between two guests arrives, and a service's name leads
//! to its healthy containers (promised in docs/reference/networks.md). It reads only what the hosts' kernels have.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use cairn_model::ids::NetworkId;
use cairn_model::io::{LaunchRequest, Topology};

use super::attempts::Ledger;
use super::served::Answer;
use crate::cluster::Cluster;
use crate::host::network::HostId;
use crate::host::overlay::SimOverlay;

const UNIQUE: &str = "no address is live twice";
pub(crate) const CONFINED: &str = "a team uses only its own networks";
const CONNECTED: &str = "a guest starts in the network that it asked for";

/// An attempt begins. A VM gets its tap.
pub(crate) fn began(request: &LaunchRequest, overlay: Option<&SimOverlay>, ledger: &Ledger) {
    let token = request.launch.token;
    let guest = request.launch.guest.as_ref().filter(|guest| !guest.network.is_empty());
    if guest.is_none() && request.options.network.is_none() {
        return;
    }
    let (Some(interface), Some(mut kernel)) = (&request.interface, overlay.map(SimOverlay::kernel)) else {
        return ledger.violations.add(CONNECTED, format!("attempt {token} has no interface"));
    };
    let address = (NetworkId(interface.network_id.into()), Ipv4Addr::from(interface.address));
    let mut known = kernel.topology.guests.iter().map(|known| &known.interface);
    let is_connected = match guest {
        Some(guest) => {
            let is_wanted =
                guest.network == interface.network && ["", &address.1.to_string()].contains(&&*guest.address);
            is_wanted && known.any(|it| it == interface)
        }
        // A container needs only the bridge.
        None => known.any(|it| it.network_id == interface.network_id),
    };
    if !is_connected {
        ledger.violations.add(CONNECTED, format!("attempt {token} has {interface:?} in {:?}", kernel.topology));
    }
    if let Some((other, host)) = ledger.user_of(address).filter(|(other, _)| *other != token) {
        ledger.violations.add(UNIQUE, format!("attempt {token} began with {address:?} while {other} ran on {host}"));
    }
    ledger.take_address(address, token);
    kernel.taps.extend(guest.map(|_| (token, interface.clone())));
}

/// Follows a frame from one address to another. The receiver's published port must be forwarded, too.
pub(crate) fn deliver(cluster: &Cluster, network: NetworkId, [from, to]: [Ipv4Addr; 2]) -> Result<(), String> {
    let end = |address: Ipv4Addr| {
        let (token, host) =
            cluster.world.ledger.user_of((network, address)).ok_or(format!("no guest has {address}"))?;
        let member = cluster.members.iter().find(|member| member.host.id == host).expect("guests run on members");
        let overlay = member.host.overlay().expect("it has a guest");
        let kernel = overlay.kernel();
        match kernel.taps.contains_key(&token) {
            true => Ok((member.address().to_string(), kernel.topology.clone())),
            false => Err(format!("the tap of {address} was deleted under attempt {token}")),
        }
    };
    let ((sender, at_sender), (receiver, at_receiver)) = (end(from)?, end(to)?);
    let routes = at_sender.others.peers.iter().filter(|peer| u64::from(peer.network_id) == network.0);
    let routes: Vec<_> = routes.filter(|peer| peer.guests.contains(&to.into())).map(|peer| &peer.node).collect();
    if routes != Vec::from_iter((sender != receiver).then_some(&receiver)) {
        return Err(format!("{sender} sends frames for {to} to {routes:?}, and it runs on {receiver}"));
    }
    sometimes!(sender != receiver, "a frame crossed a tunnel");
    let is_published =
        at_receiver.guests.iter().any(|it| it.interface.address == u32::from(to) && !it.forwards.is_empty());
    if is_published { Ok(()) } else { Err(format!("{receiver} forwards no port to {to}")) }
}

/// The attempt that answers at an address, for a container on `from`.
fn reach(
    cluster: &Cluster,
    from: &Topology,
    own: HostId,
    address: (NetworkId, Ipv4Addr),
    job: &str,
) -> Result<Answer, String> {
    let ledger = &cluster.world.ledger;
    let (token, host) = ledger.user_of(address).ok_or(format!("nothing runs at {}", address.1))?;
    let node =
        cluster.members.iter().find(|it| it.host.id == host).expect("guests run on members").address().to_string();
    if host != own && !from.others.peers.iter().any(|it| it.node == node && it.guests.contains(&address.1.into())) {
        return Err(format!("host {own} has no tunnel to {}", address.1));
    }
    let mut answers = ledger.served().of_job(job).into_iter().map(|(_, answer)| answer);
    answers.find(|it| it.token == token).ok_or(format!("attempt {token} at {} does not answer for {job}", address.1))
}

/// What callers get of a service of containers.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// What its name resolves to.
    pub(crate) addresses: BTreeSet<u32>,
    /// The labels of the instances behind that name.
    pub(crate) labels: BTreeSet<String>,
    /// The hosts on which its published port answers.
    pub(crate) open_on: BTreeSet<HostId>,
}

/// Calls a service by its name from every host that has containers, and at its published port, in every way that the
/// kernels may choose. Fails if any call would.
pub(crate) fn call(cluster: &Cluster, job: &str, port: u16) -> Result<Calls, String> {
    let mut calls = Calls::default();
    let members = cluster.members.iter().filter(|member| !member.is_removed());
    for (host, overlay) in members.filter_map(|member| Some((member.host.id, member.host.overlay()?))) {
        let topology = overlay.kernel().topology.clone();
        let Some(network) = topology.guests.iter().find(|it| it.is_container).map(|it| it.interface.id()) else {
            continue;
        };
        let reach = |address: u32| reach(cluster, &topology, host, (network, address.into()), job);
        let service = topology.others.services.iter().find(|it| it.name == job && !it.backends.is_empty());
        let service = service.ok_or(format!("{job} leads nowhere on host {host}"))?;
        calls.addresses.insert(service.address);
        for backend in &service.backends {
            calls.labels.insert(reach(*backend)?.label);
        }
        let behind = topology.guests.iter().filter(|it| it.ports.iter().any(|(outer, _)| outer.number == port));
        let answers: Result<Vec<_>, _> = behind.map(|guest| reach(guest.interface.address)).collect();
        calls.open_on.extend(answers.is_ok_and(|all| !all.is_empty()).then_some(host));
    }
    Ok(calls)
}
