//! Opens a container's published ports on its worker's IPv6 addresses. Containers have only IPv4, so the shim relays.
//!
//! The shims of a service's instances share each port. One listens only while its instance takes the service's
//! connections, so an update moves the port as it does for IPv4.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use socket2::{Domain, Socket, Type};

use crate::overlay::directory;
use crate::relay::{BACKLOG, Connections};

const POLL_MS: u8 = 100;
/// A predecessor listens this much longer, because its successor reads the directory at another moment.
const OVERLAP: Duration = Duration::from_secs(1);

fn bind(port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.set_only_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
    Ok(socket)
}

/// Relays the worker's port `outer` to the container's port `inner`, until the shim exits.
pub(super) fn serve(outer: u16, container: Ipv4Addr, inner: u16, directory: PathBuf) -> io::Result<()> {
    bind(outer).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, format!("bind [::]:{outer}: {error}")))?;
    let is_serving = move || {
        let services = fs::read(&directory).and_then(|bytes| directory::decode(&bytes)).unwrap_or_default();
        services.iter().any(|service| service.backends.contains(&container.into()))
    };
    let run = move || {
        let connections = Connections::default();
        loop {
            std::thread::sleep(Duration::from_millis(POLL_MS.into()));
            if !is_serving() {
                continue;
            }
            let Ok(listener) = bind(outer).and_then(|it| it.listen(BACKLOG).map(|()| TcpListener::from(it))) else {
                continue;
            };
            let mut served = std::time::Instant::now();
            while served.elapsed() < OVERLAP {
                if is_serving() {
                    served = std::time::Instant::now();
                }
                let _ = poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], POLL_MS);
                for client in listener.incoming().map_while(Result::ok) {
                    connections.add(client, (container, inner).into());
                }
            }
        }
    };
    std::thread::Builder::new().spawn(run).map(drop)
}
