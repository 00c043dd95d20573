//! Outgoing requests and connections, to the addresses in `wasm.allow` only.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::pki_types::CertificateDer;
use wasmtime_wasi::sockets::SocketAddrUse;
use wasmtime_wasi_http::{Error, RequestOptions, WasiBody, WasiHttpHooks};

use crate::instance::Shared;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Shorter than the five seconds after which common servers close an idle connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

pub type Client = hyper_util::client::legacy::Client<HttpsConnector<HttpConnector>, WasiBody>;

/// A client that is built on first use: reading certificates would slow every start.
#[derive(Default)]
pub struct LazyClient(OnceLock<Client>);

impl LazyClient {
    pub fn get(&self, authorities: impl FnOnce() -> Vec<CertificateDer<'static>>) -> &Client {
        self.0.get_or_init(|| {
            let mut roots = rustls::RootCertStore::empty();
            roots.add_parsable_certificates(authorities());
            #[expect(deprecated, reason = "ring has no post-quantum algorithms, but builds much faster than aws-lc")]
            let provider = rustls::crypto::ring::default_provider();
            let tls = rustls::ClientConfig::builder_with_provider(Arc::new(provider));
            let tls = tls.with_safe_default_protocol_versions().expect("ring has them").with_root_certificates(roots);
            let mut tcp = HttpConnector::new();
            tcp.enforce_http(false);
            tcp.set_nodelay(true);
            tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
            let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth()).https_or_http();
            hyper_util::client::legacy::Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .build(connector.enable_http1().wrap_connector(tcp))
        })
    }
}

/// The hosts that are allowed with a port.
fn hosts(allow: &[String], port: u16) -> impl Iterator<Item = &str> {
    let entries = allow.iter().filter_map(|entry| entry.rsplit_once(':'));
    entries.filter(move |(_, allowed)| *allowed == "*" || allowed.parse() == Ok(port)).map(|(host, _)| host)
}

fn refuse(address: impl std::fmt::Display) {
    eprintln!("error: the program may not connect to {address}; add it to wasm.allow");
}

/// Whether a program may use an address with `wasi:sockets`. It never listens.
pub async fn allows_socket(shared: Arc<Shared>, address: SocketAddr, purpose: SocketAddrUse) -> bool {
    let check = move || {
        let port = address.port();
        let has =
            |host: &str| format!("{host}:{port}").to_socket_addrs().is_ok_and(|mut all| all.any(|it| it == address));
        let is_allowed = hosts(&shared.plan.allow, port).any(|host| host == "*" || has(host));
        if !is_allowed {
            refuse(address);
        }
        is_allowed
    };
    match purpose {
        SocketAddrUse::TcpConnect => tokio::task::spawn_blocking(check).await.unwrap_or(false),
        // Each connection begins with this.
        SocketAddrUse::TcpBind => address.port() == 0,
        _ => false,
    }
}

/// Sends the requests of `wasi:http`.
pub struct Outgoing(pub Arc<Shared>);

type Ending = Box<dyn Future<Output = Result<(), Error>> + Send>;

impl WasiHttpHooks for Outgoing {
    /// Many programs write their response's body before they set the response.
    fn p2_outgoing_body_buffer_chunks(&mut self) -> usize {
        256
    }

    fn p2_outgoing_body_chunk_size(&mut self) -> usize {
        16 << 10
    }

    fn send_request(
        &mut self,
        request: Request<WasiBody>,
        options: Option<RequestOptions>,
        _: Ending,
    ) -> Box<dyn Future<Output = Result<(Response<WasiBody>, Ending), Error>> + Send> {
        let shared = self.0.clone();
        Box::new(async move {
            let url = request.uri();
            let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("http") { 80 } else { 443 });
            let host = url.host().unwrap_or_default();
            if !hosts(&shared.plan.allow, port).any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(host)) {
                refuse(format_args!("{host}:{port}"));
                return Err(Error::HttpRequestDenied);
            }
            let address = format!("{host}:{port}");
            let timeout = options.and_then(|options| options.first_byte_timeout).unwrap_or(Duration::MAX);
            let sent = shared.web.get(|| rustls_native_certs::load_native_certs().certs).request(request);
            let response = tokio::time::timeout(timeout, sent).await.map_err(|_| Error::ConnectionReadTimeout)?;
            let response = response.map_err(|error| match error.is_connect() {
                // The program learns only that the connection was refused.
                true => {
                    eprintln!("error: connect to {address}: {:#}", wasmtime::Error::new(error));
                    Error::ConnectionRefused
                }
                false => Error::ConnectionTerminated,
            })?;
            let response = response.map(|body| body.map_err(Error::from).boxed_unsync());
            Ok((response, Box::new(std::future::ready(Ok(()))) as Ending))
        })
    }
}
