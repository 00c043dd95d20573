//! Allocates ports to attempts.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_model::ids::Token;
use cairn_model::io::NamedPort;
use cairn_model::proto::v1::TaskOptions;
use cairn_model::rules::route::PUBLIC_PORTS;
use cairn_model::rules::service::PORT_TAKEN;
use cairn_model::time::Monotonic;
use socket2::{Domain, Socket, Type};

use crate::driver::container::network::bind;

/// The default range of dynamic ports, below the kernel's ephemeral range.
const RANGE: RangeInclusive<u16> = 20_000..=29_999;
/// A port is not reused for this long after its attempt has ended, unless no other is free: clients may still have the old address.
const REUSE_DELAY: Duration = Duration::from_secs(60);

/// The ports that attempts have, or had.
pub(super) struct Ports {
    pub(super) range: RangeInclusive<u16>,
    /// Each attempt's ports, and when its end was first observed.
    given: BTreeMap<Token, (Vec<NamedPort>, Option<Monotonic>)>,
}

impl Default for Ports {
    fn default() -> Self {
        Self { range: RANGE, given: BTreeMap::new() }
    }
}

/// Binds without listening. A child that another thread forks has the socket until its `exec`, and a listening one
/// would keep the port taken for that long.
fn probe(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into()).map(|()| socket)
}

fn is_free(port: u16) -> io::Result<()> {
    // The machine may have no IPv6.
    match probe((Ipv6Addr::UNSPECIFIED, port).into()) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => probe((Ipv4Addr::UNSPECIFIED, port).into()).map(drop),
        bound => bound.map(drop),
    }
}

impl Ports {
    /// Allocates the `wanted` ports; 0 stands for any free one.
    ///
    /// # Errors
    /// Address in use: a fixed port is taken, or no dynamic one is free.
    pub(super) fn choose(
        &mut self,
        token: Token,
        wanted: &[NamedPort],
        options: &TaskOptions,
        now: Monotonic,
    ) -> io::Result<Vec<NamedPort>> {
        let mut chosen: Vec<NamedPort> = Vec::new();
        self.given.retain(|_, (_, ended)| ended.is_none_or(|at| now.since(at) < REUSE_DELAY));
        // Each attempt starts its search at another port. So does each node: clusters on one machine have the same
        // tokens, and a port looks free until its program has bound it.
        let offset = xxhash_rust::xxh3::xxh3_64(&std::process::id().to_be_bytes()) >> 32;
        let skipped = (token.0.wrapping_mul(61).wrapping_add(offset) % self.range.len().max(1) as u64) as usize;
        for (name, number) in wanted {
            // Another program may have the proxy's port on another address.
            let address = options.proxy.as_ref().and_then(|proxy| proxy.address.parse().ok());
            let is_free = |number| match (&options.network, address) {
                (Some(_), _) => bind(options.published(name, number).0, false).map(drop),
                (None, Some(address)) if PUBLIC_PORTS.contains(&&**name) => {
                    probe(SocketAddr::new(address, number)).map(drop)
                }
                (None, _) => is_free(number),
            };
            if *number > 0 {
                // The scheduler gives a port that an attempt has only to containers of the same service.
                let mut live = self.given.values().filter(|(_, ended)| ended.is_none()).flat_map(|(ports, _)| ports);
                let is_shared = options.network.is_some() && live.any(|(_, other)| other == number);
                match is_free(*number) {
                    _ if is_shared => chosen.push((name.clone(), *number)),
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                        let text = format!("port {number} ({name}) {PORT_TAKEN}");
                        return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
                    }
                    // The program may have permissions that the node lacks.
                    _ => chosen.push((name.clone(), *number)),
                }
                continue;
            }
            let is_taken = |port: u16, rests: bool| {
                let given = self.given.values().filter(|(_, ended)| rests || ended.is_none());
                let mut ports = given.flat_map(|(ports, _)| ports).chain(&chosen).chain(wanted);
                ports.any(|(_, other)| *other == port) || is_free(port).is_err()
            };
            let all = || self.range.clone().skip(skipped).chain(self.range.clone().take(skipped));
            // In a small range, an instance that keeps crashing would use up all ports.
            let Some(port) = [true, false].into_iter().find_map(|rests| all().find(|port| !is_taken(*port, rests)))
            else {
                let (first, last) = (self.range.start(), self.range.end());
                let text = format!("no port from {first} to {last} is free on this worker for {name}");
                return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
            };
            chosen.push((name.clone(), port));
        }
        if !chosen.is_empty() {
            self.given.insert(token, (chosen.clone(), None));
        }
        Ok(chosen)
    }

    /// Takes back the ports of an attempt that was not launched.
    pub(super) fn take_back(&mut self, token: Token) {
        self.given.remove(&token);
    }

    /// Records an attempt's ports, and when its end was first seen.
    pub(super) fn note(&mut self, token: Token, ports: &[NamedPort], ended: Option<Monotonic>) {
        if !ports.is_empty() {
            let (_, before) = self.given.entry(token).or_insert_with(|| (ports.to_vec(), None));
            *before = before.or(ended);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_is_given_to_one_attempt_and_rests_after_its_end() {
        let (mut ports, now) = (Ports::default(), Monotonic::from_nanos(0));
        let wanted = [("http".to_owned(), 0), ("admin".to_owned(), 0)];
        let first = ports.choose(Token(1), &wanted, &TaskOptions::default(), now).unwrap();
        assert_ne!(first[0].1, first[1].1);
        // This token starts its search at the same port.
        let again = Token(1 + RANGE.len() as u64);
        ports.note(Token(1), &first, Some(now));
        let second = ports.choose(again, &wanted, &TaskOptions::default(), now + REUSE_DELAY / 2).unwrap();
        assert!(second.iter().all(|port| !first.contains(port)), "{first:?} {second:?}");
        let third = ports.choose(again, &wanted, &TaskOptions::default(), now + REUSE_DELAY).unwrap();
        assert_eq!(third[0].1, first[0].1);
    }

    #[test]
    fn a_probe_that_a_child_has_inherited_takes_no_port() {
        let inherited = probe((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let address = inherited.local_addr().unwrap().as_socket().unwrap();
        is_free(address.port()).unwrap();
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn a_port_that_a_stranger_has_is_named() {
        let stranger = TcpListener::bind(("0.0.0.0", 0)).unwrap();
        let port = stranger.local_addr().unwrap().port();
        let error = Ports::default()
            .choose(Token(1), &[("http".into(), port)], &TaskOptions::default(), Monotonic::from_nanos(0))
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert!(error.to_string().contains(&format!("port {port} (http)")), "{error}");
    }

    #[test]
    fn the_proxy_needs_its_port_only_on_its_address() {
        let other = TcpListener::bind("127.0.0.2:0").unwrap();
        let wanted = [("http".to_owned(), other.local_addr().unwrap().port())];
        for (address, is_free) in [("127.0.0.3", true), ("127.0.0.2", false), ("", false)] {
            let proxy = Some(cairn_model::proto::v1::Proxy { address: address.into(), ..Default::default() });
            let chosen = Ports::default().choose(
                Token(1),
                &wanted,
                &TaskOptions { proxy, ..Default::default() },
                Monotonic::default(),
            );
            assert_eq!(chosen.is_ok(), is_free, "{address}");
        }
    }
}
