//! The name server of one container. It answers for services, and passes other queries on to the worker's name servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use ipnet::Ipv4Net;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Docker's, which the configurations of proxies name.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORT: u16 = 53;
const TTL_SECONDS: u32 = 5;
/// Queries that wait for another server, and connections. More fail at once.
const PENDING_MAX: usize = 128;
/// The largest message over UDP (RFC 6891, section 6.2.5).
const DATAGRAM_BYTES_MAX: usize = 4_096;
/// For each of the worker's name servers. Clients give up after five seconds.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses of each name, which is in lower case.
pub(super) type Names = BTreeMap<String, Vec<Ipv4Addr>>;

pub(super) struct Resolver {
    udp: Socket,
    tcp: Socket,
    zone: Zone,
}

/// What the resolver knows by itself.
#[derive(Clone)]
struct Zone {
    names: Arc<Mutex<Names>>,
    range: Ipv4Net,
}

/// The values of a keyword in the worker's `resolv.conf`, which may change while a container runs.
fn of_worker(keyword: &str) -> Vec<String> {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    text.lines().filter_map(|line| Some(line.strip_prefix(keyword)?.trim().to_owned())).collect()
}

/// A container's `resolv.conf`. With `ndots:0`, a service's name is tried before the search domains.
pub(super) fn configuration() -> String {
    let search = of_worker("search").pop().map(|domains| format!("search {domains}\n")).unwrap_or_default();
    format!("nameserver {ADDRESS}\n{search}options ndots:0\n")
}

impl Resolver {
    /// Binds free ports in this thread's network namespace.
    pub(super) fn bind(names: Arc<Mutex<Names>>, range: Ipv4Net) -> io::Result<Self> {
        let bind = |kind| {
            let socket = Socket::new(Domain::IPV4, kind, None)?;
            socket.set_nonblocking(true)?;
            socket.bind(&SocketAddrV4::new(ADDRESS, 0).into()).map(|()| socket)
        };
        let tcp = bind(Type::STREAM)?;
        tcp.listen(PENDING_MAX as i32)?;
        Ok(Self { udp: bind(Type::DGRAM)?, tcp, zone: Zone { names, range } })
    }

    /// Those for UDP and for TCP.
    pub(super) fn addresses(&self) -> io::Result<[SocketAddrV4; 2]> {
        Ok([self.udp.local_addr()?, self.tcp.local_addr()?].map(|it| it.as_socket_ipv4().expect("it is bound to one")))
    }

    /// Returns only if it cannot start.
    pub(super) fn serve(self) -> io::Result<()> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let udp = Arc::new(UdpSocket::from_std(self.udp.into())?);
            let tcp = TcpListener::from_std(self.tcp.into())?;
            let (pending, mut buffer) = (Arc::new(Semaphore::new(PENDING_MAX)), vec![0; DATAGRAM_BYTES_MAX]);
            loop {
                let (zone, socket) = (self.zone.clone(), udp.clone());
                tokio::select! {
                    biased;
                    accepted = tcp.accept() => {
                        if let (Ok((stream, _)), Ok(permit)) = (accepted, pending.clone().try_acquire_owned()) {
                            tokio::spawn(async move { drop((timeout(CONNECTION_TIMEOUT, zone.converse(stream)).await, permit)) });
                        }
                    }
                    received = udp.recv_from(&mut buffer) => {
                        let Ok((len, client)) = received else { continue };
                        let query = buffer[..len].to_vec();
                        let send = move |reply: Option<Vec<u8>>| drop(reply.map(|it| socket.try_send_to(&it, client)));
                        match (zone.answer(&query), pending.clone().try_acquire_owned()) {
                            (None, Ok(permit)) => drop(tokio::spawn(async move {
                                send(forward(&query, false).await);
                                drop(permit);
                            })),
                            (own, _) => send(own.or_else(|| failure(&query))),
                        }
                    }
                }
            }
        })
    }
}

impl Zone {
    /// The reply to a query about a service, or about an address of the network.
    fn answer(&self, query: &[u8]) -> Option<Vec<u8>> {
        let query = Packet::parse(query).ok()?;
        let [question] = &query.questions[..] else { return None };
        let name = question.qname.to_string().to_ascii_lowercase();
        // MySQL and sshd wait for the name of each client.
        let reversed = name.strip_suffix(".in-addr.arpa").and_then(|it| it.parse::<Ipv4Addr>().ok());
        if reversed.is_some_and(|it| self.range.contains(&Ipv4Addr::from(it.to_bits().swap_bytes()))) {
            return reply_to(&query, RCODE::NameError).build_bytes_vec().ok();
        }
        let addresses = self.names.lock().expect("a panic aborts").get(&name)?.clone();
        let mut reply = reply_to(&query, RCODE::NoError);
        if matches!(question.qtype, QTYPE::TYPE(TYPE::A) | QTYPE::ANY) {
            let record =
                |it: Ipv4Addr| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, RData::A(it.into()));
            reply.answers = addresses.into_iter().map(record).collect();
        }
        reply.build_bytes_vec_compressed().ok()
    }

    async fn converse(&self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let query = read_message(&mut client).await?;
            let reply = match self.answer(&query) {
                None => forward(&query, true).await.ok_or(io::ErrorKind::InvalidData)?,
                Some(reply) => reply,
            };
            write_message(&mut client, &reply).await?;
        }
    }
}

fn reply_to<'a>(query: &Packet<'a>, code: RCODE) -> Packet<'a> {
    let mut reply = Packet::new_reply(query.id());
    reply.questions.clone_from(&query.questions);
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    *reply.rcode_mut() = code;
    reply
}

fn failure(query: &[u8]) -> Option<Vec<u8>> {
    reply_to(&Packet::parse(query).ok()?, RCODE::ServerFailure).build_bytes_vec().ok()
}

/// The reply of the first of the worker's name servers that neither refuses nor fails, as with the C library.
async fn forward(query: &[u8], over_tcp: bool) -> Option<Vec<u8>> {
    for server in of_worker("nameserver").iter().filter_map(|it| it.split_whitespace().next()?.parse().ok()) {
        if let Ok(Ok(reply)) = timeout(SERVER_TIMEOUT, ask(server, query, over_tcp)).await
            && !is_declined(&reply)
        {
            return Some(reply);
        }
    }
    failure(query)
}

fn is_declined(reply: &[u8]) -> bool {
    let code = simple_dns::header_buffer::rcode;
    reply.len() < 4 || matches!(code(reply), Ok(RCODE::Refused | RCODE::ServerFailure | RCODE::NotImplemented))
}

async fn ask(server: IpAddr, query: &[u8], over_tcp: bool) -> io::Result<Vec<u8>> {
    if over_tcp {
        let mut stream = TcpStream::connect((server, PORT)).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let (socket, mut reply) = (UdpSocket::bind((any, 0)).await?, Vec::with_capacity(DATAGRAM_BYTES_MAX));
    socket.connect((server, PORT)).await?;
    socket.send(query).await?;
    socket.recv_buf(&mut reply).await.map(|_| reply)
}

/// Over TCP, a message follows its length (RFC 1035, section 4.2.2).
async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await.map(|_| message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat()).await
}
