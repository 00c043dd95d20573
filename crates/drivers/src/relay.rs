//! Listens on a worker's ports, and copies connections to a guest where the firewall cannot translate them.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use cairn_model::limits::RELAYED_CONNECTIONS_MAX;
use socket2::{Domain, SockRef, Socket, Type};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The kernel lowers it to `net.core.somaxconn`.
pub(crate) const BACKLOG: i32 = 4_096;

/// The unspecified address of IPv6 includes IPv4, also on a machine without IPv6.
pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// The relayed connections of one attempt. Each holds a reference to the counter.
#[derive(Default)]
pub(crate) struct Connections(Arc<()>);

impl Connections {
    /// Relays a connection on threads of its own, or closes it at the limit.
    pub(crate) fn add(&self, client: TcpStream, guest: SocketAddr) {
        if Arc::strong_count(&self.0) <= RELAYED_CONNECTIONS_MAX {
            let counted = self.0.clone();
            let _ = Builder::new().spawn(move || drop((relay(&client, guest), counted)));
        }
    }
}

fn relay(client: &TcpStream, guest: SocketAddr) -> io::Result<()> {
    let guest = &TcpStream::connect_timeout(&guest, CONNECT_TIMEOUT)?;
    for stream in [client, guest] {
        stream.set_nodelay(true)?;
        SockRef::from(stream).set_keepalive(true)?;
    }
    let copy = |mut from: &TcpStream, mut to: &TcpStream| match io::copy(&mut from, &mut to) {
        Ok(_) => drop(to.shutdown(Shutdown::Write)),
        Err(_) => drop([from, to].map(|stream| stream.shutdown(Shutdown::Both))),
    };
    std::thread::scope(|scope| Builder::new().spawn_scoped(scope, || copy(guest, client)).map(|_| copy(client, guest)))
}
