//! An HTTP/2 client that opens another connection when a server's limit of concurrent streams is reached.
//!
//! hyper's pool queues such requests instead. A deployment's handlers would then hold all streams while the handlers that
//! they call wait for one.
//!
//! A connection with a request that was dropped before its response ends with a reset. After an orderly close, the kernel
//! would go on sending that request for as long as the network is down.

use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_model::io::{Channel, ChannelError};
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tonic::body::Body;
use tower::{BoxError, ServiceExt as _, service_fn};

use super::CONNECT_TIMEOUT;
#[cfg(target_os = "linux")]
use super::quick_ack::QuickAck;

/// What one response may buffer.
const STREAM_BYTES: u32 = 128 * 1024;
/// How long a server may take to send its settings. A handler may be blocking its thread.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(60);
/// hyper gives no notice of their arrival.
const SETTINGS_POLL: Duration = Duration::from_millis(1);
/// After 1,000 requests on a connection, Hypercorn never answers those that are still open. So it gets fewer.
const HYPERCORN_REQUESTS_MAX: usize = 900;

type Stream = MaybeHttpsStream<TokioIo<tokio::net::TcpStream>>;
#[cfg(target_os = "linux")]
type Driver = Connection<QuickAck<Stream>, Body, TokioExecutor>;
#[cfg(not(target_os = "linux"))]
type Driver = Connection<Stream, Body, TokioExecutor>;

/// One connection. The pool and each open stream hold a reference.
struct Link {
    sender: SendRequest<Body>,
    driver: Arc<Mutex<Option<Driver>>>,
    /// The requests that wait for their responses, or were dropped while they did.
    unanswered: Arc<AtomicUsize>,
    /// How often the pool has handed it out again.
    reuses: AtomicUsize,
    is_hypercorn: AtomicBool,
}

struct Pool {
    connector: HttpsConnector<HttpConnector>,
    url: http::Uri,
    links: Mutex<Vec<Arc<Link>>>,
    /// Held while a connection opens, so that a burst shares it. It has the time and the cause of the last failure.
    opening: tokio::sync::Mutex<Option<(tokio::time::Instant, String)>>,
}

pub(super) fn channel(connector: HttpsConnector<HttpConnector>, url: http::Uri) -> Channel {
    let pool = Arc::new(Pool { connector, url, links: Mutex::default(), opening: Default::default() });
    Channel::new(service_fn(move |request| pool.clone().send(request)))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds a connection")
}

/// Another descriptor of a stream's socket. The connection is closed when both are.
fn duplicate(stream: &Stream) -> std::io::Result<OwnedFd> {
    let tcp = match stream {
        MaybeHttpsStream::Http(plain) => plain.inner(),
        MaybeHttpsStream::Https(tls) => tls.inner().get_ref().0.inner().inner(),
    };
    tcp.as_fd().try_clone_to_owned()
}

impl Link {
    /// `None` once it is closed.
    fn streams_max(&self) -> Option<usize> {
        lock(&self.driver).as_ref().map(Connection::current_max_send_streams)
    }

    fn is_used_up(&self) -> bool {
        self.is_hypercorn.load(Relaxed) && self.reuses.load(Relaxed) >= HYPERCORN_REQUESTS_MAX
    }
}

impl Pool {
    async fn send(self: Arc<Self>, mut request: http::Request<Body>) -> Result<http::Response<Body>, ChannelError> {
        let mut repeats = 0..=lock(&self.links).len();
        loop {
            let link = self.link().await.map_err(|why| ChannelError::Connect(why.into()))?;
            link.unanswered.fetch_add(1, Relaxed);
            let response = link.sender.clone().try_send_request(request).await;
            link.unanswered.fetch_sub(1, Relaxed);
            match response {
                Ok(response) => {
                    let server = response.headers().get(http::header::SERVER);
                    if server.is_some_and(|name| name.as_bytes().starts_with(b"hypercorn")) {
                        link.is_hypercorn.store(true, Relaxed);
                    }
                    return Ok(response.map(|body| {
                        Body::new(body.map_frame(move |frame| {
                            let _counts_as_stream = &link;
                            frame
                        }))
                    }));
                }
                // A connection that the server has just closed gives the request back unsent.
                Err(mut error) => match error.take_message().filter(|_| repeats.next().is_some()) {
                    Some(unsent) => request = unsent,
                    None => return Err(ChannelError::Broken(error.into_error().into())),
                },
            }
        }
    }

    async fn link(&self) -> Result<Arc<Link>, String> {
        if let Some(free) = self.free() {
            return Ok(free);
        }
        let asked = tokio::time::Instant::now();
        let mut failure = self.opening.lock().await;
        match (self.free(), &*failure) {
            (Some(free), _) => Ok(free),
            (None, Some((at, why))) if *at > asked => Err(why.clone()),
            (None, _) => self.open().await.map_err(|error| {
                let cause =
                    std::iter::successors(error.source(), |it| it.source()).last().unwrap_or(&*error).to_string();
                failure.insert((tokio::time::Instant::now(), cause)).1.clone()
            }),
        }
    }

    fn free(&self) -> Option<Arc<Link>> {
        let mut links = lock(&self.links);
        links.retain(|link| link.streams_max().is_some() && !link.is_used_up());
        let link = links.iter().find(|link| Some(Arc::strong_count(link)) <= link.streams_max())?;
        link.reuses.fetch_add(1, Relaxed);
        Some(link.clone())
    }

    async fn open(&self) -> Result<Arc<Link>, BoxError> {
        let opened = async {
            let stream = self.connector.clone().oneshot(self.url.clone()).await?;
            let socket = Arc::new(duplicate(&stream)?);
            #[cfg(target_os = "linux")]
            let stream = QuickAck::new(stream, socket.clone());
            let (sender, driver) = Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .initial_max_send_streams(0)
                .initial_stream_window_size(STREAM_BYTES)
                .initial_connection_window_size(STREAM_BYTES * 128)
                .handshake(stream)
                .await?;
            let driver = Arc::new(Mutex::new(Some(driver)));
            let unanswered = Arc::<AtomicUsize>::default();
            let link = Arc::new(Link {
                sender,
                driver: driver.clone(),
                unanswered: unanswered.clone(),
                reuses: 0.into(),
                is_hypercorn: false.into(),
            });
            tokio::spawn(async move {
                std::future::poll_fn(|cx| {
                    let mut driver = lock(&driver);
                    Pin::new(driver.as_mut().expect("only this task takes it")).poll(cx).map(|_| *driver = None)
                })
                .await;
                if unanswered.load(Relaxed) > 0 {
                    let _ = socket2::SockRef::from(&*socket).set_linger(Some(Duration::ZERO));
                }
            });
            while link.streams_max().ok_or("it has closed the connection, or does not speak HTTP/2")? == 0 {
                tokio::time::sleep(SETTINGS_POLL).await;
            }
            lock(&self.links).push(link.clone());
            Ok(link)
        };
        tokio::time::timeout(CONNECT_TIMEOUT + SETTINGS_TIMEOUT, opened)
            .await
            .map_err(|_| "it accepts no stream of HTTP/2")?
    }
}
