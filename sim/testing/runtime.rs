//! tokio on a simulated host.
//!
//! Each process has a current-thread runtime without I/O. Its timers read the standard clock, which madsim replaces. It
//! never blocks: a task of the host gives it a turn, in which it runs its tasks until they all wait.
//!
//! tokio tells nobody that a task has been woken, or when its next timer is due. So one loop looks at all runtimes each
//! millisecond, and each runtime also gets a turn every `TIMER_PERIOD`. That is cheaper than a turn in each millisecond.
//!
//! Cairn's own tasks, the program's `main` and its handlers of requests stay on madsim, which runs them in random order.
//! They only [enter](Tokio::enter) the runtime, so that they can use its timers and spawn onto it.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::io::{BlockingLoop, Io, Spawn, TaskHandle};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tracing::Span;

use super::run::now;
use super::watchdog::Progress;
use crate::host::spawn::catching;
use crate::host::timer::sleep;
use crate::host::world::Host;

const TICK: Duration = Duration::from_millis(1);
/// tokio's timers are late by up to this many ticks.
const TIMER_PERIOD: u64 = 10;
/// A turn ends after about so many polls, even if tasks keep waking each other.
const POLLS_MAX: u32 = 10_000;

/// The runtimes of all processes that run.
pub(super) struct Runtimes {
    all: Mutex<Vec<Weak<Driven>>>,
    progress: Arc<Progress>,
}

/// A runtime, which lives as long as the task that gives it its turns.
struct Driven {
    runtime: Option<Runtime>,
    handle: Handle,
    turn: Notify,
}

impl Drop for Driven {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// A process's runtime, with its host's tasks.
#[derive(Clone)]
pub(super) struct Tokio {
    process: Arc<Process>,
    spawn: Arc<dyn Spawn>,
}

struct Process {
    handle: Handle,
    name: Arc<str>,
    span: Span,
    progress: Arc<Progress>,
    host: Weak<Host>,
    booted_at: Option<Duration>,
}

impl Process {
    fn is_alive(&self) -> bool {
        self.host.upgrade().is_some_and(|host| host.up_since() == self.booted_at)
    }

    /// Names the machine to the watchdog, and in the log until the result is dropped.
    fn begin_turn(&self) -> tracing::span::Entered<'_> {
        self.progress.machine.lock().unwrap().clone_from(&self.name);
        self.span.enter()
    }
}

impl Runtimes {
    pub(super) fn new(progress: Arc<Progress>) -> Self {
        Self { all: Mutex::default(), progress }
    }

    /// Starts a runtime on a host that has just booted.
    pub(super) fn start(&self, host: &Arc<Host>, io: &Io, name: &str) -> Tokio {
        let mut builder = Builder::new_current_thread();
        builder.enable_time().event_interval(POLLS_MAX);
        // Otherwise `select!` and `watch` draw from a counter that all threads share.
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&io.rng.stream("tokio").bits().to_le_bytes()));
        let runtime = builder.build().expect("a runtime without I/O needs no resources");
        let handle = runtime.handle().clone();
        let driven = Arc::new(Driven { runtime: Some(runtime), handle: handle.clone(), turn: Notify::new() });
        self.all.lock().unwrap().push(Arc::downgrade(&driven));
        let span = tracing::error_span!(parent: None, "machine", name);
        let process = Arc::new(Process {
            handle,
            name: name.into(),
            span,
            progress: self.progress.clone(),
            host: Arc::downgrade(host),
            booted_at: host.up_since(),
        });
        let own = process.clone();
        let turns = async move {
            loop {
                driven.turn.notified().await;
                let _turn = own.begin_turn();
                // The first yield runs the woken tasks and fires the timers. The second runs the tasks of those timers.
                driven.runtime.as_ref().expect("it is there until it is dropped").block_on(async {
                    yield_now().await;
                    yield_now().await;
                });
            }
        };
        io.spawn.spawn("tokio", turns.boxed()).detach();
        Tokio { process, spawn: io.spawn.clone() }
    }

    /// Gives the runtimes their turns. It never returns.
    pub(super) async fn drive(&self) {
        let mut tick = 0_u64;
        loop {
            sleep(TICK).await;
            tick += 1;
            *self.progress.elapsed.lock().unwrap() = now();
            self.all.lock().unwrap().retain(|driven| {
                let Some(driven) = driven.upgrade() else { return false };
                if tick.is_multiple_of(TIMER_PERIOD) || driven.handle.metrics().global_queue_depth() > 0 {
                    driven.turn.notify_one();
                }
                true
            });
        }
    }
}

impl Tokio {
    /// Lets a future, or a body of HTTP, use this runtime whenever it is polled.
    pub(super) fn enter<T>(&self, inner: T) -> Entered<T> {
        Entered { process: self.process.clone(), inner: Some(Box::pin(inner)) }
    }
}

impl Spawn for Tokio {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) -> TaskHandle {
        self.spawn.spawn(name, self.enter(future).boxed())
    }

    fn blocking(&self, name: &'static str, work: Box<dyn BlockingLoop>) {
        self.spawn.blocking(name, work);
    }

    fn fail_stop(&self, fault: Fault) {
        self.spawn.fail_stop(fault);
    }
}

pub(super) struct Entered<T> {
    process: Arc<Process>,
    inner: Option<Pin<Box<T>>>,
}

impl<T> Entered<T> {
    fn poll_with<R>(&mut self, poll: impl FnOnce(Pin<&mut T>) -> R) -> R {
        let inner = self.inner.as_mut().expect("it is there until it is dropped").as_mut();
        let _turn = self.process.begin_turn();
        // Unlike `enter`, this also gives `select!` the runtime's random numbers. It is ready at once, so nothing blocks.
        self.process.handle.block_on(async { poll(inner) })
    }
}

impl<T> Drop for Entered<T> {
    fn drop(&mut self) {
        // A destructor may spawn a task.
        let _entered = self.process.handle.enter();
        // A real process that is killed runs no destructors, so their panics do not count then.
        catching(!self.process.is_alive(), || self.inner = None);
    }
}

impl<F: Future> Future for Entered<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.poll_with(|future| future.poll(cx))
    }
}

impl<B: http_body::Body> http_body::Body for Entered<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<B::Data>, B::Error>>> {
        self.poll_with(|body| body.poll_frame(cx))
    }
}
