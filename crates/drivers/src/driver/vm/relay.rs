//! Holds the published ports of a VM in a private network, so that no other program binds them.
//!
//! The firewall forwards IPv4 connections from other machines. The shim relays the rest: IPv6, and connections from
//! this machine and its guests.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use cairn_worker::supervisor::POLL;

use super::Settings;
use crate::relay::{Connections, listen};

/// Bound ports, each with the guest's port behind it.
pub(in crate::driver) struct Relay(Vec<(TcpListener, SocketAddr)>);

impl Relay {
    pub(in crate::driver) fn bind(vm: &Settings) -> io::Result<Self> {
        let Some(interface) = &vm.interface else { return Ok(Self(Vec::new())) };
        let bind = |(outer, inner): &(u16, u16)| match listen((Ipv6Addr::UNSPECIFIED, *outer).into()) {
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
        let connections = Arc::new(Connections::default());
        for (listener, guest) in self.0.drain(..) {
            let connections = connections.clone();
            std::thread::spawn(move || {
                for client in listener.incoming() {
                    match client {
                        Ok(client) => connections.add(client, guest),
                        Err(_) => std::thread::sleep(POLL),
                    }
                }
            });
        }
    }
}
