//! A container's own network. Its first stage sets that up, and then serves its names and follows its services on two
//! threads. Neither needs the node.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::Builder;
use std::time::Duration;

use cairn_model::io::{LaunchRequest, PublishedPort};
use cairn_model::proto::v1::{Interface, NetworkService};
use cairn_model::rules::namespace;
use cairn_model::rules::network::container::GATEWAY;
use cairn_model::rules::network::pool::gateway;
use cairn_model::rules::service::instance_of;
use cairn_sys::terminal::stderr::tell;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::SigSet;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use super::resolver::{self, Names, Resolver};
use super::stages::during;
use crate::driver::Machine;
use crate::overlay::{directory, veth};

/// How often the directory is read, and how long the pause is after a failure to apply it.
const POLL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(2);

/// A container's network in `launch.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Network {
    interface: Interface,
    directory: PathBuf,
    pub(super) hostname: String,
    hosts: Vec<String>,
    project: String,
    /// The service of which it is an instance; empty if it is none.
    service: String,
    ports: Vec<PublishedPort>,
    /// Pairs of a worker's port that is also open on IPv6, and the container's port behind it.
    #[serde(default)]
    ipv6: Vec<(u16, u16)>,
}

/// Binds a port of the worker without listening. If it `is_shared`, other containers' stages can bind it, too.
pub(crate) fn bind(port: PublishedPort, is_shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, if port.is_udp { Type::DGRAM } else { Type::STREAM }, None)?;
    // With this, an earlier program's closed connections are no obstacle. If it stayed set, a later program could listen.
    socket.set_reuse_address(!port.is_udp)?;
    socket.set_reuse_port(is_shared)?;
    socket.bind(&SocketAddrV4::new(port.address, port.number).into())?;
    socket.set_reuse_address(false)?;
    Ok(socket)
}

impl Network {
    pub(super) fn of(
        LaunchRequest { launch, options, interface, .. }: &LaunchRequest,
        machine: &Machine,
    ) -> Option<Self> {
        let (network, interface) = options.network.clone().zip(interface.clone())?;
        let name = namespace::split(&launch.name).1;
        let numbered = instance_of(name).zip(network.numbered_from);
        let own = numbered.map_or(name.into(), |((job, place), first)| format!("{job}-{}", place + first));
        let usual = || format!("{:.63}", own.replace(|it: char| !it.is_ascii_alphanumeric(), "-"));
        let ipv6 = launch.ports.iter().filter(|(name, _)| options.mapping(name).is_some_and(|it| it.has_ipv6));
        Some(Self {
            ipv6: ipv6.map(|(name, number)| (*number, options.published(name, *number).1)).collect(),
            directory: directory::path(&machine.directories, interface.id()),
            interface,
            hostname: Some(network.hostname).filter(|it| !it.is_empty()).unwrap_or_else(usual),
            hosts: network.hosts,
            project: options.project.clone(),
            service: instance_of(name).map_or("", |(job, _)| job).into(),
            ports: launch.ports.iter().map(|(name, number)| options.published(name, *number).0).collect(),
        })
    }

    /// Runs in the shim, which has the worker's network.
    pub(super) fn serve_ipv6(&self) -> io::Result<()> {
        for (outer, inner) in &self.ipv6 {
            super::ipv6::serve(*outer, self.interface.ip(), *inner, self.directory.clone())?;
        }
        Ok(())
    }

    /// The names and texts of the container's files in `/etc`.
    pub(super) fn files(&self) -> [(&str, String); 3] {
        let (own, worker) = (&self.hostname, gateway(self.interface.range()).to_string());
        let mut hosts =
            format!("127.0.0.1\tlocalhost\n::1\tip6-localhost ip6-loopback\n{}\t{own}\n", self.interface.ip());
        for (name, address) in self.hosts.iter().filter_map(|entry| entry.split_once('=')) {
            hosts += &format!("{}\t{name}\n", if address == GATEWAY { &worker } else { address });
        }
        [("hostname", format!("{own}\n")), ("hosts", hosts), ("resolv.conf", resolver::configuration())]
    }

