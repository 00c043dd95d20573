//! The end of an actor node: a graceful shutdown, or a halt like a crash.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::cell::{AnyCell, KILL_PATIENCE};
use super::cluster::registration;
use super::drain;
use super::life::STOP_TIMEOUT;
use super::mailbox::Manner;
use super::scope::Part;
use super::system::Core;
use super::{Error, Exit, System, application, lock};

/// How long a shutdown waits for messages and exits to reach other nodes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_POLL: Duration = Duration::from_millis(5);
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
        self.joined().iter().for_each(|cluster| cluster.halt(self));
        self.close_registry().iter().for_each(|cell| cell.abandon());
        self.applications().clear();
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
    if let Some(cluster) = core.joined() {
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
