//! The end of an actor node: a graceful shutdown, or a halt like a crash.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::Notify;

use super::cell::{AnyCell, KILL_PATIENCE};
use super::cluster::registration;
use super::drain::{self, Part};
use super::life::STOP_TIMEOUT;
use super::mailbox::Manner;
use super::system::Core;
use super::{ActorError, Error, Exit, System, application, lock, until};

/// How long a shutdown waits for messages and exits to reach other nodes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_POLL: Duration = Duration::from_millis(5);
/// How long a start function or hook may go on while a stop waits for it.
pub(super) const START_GRACE: Duration = Duration::from_secs(1);

pub(super) struct Ending {
    signal: Shared<BoxFuture<'static, ()>>,
    is_stopping: AtomicBool,
    is_halted: AtomicBool,
    has_drained: AtomicBool,
    /// Why the node has shut itself down.
    failure: Mutex<Option<Error>>,
    halted: Notify,
    /// Notified when the node or an application is to stop.
    pub(super) stop_wanted: Notify,
    /// The node's own tasks.
    tasks: Mutex<Vec<TaskHandle>>,
    /// Root supervisors outside applications, in the order of their starts.
    roots: Mutex<Vec<Weak<dyn AnyCell>>>,
}

impl Ending {
    pub(super) fn new(signal: Option<BoxFuture<'static, ()>>) -> Self {
        let signal = signal.unwrap_or_else(|| Box::pin(std::future::pending())).shared();
        let (is_stopping, is_halted, failure, halted, stop_wanted, tasks, roots) = Default::default();
        Self { signal, has_drained: false.into(), is_stopping, is_halted, failure, halted, stop_wanted, tasks, roots }
    }

    /// Whether the whole node has been through `drain::begin`.
    pub(super) fn has_drained(&self) -> bool {
        self.has_drained.load(Ordering::Acquire)
    }

    pub(super) fn add_root(&self, cell: Arc<dyn AnyCell>) {
        let mut roots = lock(&self.roots);
        roots.retain(|root| root.strong_count() > 0);
        roots.push(Arc::downgrade(&cell));
    }
}

/// Halts a node when it is dropped.
pub struct Owner(Option<System>);

impl Owner {
    /// Guards a node: dropping the result halts it.
    pub fn of(system: System) -> Self {
        Self(Some(system))
    }

    /// Gives up the guard, and returns the node without halting it.
    pub fn release(mut self) -> System {
        self.0.take().expect("it is there until the owner ends")
    }

    /// Whether the node has been halted; a shutdown that has only begun does not count.
    pub fn is_halted(&self) -> bool {
        self.0.as_ref().is_none_or(|system| system.0.is_halted())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.iter().for_each(|system| system.0.halt());
    }
}

impl System {
    /// Shuts the node down, and waits until that is done. It continues if this future is dropped.
    ///
    /// 1. The node reports that it is not ready, and leaves its groups and the placement of virtual actors. It hands
    ///    those over, while all actors finish their queued messages, and what those cause, for up to five seconds.
    /// 2. Applications and other supervisors stop, in reverse order.
    /// 3. The remaining actors handle their queued messages and stop; after five seconds they are killed.
    /// 4. The node sends what it has queued for other nodes, for up to five seconds, and gives up its name.
    pub async fn shutdown(&self) {
        self.request_shutdown();
        self.0.halted().await;
    }

    /// Begins a [shutdown](Self::shutdown) without waiting for it, as an actor must.
    pub fn request_shutdown(&self) {
        self.0.begin_shutdown(None);
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.0.is_halted()
    }

    #[doc(hidden)]
    pub fn is_stopping(&self) -> bool {
        self.0.is_stopping()
    }

    /// Waits until the node has shut down. While it waits, the [stop signal](super::SystemBuilder::until) begins that.
    ///
    /// # Errors
    /// The node has shut down because a [critical](super::Application::critical) application failed.
    pub async fn wait_for_shutdown(&self) -> Result<(), Error> {
        tokio::select! {
            biased;
            () = self.0.halted() => {}
            () = self.0.ending.signal.clone() => self.shutdown().await,
        }
        lock(&self.0.ending.failure).clone().map_or(Ok(()), Err)
    }
}

impl Core {
    pub(super) fn is_stopping(&self) -> bool {
        self.ending.is_stopping.load(Ordering::Acquire)
    }