    /// What the container can look up. An alias in its project hides a job of that name. Its own service means itself,
    /// because programs bind and check that name before they are healthy.
    fn names(&self, services: &[NetworkService]) -> Names {
        let address = |it: &NetworkService| {
            Ipv4Addr::from(if it.name == self.service { self.interface.address } else { it.address })
        };
        let mut names = Names::new();
        for service in services.iter().filter(|it| it.project == self.project) {
            service
                .aliases
                .iter()
                .for_each(|it| names.entry(it.to_ascii_lowercase()).or_default().push(address(service)));
        }
        for service in services {
            names.entry(service.name.clone()).or_insert_with(|| vec![address(service)]);
        }
        for service in services {
            for instance in &service.instances {
                let name = format!("{}-{}", service.name, instance.number);
                names.entry(name).or_insert_with(|| vec![instance.address.into()]);
            }
        }
        names
    }

    /// Moves the main thread into a new, connected network namespace. The sockets keep other programs from its ports.
    pub(super) fn enter(&self) -> io::Result<Vec<Socket>> {
        let hold =
            |port: &PublishedPort| bind(*port, true).map_err(during(format!("bind {}:{}", port.address, port.number)));
        let ports = self.ports.iter().map(hold).collect::<io::Result<_>>()?;
        let applied = fs::read(&self.directory).map_err(during(self.directory.display()))?;
        let services = directory::decode(&applied)?;
        let outside = File::open("/proc/self/ns/net")?;
        let leave = move || setns(&outside, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
        unshare(CloneFlags::CLONE_NEWNET)?;
        let create = || leave().and_then(|()| veth::create(&self.interface));
        std::thread::scope(|scope| Builder::new().spawn_scoped(scope, create)?.join().expect("a panic aborts"))?;
        veth::configure(&self.interface)?;
        let names = Arc::new(Mutex::new(self.names(&services)));
        let resolver = Resolver::bind(names.clone(), self.interface.range())?;
        let sockets = resolver.addresses()?;
        veth::translate(&services, sockets, true)?;
        // The threads inherit this mask, and so leave all signals to the main one.
        SigSet::all().thread_block()?;
        let network = self.clone();
        Builder::new().spawn(move || network.follow(applied, sockets, &names))?;
        Builder::new().spawn(move || {
            // The worker's name servers may be on its loopback interface.
            if let Err(error) = leave().and_then(|()| resolver.serve()) {
                tell(format_args!("error: the container's name server: {error}"));
            }
        })?;
        SigSet::all().thread_unblock()?;
        Ok(ports)
    }

    /// Applies each change of the directory. While that cannot be read, the last one holds.
    fn follow(&self, mut applied: Vec<u8>, resolver: [SocketAddrV4; 2], names: &Mutex<Names>) {
        loop {
            std::thread::sleep(POLL);
            let Some(bytes) = fs::read(&self.directory).ok().filter(|bytes| *bytes != applied) else { continue };
            match directory::decode(&bytes).and_then(|all| veth::translate(&all, resolver, false).map(|()| all)) {
                Ok(services) => {
                    *names.lock().expect("a panic aborts") = self.names(&services);
                    applied = bytes;
                }
                Err(error) => {
                    tell(format_args!("warning: the container's routes to services are out of date: {error}"));
                    std::thread::sleep(RETRY);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_counts_within_its_project_and_a_service_is_itself() {
        let service = |name: &str, project: &str, alias: &str, address| NetworkService {
            name: name.into(),
            project: project.into(),
            aliases: vec![alias.into()],
            address,
            ..NetworkService::default()
        };
        let services = [
            service("db", "", "x", 1),
            service("a-db", "a", "DB", 2),
            service("b-db", "b", "db", 3),
            service("a-web", "a", "web", 4),
        ];
        let interface = Interface { address: 9, ..Interface::default() };
        let network = Network { interface, project: "a".into(), service: "a-web".into(), ..Network::default() };
        let names: Vec<_> = network.names(&services).iter().map(|(name, all)| format!("{name} {all:?}")).collect();
        assert_eq!(names, ["a-db [0.0.0.2]", "a-web [0.0.0.9]", "b-db [0.0.0.3]", "db [0.0.0.2]", "web [0.0.0.9]"]);
    }
}
