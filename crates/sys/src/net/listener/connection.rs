//! One connection: the TLS handshake, then HTTP/1.1 or HTTP/2.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Repeats;
use cairn_model::headers::parse_timeout;
use cairn_model::io::{ClientName, Clock as _, Handler, LIVEZ, READYZ, is_grpc};
use futures_util::FutureExt as _;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::body::Body;

use super::authority::Repaired;
use super::gather::Gathered;
use super::open::{Call, Entry, Order};
use super::placement::{LongCall, Placement};
use crate::ConnectionFailure;
use crate::SystemClock;
use crate::net::bundle::Bundle;
use crate::net::tls::{Shown, client_name};
use crate::net::{KEEPALIVE, WINDOW_BYTES};

/// How long the server waits for a client to acknowledge a ping, as in etcd. Clients may pause for longer than members.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit on calls that a client has cancelled before the server accepted them, as happens while the node is paused.
/// Exceeding it closes the connection with all its watches. h2's default is 20.
const CANCELLED_MAX: usize = 10_000;
/// The limit on streams that the server resets for a client's errors before it closes the connection. This is hyper's
/// default, which tonic disables.
const RESETS_MAX: usize = 1_024;
/// The first byte that a TLS client sends (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
/// The call that carries Raft's messages.
const RAFT_STREAM: &str = "/cairn.v1.Peer/Raft";

/// A connection's entry in the connection table, and its thread placement.
pub(super) struct Place {
    pub(super) entry: Entry,
    pub(super) placement: Arc<Placement>,
    /// Set if the calls run in the connection's own task.
    pub(super) calls: Option<Bundle>,
}

/// Serves a connection until it ends.
pub(super) async fn run(
    stream: std::net::TcpStream,
    tls: Option<Shown>,
    has_plain_probes: bool,
    handler: Handler,
    place: Place,
) {
    let state = place.entry.state.clone();
    let from = stream.peer_addr().map(|address| address.ip().to_string()).unwrap_or_default();
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let mut first = [TLS_HANDSHAKE];
    if has_plain_probes && tls.is_some() {
        tokio::select! {
            biased;
            peeked = tokio::time::timeout(PING_TIMEOUT, stream.peek(&mut first)) => if peeked.is_err() { return },
            () = state.told(Order::Finish) => return,
        }
    }
    let socket = Movable { stream: Some(stream), placement: place.placement.clone(), is_home: false };
    let serving = match tls {
        None => serve(socket, None, handler, place).boxed(),
        Some(_) if first != [TLS_HANDSHAKE] => serve(socket, None, probes_only(handler), place).boxed(),
        Some(tls) => tokio::select! {
            biased;
            accepted = tls.accept(socket) => match accepted {
                Ok(stream) => {
                    let name = client_name(&stream);
                    serve(stream, name, handler, place).boxed()
                }
                Err(error) => return note_handshake(&from, &error),
            },
            () = state.told(Order::Finish) => return,
        },
    };
    serving.await;
}

fn probes_only(handler: Handler) -> Handler {
    Arc::new(move |request| {
        if [READYZ, LIVEZ].contains(&request.uri().path()) {
            return handler(request);
        }
        let mut response = http::Response::new(Body::new(format!("all but {READYZ} and {LIVEZ} needs TLS\n")));
        *response.status_mut() = http::StatusCode::BAD_REQUEST;
        std::future::ready(response).boxed()
    })
}

/// Logs a handshake that failed with a TLS error. Port checks only connect, and are not logged.
fn note_handshake(from: &str, error: &io::Error) {
    static FAILURES: Repeats = Repeats::new();
    if error.kind() == io::ErrorKind::InvalidData && FAILURES.is_news(&error.to_string(), SystemClock.now()) {
        let cause = match ConnectionFailure::of(error) == Some(ConnectionFailure::NotTls) {
            true => "the caller does not use TLS",
            false => "an alert means that the caller refuses this node's certificate",
        };
        tracing::warn!(from, %error, "a TLS handshake failed; {cause}");
    }
}

async fn serve<S>(stream: S, name: Option<ClientName>, handler: Handler, place: Place)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let state = place.entry.state.clone();
    let counted = state.clone();
    let placement = place.placement.clone();
    let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        if let Some(name) = &name {
            request.extensions_mut().insert(name.clone());
        }
        let is_raft = request.uri().path() == RAFT_STREAM && is_grpc(request.headers());
        let timeout = request.headers().get("grpc-timeout").and_then(|value| parse_timeout(value.to_str().ok()?));
        let call = counted.call();
        let long = placement.note_call(&request);
        let mut answer = handler(request.map(Body::new));
        // An immediate response means that the caller was refused: a member's stream is answered only when it ends.
        match is_raft.then(|| (&mut answer).now_or_never()) {
            Some(Some(refusal)) => answer = std::future::ready(refusal).boxed(),
            Some(None) => placement.note_peer(),
            None => {}
        }
        async move {
            let expired = |_| tonic::Status::cancelled("Timeout expired").into_http();
            let response = match timeout {
                Some(timeout) => tokio::time::timeout(timeout, answer).await.unwrap_or_else(expired),
                None => answer.await,
            };
            Ok::<_, Infallible>(response.map(|body| Counted { body, _call: call, _long: long }))
        }
    });
    let mut builder = Builder::new(Executor(Arc::new(place)));
    // The timer enables hyper's 30 s timeout for request headers.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(None)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        .max_local_error_reset_streams(RESETS_MAX)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES / 4);
    let (gathered, stream) = Gathered::pair(stream);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(Repaired::new(stream)), service));
    tokio::select! {
        biased;
        () = gathered.drive(connection.as_mut()) => return,
        () = state.told(Order::Finish) => {}
    }
    // Send GOAWAY first, so that the client opens a new connection for its next call.
    connection.as_mut().graceful_shutdown();
    let closed = async {
        if !(state.is_told(Order::Yield) && state.is_idle()) {
            state.told(Order::Abort).await;
        }
    };
    tokio::select! {
        biased;
        () = gathered.drive(connection) => {}
        () = closed => {}
    }
}

/// Runs the calls of a connection on its thread.
#[derive(Clone)]
struct Executor(Arc<Place>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        self.0.calls.as_ref().unwrap_or_else(|| &self.0.placement.thread_of_call().calls).run(call);
    }
}

/// A response body that keeps its call counted as in flight until the body has been sent.
struct Counted {
    body: Body,
    _call: Call,
    _long: Option<LongCall>,
}

impl http_body::Body for Counted {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A socket that re-registers itself when its connection moves to another runtime.
struct Movable {
    /// `None` if re-registering failed.
    stream: Option<TcpStream>,
    placement: Arc<Placement>,
    /// Whether the socket is registered with the node's runtime.
    is_home: bool,
}

impl Movable {
    fn stream(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if self.is_home != self.placement.is_home() {
            self.is_home = !self.is_home;
            self.stream = self.stream.take().map(|stream| TcpStream::from_std(stream.into_std()?)).transpose()?;
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for Movable {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(context, into)
    }
}

impl AsyncWrite for Movable {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(context)
    }
}
