//! Keeps a guest from its worker's loopback interface.
//!
//! QEMU's user network turns a guest's packets into connections of the QEMU process. It sends those for its gateway to
//! 127.0.0.1, passes those for 127.0.0.1 on as they are, and has no option against either. So the frames of a guest take
//! a detour through the shim (QEMU's `filter-redirector`), which drops every one that could open such a connection.
//!
//! Forwarded ports keep working: their clients appear to the guest as the gateway, and replies open nothing.

use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::sync::mpsc;

/// The addresses of QEMU's default user network.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);
const RESOLVER_V6: Ipv6Addr = Ipv6Addr::new(0xfec0, 0, 0, 0, 0, 0, 0, 3);
const DHCP_SERVERS_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);

const ETHERNET_IPV4: u16 = 0x0800;
const ETHERNET_ARP: u16 = 0x0806;
const ETHERNET_IPV6: u16 = 0x86dd;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMP_V6: u8 = 58;
const DNS: u16 = 53;
const DHCP: u16 = 67;
const DHCP_V6: u16 = 547;
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;

/// Longer frames are dropped. The user network's MTU is 1,500.
const FRAME_BYTES_MAX: u64 = 16 * 1024;
/// Frames that wait for QEMU. More are dropped, as on any network.
const FRAMES_MAX: usize = 1_024;

/// Passes the allowed frames from one of QEMU's sockets to the other, until QEMU exits.
pub(super) fn spawn(from_guest: UnixStream, mut to_network: UnixStream) {
    // QEMU reads nothing while it writes a burst, so one thread for both directions could deadlock with it.
    let (queue, frames) = mpsc::sync_channel::<Vec<u8>>(FRAMES_MAX);
    std::thread::spawn(move || frames.iter().try_for_each(|frame| to_network.write_all(&frame)));
    std::thread::spawn(move || -> io::Result<()> {
        let mut from_guest = BufReader::with_capacity(64 * 1024, from_guest);
        loop {
            // Each frame has its length before it.
            let mut head = [0; 4];
            from_guest.read_exact(&mut head)?;
            let len = u64::from(u32::from_be_bytes(head));
            if len > FRAME_BYTES_MAX {
                io::copy(&mut from_guest.by_ref().take(len), &mut io::sink())?;
                continue;
            }
            let mut framed = head.to_vec();
            framed.resize(head.len() + len as usize, 0);
            from_guest.read_exact(&mut framed[head.len()..])?;
            if allows(&framed[head.len()..]) == Some(true) {
                let _ = queue.try_send(framed);
            }
        }
    });
}

fn bytes<const N: usize>(packet: &[u8], at: usize) -> Option<[u8; N]> {
    packet.get(at..at + N)?.try_into().ok()
}

fn word(packet: &[u8], at: usize) -> Option<u16> {
    bytes(packet, at).map(u16::from_be_bytes)
}

/// Whether an Ethernet frame may pass; `None` if it is truncated.
fn allows(frame: &[u8]) -> Option<bool> {
    let packet = frame.get(14..)?;
    match word(frame, 12)? {
        ETHERNET_ARP => Some(true),
        ETHERNET_IPV4 => allows_v4(packet),
        ETHERNET_IPV6 => allows_v6(packet),
        _ => Some(false),
    }
}

fn allows_v4(packet: &[u8]) -> Option<bool> {
    let to = Ipv4Addr::from(bytes(packet, 16)?);
    // Linux connects 0.0.0.0 to loopback, and delivers multicast and broadcast to its own sockets.
    let is_local = matches!(to.octets(), [0 | 127 | 224.., ..] | [10, 0, 2, _]);
    if !is_local {
        return Some(true);
    }
    // A later fragment could replace the header that was checked.
    let is_fragment = word(packet, 6)? & 0x3fff != 0;
    let payload = packet.get(usize::from(packet[0] & 0xf) * 4..)?;
    Some(match (packet[9], to) {
        _ if is_fragment => false,
        (ICMP, GATEWAY | RESOLVER) => true,
        (TCP | UDP, RESOLVER) => word(payload, 2)? == DNS,
        (UDP, GATEWAY | Ipv4Addr::BROADCAST) => word(payload, 2)? == DHCP,
        (TCP, GATEWAY) => payload.get(13)? & (TCP_SYN | TCP_ACK) != TCP_SYN,
        _ => false,
    })
}

fn allows_v6(packet: &[u8]) -> Option<bool> {
    let to = Ipv6Addr::from(bytes(packet, 24)?);
    let is_global = to.segments()[0] & 0xe000 == 0x2000;
    Some(match (packet[6], to) {
        _ if is_global || to.is_unique_local() => true,
        // Neighbour and router discovery.
        (ICMP_V6, _) => true,
        (TCP | UDP, RESOLVER_V6) => word(packet, 42)? == DNS,
        (UDP, DHCP_SERVERS_V6) => word(packet, 42)? == DHCP_V6,
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn frame(to: &str, protocol: u8, port: u16, flags: u8) -> Vec<u8> {
        let (kind, header) = match to.parse().unwrap() {
            IpAddr::V4(to) => {
                (ETHERNET_IPV4, [&[0x45, 0, 0, 0, 0, 0, 0, 0, 0, protocol][..], &[0; 6], &to.octets()].concat())
            }
            IpAddr::V6(to) => (ETHERNET_IPV6, [&[0x60, 0, 0, 0, 0, 0, protocol][..], &[0; 17], &to.octets()].concat()),
        };
        [&[0; 12][..], &kind.to_be_bytes(), &header, &[0; 2], &port.to_be_bytes(), &[0; 9], &[flags]].concat()
    }

    #[test]
    fn nothing_opens_a_connection_to_loopback() {
        let v4 =
            ["10.0.2.2", "10.0.2.3", "10.0.2.9", "127.0.0.1", "127.9.9.9", "0.0.0.0", "255.255.255.255", "224.0.0.1"];
        for to in v4.into_iter().chain(["::1", "::", "::ffff:127.0.0.1", "fec0::2", "fec0::3", "ff02::1"]) {
            for protocol in [TCP, UDP] {
                assert_eq!(allows(&frame(to, protocol, 7400, TCP_SYN)), Some(false), "{to} {protocol}");
            }
        }
        let mut fragment = frame("10.0.2.2", TCP, 7400, TCP_ACK);
        fragment[20] = 0x20;
        assert_eq!(allows(&fragment), Some(false));
        let whole = frame("10.0.2.2", TCP, 7400, TCP_ACK);
        assert!((0..whole.len()).all(|len| allows(&whole[..len]).is_none()));
    }

    #[test]
    fn replies_name_service_and_other_hosts_pass() {
        for (to, protocol, port, flags) in [
            ("10.0.2.2", TCP, 50_000, TCP_SYN | TCP_ACK),
            ("10.0.2.3", UDP, DNS, 0),
            ("255.255.255.255", UDP, DHCP, 0),
            ("192.0.2.1", TCP, 443, TCP_SYN),
            ("2001:db8::1", TCP, 443, TCP_SYN),
            ("ff02::2", ICMP_V6, 0, 0),
        ] {
            assert_eq!(allows(&frame(to, protocol, port, flags)), Some(true), "{to}");
        }
    }
}
