//! TLS configuration: trusted certificate authorities (CAs), and the server's certificate.

use std::io;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use cairn_model::error::{Context, Fault};
use cairn_model::io::ClientName;
use cairn_model::time::WallTime;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};
use tokio_rustls::server::TlsStream;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use x509_parser::parse_x509_certificate;

use super::expiry::{self, Expiry};
use super::{CONNECT_TIMEOUT, root};

/// The algorithms of TLS: those that the program has installed as its default, or those of ring.
#[expect(deprecated, reason = "ring has no post-quantum algorithms, but builds much faster than aws-lc")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring::default_provider()))
}

/// How long a client may take to complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// ALPN protocols in order of preference (RFC 7301). gRPC needs HTTP/2; JSON and metrics do not.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// A reloadable TLS configuration, shared by its clones.
#[derive(Clone)]
pub struct Tls(Arc<RwLock<Arc<Settings>>>);

/// The settings for new connections.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) authorities: String,
    pub(super) trusted: ClientTlsConfig,
    /// The server's certificate; `None` in a client.
    pub(super) shown: Option<Shown>,
    /// [`Tls::of`] sets it.
    pub(super) first_expiry: Option<Expiry>,
}

impl Tls {
    /// Trusts servers whose certificate matches the host name and is signed by one of the PEM-encoded `authorities`.
    ///
    /// # Errors
    /// The text contains no valid PEM certificate.
    pub fn trusting(authorities: &str) -> Result<Self, Fault> {
        if !authorities.contains("-----BEGIN CERTIFICATE-----") {
            return Err(Fault::new("there is no certificate in PEM"));
        }
        let trusted = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authorities));
        // Without a timeout, the handshake would hang forever if the peer died during it.
        let trusted = trusted.timeout(CONNECT_TIMEOUT);
        let what = || "read the certificates".into();
        Endpoint::from_static("https://localhost")
            .tls_config(trusted.clone())
            .map_err(|error| root(&error).to_string())
            .context(what)?;
        Ok(Self::of(Settings { authorities: authorities.into(), trusted, shown: None, first_expiry: None }))
    }

    /// Adds the server's certificate chain and private key, both PEM-encoded.
    ///
    /// # Errors
    /// The certificate or the key is invalid.
    pub fn showing(self, certificate: &str, key: &str) -> Result<Self, Fault> {
        let shown = Shown::new(certificate, key, None).context(|| "read the certificate and its key".into())?;
        Ok(Self::of(Settings { shown: Some(shown), ..Settings::clone(&self.settings()) }))
    }

    /// Like [`Tls::showing`], and also accepts client certificates signed by a CA in `clients`. A client that presents
    /// one needs no token.
    ///
    /// # Errors
    /// The certificate, the key or the client CAs are invalid.
    pub fn showing_to_clients(self, certificate: &str, key: &str, clients: &str) -> Result<Self, Fault> {
        let shown =
            Shown::new(certificate, key, Some(clients)).context(|| "read the certificates and the key".into())?;
        Ok(Self::of(Settings { shown: Some(shown), ..Settings::clone(&self.settings()) }))
    }

    /// A server's configuration with a new key, and its self-signed certificate in PEM.
    pub(super) fn self_signed(host: &str) -> Result<(Self, String), Fault> {
        let made = rcgen::generate_simple_self_signed([host.to_owned()]).context(|| "make a certificate".into())?;
        let certificate = made.cert.pem();
        Ok((Self::trusting(&certificate)?.showing(&certificate, &made.signing_key.serialize_pem())?, certificate))
    }

    /// Replaces the configuration in every clone. Open connections are unaffected.
    pub fn replace(&self, other: &Self) {
        let other = other.settings();
        *self.0.write().expect("no code panics while it holds the certificates") = other;
    }

    /// Verifies this node's certificate as a peer that connects to `host` would.
    ///
    /// # Errors
    /// The reason why the peer would reject it.
    #[doc(hidden)]
    pub fn check(&self, host: &str) -> Result<(), Flaw> {
        let settings = self.settings();
        let Some(Shown { chain, expiry, .. }) = &settings.shown else { return Ok(()) };
        if let Some(ago) = crate::wall_ms().checked_sub(expiry.0) {
            return Err(Flaw::Expired(ago.div_ceil(3_600_000)));
        }
        let refused = |why: &dyn std::fmt::Display| Flaw::Refused(why.to_string());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(settings.authorities.as_bytes()).flatten());
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), crypto_provider())
            .build()
            .map_err(|why| refused(&why))?;
        let name = ServerName::try_from(host).map_err(|why| refused(&why))?;
        verifier
            .verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())
            .map(drop)
            .map_err(|why| refused(&why))
    }

    /// Whether it was made from these authorities.
    pub(crate) fn trusts(&self, authorities: &str) -> bool {
        self.settings().authorities == authorities
    }

    pub(super) fn of(mut settings: Settings) -> Self {
        let shown = settings.shown.as_ref();
        settings.first_expiry = shown.and_then(|it| expiry::first(&it.chain, &settings.authorities, &it.clients));
        Self(Arc::new(RwLock::new(Arc::new(settings))))
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        self.0.read().expect("no code panics while it holds the certificates").clone()
    }
}

/// What is wrong with a node's certificate.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The certificate expired this many hours ago, rounded up.
    #[error("it expired {0} h ago; make another with `cairn credentials`")]
    Expired(u64),
    /// The certificate fails verification, for this reason.
    #[error("other members will refuse it: {0}")]
    Refused(String),
}

/// Builds the verifier of client certificates. They are optional, because members present the cluster token.
fn verifier(authorities: &str) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
        let certificate = certificate.map_err(|error| format!("the clients' authority is not PEM: {error}"))?;
        roots.add(certificate).map_err(|error| format!("the clients' authority: {error}"))?;
    }
    if roots.is_empty() {
        return Err("the client CA file has no certificate in PEM".into());
    }
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider()).allow_unauthenticated().build();
    verifier.map_err(|error| error.to_string())
}

/// The common name of the client's verified certificate.
pub(super) fn client_name<S>(stream: &TlsStream<S>) -> Option<ClientName> {
    let (_, certificate) = parse_x509_certificate(stream.get_ref().1.peer_certificates()?.first()?).ok()?;
    let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
    Some(ClientName(name.into()))
}

/// A server's certificate chain and private key.
#[derive(Clone)]
pub(super) struct Shown {
    config: Arc<ServerConfig>,
    chain: Arc<[CertificateDer<'static>]>,
    /// The CAs of clients' certificates, in PEM.
    clients: Arc<str>,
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
        let builder = ServerConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = match clients {
            Some(clients) => builder.with_client_cert_verifier(verifier(clients)?),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_single_cert(chain.clone(), key).map_err(|error| error.to_string())?;
        config.alpn_protocols = PROTOCOLS.map(Vec::from).into();
        let (_, own) = parse_x509_certificate(&chain[0]).map_err(|error| format!("the certificate: {error}"))?;
        let expiry = expiry::not_after(&own);
        Ok(Self { config: Arc::new(config), chain: chain.into(), clients: clients.unwrap_or_default().into(), expiry })
    }

    /// Runs the server's side of the handshake, within its time limit.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(self, stream: S) -> io::Result<TlsStream<S>> {
        tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(self.config).accept(stream)).await?
    }
}
