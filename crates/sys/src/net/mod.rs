//! The TCP network: listeners, and channels over tonic's transport.

mod bundle;
mod expiry;
pub(crate) mod failure;
mod http2;
mod issuing;
mod listener;
#[cfg(target_os = "linux")]
mod quick_ack;
pub(crate) mod tls;
pub(crate) mod web;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::ids::Address;
use cairn_model::io::certificates::Certificates;
use cairn_model::io::{Channel, ChannelError, Listener, Network};
use cairn_model::time::WallTime;
use tokio::net::{TcpListener, lookup_host};
use tonic::transport::Endpoint;
use tower::{ServiceExt, service_fn};

use self::bundle::{Bundle, without_yields};
use self::listener::{Socket, at_home};
use self::tls::{Settings, Tls};

/// How long a connection attempt may take.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time after which HTTP/2 pings a peer, so that a dead machine is noticed without traffic.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(5);
/// Flow-control window of a connection; each stream's is a quarter of it. The default, 64 KiB, stalls batches.
pub(crate) const WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// The host name in a pinned certificate. The certificate itself identifies its holder.
const PINNED_HOST: &str = "pinned.invalid";

/// TCP, encrypted or not.
pub struct Sockets {
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Tls>,
}

impl Sockets {
    async fn socket(&self, address: &Address) -> io::Result<Socket> {
        let explain = |error: io::Error| io::Error::new(error.kind(), format!("listen on {address}: {error}"));
        let mut last = io::Error::new(io::ErrorKind::NotFound, format!("listen on {address}: the host has no address"));
        for candidate in lookup_host((address.host(), address.port())).await.map_err(explain)? {
            match TcpListener::bind(candidate).await {
                Ok(socket) => {
                    let address = address.with_port(socket.local_addr()?.port());
                    let tls = self.tls.clone();
                    return Ok(Socket { address, socket, tls, is_for_actors: false });
                }
                Err(error) => last = explain(error),
            }
        }
        Err(last)
    }
}

#[async_trait]
impl Network for Sockets {
    async fn bind(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(self.socket(address).await?))
    }

    async fn bind_pinned(&self, address: &Address) -> io::Result<(Box<dyn Listener>, String)> {
        let pinned = self.tls.as_ref().map(|_| Tls::self_signed(PINNED_HOST)).transpose();
        let (tls, certificate) = pinned.map_err(|fault| io::Error::other(fault.to_string()))?.unzip();
        // A prober cannot know the certificate.
        let socket = Socket { is_for_actors: true, ..Self { tls }.socket(address).await? };
        Ok((Box::new(socket), certificate.unwrap_or_default()))
    }

    fn connect_pinned(&self, address: &Address, certificate: &str) -> Channel {
        let (bundle, task) = Bundle::new();
        at_home(|| drop(tokio::spawn(without_yields(task))));
        match self.tls.as_ref().map(|_| Tls::trusting(certificate)) {
            None => channel(address, None, Some(bundle)),
            Some(Ok(tls)) => channel(address, Some((&tls.settings(), PINNED_HOST)), Some(bundle)),
            Some(Err(fault)) => refusing(format!("{address} has no valid certificate: {fault}")),
        }
    }

    fn connect_url(&self, url: &http::Uri, is_http1: bool) -> Channel {
        web::channel(url, is_http1, self.tls.as_ref().map(Tls::settings).as_ref().map_or("", |it| &it.authorities))
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn certificates(&self) -> Option<Arc<dyn Certificates>> {
        Some(Arc::new(self.tls.clone()?))
    }

    fn certificate_expiry(&self) -> Option<WallTime> {
        Some(self.tls.as_ref()?.settings().first_expiry.as_ref()?.0)
    }

    fn expiring_certificate(&self) -> String {
        self.tls.as_ref().and_then(|tls| Some(tls.settings().first_expiry.clone()?.1)).unwrap_or_default()
    }

    fn connect(&self, address: &Address) -> Channel {
        let Some(tls) = self.tls.clone() else { return channel(address, None, None) };
        // A channel keeps the CAs that it was built with, so it is rebuilt when they are reloaded.
        let (address, settings) = (address.clone(), tls.settings());
        let made = Arc::new(Mutex::new((channel(&address, Some((&settings, address.host())), None), settings)));
        Channel::new(service_fn(move |request| {
            let (settings, mut made) =
                (tls.settings(), made.lock().expect("no code panics while it holds the channel"));
            if !Arc::ptr_eq(&made.1, &settings) {
                *made = (channel(&address, Some((&settings, address.host())), None), settings);
            }
            made.0.clone().oneshot(request)
        }))
    }
}

/// With TLS, the certificate must be for the given host.
fn channel(address: &Address, tls: Option<(&Settings, &str)>, bundle: Option<Bundle>) -> Channel {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).and_then(|endpoint| match tls {
        Some((tls, host)) => endpoint.tls_config(tls.trusted.clone().domain_name(host)),
        None => Ok(endpoint),
    });
    let endpoint = endpoint.map(|endpoint| {
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .tcp_keepalive(Some(KEEPALIVE))
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true)
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(WINDOW_BYTES / 4);
        let endpoint = bundle.into_iter().fold(endpoint, Endpoint::executor);
        at_home(|| endpoint.connect_lazy())
    });
    match endpoint {
        Ok(channel) => {
            let has_answered = Arc::new(AtomicBool::new(false));
            let answered = has_answered.clone();
            let channel = channel.map_response(move |response| {
                answered.store(true, Ordering::Relaxed);
                response
            });
            Channel::new(channel.map_err(move |error| classify(error, has_answered.load(Ordering::Relaxed))))
        }
        Err(error) => refusing(format!("{address} is not a valid endpoint: {error}")),
    }
}

fn refusing(text: String) -> Channel {
    Channel::new(service_fn(move |_| std::future::ready(Err(ChannelError::Connect(text.clone().into())))))
}

/// The local IP address from which `peer` is reached. No packet is sent.
pub async fn route_to(peer: &Address) -> io::Result<Address> {
    let found = lookup_host((peer.host(), peer.port())).await?;
    let peer = found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| io::Error::other("the host has no address"))?;
    let socket = std::net::UdpSocket::bind(if peer.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" })?;
    socket.connect(peer)?;
    SocketAddr::new(socket.local_addr()?.ip(), 0).to_string().parse().map_err(io::Error::other)
}

/// The root cause of a transport error, whose own message is vague.
pub(crate) fn root(error: &tonic::transport::Error) -> &(dyn std::error::Error + 'static) {
    let mut cause: &(dyn std::error::Error + 'static) = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause
}

/// Classifies an error by whether a server may have seen the call. `has_answered`: the channel has had a response.
fn classify(error: tonic::transport::Error, has_answered: bool) -> ChannelError {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(&error);
    while let Some(error_below) = cause {
        if error_below.is::<tonic::ConnectError>() {
            return ChannelError::Connect(error.into());
        }
        cause = error_below.source();
    }
    // A plaintext HTTP/2 client parses a TLS alert as an invalid frame. The server has not read the request.
    let reason = root(&error).downcast_ref().and_then(h2::Error::reason);
    if !has_answered && reason == Some(h2::Reason::FRAME_SIZE_ERROR) {
        return ChannelError::Connect(failure::NotPlain.into());
    }
    ChannelError::Broken(error.into())
}
