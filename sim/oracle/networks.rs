//! Oracle: no address of a private network is live twice, and a frame between two guests arrives (promised in
//! docs/networks.md). It reads only what the hosts' kernels have.

use std::net::Ipv4Addr;

use cairn_model::ids::NetworkId;
use cairn_model::io::LaunchRequest;

use super::attempts::Ledger;
use crate::cluster::Cluster;
use crate::host::overlay::SimOverlay;

const UNIQUE: &str = "no address is live twice";
pub(crate) const CONFINED: &str = "a team uses only its own networks";
const CONNECTED: &str = "a guest starts in the network that it asked for";

/// An attempt begins. A guest gets its tap.
pub(crate) fn began(request: &LaunchRequest, overlay: Option<&SimOverlay>, ledger: &Ledger) {
    let token = request.launch.token;
    let Some(guest) = request.launch.guest.as_ref().filter(|guest| !guest.network.is_empty()) else { return };
    let (Some(interface), Some(mut kernel)) = (&request.interface, overlay.map(SimOverlay::kernel)) else {
        return ledger.violations.add(CONNECTED, format!("attempt {token} has no interface"));
    };
    let address = (NetworkId(interface.network_id.into()), Ipv4Addr::from(interface.address));
    let is_wanted = guest.network == interface.network && ["", &address.1.to_string()].contains(&&*guest.address);
    if !is_wanted || kernel.topology.guests.iter().all(|known| known.interface != *interface) {
        ledger.violations.add(CONNECTED, format!("attempt {token} has {interface:?} in {:?}", kernel.topology));
    }
    if let Some((other, host)) = ledger.user_of(address).filter(|(other, _)| *other != token) {
        ledger.violations.add(UNIQUE, format!("attempt {token} began with {address:?} while {other} ran on {host}"));
    }
    ledger.take_address(address, token);
    kernel.taps.insert(token, interface.clone());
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
