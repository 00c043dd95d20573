//! Accepts connections, and hands each to the thread that has the fewest.
//!
//! | file | owns |
//! |---|---|
//! | `threads` | the threads, and the one task on each that runs its calls |
//! | `connection` | one connection: TLS and HTTP |
//! | `placement` | the moves of a connection between its thread and Raft's |
//! | `gather` | one write for all answers of a round |
//! | `open` | the table of open connections, and which is closed when descriptors get scarce |

mod authority;
mod connection;
mod gather;
mod open;
mod placement;
mod threads;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairn_model::error::Repeats;
use cairn_model::ids::Address;
use cairn_model::io::{BoxError, Clock as _, Handler, Listener, handler_of};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select};
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tonic::service::Routes;

use self::open::Table;
use self::placement::{Load, Placement};
use self::threads::Threads;
pub(super) use self::threads::at_home;
use super::KEEPALIVE;
use super::bundle::{Bundle, without_yields};
use super::tls::Tls;
use crate::SystemClock;

/// How long to wait for a connection to close before trying to evict another.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// File descriptors reserved for files, tasks and calls to other members: half of the limit, up to this many.
const DESCRIPTORS_KEPT: u64 = 1_024;

/// A bound address.
pub(super) struct Socket {
    pub(super) address: Address,
    pub(super) socket: TcpListener,
    pub(super) tls: Option<Tls>,
    /// If set, `/readyz` and `/livez` are also served without TLS, and a connection shares one task with its calls.
    pub(super) is_for_actors: bool,
}

#[async_trait]
impl Listener for Socket {
    fn address(&self) -> Address {
        self.address.clone()
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: BoxFuture<'static, ()>) -> Result<(), BoxError> {
        self.serve_on(0, handler_of(routes), stop).await
    }

    async fn serve_on(
        self: Box<Self>,
        threads: usize,
        handler: Handler,
        stop: BoxFuture<'static, ()>,
    ) -> Result<(), BoxError> {
        let (threads, table) = (Threads::start(threads), Table::default());
        tokio::select! {
            biased;
            () = stop => {}
            () = self.accept(&threads, &table, &handler) => {}
        }
        drop(self);
        table.close_all().await;
        Ok(())
    }
}

impl Socket {
    async fn accept(&self, threads: &Threads, table: &Table, handler: &Handler) {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let most = usize::try_from(descriptors - DESCRIPTORS_KEPT.min(descriptors / 2)).unwrap_or(usize::MAX);
        let warnings = Repeats::new();
        let load = Arc::new(Load::new());
        loop {
            let stream = match self.socket.accept().await.and_then(|(stream, _)| prepared(stream)) {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMFILE | Errno::ENFILE)) {
                        table.close_idlest();
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            while table.len() >= most {
                if warnings.is_news("", SystemClock.now()) {
                    tracing::warn!(
                        most,
                        "too many connections: idle ones are closed, and new ones wait; raise the limit of open files"
                    );
                }
                table.close_idlest();
                let _ = tokio::time::timeout(ACCEPT_PAUSE, table.fewer_than(most)).await;
            }
            let placement = Placement::new(threads.least_used(), threads.home(), load.clone());
            let (calls, running) = self.is_for_actors.then(Bundle::new).unzip();
            let place = connection::Place { entry: table.enter(), placement: placement.clone(), calls };
            let shown = self.tls.as_ref().and_then(|tls| tls.settings().shown.clone());
            let connection = connection::run(stream, shown, self.is_for_actors, Arc::clone(handler), place).boxed();
            placement.spawn(match running {
                Some(running) => without_yields(select(running.boxed(), connection).map(drop)).boxed(),
                None => connection,
            });
        }
    }
}

/// Enables `TCP_NODELAY` and TCP keepalive. HTTP/2 detects a dead peer by itself, but HTTP/1.1 does not.
fn prepared(stream: TcpStream) -> io::Result<std::net::TcpStream> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    stream.into_std()
}
