//! TLS: whom a client trusts, and what a server shows.

use std::io;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::{WebPkiServerVerifier, danger::ServerCertVerifier as _};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use x509_parser::parse_x509_certificate;

use super::{CONNECT_TIMEOUT, root};
use crate::error::{Context, Fault};
use crate::io::ClientName;
use crate::time::WallTime;

/// How long a client may take to agree on how to encrypt.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// What is spoken here, the dearest first (RFC 7301): gRPC needs HTTP/2, JSON and metrics do not.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// How connections are encrypted.
#[derive(Clone)]
pub struct Tls(Arc<RwLock<Arc<Settings>>>);

/// What is in force for the connections that are opened now.
#[derive(Clone)]
pub(super) struct Settings {
    authorities: String,
    pub(super) trusted: ClientTlsConfig,
    /// What a server shows; a client that never listens has none.
    pub(super) shown: Option<Shown>,
}

impl Tls {
    /// Trusts whoever shows a certificate that one of these authorities has signed for the name it was called by.
    ///
    /// # Errors
    /// The text holds no certificates in PEM.
    pub fn trusting(authorities: &str) -> Result<Self, Fault> {
        if !authorities.contains("-----BEGIN CERTIFICATE-----") {
            return Err(Fault::new("there is no certificate in PEM"));
        }
        let trusted = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authorities));
        // Of a machine that is gone in the middle of that nobody would ever hear.
        let trusted = trusted.timeout(CONNECT_TIMEOUT);
        let what = || "read the certificates".into();
        Endpoint::from_static("https://localhost")
            .tls_config(trusted.clone())
            .map_err(|error| root(&error).to_string())
            .context(what)?;
        Ok(Self::of(Settings { authorities: authorities.into(), trusted, shown: None }))
    }

    /// The same, and shows a certificate to those who connect.
    ///
    /// # Errors
    /// The texts hold no certificate and its key in PEM.
    pub fn showing(self, certificate: &str, key: &str) -> Result<Self, Fault> {
        let shown = Shown::new(certificate, key, None).context(|| "read the certificate and its key".into())?;
        Ok(Self::of(Settings { shown: Some(shown), ..Settings::clone(&self.settings()) }))
    }

    /// The same, and takes certificates of clients that one of these authorities has signed: a client that shows one needs no token.
    ///
    /// # Errors
    /// The texts hold no certificates, or no key, in PEM.
    pub fn showing_to_clients(self, certificate: &str, key: &str, clients: &str) -> Result<Self, Fault> {
        let shown =
            Shown::new(certificate, key, Some(clients)).context(|| "read the certificates and the key".into())?;
        Ok(Self::of(Settings { shown: Some(shown), ..Settings::clone(&self.settings()) }))
    }

    /// Puts other certificates in the place of these, in every copy. Open connections go on as they are.
    pub fn replace(&self, other: &Self) {
        let other = other.settings();
        *self.0.write().expect("no code panics while it holds the certificates") = other;
    }

    /// Checks the certificate that this node shows as another member would that calls it at `host`.
    ///
    /// # Errors
    /// Why that member would refuse it.
    pub(crate) fn check(&self, host: &str) -> Result<(), Flaw> {
        let settings = self.settings();
        let Some(Shown { chain, expiry, .. }) = &settings.shown else { return Ok(()) };
        if let Some(ago) = crate::os::wall_ms().checked_sub(expiry.0) {
            return Err(Flaw::Expired(ago.div_ceil(3_600_000)));
        }
        let refused = |why: &dyn std::fmt::Display| Flaw::Refused(why.to_string());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(settings.authorities.as_bytes()).flatten());
        let verifier = WebPkiServerVerifier::builder(roots.into()).build().map_err(|why| refused(&why))?;
        let name = ServerName::try_from(host).map_err(|why| refused(&why))?;
        verifier
            .verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())
            .map(drop)
            .map_err(|why| refused(&why))
    }

    fn of(settings: Settings) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(settings))))
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        self.0.read().expect("no code panics while it holds the certificates").clone()
    }
}

/// What is wrong with a node's certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Flaw {
    #[error("it expired {0} h ago; make another with `cairn credentials`")]
    Expired(u64),
    #[error("other members will refuse it: {0}")]
    Refused(String),
}

/// Verifies the certificates of clients. Those without one are let through: members show the cluster's token.
fn verifier(authorities: &str) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
        let certificate = certificate.map_err(|error| format!("the clients' authority is not PEM: {error}"))?;
        roots.add(certificate).map_err(|error| format!("the clients' authority: {error}"))?;
    }
    if roots.is_empty() {
        return Err("there is no certificate in PEM of an authority for clients".into());
    }
    let verifier = WebPkiClientVerifier::builder(roots.into()).allow_unauthenticated().build();
    verifier.map_err(|error| error.to_string())
}

/// The common name of the certificate that a client has shown and this server has verified.
pub(super) fn client_name<S>(stream: &TlsStream<S>) -> Option<ClientName> {
    let (_, certificate) = parse_x509_certificate(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    Some(ClientName(name.into()))
}

/// A certificate, and the key that proves that it is one's own.
#[derive(Clone)]
pub(super) struct Shown {
    config: Arc<ServerConfig>,
    chain: Arc<[CertificateDer<'static>]>,
    /// When the certificate expires.
    pub(super) expiry: WallTime,
}

impl Shown {
    fn new(certificate: &str, key: &str, clients: Option<&str>) -> Result<Self, String> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect();
        let chain = chain.map_err(|error| format!("the certificate is not PEM: {error}"))?;
        if chain.is_empty() {
            return Err("there is no certificate in PEM".into());
        }
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|error| format!("the key is not a private key in PEM: {error}"))?;
        let builder = match clients {
            Some(clients) => ServerConfig::builder().with_client_cert_verifier(verifier(clients)?),
            None => ServerConfig::builder().with_no_client_auth(),
        };
        let mut config = builder.with_single_cert(chain.clone(), key).map_err(|error| error.to_string())?;
        config.alpn_protocols = PROTOCOLS.map(Vec::from).into();
        let (_, own) = parse_x509_certificate(&chain[0]).map_err(|error| format!("the certificate: {error}"))?;
        let expiry = WallTime(own.validity().not_after.timestamp().max(0).cast_unsigned() * 1_000);
        Ok(Self { config: Arc::new(config), chain: chain.into(), expiry })
    }

    /// Runs the server's side of the handshake, within its time limit.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(self, stream: S) -> io::Result<TlsStream<S>> {
        tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(self.config).accept(stream)).await?
    }
}
