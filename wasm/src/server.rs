//! Serves HTTP/1.1 and HTTP/2 on the task's port, until the stop signal and the end of all requests.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, SemaphorePermit};
use wasmtime::error::Context as _;
use wasmtime::{Result, bail};
use wasmtime_wasi_http::WasiBody;

use crate::instance::Shared;

/// How often running code yields: alone, and beside other requests.
const TICK: Duration = Duration::from_millis(10);
const CROWDED_TICK: Duration = Duration::from_millis(1);
const CONNECTIONS_MAX: usize = 4_096;
/// Requests that have an instance. Others wait, for as long as their timeout.
const INSTANCES_MAX: u32 = 1_024;
/// The pause after a connection could not be accepted, for lack of descriptors perhaps.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

static INSTANCES: Semaphore = Semaphore::const_new(INSTANCES_MAX as usize);
static CONNECTIONS: Semaphore = Semaphore::const_new(CONNECTIONS_MAX);

/// Waits until another instance may be created, or returns the refusal.
pub async fn admit(shared: &Shared) -> Result<SemaphorePermit<'static>, Response<WasiBody>> {
    let permit =
        tokio::time::timeout(shared.plan.request_timeout(), INSTANCES.acquire()).await.ok().and_then(Result::ok);
    permit.ok_or_else(|| {
        text(StatusCode::SERVICE_UNAVAILABLE, format!("{INSTANCES_MAX} requests run, which is the limit"))
    })
}

pub fn full(bytes: impl Into<Bytes>) -> WasiBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn text(status: StatusCode, text: String) -> Response<WasiBody> {
    let response = Response::builder().status(status).header("content-type", "text/plain; charset=utf-8");
    response.body(full(text + "\n")).expect("the header is valid")
}

/// The error of a request that has reached its timeout.
pub fn timed_out(shared: &Shared) -> wasmtime::Error {
    wasmtime::format_err!("timed out after {:?} (wasm.request_timeout)", shared.plan.request_timeout())
}

/// Starts the clock by which running code yields.
pub fn start_ticks(shared: &Shared) {
    let engine = shared.engine.clone();
    std::thread::spawn(move || {
        loop {
            let is_crowded = INSTANCES_MAX as usize - INSTANCES.available_permits() > 1;
            std::thread::sleep(if is_crowded { CROWDED_TICK } else { TICK });
            engine.increment_epoch();
        }
    });
}

pub async fn serve<F>(shared: &Shared, handle: impl Fn(Request<Incoming>) -> F + Send + Sync + 'static) -> Result<()>
where
    F: Future<Output = Response<WasiBody>> + Send + 'static,
{
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (listener, handle, graceful) = (listen(shared).await?, Arc::new(handle), GracefulShutdown::new());
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    loop {
        let accept = async { (CONNECTIONS.acquire().await, listener.accept().await) };
        let (permit, accepted) = tokio::select! {
            biased;
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            accepted = accept => accepted,
        };
        let Ok((socket, _)) = accepted else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let _ = socket.set_nodelay(true);
        let handle = handle.clone();
        let service = hyper::service::service_fn(move |request| {
            let response = handle(request);
            async move { Ok::<_, Infallible>(response.await) }
        });
        let connection = graceful.watch(builder.serve_connection(TokioIo::new(socket), service).into_owned());
        tokio::spawn(async move { drop((connection.await, permit)) });
    }
    drop(listener);
    graceful.shutdown().await;
    // A handler may go on after its response.
    Ok(INSTANCES.acquire_many(INSTANCES_MAX).await.map(drop)?)
}

async fn listen(shared: &Shared) -> Result<TcpListener> {
    let port = match &shared.plan.ports[..] {
        [(_, only)] => *only,
        all => match all.iter().find(|(name, _)| name == "http") {
            Some((_, port)) => *port,
            None => bail!("the component serves requests; run it as a service, with ports = [\"http\"]"),
        },
    };
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await.with_context(|| format!("listen on port {port}"))
        }
    }
}
