//! Which thread runs a connection: its own, or the node's, where Raft runs.
//!
//! A call on another thread costs two wake-ups, which is more than a get. While the process uses less than one core,
//! one thread is enough, and connections with only brief calls move to the node's. Handshakes, streams of events and
//! long calls never run there. A member's stream of Raft messages always does.

use std::future::poll_fn;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use nix::time::{ClockId, clock_gettime};

use super::threads::Thread;

/// The time over which the process's CPU use is measured.
const SAMPLE_PERIOD: Duration = Duration::from_millis(200);
/// The cores in use above which connections return to their own threads, and below which they leave them again.
const BUSY_ABOVE: f64 = 0.9;
const LIGHT_BELOW: f64 = 0.7;

/// Whether a call only passes work on to Raft or to the pool.
fn is_brief(path: &str) -> bool {
    let is_of = |service| path.strip_prefix(service).is_some_and(|method| method != "RangeStream");
    ["/etcdserverpb.KV/", "/cairn.v1.Store/", "/etcdserverpb.Lease/"].into_iter().any(is_of)
}

/// Whether the process is busy. Connections measure it as they are polled, so an idle node has no timer for it.
pub(super) struct Load {
    is_busy: AtomicBool,
    /// The time of the last sample, and the CPU time until then.
    sampled: Mutex<(Instant, Duration)>,
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}

impl Load {
    pub(super) fn new() -> Self {
        Self { is_busy: AtomicBool::new(false), sampled: Mutex::new((Instant::now(), cpu_time())) }
    }

    fn is_busy(&self) -> bool {
        if let Ok(mut sampled) = self.sampled.try_lock()
            && sampled.0.elapsed() >= SAMPLE_PERIOD
        {
            let (began, before) = std::mem::replace(&mut *sampled, (Instant::now(), cpu_time()));
            let cores = sampled.1.saturating_sub(before).div_duration_f64(sampled.0 - began);
            self.is_busy.store(cores > if self.is_busy.load(Relaxed) { LIGHT_BELOW } else { BUSY_ABOVE }, Relaxed);
        }
        self.is_busy.load(Relaxed)
    }
}

/// Where one connection runs.
pub(super) struct Placement {
    own: Arc<Thread>,
    home: Arc<Thread>,
    load: Arc<Load>,
    is_home: AtomicBool,
    is_peer: AtomicBool,
    has_made_brief_call: AtomicBool,
    long_calls: AtomicUsize,
}

/// Keeps a connection on its own thread.
pub(super) struct LongCall(Arc<Placement>);

impl Drop for LongCall {
    fn drop(&mut self) {
        self.0.long_calls.fetch_sub(1, SeqCst);
    }
}

impl Placement {
    pub(super) fn new(own: Arc<Thread>, home: Arc<Thread>, load: Arc<Load>) -> Arc<Self> {
        let (is_home, is_peer, has_made_brief_call, long_calls) = Default::default();
        Arc::new(Self { own, home, load, is_home, is_peer, has_made_brief_call, long_calls })
    }

    /// Runs the connection, and moves it between two polls whenever it belongs on the other thread.
    pub(super) fn spawn(self: Arc<Self>, mut connection: BoxFuture<'static, ()>) {
        let runtime = if self.is_home() { &self.home } else { &self.own }.runtime.clone();
        runtime.spawn(async move {
            let moves = poll_fn(|context| match connection.poll_unpin(context) {
                Poll::Pending if self.belongs_home() != self.is_home() => Poll::Ready(true),
                polled => polled.map(|()| false),
            });
            if moves.await {
                self.is_home.fetch_not(SeqCst);
                self.spawn(connection);
            }
        });
    }

    /// Notes a call, which holds the result until it ends.
    pub(super) fn note_call<B>(self: &Arc<Self>, request: &http::Request<B>) -> Option<LongCall> {
        // HTTP/1.1 runs its calls in the connection's task, where they could not stay off the node's thread.
        if request.version() == http::Version::HTTP_2 && is_brief(request.uri().path()) {
            self.has_made_brief_call.store(true, Relaxed);
            return None;
        }
        self.long_calls.fetch_add(1, SeqCst);
        Some(LongCall(self.clone()))
    }

    pub(super) fn note_peer(&self) {
        self.is_peer.store(true, SeqCst);
    }

    /// The thread for the call that was noted last. It stays there.
    pub(super) fn thread_of_call(&self) -> &Thread {
        let is_home = self.is_peer.load(SeqCst) || self.is_light() && !self.load.is_busy.load(Relaxed);
        if is_home { &self.home } else { &self.own }
    }

    pub(super) fn is_home(&self) -> bool {
        self.is_home.load(SeqCst)
    }

    fn is_light(&self) -> bool {
        self.has_made_brief_call.load(Relaxed) && self.long_calls.load(SeqCst) == 0
    }

    fn belongs_home(&self) -> bool {
        self.is_peer.load(SeqCst) || self.is_light() && !self.load.is_busy()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::net::listener::threads::Threads;

    #[tokio::test]
    async fn a_connection_is_at_home_while_it_and_the_process_are_light() {
        let threads = Threads::start(1);
        let load = Arc::new(Load::new());
        // No sample is due during the test.
        load.sampled.lock().unwrap().0 += Duration::from_secs(3_600);
        let placement = Placement::new(threads.least_used(), threads.home(), load.clone());
        let (ask, mut asked) = mpsc::channel::<()>(1);
        let (tell, mut told) = mpsc::channel(1);
        placement.clone().spawn(Box::pin(async move {
            while asked.recv().await.is_some() {
                tokio::task::yield_now().await;
                tell.send(std::thread::current().id()).await.unwrap();
            }
        }));
        let mut is_home =
            async || ask.send(()).await.is_ok() && told.recv().await.unwrap() == std::thread::current().id();
        let call =
            |path| placement.note_call(&http::Request::get(path).version(http::Version::HTTP_2).body(()).unwrap());
        assert!(!is_home().await);
        call("/etcdserverpb.KV/Put");
        assert!(is_home().await);
        let watch = call("/etcdserverpb.Watch/Watch");
        assert!(!is_home().await);
        drop(watch);
        assert!(is_home().await);
        load.is_busy.store(true, Relaxed);
        assert!(!is_home().await);
        placement.note_peer();
        assert!(is_home().await);
    }
}
