//! Holds the published ports of a VM in a private network, so that no other program binds them.
//!
//! The firewall forwards IPv4 connections from other machines. The shim relays the rest: IPv6, and connections from
//! this machine and its guests.

use std::io;
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::Builder;
use std::time::Duration;

use cairn_model::limits::RELAYED_CONNECTIONS_MAX;
use cairn_worker::supervisor::POLL;
use socket2::{Domain, SockRef, Socket, Type};

use super::Settings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Bound ports, each with the guest's port behind it.
pub(in crate::driver) struct Relay(Vec<(TcpListener, SocketAddr)>);

fn listen(port: u16) -> io::Result<TcpListener> {
    // The machine may have no IPv6.
    let Ok(socket) = Socket::new(Domain::IPV6, Type::STREAM, None) else { return TcpListener::bind(("0.0.0.0", port)) };
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
    socket.listen(RELAYED_CONNECTIONS_MAX as i32)?;
    Ok(socket.into())
}

impl Relay {
    pub(in crate::driver) fn bind(vm: &Settings) -> io::Result<Self> {
        let Some(interface) = &vm.interface else { return Ok(Self(Vec::new())) };
        let bind = |(outer, inner): &(u16, u16)| match listen(*outer) {
            Ok(listener) => Ok((listener, (interface.ip(), *inner).into())),
            Err(error) => {
                let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
                let hint = if is_denied { "; a port below 1024 needs CAP_NET_BIND_SERVICE" } else { "" };
                Err(io::Error::new(io::ErrorKind::InvalidInput, format!("bind port {outer}: {error}{hint}")))
            }
        };
        vm.forwards.iter().map(bind).collect::<io::Result<_>>().map(Self)
    }

    /// Accepts connections until the shim exits.
    pub(in crate::driver) fn serve(&mut self) {
        // Each listener and each connection holds one reference.
        let users = Arc::new(());
        let users_max = self.0.len() + RELAYED_CONNECTIONS_MAX;
        for (listener, guest) in self.0.drain(..) {
            let users = users.clone();
            std::thread::spawn(move || {
                for client in listener.incoming() {
                    let user = users.clone();
                    match client {
                        Ok(_) if Arc::strong_count(&user) > users_max => {}
                        Ok(client) => drop(Builder::new().spawn(move || drop((relay(&client, guest), user)))),
                        Err(_) => std::thread::sleep(POLL),
                    }
                }
            });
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