    pub(super) fn is_halted(&self) -> bool {
        self.ending.is_halted.load(Ordering::Acquire)
    }

    pub(super) async fn halted(&self) {
        until(&self.ending.halted, || self.is_halted().then_some(())).await;
    }

    /// Resolves when a start must give way to the stop of the node, or of its application.
    pub(super) async fn interruption(&self, application: Option<&str>) -> ActorError {
        let is_wanted = || self.is_stopping() || application.is_some_and(|it| self.applications.is_interrupted(it));
        until(&self.ending.stop_wanted, || is_wanted().then_some(())).await;
        self.io.clock.sleep(START_GRACE).await;
        ActorError::new("interrupted by a stop")
    }

    /// Runs a task until the node halts.
    pub(super) fn own(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.io.spawn.spawn(name, Box::pin(task));
        let mut tasks = lock(&self.ending.tasks);
        if !self.is_halted() {
            tasks.push(task);
        }
    }

    pub(super) fn begin_shutdown(self: &Arc<Self>, failure: Option<Error>) {
        if !self.ending.is_stopping.swap(true, Ordering::AcqRel) {
            *lock(&self.ending.failure) = failure;
            self.ending.stop_wanted.notify_waiters();
            self.detach("shutdown", shut_down(self.clone()));
        }
    }

    /// Ends everything at once. It spawns nothing, because it also runs while a runtime is dropped.
    fn halt(&self) {
        self.ending.is_stopping.store(true, Ordering::Release);
        if self.ending.is_halted.swap(true, Ordering::AcqRel) {
            return;
        }
        let tasks = std::mem::take(&mut *lock(&self.ending.tasks));
        drop(tasks);
        // Before the actors end: other nodes must not hear of that.
        self.cluster.iter().for_each(|cluster| cluster.halt(self));
        self.close_registry().iter().for_each(|cell| cell.abandon());
        self.applications.clear();
        self.dead_letters.set_hook(None);
        self.nudger.close();
        self.ending.halted.notify_waiters();
    }
}

async fn shut_down(core: Arc<Core>) {
    let clock = &core.io.clock;
    let _reaper = drain::reap_stuck(&core, None);
    drain::begin(&core, Part::Node).await;
    core.ending.has_drained.store(true, Ordering::Release);
    application::stop_all(&core).await;
    let roots = std::mem::take(&mut *lock(&core.ending.roots));
    for root in roots.iter().rev().filter_map(Weak::upgrade) {
        root.stop_within(Exit::Shutdown, Manner::Drain, None).await;
    }
    stop_cells(&core, core.cells().into_iter().filter(|cell| !cell.control().is_virtual()).collect()).await;
    drain::finish(&core, Part::Node).await;
    stop_cells(&core, core.cells()).await;
    if let Some(cluster) = &core.cluster {
        let began = clock.now();
        // What a receiver has, it handles without this node. What is unsent would be lost.
        let limit = || if cluster.may_send_more(&core) { STOP_TIMEOUT } else { FLUSH_TIMEOUT };
        while (!cluster.is_flushed() || core.deferred.load(Ordering::Relaxed) > 0) && clock.now().since(began) < limit()
        {
            clock.sleep(FLUSH_POLL).await;
        }
        registration::leave(&core, cluster).await;
    }
    core.halt();
}

async fn stop_cells(core: &Core, mut cells: Vec<Arc<dyn AnyCell>>) {
    // One that has outlasted a kill blocks its thread.
    cells.retain(|cell| !cell.is_killed());
    let clock = &core.io.clock;
    let ended = || async {
        for cell in &cells {
            cell.control().ended().await;
        }
    };
    cells.iter().for_each(|cell| cell.stop(None, Exit::Shutdown, Manner::Drain));
    if clock.timeout(STOP_TIMEOUT, ended()).await.is_ok() {
        return;
    }
    cells.iter().for_each(|cell| cell.stop(None, Exit::Shutdown, Manner::Next));
    if clock.timeout(STOP_TIMEOUT / 5, ended()).await.is_err() {
        let count = cells.iter().filter(|cell| cell.control().is_running()).count();
        core.warn(&format!("{count} actors did not stop within {STOP_TIMEOUT:?}, and are killed"));
        cells.iter().for_each(|cell| cell.retire());
        let _ = clock.timeout(KILL_PATIENCE, ended()).await;
    }
}
