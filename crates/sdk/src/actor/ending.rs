//! Whether a node is stopping or has halted, and what it has to stop then. `shutdown` does the stopping.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::Notify;

use super::cell::AnyCell;
use super::system::Core;
use super::{ActorError, Error, lock, until};

/// How long a start function or hook may go on while a stop waits for it.
pub(super) const START_GRACE: Duration = Duration::from_secs(1);

pub(super) struct Ending {
    pub(super) signal: Shared<BoxFuture<'static, ()>>,
    pub(super) is_stopping: AtomicBool,
    pub(super) is_halted: AtomicBool,
    pub(super) has_drained: AtomicBool,
    /// Why the node has shut itself down.
    pub(super) failure: Mutex<Option<Error>>,
    pub(super) halted: Notify,
    /// Notified when the node or an application is to stop.
    pub(super) stop_wanted: Notify,
    /// The node's own tasks.
    pub(super) tasks: Mutex<Vec<TaskHandle>>,
    /// Root supervisors outside applications, in the order of their starts.
    pub(super) roots: Mutex<Vec<Weak<dyn AnyCell>>>,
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
        let is_wanted = || self.is_stopping() || application.is_some_and(|it| self.parts.is_interrupted(it));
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
}
