//! The network as tower services: gRPC routes on one side, a channel of HTTP requests on the other.
//!
//! Generated servers are tower services over HTTP requests, and generated clients are generic over one. Codecs, status
//! mapping, streams and interceptors are therefore the same code in production and in simulation; only sockets differ.
//! Do not rely on the transport for deadlines or limits: the simulated one has none.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tonic::body::Body;
use tonic::service::Routes;
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt as _, service_fn};

use crate::ids::Address;
use crate::time::WallTime;

/// Any transport error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A channel's transport error. It is a concrete type because the compiler cannot prove that a future holding a boxed
/// error is `Send`.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// No connection was made, so no server has seen the call.
    #[error("{0}")]
    Connect(#[source] BoxError),
    /// The connection broke, so the call's outcome is unknown.
    #[error("{0}")]
    Broken(#[source] BoxError),
}

impl ChannelError {
    /// Formats a failed call's message with its root cause, because the transport's own message is vague.
    #[doc(hidden)]
    pub fn explain(status: &tonic::Status) -> String {
        let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
        match causes.last().map(ToString::to_string).filter(|cause| !status.message().contains(cause)) {
            Some(cause) => format!("{}: {cause}", status.message()),
            None => status.message().into(),
        }
    }

    /// Whether a call failed because the peer's machine has answered that nothing listens on the port.
    #[doc(hidden)]
    pub fn is_refused(status: &tonic::Status) -> bool {
        let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
        let mut errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
        errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Whether a call failed because no connection was made.
    pub fn is_connect(status: &tonic::Status) -> bool {
        let mut source = std::error::Error::source(status);
        while let Some(error) = source {
            if matches!(error.downcast_ref(), Some(Self::Connect(_))) {
                return true;
            }
            source = error.source();
        }
        false
    }
}

/// A connection to one address, opened when first used and again after it broke. Generated clients take it.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, ChannelError>;

/// A listener's request handler. Unlike [`Routes`], it can be wrapped and called without routing overhead.
pub type Handler = Arc<dyn Fn(http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> + Send + Sync>;

/// Routes as a handler.
pub fn handler_of(routes: Routes) -> Handler {
    let routes = routes.prepare();
    Arc::new(move |request| {
        let answer = routes.clone().oneshot(request);
        Box::pin(async { answer.await.unwrap_or_else(|never| match never {}) })
    })
}

/// A handler as routes.
pub fn routes_of(handler: Handler) -> Routes {
    let service = service_fn(move |request: axum::extract::Request| {
        let answer = handler(request.map(Body::new));
        async { Ok::<_, Infallible>(answer.await) }
    });
    axum::Router::new().fallback_service(service).into()
}

/// Creates listeners and outgoing channels.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Binds an address. Requests are not served until [`Listener::serve`].
    ///
    /// # Errors
    /// The address is in use or not local, or permission is denied.
    async fn bind(&self, address: &Address) -> io::Result<Box<dyn Listener>>;

    /// Creates a lazy channel to `address`. Connection errors surface when it is used.
    fn connect(&self, address: &Address) -> Channel;

    /// Binds an address for a service that authenticates its callers itself, and returns the certificate that they
    /// must pin. With TLS it is a new, self-signed one; otherwise it is empty.
    ///
    /// # Errors
    /// See [`Network::bind`].
    async fn bind_pinned(&self, address: &Address) -> io::Result<(Box<dyn Listener>, String)> {
        Ok((self.bind(address).await?, String::new()))
    }

    /// Creates a lazy channel to a listener from [`Network::bind_pinned`]. Its calls carry no token.
    fn connect_pinned(&self, address: &Address, _certificate: &str) -> Channel {
        super::presenting(self.connect(address), None)
    }

    /// Creates a lazy channel to the server of a URL outside the cluster, with its own connections. Its requests have
    /// absolute URLs, and carry no token. The URL decides about TLS.
    fn connect_url(&self, url: &http::Uri, _is_http1: bool) -> Channel {
        match url.authority().map_or("", |it| it.as_str()).parse::<Address>() {
            Ok(address) => super::presenting(self.connect(&address), None),
            Err(error) => {
                let why = error.to_string();
                Channel::new(service_fn(move |_| std::future::ready(Err(ChannelError::Connect(why.clone().into())))))
            }
        }
    }

    /// The URL scheme: `https` if nodes use TLS, otherwise `http`.
    fn scheme(&self) -> &'static str {
        "http"
    }

    /// The tokens that calls carry, after [`Io::with_tokens`](super::Io::with_tokens).
    fn tokens(&self) -> Option<super::Tokens> {
        None
    }

    /// The TLS configuration, if there is one.
    #[doc(hidden)]
    fn certificates(&self) -> Option<Arc<dyn super::certificates::Certificates>> {
        None
    }

    /// When this node's certificate expires, if it has one, or a certificate of its chain or a CA before that.
    fn certificate_expiry(&self) -> Option<WallTime> {
        None
    }

    /// Names the certificate that expires then. Empty for the node's own.
    #[doc(hidden)]
    fn expiring_certificate(&self) -> String {
        String::new()
    }
}

/// A bound address.
#[async_trait]
pub trait Listener: Send {
    /// The address, with the port the system chose where 0 was asked for.
    fn address(&self) -> Address;

    /// Serves calls until `stop` resolves, then refuses new ones and waits for those in flight.
    ///
    /// # Errors
    /// The transport failed.
    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError>;

    /// Like [`Listener::serve`], but serves a [`Handler`] on the given number of dedicated threads (0: on the
    /// caller's). A listener without thread support ignores the number.
    ///
    /// # Errors
    /// The transport failed.
    async fn serve_on(
        self: Box<Self>,
        _threads: usize,
        handler: Handler,
        stop: BoxFuture<'static, ()>,
    ) -> Result<(), BoxError> {
        self.serve(routes_of(handler), stop).await
    }
}
