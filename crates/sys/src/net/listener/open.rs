//! Tracks a listener's open connections, with their calls in flight and idle times.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

/// The minimum idle time before eviction. Until then, a connection may be about to call or still be sending a reply.
const IDLE_MIN: Duration = Duration::from_millis(500);

/// How a connection must close. Each variant implies the ones before it.
#[derive(Clone, Copy)]
pub(super) enum Order {
    /// Accept no new calls, and close when those in flight have ended.
    Finish = 1,
    /// Also close immediately if no call is in flight, because the file descriptor is needed.
    Yield,
    /// Close at once.
    Abort,
}

/// The shared state of one connection.
pub(super) struct State {
    calls: AtomicUsize,
    opened: Instant,
    /// When its last call ended, in microseconds since it was opened.
    idle_from: AtomicU64,
    order: AtomicU8,
    task: AtomicWaker,
}

impl State {
    /// Counts a call as in flight until the returned guard is dropped.
    pub(super) fn call(self: &Arc<Self>) -> Call {
        self.calls.fetch_add(1, SeqCst);
        Call(self.clone())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.calls.load(SeqCst) == 0
    }

    pub(super) fn is_told(&self, order: Order) -> bool {
        self.order.load(SeqCst) >= order as u8
    }

    /// Waits for `order` or a stronger one. Only the connection's own task may call this: there is one waker.
    pub(super) async fn told(&self, order: Order) {
        poll_fn(|context| {
            self.task.register(context.waker());
            if self.is_told(order) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn tell(&self, order: Order) {
        self.order.fetch_max(order as u8, SeqCst);
        self.task.wake();
    }
}

/// The guard of a call in flight.
pub(super) struct Call(Arc<State>);

impl Drop for Call {
    fn drop(&mut self) {
        if self.0.calls.fetch_sub(1, SeqCst) == 1 {
            self.0.idle_from.store(self.0.opened.elapsed().as_micros() as u64, SeqCst);
        }
    }
}

#[derive(Default)]
struct Shared {
    open: Mutex<BTreeMap<u64, Arc<State>>>,
    accepted: AtomicU64,
    closed: Notify,
}

impl Shared {
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<State>>> {
        self.open.lock().expect("no code panics while it holds the connections")
    }
}

/// All open connections. They are closed when this is dropped.
#[derive(Default)]
pub(super) struct Table(Arc<Shared>);

/// A connection's row in the table.
pub(super) struct Entry {
    table: Arc<Shared>,
    number: u64,
    pub(super) state: Arc<State>,
}

impl Table {
    pub(super) fn enter(&self) -> Entry {
        let (calls, idle_from, order, task) = Default::default();
        let state = Arc::new(State { calls, opened: Instant::now(), idle_from, order, task });
        let number = self.0.accepted.fetch_add(1, SeqCst);
        self.0.open().insert(number, state.clone());
        Entry { table: self.0.clone(), number, state }
    }

    pub(super) fn len(&self) -> usize {
        self.0.open().len()
    }

    /// Evicts the connection that has been idle longest, if that is at least [`IDLE_MIN`].
    pub(super) fn close_idlest(&self) {
        let open = self.0.open();
        let since = |state: &&Arc<State>| state.opened + Duration::from_micros(state.idle_from.load(SeqCst));
        if let Some(state) = open.values().filter(|state| state.is_idle()).min_by_key(since)
            && since(&state).elapsed() >= IDLE_MIN
        {
            tracing::debug!(open = open.len(), "low on file descriptors; closing an idle connection");
            state.tell(if state.is_told(Order::Yield) { Order::Abort } else { Order::Yield });
        }
    }

    pub(super) async fn fewer_than(&self, count: usize) {
        loop {
            let closed = self.0.closed.notified();
            if self.len() < count {
                return;
            }
            closed.await;
        }
    }

    /// Closes each connection when its calls have ended.
    pub(super) async fn close_all(&self) {
        self.0.open().values().for_each(|state| state.tell(Order::Finish));
        self.fewer_than(1).await;
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.0.open().values().for_each(|state| state.tell(Order::Abort));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.table.open().remove(&self.number);
        self.table.closed.notify_waiters();
    }
}
