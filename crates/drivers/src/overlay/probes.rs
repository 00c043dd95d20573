//! The real [`Paths`]: probes of a worker's own address, its tunnels and the instances that it calls.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, ToSocketAddrs as _, UdpSocket};
use std::path::Path;
use std::time::Duration;

use cairn_model::io::paths::{Dependencies, Paths};
use cairn_model::proto::v1::path_fault::Kind;
use cairn_model::proto::v1::{ForwardedPort, PathFault};

use super::{Bridges, VXLAN_PORT, forwards, resolve, source};

const TIMEOUT: Duration = Duration::from_millis(600);
/// The VXLAN identifier of a probe. No network has it.
pub(super) const PROBE_ID: u32 = 0xff_ffff;

pub(super) fn fault(kind: Kind, target: impl ToString, cause: impl ToString) -> PathFault {
    PathFault { kind: kind.into(), target: target.to_string(), cause: cause.to_string(), ..PathFault::default() }
}

fn connect(address: &str) -> io::Result<()> {
    let mut result = Err(io::Error::other("the name has no address"));
    for address in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT).map(drop));
    }
    result
}

/// Behind NAT a machine does not have its advertised address, and may not even reach it. So only an address that has worked
/// can fail. `record` keeps that through a reboot.
fn check_own(address: &str, record: &Path) -> io::Result<()> {
    if address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback()) {
        return Ok(());
    }
    let is_local = address.to_socket_addrs().into_iter().flatten().any(|it| UdpSocket::bind((it.ip(), 0)).is_ok());
    let result = if is_local { Ok(()) } else { connect(address) };
    if std::fs::read_to_string(record).is_ok_and(|known| known == address) {
        return result;
    }
    // After a failure, the next probe writes it.
    let _ = result.and_then(|()| std::fs::write(record, address));
    Ok(())
}

/// Sends a datagram to a peer's tunnel port. Its kernel answers "protocol unreachable" after all other firewalls have let
/// the datagram in, also while its node is stopped. No firewall refuses with that code by default.
fn check_tunnel(own: Option<&str>, peer: &str) -> io::Result<()> {
    let peer = resolve(peer).ok_or_else(|| io::Error::other("its name has no IPv4 address"))?;
    let host = own.and_then(|address| Some(address.rsplit_once(':')?.0));
    let socket = UdpSocket::bind((host.map(source).transpose()?.flatten().unwrap_or(Ipv4Addr::UNSPECIFIED), 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect((*peer.ip(), VXLAN_PORT))?;
    socket.send(&[[8, 0, 0, 0], (PROBE_ID << 8).to_be_bytes()].concat())?;
    match socket.recv(&mut [0]) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ENOPROTOOPT) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        Ok(_) | Err(_) => Err(io::Error::other("a probe gets no answer")),
    }
}

/// Whether the machine has an IPv6 address of global scope.
fn has_ipv6() -> bool {
    let table = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
    table.lines().any(|line| line.split_whitespace().nth(3) == Some("00"))
}

impl Paths for Bridges {
    fn probe(&self, dependencies: &Dependencies) -> Vec<PathFault> {
        let Dependencies { address, ranges, tunnels, backends, .. } = dependencies;
        let own = address.iter().map(|address| (Kind::Address, address, 0));
        let tunnels = tunnels.iter().map(|peer| (Kind::Tunnel, &peer.address, peer.worker));
        let backends = backends.iter().map(|backend| (Kind::Backend, &backend.address, backend.worker));
        std::thread::scope(|scope| {
            let mut probes = Vec::new();
            for (kind, target, peer) in own.chain(tunnels).chain(backends) {
                let probe = move || {
                    let result = match kind {
                        Kind::Address => check_own(target, &self.address_file),
                        Kind::Tunnel => check_tunnel(address.as_deref(), target),
                        _ => connect(target),
                    };
                    result.err().map(|error| PathFault { peer, ..fault(kind, target, error) })
                };
                // Tasks may have exhausted the thread limit, which says nothing about the path.
                probes.extend(std::thread::Builder::new().spawn_scoped(scope, probe));
            }
            let mut faults = self.firewalls.inspect(dependencies);
            faults.extend((!ranges.is_empty() && has_ipv6()).then(|| fault(Kind::HasIpv6, "", "")));
            faults.extend(probes.into_iter().filter_map(|probe| probe.join().ok()?));
            faults
        })
    }

    fn forward(&self, ports: &[ForwardedPort]) -> Vec<PathFault> {
        forwards::replace(self, ports)
    }
}
