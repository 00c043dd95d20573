//! Channels to HTTP servers outside the cluster, in HTTP/1.1 or HTTP/2, with or without TLS.

use std::sync::OnceLock;
use std::time::Duration;

use cairn_model::io::{Channel, ChannelError};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::{CONNECT_TIMEOUT, KEEPALIVE};

/// Shorter than the five seconds after which Node.js and uvicorn close an idle connection of HTTP/1.1.
const IDLE_HTTP1: Duration = Duration::from_secs(3);

/// The certificate authorities of the operating system, as they were at the first call.
pub fn system_authorities() -> &'static [CertificateDer<'static>] {
    static SYSTEM: OnceLock<Vec<CertificateDer<'static>>> = OnceLock::new();
    SYSTEM.get_or_init(|| rustls_native_certs::load_native_certs().certs)
}

/// A server's certificate must be from an authority of the operating system, or from one of `authorities` in PEM.
pub fn channel(url: &http::Uri, is_http1: bool, authorities: &str) -> Channel {
    let mut roots = RootCertStore::empty();
    if url.scheme_str() == Some("https") {
        let system = system_authorities().iter().cloned();
        roots.add_parsable_certificates(system.chain(CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten()));
    }
    let tls = ClientConfig::builder_with_provider(crate::crypto_provider());
    let tls = tls.with_safe_default_protocol_versions().expect("ring has them").with_root_certificates(roots);
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    // A handler may block its server's thread for longer than a ping would wait. Its kernel still answers.
    tcp.set_keepalive(Some(KEEPALIVE));
    tcp.set_keepalive_interval(Some(KEEPALIVE));
    tcp.set_keepalive_retries(Some(3));
    #[cfg(target_os = "linux")]
    tcp.set_tcp_user_timeout(Some(KEEPALIVE * 4));
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls.with_no_client_auth()).https_or_http();
    if !is_http1 {
        return super::http2::channel(connector.enable_http2().wrap_connector(tcp), url.clone());
    }
    let client = Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_HTTP1)
        .build::<_, Body>(connector.enable_http1().wrap_connector(tcp));
    Channel::new(client.map_response(|response| response.map(Body::new)).map_err(|error| match error.is_connect() {
        true => ChannelError::Connect(error.into()),
        false => ChannelError::Broken(error.into()),
    }))
}
