//! The threads of a listener, each with a runtime of its own.
//!
//! One task on each thread runs all of its HTTP/2 calls. A batch of replies from Raft then wakes the thread once, and all answers are
//! queued before a connection's task writes: one system call for many. With a task for each call, each answer costs a wake-up and a write.

use std::cell::OnceCell;
use std::sync::Arc;

use cairn_model::io::TaskHandle;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::net::bundle::Bundle;

thread_local! {
    /// On a listener's thread: the runtime of its node.
    static HOME: OnceCell<Handle> = const { OnceCell::new() };
}

/// Runs `open` in the context of the node's runtime, because all threads share a channel to another member.
pub(crate) fn at_home<T>(open: impl FnOnce() -> T) -> T {
    HOME.with(|home| {
        let _entered = home.get().map(Handle::enter);
        open()
    })
}

/// A thread that serves connections. Each connection holds references to it, so the reference count measures its load.
pub(super) struct Thread {
    pub(super) runtime: Handle,
    pub(super) calls: Bundle,
    /// Dropped with the thread's last connection.
    _in_use: oneshot::Sender<()>,
}

impl Thread {
    /// Also returns a future that resolves when no connection refers to the thread, and the task that runs its calls.
    fn on(runtime: &Handle) -> (Arc<Self>, oneshot::Receiver<()>, TaskHandle) {
        let (_in_use, unused) = oneshot::channel();
        let (calls, task) = Bundle::new();
        // Disable tokio's cooperative budget, which is sized for one call and would split each batch.
        // `FuturesUnordered` yields by itself after one pass.
        let task = runtime.spawn(tokio::task::unconstrained(task));
        (Arc::new(Self { runtime: runtime.clone(), calls, _in_use }), unused, TaskHandle::new(move || task.abort()))
    }
}

/// All threads of a listener. Dropping it cancels their calls, and each thread ends with its last connection.
pub(super) struct Threads {
    home: Arc<Thread>,
    own: Vec<Arc<Thread>>,
    tasks: Vec<TaskHandle>,
}

impl Threads {
    /// Starts `count` threads, or as many as the system allows.
    pub(super) fn start(count: usize) -> Self {
        let (home, _, task) = Thread::on(&Handle::current());
        let mut threads = Self { home, own: Vec::new(), tasks: vec![task] };
        if let Err(error) = (0..count).try_for_each(|_| threads.add()) {
            tracing::warn!(%error, started = threads.own.len(), wanted = count, "not all threads for connections were started");
        }
        threads
    }

    fn add(&mut self) -> std::io::Result<()> {
        let home = self.home.runtime.clone();
        let (started, result) = std::sync::mpsc::channel();
        // Build the runtime on its own thread, because a runtime must not be dropped inside another.
        std::thread::Builder::new().name("connections".into()).spawn(move || {
            HOME.with(|cell| drop(cell.set(home)));
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let (thread, unused, task) = Thread::on(runtime.handle());
                    let _ = started.send(Ok((thread, task)));
                    // A connection that has moved to Raft's thread keeps its ping timer in this runtime, and a timer
                    // panics if it is polled after its runtime has shut down.
                    let _ = runtime.block_on(unused);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let (thread, task) = result.recv().map_err(std::io::Error::other)??;
        self.own.push(thread);
        self.tasks.push(task);
        Ok(())
    }

    /// The thread of the node itself, on which Raft runs.
    pub(super) fn home(&self) -> Arc<Thread> {
        self.home.clone()
    }

    /// The thread with the fewest connections.
    pub(super) fn least_used(&self) -> Arc<Thread> {
        self.own.iter().min_by_key(|thread| Arc::strong_count(thread)).unwrap_or(&self.home).clone()
    }
}
